"""Partial states of a run on a GPU: in device slots, or spilled to host memory or a file if there are too few."""

from __future__ import annotations

import math
import queue
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from cupy.cuda import Event, Stream, runtime

from ...planner import Group, Plan
from ...planner.sizes import MEMORY
from ...scoring.ranges import Range
from ...scoring.state_layout import rows_of_state
from ...system.maps import allocate
from ...system.waits import next_of
from ..statefile import StateFile
from ..states import StateStore
from .arena import try_pinned
from .kernel import DeviceState
from .results import Release


@dataclass(slots=True)
class StateSlot:
    """Memory on the device or the host for the state of one query chunk. It may be used after the event ``last_use``.

    Only the first ``rows`` rows are initialised: no launch has computed the others.
    """

    memory: Any
    address: int
    rows: int = 0
    last_use: Event | None = None
    is_pageable: bool = False  # ordinary memory of the host, because the system has refused to lock more

    def make_stream_wait(self, stream: Stream) -> None:
        """Make later work on ``stream`` wait until the slot may be used."""
        if self.last_use is not None:
            stream.wait_event(self.last_use)


class DeviceStates(StateStore):
    """The states of a group's query chunks, at most one in each of ``slots``.

    If all slots are taken, the least recently used state spills to the host or the file, as the plan says. If the plan
    keeps all states on the device, a new chunk waits until finished rows release a slot, which any thread may do.

    States pass through ``staging`` on their way to and from ``file``; the run waits for that.
    """

    def __init__(
        self, plan: Plan, slots: Sequence[Any], accumulator: Any, file: StateFile | None, staging: np.ndarray
    ) -> None:
        assert plan.chosen.residency.state is not None
        super().__init__(plan.chosen.residency.state, accumulator, file, on_disk=plan.chosen.states_on_disk)
        self._spills = plan.chosen.states != MEMORY
        self._staging = staging
        self._row_bytes = plan.chosen.residency.state_row_bytes
        # Two streams, so that states move in both directions at once.
        self._to_host = Stream(non_blocking=True)
        self._to_device = Stream(non_blocking=True)
        self._free: queue.SimpleQueue[StateSlot] = queue.SimpleQueue()
        self._slot_count = len(slots)
        for memory in slots:
            self._free.put(StateSlot(memory, memory.data.ptr))
        self._resident: OrderedDict[Range, StateSlot] = OrderedDict()
        self._on_host: dict[Range, StateSlot] = {}  # the plan has room for all; each is allocated at its first use
        self._can_pin = True  # until the system refuses

    def begin(self, group: Group) -> None:
        super().begin(group)
        for slot in *self._resident.values(), *self._on_host.values():  # states that other lanes continue were saved
            slot.rows = 0
        while self._resident:
            _, slot = self._resident.popitem(last=False)
            self._free.put(slot)

    def load(self, chunk: Range, part: Range, stream: Stream) -> DeviceState:
        """Return the state of the rows ``part`` of a chunk, for work on ``stream``."""
        slot = self._make_resident(chunk)
        slot.make_stream_wait(stream)
        fields = rows_of_state(self._view(slot.memory, chunk), part.within(chunk))
        return DeviceState(fields, fresh=part.start - chunk.start >= slot.rows)

    def store(self, chunk: Range, part: Range, used: Event) -> None:
        """Note that ``used`` follows the work on the state that ``load`` returned."""
        slot = self._resident[chunk]
        slot.last_use = used
        slot.rows = max(slot.rows, part.stop - chunk.start)
        self._unsaved.add(chunk)

    def preload(self, chunk: Range) -> None:
        """Start to copy a spilled state back to the device; it is needed next."""
        if self._is_spilled(chunk):
            self._make_resident(chunk)

    def finish(self, chunk: Range, stream: Stream) -> tuple[DeviceState, Release]:
        """Load the state of a chunk for the last time; also return a function that releases its slot."""
        if self._is_spilled(chunk) and self._free.empty() and len(self._resident) < self._slot_count:
            # Wait for the slot of rows that are being written, rather than evict a state that is finished next.
            self._free.put(next_of(self._free))
        state = self.load(chunk, chunk, stream)
        slot = self._resident.pop(chunk)
        self._unsaved.discard(chunk)

        def release(after: Event | None) -> None:
            slot.rows = 0
            slot.last_use = after
            self._free.put(slot)

        return state, release

    def _save(self, chunk: Range, file: StateFile) -> None:
        if chunk in self._resident:
            self._write(self._resident[chunk], chunk, file)
        else:
            file.write(chunk, (self._on_host[chunk].memory[: self._size_bytes(chunk)],))

    def _is_spilled(self, chunk: Range) -> bool:
        if self._on_disk:
            return chunk not in self._resident and self._file is not None and self._file.rows_of(chunk) > 0
        return chunk in self._on_host and self._on_host[chunk].rows > 0

    def _make_resident(self, chunk: Range) -> StateSlot:
        if chunk not in self._resident:
            slot = self._free_slot()
            if chunk in self._on_host and self._on_host[chunk].rows:
                self._move(chunk, self._on_host[chunk], slot, runtime.memcpyHostToDevice, self._to_device)
            elif self._file is not None and self._file.rows_of(chunk):
                self._read(slot, chunk, self._file)
            self._resident[chunk] = slot
        self._resident.move_to_end(chunk)
        return self._resident[chunk]

    def _free_slot(self) -> StateSlot:
        """Return an unused slot. If there is none, spill the least recently used state, or else wait for a release."""
        if not self._spills or not self._resident or not self._free.empty():
            assert len(self._resident) < self._slot_count, "no finished rows will release a slot"
            return next_of(self._free)
        chunk, slot = self._resident.popitem(last=False)
        if self._on_disk:
            assert self._file is not None, "states on disk need a file"
            self._write(slot, chunk, self._file)
            self._unsaved.discard(chunk)
            slot.rows = 0
            return slot
        if chunk not in self._on_host:
            self._on_host[chunk] = self._host_slot(len(chunk) * self._row_bytes)
        self._move(chunk, slot, self._on_host[chunk], runtime.memcpyDeviceToHost, self._to_host)
        return slot

    def _host_slot(self, size_bytes: int) -> StateSlot:
        """Return a new slot on the host: page-locked, or else in ordinary memory, whose copies the run waits for."""
        pinned = try_pinned(size_bytes) if self._can_pin else None
        if pinned is not None:
            return StateSlot(pinned, pinned.ctypes.data)
        self._can_pin = False
        memory = allocate(size_bytes, np.dtype(np.uint8))
        return StateSlot(memory, memory.ctypes.data, is_pageable=True)

    def _move(self, chunk: Range, source: StateSlot, target: StateSlot, kind: int, stream: Stream) -> None:
        """Queue the copy of a state between the device and the host."""
        source.make_stream_wait(stream)
        target.make_stream_wait(stream)
        runtime.memcpyAsync(target.address, source.address, self._size_bytes(chunk), kind, stream.ptr)
        source.last_use = target.last_use = stream.record()
        if source.is_pageable or target.is_pageable:
            # The driver may read such memory at the call, not in stream order, and freeing it waits for no copy.
            stream.synchronize()
        target.rows = source.rows
        source.rows = 0
        self._copied_bytes += self._size_bytes(chunk)

    def _write(self, slot: StateSlot, chunk: Range, file: StateFile) -> None:
        """Copy a state from the device to ``file``, piece by piece through the staging memory."""
        stream = self._to_host
        size_bytes = self._size_bytes(chunk)

        def pieces() -> Iterator[np.ndarray]:
            for piece in Range(slot.address, slot.address + size_bytes).split(self._staging.size):
                host = self._staging[: len(piece)]
                runtime.memcpyAsync(host.ctypes.data, piece.start, host.size, runtime.memcpyDeviceToHost, stream.ptr)
                stream.synchronize()
                yield host

        slot.make_stream_wait(stream)
        if slot.rows < len(chunk):  # the uninitialised rows are stored as rows that saw no key
            with stream:
                self._layout.clear(rows_of_state(self._view(slot.memory, chunk), slice(slot.rows, None)), whole=True)
        file.write(chunk, pieces(), slot.rows)

    def _read(self, slot: StateSlot, chunk: Range, file: StateFile) -> None:
        """Copy a state from ``file`` to the device, piece by piece through the staging memory."""
        stream = self._to_device
        address = slot.address
        slot.make_stream_wait(stream)
        for piece in file.pieces(chunk, self._size_bytes(chunk), self._staging):
            runtime.memcpyAsync(address, piece.ctypes.data, piece.size, runtime.memcpyHostToDevice, stream.ptr)
            stream.synchronize()
            address += piece.size
        slot.rows = file.rows_of(chunk)

    def _size_bytes(self, chunk: Range) -> int:
        return math.prod(self._current.rows_shape(chunk)) * self._layout.row_bytes
