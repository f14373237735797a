"""Stores of partial states, which keep them between the tasks that update them."""

from __future__ import annotations

import os
import tempfile
from abc import ABC, abstractmethod
from contextlib import ExitStack
from typing import Any, NamedTuple

import numpy as np

from ..planner import Buffer, Group
from ..scoring.ranges import Range
from ..scoring.state_layout import State, StateLayout
from ..storage import RawFile, reserve
from ..system.disks import NO_ROOM_ERRNOS, require_free_space
from ..system.errors import StorageError
from ..system.units import format_bytes
from ..system.wording import Choice
from .statefile import Places, StateFile, by_rows


class StateStore(ABC):
    """Holds the states of all query chunks of a cover, for one group of heads at a time.

    ``accumulator``, if given, is the output buffer, (B, H, Nq, Dv), which holds their first field. ``file`` is the
    job's state file, or an unnamed scratch file. With ``on_disk``, states are kept there between tasks, because they do
    not fit in memory.
    """

    def __init__(self, layout: StateLayout, accumulator: Any, file: StateFile | None, *, on_disk: bool) -> None:
        self._layout = layout
        self._accumulator = accumulator
        self._file = file
        self._on_disk = on_disk
        self._group: Group | None = None
        self._unsaved: set[Range] = set()  # the chunks whose state may differ from the file
        self._copied_bytes = 0  # between a GPU and its host

    @property
    def moved_bytes(self) -> int:
        """Bytes of states that were moved out of working memory and back, because they do not fit."""
        return self._file.moved_bytes if self._on_disk and self._file else self._copied_bytes

    def begin(self, group: Group) -> None:
        """Switch to ``group``. Its states are empty, except for those that an earlier run has saved."""
        self._group = group
        self._unsaved.clear()
        if self._file is not None:
            self._file.begin(group.index)

    def save(self) -> None:
        """Write every state that may have changed since the last save to the file. No work may be pending."""
        for chunk in sorted(self._unsaved):
            assert self._file is not None
            self._save(chunk, self._file)
        self._unsaved.clear()

    @abstractmethod
    def _save(self, chunk: Range, file: StateFile) -> None:
        """Write the state of one chunk."""

    @property
    def _current(self) -> Group:
        assert self._group is not None, "call begin() first"
        return self._group

    def _view(self, memory: Any, chunk: Range) -> State:
        """Return the state of ``chunk`` at the start of ``memory``."""
        first = None if self._accumulator is None else self._accumulator[self._current.rows_index(chunk)]
        return self._layout.view(memory, self._current.rows_shape(chunk), first)


class _ResidentState(NamedTuple):
    """The memory of a state, and its views."""

    flat: np.ndarray
    fields: State


class HostStates(StateStore):
    """States on the CPU. Each row of ``blocks`` has room for one token's state in all heads.

    A block ``holds_all`` chunks, or else one at a time: a query tile, which sees all of its keys before the next one
    starts, or a chunk from ``load`` until ``store``. With two blocks, a finished state stays untouched until the next
    one is finished.
    """

    def __init__(
        self, layout: StateLayout, blocks: list[np.ndarray], accumulator: np.ndarray | None = None,
        file: StateFile | None = None, *, holds_all: bool = False, on_disk: bool = False,
    ) -> None:  # fmt: skip
        super().__init__(layout, accumulator, file, on_disk=on_disk)
        self._blocks = blocks
        self._holds_all = holds_all
        self._resident: dict[Range, _ResidentState] = {}

    def begin(self, group: Group) -> None:
        super().begin(group)
        self._resident.clear()

    def load(self, chunk: Range) -> State:
        """The state of ``chunk``, to be updated in place. It is empty at first."""
        if chunk not in self._resident:
            if not self._holds_all:
                self._resident.clear()
                self._unsaved.clear()
            first_row = chunk.start if self._holds_all else 0
            memory = self._blocks[0][first_row:]
            flat = self._layout.flat(memory, self._current.rows_shape(chunk))
            fields = self._view(flat, chunk)
            if self._file is not None and self._file.rows_of(chunk):
                self._file.read(chunk, flat)
            else:
                self._layout.clear(fields)
            self._resident[chunk] = _ResidentState(flat, fields)
        self._unsaved.add(chunk)
        return self._resident[chunk].fields

    def store(self, chunk: Range) -> None:
        """Keep the state that ``load`` has returned."""
        if self._on_disk and self._file is not None:
            self._unsaved.clear()
            self._file.write(chunk, (self._resident.pop(chunk).flat,))

    def finished(self, chunk: Range) -> None:
        """Discard the state of rows that were passed to the results."""
        self._unsaved.discard(chunk)
        self._blocks.reverse()  # with two blocks, the next state takes the other one

    def _save(self, chunk: Range, file: StateFile) -> None:
        file.write(chunk, (self._resident[chunk].flat,))


def scratch_file(directory: str | None, buffer: Buffer, places: Places | None = None) -> StateFile:
    """Create an unnamed state file in ``directory``, or in the system's temporary directory if that is None.

    The space of ``buffer`` is reserved at once: a full disk raises StorageError here, not in the middle of the run.
    ``places`` gives the first row of a chunk in the file, from its group and first token. With it, the file holds the
    states of all groups, otherwise those of one group at a time.
    """
    if directory is None:
        directory = _temporary_directory()
    try:
        with ExitStack() as undo:
            with tempfile.TemporaryFile(buffering=0, prefix="cqsa-states-", dir=directory) as unnamed:
                descriptor = os.dup(unnamed.fileno())  # keeps the file alive after ``unnamed`` is closed
                undo.callback(os.close, descriptor)
            state_file = StateFile(
                RawFile.of_descriptor(descriptor, "scratch"),
                rows=buffer.shape[0] // 2,  # the buffer counts each row twice, once for each slot of the file
                row_bytes=buffer.slot_bytes,
                place=by_rows if places is None else places,
                all_groups=places is not None,
            )
            require_free_space(directory, state_file.size_bytes)
            reserve(descriptor, 0, state_file.size_bytes)
            undo.pop_all()  # success: the state file now owns the descriptor
    except OSError as error:
        size = format_bytes(buffer.size_bytes)
        alternative = "a directory with enough free space" if error.errno in NO_ROOM_ERRNOS else "another directory"
        raise StorageError(
            Choice("scratch"),
            f": cannot reserve {size} for states in {directory}: {error.strerror}. Choose {alternative}, or raise ",
            Choice("memory"),
            " so that the states fit in memory.",
        ) from error
    return state_file


def _temporary_directory() -> str:
    try:
        return tempfile.gettempdir()
    except OSError as error:
        raise StorageError(
            f"scratch: the states do not fit in memory, and no temporary directory is writable ({error.strerror})."
            " Choose a writable directory, or raise memory so that the states fit."
        ) from error
