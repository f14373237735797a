"""Stores of partial states, which keep them between the tasks that update them."""

from __future__ import annotations

import errno
import os
import tempfile
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Protocol

import numpy as np

from ..planner import Buffer, Group, Plan
from ..scoring.ranges import Range
from ..scoring.state_layout import State, StateLayout
from ..storage import RawFile, reserve
from ..system.errors import StorageError
from ..system.maps import allocate
from ..system.units import format_bytes
from ..system.wording import Choice
from .statefile import Places, StateFile, by_rows


class StateStore(Protocol):
    """Holds the states of all query ranges of a cover, for one group of heads at a time."""

    @property
    def moved_bytes(self) -> int:
        """Bytes written to a file and read back."""

    def begin(self, group: Group) -> None:
        """Switch to ``group``. Its states are empty, except for those that an earlier run has saved."""

    def load(self, rows: Range) -> State:
        """The state of ``rows``, to be updated in place. It is empty at first."""

    def store(self, rows: Range, state: State) -> None:
        """Keep ``state``, which was returned by ``load``."""

    def finished(self, rows: Range) -> None:
        """Discard the state of ``rows``, which were passed to the results."""

    def save(self) -> None:
        """Write every state that has changed since the last save to the job's state file."""

    def close(self) -> None:
        """Release the memory. Whoever opened the file closes it."""


@dataclass(frozen=True, slots=True, eq=False)
class StateBlock:
    """Memory for the states of some rows. Each row of ``memory`` has room for one token's state in all heads.

    The state of a chunk is contiguous.
    """

    memory: np.ndarray
    layout: StateLayout

    def view(self, group: Group, rows: Range, acc: np.ndarray | None = None) -> tuple[State, np.ndarray]:
        """The state of a chunk, and the memory that it takes as one flat array.

        ``rows`` are counted from the start of the block. ``acc`` is the first field, if it is stored elsewhere.
        """
        memory, shape = self.memory[rows.slice], group.rows_shape(rows)
        return self.layout.view(memory, shape, acc), self.layout.flat(memory, shape)

    def load(self, rows: Range, state: State, flat: np.ndarray, file: StateFile | None) -> None:
        """Fill ``state`` with the saved state of ``rows``, or make it empty if none was saved."""
        if file is not None and file.rows_of(rows):
            file.read(rows, flat)
        else:
            self.layout.clear(state)


class ResidentStates:
    """Keeps the states of all rows of a group in memory.

    ``accumulator``, if given, is the output buffer, (B, H, Nq, Dv), which holds their ``acc``.
    """

    moved_bytes = 0

    def __init__(self, block: StateBlock, accumulator: np.ndarray | None, file: StateFile | None = None) -> None:
        self._block, self._accumulator, self._file = block, accumulator, file
        self._group: Group | None = None
        self._started: set[Range] = set()
        self._changed: set[Range] = set()

    def begin(self, group: Group) -> None:
        self._group = group
        self._started.clear()
        self._changed.clear()
        if self._file is not None:
            self._file.begin(group.index)

    def load(self, rows: Range) -> State:
        state, flat = self._view(rows)
        if rows not in self._started:
            self._block.load(rows, state, flat, self._file)
            self._started.add(rows)
        self._changed.add(rows)
        return state

    def store(self, rows: Range, state: State) -> None:
        """Nothing to do: ``state`` is the memory itself."""

    def finished(self, rows: Range) -> None:
        self._changed.discard(rows)

    def save(self) -> None:
        for rows in sorted(self._changed):
            assert self._file is not None
            self._file.write(rows, (self._view(rows)[1],))
        self._changed.clear()

    def close(self) -> None:
        self._group = None

    def _view(self, rows: Range) -> tuple[State, np.ndarray]:
        group = self._group
        assert group is not None, "call begin() first"
        acc = (
            None
            if self._accumulator is None
            else self._accumulator[group.batch.slice, group.query_heads.slice, rows.slice]
        )
        return self._block.view(group, rows, acc)


class TileStates:
    """Keeps the state of one query tile in memory. A tile sees all of its keys before the next one starts.

    With a ``spare`` block, a finished state stays untouched until the next one is finished.
    """

    moved_bytes = 0

    def __init__(self, block: StateBlock, file: StateFile | None = None, spare: StateBlock | None = None) -> None:
        self._block, self._spare, self._file = block, spare or block, file
        self._group: Group | None = None
        self._rows: Range | None = None

    def begin(self, group: Group) -> None:
        self._group, self._rows = group, None
        if self._file is not None:
            self._file.begin(group.index)

    def load(self, rows: Range) -> State:
        state, flat = self._view(rows)
        if rows != self._rows:
            self._block.load(rows, state, flat, self._file)
            self._rows = rows
        return state

    def store(self, rows: Range, state: State) -> None:
        """Nothing to do: ``state`` is the memory itself."""

    def finished(self, rows: Range) -> None:
        self._rows, self._block, self._spare = None, self._spare, self._block

    def save(self) -> None:
        if self._rows is not None:
            assert self._file is not None
            self._file.write(self._rows, (self._view(self._rows)[1],))

    def close(self) -> None:
        self._group = self._rows = None

    def _view(self, rows: Range) -> tuple[State, np.ndarray]:
        assert self._group is not None, "call begin() first"
        return self._block.view(self._group, Range(0, len(rows)))


