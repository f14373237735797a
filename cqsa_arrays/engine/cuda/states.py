"""Partial states of a run on a GPU: in device slots, or spilled to host memory or a file if there are too few."""

from __future__ import annotations

import queue
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

import numpy as np
from cupy.cuda import Event, Stream, runtime

from ...planner import Group
from ...scoring.ranges import Range
from ...scoring.state_layout import State, StateLayout, rows_of_state
from ..statefile import StateFile
from .arena import StagingPool, allocate_pinned


@dataclass(slots=True)
class StateSlot:
    """Device memory for the state of one query chunk; it may be used after the events ``wait_for``.

    Only the first ``rows`` rows are initialised: no launch has computed the others.
    """

    memory: Any
    rows: int = 0
    wait_for: list[Event] = field(default_factory=list)

    def make_stream_wait(self, stream: Stream) -> None:
        """Make later work on ``stream`` wait until the slot may be used."""
        for event in self.wait_for:
            stream.wait_event(event)

    def used_on(self, stream: Stream) -> None:
        """Note that the last use of the slot is the work now on ``stream``."""
        self.wait_for = [stream.record()]


class SpillStore(Protocol):
    """Keeps the states that have no slot on the device."""

    @property
    def moved_bytes(self) -> int:
        """Bytes copied in both directions."""

    def begin(self, group: Group) -> None:
        """Discard all states."""

    def put(self, rows: Range, memory: Any, stream: Stream) -> None:
        """Copy a state from ``memory``, after the work on ``stream``."""

    def get(self, rows: Range, memory: Any, stream: Stream) -> None:
        """Copy a state back to ``memory``; the copy is done once ``stream`` has reached it."""

    def save(self, rows: Range, file: StateFile) -> None:
        """Write a state to the file of the job; all copies must be done."""


class PinnedStates:
    """States in page-locked host memory, copied by the device itself.

    The plan has room for all rows; the memory of a chunk is allocated when its state is first spilled.
    """

    def __init__(self) -> None:
        self._kept: dict[Range, np.ndarray] = {}
        self._sizes: dict[Range, int] = {}
        self._read: dict[Range, Event] = {}  # recorded after the memory was copied back to the device
        self.moved_bytes = 0

    def begin(self, group: Group) -> None:
        """Nothing to do: old states are overwritten."""

    def put(self, rows: Range, memory: Any, stream: Stream) -> None:
        if rows not in self._kept or self._kept[rows].size < memory.nbytes:
            self._kept[rows] = allocate_pinned(memory.nbytes)
        if rows in self._read:
            stream.wait_event(self._read.pop(rows))
        self._sizes[rows] = memory.nbytes
        self._copy(self._kept[rows].ctypes.data, memory.data.ptr, memory.nbytes, runtime.memcpyDeviceToHost, stream)

    def get(self, rows: Range, memory: Any, stream: Stream) -> None:
        self._copy(memory.data.ptr, self._kept[rows].ctypes.data, memory.nbytes, runtime.memcpyHostToDevice, stream)
        self._read[rows] = stream.record()

    def save(self, rows: Range, file: StateFile) -> None:
        file.write(rows, (self._kept[rows][: self._sizes[rows]],))

    def _copy(self, to: int, source: int, size_bytes: int, kind: int, stream: Stream) -> None:
        runtime.memcpyAsync(to, source, size_bytes, kind, stream.ptr)
        self.moved_bytes += size_bytes


class StatesOnDisk:
    """States in a file. ``put`` and ``get`` wait for the device and the disk; launches already made go on meanwhile.

    ``staging`` is page-locked memory for one state.
    """

    def __init__(self, file: StateFile, staging: np.ndarray) -> None:
        self._file, self._staging = file, staging

    @property
    def moved_bytes(self) -> int:
        return self._file.moved_bytes

    def begin(self, group: Group) -> None:
        self._file.begin(group.index)

    def put(self, rows: Range, memory: Any, stream: Stream) -> None:
        host = self._staging[: memory.nbytes]
        runtime.memcpyAsync(host.ctypes.data, memory.data.ptr, host.nbytes, runtime.memcpyDeviceToHost, stream.ptr)
        stream.synchronize()
        self._file.write(rows, (host,))

    def get(self, rows: Range, memory: Any, stream: Stream) -> None:
        host = self._staging[: memory.nbytes]
        self._file.read(rows, host)
        runtime.memcpyAsync(memory.data.ptr, host.ctypes.data, host.nbytes, runtime.memcpyHostToDevice, stream.ptr)
        stream.synchronize()

    def save(self, rows: Range, file: StateFile) -> None:
        """Nothing to do: the states are in that file already."""


