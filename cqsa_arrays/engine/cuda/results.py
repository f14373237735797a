"""Destinations of finished rows on a GPU: normalised there, then kept or written out beside later launches."""

from __future__ import annotations

import math
import queue
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from itertools import count, product
from typing import Any, NamedTuple

import cupy
import numpy as np
from cupy.cuda import Event, Stream, runtime

from ...planner import Group, Plan, Problem
from ...planner.buffers import output_slot
from ...planner.protocols import Scored, StateOutputs
from ...scoring.ranges import Range
from ...scoring.state_layout import part_of_state
from ...storage import ArraySink
from ...system.arithmetic import round_up
from ...system.gpu_scope import select_gpu
from ...system.waits import next_of
from ..pages import BlockRanges, unflattened
from ..results import heads_per_piece
from .kernel import DeviceState, QueuedKernel
from .output_writer import OutputWriter, sleep_until_idle, slices_of
from .strided import contiguous_places, copy_strided

# Frees the memory of a state. It may be used again after the given event, or at once if that is None.
Release = Callable[[Event | None], None]


class DeviceResults(ABC):
    """Takes every row of every head once, when its last launch is on a stream."""

    def target(self, group: Group, chunk: Range, part: Range) -> Any:
        """Return where a launch without states writes the finished rows ``part`` of ``chunk``."""
        raise NotImplementedError

    @abstractmethod
    def take(self, group: Group, rows: Range, stream: Stream, state: DeviceState | None, release: Release) -> None:
        """Take the ``rows`` of a chunk, and ``release`` their state."""


class ResultArrays(DeviceResults):
    """Finishes rows on their stream: into arrays on the device, or within their state, and copies them to the host."""

    def __init__(self, sink: ArraySink, kernel: QueuedKernel) -> None:
        self._sink = sink
        self._kernel = kernel
        self._launched: set[tuple[Group, Range]] = set()

    def target(self, group: Group, chunk: Range, part: Range) -> Any:
        self._launched.add((group, chunk))
        return self._sink.first[group.rows_index(part)]

    def take(self, group: Group, rows: Range, stream: Stream, state: DeviceState | None, release: Release) -> None:
        problem = self._kernel.problem
        index = group.rows_index(rows)
        outputs = {name: array[index] for name, array in self._sink.arrays.items()}
        with stream:
            if state is None:
                if (group, rows) not in self._launched:  # they see no key
                    _fill_empty_rows(self._sink.first[index], problem)
                self._launched.discard((group, rows))
            elif problem.result.on_device:
                self._kernel.finalize(state, outputs)
            else:
                field = StateOutputs.of(problem.reduction).finishes_in_field
                finished = {name: state.fields[field or name] for name in outputs}
                self._kernel.finalize(state, finished)
                for name, out in outputs.items():
                    copy_strided(out, finished[name], runtime.memcpyDeviceToHost, stream)
                stream.synchronize()
        release(stream.record())


class _WrittenResults(DeviceResults):
    """Rows pass through ``slots`` of device memory to the threads of a ``writer``."""

    def __init__(self, plan: Plan, kernel: QueuedKernel, writer: OutputWriter, slots: Iterable[Any]) -> None:
        self._plan = plan
        self._kernel = kernel
        self._writer = writer
        self._device = cupy.cuda.Device()
        self._outputs = plan.problem.result.outputs
        self._free: queue.SimpleQueue[Any] = queue.SimpleQueue()
        for slot in slots:
            self._free.put(slot)


