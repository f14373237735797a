"""The totals of the query rows of a work item, in float64: spans of keys are merged into them, and they into the state.

Elements are processed by panel, in loops without branches, which LLVM vectorises.
"""

from __future__ import annotations

import numba as nb
import numpy as np

from ...system.compiled import inlined, inner
from .intrinsics import block_totals, panel_results, vector_lanes
from .scalars import exp, inverse_power, log


@inlined
def new_totals(memory, panels, columns, rows, exact):
    """The empty totals of all spans, in ``memory``: (high, low, m, unit, factors).

    ``high`` (panels, columns + 1, rows) has the sums acc and, as the last column, l. ``low`` has their low-order parts,
    and is empty unless ``exact``. m and the unit of the sums, a power of 2, are (panels, rows); factors is (2, rows).
    """
    low_columns = columns + 1 if exact else 0
    sizes = np.array([panels * (columns + 1), panels * low_columns, panels, panels, 2]) * rows
    ends = np.cumsum(sizes)
    high = memory[: ends[0]].reshape((panels, columns + 1, rows))
    low = memory[ends[0] : ends[1]].reshape((panels, low_columns, rows))
    m = memory[ends[1] : ends[2]].reshape((panels, rows))
    unit = memory[ends[2] : ends[3]].reshape((panels, rows))
    totals = high, low, m, unit, memory[ends[3] : ends[4]].reshape((2, rows))
    clear_totals(totals)
    return totals


@inlined
def clear_totals(totals):
    """Empty the totals."""
    totals[0][:], totals[1][:], totals[2][:], totals[3][:] = 0, 0, -np.inf, 1


@inner
def merge_span(scratch, totals, span):
    """Merge one span into the totals, whose precision keeps the error from growing with the number of spans."""
    (high, low, _, _, factors), (acc, span_m, normalizer) = totals, span
    panels, columns, rows = acc.shape
    factors_at, row_bytes = factors.ctypes.data, rows * scratch.itemsize
    for panel in range(panels):
        if _is_empty(span_m[panel], normalizer[panel]):
            continue
        _set_span_factors(totals, span, panel)
        at = panel * (columns + 1) * rows * 8
        high_at, low_at = high.ctypes.data + at, low.ctypes.data + at
        last = columns * rows * 8
        acc_at, l_at = acc.ctypes.data + panel * columns * row_bytes, normalizer.ctypes.data + panel * row_bytes
        if columns:
            block_totals(scratch, acc_at, high_at, low_at, factors_at, columns)
        block_totals(scratch, l_at, high_at + last, low_at + last, factors_at, 1)
    span_m[:] = -np.inf


@inner
def _is_empty(m, normalizer):
    """Whether no row of a panel has seen a key."""
    empty = True
    for lane in range(m.size):
        empty &= m[lane] == -np.inf and normalizer[lane] == 0
    return empty


@inner
def _set_span_factors(totals, span, panel):
    """Set the factors that bring the totals and the span of each row of a panel to a common base.

    The sum of the weights stays at most 1: if it would be larger, both factors and the unit are multiplied by a power
    of 2, which is exact.
    """
    m, unit, weights, old, new = totals[2][panel], totals[3][panel], totals[0][panel, -1], totals[4][0], totals[4][1]
    span_m, span_weights = span[1][panel], span[2][panel]
    for lane in range(m.size):
        more, best = np.float64(span_m[lane]), m[lane]
        joint = more if more > best else best
        kept = 1.0 if joint == best else exp(best - joint)
        added = (1.0 if joint == more else exp(more - joint)) * unit[lane]
        total = weights[lane] * kept + span_weights[lane] * added
        less = inverse_power(total) if total > 1 else 1.0
        m[lane], unit[lane], old[lane], new[lane] = joint, less * unit[lane], less * kept, less * added


