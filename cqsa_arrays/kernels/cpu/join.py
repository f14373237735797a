"""Merges the statistics of key segments, in token order. Sums are computed in float64 and rounded once."""

from __future__ import annotations

import numpy as np

from ...scoring.block_statistics import BlockStatistics
from ...system.arithmetic import ceil_div
from ...system.ir_builder import F64, Value
from .addresses import state_fields
from .code import address_of, host_tile
from .codegen import wide
from .codegen.emitter import Emitter
from .codegen.folding import Rows, evenly_spaced
from .codegen.records import Item, JoinCall, Strided
from .codegen.totals import empty_vector, merge_weights, merged_acc
from .codegen.transpose_ir import gather, scatter
from .codegen.work_queue import Work
from .descriptor import DTYPE_NAMES
from .finalize import ELEMENT_FLOPS
from .thread_pool import run_items


def load(dtype: str) -> int:
    """Compile or load the code, and return its address."""
    return address_of(join_rows, dtype)


def join(
    parts: BlockStatistics, acc: np.ndarray, m: np.ndarray | None, normalizer: np.ndarray | None, threads: int = 1,
    empty_value: float = 0.0,
) -> None:  # fmt: skip
    """Merge ``parts`` (segments, B, H, rows) into a state. Without a ``normalizer``, write the output and any lse."""
    segments, batches, heads, rows = parts.m.shape
    dtype = DTYPE_NAMES[acc.dtype]
    lanes = host_tile(dtype).lanes
    groups = ceil_div(rows, lanes)
    as_batches = [array.reshape(segments * batches, *array.shape[2:]) for array in (parts.acc, parts.m, parts.l)]
    target_fields = state_fields(acc, m, normalizer)
    call = JoinCall.layout.pack(groups, *parts.acc.shape, *state_fields(*as_batches), *target_fields, empty_value)
    items = batches * heads * groups
    flops = ELEMENT_FLOPS * parts.acc.size
    workspace_bytes = segments * lanes * 8
    run_items(load(dtype), call, items, threads, flops, workspace_bytes)


def join_rows(e: Emitter, call: JoinCall, work: Work) -> None:
    """Emit the function that merges the segments of one vector of rows. The workspace holds each segment's weights.

    ``part_acc``, ``part_m`` and ``part_normalizer`` are the states of the segments. Their sum is merged into the state
    of the call. If the call has no ``normalizer``, it has no state, and ``acc`` gets the output.
    """
    item = Item.on_stack(e)
    head = work.item // call.groups  # counted over all batch entries
    row = work.item % call.groups * e.lanes
    item.state_batch, item.head = head // call.heads, head % call.heads

    def column_at(array: Strided, column: Value | int = 0, segment: Value | int = 0) -> Rows:
        """Emit the record of the item's rows of one column."""
        first = array.row(call.batches * segment + item.state_batch, item.head, row)
        return evenly_spaced(e, first + array.column_stride * column, array.row_stride, call.rows - row)

    def read(array: Strided, segment: Value, column: Value | int = 0) -> Value:
        return gather(e, column_at(array, column, segment)).astype(F64)

    top = e.variable(-np.inf, e.wide)
    total = e.variable(0, e.wide)
    unit = e.splat(wide.inverse_power(call.segments.astype(F64)))  # with this factor no sum of values overflows
    with e.loop(call.segments) as segment:
        top.value = e.maximum(read(call.part_m, segment), top.value)
    with e.loop(call.segments) as segment:
        # If no segment saw a key, subtracting 0 instead of -inf gives weight 0, not NaN.
        weight = wide.exp(e, read(call.part_m, segment) - e.where(top.value == -np.inf, 0, top.value)) * unit
        e.store(weight, work.workspace, 0, segment)
        total.value += read(call.part_normalizer, segment) * weight
    factors = merge_weights(e, call, item, row, call.rows - row, top.value, total.value, unit)
    with e.range(0, call.value_dim) as column:
        weighted = e.variable(0, e.wide)
        with e.loop(call.segments) as segment:
            weighted.value += read(call.part_acc, segment, column) * e.load(work.workspace, 0, segment, e.wide)
        merged = merged_acc(e, gather(e, column_at(call.acc, column)), weighted.value, factors)
        mean = (weighted.value * factors.new).astype(e.scalar) / factors.normalizer
        output = e.where(factors.new < 0, empty_vector(e, call), mean)  # a negative factor marks a row that saw no key
        scatter(e, e.where(call.normalizer.data.is_set, merged, output), column_at(call.acc, column))
