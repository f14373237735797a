"""Products under a bias that falls with the distance of tokens, such as ALiBi: distant keys lie outside of a window."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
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
from ..system.lazy import lazy_attribute
from .errors import NoSkipping
from .first_pass import MAX_LIVE_SHARE, SAMPLE_POINTS, FirstPass
from .padding import KEY_BYTES, Unpadded, unpadded
from .reading import HAS_NAN_POINT, IS_SPECIAL, Head, Side
from .verdict import WINDOW, Verdict
from .visibility import Shown

# The reach of rows that skip nothing.
UNBOUNDED = -1
# Bounds of products grow by this factor, because a GPU rounds scaled queries to 16 bits. Biases are float32.
PRODUCT_SLACK, BIAS_SLACK = 1 + 2**-6, 2**-16
MAX_PRODUCT = 1e30
# Stored reaches refer to these blocks.
MIN_BLOCK_TOKENS, MAX_BLOCKS = 4096, 256


def blocks_of(tokens: int) -> list[Range]:
    """Return the ranges of tokens whose norms are bounded together."""
    return Range(0, tokens).split(max(MIN_BLOCK_TOKENS, -(-tokens // MAX_BLOCKS)))


class _Keys(NamedTuple):
    """The ``intervals`` that hold the visible pairs, and for each (batch entry, head) what widens its window.

    A row finds the keys that it needs within ``spans`` tokens, and their weights differ by at most ``spreads``.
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
        keys = _Keys(self.visibility.intervals, np.array(self.relevance.rank), np.zeros(()))
        if not self._pays(keys, np.zeros((*self.queries.points.shape[:2], 1))):
            raise NoSkipping("the bias falls too slowly, or not on both sides, for a window that saves time")

    def check_sample(self) -> None:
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
        return self._saves(self._count(self._windows(keys.intervals, _shared(self._reaches(keys, norms)))))

    def _decide(self) -> Verdict:
        """Bound each head, and then each block by the keys that are left to it, if a few large norms make that pay."""
        of_queries, of_keys = self._norms(sys.maxsize)
        largest = _product(of_queries.max(axis=2, keepdims=True), of_keys.max(axis=2, keepdims=True))
        of_heads = self._verdict(_shared(self._reaches(self._keys, largest)))
        if _are_even(of_queries) and _are_even(of_keys):
            return of_heads
        norms = _product(of_queries, self._norms_seen(intervals_of(of_heads.live), of_keys))
        of_blocks = self._verdict(self._reaches(self._keys, norms).ravel().tolist())
        pays = self._count(of_blocks.live) < MAX_LIVE_SHARE * self._count(of_heads.live)
        return of_blocks if pays and self._is_usable(intervals_of(of_blocks.live)) else of_heads

    def _repeat(self, stored: Mapping[str, Any], findings_path: str) -> Verdict | None:
        batch, heads, rows, _ = self.queries.points.shape
        counts = 1, heads, batch * heads * len(blocks_of(rows))
        is_valid = stored.get("method") == WINDOW and len(stored["parameters"]) in counts
        return self._verdict(stored["parameters"]) if is_valid else None

    @lazy_attribute
    def _keys(self) -> _Keys:
        visibility = self.visibility
        batch, heads, _, _ = self.queries.points.shape
        shape = batch if visibility.differs_by("batch") else 1, heads if visibility.differs_by("head") else 1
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

        Hidden tokens do not count, whatever they hold. A block of nothing else has the bound 0.
        """
        batch, heads, _, _ = self.queries.points.shape
        group = heads // self.keys.points.shape[1]
        is_same_side = list(self.keys.distinct) == list(self.queries.distinct)
        of_queries, of_keys = [], []
        for entry, key_head in self.keys.heads:
            query_heads = [(entry, key_head * group + member) for member in range(group)]
            shown_keys = self._shown_to_any(query_heads)
            key_norms = self._largest_norms(self.keys, (entry, key_head), shown_keys, tokens)
            of_keys += [key_norms] * group
            for head in query_heads:
                shown = self._shown_queries(head)
                if is_same_side and _are_same(shown, shown_keys) and np.isfinite(key_norms).all():
                    of_queries.append(key_norms)
                else:
                    of_queries.append(self._largest_norms(self.queries, head, shown, tokens))
        return np.reshape(of_queries, (batch, heads, -1)), np.reshape(of_keys, (batch, heads, -1))

    def _shown_queries(self, head: Head) -> Shown:
        """Rows that see only padding are hidden, too."""
        rows = self.visibility.extent(self._keys.intervals.of(*head)).rows
        return self.visibility.shown_queries(head)._replace(runs=rows)

    def _shown_to_any(self, heads: Sequence[Head]) -> Shown:
        """Return at least the keys that any of the ``heads`` sees."""
        runs, flags = self.visibility.shown_keys(heads[0])
        for head in heads[1:] if self.visibility.differs_by("head") else ():
            more = self.visibility.shown_keys(head)
            runs = tables.bridged(np.sort(np.concatenate([runs, more.runs]), axis=0), 0)
            if flags is not None and more.flags is not None:
                flags |= more.flags
        return Shown(runs, flags)

    def _largest_norms(self, side: Side, head: Head, shown: Shown, tokens: int) -> np.ndarray:
        """Return a bound for each block of the first ``tokens``; inf where one is special."""
        underflow = side.points.shape[3] * float(np.finfo(side.dtype).tiny)
        # Such a query gets NaN from any key, and every window has a visible one.
        ignores_nan = side is self.queries and self._rows_are_separate

        def largest(block: Range) -> float:
            bound = 0.0
            for some in block.split(max(1, self.resources.slice_bytes // side.point_bytes)):
                counts = shown.within(some)
                if not counts.any():
                    continue
                _, norms, flags = side.read(head, some, self.resources)
                if ignores_nan:
                    counts &= flags & HAS_NAN_POINT == 0
                if (counts & (flags & IS_SPECIAL > 0)).any():
                    return math.inf
                bound = max(bound, math.sqrt(float(np.where(counts, norms, 0).max()) + underflow))
            return bound

        return np.array(self.resources.map(largest, blocks_of(min(tokens, side.tokens))))

    def _norms_seen(self, mask: Mask, of_keys: np.ndarray) -> np.ndarray:
        """Return bounds (batch, heads, blocks) on the norms of the keys that queries see."""
        blocks = blocks_of(self.queries.tokens)
        keys = Range(0, self.keys.tokens)
        size = len(blocks_of(keys.stop)[0])
        seen = np.zeros((*of_keys.shape[:2], len(blocks)))
        runs_of: Callable[[Mask], list[tuple[Range, ...]]] = cache(lambda mask: list(map(mask.runs, blocks)))
        for head in self.queries.heads:
            for number, runs in enumerate(runs_of(mask.of(*head))):
                for run in filter(len, (run & keys for run in runs)):
                    norms = of_keys[head][run.start // size : -(-run.stop // size)]
                    seen[head][number] = max(seen[head][number], norms.max())
        return seen

    @np.errstate(all="ignore")
    def _reaches(self, keys: _Keys, norms: np.ndarray) -> np.ndarray:
        """Return by how many tokens a key that matters can be farther away than the nearest in its interval.

        ``norms`` (batch, heads, blocks) are those of a query times those of a key.
        """
        score, bias = cast(DotProduct, self.attention.score), cast(DistanceBias, self.attention.bias)
        products, cap = abs(score.scale) * PRODUCT_SLACK * norms, (score.softcap or np.inf) * PRODUCT_SLACK
        products = np.where(products < MAX_PRODUCT, np.minimum(products, cap), np.inf)
        distances = np.full(norms.shape, np.inf)
        gains = 2 * products + keys.spreads[..., None]
        for head in range(norms.shape[1]):
            before, after, *table = bias.numbers[head % bias.heads].tolist()
            if before == after < 0:
                # On both sides of each layer, the weights are a geometric series.
                terms = min(self.keys.tokens, 2 * len(keys.intervals.layers) * (1 - 1 / before))
                gap = self.relevance.score_gap(self.keys.dtype, terms)
                spread = max(table) - min(table) + BIAS_SLACK * max(map(abs, table)) + 1
                distances[:, head] = (gap + spread + gains[:, head]) / -before
        reaches = (distances + keys.spans[..., None]) * (1 + BIAS_SLACK)
        return np.where(reaches < self.keys.tokens, np.ceil(reaches), UNBOUNDED).astype(np.int64)

    def _verdict(self, reaches: Sequence[int]) -> Verdict:
        live = self.visibility.within(self._windows(self._keys.intervals, reaches))
        return Verdict(WINDOW, tuple(reaches), self.attention.mask, live)

    def _windows(self, intervals: Mask, reaches: Sequence[int]) -> Mask:
        """Hide the keys of the ``intervals`` that lie beyond ``reaches``."""
        batch, heads, rows, _ = self.queries.points.shape
        narrow = partial(_layer, bias=cast(DistanceBias, self.attention.bias), rows=rows, keys=self.keys.tokens)

        @cache
        def narrowed(mask: Mask, of_blocks: tuple[int, ...]) -> Mask:
            if set(of_blocks) == {UNBOUNDED}:
                return mask
            return layered(narrow(cast(PiecewiseMask, layer), of_blocks) for layer in mask.layers)

        grid = np.reshape(reaches, (batch, heads, -1) if len(reaches) > heads else (1, -1, 1))
        shape = np.broadcast_shapes(
            grid.shape[:2], (batch if intervals.by_batch else 1, heads if intervals.by_head else 1)
        )
        of_heads = np.broadcast_to(grid, (*shape, grid.shape[2])).tolist()
        return head_masks(
            [[narrowed(intervals.of(b, h), tuple(of_heads[b][h])) for h in range(shape[1])] for b in range(shape[0])]
        )


def _product(of_queries: np.ndarray, of_keys: np.ndarray) -> np.ndarray:
    """Multiply bounds on norms. The bound 0 means that there is no token, so it is stronger than inf."""
    has_pairs = (of_queries > 0) & (of_keys > 0)
    with np.errstate(over="ignore"):
        return np.multiply(of_queries, of_keys, out=np.zeros(has_pairs.shape), where=has_pairs)


def _are_even(norms: np.ndarray) -> bool:
    """Whether the bounds of all blocks of a head are alike, in all batch entries."""
    smallest = norms.min(axis=(0, 2), where=norms > 0, initial=np.inf)
    return bool((norms.max(axis=(0, 2)) <= 2 * smallest).all())


def _are_same(queries: Shown, keys: Shown) -> bool:
    return queries.flags is None and keys.flags is None and np.array_equal(queries.runs, keys.runs)


def _shared(reaches: np.ndarray) -> tuple[int, ...]:
    """Return the largest of the ``reaches`` (batch, heads, 1) of each head, or one for all unless they gain by it."""
    of_heads = np.where((reaches == UNBOUNDED).any(axis=0), UNBOUNDED, reaches.max(axis=0)).ravel().tolist()
    if UNBOUNDED in of_heads:
        return tuple(of_heads) if set(of_heads) != {UNBOUNDED} else (UNBOUNDED,)
    return tuple(of_heads) if 4 * sum(of_heads) < 3 * len(of_heads) * max(of_heads) else (max(of_heads),)


def _layer(layer: PiecewiseMask, reaches: Sequence[int], *, bias: DistanceBias, rows: int, keys: int) -> PiecewiseMask:
    """Narrow a layer to a window around each row. For a row outside of its interval, that lies at the nearer end."""
    visible = tables.common(layer.table, np.array([[-tables.END, 0, 0, keys, 0]]).T)
    pieces, low, low_slope, high, high_slope = visible
    passed_ends = np.concatenate([(high - bias.first)[high_slope == 0], (low - bias.last)[low_slope == 0]])
    borders = np.array([block.start for block in blocks_of(rows)[1 : len(reaches)]], np.int64)
    starts = tables.distinct(pieces, borders, passed_ends[(passed_ends > 0) & (passed_ends < rows)])
    _, low, low_slope, high, high_slope = visible[:, pieces.searchsorted(starts, "right") - 1]

    # These distances are straight lines, so each is largest at the first or the last row of a piece.
    ends = np.stack([starts, np.append(starts[1:], rows) - 1]).clip(0, rows - 1)
    past_last_key = ends + bias.first - (high + high_slope * ends - 1)
    before_first_key = low + low_slope * ends - (ends + bias.last)
    distance = np.where(low == tables.END, 0, np.maximum(past_last_key, before_first_key).max(axis=0).clip(0))
    reach = np.take(reaches, borders.searchsorted(starts, "right"))
    width = np.where(reach == UNBOUNDED, keys, reach) + np.ceil(distance * BIAS_SLACK).astype(np.int64)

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
