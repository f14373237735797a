"""Destinations of finished rows on a GPU: normalised there, then kept or written out beside later launches."""

from __future__ import annotations

import math
import queue
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import product
from typing import Any, Protocol

import cupy
import numpy as np
from cupy.cuda import Event, Stream

from ...planner import Group, Problem
from ...planner.buffers import OutputSlot
from ...scoring.ranges import Range
from ...scoring.state_layout import Field, StateLayout, part_of_state
from ...storage import ArraySink
from .kernel import DeviceKernel
from .output_writer import Countdown, Location, OutputWriter
from .states import DeviceState


@dataclass(frozen=True, slots=True)
class FinishedRows:
    """Rows whose last launch is on ``stream``.

    ``release`` frees the memory of their state, for use after an event unless that is None.
    """

    group: Group
    rows: Range
    state: DeviceState
    stream: Stream
    release: Callable[[Event | None], None]


class DeviceResults(Protocol):
    """Takes every row of every head once, when its last launch is on a stream.

    ``accumulator`` is a device array (B, H, Nq, Dv) of the result in which ``acc`` is accumulated, or None.
    """

    accumulator: Any | None

    def direct_target(self, group: Group, chunk: Range, part: Range) -> Any | None:
        """Return where a launch with all keys of the rows ``part`` of ``chunk`` writes finished rows.

        None if the rows have a state instead.
        """

    def take(self, finished: FinishedRows) -> None:
        """Take the rows and release their state."""

    def wait(self) -> None:
        """Wait until all rows are written; raise the error of any write that failed."""

    def close(self) -> None:
        """Stop writing."""


