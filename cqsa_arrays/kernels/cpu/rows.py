"""Query rows one by one: few rows, or few keys, as fast as the arithmetic or the memory allows.

Others are computed in panels, whose lanes are rows: queries and results are transposed, values are copied, and few rows
would leave lanes empty. Here lanes are coordinates. Two rows that see the same keys are computed together.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache

import numba as nb
import numpy as np

from ...system.compiled import cached_on_disk, entry_point, inner
from .attend import signature
from .intrinsics import (
    host_tile,
    pair_scores,
    pair_sums,
    panel_rows,
    row_output,
    row_scaled,
    row_scores,
    row_sums,
    vector_lanes,
)
from .row_ir import STEP_KEYS
from .scalars import exp, inverse_power
from .totals import merge_weights

# With more of both, panels are faster.
MOST_ROWS, MOST_KEYS = 8, 32
# Later keys are asked for if there are more than in a cache. Processors do not read ahead across pages.
MEMORY_KEYS, KEYS_AHEAD = 4096, 16


@cached_on_disk
@nb.njit(nogil=True)
def attend_rows(
    queries, bounds, shown, key_blocks, scale, form, factors, formula, distances, nearest, pairs, acc, m, normalizer,
    scratch,
):  # fmt: skip
    """What ``attend_group`` does for dot products without biases or ``shown``, in dimensions of whole vectors.

    The sums of ``STEP_KEYS`` keys are added up in float64, with what rounding leaves of them. Keys that a row does not
    see are not touched.
    """
    rows, value_dim, head_dim, size = acc.shape[0], acc.shape[1], queries.shape[1], scratch.itemsize
    together = panel_rows(scratch)  # their sums stay in the first-level cache beside the keys and values of a step
    width = (2 if size == 8 else 1) * (vector_lanes(scratch) + value_dim)  # of the sums of a row; see ``row_sums``
    wide = scratch[: (width + 6) * together * 8 // size].view(np.float64)
    totals, sums = wide[: 6 * together].reshape((6, together)), wide[6 * together :]
    totals = totals[0], totals[1], totals[2], totals[3], totals[4], totals[5]
    rest = scratch[wide.size * 8 // size :]
    packed, weights, tops = rest, rest[together * head_dim :], rest[together * head_dim + 2 * STEP_KEYS :]
    # Factor of all weights, with which no sum of weighted values overflows; in float32 arithmetic those of a step.
    unit = inverse_power(float(max(1, key_blocks[:, 4].sum()) if size == 8 else STEP_KEYS))
    for first in range(0, rows, together):
        count, factors = min(together, rows - first), totals[5]
        sums[: count * width] = 0
        factors[0], factors[2] = scale, unit
        for row in range(count):
            tops[row] = -np.inf
            query, own = queries.ctypes.data + (first + row) * queries.strides[0], row * head_dim * size
            row_scaled(scratch, query, head_dim, factors.ctypes.data, packed.ctypes.data + own)
        shape = first, count, head_dim, value_dim, width
        places = packed.ctypes.data, weights.ctypes.data, tops.ctypes.data, factors.ctypes.data, sums.ctypes.data
        _attend_keys(scratch, bounds, key_blocks, shape, tops, factors, places)
        _merge_rows(scratch, (acc, m, normalizer), shape, tops, sums, totals)


@inner
def _attend_keys(scratch, bounds, key_blocks, shape, tops, factors, places):
    """Add what some rows see to their sums. ``places`` are addresses of the arrays for that."""
    first_row, rows, head_dim, value_dim, width = shape
    packed_at, weights_at, tops_at, factors_at, sums_at = places
    for index in range(key_blocks.shape[0]):
        key_at, key_stride, value_at, value_stride, tokens, key_start = key_blocks[index]
        ahead = KEYS_AHEAD if tokens > MEMORY_KEYS else 0
        for start in range(0, tokens, STEP_KEYS):
            stop = min(start + STEP_KEYS, tokens)
            for layer in range(bounds.shape[0]):
                row = 0
                while row < rows:
                    seen = _seen(bounds, layer, first_row + row, key_start, start, stop)
                    pair = row + 1 < rows and seen == _seen(bounds, layer, first_row + row + 1, key_start, start, stop)
                    if seen[0] < seen[1]:
                        block = key_at, key_stride, value_at, value_stride, ahead
                        query, top = packed_at + row * head_dim * scratch.itemsize, tops_at + row * scratch.itemsize
                        own = query, top, sums_at + row * width * 8, weights_at, factors_at
                        before, next_before = tops[row], tops[row + 1]
                        _score(scratch, block, seen, head_dim, own, pair)
                        factors[0], factors[1] = _factor(before, tops[row]), 1.0
                        if pair:
                            factors[1] = _factor(next_before, tops[row + 1])
                        _add(scratch, block, seen, value_dim, own, pair)
                    row += 2 if pair else 1


@inner
def _score(scratch, block, seen, head_dim, own, pair):
    """Compute the scores of one row, or a ``pair`` of rows, and the keys ``seen`` by them."""
    (keys, stride, _, _, ahead), (query, top, _, weights, _), (first, last) = block, own, seen
    count, keys, later = last - first, keys + first * stride, ahead * stride
    if pair:
        pair_scores(scratch, query, keys, stride, count, head_dim, weights, top, later)
    else:
        row_scores(scratch, query, keys, stride, count, head_dim, weights, top, later)


@inner
def _add(scratch, block, seen, value_dim, own, pair):
    """Add the weights of these keys, and their weighted values, to the sums."""
    (_, _, values, stride, ahead), (_, top, sums, weights, factors), (first, last) = block, own, seen
    count, values, later = last - first, values + first * stride, ahead * stride
    if pair:
        pair_sums(scratch, weights, count, top, values, stride, value_dim, factors, sums, later)
    else:
        row_sums(scratch, weights, count, top, values, stride, value_dim, factors, sums, later)


@inner
def _seen(bounds, layer, row, key_start, start, stop):
    """The keys of a step that a row sees."""
    return max(bounds[layer, 0, row] - key_start, start), min(bounds[layer, 1, row] - key_start, stop)


@inner
def _factor(before, top):
    """What makes sums relative to the largest score so far."""
    return exp(np.float64(before) - np.float64(top)) if top > before > -np.inf else 1.0


@inner
def _merge_rows(scratch, state, shape, tops, sums, totals):
    """Merge the sums of some rows into their state."""
    (acc, m, normalizer), (first_row, rows, _, value_dim, width) = state, shape
    size, lanes = scratch.itemsize, vector_lanes(scratch)
    total_m, total_l, units, old, new, factors = totals
    for row in range(rows):
        total, at = 0.0, row * width
        for lane in range(lanes):
            total += sums[at + lane]
        if size == 8 and abs(total) < np.inf:  # what rounding has left of an infinite sum is not a number
            for lane in range(lanes):
                total += sums[at + width // 2 + lane]
        total_m[row], total_l[row], units[row] = tops[row], total, factors[2]
    own = slice(first_row, first_row + rows)
    merge_weights(m[own], normalizer[own], total_m, total_l, units, old, new)
    for row in range(rows):
        if new[row] < 0:  # it saw no key
            continue
        factors[0], factors[1], before = new[row], old[row], 0 if old[row] < 0 else 1
        high, found = sums.ctypes.data + (row * width + lanes) * 8, acc.ctypes.data + (first_row + row) * acc.strides[0]
        row_output(scratch, high, high + width * 4, value_dim, factors.ctypes.data, before, found)


def load_rows(dtype: str) -> Callable[..., None]:
    """``attend_rows`` for "float32" or "float64", compiled or loaded from disk."""
    return entry_point(attend_rows, signature(dtype), f"{dtype} kernel for single rows")


@lru_cache(maxsize=64)
def suits(dtype: str, rows: int, head_dim: int, value_dim: int, key_tokens: int) -> bool:
    """Whether ``attend_rows`` computes the dot products of a problem: few rows or few keys."""
    lanes = host_tile(dtype).lanes
    few = 0 < key_tokens <= MOST_KEYS or rows <= MOST_ROWS
    return few and head_dim % lanes == value_dim % lanes == 0
