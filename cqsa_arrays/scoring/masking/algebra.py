"""Intersect, unite, invert and transpose masks of intervals.

These functions return an ``Outline``: intervals, and whether they are exact. If the exact result would take long to
compute, the outline is inexact and shows more pairs. The ``sizes`` of a mask are the ranges of the numbers of batch
entries, heads, queries and keys that it can be used for; ``ANY`` allows every number.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import cache, reduce
from itertools import product
from typing import Any

import numpy as np

from ..ranges import Range
from . import tables
from .base import ANY, Mask, common_sizes
from .entry_bands import MAX_LIMIT, EntryBands, EntryCall, limits_of
from .entry_layers import MAX_TABLE_PIECES, EntryLayers, JoinedLayers, entry_slices
from .entry_transposes import transposed_layers
from .grid import GridWindow
from .head_masks import HeadMasks, head_masks
from .intervals import Full, PiecewiseMask, layered, piecewise
from .patterns import FEW_LAYERS, MAX_LAYERS, Outline, disjoint_groups, everything, of_rectangles, strips_of

# Combining two masks takes an operation on tables for each pair of their layers. This many pairs are cheap.
_MAX_LAYER_PAIRS = 128
# A mask with this many layers, such as a window with global tokens, is cheap to combine with any other.
_CHEAP_LAYERS = 4


def per_head(build: Callable[[int, int], Outline], batch: int, heads: int) -> Outline:
    """Return the outline that is ``build(b, h)`` for each batch entry and head."""
    rows = [[build(b, h) for h in range(heads)] for b in range(batch)]
    is_exact = all(outline.is_exact for row in rows for outline in row)
    return Outline(head_masks([[outline.intervals for outline in row] for row in rows]), is_exact)


def combined(operation: str, one: Mask, other: Mask) -> Outline:
    """Return the intersection ("and") or the union ("or"). Raises ArgumentError for masks of different sizes."""
    batch, heads, queries, keys = common_sizes(one, other)
    # A full mask decides at once, except in a union that must keep the sizes of the other mask.
    for full, rest in ((one, other), (other, one)):
        if isinstance(full, Full) and (operation == "and" or rest.sizes == full.sizes):
            return Outline(rest if operation == "and" else full, True)

    if isinstance(one, GridWindow) or isinstance(other, GridWindow):
        return _with_grid(operation, one, other)

    if operation == "and" and batch != ANY:
        first_limits, second_limits = limits_of(one), limits_of(other)
        if first_limits and second_limits:
            call = EntryCall(_common_entry, (one, other))
            return Outline(EntryBands(first_limits & second_limits, (batch, heads, queries, keys), call), True)
        outline = _common_of_entries(one, other, batch.start, (queries, keys))
        if outline is not None:
            return outline

    if (batch, heads) != (ANY, ANY) and is_listed(one) and is_listed(other):  # head by head, each distinct pair once
        combine = cache(lambda a, b: combined(operation, layered(a.layers), layered(b.layers)))
        return per_head(lambda b, h: combine(one.of(b, h), other.of(b, h)), batch.start or 1, heads.start or 1)

    tokens = queries, keys
    first, second = _layers(one), _layers(other)
    if not (first and second):  # a mask of the user's own class has no tables
        if operation == "and":
            return Outline(other if first else one, False)  # that mask holds the intersection
        return Outline(everything(tokens), False)

    fewer, more = sorted((first, second), key=len)
    if _have_many_pairs(len(fewer), len(more)):
        outline = _combine_rectangles(operation, first + second, tokens)
        if outline.is_exact or operation == "or":
            return outline
        return Outline(layered(fewer), False)  # either operand holds the intersection
    if operation == "and":
        return Outline(layered(_common(a, b) for a, b in product(first, second)), True)
    # ``_union`` cuts its second operand around each layer of the first, so the first should have few.
    if len(first) <= FEW_LAYERS:
        return Outline(_union(first, second, tokens), True)
    return Outline(_union(fewer, more, tokens), True)


def _have_many_pairs(layers: Any, other_layers: Any) -> Any:
    """Whether masks with these numbers of layers take too long to combine layer by layer. Both may be arrays."""
    return (layers > _CHEAP_LAYERS) & (other_layers > _CHEAP_LAYERS) & (layers * other_layers > _MAX_LAYER_PAIRS)


def _common_of_entries(one: Mask, other: Mask, batch: int, tokens: tuple[Range, Range]) -> Outline | None:
    """Intersect the masks of many batch entries at once. Return None if all must be combined one by one."""
    if not (_fixes_tokens(one) or _fixes_tokens(other)):
        return None
    first, second = _joined_layers(one), _joined_layers(other)
    if first is None or second is None:
        return None
    is_costly = _have_many_pairs(first.layer_counts, second.layer_counts)
    if is_costly.all() or (is_costly.any() and not (_fixes_tokens(one) and _fixes_tokens(other))):
        return None
    if max(first.table_pieces, second.table_pieces) > MAX_TABLE_PIECES:
        return None

    layer_pairs = (first.layer_counts * second.layer_counts)[~is_costly]
    entry_pieces = int(layer_pairs.mean() * (first.table_pieces + second.table_pieces))
    cheap = np.flatnonzero(~is_costly)
    parts = [
        first.taken(cheap[some.slice]) & second.taken(cheap[some.slice])
        for some in entry_slices(len(cheap), entry_pieces)
    ]
    if len(cheap) == batch:
        return Outline(EntryLayers(JoinedLayers.concatenated(parts), tokens), True)
    costly = np.flatnonzero(is_costly)
    outlines = [combined("and", one.of(entry, 0), other.of(entry, 0)) for entry in costly.tolist()]
    parts += [JoinedLayers.of(_layers(outline.intervals)) for outline in outlines]
    joined = JoinedLayers.concatenated(parts).taken(np.concatenate([cheap, costly]).argsort())
    return Outline(EntryLayers(joined, tokens), all(outline.is_exact for outline in outlines))


def _fixes_tokens(mask: Mask) -> bool:
    """Whether all batch entries of a mask allow the same single number of queries, and of keys, as segments do."""
    _, _, queries, keys = mask.sizes
    return isinstance(mask, EntryLayers) or (not mask.by_batch and len(queries) == len(keys) == 1)


def _joined_layers(mask: Mask) -> JoinedLayers | None:
    """Return the layers of each batch entry, or of one for all; None for masks of other kinds, or with huge numbers."""
    if isinstance(mask, EntryLayers):
        return mask.joined
    if isinstance(mask, EntryBands):
        return JoinedLayers(mask.joined_tables[0], mask.layer_counts)
    layers = _layers(mask)
    if not layers or max(layer.table.shape[1] for layer in layers) > MAX_TABLE_PIECES:
        return None
    joined = JoinedLayers.of(layers)
    magnitudes = abs(joined.pieces)
    return None if ((magnitudes >= MAX_LIMIT) & (magnitudes != tables.END)).any() else joined


def _with_grid(operation: str, one: Mask, other: Mask) -> Outline:
    """Combine two masks of which at least one is a window in a grid, which has no tables."""
    if one == other:
        return Outline(one, True)
    if operation == "and":  # the window holds the intersection, and kernels know how to compute it
        return Outline(one if isinstance(one, GridWindow) else other, False)
    first, second = (mask.outline if isinstance(mask, GridWindow) else mask for mask in (one, other))
    return Outline(combined("or", first, second).intervals, False)


def _combine_rectangles(operation: str, layers: list[PiecewiseMask], tokens: tuple[Range, Range]) -> Outline:
    """Combine the ``layers`` of two masks by the rectangles around their pieces. Sloped pieces make that inexact."""
    rows, keys, slopes = tables.rectangles([layer.table for layer in layers], ANY)
    # A pair lies in at most one piece of each mask, so both masks show it if it lies in two.
    intervals, is_exact = of_rectangles(rows, keys, tokens, depth=2 if operation == "and" else 1)
    return Outline(intervals, is_exact and not slopes.any())


def inverted(mask: Mask) -> Outline:
    """Return the pairs that the mask of one head hides."""
    layers = _layers(mask)
    if not 0 < len(layers) <= FEW_LAYERS:
        return Outline(Full(), False)
    complements = (
        layered(piecewise(side, layer.sizes[2:]) for side in tables.outside(layer.table)) for layer in layers
    )
    return Outline(reduce(lambda a, b: combined("and", a, b).intervals, complements), True)


def transposed(mask: Mask) -> Outline:
    """Return the mask in which key j sees the queries that see it."""
    batch, heads, queries, keys = mask.sizes
    # The transposed tables of a padded window have another envelope than its limits, and stored jobs rely on theirs.
    if isinstance(mask, EntryBands) and mask.limits.low is None:
        call = EntryCall(_transposed_entry, (mask,))
        return Outline(EntryBands(mask.limits.transposed(), (batch, heads, keys, queries), call), True)
    if isinstance(mask, EntryLayers):
        with suppress(ValueError):  # raised if an entry would have too many pieces or layers
            return Outline(EntryLayers(transposed_layers(mask.joined), (keys, queries)), True)
    if isinstance(mask, HeadMasks):  # head by head; equal batch entries share their result
        first_equal = mask.first_equal()
        transpose = cache(lambda b, h: transposed(mask.of(b, h)))
        return per_head(lambda b, h: transpose(first_equal.item(b), h), *mask.shape)
    layers = _layers(mask)
    if not layers:
        return Outline(everything((keys, queries)), False)
    with suppress(ValueError):  # raised if a bound of a layer falls from one row to the next
        return Outline(layered(piecewise(tables.transposed(layer.table), (keys, queries)) for layer in layers), True)
    return _transposed_by_pieces([layer.table for layer in layers], (keys, queries))


def _common_entry(one: Mask, other: Mask) -> Mask:
    return combined("and", one, other).intervals


def _transposed_entry(mask: Mask) -> Mask:
    return transposed(mask).intervals


def is_listed(mask: Mask) -> bool:
    """Whether the mask of every head is known, and made of tables. A mask of a user's class may not be."""
    return isinstance(mask, HeadMasks) or bool(_layers(mask))


