"""Stores of partial states, which keep them between the tasks that update them."""

from __future__ import annotations

import errno
import os
import tempfile
from abc import ABC, abstractmethod
from contextlib import ExitStack
from dataclasses import dataclass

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


class StateStore(ABC):
    """Holds the states of all query ranges of a cover, for one group of heads at a time.

    ``file`` is the job's state file, or an unnamed scratch file. Whoever opened it closes it.
    """

    def __init__(self, block: StateBlock, file: StateFile | None) -> None:
        self._block, self._file = block, file
        self._group: Group | None = None
        self._unsaved: set[Range] = set()  # the rows whose state is in memory, and may differ from the file

    @property
    def moved_bytes(self) -> int:
        """Bytes that were written to the file and read back, because they do not fit in memory."""
        return 0

    def begin(self, group: Group) -> None:
        """Switch to ``group``. Its states are empty, except for those that an earlier run has saved."""
        self._group = group
        self._unsaved.clear()
        if self._file is not None:
            self._file.begin(group.index)

    @abstractmethod
    def load(self, rows: Range) -> State:
        """The state of ``rows``, to be updated in place. It is empty at first."""

    def store(self, rows: Range, state: State) -> None:  # noqa: B027 - in memory, ``state`` is kept already
        """Keep ``state``, which was returned by ``load``."""

    def finished(self, rows: Range) -> None:
        """Discard the state of ``rows``, which were passed to the results."""
        self._unsaved.discard(rows)

    def save(self) -> None:
        """Write every state that may have changed since the last save to the file."""
        for rows in sorted(self._unsaved):
            assert self._file is not None
            self._file.write(rows, (self._view(rows)[1],))

    def close(self) -> None:
        """Forget the group."""
        self._group = None

    def _view(self, rows: Range) -> tuple[State, np.ndarray]:
        assert self._group is not None, "call begin() first"
        return self._block.view(self._group, Range(0, len(rows)))


class ResidentStates(StateStore):
    """Keeps the states of all rows of a group in memory.

    ``accumulator``, if given, is the output buffer, (B, H, Nq, Dv), which holds their ``acc``.
    """

    def __init__(self, block: StateBlock, accumulator: np.ndarray | None, file: StateFile | None = None) -> None:
        super().__init__(block, file)
        self._accumulator, self._started = accumulator, set[Range]()

    def begin(self, group: Group) -> None:
        super().begin(group)
        self._started.clear()

    def load(self, rows: Range) -> State:
        state, flat = self._view(rows)
        if rows not in self._started:
            self._block.load(rows, state, flat, self._file)
            self._started.add(rows)
        self._unsaved.add(rows)
        return state

    def save(self) -> None:
        super().save()
        self._unsaved.clear()

    def _view(self, rows: Range) -> tuple[State, np.ndarray]:
        group, acc = self._group, self._accumulator
        assert group is not None, "call begin() first"
        if acc is not None:
            acc = acc[group.batch.slice, group.query_heads.slice, rows.slice]
        return self._block.view(group, rows, acc)


class TileStates(StateStore):
    """Keeps the state of one query tile in memory. A tile sees all of its keys before the next one starts.

    With a ``spare`` block, a finished state stays untouched until the next one is finished.
    """

    def __init__(self, block: StateBlock, file: StateFile | None = None, spare: StateBlock | None = None) -> None:
        super().__init__(block, file)
        self._spare = spare or block

    def load(self, rows: Range) -> State:
        state, flat = self._view(rows)
        if rows not in self._unsaved:
            self._unsaved.clear()
            self._block.load(rows, state, flat, self._file)
            self._unsaved.add(rows)
        return state

    def finished(self, rows: Range) -> None:
        super().finished(rows)
        self._block, self._spare = self._spare, self._block


class FileStates(TileStates):
    """Keeps the states in the file. One at a time is in memory, from ``load`` until ``store``."""

    _file: StateFile

    @property
    def moved_bytes(self) -> int:
        return self._file.moved_bytes

    def store(self, rows: Range, state: State) -> None:
        self._unsaved.clear()
        self._file.write(rows, (self._view(rows)[1],))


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
