"""Products under a bias that falls with the distance of tokens, such as ALiBi: distant keys lie outside of a window."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import cache, partial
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

# The reach of a head in which nothing is skipped.
UNBOUNDED = -1
# Bounds of products grow by this factor, because a GPU rounds scaled queries to 16 bits. Biases are float32.
PRODUCT_SLACK, BIAS_SLACK = 1 + 2**-6, 2**-16
MAX_PRODUCT = 1e30


def largest_products(
    score: DotProduct, queries: Side, keys: Side, resources: Resources, tokens: int = tables.MAX_TOKENS
) -> np.ndarray:
    """Return for each query head a bound on the size of products of the first ``tokens``; inf if one is special."""
    of_queries = _largest_norms(queries, resources, tokens)
    of_keys = of_queries if list(keys.distinct) == list(queries.distinct) else _largest_norms(keys, resources, tokens)
    with np.errstate(all="ignore"):
        bounds = abs(score.scale) * PRODUCT_SLACK * of_queries * of_keys.repeat(len(of_queries) // len(of_keys))
    return np.where(bounds < MAX_PRODUCT, np.minimum(bounds, (score.softcap or np.inf) * PRODUCT_SLACK), np.inf)


def _largest_norms(side: Side, resources: Resources, tokens: int) -> np.ndarray:
    def largest(head: tuple[int, int], some: Range) -> float:
        _, norms, special = side.read(head, some)
        return math.inf if special.any() else float(norms.max())

    batch, heads, _, dim = side.points.shape
    slices = resources.slices(min(tokens, side.tokens), side.token_bytes)
    squares = [max(resources.map(partial(largest, (b, h)), slices)) for b in range(batch) for h in range(heads)]
    return np.sqrt(np.reshape(squares, (batch, heads)).max(axis=0) + dim * float(np.finfo(side.dtype).tiny))


def reaches_of(
    attention: Attention, products: np.ndarray, relevance: Relevance, dtype: str, keys: int
) -> tuple[int, ...]:
    """Return for each head by how many tokens a key that matters can be farther away than the nearest visible one."""
    bias, reaches = attention.bias, []
    assert bias is not None
    for head, product in enumerate(products.tolist()):
        before, after, *table = bias.numbers[head % bias.heads].tolist()
        reach = math.inf
        if before == after < 0:
            # On both sides of each layer, the weights are a geometric series.
            gap = relevance.score_gap(dtype, min(keys, 2 * len(attention.mask.layers) * (1 - 1 / before)))
            spread = max(table) - min(table) + BIAS_SLACK * max(map(abs, table)) + 1
            reach = ((gap + spread + 2 * product) / -before + relevance.rank) * (1 + BIAS_SLACK)
        reaches.append(math.ceil(reach) if reach < keys else UNBOUNDED)
    return tuple(reaches) if len(reaches) > 1 and _differ(reaches) else (_widest(reaches),)


def _widest(reaches: Sequence[int]) -> int:
    return UNBOUNDED if UNBOUNDED in reaches else max(reaches)


def _differ(reaches: Sequence[int]) -> bool:
    """Whether heads gain by masks of their own."""
    return set(reaches) != {UNBOUNDED} if UNBOUNDED in reaches else 4 * sum(reaches) < 3 * len(reaches) * max(reaches)


def windowed(attention: Attention, reaches: Sequence[int], shape: tuple[int, int, int], keys: int) -> Mask:
    """Return the mask without the keys beyond ``reaches``, for queries of ``shape`` (batch, heads, tokens)."""
    mask, bias, (batch, heads, rows) = attention.mask, attention.bias, shape
    assert bias is not None

    @cache
    def narrowed(own: Mask, reach: int) -> Mask:
        layers = cast(Sequence[PiecewiseMask], own.layers)
        return own if reach == UNBOUNDED else layered(_layer(layer, bias, reach, rows, keys) for layer in layers)

    counts = batch if mask.by_batch else 1, heads if mask.by_head or len(reaches) > 1 else 1
    return head_masks(
        [[narrowed(mask.of(b, h), reaches[h % len(reaches)]) for h in range(counts[1])] for b in range(counts[0])]
    )


def _layer(layer: PiecewiseMask, bias: DistanceBias, reach: int, rows: int, keys: int) -> PiecewiseMask:
    """Narrow each piece of a layer. Its window is wider by the distance at which the mask begins to show keys."""
    visible = tables.common(layer.table, np.array([[-tables.END, 0, 0, keys, 0]]).T)
    starts, low, low_slope, high, high_slope = visible
    ends = np.stack([starts, np.append(starts[1:], rows) - 1]).clip(0, rows - 1)
    # The distance is convex in the row, so it is largest at an end of the piece.
    distance = np.maximum(
        low + low_slope * ends - (ends + bias.last), ends + bias.first - (high + high_slope * ends - 1)
    )
    distance = np.where(low == tables.END, 0, distance.max(axis=0).clip(0))
    width, ones = reach + distance + np.ceil(distance * BIAS_SLACK).astype(np.int64), np.ones_like(starts)
    window = tables.simplified(np.stack([starts, bias.first - width, ones, bias.last + width + 1, ones]))
    return piecewise(tables.common(layer.table, window), layer.sizes[2:])