def _layers(mask: Mask) -> list[PiecewiseMask]:
    """Return the layers if they are tables, and the same for all heads; else none."""
    if mask.by_batch or mask.by_head:
        return []
    layers = [layer for layer in mask.layers if isinstance(layer, PiecewiseMask)]
    return [] if len(layers) < len(mask.layers) else layers


def _common(one: PiecewiseMask, other: PiecewiseMask) -> PiecewiseMask:
    """Return the pairs that both show: one of the two, if the other hides none of its pairs."""
    table = tables.common(one.table, other.table)
    sizes = common_sizes(one, other)
    for mask in (one, other):
        if mask.sizes == sizes and (mask.table is table or np.array_equal(mask.table, table)):
            return mask
    return piecewise(table, sizes[2:])


def _union(layers: list[PiecewiseMask], rest: list[PiecewiseMask], tokens: tuple[Range, ...]) -> Mask:
    """Return all ``layers``, with what the ``rest`` shows outside of them."""
    for layer in layers:
        outside = [piecewise(table, tokens) for table in tables.outside(layer.table)]
        parts = (_common(remaining, side) for remaining in rest for side in outside)
        rest = [part for part in parts if part.runs(ANY)]
    return layered([*(piecewise(layer.table, tokens) for layer in layers), *rest])