class FileStates:
    """Keeps the states in a file, which stays open: the job's state file, or an unnamed scratch file.

    One state at a time is in memory, in ``block``.
    """

    def __init__(self, block: StateBlock, file: StateFile) -> None:
        self._block, self._file = block, file
        self._group: Group | None = None
        self._loaded: Range | None = None  # the rows whose state is in ``block`` and not stored yet

    @property
    def moved_bytes(self) -> int:
        return self._file.moved_bytes

    def begin(self, group: Group) -> None:
        self._group, self._loaded = group, None
        self._file.begin(group.index)

    def load(self, rows: Range) -> State:
        state, flat = self._view(rows)
        if rows != self._loaded:
            self._loaded = None
            self._block.load(rows, state, flat, self._file)
            self._loaded = rows
        return state

    def store(self, rows: Range, state: State) -> None:
        self._loaded = None
        self._file.write(rows, (self._view(rows)[1],))

    def finished(self, rows: Range) -> None:
        self._loaded = None

    def save(self) -> None:
        """Write the state that is in memory. The others are in the file already."""
        if self._loaded is not None:
            self._file.write(self._loaded, (self._view(self._loaded)[1],))

    def close(self) -> None:
        self._group = self._loaded = None

    def _view(self, rows: Range) -> tuple[State, np.ndarray]:
        assert self._group is not None, "call begin() first"
        return self._block.view(self._group, Range(0, len(rows)))


def scratch_file(directory: str | None, buffer: Buffer, places: Places | None = None) -> StateFile:
    """Create an unnamed state file in ``directory``, or in the system's temporary directory if that is None.

    The space of ``buffer`` is reserved at once: a full disk raises StorageError here, not in the middle of the run.
    With ``places`` the file holds the states of all groups, otherwise those of one group at a time.
    """
    if directory is None:
        directory = _temporary_directory()
    try:
        with ExitStack() as undo:
            descriptor = _unnamed_file(directory)
            undo.callback(os.close, descriptor)
            file, rows = RawFile.of_descriptor(descriptor, "scratch"), buffer.shape[0] // 2
            made = StateFile(file, rows, buffer.slot_bytes, places or by_rows, all_groups=places is not None)
            reserve(descriptor, 0, made.size_bytes)
            undo.pop_all()
    except OSError as error:
        size = format_bytes(buffer.size_bytes)
        raise StorageError(
            Choice("scratch"),
            f": cannot reserve {size} for states in {directory}: {error.strerror}. Choose a directory"
            " with enough free space, or raise ",
            Choice("memory"),
            " so that the states fit in memory.",
        ) from error
    return made


def _temporary_directory() -> str:
    try:
        return tempfile.gettempdir()
    except OSError as error:
        raise StorageError(
            f"scratch: the states do not fit in memory, and no temporary directory is writable ({error.strerror})."
            " Choose a writable directory, or raise memory so that the states fit."
        ) from error


def _unnamed_file(directory: str) -> int:
    """Create a file without a name and return its descriptor.

    On file systems that do not support this, the file has a name for a moment.
    """
    if hasattr(os, "O_TMPFILE"):
        try:
            return os.open(directory, os.O_TMPFILE | os.O_RDWR, 0o600)
        except OSError as error:
            if error.errno not in (errno.EOPNOTSUPP, errno.EISDIR, errno.EINVAL):
                raise
    descriptor, path = tempfile.mkstemp(dir=directory, prefix="cqsa-states-")
    os.unlink(path)
    return descriptor


def open_states(plan: Plan, accumulator: np.ndarray | None, file: StateFile | None) -> StateStore:
    """Create the store that ``plan`` uses on the CPU. For ``accumulator`` see ``ResidentStates``.

    States that do not fit in memory need a ``file``.
    """
    chosen, buffer, layout = plan.chosen, plan.chosen.buffer("states"), plan.chosen.residency.state
    assert layout is not None, "on the CPU, rows always have states"
    block = StateBlock(allocate(buffer.shape, buffer.dtype), layout)
    if chosen.states_on_disk:
        assert file is not None, "states on disk need a file"
        return FileStates(block, file)
    if chosen.residency.writes_behind:
        first, second = (StateBlock(half, layout) for half in np.split(block.memory, 2))
        return TileStates(first, file, second)
    if chosen.cover == "rectangular":
        return TileStates(block, file)
    return ResidentStates(block, accumulator, file)
