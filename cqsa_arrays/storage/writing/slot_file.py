"""Keep unfinished boxes of an output in temporary files, which can give their disk space back."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager

import numpy as np

from ...scoring.ranges import Range
from ...system.disks import NO_ROOM_ERRNOS, has_free_space, is_local
from ...system.errors import as_storage_error
from ...system.platforms import host
from ..base.rawfile import RawFile

_INDEX = np.dtype(np.int32)
# The memory for each box: the number of its slot, and the number of the box that is in a slot.
BOX_INDEX_BYTES = 2 * _INDEX.itemsize
# Stands for the slot of a box that has none, and for the box of a free slot.
_NONE = -1
# A box moves to another slot in pieces of this size.
_MOVED_BYTES = 256 << 10


class NoRoomError(Exception):
    """A ``SlotFile`` has no room in the folder that the message names. It still holds all that was written before."""


class SlotFile:
    """A file in ``folder`` with a slot of ``slot_bytes`` for each unfinished box of that size.

    ``slot_of_box`` has an element for the number of each box, and is shared with the files for other sizes.
    Raises StorageError if it cannot be created, or if its disk fails.
    """

    def __init__(self, folder: str | None, slot_of_box: np.ndarray, slot_bytes: int) -> None:
        self._slot_bytes = slot_bytes
        self._slot_of_box = slot_of_box
        self._box_in_slot = np.empty(len(slot_of_box), _INDEX)  # only the used slots take memory
        self._slot_count = 0
        self._free_slots: list[int] = []  # some may have been cut off
        with as_storage_error("scratch", "Choose a writable directory."), tempfile.TemporaryFile(dir=folder) as file:
            self._folder = folder or tempfile.gettempdir()
            self._file = RawFile.of_descriptor(os.dup(file.fileno()), "the temporary file of unfinished chunks of out")
        self._file.is_temporary = True

    def write(self, box: int, elements: np.ndarray, offset_bytes: int) -> None:
        """Write C-contiguous ``elements`` at this offset in the slot of ``box``. Raises NoRoomError."""
        with self._write_errors():
            if self._slot_of_box[box] == _NONE:
                slot = self._take_free_slot()
                self._assign(box, self._new_slot() if slot is None else slot)
            self._file.write_from(elements, self._position(box) + offset_bytes)

    def read(self, box: int, out: np.ndarray) -> None:
        """Fill ``out`` from the slot of ``box``. Elements that were not written have any value."""
        self._file.read_into(out, self._position(box))

    def release(self, box: int) -> None:
        """Let another box have the slot of ``box``."""
        slot = int(self._slot_of_box[box])
        self._slot_of_box[box] = _NONE
        self._box_in_slot[slot] = _NONE
        self._free_slots.append(slot)

    def last_box(self) -> int | None:
        """Return the box that is last in the file, and cut off the free slots after it; None if there is no box."""
        while self._slot_count and self._box_in_slot[self._slot_count - 1] == _NONE:
            self._slot_count -= 1
        with as_storage_error(self._file.label):
            os.ftruncate(self._file.descriptor, self._slot_count * self._slot_bytes)
        return int(self._box_in_slot[self._slot_count - 1]) if self._slot_count else None

    def leave_room(self, needed_bytes: int) -> None:
        """Give back the space of the free slots, if the disk has less than ``needed_bytes``. Raises NoRoomError."""
        if has_free_space(self._folder, needed_bytes):
            return
        while True:
            box = self.last_box()
            slot = self._take_free_slot()
            if box is None or slot is None:
                return
            with self._write_errors():
                self._copy(box, slot)
            self.release(box)
            self._assign(box, slot)

    def close(self) -> None:
        self._file.close()

    def _position(self, box: int) -> int:
        return int(self._slot_of_box[box]) * self._slot_bytes

    def _assign(self, box: int, slot: int) -> None:
        self._slot_of_box[box] = slot
        self._box_in_slot[slot] = box

    def _take_free_slot(self) -> int | None:
        while self._free_slots:
            slot = self._free_slots.pop()
            if slot < self._slot_count:
                return slot
        return None

    def _new_slot(self) -> int:
        """Add a slot. Its space is reserved, so that giving it back makes room for its box elsewhere."""
        start = self._slot_count * self._slot_bytes
        host.reserve_space(self._file.descriptor, start, start + self._slot_bytes)
        os.ftruncate(self._file.descriptor, start + self._slot_bytes)  # some file systems cannot reserve
        self._slot_count += 1
        return self._slot_count - 1

    def _copy(self, box: int, slot: int) -> None:
        for piece in Range(0, self._slot_bytes).split(_MOVED_BYTES):
            data = np.empty(len(piece), np.uint8)
            self._file.read_into(data, self._position(box) + piece.start)
            self._file.write_from(data, slot * self._slot_bytes + piece.start)

    @contextmanager
    def _write_errors(self) -> Iterator[None]:
        """Raise NoRoomError if a local disk is full, and StorageError for other failures.

        A file server may report the failure of an earlier write only now, and then the elements of that write are lost.
        """
        with as_storage_error(self._file.label):
            try:
                yield
            except OSError as error:
                cause = error.__cause__ or error
                if getattr(cause, "errno", None) in NO_ROOM_ERRNOS and is_local(self._folder):
                    raise NoRoomError(self._folder) from error
                raise


def open_slot_files(
    folder: str | None, box_count: int, sizes_bytes: Iterable[int], stack: ExitStack
) -> dict[int, SlotFile]:
    """Return a file for each size that ``box_count`` numbered boxes have. ``stack`` closes them.

    In a single file, the small boxes at the edges of an array would take as much space as the others.
    """
    slot_of_box = np.full(box_count, _NONE, _INDEX)
    return {size: stack.enter_context(closing(SlotFile(folder, slot_of_box, size))) for size in set(sizes_bytes)}