class OutputSlices(_WrittenResults):
    """Each thread finishes a slice of the rows from their state into a slot, and writes it."""

    def take(self, group: Group, rows: Range, stream: Stream, state: DeviceState | None, release: Release) -> None:
        assert state is not None, "these rows need a state"
        self._writer.raise_errors()
        ready = stream.record()
        max_rows, slot_bytes = output_slot(self._plan.problem, self._plan.chosen.residency)
        row_bytes = slot_bytes // max_rows
        # A slice has either several batch entries with all rows, or some heads or some rows of one entry.
        batch_slices = slices_of(group.batch, len(rows) * row_bytes, max(1, max_rows // len(rows)))
        joins_entries = len(batch_slices) < len(group.batch)
        is_durable = self._plan.durability is not None
        max_heads = heads_per_piece(self._plan.problem, group.query_heads, rows, max_rows, is_durable=is_durable)
        head_slices = [group.query_heads]
        token_slices = [rows]
        if max_heads is not None:
            head_slices = slices_of(group.query_heads, len(rows) * self._plan.problem.result.row_bytes, max_heads)
        elif not joins_entries:
            token_slices = slices_of(rows, row_bytes, max_rows)
        slices = list(product(batch_slices, head_slices, token_slices))
        was_read = _after_calls(len(slices), lambda: release(None))
        for place in slices:
            batch, heads, tokens = place
            index = batch.within(group.batch), heads.within(group.query_heads), tokens.within(rows)
            fields = part_of_state(state.fields, *index)
            self._writer.submit(self._write_slice, ready, DeviceState(fields, state.fresh), place, was_read)

    def _write_slice(self, ready: Event, state: DeviceState, place: BlockRanges, was_read: Callable[[], None]) -> None:
        with ExitStack() as stack:
            try:
                select_gpu(self._device)
                buffer = stack.enter_context(self._writer.staging.lent())
                slot = next_of(self._free)
                stack.callback(self._free.put, slot)
                with buffer.stream:
                    buffer.stream.wait_event(ready)
                    outputs = self._arrays(slot, tuple(map(len, place)))
                    self._kernel.finalize(state, outputs)
                sleep_until_idle(buffer)
            finally:
                was_read()  # later rows may take the memory of the state while these are written
            self._writer.write(buffer, place, outputs, None)

    def _arrays(self, slot: Any, shape: tuple[int, ...]) -> dict[str, Any]:
        """Return the outputs of rows of ``shape`` in ``slot``, each at a multiple of 8 bytes."""
        arrays = {}
        start = 0
        for output in self._outputs:
            stop = start + math.prod(shape) * output.row_bytes
            arrays[output.name] = slot[start:stop].view(np.dtype(output.dtype)).reshape(*shape, *output.shape)
            start = round_up(stop, 8)
        return arrays


class _Tile(NamedTuple):
    """The bytes of a ``slot``, and the output rows of one query chunk that it holds."""

    slot: Any
    rows: Any


class OutputTiles(_WrittenResults):
    """For launches that finish their rows: a slot holds the only output of a query chunk until it is written.

    A tile has the axis order of the result, so that slices of its rows are contiguous on both sides.
    """

    def __init__(self, plan: Plan, kernel: QueuedKernel, writer: OutputWriter, slots: Iterable[Any]) -> None:
        super().__init__(plan, kernel, writer, slots)
        [self._output] = self._outputs
        self._token_major = plan.problem.token_major
        self._tiles: dict[Range, _Tile] = {}  # by chunk of the current group

    def target(self, group: Group, chunk: Range, part: Range) -> Any:
        if chunk not in self._tiles:
            slot = next_of(self._free)
            shape = group.rows_shape(chunk)
            flat = slot[: math.prod(shape) * self._output.row_bytes].view(np.dtype(self._output.dtype))
            rows = unflattened(flat, shape + self._output.shape, token_major=self._token_major)
            self._tiles[chunk] = _Tile(slot, rows)
        return self._tiles[chunk].rows[:, :, part.within(chunk)]

    def take(self, group: Group, rows: Range, stream: Stream, state: DeviceState | None, release: Release) -> None:
        """Have the writer's threads write the tile of the chunk ``rows``, in slices. These launches keep no state."""
        self._writer.raise_errors()
        if rows not in self._tiles:  # no launch has asked for a tile: the rows see no key
            empty_rows = self.target(group, rows, rows)  # takes a slot
            with stream:
                _fill_empty_rows(empty_rows, self._plan.problem)
        slot, tile = self._tiles.pop(rows)
        ready = stream.record()
        places = list(
            contiguous_places(
                (group.batch, group.query_heads, rows),
                vector_bytes=self._output.row_bytes,
                max_bytes=self._writer.staging.buffer_bytes,
                token_major=self._token_major,
                split=slices_of,
            )
        )
        was_written = _after_calls(len(places), lambda: self._free.put(slot))  # the last slice frees the slot
        for batch, heads, tokens in places:
            out = tile[batch.within(group.batch), heads.within(group.query_heads), tokens.within(rows)]
            self._writer.submit(self._write_slice, ready, out, (batch, heads, tokens), was_written)

    def _write_slice(self, ready: Event, out: Any, place: BlockRanges, was_written: Callable[[], None]) -> None:
        try:
            select_gpu(self._device)
            with self._writer.staging.lent() as buffer:
                self._writer.write(buffer, place, {self._output.name: out}, ready)
        finally:
            was_written()


def _fill_empty_rows(out: Any, problem: Problem) -> None:
    """Write the output of rows that see no key, on the current stream."""
    bits_dtype = f"u{out.itemsize}"  # CuPy cannot fill every element type
    element = np.array(Scored.of(problem.reduction).empty_value, out.dtype)
    out.view(bits_dtype)[...] = element.view(bits_dtype)[()]


def _after_calls(calls: int, then: Callable[[], None]) -> Callable[[], None]:
    """Return a function that calls ``then`` at its call number ``calls``. Any thread may call it."""
    numbers = count(1)

    def count_call() -> None:
        if next(numbers) == calls:
            then()

    return count_call
