"""The intervals of segments whose ids differ between batch entries."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from ..ranges import Range
from .algebra import per_head
from .entry_layers import MAX_TABLE_PIECES, EntryLayers, JoinedLayers, entry_slices, of_intervals
from .joined_tables import running_maximum
from .patterns import FEW_LAYERS, MAX_LAYERS, MAX_WIDENING, TILE, Integers, Outline
from .segment_ids import RunsOfIds, Segments
from .segment_intervals import common_segments
from .table_parts import distinct
from .tables import END

# A call looks up about this many ids at a time. Their temporary arrays, which no budget counts, take about 1 MiB.
MAX_SLICE_TOKENS = 1 << 12


class _Runs(NamedTuple):
    """The runs of equal ids in some batch entries, in order."""

    entries: Integers
    starts: Integers
    stops: Integers
    ids: Integers

    @classmethod
    def of(cls, runs: RunsOfIds) -> _Runs:
        batch, tokens = runs.shape
        entries, starts = np.divmod(runs.starts, tokens)
        return cls(entries, starts, starts + np.diff(runs.starts, append=batch * tokens), runs.ids)


def segments_of_entries(queries: RunsOfIds, keys: RunsOfIds) -> Outline:
    """Return ``common_segments`` of each batch entry. A batch of 1 is broadcast."""
    batch = max(queries.shape[0], keys.shape[0])
    if batch == 1:
        return common_segments(queries, keys)

    def segments_of_entry(entry: int, _head: int) -> Outline:
        entries = Range(entry, entry + 1)
        return common_segments(queries.of_entries(entries), keys.of_entries(entries))

    runs = max(_mean_runs(queries), _mean_runs(keys))
    if runs > MAX_TABLE_PIECES:
        return per_head(segments_of_entry, batch, 1)
    parts = [_layers(queries.of_entries(some), keys.of_entries(some)) for some in entry_slices(batch, runs)]
    return _outline(parts, queries.shape[1], keys.shape[1])


def segments_of_tables(segments: Segments, batch: int, queries: int, keys: int) -> Outline:
    """Return ``segments_of_entries`` for the ids of a condition. An entry has at most ``MAX_SLICE_TOKENS`` tokens."""
    parts = []
    for entries in Range(0, batch).split(MAX_SLICE_TOKENS // max(1, queries, keys)):
        query_ids = segments.queries.of_entries(entries, Range(0, queries))
        key_ids = segments.keys.of_entries(entries, Range(0, keys))
        parts.append(_layers(RunsOfIds.of(query_ids), RunsOfIds.of(key_ids)))
    return _outline(parts, queries, keys)


def _outline(parts: list[tuple[JoinedLayers, bool]], queries: int, keys: int) -> Outline:
    """Join the ``_layers`` of consecutive batch entries."""
    joined = JoinedLayers.concatenated([layers for layers, _ in parts])
    is_exact = all(is_exact for _, is_exact in parts)
    return Outline(EntryLayers(joined, (Range(queries, queries + 1), Range(keys, keys + 1))), is_exact)


def _mean_runs(runs: RunsOfIds) -> int:
    return len(runs.starts) // runs.shape[0]


def _layers(query_ids: RunsOfIds, key_ids: RunsOfIds) -> tuple[JoinedLayers, bool]:
    """Return the layers that ``common_segments`` gives to each entry, and whether all of them are exact."""
    rows = _Runs.of(query_ids)
    columns = _Runs.of(key_ids)
    # Sort the runs of keys by entry and id. Each run of rows then sees ``counts`` of them, from ``firsts`` on.
    all_ids = distinct(rows.ids, columns.ids)
    row_labels, key_labels = (runs.entries * len(all_ids) + all_ids.searchsorted(runs.ids) for runs in (rows, columns))
    order = np.argsort(key_labels, kind="stable")
    firsts, stops = (key_labels[order].searchsorted(row_labels, side) for side in ("left", "right"))
    counts = stops - firsts
    keys = np.stack([columns.starts[order], columns.stops[order]])

    max_intervals = np.minimum(MAX_LAYERS, FEW_LAYERS * query_ids.shape[1] // np.bincount(rows.entries))
    is_exact = np.maximum.reduceat(counts, np.flatnonzero(rows.starts == 0)) <= max_intervals
    if is_exact.all():
        return of_intervals(rows.starts, counts, firsts, keys), True

    # In the other entries, the rows of each tile get one interval, from the first key that any sees to the last.
    tiles = np.flatnonzero((rows.starts == 0) | (np.diff(rows.starts // TILE, prepend=0) != 0))  # their first runs
    low = np.minimum.reduceat(np.where(counts, keys[0].take(firsts, mode="clip"), END), tiles)
    high = np.maximum.reduceat(np.where(counts, keys[1, stops - 1], -END), tiles)
    tile_keys = _rising(low, high, rows.entries[tiles])
    # The first run of such a tile stands for all of its runs.
    is_kept = is_exact[rows.entries]
    inexact_tiles = np.flatnonzero(~is_kept[tiles])
    first_runs = tiles[inexact_tiles]
    is_kept[first_runs] = True
    counts[first_runs] = 1
    firsts[first_runs] = keys.shape[1] + inexact_tiles
    keys = np.concatenate([keys, tile_keys], axis=1)
    return of_intervals(rows.starts[is_kept], counts[is_kept], firsts[is_kept], keys), False


def _rising(low: Integers, high: Integers, entries: Integers) -> Integers:
    """Return the bounds (2, n), widened so that they never fall in those ``entries`` where that adds few keys."""
    rising_low = -running_maximum(-low[::-1], entries[-1] - entries[::-1])[::-1]
    rising_high = running_maximum(high, entries)
    rising_keys = np.bincount(entries, (rising_high - rising_low).clip(0))
    is_cheap = rising_keys <= MAX_WIDENING * np.bincount(entries, (high - low).clip(0))
    return np.where(is_cheap[entries], [rising_low, rising_high], [low, high])
