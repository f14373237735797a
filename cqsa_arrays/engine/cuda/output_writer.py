"""Copies finished rows from the device to the host and writes them to their destination, by several threads."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import FIRST_EXCEPTION, Future, wait
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

import cupy
import numpy as np
from cupy.cuda import Event, Stream, runtime

from ...planner.buffers import OUTPUT_SLOTS
from ...scoring.ranges import Cut, Range
from ...storage import ArraySink, Sink
from ...system.workers import Workers
from .arena import StagingBuffer, recycle, staging_buffer
from .transfer import BlockCopy, Transfers

# A smaller slice of rows takes a thread longer to start than to write.
MIN_SLICE_BYTES = 1 << 20

Location = tuple[Range, Range, Range]  # batch, heads, tokens


@dataclass(frozen=True, slots=True)
class OutputStaging:
    """What a thread needs to write a slice of rows: a staging buffer, and a stream for its kernel and copies."""

    buffer: StagingBuffer
    stream: Stream
    blocking_event: Event  # a thread that waits for a kernel sleeps on it, and leaves its processor to copy threads

    def wait(self, ready: Event | None = None) -> None:
        """Wait for ``ready`` and for the work on the stream."""
        if ready is not None:
            self.stream.wait_event(ready)
        self.blocking_event.record(self.stream)
        self.blocking_event.synchronize()


@dataclass(slots=True)
class OutputWriter:
    """Writes slices of rows, each of at most ``buffer_bytes``, to ``sink``, several at a time.

    ``transfers`` is given if the sink is an array that takes the rows' bytes unchanged, and the only output.
    """

    sink: Sink
    transfers: Transfers | None
    workers: Workers
    device: cupy.cuda.Device
    buffer_bytes: int
    _free: queue.SimpleQueue[OutputStaging] = field(default_factory=queue.SimpleQueue)
    _in_flight: list[Future[None]] = field(default_factory=list)

    def cut(self, rows: int, row_bytes: int, max_rows: int) -> Cut:
        """Cut rows into slices of at most ``max_rows``: equally many for each thread, unless that makes them small."""
        fewest = -(-rows // max_rows)
        even = min(-(-fewest // OUTPUT_SLOTS) * OUTPUT_SLOTS, rows * row_bytes // MIN_SLICE_BYTES)
        return Cut(rows, min(rows, max(fewest, even)), 1)

    def submit(self, write_slice: Callable[..., None], *arguments: Any) -> None:
        """Have one of the threads call ``write_slice``."""
        self._in_flight.append(self.workers.submit(write_slice, *arguments))

    @contextmanager
    def staging(self) -> Iterator[OutputStaging]:
        """Lend a staging that is free, or a new one.

        Each thread makes its own at first, beside the launches, because page-locking memory takes a millisecond.
        """
        try:
            staging = self._free.get_nowait()
        except queue.Empty:
            staging = self._new_staging()
        try:
            yield staging
        finally:
            self._free.put(staging)

    def _new_staging(self) -> OutputStaging:
        with self.device:
            # High priority: rows that wait behind other launches keep their state's memory from the next rows.
            stream = Stream(non_blocking=True, priority=-1)
            return OutputStaging(staging_buffer(self.buffer_bytes), stream, Event(block=True, disable_timing=True))

    def write(
        self, staging: OutputStaging, location: Location, outputs: Mapping[str, Any], ready: Event | None = None
    ) -> None:
        """Copy finished rows, (1, heads, rows, Dv) and contiguous in some order of axes, to ``location`` of the sink.

        The rows are finished at the event ``ready``, or already if it is None.
        """
        batch, heads, tokens = location
        if self.transfers is not None:
            assert isinstance(self.sink, ArraySink)
            [out] = outputs.values()
            to = self.sink.first[batch.start, heads.slice, tokens.slice]
            block = BlockCopy(to.swapaxes(0, 1) if _is_token_major(out) else to, out.data.ptr)
            self.transfers.receive(block, staging.buffer, staging.stream.ptr, ready, staging.blocking_event)
            return
        with self.device:
            if ready is not None:
                staging.wait(ready)
            blocks, offset = {}, 0
            for name, out in outputs.items():
                swapped = (1, 2) if _is_token_major(out) else (0, 0)
                blocks[name] = self._copy_to_host(staging, offset, out.swapaxes(*swapped)).swapaxes(*swapped)
                offset += -(-out.nbytes // 8) * 8
            staging.stream.synchronize()
        for name, rows in blocks.items():
            self.sink.write(name, *location, rows)

    def _copy_to_host(self, staging: OutputStaging, offset: int, array: Any) -> np.ndarray:
        """Put a copy of ``array``, C-contiguous, to the staging buffer on the stream; return the array it will fill."""
        host = staging.buffer.memory[offset : offset + array.nbytes]
        kind = runtime.memcpyDeviceToHost
        runtime.memcpyAsync(host.ctypes.data, array.data.ptr, array.nbytes, kind, staging.stream.ptr)
        return host.view(array.dtype).reshape(array.shape)

    def raise_errors(self) -> None:
        """Forget the slices that are written; raise the error of any that failed."""
        done = [future for future in self._in_flight if future.done()]  # asked once: others may end meanwhile
        self._in_flight = [future for future in self._in_flight if future not in done]
        for future in done:
            future.result()

    def wait(self) -> None:
        """Wait until all slices are written; raise the error of any that failed."""
        wait(self._in_flight, return_when=FIRST_EXCEPTION)
        self.raise_errors()

    def close(self) -> None:
        """Cancel the slices that no thread has begun, and wait for the others: they read memory that is freed next."""
        for future in self._in_flight:
            future.cancel()
        wait(self._in_flight)
        with suppress(queue.Empty):
            while True:
                recycle(self._free.get_nowait().buffer)


def _is_token_major(rows: Any) -> bool:
    return rows.strides[1] < rows.strides[2]


class Countdown:
    """A context manager that calls ``then`` when it has been left ``count`` times, by any thread."""

    def __init__(self, count: int, then: Callable[[], None]) -> None:
        self._left, self._then, self._lock = count, then, threading.Lock()

    def __enter__(self) -> None:
        """Nothing to do."""

    def __exit__(self, *_error: object) -> None:
        with self._lock:
            self._left -= 1
            last = self._left == 0
        if last:
            self._then()
