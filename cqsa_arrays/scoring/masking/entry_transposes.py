"""Transpose the layers of many batch entries at once, with the same result as ``algebra.transposed`` has for each."""

from __future__ import annotations

from itertools import chain
from typing import NamedTuple

import numpy as np

from . import joined_tables
from .entry_layers import JoinedLayers, of_intervals
from .patterns import MAX_LAYERS, Integers, disjoint_groups, strips_of
from .table_parts import distinct
from .tables import MAX_TOKENS, Table


class _Tables(NamedTuple):
    """Joined tables, and the batch entry of each."""

    pieces: Table
    entries: Integers


def transposed_layers(joined: JoinedLayers) -> JoinedLayers:
    """Return the layers in which key j sees the rows that see it. Raises ValueError if they would be too large."""
    return JoinedLayers.concatenated([_transposed(some) for some in joined.slices()])


def _transposed(joined: JoinedLayers) -> JoinedLayers:
    """Transpose the entries table by table, but piece by piece if a bound of one of their tables falls."""
    pieces, falls = joined_tables.transposed(joined.pieces)
    if not falls.any():
        return JoinedLayers(pieces, joined.layer_counts).without_empty_layers()
    entries = joined.table_entries
    is_by_pieces = np.logical_or.reduceat(falls, joined.table_borders[:-1])[entries]
    rising = np.flatnonzero(~is_by_pieces)
    falling = np.flatnonzero(is_by_pieces)
    parts = [
        _Tables(joined_tables.taken(pieces, rising), entries[rising]),
        *_by_pieces(_Tables(joined_tables.taken(joined.pieces, falling), entries[falling])),
    ]
    pieces = np.concatenate([part.pieces for part in parts], axis=1)
    entries = np.concatenate([part.entries for part in parts])
    layer_counts = np.bincount(entries)
    if layer_counts.max() > MAX_LAYERS:
        raise ValueError("a transposed mask has too many layers")
    return JoinedLayers(
        joined_tables.taken(pieces, entries.argsort(kind="stable")), layer_counts
    ).without_empty_layers()


def _by_pieces(given: _Tables) -> list[_Tables]:
    """Return the layers that the rectangular pieces of each entry merge into, and then those of its sloped pieces."""
    rows, keys, slopes, owners = joined_tables.rectangles(given.pieces, joined_tables.ends(given.pieces))
    entries = given.entries[owners]
    ranges = keys.clip(0, MAX_TOKENS - 1)
    is_sloped = slopes.any(axis=0)
    all_entries = distinct(given.entries)
    rectangular = _of_rectangles(ranges[:, ~is_sloped], rows[:, ~is_sloped], entries[~is_sloped], all_entries)

    sloped = np.flatnonzero(is_sloped & (ranges[0] < ranges[1]))
    if not len(sloped):
        return [rectangular]
    groups = disjoint_groups(ranges[:, sloped], entries[sloped])
    sloped = sloped[list(chain.from_iterable(groups))]
    counts = np.array(list(map(len, groups)))
    pieces = joined_tables.transposed_pieces(rows[:, sloped], keys[:, sloped], slopes[:, sloped], counts)
    return [rectangular, _Tables(pieces, entries[sloped[counts.cumsum() - 1]])]


def _of_rectangles(rows: Integers, keys: Integers, entries: Integers, all_entries: Integers) -> _Tables:
    """Return ``patterns.of_rectangles`` for each of ``all_entries``. The rectangles belong to these ``entries``."""
    # Lay the rows of the entries end to end. They are replaced by their ranks, because some rectangles have no end.
    all_rows = distinct(np.zeros(1, np.int64), *rows)
    places = entries * len(all_rows) + all_rows.searchsorted(rows)
    # An empty rectangle begins a strip at the first row of each entry.
    origins = np.stack([all_entries * len(all_rows)] * 2)
    places = np.concatenate([places, origins], axis=1) - origins[0, 0]
    strips = strips_of(places, np.concatenate([keys, np.zeros_like(origins)], axis=1))
    if strips is None:
        raise ValueError("a transposed mask has too many pieces")
    firsts = strips.counts.cumsum() - strips.counts
    intervals = np.stack([strips.low, strips.high])
    joined = of_intervals(all_rows[strips.starts % len(all_rows)], strips.counts, firsts, intervals)
    return _Tables(joined.pieces, all_entries.repeat(joined.layer_counts))
