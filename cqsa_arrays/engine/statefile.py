"""Partial states in a file. Each query chunk has two slots, so that a committed state is never overwritten."""

from __future__ import annotations

import threading
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace

import numpy as np

from ..scoring.ranges import Range
from ..storage import RawFile
from ..system.errors import START_OVER, StorageError
from ..system.waits import wait_until


@dataclass(frozen=True, slots=True)
class Version:
    """One stored version of a state: its slot, its size, its CRC-32, and the number of leading rows that are in use."""

    slot: int
    size_bytes: int
    rows: int
    checksum: int = 0


COPY_BYTES = 1 << 20

# The key of a state: the number of its group of heads, and the first row of its query chunk.
Versions = Mapping[tuple[int, int], Version]


# Maps the key of a state to its place: the first row that it takes in a slot.
Places = Callable[[int, int], int]


def by_rows(group: int, start: int) -> int:
    """Place every chunk at its first row. All groups share these places, one group after the other."""
    return start


class StateFile:
    """A file with two slots of ``rows`` rows, each with a place for the state of every query chunk.

    ``place`` gives the place of a state in a slot. With ``all_groups`` the file holds the states of all groups of heads
    at once, otherwise those of one group at a time.

    A committed state stays intact until the next commit, because newer versions go to the other slot. A commit has
    three steps: ``seal`` lists the versions written since the last one, ``checked`` reads them back, in any thread, and
    ``committed`` makes them current.
    """

    def __init__(
        self, file: RawFile, rows: int, row_bytes: int, place: Places = by_rows, *, all_groups: bool = False
    ) -> None:
        self._file = file
        self._rows = rows
        self._row_bytes = row_bytes
        self._place = place
        self._all_groups = all_groups
        self._group = 0
        self._committed: dict[tuple[int, int], Version] = {}
        self._written: dict[tuple[int, int], Version] = {}
        self._sealed: dict[tuple[int, int], Version] = {}
        self._committed_slots: dict[int, int] = {}  # the committed slot of each place
        self._unverified: set[tuple[int, int]] = set()  # restored, and not read since
        self._lock = threading.Lock()
        self._commit_ended = threading.Event()
        self._commit_ended.set()
        self._failure: BaseException | None = None
        self.moved_bytes = 0

    @property
    def size_bytes(self) -> int:
        """Size of the file."""
        return 2 * self._rows * self._row_bytes

    def restore(self, versions: Versions) -> None:
        """Make ``versions`` current, which a checkpoint lists as committed."""
        self._committed = dict(versions)
        self._unverified = set(versions)
        self._committed_slots = {self._place(*key): version.slot for key, version in versions.items()}

    def where(self, versions: Versions) -> dict[tuple[int, int], int]:
        """The byte offset in the file of each of ``versions``."""
        return {key: self._offset(*key, version.slot) for key, version in versions.items()}

    def copy_from(self, other: StateFile, versions: Versions) -> None:
        """Copy ``versions`` from another file. Raises StorageError if a checksum differs."""
        for (group, start), version in versions.items():
            source_offset = other._offset(group, start, version.slot)
            target_offset = self._offset(group, start, version.slot)
            checksum = 0
            for offset in range(0, version.size_bytes, COPY_BYTES):
                piece = np.empty(min(COPY_BYTES, version.size_bytes - offset), np.uint8)
                other._file.read_into(piece, source_offset + offset)
                self._file.write_from(piece, target_offset + offset)
                checksum = zlib.crc32(piece.data, checksum)
            if checksum != version.checksum:
                raise _damaged(other._file.label, start)

    def begin(self, group: int) -> None:
        """Switch to group number ``group``. Unless the file holds all groups, states of other groups are dropped."""
        with self._lock:
            self._group = group
            if not self._all_groups:
                self._committed = {key: version for key, version in self._committed.items() if key[0] == group}
                self._written = {key: version for key, version in self._written.items() if key[0] == group}

    def rows_of(self, chunk: Range) -> int:
        """Number of leading rows in use in the chunk's state; 0 if the file has no state for it."""
        version = self._current(chunk)
        return version.rows if version is not None else 0

    def read(self, chunk: Range, flat: np.ndarray) -> None:
        """Fill ``flat`` with the chunk's state. Raises StorageError if the state is damaged."""
        for _ in self.pieces(chunk, flat.nbytes, flat.view(np.uint8)):
            pass

    def pieces(self, chunk: Range, size_bytes: int, room: np.ndarray) -> Iterator[np.ndarray]:
        """Read the chunk's state piece by piece into the byte buffer ``room``, and yield each piece.

        Raises StorageError if the state is damaged. A restored state is compared with its checksum when it is first
        read, after its last piece.
        """
        self._raise_failure()
        version = self._current(chunk)
        assert version is not None, "the file has no state for this chunk"
        if version.size_bytes != size_bytes:
            raise _damaged(self._file.label, chunk.start)
        key = self._group, chunk.start
        checksum = 0
        for start in range(0, size_bytes, max(1, room.size)):
            piece = room[: size_bytes - start]
            self._file.read_into(piece, self._offset(*key, version.slot) + start)
            checksum = zlib.crc32(piece.data, checksum) if key in self._unverified else 0
            yield piece
        self.moved_bytes += size_bytes
        if key in self._unverified and checksum != version.checksum:
            raise _damaged(self._file.label, chunk.start)
        self._unverified.discard(key)

    def write(self, chunk: Range, pieces: Iterable[np.ndarray], rows: int | None = None) -> None:
        """Store the concatenated ``pieces`` as the chunk's state. Its first ``rows`` rows (None: all) are in use."""
        key = self._group, chunk.start
        if self._place(*key) in {self._place(*sealed) for sealed in self._sealed}:
            wait_until(self._commit_ended.wait)  # both slots are in use until the pending commit is made
        self._raise_failure()
        slot = self._next_slot(key)
        size_bytes = 0
        for piece in pieces:
            self._file.write_from(piece, self._offset(*key, slot) + size_bytes)
            size_bytes += piece.nbytes
        self.moved_bytes += size_bytes
        with self._lock:
            self._written[key] = Version(slot, size_bytes, len(chunk) if rows is None else rows)
        self._unverified.discard(key)

    def seal(self) -> tuple[dict[tuple[int, int], Version], dict[tuple[int, int], Version]]:
        """Start a commit. Return the versions written since the last one, and the older versions that stay valid.

        ``committed`` or ``failed`` must follow. Meanwhile the run continues, and may switch to another group.
        """
        with self._lock:
            self._sealed = self._written
            self._written = {}
            self._commit_ended.clear()
            return dict(self._sealed), self._not_replaced_by(self._sealed)

    def checked(self, versions: Versions) -> dict[tuple[int, int], Version]:
        """Return ``versions`` with checksums, computed from what the file returns."""
        return {
            key: replace(version, checksum=self._file.checksum(self._offset(*key, version.slot), version.size_bytes))
            for key, version in versions.items()
        }

    def failed(self, error: BaseException) -> None:
        """End a commit that failed, or may have failed. Later reads and writes raise ``error``."""
        self._failure = error
        self._commit_ended.set()

    def _raise_failure(self) -> None:
        if self._failure is not None:
            raise self._failure

    def committed(self, versions: Versions) -> None:
        """End a commit: ``versions`` are current now."""
        with self._lock:
            self._committed = {**self._not_replaced_by(versions), **versions}
            self._committed_slots.update({self._place(*key): version.slot for key, version in versions.items()})
            self._sealed = {}
        self._commit_ended.set()

    def _not_replaced_by(self, versions: Versions) -> dict[tuple[int, int], Version]:
        """The committed versions whose places ``versions`` does not reuse. All query tiles share one place."""
        taken = {self._place(*key) for key in versions}
        return {key: version for key, version in self._committed.items() if self._place(*key) not in taken}

    def sync(self) -> None:
        """Wait until everything written is on the disk."""
        self._file.sync()

    def close(self) -> None:
        self._file.close()

    def _current(self, chunk: Range) -> Version | None:
        """The newest version of the chunk's state: written, sealed or committed."""
        key = self._group, chunk.start
        return self._written.get(key) or self._sealed.get(key) or self._committed.get(key)

    def _next_slot(self, key: tuple[int, int]) -> int:
        """The slot that is not committed. If neither is, alternate between the two."""
        committed = self._committed_slots.get(self._place(*key))
        if committed is not None:
            return 1 - committed
        if key in self._written:
            return 1 - self._written[key].slot
        return 0

    def _offset(self, group: int, start: int, slot: int) -> int:
        return (slot * self._rows + self._place(group, start)) * self._row_bytes


def _damaged(label: str, start: int) -> StorageError:
    return StorageError(
        f"{label}: the state of the rows from {start} on is not what was committed: the file is damaged. ", START_OVER
    )
