"""The first pass for products under a bias that falls with the distance of tokens, such as ALiBi.

Only the keys in a window matter. Its *reach* is how many tokens farther away than the nearest visible key they lie.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any, NamedTuple, cast

import numpy as np

from ..scoring.masking import tables
from ..scoring.masking.base import Mask
from ..scoring.masking.condition import intervals_of
from ..scoring.masking.head_masks import head_masks
from ..scoring.masking.intervals import PiecewiseMask, layered, piecewise
from ..scoring.ranges import Range
from ..scoring.scores.bias import DistanceBias
from ..scoring.scores.score import DotProduct
from ..system.arithmetic import ceil_div
from ..system.caches import lazy_attribute
from .errors import NoSkipping
from .first_pass import MAX_LIVE_SHARE, SAMPLE_POINTS, FirstPass
from .padding import KEY_BYTES, Unpadded, unpadded
from .reading import HAS_NAN_POINT, IS_SPECIAL, Head, Side
from .verdict import WINDOW, Verdict
from .visibility import Shown

# The reach of rows that skip nothing.
UNBOUNDED = -1
# Bounds of products grow by this factor, because a GPU rounds scaled queries to 16 bits.
PRODUCT_SLACK = 1 + 2**-6
# The relative room for the rounding of biases, which are float32.
BIAS_SLACK = 2**-16
MAX_PRODUCT = 1e30
# These define ``blocks_of``. The reaches that jobs have stored refer to those blocks.
MIN_BLOCK_TOKENS = 4096
MAX_BLOCKS = 256


def blocks_of(tokens: int) -> list[Range]:
    """Return the ranges of tokens whose norms are bounded together."""
    return Range(0, tokens).split(max(MIN_BLOCK_TOKENS, ceil_div(tokens, MAX_BLOCKS)))


class _Keys(NamedTuple):
    """The ``intervals`` that hold the visible pairs, and two numbers that widen the window of each (entry, head).

    A row finds the keys that it needs within ``spans`` tokens. The weights of the keys differ by at most ``spreads``.
    """

    intervals: Mask
    spans: np.ndarray
    spreads: np.ndarray


class WindowPass(FirstPass):
    """Bounds products by the norms of q and k.

    Its parameters are reaches: one, or one for each head, or one for each batch entry, head and block of rows.
    """

    def check_shapes(self) -> None:
        super().check_shapes()
        self._require_few_layers()
        # Try the best case: no padding, equal weights and values, and all norms 0.
        keys = _Keys(self.visibility.intervals, np.array(self.relevance.rank), np.zeros(()))
        if not self._with_equal_values._pays(keys, np.zeros((*self.queries.points.shape[:2], 1))):
            raise NoSkipping("the bias falls too slowly, or not on both sides, for a window that saves time")

    def _check_sample(self) -> None:
        of_queries, of_keys = self._norms(SAMPLE_POINTS)
        norms = np.nan_to_num(_product(of_queries, of_keys), posinf=0)  # special tokens widen only some windows
        if not self._pays(self._keys, norms):
            raise NoSkipping("by a sample of the norms of q and k, and by the keys' weights, the window is too wide")

    def describe(self) -> str:
        return "keys outside of a window, which a first pass proves"

    @property
    def _vector_bytes(self) -> int:
        return super()._vector_bytes + KEY_BYTES * self.keys.tokens * self.visibility.has_weights

    def _pays(self, keys: _Keys, norms: np.ndarray) -> bool:
        """Whether the windows for these products of ``norms`` would save enough pairs."""
        reaches = _shared_reaches(self._reaches(keys, norms))
        return self._saves(self._count(self._windows(keys.intervals, reaches)))

    def _decide(self) -> Verdict:
        """Find a window for each head. If a few large norms widen it, try a window for each block of rows."""
        query_norms, key_norms = self._norms(sys.maxsize)
        head_norms = _product(query_norms.max(axis=2, keepdims=True), key_norms.max(axis=2, keepdims=True))
        by_heads = self._verdict(_shared_reaches(self._reaches(self._keys, head_norms)))
        if _are_even(query_norms) and _are_even(key_norms):
            return by_heads
        # Only the keys within the window of the head can still matter to a block.
        block_norms = _product(query_norms, self._norms_seen(intervals_of(by_heads.live), key_norms))
        by_blocks = self._verdict(self._reaches(self._keys, block_norms).ravel().tolist())
        pays = self._count(by_blocks.live) < MAX_LIVE_SHARE * self._count(by_heads.live)
        return by_blocks if pays and self._is_usable(intervals_of(by_blocks.live)) else by_heads

    def _repeat(self, stored: Mapping[str, Any], findings_path: str) -> Verdict | None:
        batch, heads, rows, _ = self.queries.points.shape
        valid_lengths = 1, heads, batch * heads * len(blocks_of(rows))
        is_valid = stored.get("method") == WINDOW and len(stored["parameters"]) in valid_lengths
        return self._verdict(stored["parameters"]) if is_valid else None

    @lazy_attribute
    def _keys(self) -> _Keys:
        """The visible keys without padding. Batch entries or heads that cannot differ share one entry."""
        visibility = self.visibility
        batch, heads, _, _ = self.queries.points.shape
        shape = (batch if visibility.differs_by("batch") else 1, heads if visibility.differs_by("head") else 1)
        masks: list[list[Mask]] = [[] for _ in range(shape[0])]
        spans = np.zeros(shape)
        spreads = np.zeros(shape)
        for entry, head in np.ndindex(shape):
            keys: Unpadded = unpadded(visibility.key_weights((entry, head)), self.relevance.rank)
            masks[entry].append(visibility.intervals.of(entry, head) & keys.intervals)
            spans[entry, head] = keys.span
            spreads[entry, head] = keys.heaviest - keys.lightest + BIAS_SLACK * max(keys.heaviest, -keys.lightest)
        is_uniform = len({mask for row in masks for mask in row}) == 1
        return _Keys(masks[0][0] if is_uniform else head_masks(masks), spans, spreads)

    def _norms(self, tokens: int) -> tuple[np.ndarray, np.ndarray]:
        """Return bounds (batch, query heads, blocks) on the norms of the first ``tokens`` queries and keys.

        Hidden tokens do not count, whatever they hold. A block of only hidden tokens has the bound 0.
        """
        batch, heads, _, _ = self.queries.points.shape
        group = heads // self.keys.points.shape[1]
        is_same_side = list(self.keys.distinct) == list(self.queries.distinct)
        of_queries = []
        of_keys = []
        for entry, key_head in self.keys.heads:
            query_heads = [(entry, key_head * group + member) for member in range(group)]
            shown_keys = self.visibility.shown_to_any(query_heads)
            key_norms = self._largest_norms(self.keys, (entry, key_head), shown_keys, tokens)
            of_keys += [key_norms] * group
            for head in query_heads:
                shown = self._shown_queries(head)
                if is_same_side and _are_same(shown, shown_keys) and np.isfinite(key_norms).all():
                    of_queries.append(key_norms)  # the queries are the keys, so they need not be read again
                else:
                    of_queries.append(self._largest_norms(self.queries, head, shown, tokens))
        return np.reshape(of_queries, (batch, heads, -1)), np.reshape(of_keys, (batch, heads, -1))

    def _shown_queries(self, head: Head) -> Shown:
        """Return the queries that may see a key. Rows that see only padding count as hidden."""
        rows = self.visibility.extent(self._keys.intervals.of(*head)).rows
        return self.visibility.shown_queries(head)._replace(runs=rows)

    def _largest_norms(self, side: Side, head: Head, shown: Shown, tokens: int) -> np.ndarray:
        """Return a bound on the norms in each block of the first ``tokens``; inf if a shown token is special.

        A special token has a NaN, an infinity or a norm that may overflow. Only ``shown`` tokens count.
        """
        underflow = side.points.shape[3] * float(np.finfo(side.dtype).tiny)  # the most that a sum of squares can lose
        # A query with a NaN gets NaN from any key, and every window has a visible key. So it needs no wider window.
        ignores_nan = side is self.queries and self._rows_are_separate

        def largest(block: Range) -> float:
            bound = 0.0
            for some in block.split(max(1, self.resources.slice_bytes // side.point_bytes)):
                is_counted = shown.within(some)
                if not is_counted.any():
                    continue
                _, squared_norms, flags = side.read(head, some, self.resources)
                if ignores_nan:
                    is_counted &= (flags & HAS_NAN_POINT) == 0
                if (is_counted & ((flags & IS_SPECIAL) > 0)).any():
                    return math.inf
                bound = max(bound, math.sqrt(float(np.where(is_counted, squared_norms, 0).max()) + underflow))
            return bound

        return np.array(self.resources.map(largest, blocks_of(min(tokens, side.tokens))))

    def _norms_seen(self, mask: Mask, key_norms: np.ndarray) -> np.ndarray:
        """Return a bound (batch, heads, blocks) on the norms of the keys that each block of queries sees."""
        query_blocks = blocks_of(self.queries.tokens)
        all_keys = Range(0, self.keys.tokens)
        block_keys = len(blocks_of(self.keys.tokens)[0])

        @cache
        def runs_of_blocks(head_mask: Mask) -> list[tuple[Range, ...]]:
            return [head_mask.runs(block) for block in query_blocks]

        seen = np.zeros((*key_norms.shape[:2], len(query_blocks)))
        for head in self.queries.heads:
            for number, runs in enumerate(runs_of_blocks(mask.of(*head))):
                for run in runs:
                    keys = run & all_keys
                    if len(keys):
                        norms = key_norms[head][keys.start // block_keys : ceil_div(keys.stop, block_keys)]
                        seen[head][number] = max(seen[head][number], norms.max())
        return seen

    @np.errstate(all="ignore")
    def _reaches(self, keys: _Keys, norms: np.ndarray) -> np.ndarray:
        """Return how many tokens farther away than the nearest key of its interval a key can be, and still matter.

        ``norms`` (batch, heads, blocks) bound the norm of a query times that of a key. The result has the same shape.
        """
        score = cast(DotProduct, self.attention.score)
        bias = cast(DistanceBias, self.attention.bias)
        products = abs(score.scale) * PRODUCT_SLACK * norms
        cap = (score.softcap or np.inf) * PRODUCT_SLACK
        products = np.where(products < MAX_PRODUCT, np.minimum(products, cap), np.inf)
        # The most by which a distant key can outscore the nearest one, before the bias by distance is added.
        gains = 2 * products + keys.spreads[..., None]
        distances = np.full(norms.shape, np.inf)
        for head in range(norms.shape[1]):
            slope, slope_after, *table = bias.numbers[head % bias.heads].tolist()
            if slope == slope_after < 0:
                # On both sides of each layer, the weights are a geometric series.
                terms = min(self.keys.tokens, 2 * len(keys.intervals.layers) * (1 - 1 / slope))
                gaps = np.array([self._score_gap((entry, head), terms) for entry in range(len(norms))])[:, None]
                table_spread = max(table) - min(table) + BIAS_SLACK * max(map(abs, table)) + 1
                distances[:, head] = (gaps + table_spread + gains[:, head]) / -slope
        reaches = (distances + keys.spans[..., None]) * (1 + BIAS_SLACK)
        return np.where(reaches < self.keys.tokens, np.ceil(reaches), UNBOUNDED).astype(np.int64)

    def _verdict(self, reaches: Sequence[int]) -> Verdict:
        live = self.visibility.within(self._windows(self._keys.intervals, reaches))
        return Verdict(WINDOW, tuple(reaches), self.attention.mask, live)

    def _windows(self, intervals: Mask, reaches: Sequence[int]) -> Mask:
        """Hide the keys of the ``intervals`` that lie beyond ``reaches``.

        There is one reach in all, one for each head, or one for each batch entry, head and block of rows.
        """
        batch, heads, rows, _ = self.queries.points.shape
        bias = cast(DistanceBias, self.attention.bias)

        @cache
        def narrow(mask: Mask, block_reaches: tuple[int, ...]) -> Mask:
            if set(block_reaches) == {UNBOUNDED}:
                return mask
            layers = cast(Sequence[PiecewiseMask], mask.layers)
            return layered(
                _narrow_layer(layer, block_reaches, bias=bias, rows=rows, keys=self.keys.tokens) for layer in layers
            )

        # Batch entries and heads get masks of their own only if their reaches or their intervals may differ.
        grid = np.reshape(reaches, (batch, heads, -1) if len(reaches) > heads else (1, -1, 1))
        intervals_shape = (batch if intervals.by_batch else 1, heads if intervals.by_head else 1)
        mask_entries, mask_heads = np.broadcast_shapes(grid.shape[:2], intervals_shape)
        head_reaches = np.broadcast_to(grid, (mask_entries, mask_heads, grid.shape[2])).tolist()
        masks = [
            [narrow(intervals.of(entry, head), tuple(head_reaches[entry][head])) for head in range(mask_heads)]
            for entry in range(mask_entries)
        ]
        return head_masks(masks)


def _product(of_queries: np.ndarray, of_keys: np.ndarray) -> np.ndarray:
    """Multiply bounds on norms. The bound 0 means that there is no token, so 0 times inf is 0."""
    has_pairs = (of_queries > 0) & (of_keys > 0)
    with np.errstate(over="ignore"):
        return np.multiply(of_queries, of_keys, out=np.zeros(has_pairs.shape), where=has_pairs)


def _are_even(norms: np.ndarray) -> bool:
    """Whether the bounds of each head differ by at most a factor of 2, over all its blocks and batch entries."""
    smallest = norms.min(axis=(0, 2), where=norms > 0, initial=np.inf)
    return bool((norms.max(axis=(0, 2)) <= 2 * smallest).all())


def _are_same(queries: Shown, keys: Shown) -> bool:
    return queries.flags is None and keys.flags is None and np.array_equal(queries.runs, keys.runs)


def _shared_reaches(reaches: np.ndarray) -> tuple[int, ...]:
    """Reduce ``reaches`` (batch, heads, 1) to the largest of each head, or to a single one if that costs little."""
    head_reaches = np.where((reaches == UNBOUNDED).any(axis=0), UNBOUNDED, reaches.max(axis=0)).ravel().tolist()
    if set(head_reaches) == {UNBOUNDED}:
        return (UNBOUNDED,)
    if UNBOUNDED in head_reaches:
        return tuple(head_reaches)
    largest = max(head_reaches)
    saves_a_quarter = 4 * sum(head_reaches) < 3 * len(head_reaches) * largest
    return tuple(head_reaches) if saves_a_quarter else (largest,)


def _narrow_layer(
    layer: PiecewiseMask, reaches: Sequence[int], *, bias: DistanceBias, rows: int, keys: int
) -> PiecewiseMask:
    """Narrow a layer to a window around each row. There is one reach in all, or one for each block of rows.

    The window holds the distances (key - row) of the bias's table, from ``bias.first`` to ``bias.last``, and ``width``
    more on each side. If a row lies outside of its interval of keys, its window lies at the nearer end of the interval.
    ``tables`` describes the pieces; an empty one has the lower bound ``END``.
    """
    existing_keys = np.array([[-tables.END, 0, 0, keys, 0]]).T
    visible = tables.common(layer.table, existing_keys)
    pieces, low, low_slope, high, high_slope = visible

    # Cut the pieces where a block of rows begins, and where the rows pass a constant end of their interval.
    crossings = np.concatenate([(high - bias.first)[high_slope == 0], (low - bias.last)[low_slope == 0]])
    borders = np.array([block.start for block in blocks_of(rows)[1 : len(reaches)]], np.int64)
    starts = tables.distinct(pieces, borders, crossings[(crossings > 0) & (crossings < rows)])
    _, low, low_slope, high, high_slope = visible[:, pieces.searchsorted(starts, "right") - 1]

    # These distances are straight lines, so each is largest at the first or the last row of a piece.
    ends = np.stack([starts, np.append(starts[1:], rows) - 1]).clip(0, rows - 1)
    past_last_key = ends + bias.first - (high + high_slope * ends - 1)
    before_first_key = low + low_slope * ends - (ends + bias.last)
    distance = np.where(low == tables.END, 0, np.maximum(past_last_key, before_first_key).max(axis=0).clip(0))
    reach = np.take(reaches, borders.searchsorted(starts, "right"))
    width = np.where(reach == UNBOUNDED, keys, reach) + np.ceil(distance * BIAS_SLACK).astype(np.int64)

    # The window is a table of pieces, too: first row, lower bound and its slope, upper bound and its slope.
    is_past = (past_last_key[0] > 0) & (low != tables.END)
    is_before = (before_first_key[0] > 0) & (low != tables.END)
    window = np.stack([
        starts,
        np.where(is_past, high - 1, bias.first) - width,
        np.where(is_past, high_slope, 1),
        np.where(is_before, low, bias.last) + width + 1,
        np.where(is_before, low_slope, 1),
    ])  # fmt: skip
    return piecewise(tables.common(layer.table, tables.simplified(window)), layer.sizes[2:])
