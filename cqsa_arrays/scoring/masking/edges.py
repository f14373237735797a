"""All intervals of a mask in one sorted list for each range of rows, in which a GPU can search.

An *edge* is the first key of an interval, or the key after its last. A row sees a key if an odd number of its edges are
at or before that key. A *segment* is a range of rows that share their edges, each of which is constant or advances by
one key per row.
"""

from __future__ import annotations

from itertools import product
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from ...system.caches import plan_cache
from ..ranges import Range
from . import joined_tables, tables
from .base import ANY, IntervalMask, Mask
from .entry_bands import EntryTables
from .entry_layers import EntryLayers, JoinedLayers
from .head_masks import HeadMasks
from .intervals import PiecewiseMask
from .joined_tables import Rectangles
from .patterns import TILE, Integers, consecutive
from .table_parts import distinct
from .tables import END, HIGH, LOW, Table

# A mask is scattered if more than this many of its layers have rectangles,
_MAX_BLOCK_LAYERS = 4
# or if the hidden pairs between the pieces of its layers are more than this share of its visible pairs.
_MAX_HIDDEN_SHARE = 0.25


class Edges(NamedTuple):
    """The edges of some rows, for a grid of batch entries and heads.

    ``words`` begins with the index of the list of each mask. Such a list has the number S of its segments, their first
    rows, S + 1 indices at which their edges begin, counted from the list, and the edges as ``2 * at + slope``.

    ``group_starts`` are the first rows of *groups*, and the row after the last. In every mask, the rows of a group
    differ only in their first and their last edge.
    """

    words: Integers
    group_starts: Integers


@plan_cache(maxsize=16)  # every layer of a model, and every group of heads, needs the same edges
def edges_of(mask: Mask, batch: Range, heads: Range, rows: Range) -> Edges:
    """Return the edges of a mask of intervals for these batch entries, heads and rows."""
    if isinstance(mask, EntryLayers):
        joined, numbers = mask.joined.among(batch).distinct()
        numbers = numbers.repeat(len(heads))
        pieces = joined_tables.rectangles(joined.pieces, joined_tables.ends(joined.pieces), rows)
        pieces = pieces._replace(owners=joined.table_entries[pieces.owners])
    else:
        positions = product(range(batch.start, batch.stop), range(heads.start, heads.stop))
        first_uses: dict[Mask, int] = {}
        numbers = np.array([first_uses.setdefault(mask.of(*position), len(first_uses)) for position in positions])
        pieces = _rectangles_of_masks(list(first_uses), rows)
    return _edges_of_pieces(pieces, numbers, rows)


def _rectangles_of_masks(masks: list[Mask], rows: Range) -> Rectangles:
    """Return the rectangles of all layers, with the numbers of the ``masks`` as their owners."""
    parts = [np.array(tables.rectangles([_table_of(layer, rows) for layer in mask.layers], rows)) for mask in masks]
    piece_rows, keys, slopes = np.concatenate(parts, axis=2)
    return Rectangles(piece_rows, keys, slopes, np.arange(len(masks)).repeat([part.shape[2] for part in parts]))


def _edges_of_pieces(pieces: Rectangles, numbers: Integers, rows: Range) -> Edges:
    """Return the edges of the masks that own the ``pieces``. ``numbers`` gives the mask of each entry and head."""
    (first_rows, row_stops), (low, high), slopes, owners = pieces
    at = np.stack([low - slopes[0] * first_rows, high - slopes[1] * (row_stops - 1)]).clip(-END, END)
    # Lay the rows of the masks end to end. The last border of each mask begins a segment that stays empty.
    stride = len(rows) + 1
    origins = np.arange(numbers.max() + 1) * stride
    piece_places = pieces.rows - rows.start + origins[owners]
    places = distinct(origins, origins + len(rows), *piece_places)
    border_masks, borders = np.divmod(places, stride)
    borders += rows.start

    # A piece gives an interval to each segment that it covers. Layers do not overlap, so the order of the intervals in
    # the first row of a segment holds for all its rows.
    first_segments, segment_stops = np.searchsorted(places, piece_places)
    heights = segment_stops - first_segments
    segments = consecutive(first_segments, heights)
    at = at.repeat(heights, 1)
    slopes = slopes.repeat(heights, 1)
    order = np.lexsort((at[0] + slopes[0] * borders[segments], segments))
    edges = (2 * at + slopes)[:, order].T.ravel()
    first_edges = 2 * np.searchsorted(segments[order], np.arange(len(borders)))

    # A list has two words for each border of its mask, and then its edges.
    first_borders = np.searchsorted(places, origins)
    border_counts = np.diff(first_borders, append=len(borders))
    mask_edges = first_edges[first_borders]
    list_starts = 2 * first_borders + mask_edges
    words = np.empty(2 * len(borders) + len(edges), np.int64)
    words[list_starts] = border_counts - 1
    words[consecutive(list_starts + 1, border_counts - 1)] = borders[borders < rows.stop]
    edge_indices = first_edges + (2 * border_counts - mask_edges)[border_masks]
    words[consecutive(list_starts + border_counts, border_counts)] = edge_indices
    words[consecutive(list_starts + 2 * border_counts, np.diff(mask_edges, append=len(edges)))] = edges

    # If an inner edge of a segment moves, each of its rows is a group.
    edge_segments = segments[order].repeat(2)
    indices = np.arange(len(edges))
    is_inner = (indices > first_edges[edge_segments]) & (indices < first_edges[edge_segments + 1] - 1)
    moving = np.unique(edge_segments[is_inner & (edges % 2 == 1)])
    group_starts = distinct(borders, consecutive(borders[moving], np.diff(borders)[moving]))
    return Edges(np.concatenate([len(numbers) + list_starts[numbers], words]), group_starts)


