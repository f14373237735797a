"""Emits the code that merges the float64 totals of a vector of rows into their state, or writes them as output."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from ....system.ir_builder import F64, Value
from . import wide
from .emitter import Emitter
from .folding import Rows, evenly_spaced, rows_of
from .records import AttentionCall, Item, JoinCall, Strided
from .transpose_ir import gather, scatter

TargetCall = AttentionCall | JoinCall


class Factors(NamedTuple):
    """acc becomes ``acc * old + totals * new``, and the output is that divided by ``normalizer``.

    ``new`` is -1 for rows that saw no key in this call, and ``old`` is -1 for rows that had seen none before.
    """

    old: Value
    new: Value
    normalizer: Value


def state_rows(e: Emitter, call: TargetCall, item: Item, array: Strided, row: Value, count: Value) -> Rows:
    """Emit the record of ``count`` rows of an item in an array of the state, from ``row`` on."""
    if isinstance(call, JoinCall):  # it takes one head at a time
        return evenly_spaced(e, array.row(item.state_batch, item.head, row), array.row_stride, count)
    return rows_of(e, call, item, array, row, count, item.state_batch)


def merge_weights(
    e: Emitter, call: TargetCall, item: Item, row: Value, count: Value, base: Value, weights: Value, unit: Value
) -> Factors:
    """Emit code that merges sums of weights into m and l of ``count`` rows from ``row`` on.

    The sums are ``weights / unit``, relative to the score ``base``. Without a state, it writes the log-sum-exp if that
    is wanted.

    The caller applies the returned factors to acc; they compensate for the rounding of m and l. Afterwards l is near 1,
    and acc is a mean of values, which is finite if they are. Rows that saw no key in this call keep their bits.
    """

    def own(array: Strided) -> Rows:
        return state_rows(e, call, item, array, row, count)

    has_state = call.normalizer.data.is_set
    # These initial values apply to a fresh row, whose state has seen no key. ``Factors`` explains the -1.
    top = e.variable(base)
    total = e.variable(weights / unit)
    acc_factor = e.variable(-1, e.wide)
    totals_factor = e.variable(1, e.wide)
    old_m, old_l = e.variable(-np.inf, e.vector), e.variable(0, e.vector)
    with e.when(has_state):
        old_m.value, old_l.value = gather(e, own(call.m)), gather(e, own(call.normalizer))
        wide_m, wide_l = old_m.value.astype(F64), old_l.value.astype(F64)
        is_fresh = (wide_m == -np.inf) & (wide_l == 0)
        with e.when(~e.reduce("and", is_fresh)):
            top.value = e.maximum(base, wide_m)
            state_factor = wide.exp(e, wide_m - top.value)
            sums_factor = wide.exp(e, base - top.value)
            total.value = e.where(is_fresh, total.value, wide_l * state_factor + total.value * sums_factor)
            acc_factor.value, totals_factor.value = (
                e.where(is_fresh, -1, state_factor),
                e.where(is_fresh, 1, sums_factor),
            )
    new_top = top.value
    unrounded_total = total.value
    m, normalizer, is_regular = normalized(e, new_top, unrounded_total)
    # This takes sums that are relative to ``new_top`` to the rounded m and l, so that acc / l stays the same.
    rounding = e.where(is_regular, normalizer.astype(F64) / unrounded_total, 1)
    saw_no_key = (base == -np.inf) & (weights == 0)
    with e.when(has_state):
        scatter(e, e.where(saw_no_key, old_m.value, m), own(call.m))
        scatter(e, e.where(saw_no_key, old_l.value, normalizer), own(call.normalizer))
    with e.when(~has_state & call.m.data.is_set):
        scatter(e, log_sum_exp(e, m, normalizer), own(call.m))
    old_factor = e.where(acc_factor.value < 0, -1, acc_factor.value * rounding)
    new_factor = e.where(saw_no_key, -1, totals_factor.value * rounding / unit)
    return Factors(old_factor, new_factor, normalizer)


def normalized(e: Emitter, top: Value, total: Value) -> tuple[Value, Value, Value]:
    """Emit m and l for a float64 ``total`` of weights relative to ``top``, such that l is near 1.

    The third result says whether the total is positive and finite. If it is not, m is ``top`` and l is ``total``.
    """
    is_regular = (total > 0) & (total < np.inf) & (top < np.inf)
    m = e.where(is_regular, top + wide.log(e, total), top).astype(e.scalar)
    normalizer = e.where(is_regular, total * wide.exp(e, top - m.astype(F64)), total).astype(e.scalar)
    return m, normalizer, is_regular


def log_sum_exp(e: Emitter, m: Value, normalizer: Value) -> Value:
    """Emit ``BlockStatistics.lse``."""
    return (m.astype(F64) + wide.log(e, normalizer.astype(F64))).astype(e.scalar)


def empty_vector(e: Emitter, call: TargetCall) -> Value:
    """Emit the result of rows that saw no key."""
    return e.splat(call.empty_value.astype(e.scalar))


def merged_acc(e: Emitter, acc: Value, totals: Value, factors: Factors) -> Value:
    """Emit the new acc. The old one is ignored in rows that had seen no key."""
    added = totals * factors.new
    merged = e.where(factors.old < 0, added, acc.astype(F64) * factors.old + added)
    return e.where(factors.new < 0, acc, merged.astype(e.scalar))