class DeviceOutput:
    """Normalises rows and writes them to a sink, in slices of at most ``layout.rows`` rows, several at a time.

    Each slice passes through one of ``slots``, device memory that ``layout`` describes.
    """

    accumulator = None

    def __init__(
        self,
        writer: OutputWriter,
        kernel: DeviceKernel,
        slots: Iterable[Any],
        layout: OutputSlot,
        outputs: tuple[Field, ...],
    ) -> None:
        self._writer, self._kernel, self._layout, self._outputs = writer, kernel, layout, outputs
        self._slots = queue.SimpleQueue[Any]()  # as many as threads
        for slot in slots:
            self._slots.put(slot)

    def direct_target(self, group: Group, chunk: Range, part: Range) -> Any | None:
        return None

    def take(self, finished: FinishedRows) -> None:
        self._writer.raise_errors()
        ready, state = finished.stream.record(), finished.state.fields
        assert state is not None, "these rows need a state"
        row_bytes = self._layout.size_bytes // self._layout.rows
        cut = self._writer.cut(len(finished.rows), row_bytes, self._layout.rows)
        batches = list(enumerate(finished.group.batch.split(1)))
        slices = [(b, batch, rows) for b, batch in batches for rows in map(cut.__getitem__, range(len(cut)))]
        countdown = Countdown(len(slices), lambda: finished.release(None))
        for b, batch, rows in slices:
            tokens = Range(finished.rows.start + rows.start, finished.rows.start + rows.stop)
            fields = part_of_state(state, slice(b, b + 1), slice(None), rows.slice)
            location = (batch, finished.group.query_heads, tokens)
            slice_state = DeviceState(fields, finished.state.fresh)
            self._writer.submit(self._write_slice, ready, slice_state, location, countdown)

    def _write_slice(self, ready: Event, state: DeviceState, location: Location, countdown: Countdown) -> None:
        """Normalise one slice and write it; for a thread of the writer, which may wait for the device."""
        with ExitStack() as stack:
            with countdown:  # the state is not read after this block, so later rows may take its memory
                staging = stack.enter_context(self._writer.staging())
                slot = stack.enter_context(self._slot())
                with self._writer.device, staging.stream:
                    staging.stream.wait_event(ready)
                    outputs = self._arrays(slot, tuple(map(len, location)))
                    self._kernel.finalize(state, outputs)
                    staging.wait()
            self._writer.write(staging, location, outputs)

    @contextmanager
    def _slot(self) -> Iterator[Any]:
        slot = self._slots.get_nowait()
        try:
            yield slot
        finally:
            self._slots.put(slot)

    def _arrays(self, slot: Any, shape: tuple[int, ...]) -> dict[str, Any]:
        """Return the outputs of rows of ``shape`` in ``slot``, each at a multiple of 8 bytes."""
        arrays, start = {}, 0
        for output in self._outputs:
            stop = start + math.prod(shape) * output.row_bytes
            arrays[output.name] = slot[start:stop].view(np.dtype(output.dtype)).reshape(*shape, *output.shape)
            start = -(-stop // 8) * 8
        return arrays

    def wait(self) -> None:
        self._writer.wait()

    def close(self) -> None:
        self._writer.close()


class DeviceTiles:
    """Output tiles for launches that finish their rows: each of ``slots`` holds one query chunk until it is written.

    For a single output. A tile has the axis order of the result, so that slices of its rows are
    contiguous on both sides.
    """

    accumulator = None

    def __init__(self, writer: OutputWriter, slots: Iterable[Any], problem: Problem) -> None:
        self._writer, self._dtype = writer, np.dtype(problem.result.dtype)
        [output] = problem.result.outputs
        self._name, self._dim, self._token_major = output.name, output.shape[0], problem.token_major
        self._free = queue.SimpleQueue[Any]()
        for slot in slots:
            self._free.put(slot)
        self._tiles: dict[Range, tuple[Any, Any]] = {}  # slot and tile of each chunk of the current group

    def direct_target(self, group: Group, chunk: Range, part: Range) -> Any | None:
        if chunk not in self._tiles:
            self._tiles[chunk] = self._new_tile(group, chunk)
        _, out = self._tiles[chunk]
        return out[:, :, part.within(chunk)]

    def take(self, finished: FinishedRows) -> None:
        self._writer.raise_errors()
        group, rows = finished.group, finished.rows
        if finished.state.fresh:  # no launch has written them
            self._tiles[rows] = self._new_tile(group, rows)
            with finished.stream:
                self._tiles[rows][0][...] = 0  # bytes: zeros of every element type
        slot, out = self._tiles.pop(rows)
        ready = finished.stream.record()
        slices = list(self._slices(group, rows, out))
        countdown = Countdown(len(slices), lambda: self._free.put(slot))
        for location, part in slices:
            self._writer.submit(self._write_slice, ready, location, part, countdown)
        finished.release(None)

    def _new_tile(self, group: Group, rows: Range) -> tuple[Any, Any]:
        """Wait for a free slot; return it and its memory as a tile (batch, heads, rows, Dv)."""
        slot, shape = self._free.get(), (*group.rows_shape(rows), self._dim)
        flat = slot[: int(np.prod(shape)) * self._dtype.itemsize].view(self._dtype)
        if self._token_major:
            return slot, flat.reshape(shape[0], shape[2], shape[1], shape[3]).swapaxes(1, 2)
        return slot, flat.reshape(shape)

    def _slices(self, group: Group, rows: Range, out: Any) -> Iterator[tuple[Location, Any]]:
        """Yield contiguous slices of a tile: of one head, or of all heads if the result is token-major."""
        together = len(group.query_heads) if self._token_major else 1
        row_bytes = together * self._dim * self._dtype.itemsize
        cut = self._writer.cut(len(rows), row_bytes, max(1, self._writer.buffer_bytes // row_bytes))
        for (b, batch), heads in product(enumerate(group.batch.split(1)), group.query_heads.split(together)):
            first = heads.start - group.query_heads.start
            for part in map(cut.__getitem__, range(len(cut))):
                location = (batch, heads, Range(rows.start + part.start, rows.start + part.stop))
                yield location, out[b : b + 1, first : first + len(heads), part.slice]

    def _write_slice(self, ready: Event, location: Location, out: Any, countdown: Countdown) -> None:
        with countdown, self._writer.staging() as staging:
            self._writer.write(staging, location, {self._name: out}, ready)

    def wait(self) -> None:
        self._writer.wait()

    def close(self) -> None:
        self._writer.close()


class DeviceArrayOutput:
    """Normalises rows into the CuPy arrays of ``sink``; ``holds_states``: their first field is there already."""

    def __init__(self, sink: ArraySink, kernel: DeviceKernel, *, holds_states: bool) -> None:
        self._sink, self._kernel = sink, kernel
        self.accumulator = sink.first if holds_states else None

    def direct_target(self, group: Group, chunk: Range, part: Range) -> Any | None:
        return self._sink.first[_index(group, part)]

    def take(self, finished: FinishedRows) -> None:
        state, index = finished.state, _index(finished.group, finished.rows)
        with finished.stream:
            if state.fields is not None:
                self._kernel.finalize(state, {name: array[index] for name, array in self._sink.arrays.items()})
            elif state.fresh:  # no launch has written them
                self._sink.first[index] = 0
        finished.release(finished.stream.record())

    def wait(self) -> None:
        """Nothing to do: the kernels are on their streams."""

    def close(self) -> None:
        """Nothing to release."""


class DeviceStatistics:
    """Copies states to ``sink``, on the host or the device; ``holds_states``: their first field is there already."""

    def __init__(self, sink: ArraySink, layout: StateLayout, *, holds_states: bool) -> None:
        self._kept, self._layout = dict(sink.arrays), layout
        self.accumulator = sink.first if holds_states else None

    def direct_target(self, group: Group, chunk: Range, part: Range) -> Any | None:
        return None

    def take(self, finished: FinishedRows) -> None:
        kept, state = part_of_state(self._kept, *_index(finished.group, finished.rows)), finished.state.fields
        assert state is not None, "statistics are computed in a state"
        with finished.stream:
            if finished.state.fresh:
                self._layout.clear(kept, whole=True)
            else:
                for field in self._layout.fields[self.accumulator is not None :]:
                    _copy(state[field.name], kept[field.name])
        finished.release(finished.stream.record())

    def wait(self) -> None:
        """Nothing to do: copies on the device are on their streams, copies to the host are done."""

    def close(self) -> None:
        """Nothing to release."""


class FinishedInState(DeviceArrayOutput):
    """Finishes the only output in a ``field`` of the state, and copies it from there to a new host array."""

    def __init__(self, sink: ArraySink, kernel: DeviceKernel, field: str) -> None:
        super().__init__(sink, kernel, holds_states=False)
        self._field = field

    def take(self, finished: FinishedRows) -> None:
        [name], fields = self._sink.arrays, finished.state.fields
        assert fields is not None, "these rows need a state"
        with finished.stream:
            self._kernel.finalize(finished.state, {name: fields[self._field]})
            _copy(fields[self._field], self._sink.first[_index(finished.group, finished.rows)])
        finished.release(finished.stream.record())


def _index(group: Group, rows: Range) -> tuple[slice, slice, slice]:
    return group.batch.slice, group.query_heads.slice, rows.slice


def _copy(source: Any, to: Any) -> None:
    """Copy ``source`` (batch, heads, ...) from the device to an array there or on the host, head by head."""
    if isinstance(to, cupy.ndarray):
        to[...] = source
        return
    for b, h in np.ndindex(source.shape[:2]):
        source[b, h].get(out=to[b, h])
