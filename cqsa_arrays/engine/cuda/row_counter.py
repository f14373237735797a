"""Count the empty rows of a run on a GPU, without waiting for it."""

from __future__ import annotations

from functools import cache
from typing import Any

import cupy
from cupy.cuda import MemoryPool, Stream, using_allocator

from ...scoring.block_statistics import BlockStatistics
from ...scoring.ranges import Range
from ...scoring.state_layout import rows_of_state
from ...system.cupy_internals import is_out_of_memory
from ...system.errors import DeviceError, DeviceMemoryError
from ...system.gpu_scope import scope_of
from ..empty_rows import EmptyRowCount
from .kernel import DeviceState

# Rows are counted in parts of this size, because their flags, 3 bytes for each, lie outside the budget.
COUNTED_ROWS = 1 << 18


@cache
def _adding_kernel() -> cupy.ElementwiseKernel:
    code = "if (is_set) atomicAdd(&count[0], 1u)"
    return cupy.ElementwiseKernel("bool is_set", "raw uint32 count", code, "cqsa_count_flags")


def _count_flags(flags: Any) -> Any:
    """Queue the count of at most 2^32 ``flags``. For ``sum``, CuPy would compile CUB, which takes seconds."""
    count = cupy.zeros(1, "uint32")
    _adding_kernel()(flags, count)
    return count[0]


class EmptyRowCounter:
    """Adds the empty rows of one GPU to the ``count`` of a call. If the GPU is full, it gives the count up."""

    def __init__(self, count: EmptyRowCount) -> None:
        self._count = count
        self._on_device = EmptyRowCount(count.missing, count_flags=_count_flags)
        self._pool = MemoryPool()  # the caller's pool would keep the flags for streams that end with the run

    def add(self, state: DeviceState, rows: Range, stream: Stream) -> None:
        """Queue the count of the finished ``rows``."""
        if not self._count.is_complete:  # each refusal of a pool runs the garbage collector
            return
        maxima = state.fields["m"]
        entries, heads, _ = maxima.shape
        try:
            with scope_of(maxima), stream, using_allocator(self._pool.malloc):
                for part in rows.split(max(1, COUNTED_ROWS // (entries * heads))):
                    fields = rows_of_state(state.fields, part.within(rows))
                    self._on_device.add(BlockStatistics(**fields).saw_no_key | state.fresh, part)
        except DeviceError as error:
            if not (isinstance(error, DeviceMemoryError) or is_out_of_memory(error.__cause__)):
                raise
            self._count.is_complete = False

    def finish(self) -> None:
        """Hand the number over. The GPU must have done its work."""
        self._count.add_total_of(self._on_device)

    def close(self) -> None:
        """Release the memory. A pool that is only dropped would leak it."""
        self._on_device.clear()
        self._pool.free_all_blocks()
