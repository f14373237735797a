"""Gradients and column sums of sampled queries and keys in float64, with the errors that rounding may cause.

A key needs m, l and delta of all its queries. They are taken from the file, and checked for the sampled queries.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import cache, partial
from itertools import product
from typing import Any

import numpy as np

from ...planner.sample import Expected, Sample, SampledHead
from ...scoring.definitions import key_intervals
from ...scoring.masking.condition import grid_of
from ...scoring.ranges import Range
from ...scoring.state_layout import State
from ...storage import TokenSource
from ..exact import (
    ScoreTile,
    VisibleKeys,
    exact_lse,
    limits_of,
    max_queries,
    max_tokens,
    norms,
    read_keys,
    read_tokens,
    score_tile,
    tiles_of_queries,
    tokens_of,
    unit_roundoff,
)
from ..float_limits import OVERFLOW_MARGIN
from ..summation import CompensatedSum
from .reference_delta import exact_deltas, value_range
from .reference_terms import SUM_ROUNDINGS, Terms, TileTerms

# The error of the forward pass's output, in roundings of its weights.
WEIGHT_ROUNDINGS = 8
_ROWS_AT_ONCE = 1 << 12


class _Sums:
    """Sums of terms for some ``rows`` of an output, a bound on their error, and the ``norms`` of the terms.

    ``is_flushed`` marks the rows with an infinite term whose weight a kernel may treat as 0. ``is_open`` marks
    those that lack the weights of a query whose scores have all overflowed.
    """

    def __init__(self, rows: np.ndarray, shape: tuple[int, ...], width: int) -> None:
        self.rows = rows
        self.heads = shape[1]
        self.running = CompensatedSum((*shape[:2], len(rows), width))
        self.errors, self.norms, self.magnitudes = np.zeros((3, *shape[:2], len(rows)))
        self.is_flushed, self.is_open = np.zeros((2, *self.errors.shape), bool)

    def add(self, index: Any, terms: Terms) -> None:
        self.is_flushed[index] |= terms.is_flushed
        self.is_open[index] |= terms.is_open
        self.running.add(index, terms.values.reshape(len(terms.values), -1))
        self.errors[index] += terms.errors.sum(axis=1)
        self.norms[index] = np.hypot(self.norms[index], norms(terms.sizes))
        self.magnitudes[index] += np.fmax(terms.magnitudes, 0.0).sum(axis=1)  # without NaN

    def expected(self, sample: Sample, values: np.ndarray) -> Expected:
        """Return the finished sums, ``values``, with their bounds."""
        allowed = self.errors
        if sample.arithmetic in ("float16", "bfloat16"):  # tensor cores round each weight, mostly independently
            allowed = allowed + unit_roundoff(sample.arithmetic) * (6 * self.norms + 2 * norms(values))
        may_overflow = self.magnitudes > limits_of(sample).largest / OVERFLOW_MARGIN
        return Expected(
            self.rows,
            values,
            allowed,
            may_be_nan=self.is_flushed[..., None] & np.isinf(values),
            may_overflow=may_overflow,
            is_open=self.is_open,
        )


@np.errstate(all="ignore")  # NaN and infinities follow the formula
def exact_sums(sample: Sample) -> dict[str, Expected]:
    """Return the sampled rows of all outputs: of the gradients if there are values, otherwise of column sums."""
    q, k = sample.inputs.q, sample.inputs.k
    v = sample.inputs.named.get("v")
    dim = q.shape[3]
    query_heads = sample.head_shape
    key_heads = sample.heads.shape(k.shape[1])
    queries = sample.rows(q.shape[2])
    keys = sample.rows(k.shape[2])
    if v is None:
        sums = {"sums": _Sums(keys, query_heads, 1)}
    else:
        sums = {
            "dq": _Sums(queries, query_heads, dim),
            "dk": _Sums(keys, key_heads, dim),
            "dv": _Sums(keys, key_heads, v.shape[3]),
            "delta": _Sums(queries, query_heads, 1),
        }
    # The weights of a query add up to 1 if its stored statistics are right. So their total checks l, or else m.
    sums["total"] = _Sums(queries, query_heads, 1)
    statistic = "l" if "l" in sample.outputs.named else "m"
    stored, stored_m = np.empty((2, *query_heads, len(queries), 1))
    for head in sample.each_head():
        stored[head.place] = read_tokens(sample.outputs[statistic], head.batch, head.head, queries)
        stored_m[head.place] = read_tokens(sample.outputs["m"], head.batch, head.head, queries)
        _add_head(sample, head, queries, keys, sums)
    values = {output: output_sums.running.values for output, output_sums in sums.items()}
    if v is not None:  # a sum over keys turns most infinities into NaN, so such deltas are computed again
        for head in sample.each_head():
            deltas = exact_deltas(sample, head.batch, head.head, queries, values["delta"][head.place])
            values["delta"][head.place] = deltas.values
            sums["delta"].is_flushed[head.place] = deltas.may_be_nan[:, 0]
    expected = {output: output_sums.expected(sample, values[output]) for output, output_sums in sums.items()}
    total = expected.pop("total")
    # Correct the stored statistic by the total. Without l, m is the log-sum-exp.
    if statistic == "l":
        is_empty = (stored_m == -np.inf) & (stored >= 0) & (total.values == 0)  # as in ``saw_no_key``, any l is right
        totals = np.where(is_empty, 1.0, total.values)
        corrected = replace(total, values=stored * totals, allowed=stored[..., 0] * total.allowed)
    else:
        # A total near 0 may be right if scores are huge, and its logarithm would be out of all bounds.
        is_explained = np.abs(total.values - 1) <= total.allowed[..., None]
        corrections = np.where(is_explained & (total.values < 1), total.values - 1, np.log(total.values))
        corrected = replace(total, values=stored + corrections)
    return expected | {statistic: _refusing_groundless_nan(sample, corrected, stored)}


def _refusing_groundless_nan(sample: Sample, corrected: Expected, stored: np.ndarray) -> Expected:
    """Expect a number, 1, wherever the ``stored`` statistic is NaN although the scores give no reason for that.

    A NaN statistic makes NaN of all that is derived from it, so an output of nothing but NaN would agree with itself.
    """
    is_nan = np.isnan(stored)
    if not is_nan.any():
        return corrected
    lse = exact_lse(sample)
    has_reason = ~(lse.values < np.inf)
    for marks in (lse.may_overflow, lse.is_unbounded):
        if marks is not None:
            has_reason |= marks[..., None]
    return replace(corrected, values=np.where(is_nan & ~has_reason, 1.0, corrected.values))


def _add_head(
    sample: Sample, sampled: SampledHead, queries: np.ndarray, keys: np.ndarray, sums: dict[str, _Sums]
) -> None:
    """Add the terms of one query head to ``sums``: first those of the sampled ``queries``, then those of ``keys``."""
    batch, head = sampled.batch, sampled.head
    batch_index, head_index = sampled.place
    query_tokens = sample.inputs.q.shape[2]
    key_tokens = sample.inputs.k.shape[2]
    # A delta that was computed again may be NaN where the kernel's was infinite, or the reverse.
    is_recomputed = "delta_error" in sample.outputs.named and "v" in sample.inputs.named
    range_of_values = cache(partial(value_range, sample, batch, head))  # it reads all values
    doubts_delta = is_recomputed and range_of_values().has_infinity

    def add_tile(indices: np.ndarray, tile: ScoreTile, *, of_keys: bool) -> None:
        tile_terms = TileTerms(sample, batch, head, tile, of_keys=of_keys)
        for terms in tile_terms.terms(range_of_values, doubts_delta=doubts_delta):
            output_sums = sums[terms.output]
            output_head = head_index * output_sums.heads // sample.head_shape[1]  # dk and dv have key heads
            output_sums.add((batch_index, output_head, indices), terms)

    for indices, tile in tiles_of_queries(sample, batch, head, queries):
        add_tile(indices, tile, of_keys=False)
        sample.report_head(sampled, tile.keys.numbers[-1] / key_tokens / 2)
    for indices, tile in _tiles_of_keys(sample, batch, head, keys):
        add_tile(indices, tile, of_keys=True)
        sample.report_head(sampled, (1 + tile.queries.numbers[-1] / query_tokens) / 2)


def _tiles_of_keys(sample: Sample, batch: int, head: int, keys: np.ndarray) -> Iterator[tuple[Any, ScoreTile]]:
    """Yield tiles that cover all queries that see the ``keys``, each after the indices of its columns in ``keys``."""
    grid = grid_of(sample.attention.mask)
    if grid is not None and grid.origins is None:  # the cells that see a key lie in its mirrored window
        mirrored = replace(grid, before=grid.after, after=grid.before)
        for part in Range(0, len(keys)).split(min(256, max_tokens(sample))):
            seeing = VisibleKeys(mirrored, batch, head, keys[part.slice], [Range(0, grid.cells)])
            chosen = tokens_of(sample, batch, head, "k", seeing.rows)
            for numbers, columns, _ in seeing.blocks(min(1024, max_queries(sample))):
                queries = tokens_of(sample, batch, head, "q", numbers, read_keys)
                yield part.start + columns, score_tile(sample, batch, head, queries, chosen.part(columns))
        return
    for part in Range(0, len(keys)).split(max_tokens(sample)):
        chosen = tokens_of(sample, batch, head, "k", keys[part.slice])
        for rows in Range(0, sample.inputs.q.shape[2]).split(min(1024, max_queries(sample))):
            numbers = np.arange(rows.start, rows.stop)
            seen = _keys_in(key_intervals(sample.attention.mask, batch, head, numbers), chosen.numbers)
            if not len(seen):
                continue
            queries = tokens_of(sample, batch, head, "q", numbers)
            for tile in Range(0, len(seen)).split(256):
                columns = seen[tile.slice]
                yield part.start + columns, score_tile(sample, batch, head, queries, chosen.part(columns))


def _keys_in(intervals: np.ndarray, keys: np.ndarray) -> np.ndarray:
    """Return the indices of the ascending ``keys`` that lie in any of the ``intervals``."""
    first, stop = np.searchsorted(keys, intervals[:, intervals[0] < intervals[1]])
    # The running sum of interval starts minus interval stops counts the intervals that contain each key.
    edges = np.bincount(first, minlength=len(keys) + 1) - np.bincount(stop, minlength=len(keys) + 1)
    return np.flatnonzero(edges.cumsum())


@np.errstate(all="ignore")
def with_delta(statistics: State, grad_output: TokenSource, arithmetic: str) -> State:
    """Return m, l and delta from the ``statistics`` of the forward pass, and how far a kernel's delta may differ."""
    acc = statistics["acc"]
    normalizer = statistics["l"]
    delta, sizes = np.zeros((2, *normalizer.shape))
    for (batch, head), rows in product(np.ndindex(acc.shape[:2]), Range(0, acc.shape[2]).split(_ROWS_AT_ONCE)):
        index = batch, head, rows.slice
        grad = read_tokens(grad_output, batch, head, np.arange(rows.start, rows.stop))
        out = np.where(normalizer[index] == 0, 0.0, acc[index] / normalizer[index].astype(np.float64))
        delta[index] = (grad * out).sum(axis=1, keepdims=True)
        sizes[index] = (norms(grad) * norms(out))[:, None] / np.sqrt(acc.shape[3])
    unit = SUM_ROUNDINGS * unit_roundoff(acc.dtype.name) + WEIGHT_ROUNDINGS * unit_roundoff(arithmetic)
    return {"m": statistics["m"], "l": normalizer, "delta": delta, "delta_error": unit * sizes}
