"""Intersect, unite, invert and transpose masks of intervals. If that would take long, the result shows more pairs."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import cache, reduce
from heapq import heappop, heappush
from itertools import product

import numpy as np

from ..ranges import Range
from . import tables
from .base import ANY, Mask, common_sizes
from .head_masks import HeadMasks, head_masks
from .intervals import Full, PiecewiseMask, layered, piecewise
from .patterns import FEW_LAYERS, MAX_LAYERS, Outline, everything, of_rectangles

# Each pair of layers is an operation on tables. Any mask may meet one with the layers of a window and global tokens.
_MAX_LAYER_PAIRS, _CHEAP_LAYERS = 128, 4


def per_head(build: Callable[[int, int], Outline], batch: int, heads: int) -> Outline:
    """Return the outline that is ``build(b, h)`` for each batch entry and head."""
    rows = [[build(b, h) for h in range(heads)] for b in range(batch)]
    is_exact = all(outline.is_exact for row in rows for outline in row)
    return Outline(head_masks([[outline.intervals for outline in row] for row in rows]), is_exact)


def combined(operation: str, one: Mask, other: Mask) -> Outline:
    """Return the intersection ("and") or the union ("or"). Raises ArgumentError for masks of different sizes."""
    batch, heads, *tokens = common_sizes(one, other)
    for full, rest in ((one, other), (other, one)):
        if isinstance(full, Full) and (operation == "and" or rest.sizes == full.sizes):
            return Outline(rest if operation == "and" else full, True)
    if (batch, heads) != (ANY, ANY) and is_listed(one) and is_listed(other):
        once = cache(lambda a, b: combined(operation, layered(a.layers), layered(b.layers)))
        return per_head(lambda b, h: once(one.of(b, h), other.of(b, h)), batch.start or 1, heads.start or 1)
    first, second = _layers(one), _layers(other)
    if not (first and second):  # a mask of the user's own class
        return Outline((other if first else one) if operation == "and" else everything(tuple(tokens)), False)
    fewer, more = sorted((first, second), key=len)
    is_cheap = len(fewer) <= _CHEAP_LAYERS or len(fewer) * len(more) <= _MAX_LAYER_PAIRS
    if not is_cheap:  # a pair lies in at most one piece of each mask
        rows, keys, slopes = tables.rectangles([layer.table for layer in first + second], ANY)
        intervals, is_exact = of_rectangles(rows, keys, tuple(tokens), depth=2 if operation == "and" else 1)
        is_exact = is_exact and not slopes.any()
        return Outline(intervals if is_exact or operation == "or" else layered(fewer), is_exact)
    if operation == "and":
        return Outline(layered(_common(a, b) for a, b in product(first, second)), True)
    return Outline(_union(*((first, second) if len(first) <= FEW_LAYERS else (fewer, more)), tuple(tokens)), True)


def inverted(mask: Mask) -> Outline:
    """Return the pairs that the mask of one head hides."""
    if not 0 < len(layers := _layers(mask)) <= FEW_LAYERS:
        return Outline(Full(), False)
    sides = (layered(piecewise(side, layer.sizes[2:]) for side in tables.outside(layer.table)) for layer in layers)
    return Outline(reduce(lambda a, b: combined("and", a, b).intervals, sides), True)


def transposed(mask: Mask) -> Outline:
    """Return the mask in which key j sees the queries that see it."""
    batch, heads, queries, keys = mask.sizes
    if (batch, heads) != (ANY, ANY) and is_listed(mask):
        return per_head(lambda b, h: transposed(mask.of(b, h)), batch.start or 1, heads.start or 1)
    if not (layers := _layers(mask)):
        return Outline(everything((keys, queries)), False)
    with suppress(ValueError):  # a bound falls
        return Outline(layered(piecewise(tables.transposed(layer.table), (keys, queries)) for layer in layers), True)
    return _transposed_by_pieces([layer.table for layer in layers], (keys, queries))


def is_listed(mask: Mask) -> bool:
    """Whether the mask of every head is known, and made of tables. That of a user's class may not be."""
    return isinstance(mask, HeadMasks) or bool(_layers(mask))


def _layers(mask: Mask) -> list[PiecewiseMask]:
    """Return the layers if they are tables, and the same for all heads; else none."""
    layers = [layer for layer in mask.layers if isinstance(layer, PiecewiseMask)]
    return [] if mask.by_batch or mask.by_head or len(layers) < len(mask.layers) else layers


def _common(one: PiecewiseMask, other: PiecewiseMask) -> PiecewiseMask:
    """Return the pairs that both show: one of the two, if the other hides none of its pairs."""
    table, sizes = tables.common(one.table, other.table), common_sizes(one, other)
    same = [mask for mask in (one, other) if mask.sizes == sizes and np.array_equal(mask.table, table)]
    return same[0] if same else piecewise(table, sizes[2:])


def _union(layers: list[PiecewiseMask], rest: list[PiecewiseMask], tokens: tuple[Range, ...]) -> Mask:
    """Return all ``layers``, with what the ``rest`` shows outside of them."""
    for layer in layers:
        outside = [piecewise(table, tokens) for table in tables.outside(layer.table)]
        rest = [part for each in rest for side in outside if (part := _common(each, side)).runs(ANY)]
    return layered([*(piecewise(layer.table, tokens) for layer in layers), *rest])


def _transposed_by_pieces(layers: list[tables.Table], tokens: tuple[Range, Range]) -> Outline:
    """Return the transpose: rectangles are merged, and pieces with a slope go to the first layer that has room."""
    _, keys, slopes = pieces = np.array(tables.rectangles(layers, ANY))
    (start, stop), is_sloped = keys.clip(0, ANY.stop - 1), slopes.any(axis=0)
    flat, is_exact = of_rectangles(keys[:, ~is_sloped], pieces[0][:, ~is_sloped], tokens)
    heap: list[tuple[int, list[int]]] = []  # where each layer ends, and its pieces
    for piece in sorted(np.flatnonzero(is_sloped & (start < stop)).tolist(), key=start.item):
        group = heappop(heap)[1] if heap and heap[0][0] <= start[piece] else []
        group.append(piece)
        heappush(heap, (stop[piece], group))
    if not is_exact or len(heap) + len(flat.layers) > MAX_LAYERS:
        return Outline(piecewise(tables.transposed(tables.envelope(layers, Range(0, tokens[1].stop))), tokens), False)
    sloped = (piecewise(tables.transposed_pieces(*pieces[..., group]), tokens) for _, group in heap)
    return Outline(layered([*_layers(flat), *sloped]), True)
