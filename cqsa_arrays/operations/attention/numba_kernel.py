"""The Numba kernel: threads compute tiles of scores with the plain loops, and merge them into running totals.

Tiles begin at fixed keys of a block, so the bits of a row do not depend on the rows that are computed with it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import product

import numpy as np

from ...kernels.numba import loops
from ...kernels.numba.tiles import tile_shape
from ...kernels.selection import live_tiles, part_of
from ...planner.kernel import Part
from ...scoring.attention import Attention
from ...scoring.block_statistics import BlockStatistics
from ...scoring.expressions.integers import values as condition_values
from ...scoring.expressions.tree import FUNCTIONS, Array, Node
from ...scoring.masking.base import Mask
from ...scoring.masking.condition import Condition
from ...scoring.ranges import Range
from ...scoring.scores.score import Distance, DotProduct
from ...scoring.state_layout import State, part_of_state
from ...system.arithmetic import ceil_div
from ...system.workers import Workers


class NumbaKernel:
    """The HostKernel of attention that uses the plain loops. It computes in float64, and rounds once for each part."""

    def __init__(self, threads: int) -> None:
        loops.load()
        self._workers = Workers(threads, "numba")

    def accumulate(self, part: Part, state: State) -> None:
        batches, heads, _, head_dim = part.rows["q"].shape
        tile_rows, tile_keys = tile_shape(head_dim, state["acc"].shape[3])

        def work(item: tuple[Range, int, int]) -> None:
            rows, b, h = item
            _accumulate_rows(part, state, rows, b, h, tile_keys)
            part.done(rows)

        # Last rows first: under a causal mask they take longest.
        self._workers.run(product(part.rows.tokens.split(tile_rows)[::-1], range(batches), range(heads)), work)

    def close(self) -> None:
        """Stop the threads."""
        self._workers.close()


@np.errstate(all="ignore")  # NaN and infinities follow the formula
def _accumulate_rows(part: Part, state: State, rows: Range, b: int, h: int, tile_keys: int) -> None:
    """Merge all keys of a part into the state of some ``rows`` of batch entry ``b`` and head ``h``."""
    batches, heads = part.rows["q"].shape[:2]

    def of_head(array: np.ndarray) -> np.ndarray:
        """Select the head in an array that may be broadcast, or have fewer heads."""
        return array[b * len(array) // batches, h * array.shape[1] // heads]

    row_slice = rows.within(part.rows.tokens)
    attention = part.attention.of(b, Range(h, h + 1))
    mask = attention.mask
    bias = part.rows.arrays.get("bias")
    statistics = BlockStatistics(**part_of_state(state, b, h, row_slice))
    totals = _Totals(statistics)
    queries = _float64(part.rows["q"][b, h, row_slice])
    runs = mask.runs(rows)  # the ranges of keys that any of the rows may see
    bounds = np.stack([layer.bounds(rows) for layer in mask.layers], axis=1)  # the first and stop key of each row
    for block in part.columns:
        for keys, _ in live_tiles(block.tokens, runs, tile_keys):
            mask_arrays = [part_of(of_head(array), row_slice, keys.slice) for array in part.rows.masks]
            visible = _visible(mask, bounds, rows, keys, mask_arrays)
            tile = block.key_block.part(keys)
            scores = _scores(attention, rows, keys, queries, _float64(of_head(tile.keys)))
            if bias is not None:
                tile_bias = part_of(of_head(bias), row_slice, keys.slice)
                scores += tile_bias
                visible &= tile_bias != -np.inf  # such a bias hides its key, even one with a NaN score
            scores[~visible] = -np.inf
            totals.add(scores, visible, _float64(of_head(tile.values)))
    totals.store(statistics)


class _Totals:
    """The statistics of some rows in float64. They keep ``acc / l``, so that large values do not add up to infinity."""

    def __init__(self, state: BlockStatistics) -> None:
        self.m = state.m.astype(np.float64)
        self.l = state.l.astype(np.float64)
        self.mean = np.where(state.saw_no_key[:, None], 0.0, state.acc / self.l[:, None])
        self.saw_keys = np.zeros(len(self.m), bool)

    def add(self, scores: np.ndarray, visible: np.ndarray, values: np.ndarray) -> None:
        """Merge a tile, whose ``scores`` are -inf where they are not ``visible``."""
        largest = np.fmax.reduce(scores, axis=1, initial=-np.inf)  # skips NaN, which reaches l through its weight
        m = np.maximum(self.m, largest)
        shift = np.where(m == -np.inf, 0.0, m)
        earlier_l = self.l * np.exp(self.m - shift)
        self.m = m
        self.l = earlier_l.copy()
        weights = np.empty_like(scores)
        loops.exponentials(scores, shift, weights, self.l)
        divisor = np.where(self.l == 0, 1.0, self.l)[:, None]
        mean = _weighted_sum(weights, visible, values) / divisor
        is_finite = np.isfinite(mean)
        if not is_finite.all():  # perhaps only the sum has overflowed, so divide first
            mean = np.where(is_finite, mean, _weighted_sum(weights / divisor, visible, values))
        self.mean = self.mean * (earlier_l[:, None] / divisor) + mean
        self.saw_keys |= (largest != -np.inf) | np.isnan(self.l)

    def store(self, state: BlockStatistics) -> None:
        """Round the rows that saw keys, and write them to ``state``. l is near 1 and compensates the rounding of m."""
        dtype = state.m.dtype
        rounded = self.m.astype(dtype)
        largest = np.where(np.abs(self.m - rounded) > 1, rounded, self.m)  # l cannot make up for huge scores
        m = np.where(np.isfinite(self.l), largest + np.log(self.l), largest).astype(dtype)
        l = (self.l * np.exp(largest - m)).astype(dtype)  # noqa: E741
        rows = self.saw_keys & ((m != -np.inf) | np.isnan(self.l))
        state.acc[state.saw_no_key] = 0
        state.acc[rows] = (self.mean * l[:, None])[rows]
        state.m[rows] = m[rows]
        state.l[rows] = l[rows]


def _weighted_sum(weights: np.ndarray, visible: np.ndarray, values: np.ndarray) -> np.ndarray:
    acc = np.empty((ceil_div(len(values), loops.SPAN), len(weights), values.shape[1]))
    loops.weighted_sums(weights, visible, values, acc)
    return acc.sum(axis=0)


def _visible(mask: Mask, bounds: np.ndarray, rows: Range, keys: Range, arrays: Sequence[np.ndarray]) -> np.ndarray:
    """Return which pairs of a tile the ``mask`` shows. ``bounds`` (2, layers, rows) are those of its intervals."""
    low, high = (bounds - keys.start).clip(0, len(keys))
    is_full = bool((high - low == len(keys)).any(axis=0).all())
    visible = np.full((len(rows), len(keys)), is_full)
    if not is_full:
        for layer, row in np.argwhere(low < high).tolist():
            visible[row, low[layer, row] : high[layer, row]] = True
    if isinstance(mask, Condition):
        visible &= condition_values(mask.node, rows, keys, arrays) != 0
    return visible


def _scores(attention: Attention, rows: Range, keys: Range, q: np.ndarray, k: np.ndarray) -> np.ndarray:
    """Return the scores of one head for the vectors ``q`` of ``rows`` and ``k`` of ``keys``."""
    score = attention.score
    scores = np.empty((len(rows), len(keys)))
    if isinstance(score, DotProduct):
        loops.products(score.scale * q, k, scores)
    else:
        assert isinstance(score, Distance)
        loops.squared_distances(q, k, score.factors(k.shape[1]), scores)
    query = np.arange(rows.start, rows.stop)[:, None]
    key = np.arange(keys.start, keys.stop)
    if not score.is_product:
        scores[...] = _value(score.node, {score.variable: scores, "query": query, "key": key, "head": score.first_head})
    if attention.bias is not None:
        scores += attention.bias.at(key - query)[0]
    return scores


def _value(node: Node, variables: Mapping[str, Array]) -> Array:
    """Return the value of a score's tree. The reference has its own evaluation."""
    match node:
        case ("table", index, table):
            return table.at(_value(index, variables))
        case (name, *arguments):
            return np.asarray(FUNCTIONS[name](*[_value(argument, variables) for argument in arguments]), np.float64)
    return np.asarray(variables[node] if isinstance(node, str) else node, np.float64)


def _float64(array: np.ndarray) -> np.ndarray:
    return np.array(array, np.float64, order="C")
