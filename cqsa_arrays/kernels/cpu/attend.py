"""The compiled loop of the CPU kernel: merges a group of query rows against some key blocks into their state.

Key blocks come from the engine and may be long. They are processed in cache blocks of ``BLOCK_KEYS`` keys, and query
rows in panels, whose size is that of a register tile.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any

import numba as nb
import numpy as np

from ...system.compiled import cached_on_disk, inlined, inner
from .biases import add_biases, new_biases
from .intrinsics import (
    block_capped,
    block_checks,
    block_copy,
    block_formula,
    block_mask,
    block_masked_values,
    block_more_scores,
    block_more_squares,
    block_roots,
    block_scores,
    block_squares,
    block_values,
    block_weights,
    panel_queries,
    panel_rows,
    tile_columns,
)
from .tiles import ALIGNMENT, BLOCK_KEYS, CAPPED, DISTANCES, MARGIN, PART_KEYS, PRODUCTS, SEGMENT_DIM, SPAN_KEYS
from .totals import clear_totals, merge_span, merge_state, new_totals
from .visible import EMPTY, FULL, PARTIAL, classify, hide, is_seen, row_sees, set_limits, visible_ranges


@lru_cache(maxsize=2)
def signature(dtype: str) -> Any:
    """The compiled signature of ``attend_group`` for "float32" or "float64"."""
    real = nb.from_dtype(np.dtype(dtype))
    queries = nb.types.Array(real, 2, "A", readonly=True)
    bounds, key_blocks = nb.types.Array(nb.int64, 3, "C", readonly=True), nb.int64[:, ::1]
    distances = nb.types.Array(nb.float64, 1, "C", readonly=True)
    factors = nb.types.Array(real, 1, "C", readonly=True)
    formula = nb.types.Array(nb.int64, 1, "C", readonly=True)
    score, state = (nb.float64, nb.int64, factors, formula), (real[:, :], real[:], real[:])
    shown = nb.types.UniTuple(nb.int64, 4)
    return nb.void(queries, bounds, shown, key_blocks, *score, distances, nb.int64, queries, *state, real[::1])


@inlined
def _split_scratch(scratch, panels, head_dim, columns, rows):
    """Split the scratch into its arrays, in the order of ``Tile.scratch_bytes``. Each is aligned to whole vectors.

    The float64 totals come first, then the arrays in the kernel's arithmetic.
    """
    exact = scratch.itemsize == 8
    total_rows = panels * (2 * columns + 4 if exact else columns + 3) + 2
    total = scratch[: total_rows * rows * 8 // scratch.itemsize].view(np.float64)
    rest = scratch[total.size * 8 // scratch.itemsize :]
    sizes = np.array([panels * head_dim, panels * columns, panels, panels, panels, 1, 1, 2, BLOCK_KEYS])
    ends = np.cumsum(sizes) * rows
    packed = rest[: ends[0]].reshape((panels, head_dim, rows))
    span, totals = (
        _state(rest[ends[0] : ends[3]], panels, columns, rows),
        new_totals(total, panels, columns, rows, exact),
    )
    margins = rest[ends[3] : ends[4]].reshape((panels, rows))
    margins[:] = 0
    maxima, alpha, limits = rest[ends[4] : ends[5]], rest[ends[5] : ends[6]], rest[ends[6] : ends[7]]
    return packed, span, totals, margins, maxima, alpha, limits, rest[ends[7] : ends[8]], rest[ends[8] :]


@inlined
def _state(memory, panels, columns, rows):
    """An empty state in ``memory``: acc (panels, columns, rows), m and l (panels, rows)."""
    end = panels * columns * rows
    acc = memory[:end].reshape((panels, columns, rows))
    m = memory[end : end + panels * rows].reshape((panels, rows))
    normalizer = memory[end + panels * rows : end + 2 * panels * rows].reshape((panels, rows))
    acc[:], m[:], normalizer[:] = 0, -np.inf, 0
    return acc, m, normalizer


@inlined
def _set_margins(scratch, sums, margins, count, margin):
    """Set ``margins`` to ``margin`` for those of the first ``count`` rows that have a sum which is not finite.

    Return whether there are any. ``sums`` is (panels, columns, rows).
    """
    panels, rows = margins.shape
    for panel in range(panels):
        block_checks(scratch, sums[panel].ctypes.data, sums.shape[1], margins[panel].ctypes.data)
    found = False
    for row in range(panels * rows):
        panel, lane = row // rows, row % rows
        if np.isnan(margins[panel, lane]):
            margins[panel, lane] = margin if row < count else 0.0
            found |= row < count
    return found


@inlined
def _pack(scratch, queries, scale, parts):
    """Fill the panels with scaled queries, transposed."""
    packed, alpha = parts[0], parts[2][4][0]
    panels, head_dim, rows = packed.shape
    alpha[0] = scale
    for panel in range(panels):
        first = queries.ctypes.data + panel * rows * queries.strides[0]
        count = min(rows, queries.shape[0] - panel * rows)
        panel_queries(scratch, first, queries.strides[0], count, head_dim, alpha.ctypes.data, packed[panel].ctypes.data)


@inner
def _rescale(acc, alpha):
    """Multiply each row of the transposed ``acc`` by its ``alpha``, which is 1 then."""
    for column in range(acc.shape[0]):
        for lane in range(alpha.size):
            acc[column, lane] *= alpha[lane]
    alpha[:] = 1


@inlined
def _set_scores(scores, packed, keys, key_stride, count, score, first_row, first_key, maxima_at):
    """Set ``scores`` and their maxima for the packed queries of a panel and ``count`` keys."""
    form, factors, formula = score
    scores_at, factors_at = scores.ctypes.data, factors.ctypes.data
    for at in range(0, packed.shape[0], SEGMENT_DIM):
        part, key, step = min(packed.shape[0] - at, SEGMENT_DIM), keys + at * scores.itemsize, at * scores.itemsize
        queries = packed[at:].ctypes.data
        if form in (PRODUCTS, CAPPED):
            if at == 0:
                block_scores(scores, queries, key, key_stride, count, part, scores_at, maxima_at)
            else:
                block_more_scores(scores, queries, key, key_stride, count, part, scores_at)
        elif at == 0:
            block_squares(scores, queries, key, key_stride, count, part, scores_at, maxima_at, factors_at)
        else:
            block_more_squares(scores, queries, key, key_stride, count, part, scores_at, factors_at + step)
    if form == DISTANCES:
        block_roots(scores, scores_at, count, maxima_at)
    elif form == CAPPED:
        block_capped(scores, scores_at, count, factors_at, maxima_at)
    if formula.size:
        query, tables_at = formula[2] + first_row, formula.ctypes.data + 3 * formula.itemsize
        block_formula(scores, formula[0], scores_at, count, formula[1], query, first_key, tables_at, maxima_at)


@inlined
def _attend_cache_block(parts, bounds, visible, start, block, value_dim, with_margins):
    """Process one cache block of keys, which starts at token ``start``, for all panels and one layer of the mask.

    Weights are relative to the largest score of a row, plus its margin if ``with_margins``. Invisible keys have weight
    0. If a value of the block is not ``finite``, values are masked too, because 0 times infinity or NaN is NaN.
    """
    packed, (span_acc, span_m, span_l), _, margins, maxima, alpha, limits, scores, _, biases, score, shown = parts
    keys_at, key_stride, values_at, value_stride, block_keys, finite = block
    panels, head_dim, rows = packed.shape
    maxima_at, alpha_at, limits_at = maxima.ctypes.data, alpha.ctypes.data, limits.ctypes.data
    scores_at = scores.ctypes.data
    for panel in range(panels):
        first, last, from_all, to_all = visible[panel, 0], visible[panel, 1], visible[panel, 2], visible[panel, 3]
        if last <= start or first >= start + block_keys:
            continue
        # Keys that no row of the panel sees are left out: in whole parts, so that sums have the same terms.
        skipped = max(first - start, 0) // PART_KEYS * PART_KEYS
        begin, count = start + skipped, min(block_keys, last - start) - skipped
        masked = from_all > begin or to_all < begin + count
        if masked and not row_sees(bounds, panel * rows, rows, begin, begin + count):
            continue  # it lies between the keys of two rows
        kind = classify(shown, panel * rows, rows, begin, count) if shown[3] else FULL
        if kind == EMPTY:
            continue
        keys, values = keys_at + skipped * key_stride, values_at + skipped * value_stride
        acc_at, m_at, l_at = span_acc[panel].ctypes.data, span_m[panel].ctypes.data, span_l[panel].ctypes.data
        _set_scores(scores, packed[panel], keys, key_stride, count, score, panel * rows, begin, maxima_at)
        add_biases(biases, scores, panel * rows, begin, count, scores_at, maxima_at)
        if kind == PARTIAL:
            hide(scores, biases[3], shown, panel * rows, rows, begin, count, -np.inf)
            masked = True
        if masked or head_dim > SEGMENT_DIM:
            set_limits(limits, bounds, panel * rows, begin, count)
            block_mask(scores, scores_at, count, limits_at, maxima_at)
        if with_margins:
            maxima += margins[panel]
        block_weights(scores, scores_at, count, maxima_at, m_at, l_at, alpha_at)
        if skipped:  # the sums so far are rounded once for the parts that were left out
            _rescale(span_acc[panel], alpha)
        if value_dim == 0:
            continue
        if masked and not finite:
            if kind == PARTIAL:
                hide(scores, biases[3], shown, panel * rows, rows, begin, count, -0.0)
            block_masked_values(scores, scores_at, values, value_stride, count, value_dim, alpha_at, limits_at, acc_at)
        else:
            block_values(scores, scores_at, values, value_stride, count, value_dim, alpha_at, limits_at, acc_at)


@inlined
def _attend_key_blocks(parts, bounds, visible, key_blocks, value_dim, copied_stride, with_margins):
    """Process all key blocks, and merge each span of them into the totals.

    Keys that no row sees count towards a span, but are not read. The spans of a row therefore do not depend on the rows
    computed with it.
    """
    span, total, check, scores, copied = parts[1], parts[2], parts[4], parts[7], parts[8].ctypes.data
    span_keys, last = 0, visible[0, 0, 1]
    for layer in range(visible.shape[0]):
        for panel in range(visible.shape[1]):
            last = max(last, visible[layer, panel, 1])
    for index in range(key_blocks.shape[0]):
        key_at, key_stride, value_at, value_stride, tokens, key_start = key_blocks[index]
        tokens = min(tokens, last - key_start)
        for start in range(0, tokens, BLOCK_KEYS):
            count = min(BLOCK_KEYS, tokens - start)
            if span_keys + count > SPAN_KEYS:
                merge_span(scores, total, span)
                span_keys = 0
            span_keys += count
            if not is_seen(visible, key_start + start, key_start + start + count):
                continue
            values_at = value_at + start * value_stride
            block_copy(scores, values_at, value_stride, count, value_dim, copied, copied_stride, check.ctypes.data)
            keys_at, finite = key_at + start * key_stride, not np.isnan(check.sum())
            block = keys_at, key_stride, copied, copied_stride, count, finite
            for layer in range(bounds.shape[0]):
                _attend_cache_block(
                    parts, bounds[layer], visible[layer], key_start + start, block, value_dim, with_margins
                )
    merge_span(scores, total, span)


@cached_on_disk
@nb.njit(nogil=True)
def attend_group(
    queries, bounds, shown, key_blocks, scale, form, factors, formula, distances, nearest, pairs, acc, m, normalizer,
    scratch,
):  # fmt: skip
    """Merge the statistics of ``queries`` against ``key_blocks`` into the state (acc, m, normalizer), in place.

    queries             (rows, D)
    bounds              (layers, 2, rows) int64: each row sees the keys ``bounds[i, 0] <= j < bounds[i, 1]`` of every i;
                        these intervals have no key in common
    shown               zeros, or booleans that select pairs within the bounds: the address of row 0 and key 0, the
                        stride of rows, that of keys (0 or 1), and the number of rows
    key_blocks          (count, 6) int64: key address, key token stride, value address, value token stride, tokens,
                        first token; strides in bytes
    scale               factor of the queries
    form                the scores are ``PRODUCTS``, or what follows them in ``tiles``
    factors             for ``CAPPED`` 1 / cap and cap, for squares and distances a factor for each coordinate
    formula             empty, or what changes these scores: see ``formula.Compiled.arguments``
    distances           empty, or a bias by distance: what each token adds before a table and after it, and the table
    nearest             the key with the first entry of its table, for the first row
    pairs               empty, or a bias for each pair of a row and any key, (rows, keys) or (1, keys)
    acc, m, normalizer  (rows, Dv), (rows,), (rows,); Dv is 0 if only the log-sum-exp is wanted
    scratch             ``Tile.scratch_bytes`` long, 64-byte aligned

    Cache blocks are the outer loop and query panels the inner one, so that the keys and values of a block stay in the
    first-level cache while all panels of the group use them. Values are copied to rows with one cache line of padding:
    at head dimension 128 their native stride, a multiple of 512 bytes, maps a column to only a few cache sets.

    Spans of ``SPAN_KEYS`` keys are accumulated from zero and merged into float64 totals (in two parts if the arithmetic
    is float64). The totals are merged into the state once. Rows with a sum that is not finite are computed again with
    smaller weights, because the sum may have overflowed.
    """
    rows, value_dim = panel_rows(scratch), acc.shape[1]
    columns = (value_dim + tile_columns(scratch) - 1) // tile_columns(scratch) * tile_columns(scratch)
    panels = (queries.shape[0] + rows - 1) // rows
    biases = new_biases(scratch, distances, nearest, pairs)
    parts = (*_split_scratch(scratch, panels, queries.shape[1], columns, rows), biases, (form, factors, formula), shown)
    copied_stride = columns * scratch.itemsize + ALIGNMENT
    _pack(scratch, queries, scale, parts)
    visible = visible_ranges(bounds, panels, rows)
    # Rows with a sum that is not finite are computed again with a margin. If that does not help, their inputs are not
    # finite, and they are computed without a margin, so that their bits do not depend on the rows computed with them.
    for attempt in range(3):
        if attempt:
            if not _set_margins(scratch, parts[2][0], parts[3], queries.shape[0], MARGIN if attempt == 1 else 0.0):
                break
            clear_totals(parts[2])
        _attend_key_blocks(parts, bounds, visible, key_blocks, value_dim, copied_stride, attempt > 0)
    merge_state(scratch, acc, m, normalizer, parts[2])
