"""Products under a bias that falls with the distance of tokens, such as ALiBi: distant keys lie outside of a window."""

from __future__ import annotations

import math
import sys
from collections.abc import Sequence
from functools import cache, partial
from itertools import product
from typing import cast

import numpy as np

from ..scoring.masking import tables
from ..scoring.masking.base import Mask
from ..scoring.masking.head_masks import head_masks
from ..scoring.masking.intervals import PiecewiseMask, layered, piecewise
from ..scoring.ranges import Range
from ..scoring.scores.bias import DistanceBias
from ..scoring.scores.score import DotProduct
from .first_pass import MAX_LIVE_SHARE, SAMPLE_POINTS, FirstPass
from .reading import Resources, Side
from .verdict import WINDOW, Verdict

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


class WindowPass(FirstPass):
    """Bounds products by the norms of q and k. Its parameters are reaches: one, or one for each head or its blocks."""

    def may_pay(self) -> bool:
        return super().may_pay() and self._pays(np.zeros((self.queries.points.shape[1], 1)))

    def sample_pays(self) -> bool:
        return self._pays(np.multiply(*self._norms(SAMPLE_POINTS)))

    def describe(self) -> str:
        return "keys outside of a window, which a first pass proves"

    def _pays(self, norms: np.ndarray) -> bool:
        return self._saves(self._count(self._windowed(_shared(self._reaches(norms))).live))

    def _decide(self) -> Verdict:
        """Bound each head, and then each block by the keys that are left to it, if a few large norms make that pay."""
        of_queries, of_keys = self._norms(sys.maxsize)
        of_heads = self._windowed(_shared(self._reaches((of_queries.max(axis=1) * of_keys.max(axis=1))[:, None])))
        if all((norms.max(axis=1) <= 2 * norms.min(axis=1)).all() for norms in (of_queries, of_keys)):
            return of_heads
        of_blocks = self._windowed(self._reaches(of_queries * self._norms_seen(of_heads.live, of_keys)))
        pays = self._count(of_blocks.live) < MAX_LIVE_SHARE * self._count(of_heads.live)
        return of_blocks if pays and self._is_usable(of_blocks.live) else of_heads

    def _repeat(self, method: object, parameters: list[int]) -> Verdict | None:
        heads, blocks = self.queries.points.shape[1], len(blocks_of(self.queries.tokens))
        is_valid = method == WINDOW and len(parameters) in (1, heads, heads * blocks)
        return self._windowed(parameters) if is_valid else None

    def _norms(self, tokens: int) -> tuple[np.ndarray, np.ndarray]:
        """Return bounds (query heads, blocks) on the norms of the first ``tokens`` queries and keys."""
        of_keys = of_queries = _largest_norms(self.queries, self._resources, tokens)
        if list(self.keys.distinct) != list(self.queries.distinct):
            of_keys = _largest_norms(self.keys, self._resources, tokens)
        return of_queries, of_keys.repeat(len(of_queries) // len(of_keys), axis=0)

    def _norms_seen(self, mask: Mask, of_keys: np.ndarray) -> np.ndarray:
        """Return bounds (heads, blocks) on the norms of the keys that queries see."""
        (batch, heads, rows, _), keys = self.queries.points.shape, Range(0, self.keys.tokens)
        seen, size = np.full((heads, len(blocks_of(rows))), of_keys.min()), len(blocks_of(keys.stop)[0])
        for b, h, (i, block) in product(range(batch if mask.by_batch else 1), range(heads), enumerate(blocks_of(rows))):
            for run in filter(len, (run & keys for run in mask.of(b, h).runs(block))):
                seen[h, i] = max(seen[h, i], of_keys[h, run.start // size : -(-run.stop // size)].max())
        return seen

    @np.errstate(all="ignore")
    def _reaches(self, norms: np.ndarray) -> list[int]:
        """Return by how many tokens a key that matters can be farther away than the nearest visible one.

        ``norms`` (heads, blocks) are those of a query times those of a key.
        """
        score, bias = cast(DotProduct, self.attention.score), cast(DistanceBias, self.attention.bias)
        products, cap = abs(score.scale) * PRODUCT_SLACK * norms, (score.softcap or np.inf) * PRODUCT_SLACK
        reaches, keys = np.full(norms.shape, np.inf), self.keys.tokens
        for head, own in enumerate(np.where(products < MAX_PRODUCT, np.minimum(products, cap), np.inf)):
            before, after, *table = bias.numbers[head % bias.heads].tolist()
            if before == after < 0:
                # On both sides of each layer, the weights are a geometric series.
                terms = min(keys, 2 * len(self.attention.mask.layers) * (1 - 1 / before))
                gap = self.relevance.score_gap(self.keys.dtype, terms)
                spread = max(table) - min(table) + BIAS_SLACK * max(map(abs, table)) + 1
                reaches[head] = ((gap + spread + 2 * own) / -before + self.relevance.rank) * (1 + BIAS_SLACK)
        return np.where(reaches < keys, np.ceil(reaches), UNBOUNDED).astype(np.int64).ravel().tolist()

    def _windowed(self, reaches: Sequence[int]) -> Verdict:
        """Hide the keys beyond ``reaches``."""
        mask, bias = self.attention.mask, cast(DistanceBias, self.attention.bias)
        (batch, heads, rows, _), keys = self.queries.points.shape, self.keys.tokens

        @cache
        def narrowed(own: Mask, reach: tuple[int, ...]) -> Mask:
            layers = cast(Sequence[PiecewiseMask], own.layers)
            return own if reach == (UNBOUNDED,) else layered(_layer(one, bias, reach, rows, keys) for one in layers)

        of_heads = list(map(tuple, np.reshape(reaches, (min(heads, len(reaches)), -1)).tolist()))
        batches, own = range(batch if mask.by_batch else 1), range(heads if mask.by_head else len(of_heads))
        live = head_masks([[narrowed(mask.of(b, h), of_heads[h % len(of_heads)]) for h in own] for b in batches])
        return Verdict(WINDOW, tuple(reaches), mask, live)


def _largest_norms(side: Side, resources: Resources, tokens: int) -> np.ndarray:
    """Return bounds (heads, blocks) on the norms of the first ``tokens``; inf where one is special."""

    def largest(head: tuple[int, int], block: Range) -> float:
        reads = (side.read(head, some) for some in block.split(resources.slice_bytes // side.token_bytes or 1))
        return max(math.inf if special.any() else float(norms.max()) for _, norms, special in reads)

    (batch, heads, _, dim), blocks = side.points.shape, blocks_of(min(tokens, side.tokens))
    squares = [[resources.map(partial(largest, (b, h)), blocks) for h in range(heads)] for b in range(batch)]
    return np.sqrt(np.max(squares, axis=0) + dim * float(np.finfo(side.dtype).tiny))


def _shared(reaches: Sequence[int]) -> tuple[int, ...]:
    """Return the ``reaches`` of the heads, or one for all unless they gain by masks of their own."""
    if UNBOUNDED in reaches:
        return tuple(reaches) if set(reaches) != {UNBOUNDED} else (UNBOUNDED,)
    return tuple(reaches) if 4 * sum(reaches) < 3 * len(reaches) * max(reaches) else (max(reaches),)


def _layer(layer: PiecewiseMask, bias: DistanceBias, reaches: Sequence[int], rows: int, keys: int) -> PiecewiseMask:
    """Narrow each piece of a layer. Its window is wider by the distance at which the mask begins to show keys."""
    visible = tables.common(layer.table, np.array([[-tables.END, 0, 0, keys, 0]]).T)
    starts, low, low_slope, high, high_slope = visible
    ends = np.stack([starts, np.append(starts[1:], rows) - 1]).clip(0, rows - 1)
    # The distance is convex in the row, so it is largest at an end of the piece.
    distance = np.maximum(
        low + low_slope * ends - (ends + bias.last), ends + bias.first - (high + high_slope * ends - 1)
    )
    distance = np.where(low == tables.END, 0, distance.max(axis=0).clip(0))
    distance += np.ceil(distance * BIAS_SLACK).astype(np.int64)
    borders = np.array([block.start for block in blocks_of(rows)[1 : len(reaches)]], np.int64)
    cuts = tables.distinct(starts, borders)
    reach = np.take(reaches, borders.searchsorted(cuts, "right"))
    width = np.where(reach == UNBOUNDED, keys, reach) + distance[starts.searchsorted(cuts, "right") - 1]
    ones = np.ones_like(cuts)
    window = tables.simplified(np.stack([cuts, bias.first - width, ones, bias.last + width + 1, ones]))
    return piecewise(tables.common(layer.table, window), layer.sizes[2:])
