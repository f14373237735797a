"""The first pass for products under a bias that falls with the distance of tokens, such as ALiBi.

Only the keys in a window matter. They lie at most *reach* tokens farther from the query than its nearest visible key.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any, NamedTuple, cast

import numpy as np

from ..scoring.masking.base import Mask
from ..scoring.masking.condition import intervals_of
from ..scoring.masking.head_masks import head_masks
from ..scoring.masking.intervals import PiecewiseMask, layered
from ..scoring.ranges import Range
from ..scoring.scores.bias import DistanceBias
from ..scoring.scores.score import DotProduct
from ..system.arithmetic import ceil_div
from ..system.caches import lazy_attribute
from .errors import NoSkipping
from .first_pass import MAX_LIVE_SHARE, SAMPLE_POINTS, FirstPass
from .inputs.padding import KEY_BYTES, unpadded
from .inputs.reading import HAS_NAN_POINT, IS_SPECIAL, Head, Side
from .inputs.visibility import Shown
from .verdict import WINDOW, Verdict
from .window_masks import BIAS_SLACK, UNBOUNDED, narrow_layer

# Bounds of products grow by this factor, because a GPU rounds scaled queries to 16 bits, and bfloat16 errs by 2^-8.
PRODUCT_SLACK = 1 + 2**-6
# Larger products count as unbounded. That leaves a wide margin below 3e38, where a kernel overflows in float32.
MAX_PRODUCT = 1e30
# The margin for the rounding of scores and of their bounds, in units of a score.
SCORE_MARGIN = 1
# Blocks whose norms differ by at most this factor would get similar windows, so they share one.
EVEN_NORM_RATIO = 2
# Heads get a reach of their own only if their mean is below this share of the largest: one mask for all is faster.
MAX_OWN_REACH_SHARE = 0.75
# Each block of rows adds pieces to the mask and a reach to the record of a job, so blocks are long and few. These two
# must not change: the reaches that jobs have stored refer to those blocks.
MIN_BLOCK_TOKENS = 4096
MAX_BLOCKS = 256


def blocks_of(tokens: int) -> list[Range]:
    """Return the ranges of tokens whose norms are bounded together."""
    return Range(0, tokens).split(_block_tokens(tokens))


def _block_tokens(tokens: int) -> int:
    return max(MIN_BLOCK_TOKENS, ceil_div(tokens, MAX_BLOCKS))


class _Keys(NamedTuple):
    """The ``intervals`` that hold the visible pairs, and two numbers that widen the window of each (entry, head).

    Any ``spans`` consecutive keys include as many visible keys as a row needs. The weights of the keys differ by at
    most ``spreads``.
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
        self.require_few_layers()
        # Try the best case: no padding, equal weights and values, and all norms 0.
        keys = _Keys(self.visibility.intervals, spans=np.array(self.relevance.rank), spreads=np.zeros(()))
        batch, heads, _, _ = self.queries.points.shape
        norms = np.zeros((batch, heads, 1))
        if not self.with_equal_values._pays(keys, norms):
            raise NoSkipping("the bias falls too slowly, or not on both sides, for a window that saves time")

    def seems_sparse(self) -> bool:
        query_norms, key_norms = self._norms(SAMPLE_POINTS)
        norms = np.nan_to_num(_product(query_norms, key_norms), posinf=0)  # special tokens widen only some windows
        return self._pays(self._keys, norms)

    def _check_sample(self) -> None:
        if not self.seems_sparse():
            raise NoSkipping("by a sample of the norms of q and k, and by the keys' weights, the window is too wide")

    def describe(self) -> str:
        return "keys outside of a window, which a first pass proves"

    @property
    def _vector_bytes(self) -> int:
        unpadding_bytes = KEY_BYTES * self.keys.tokens if self.visibility.has_weights else 0
        return self.visibility.size_bytes + unpadding_bytes

    def _pays(self, keys: _Keys, norms: np.ndarray) -> bool:
        """Whether the windows for these products of ``norms`` would save enough pairs."""
        reaches = _shared_reaches(self._reaches(keys, norms))
        live_pairs = self._count(self._windows(keys.intervals, reaches))
        return self.saves(live_pairs)

    def _decide(self) -> Verdict:
        """Find a window for each head. If a few large norms widen it, try a window for each block of rows."""
        query_norms, key_norms = self._norms(sys.maxsize)  # of all tokens
        by_heads = self._verdict_by_heads(query_norms, key_norms)
        if _are_even(query_norms) and _are_even(key_norms):
            return by_heads
        by_blocks = self._verdict_by_blocks(query_norms, key_norms, by_heads)
        # A window of constant width is faster for each pair, so the blocks must save many.
        saves_enough = self._count(by_blocks.live) < MAX_LIVE_SHARE * self._count(by_heads.live)
        if saves_enough and self.is_usable(intervals_of(by_blocks.live)):
            return by_blocks
        return by_heads

    def _verdict_by_heads(self, query_norms: np.ndarray, key_norms: np.ndarray) -> Verdict:
        """Return the windows for the largest norms of each head."""
        norms = _product(query_norms.max(axis=2, keepdims=True), key_norms.max(axis=2, keepdims=True))
        reaches = self._reaches(self._keys, norms)
        return self._verdict(_shared_reaches(reaches))

    def _verdict_by_blocks(self, query_norms: np.ndarray, key_norms: np.ndarray, by_heads: Verdict) -> Verdict:
        """Return a window for each block of rows. Only the keys that ``by_heads`` has left can still matter."""
        seen_norms = self._norms_seen(intervals_of(by_heads.live), key_norms)
        reaches = self._reaches(self._keys, _product(query_norms, seen_norms))
        return self._verdict(reaches.ravel().tolist())

    def _repeat(self, stored: Mapping[str, Any], findings_path: str) -> Verdict | None:
        batch, heads, rows, _ = self.queries.points.shape
        valid_lengths = 1, heads, batch * heads * len(blocks_of(rows))  # the three forms of the reaches
        is_valid = stored.get("method") == WINDOW and len(stored["parameters"]) in valid_lengths
        return self._verdict(stored["parameters"]) if is_valid else None

    @lazy_attribute
    def _keys(self) -> _Keys:
        """The visible keys without padding. Batch entries or heads that cannot differ share one entry."""
        visibility = self.visibility
        batch, heads, _, _ = self.queries.points.shape
        mask_entries = batch if visibility.differs_by("batch") else 1
        mask_heads = heads if visibility.differs_by("head") else 1
        masks: list[list[Mask]] = [[] for _ in range(mask_entries)]
        spans = np.zeros((mask_entries, mask_heads))
        spreads = np.zeros((mask_entries, mask_heads))
        for entry, head in np.ndindex(mask_entries, mask_heads):
            keys = unpadded(visibility.key_weights((entry, head)), self.relevance.rank)
            masks[entry].append(visibility.intervals.of(entry, head) & keys.intervals)
            spans[entry, head] = keys.span
            rounding = BIAS_SLACK * max(keys.heaviest, -keys.lightest)
            spreads[entry, head] = keys.heaviest - keys.lightest + rounding
        distinct_masks = {mask for row in masks for mask in row}
        intervals = masks[0][0] if len(distinct_masks) == 1 else head_masks(masks)
        return _Keys(intervals, spans, spreads)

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
                is_special = (flags & IS_SPECIAL) > 0
                if (is_counted & is_special).any():
                    return math.inf
                largest_square = float(np.where(is_counted, squared_norms, 0).max())
                bound = max(bound, math.sqrt(largest_square + underflow))
            return bound

        return np.array(self.resources.map(largest, blocks_of(min(tokens, side.tokens))))

    def _norms_seen(self, mask: Mask, key_norms: np.ndarray) -> np.ndarray:
        """Return a bound (batch, heads, blocks) on the norms of the keys that each block of queries sees."""
        query_blocks = blocks_of(self.queries.tokens)

        @cache
        def key_blocks_seen(head_mask: Mask) -> list[np.ndarray]:
            return [_touched_blocks(head_mask.runs(block), self.keys.tokens) for block in query_blocks]

        batch, heads, _ = key_norms.shape
        seen_norms = np.zeros((batch, heads, len(query_blocks)))
        for head in self.queries.heads:
            for number, is_seen in enumerate(key_blocks_seen(mask.of(*head))):
                seen_norms[head][number] = key_norms[head].max(where=is_seen, initial=0)
        return seen_norms

    @np.errstate(all="ignore")
    def _reaches(self, keys: _Keys, norms: np.ndarray) -> np.ndarray:
        """Return how many tokens farther away than the nearest key of its interval a key can be, and still matter.

        ``norms`` (batch, heads, blocks) bound the norm of a query times that of a key. The result has the same shape.
        """
        # The most by which a distant key can outscore the nearest one, before the bias by distance is added. The
        # product of one may be at its upper bound, and that of the other at its lower bound.
        gains = 2 * self._largest_products(norms) + keys.spreads[..., None]
        distances = np.empty(norms.shape)
        for head in range(norms.shape[1]):
            distances[:, head] = self._distances(head, gains[:, head], len(keys.intervals.layers))
        reaches = (distances + keys.spans[..., None]) * (1 + BIAS_SLACK)
        return np.where(reaches < self.keys.tokens, np.ceil(reaches), UNBOUNDED).astype(np.int64)

    def _largest_products(self, norms: np.ndarray) -> np.ndarray:
        """Return bounds on the magnitudes of the scaled and capped products; inf where a kernel may overflow."""
        score = cast(DotProduct, self.attention.score)
        products = abs(score.scale) * PRODUCT_SLACK * norms
        cap = (score.softcap or np.inf) * PRODUCT_SLACK
        return np.where(products < MAX_PRODUCT, np.minimum(products, cap), np.inf)

    def _distances(self, head: int, gains: np.ndarray, layers: int) -> np.ndarray:
        """Return the tokens over which the bias of a ``head`` falls by the gap and the ``gains`` (batch, blocks).

        They are infinite unless it falls at the same rate on both sides.
        """
        bias = cast(DistanceBias, self.attention.bias)
        slope, slope_after = bias.slopes[head % bias.heads].tolist()
        if not slope == slope_after < 0:
            return np.full(gains.shape, np.inf)
        # On each side of each layer, the weights left out are a geometric series with the ratio exp(slope).
        series_sum = 1 - 1 / slope  # a bound, in units of its first term
        terms = min(self.keys.tokens, 2 * layers * series_sum)
        gaps = np.array([self.score_gap((entry, head), terms) for entry in range(len(gains))])
        # Within its table, the bias may rise and fall.
        table = bias.table[head % bias.heads].tolist()
        table_spread = max(table) - min(table) + BIAS_SLACK * max(map(abs, table)) + SCORE_MARGIN
        return (gaps[:, None] + table_spread + gains) / -slope

    def _verdict(self, reaches: Sequence[int]) -> Verdict:
        live = self.visibility.within(self._windows(self._keys.intervals, reaches))
        return Verdict(WINDOW, tuple(reaches), self.attention.mask, live)

    def _windows(self, intervals: Mask, reaches: Sequence[int]) -> Mask:
        """Hide the keys of the ``intervals`` that lie beyond ``reaches``.

        There is one reach in all, one for each head, or one for each batch entry, head and block of rows.
        """
        batch, heads, _, _ = self.queries.points.shape
        is_by_blocks = len(reaches) > heads
        by_head = np.reshape(reaches, (batch, heads, -1) if is_by_blocks else (1, -1, 1))
        reach_entries, reach_heads, blocks = by_head.shape

        # Batch entries and heads get masks of their own only if their reaches or their intervals may differ.
        mask_entries = batch if intervals.by_batch else reach_entries
        mask_heads = heads if intervals.by_head else reach_heads
        by_head = np.broadcast_to(by_head, (mask_entries, mask_heads, blocks))

        narrow = cache(self._narrow)  # many heads have the same intervals and reaches
        masks: list[list[Mask]] = [[] for _ in range(mask_entries)]
        for entry, head in np.ndindex(mask_entries, mask_heads):
            head_reaches = tuple(by_head[entry, head].tolist())
            masks[entry].append(narrow(intervals.of(entry, head), head_reaches))
        return head_masks(masks)

    def _narrow(self, mask: Mask, reaches: tuple[int, ...]) -> Mask:
        """Narrow the ``mask`` of one head. There is one reach in all, or one for each block of rows."""
        if set(reaches) == {UNBOUNDED}:
            return mask
        rows = self.queries.tokens
        later_blocks = blocks_of(rows)[1 : len(reaches)]
        borders = np.array([block.start for block in later_blocks], np.int64)
        bias = cast(DistanceBias, self.attention.bias)
        layers = cast(Sequence[PiecewiseMask], mask.layers)
        return layered(narrow_layer(layer, reaches, borders, bias, rows, self.keys.tokens) for layer in layers)