@dataclass(frozen=True, slots=True)
class SavedStates:
    """The file with the states of a job, and the staging buffers through which they are copied."""

    file: StateFile
    staging: StagingPool


@dataclass(frozen=True, slots=True)
class DeviceState:
    """The state of some rows on the device, None if they need none; ``fresh``: no launch has written it."""

    fields: State | None
    fresh: bool


class DeviceStates:
    """The states of a group's query chunks, at most one in each of ``slots``.

    If all slots are taken, the least recently used state moves to ``spill``; without ``spill``, a new chunk waits until
    finished rows release a slot, which any thread may do.

    ``accumulator`` (B, H, Nq, Dv) is a result on the device that holds ``acc``, or None. ``saved``: states of a job.
    """

    def __init__(
        self,
        slots: Sequence[Any],
        layout: StateLayout,
        *,
        accumulator: Any | None,
        spill: SpillStore | None,
        saved: SavedStates | None = None,
    ) -> None:
        self._layout, self._accumulator, self._spill, self._saved = layout, accumulator, spill, saved
        self._to_host, self._to_device = (Stream(non_blocking=True) for _ in range(2))  # both directions at once
        self._free: queue.SimpleQueue[StateSlot] = queue.SimpleQueue()
        self._slot_count = len(slots)
        for memory in slots:
            self._free.put(StateSlot(memory))
        self._resident: OrderedDict[Range, StateSlot] = OrderedDict()
        self._spilled: dict[Range, Event] = {}  # recorded after the copy to ``spill``
        self._changed: set[Range] = set()  # since the last save
        self._group: Group | None = None

    @property
    def moved_bytes(self) -> int:
        return 0 if self._spill is None else self._spill.moved_bytes

    def begin(self, group: Group) -> None:
        """Switch to ``group``; its rows have no states yet, except those saved by an earlier run."""
        for slot in self._resident.values():  # states that other lanes continue, too; they were saved
            slot.rows = 0
            self._free.put(slot)
        self._resident.clear()
        self._spilled.clear()
        self._changed.clear()
        self._group = group
        if self._spill is not None:
            self._spill.begin(group)
        if self._saved is not None:
            self._saved.file.begin(group.index)

    def load(self, chunk: Range, part: Range, stream: Stream) -> DeviceState:
        """Return the state of the rows ``part`` of a chunk, for work on ``stream``."""
        slot = self._make_resident(chunk)
        slot.make_stream_wait(stream)
        first = part.start - chunk.start
        return DeviceState(rows_of_state(self._view(slot, chunk), part.within(chunk)), first >= slot.rows)

    def store(self, chunk: Range, part: Range, used: Event) -> None:
        """Note that ``used`` follows the work on the state that ``load`` returned."""
        slot = self._resident[chunk]
        slot.wait_for = [used]
        slot.rows = max(slot.rows, part.stop - chunk.start)
        self._changed.add(chunk)

    def preload(self, chunk: Range) -> None:
        """Start to copy a spilled state back to the device; it is needed next."""
        if chunk in self._spilled:
            self._make_resident(chunk)

    def finish(self, chunk: Range, stream: Stream) -> tuple[DeviceState, Callable[[Event | None], None]]:
        """Load the state of a chunk for the last time; also return a function that releases its slot.

        The function takes the event after which the slot may be used again, or None for now.
        """
        if chunk in self._spilled and self._free.empty() and len(self._resident) < self._slot_count:
            # Wait for the slot of rows that are being written, rather than evict a state that is finished next.
            self._free.put(self._free.get())
        found = self.load(chunk, chunk, stream)
        slot = self._resident.pop(chunk)
        self._changed.discard(chunk)

        def release(after: Event | None) -> None:
            slot.rows, slot.wait_for = 0, [] if after is None else [after]
            self._free.put(slot)

        return found, release

    def save(self) -> None:
        """Write the states that changed since the last save to the file of the job; the device must be idle."""
        for chunk in sorted(self._changed):
            assert self._saved is not None
            if chunk in self._resident:
                slot = self._resident[chunk]
                self._clear_rest(slot, chunk)
                slices = self._slices(self._flat(slot, chunk), self._saved.staging)
                self._saved.file.write(chunk, slices, slot.rows)
            else:
                assert self._spill is not None
                self._spill.save(chunk, self._saved.file)
        self._changed.clear()

    def _clear_rest(self, slot: StateSlot, chunk: Range) -> None:
        """Mark the uninitialised rows of a state as rows that saw no key."""
        if slot.rows < len(chunk):
            state, rest = self._view(slot, chunk), slice(slot.rows, None)
            with self._to_host:  # the stream that copies the state next
                self._layout.clear(rows_of_state(state, rest), whole=True)

    def _slices(self, flat: Any, staging: StagingPool) -> Iterator[np.ndarray]:
        """Copy ``flat`` to the host, slice by slice; each slice is valid until the next one."""
        buffer = staging.borrow()
        try:
            buffer.wait()
            for start in range(0, flat.nbytes, buffer.memory.size):
                host = buffer.memory[: min(buffer.memory.size, flat.nbytes - start)]
                source, kind = flat.data.ptr + start, runtime.memcpyDeviceToHost
                runtime.memcpyAsync(host.ctypes.data, source, host.nbytes, kind, self._to_host.ptr)
                self._to_host.synchronize()
                yield host
        finally:
            staging.give_back(buffer)

    def _make_resident(self, chunk: Range) -> StateSlot:
        slot = self._resident.pop(chunk, None)
        if slot is None:
            slot = self._free_slot()
            if chunk in self._spilled:
                self._reload(slot, chunk)
            elif self._saved is not None and self._saved.file.rows_of(chunk):
                self._restore(slot, chunk, self._saved)
        self._resident[chunk] = slot
        return slot

    def _free_slot(self) -> StateSlot:
        if self._spill is not None and self._resident and self._free.empty():
            return self._evict(self._spill)
        assert len(self._resident) < self._slot_count, "no finished rows will release a slot"
        return self._free.get()

    def _evict(self, spill: SpillStore) -> StateSlot:
        """Copy the least recently used state to ``spill`` and return its slot."""
        chunk, slot = self._resident.popitem(last=False)
        slot.make_stream_wait(self._to_host)
        spill.put(chunk, self._flat(slot, chunk), self._to_host)
        slot.used_on(self._to_host)
        self._spilled[chunk] = slot.wait_for[0]
        slot.rows = 0
        return slot

    def _reload(self, slot: StateSlot, chunk: Range) -> None:
        """Copy a spilled state to ``slot``."""
        assert self._spill is not None
        slot.make_stream_wait(self._to_device)
        self._to_device.wait_event(self._spilled.pop(chunk))
        self._spill.get(chunk, self._flat(slot, chunk), self._to_device)
        slot.used_on(self._to_device)
        slot.rows = len(chunk)

    def _restore(self, slot: StateSlot, chunk: Range, saved: SavedStates) -> None:
        """Copy a state that an earlier run saved to ``slot``."""
        flat, buffer = self._flat(slot, chunk), saved.staging.borrow()

        def take(offset: int, part: np.ndarray) -> None:
            to, kind = flat.data.ptr + offset, runtime.memcpyHostToDevice
            runtime.memcpyAsync(to, part.ctypes.data, part.nbytes, kind, self._to_device.ptr)
            self._to_device.synchronize()

        slot.make_stream_wait(self._to_device)
        try:
            buffer.wait()
            saved.file.read_through(chunk, flat.nbytes, lambda _, most: buffer.memory[:most], take)
        finally:
            saved.staging.give_back(buffer)
        slot.used_on(self._to_device)
        slot.rows = saved.file.rows_of(chunk)

    def _flat(self, slot: StateSlot, chunk: Range) -> Any:
        """Return all memory of a chunk's state as one array."""
        assert self._group is not None, "begin() comes first"
        return self._layout.flat(slot.memory, self._group.rows_shape(chunk))

    def _view(self, slot: StateSlot, chunk: Range) -> State:
        group = self._group
        assert group is not None, "begin() comes first"
        acc = (
            None
            if self._accumulator is None
            else self._accumulator[group.batch.slice, group.query_heads.slice, chunk.slice]
        )
        return self._layout.view(slot.memory, group.rows_shape(chunk), acc)

    def close(self) -> None:
        """Forget the slots; ``spill`` has an owner of its own."""
        self._resident.clear()


class NoStates:
    """Stands in for ``DeviceStates`` when every launch finishes its rows and nothing is kept between launches."""

    moved_bytes = 0

    def __init__(self) -> None:
        self._launched: set[Range] = set()

    def begin(self, group: Group) -> None:
        self._launched.clear()

    def load(self, chunk: Range, part: Range, stream: Stream) -> DeviceState:
        self._launched.add(chunk)
        return DeviceState(None, True)

    def store(self, chunk: Range, part: Range, used: Event) -> None:
        """Nothing to do."""

    def preload(self, chunk: Range) -> None:
        """Nothing to do."""

    def save(self) -> None:
        """Nothing to do: the rows of a job go to a file and therefore keep states."""

    def finish(self, rows: Range, stream: Stream) -> tuple[DeviceState, Callable[[Event | None], None]]:
        """Return a state that is ``fresh`` if no launch has computed the rows, because they see no key."""
        return DeviceState(None, rows not in self._launched), lambda after: None

    def close(self) -> None:
        """Nothing to release."""
