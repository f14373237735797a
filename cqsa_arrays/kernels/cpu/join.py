"""Merges the statistics of the segments of keys, in token order. Sums are of float64, and rounded once."""

from __future__ import annotations

import numpy as np

from ...scoring.block_statistics import BlockStatistics
from ...system.ir_builder import F64, Field, Record, Value
from . import wide
from .addresses import state_fields
from .code import address_of, host_tile
from .descriptor import DTYPE_NAMES
from .emitter import Emitter
from .finalize import ELEMENT_FLOPS
from .records import Strided
from .thread_pool import run_items
from .totals import log_sum_exp
from .transpose_ir import gather, scatter
from .work_queue import Work


class JoinCall(Record):
    """Each head has ``groups`` work items, of one vector of rows. Segments follow each other along the batch axis."""

    groups, segments, batches, heads, rows, value_dim = (Field() for _ in range(6))
    part_acc, part_m, part_normalizer, acc, m, normalizer = (Field(Strided) for _ in range(6))


def load(dtype: str) -> int:
    """Compile or load the code, and return its address."""
    return address_of(join_rows, dtype)


def join(
    parts: BlockStatistics, acc: np.ndarray, m: np.ndarray | None, normalizer: np.ndarray | None, threads: int = 1
) -> None:
    """Merge ``parts`` (segments, B, H, rows) into a state. Without a ``normalizer``, write the output and any lse."""
    (segments, batches, heads, rows), dtype = parts.m.shape, DTYPE_NAMES[acc.dtype]
    lanes, arrays = host_tile(dtype).lanes, (parts.acc, parts.m, parts.l)
    groups, given = -(-rows // lanes), [x.reshape(segments * batches, *x.shape[2:]) for x in arrays]
    call = JoinCall.layout.pack(groups, *parts.acc.shape, *state_fields(*given), *state_fields(acc, m, normalizer))
    run_items(
        load(dtype), call, batches * heads * groups, threads, ELEMENT_FLOPS * parts.acc.size, segments * lanes * 8
    )


def join_rows(e: Emitter, call: JoinCall, work: Work) -> None:
    """Compute one work item. The workspace has the weights of each segment."""
    head, row = work.item // call.groups, work.item % call.groups * e.lanes

    def place(array: Strided, column: Value | int = 0, segment: Value | int = 0) -> tuple[Value, Value, Value]:
        first = array.row(call.batches * segment + head // call.heads, head % call.heads, row)
        return first + array.column_stride * column, array.row_stride, call.rows - row

    def read(array: Strided, column: Value | int = 0, segment: Value | int = 0) -> Value:
        return gather(e, *place(array, column, segment)).astype(F64)

    def write(x: Value, array: Strided, column: Value | int = 0) -> None:
        scatter(e, x.astype(e.scalar), *place(array, column))

    top, total = e.variable(-np.inf, e.wide), e.variable(0, e.wide)
    with e.loop(call.segments) as segment:
        top.value = e.maximum(read(call.part_m, 0, segment), top.value)
    with e.loop(call.segments) as segment:
        weight = wide.exp(e, read(call.part_m, 0, segment) - e.where(top.value == -np.inf, 0, top.value))
        e.store(weight, work.workspace, 0, segment)
        total.value += read(call.part_normalizer, 0, segment) * weight
    m = e.where(total.value > 0, top.value + wide.log(e, total.value), top.value)
    moved = e.where(total.value > 0, wide.exp(e, top.value - m), 1)
    normalizer, rounding = total.value * moved, e.value(1, e.wide)
    if e.itemsize < 8:  # what rounding takes from m goes into l and acc
        exact = normalizer * e.where(m * 0 == 0, wide.exp(e, m - _rounded(e, m)), 1)
        rounding = e.where(exact != 0, _rounded(e, exact) / normalizer, 1)
        m, normalizer = _rounded(e, m), _rounded(e, exact)
    saw_no_key = (m == -np.inf) & (normalizer == 0)

    def acc(column: Value) -> Value:
        weighted = e.variable(-e.value(0, e.wide))
        with e.loop(call.segments) as segment:
            weighted.value += read(call.part_acc, column, segment) * (
                e.load(work.workspace, 0, segment, e.wide) * moved
            )
        return _rounded(e, weighted.value * rounding)

    with e.when(~call.normalizer.data.is_set):
        with e.range(0, call.value_dim) as column:
            write(e.where(saw_no_key, 0, acc(column) / normalizer), call.acc, column)
        with e.when(call.m.data.is_set):
            write(log_sum_exp(e, m, normalizer), call.m)
        e.leave()
    old_m, old_l = read(call.m), read(call.normalizer)
    merged_m, merged_l, kept, added = _merged_scalars(e, old_m, old_l, m, normalizer)

    def chosen(old: Value, new: Value, merged: Value) -> Value:
        return e.where((old_m == -np.inf) & (old_l == 0), new, e.where(saw_no_key, old, merged))

    write(chosen(old_m, m, merged_m), call.m)
    write(chosen(old_l, normalizer, merged_l), call.normalizer)
    with e.range(0, call.value_dim) as column:
        old, new = read(call.acc, column), acc(column)
        write(chosen(old, new, _rounded(e, old * kept) + _rounded(e, new * added)), call.acc, column)


def _merged_scalars(e: Emitter, m_a: Value, l_a: Value, m_b: Value, l_b: Value) -> tuple[Value, ...]:
    """Return m, l and the factors of both accumulators, with the bits of ``block_statistics.merge``."""
    top = e.maximum(m_a, m_b)
    weight_a, weight_b = wide.exp(e, m_a - top), wide.exp(e, m_b - top)
    total = l_a * weight_a + l_b * weight_b
    is_regular = (total > 0) & (top * 0 == 0)
    m = _rounded(e, e.where(is_regular, top + wide.log(e, total), top))
    normalizer = _rounded(e, total * e.where(is_regular, wide.exp(e, top - m), 1))
    moved = e.where(is_regular, normalizer / total, 1)
    return m, normalizer, weight_a * moved, weight_b * moved


def _rounded(e: Emitter, x: Value) -> Value:
    return x.astype(e.scalar).astype(F64)