def _touched_blocks(runs: Sequence[Range], tokens: int) -> np.ndarray:
    """Return for each of the ``blocks_of(tokens)`` whether it overlaps any of the ``runs``."""
    block_tokens = _block_tokens(tokens)
    is_touched = np.zeros(ceil_div(tokens, block_tokens), bool)
    for run in runs:
        existing = run & Range(0, tokens)
        if len(existing):
            is_touched[existing.start // block_tokens : ceil_div(existing.stop, block_tokens)] = True
    return is_touched


def _product(of_queries: np.ndarray, of_keys: np.ndarray) -> np.ndarray:
    """Multiply bounds on norms. The bound 0 means that there is no token, so 0 times inf is 0."""
    has_pairs = (of_queries > 0) & (of_keys > 0)
    with np.errstate(over="ignore"):
        return np.multiply(of_queries, of_keys, out=np.zeros(has_pairs.shape), where=has_pairs)


def _are_even(norms: np.ndarray) -> bool:
    """Whether the bounds of each head differ by at most ``EVEN_NORM_RATIO``, over all its blocks and batch entries."""
    smallest = norms.min(axis=(0, 2), where=norms > 0, initial=np.inf)
    largest = norms.max(axis=(0, 2))
    return bool((largest <= EVEN_NORM_RATIO * smallest).all())


def _are_same(queries: Shown, keys: Shown) -> bool:
    """Whether both show the same tokens. Flags are not compared, so tokens with flags count as different."""
    return queries.flags is None and keys.flags is None and np.array_equal(queries.runs, keys.runs)


def _shared_reaches(reaches: np.ndarray) -> tuple[int, ...]:
    """Reduce ``reaches`` (batch, heads, 1) to the largest of each head, or to a single one if that costs little."""
    is_unbounded = (reaches == UNBOUNDED).any(axis=0)
    head_reaches = np.where(is_unbounded, UNBOUNDED, reaches.max(axis=0)).ravel().tolist()
    if set(head_reaches) == {UNBOUNDED}:
        return (UNBOUNDED,)
    if UNBOUNDED in head_reaches:
        return tuple(head_reaches)
    largest = max(head_reaches)
    if sum(head_reaches) < MAX_OWN_REACH_SHARE * len(head_reaches) * largest:
        return tuple(head_reaches)
    return (largest,)
