"""Merges the float64 totals of a vector of rows into their state, or makes them the output."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from ...system.ir_builder import F64, Value
from . import wide
from .emitter import Emitter
from .records import AttentionCall, Item, JoinCall
from .transpose_ir import gather, scatter

TargetCall = AttentionCall | JoinCall


class Factors(NamedTuple):
    """acc becomes ``acc * old + totals * new``, and the output is that divided by ``normalizer``.

    ``new`` is -1 for rows that saw no key in this call, and ``old`` for rows that had seen none before.
    """

    old: Value
    new: Value
    normalizer: Value


def merge_weights(
    e: Emitter, call: TargetCall, item: Item, row: Value, count: Value, base: Value, weights: Value, unit: Value
) -> Factors:
    """Merge the sums of weights, ``weights / unit`` relative to ``base``, into m and l of ``count`` rows from ``row``.

    Afterwards l is near 1, and acc is a mean of values, which is finite if they are. The factors compensate for the
    rounding of m and l. Rows that saw no key in this call keep their bits.
    """
    places = [(x.row(item.state_batch, item.head, row), x.row_stride, count) for x in (call.m, call.normalizer)]
    has_state, top, total = call.normalizer.data.is_set, e.variable(base), e.variable(weights / unit)
    old, new = e.variable(-1, e.wide), e.variable(1, e.wide)
    old_m, old_l = e.variable(-np.inf, e.vector), e.variable(0, e.vector)
    with e.when(has_state):
        old_m.value, old_l.value = (gather(e, *place) for place in places)
        before, weight = old_m.value.astype(F64), old_l.value.astype(F64)
        is_fresh = (before == -np.inf) & (weight == 0)
        with e.when(~e.reduce("and", is_fresh)):
            top.value = e.maximum(base, before)
            kept, added = wide.exp(e, before - top.value), wide.exp(e, base - top.value)
            total.value = e.where(is_fresh, total.value, weight * kept + total.value * added)
            old.value, new.value = e.where(is_fresh, -1, kept), e.where(is_fresh, 1, added)
    m, normalizer, is_regular = normalized(e, top.value, exact := total.value)
    rounding, saw_no_key = e.where(is_regular, normalizer.astype(F64) / exact, 1), (base == -np.inf) & (weights == 0)
    with e.when(has_state):
        scatter(e, e.where(saw_no_key, old_m.value, m), *places[0])
        scatter(e, e.where(saw_no_key, old_l.value, normalizer), *places[1])
    with e.when(~has_state & call.m.data.is_set):
        scatter(e, log_sum_exp(e, m, normalizer), *places[0])
    old_factor = e.where(old.value < 0, -1, old.value * rounding)
    return Factors(old_factor, e.where(saw_no_key, -1, new.value * rounding / unit), normalizer)


def normalized(e: Emitter, top: Value, total: Value) -> tuple[Value, Value, Value]:
    """Return m and an l near 1 for a float64 ``total`` of weights, and whether that is positive and finite."""
    is_regular = (total > 0) & (total < np.inf) & (top < np.inf)
    m = e.where(is_regular, top + wide.log(e, total), top).astype(e.scalar)
    return m, e.where(is_regular, total * wide.exp(e, top - m.astype(F64)), total).astype(e.scalar), is_regular


def log_sum_exp(e: Emitter, m: Value, normalizer: Value) -> Value:
    """``BlockStatistics.lse``."""
    return (m.astype(F64) + wide.log(e, normalizer.astype(F64))).astype(e.scalar)


def merged_acc(e: Emitter, acc: Value, totals: Value, factors: Factors) -> Value:
    """Return the new acc. The old one is ignored in rows that had seen no key."""
    added = totals * factors.new
    merged = e.where(factors.old < 0, added, acc.astype(F64) * factors.old + added)
    return e.where(factors.new < 0, acc, merged.astype(e.scalar))