def _transposed_by_pieces(layers: list[tables.Table], tokens: tuple[Range, Range]) -> Outline:
    """Transpose layers piece by piece. ``tokens`` are the sizes of the result.

    Rectangular pieces are merged. Each sloped piece joins a layer whose keys end before its own begin, or starts a new
    layer. If there would be too many layers, the result is one inexact band.
    """
    if _begins_too_scattered(layers):
        return _transposed_envelope(layers, tokens)
    # The rectangle around each piece, and the slopes of its two bounds: each (2, pieces).
    rows, keys, slopes = np.array(tables.rectangles(layers, ANY))
    first_key, key_stop = keys.clip(0, ANY.stop - 1)
    is_sloped = slopes.any(axis=0)
    rectangular, is_exact = of_rectangles(keys[:, ~is_sloped], rows[:, ~is_sloped], tokens)

    sloped_pieces = np.flatnonzero(is_sloped & (first_key < key_stop))
    ranges = np.stack([first_key, key_stop])[:, sloped_pieces]
    groups = [sloped_pieces[group] for group in disjoint_groups(ranges, np.zeros_like(sloped_pieces))]

    if not is_exact or len(groups) + len(rectangular.layers) > MAX_LAYERS:
        return _transposed_envelope(layers, tokens)
    sloped = (
        piecewise(tables.transposed_pieces(rows[:, group], keys[:, group], slopes[:, group]), tokens)
        for group in groups
    )
    return Outline(layered([*_layers(rectangular), *sloped]), True)


def _begins_too_scattered(layers: list[tables.Table]) -> bool:
    """Whether the first rows of long tables already have too many transposed pieces. They take less memory."""
    starts = max((table[tables.START] for table in layers), key=len)
    count = tables.SLICE_PIECES
    while 2 * count <= len(starts):
        rows, keys, slopes = np.array(tables.rectangles(layers, Range(0, max(int(starts[count]), 0))))
        is_flat = ~slopes.any(axis=0)
        if strips_of(keys[:, is_flat], rows[:, is_flat]) is None:
            return True
        count *= 2
    return False


def _transposed_envelope(layers: list[tables.Table], tokens: tuple[Range, Range]) -> Outline:
    envelope = tables.envelope(layers, Range(0, tokens[1].stop))
    return Outline(piecewise(tables.transposed(envelope), tokens), False)