def _table_of(layer: IntervalMask, rows: Range) -> Table:
    """Return a table that holds for ``rows``. A layer of a user's class gives a piece for each row."""
    if isinstance(layer, PiecewiseMask):
        return layer.table
    low, high = layer.bounds(rows).clip(-END, END)
    return tables.table_of(np.arange(rows.start, rows.stop), low, high)


def is_scattered(mask: Mask) -> bool:
    """Whether a mask of intervals is made of scattered blocks, which a GPU should not compute layer by layer.

    Each layer is a pass over all rows, in which a thread block computes all keys between the intervals of its rows.
    """
    if isinstance(mask, EntryTables) and not isinstance(mask, EntryLayers):
        return False
    if len(mask.layers) == 1 and not isinstance(mask, HeadMasks):  # the usual case, which needs no hash of the mask
        layer = mask.layers[0]
        if not isinstance(layer, PiecewiseMask) or layer.table.shape[1] == 1:
            return False
    return _is_scattered(mask)


@plan_cache(maxsize=8)  # the planner asks for each candidate
def _is_scattered(mask: Mask) -> bool:
    if isinstance(mask, EntryLayers):
        return any(map(_has_scattered_entry, mask.joined.slices()))
    if isinstance(mask, HeadMasks):
        return any(is_scattered(head_mask) for head_mask in dict.fromkeys(each for row in mask.masks for each in row))
    layers = [layer.table for layer in mask.layers if isinstance(layer, PiecewiseMask)]
    if len(layers) < len(mask.layers):
        return False
    if sum(bool(_are_rectangles(table).any()) for table in layers) > _MAX_BLOCK_LAYERS:
        return True

    # Where a layer jumps from one piece to the next, a thread block computes the keys between the two.
    # The last piece has no end, so it is counted up to a thread block's rows.
    last_start = max(int(table[tables.START, -1]) for table in layers)
    rows = Range(0, max(last_start, 0) + TILE) & ANY
    hidden_pairs = 0.0
    visible_pairs = 0.0
    for table in layers:
        for some in tables.slices([table], rows):
            (first_rows, row_stops), keys, _ = tables.rectangles([table], some)
            low, high = keys.clip(0).astype(float)
            gaps = np.maximum(low[1:] - high[:-1], low[:-1] - high[1:]).clip(0)
            hidden_pairs += TILE * gaps[first_rows[1:] - row_stops[:-1] < TILE].sum()
            visible_pairs += (row_stops - first_rows) @ (high - low)
    return bool(hidden_pairs > _MAX_HIDDEN_SHARE * visible_pairs)


def _has_scattered_entry(joined: JoinedLayers) -> bool:
    """Whether the mask of any batch entry ``is_scattered``."""
    pieces = joined.pieces
    first_tables = joined.table_borders[:-1]
    has_rectangle = np.logical_or.reduceat(_are_rectangles(pieces), joined.piece_borders[:-1])
    if np.add.reduceat(has_rectangle, first_tables, dtype=np.int64).max() > _MAX_BLOCK_LAYERS:
        return True

    table_entries = joined.table_entries
    last_starts = np.maximum.reduceat(pieces[tables.START], joined.piece_borders[first_tables])
    row_limits = (last_starts.clip(0) + TILE)[table_entries[joined_tables.owners(pieces)]]
    piece_ends = np.minimum(joined_tables.ends(pieces), row_limits)
    (first_rows, row_stops), keys, _, owners = joined_tables.rectangles(pieces, piece_ends)
    low, high = keys.clip(0).astype(float)
    gaps = np.maximum(low[1:] - high[:-1], low[:-1] - high[1:]).clip(0)
    is_near = (owners[1:] == owners[:-1]) & (first_rows[1:] - row_stops[:-1] < TILE)
    entries = table_entries[owners]
    hidden_pairs = TILE * np.bincount(entries[1:], gaps * is_near, minlength=len(first_tables))
    visible_pairs = np.bincount(entries, (row_stops - first_rows) * (high - low), minlength=len(first_tables))
    return bool((hidden_pairs > _MAX_HIDDEN_SHARE * visible_pairs).any())


def _are_rectangles(pieces: Table) -> NDArray[np.bool_]:
    """Return for each piece whether it has constant bounds and shows keys."""
    (low, low_slope), (high, high_slope) = LOW, HIGH
    are_constant: NDArray[np.bool_] = (pieces[low_slope] == 0) & (pieces[high_slope] == 0)
    return are_constant & (pieces[low] < pieces[high])
