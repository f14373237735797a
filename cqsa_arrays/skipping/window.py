"""Products under a bias that falls with the distance of tokens, such as ALiBi: distant keys lie outside of a window."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import cache, partial
from itertools import product
from typing import cast

import numpy as np

from ..scoring.attention import Attention
from ..scoring.masking import tables
from ..scoring.masking.base import Mask
from ..scoring.masking.head_masks import head_masks
from ..scoring.masking.intervals import PiecewiseMask, layered, piecewise
from ..scoring.ranges import Range
from ..scoring.scores.bias import DistanceBias
from ..scoring.scores.score import DotProduct
from .reading import Resources, Side
from .verdict import Relevance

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


def largest_norms(side: Side, resources: Resources, tokens: int) -> np.ndarray:
    """Return bounds (heads, blocks) on the norms of the first ``tokens``; inf where one is special."""

    def largest(head: tuple[int, int], block: Range) -> float:
        reads = (side.read(head, some) for some in block.split(resources.slice_bytes // side.token_bytes or 1))
        return max(math.inf if special.any() else float(norms.max()) for _, norms, special in reads)

    (batch, heads, _, dim), blocks = side.points.shape, blocks_of(min(tokens, side.tokens))
    squares = [[resources.map(partial(largest, (b, h)), blocks) for h in range(heads)] for b in range(batch)]
    return np.sqrt(np.max(squares, axis=0) + dim * float(np.finfo(side.dtype).tiny))


def norms_seen(mask: Mask, of_keys: np.ndarray, shape: tuple[int, int, int], keys: int) -> np.ndarray:
    """Return bounds (heads, blocks) on the norms of the keys that queries of ``shape`` see."""
    (batch, heads, rows), size = shape, len(blocks_of(keys)[0])
    seen = np.full((heads, len(blocks_of(rows))), of_keys.min())
    for b, h, (i, block) in product(range(batch if mask.by_batch else 1), range(heads), enumerate(blocks_of(rows))):
        for run in filter(len, (run & Range(0, keys) for run in mask.of(b, h).runs(block))):
            seen[h, i] = max(seen[h, i], of_keys[h, run.start // size : -(-run.stop // size)].max())
    return seen


@np.errstate(all="ignore")
def reaches_of(attention: Attention, norms: np.ndarray, relevance: Relevance, dtype: str, keys: int) -> list[int]:
    """Return by how many tokens a key that matters can be farther away than the nearest visible one.

    ``norms`` (heads, blocks) are those of a query times those of a key.
    """
    score, bias, reaches = cast(DotProduct, attention.score), attention.bias, np.full(norms.shape, np.inf)
    assert bias is not None
    products = abs(score.scale) * PRODUCT_SLACK * norms
    products = np.where(products < MAX_PRODUCT, np.minimum(products, (score.softcap or np.inf) * PRODUCT_SLACK), np.inf)
    for head, own in enumerate(products):
        before, after, *table = bias.numbers[head % bias.heads].tolist()
        if before == after < 0:
            # On both sides of each layer, the weights are a geometric series.
            gap = relevance.score_gap(dtype, min(keys, 2 * len(attention.mask.layers) * (1 - 1 / before)))
            spread = max(table) - min(table) + BIAS_SLACK * max(map(abs, table)) + 1
            reaches[head] = ((gap + spread + 2 * own) / -before + relevance.rank) * (1 + BIAS_SLACK)
    return np.where(reaches < keys, np.ceil(reaches), UNBOUNDED).astype(np.int64).ravel().tolist()


def shared(reaches: Sequence[int]) -> tuple[int, ...]:
    """Return the ``reaches`` of the heads, or one for all unless they gain by masks of their own."""
    if UNBOUNDED in reaches:
        return tuple(reaches) if set(reaches) != {UNBOUNDED} else (UNBOUNDED,)
    return tuple(reaches) if 4 * sum(reaches) < 3 * len(reaches) * max(reaches) else (max(reaches),)


def windowed(attention: Attention, reaches: Sequence[int], shape: tuple[int, int, int], keys: int) -> Mask:
    """Return the mask without the keys beyond ``reaches``, for queries of ``shape`` (batch, heads, tokens).

    There is one reach, one for each head, or one for each block of each head.
    """
    mask, bias, (batch, heads, rows) = attention.mask, attention.bias, shape
    assert bias is not None

    @cache
    def narrowed(own: Mask, reach: tuple[int, ...]) -> Mask:
        layers = cast(Sequence[PiecewiseMask], own.layers)
        return own if reach == (UNBOUNDED,) else layered(_layer(layer, bias, reach, rows, keys) for layer in layers)

    of_heads = list(map(tuple, np.reshape(reaches, (min(heads, len(reaches)), -1)).tolist()))
    counts = batch if mask.by_batch else 1, heads if mask.by_head else len(of_heads)
    return head_masks(
        [[narrowed(mask.of(b, h), of_heads[h % len(of_heads)]) for h in range(counts[1])] for b in range(counts[0])]
    )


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
