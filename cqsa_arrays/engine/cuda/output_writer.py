"""Copies finished rows from the device to the host and writes them to their destination, by several threads."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from concurrent.futures import Future, wait
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

from cupy.cuda import Event, runtime

from ...planner.buffers import OUTPUT_SLOTS
from ...scoring.ranges import Range
from ...storage import ArraySink, Sink
from ...system.arithmetic import ceil_div, round_up
from ...system.waits import wait_for_all
from ...system.workers import Workers
from ..pages import BlockRanges, unflattened
from .arena import StagingBuffer, StagingPool
from .strided import in_stored_order
from .transfer import Transfers, block_copies

# A smaller slice of rows takes a thread longer to start than to write.
MIN_SLICE_BYTES = 1 << 20


@dataclass(slots=True)
class OutputWriter:
    """Writes slices of rows, each of which fits a buffer of ``staging``, to ``sink``, several at a time.

    ``transfers`` is given if the sink is an array that takes the rows' bytes unchanged, and the only output.
    """

    sink: Sink
    transfers: Transfers | None
    workers: Workers
    staging: StagingPool
    _in_flight: list[Future[None]] = field(default_factory=list)

    def submit(self, write_slice: Callable[..., None], *arguments: Any) -> None:
        """Have one of the threads call ``write_slice``. It waits only for the GPU, so the caller can do it too."""
        self._in_flight.append(self.workers.submit(write_slice, *arguments, by_caller=True))

    def write(self, buffer: StagingBuffer, place: BlockRanges, outputs: Mapping[str, Any], ready: Event | None) -> None:
        """Copy finished rows, (batch, heads, rows, Dv) and contiguous in some order of axes, to their ``place``.

        The rows are finished at the event ``ready``, or already if it is None.
        """
        if self.transfers is not None:  # compiled code copies the bytes into the array
            assert isinstance(self.sink, ArraySink)
            batch, heads, tokens = place
            [out] = outputs.values()
            target = self.sink.first[batch.slice, heads.slice, tokens.slice]
            for block in block_copies(in_stored_order(target, token_major=_is_token_major(out)), out.data.ptr):
                self.transfers.receive(block, buffer, buffer.stream.ptr, ready, buffer.blocking_event)
            return

        # Copy all outputs into the page-locked buffer, one after the other, and then pass them to the sink.
        if ready is not None:
            buffer.stream.wait_event(ready)
            sleep_until_idle(buffer)
        on_host = {}
        unused = buffer.memory
        for name, out in outputs.items():
            runtime.memcpyAsync(
                unused.ctypes.data, out.data.ptr, out.nbytes, runtime.memcpyDeviceToHost, buffer.stream.ptr
            )
            on_host[name] = unflattened(
                unused[: out.nbytes].view(out.dtype), out.shape, token_major=_is_token_major(out)
            )
            unused = unused[round_up(out.nbytes, 8) :]  # each output starts at a multiple of 8 bytes
        buffer.stream.synchronize()
        for name, rows in on_host.items():
            self.sink.write(name, *place, rows)

    def raise_errors(self) -> None:
        """Forget the slices that are written; raise the error of any that failed."""
        done: list[Future[None]] = []
        running: list[Future[None]] = []
        for future in self._in_flight:
            if future.done():
                done.append(future)
            else:
                running.append(future)
        self._in_flight = running
        for future in done:
            future.result()

    def wait(self) -> None:
        """Wait until all slices are written; raise the error of any that failed."""
        wait_for_all(self._in_flight)
        self.raise_errors()

    def close(self) -> None:
        """Cancel the slices that no thread has begun, and wait for the others: they read memory that is freed next."""
        for future in self._in_flight:
            future.cancel()
        wait(self._in_flight)
        self.staging.close()


def slices_of(rows: Range, row_bytes: int, max_rows: int) -> list[Range]:
    """Cut ``rows`` into slices of at most ``max_rows``: equally many for each thread, unless that makes them small."""
    min_count = ceil_div(len(rows), max_rows)
    balanced_count = round_up(min_count, OUTPUT_SLOTS)
    large_slices = len(rows) * row_bytes // MIN_SLICE_BYTES
    count = max(min_count, min(balanced_count, large_slices))
    count = min(count, len(rows))
    borders = (rows.start + len(rows) * number // count for number in range(count + 1))
    return [Range(start, stop) for start, stop in pairwise(borders)]


def sleep_until_idle(buffer: StagingBuffer) -> None:
    """Wait for the work on the stream of ``buffer``."""
    buffer.blocking_event.record(buffer.stream)
    buffer.blocking_event.synchronize()


def _is_token_major(rows: Any) -> bool:
    return rows.strides[1] < rows.strides[2]