@inner
def merge_state(scratch, acc, m, normalizer, totals):
    """Merge the totals into the caller's state: acc (rows, Dv), m and l (rows,). The totals are used up.

    Rows that saw no key in this call keep their bits. ``acc`` is not read for rows that had seen no key before.
    """
    high, low, total_m, units, factors = totals
    panels, rows = total_m.shape
    old, new = factors[0], factors[1]
    for panel in range(panels):
        first, end, sums = panel * rows, min((panel + 1) * rows, m.size), high[panel, :-1]
        merge_weights(m[first:end], normalizer[first:end], total_m[panel], high[panel, -1], units[panel], old, new)
        if acc.shape[1] % vector_lanes(scratch) == 0 and _all_new(old, new, end - first):
            out, low_at = acc.ctypes.data + first * acc.strides[0], low[panel].ctypes.data if low.shape[1] else 0
            if acc.shape[1]:
                panel_results(
                    scratch, sums.ctypes.data, low_at, new.ctypes.data, end - first, acc.shape[1], out, acc.strides[0]
                )
            continue
        _scale(sums, low[panel], new)
        for lane in range(end - first):
            row = acc[first + lane]
            if new[lane] < 0:
                continue
            if old[lane] < 0:
                for d in range(row.size):
                    row[d] = sums[d, lane]
            else:
                for d in range(row.size):
                    row[d] = row[d] * old[lane] + sums[d, lane]


@inner
def _all_new(old, new, rows):
    """Whether all rows saw a key in this call, and none before."""
    found = True
    for lane in range(rows):
        found &= old[lane] < 0 and not new[lane] < 0
    return found


@nb.njit(error_model="numpy")  # a check of the divisor would be a branch
def merge_weights(m, normalizer, total_m, total_l, units, old, new):
    """Merge the sums of the weights of some rows, ``total_l / units`` relative to ``total_m``, into their m and l.

    Afterwards l is near 1, and acc is a mean of values, which is finite if they are. ``old`` and ``new`` become the
    factors for acc of the state and of the totals, and compensate for the rounding of m and l. ``new`` is -1 for rows
    that saw no key in this call, and ``old`` for rows that had seen none before.
    """
    known = False
    for row in range(m.size):
        total_l[row] /= units[row]
        old[row], new[row] = -1.0, -1.0 if total_m[row] == -np.inf and total_l[row] == 0 else 1.0
        known |= not (m[row] == -np.inf and normalizer[row] == 0)
    if known:
        _add_to_state(m, normalizer, total_m, total_l, old, new)
    for row in range(m.size):
        top, exact = total_m[row], total_l[row]
        regular = (exact > 0) & (exact < np.inf) & (top < np.inf)
        joint = np.float64(m.dtype.type(top + log(exact) if regular else top))
        moved = np.float64(m.dtype.type(exact * exp(top - joint) if regular else exact))
        rounding = moved / exact if regular else 1.0
        total_m[row], total_l[row] = joint, moved
        old[row] = old[row] if old[row] < 0 else old[row] * rounding
        new[row] = new[row] if new[row] < 0 else new[row] * rounding / units[row]
    for row in range(m.size):
        if not new[row] < 0:
            m[row], normalizer[row] = total_m[row], total_l[row]


@inner
def _add_to_state(m, normalizer, total_m, total_l, old, new):
    """Add m and l of rows that have seen keys before to the totals, and set the factors of both."""
    for row in range(m.size):
        before, weight, base, total = np.float64(m[row]), np.float64(normalizer[row]), total_m[row], total_l[row]
        fresh = (before == -np.inf) & (weight == 0)
        top = base if fresh | (base > before) else before
        kept, added = 0.0 if fresh else exp(before - top), 1.0 if fresh else exp(base - top)
        total_m[row], total_l[row] = top, total if fresh else weight * kept + total * added
        old[row], new[row] = -1.0 if fresh else kept, new[row] if new[row] < 0 else added


@inner
def _scale(sums, low, factors):
    """Multiply the sums of a panel by a factor for each row, after adding their low-order parts, if there are any."""
    for d in range(sums.shape[0]):
        for lane in range(factors.size):
            more = sums[d, lane]
            if low.shape[0] and np.isfinite(more):
                more += low[d, lane]
            sums[d, lane] = more * factors[lane]
