"""The intervals of the segments of one sequence, found from the runs of their ids."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from ..expressions.integers import values
from ..expressions.tree import Node
from ..ranges import Range
from .intervals import piecewise
from .patterns import FEW_LAYERS, MAX_LAYERS, MAX_WIDENING, TILE, Integers, Outline, consecutive, of_intervals, runs_of
from .segment_ids import RunsOfIds
from .table_parts import distinct
from .tables import END, table_of

# Ids are computed for this many tokens at once. No tile of rows lies in two slices.
SLICE_TOKENS = 128 * TILE


class ComputedIds(NamedTuple):
    """The ids that ``node``, a formula of the query alone or of the key alone, gives to this many ``tokens``."""

    node: Node
    tokens: int

    def _slices(self) -> Iterator[tuple[Range, Integers]]:
        for start in range(0, self.tokens, SLICE_TOKENS):
            some = Range(start, min(start + SLICE_TOKENS, self.tokens))
            yield some, values(self.node, some, some).ravel().astype(np.int64, copy=False)

    def all_runs(self) -> RunsOfIds:
        return RunsOfIds.of_blocks((1, self.tokens), (((Range(0, 1), some), ids[None]) for some, ids in self._slices()))

    def sliced_runs(self) -> Iterator[_Runs]:
        """Yield the runs that begin in each slice of tokens, if any do."""
        last_id = None
        for some, ids in self._slices():
            starts, run_ids = runs_of(ids)
            if ids[0] == last_id:  # the first run has begun in an earlier slice
                starts = starts[1:]
                run_ids = run_ids[1:]
            last_id = ids[-1]
            if len(starts):
                yield _Runs(starts + some.start, run_ids)


class _Runs(NamedTuple):
    starts: Integers
    ids: Integers


class _Extents(NamedTuple):
    """For each of some rows or ids: how many runs of keys it has, its first key, and the key after its last."""

    counts: Integers
    low: Integers
    high: Integers


def common_segments(queries: RunsOfIds, keys: RunsOfIds) -> Outline:
    """Return the intervals of the pairs with equal ids: exact ones, unless ids recur in many short runs.

    Both have a single batch entry.
    """
    (_, query_count), row_starts, row_ids = queries
    (_, key_count), key_starts, key_ids = keys
    # Sort the runs of keys by id. Each run of rows then sees the runs of keys from ``first`` up to ``last``.
    order = np.argsort(key_ids, kind="stable")
    first, last = (np.searchsorted(key_ids[order], row_ids, side) for side in ("left", "right"))
    counts = last - first
    low = key_starts[order]
    high = np.append(key_starts[1:], key_count)[order]
    tokens = _sizes(query_count, key_count)
    if counts.max() <= _max_intervals(query_count, len(row_starts)):
        seen = consecutive(first, counts)
        return Outline(of_intervals(row_starts, counts, low[seen], high[seen], tokens), True)
    tiles = _tiles(row_starts, _Extents(counts, low.take(first, mode="clip"), high[last - 1]))
    return _outline_of_tiles(tiles, tokens)


def computed_segments(queries: ComputedIds, keys: ComputedIds) -> Outline:
    """Return the ``common_segments`` of computed ids. Unless they are exact, this needs no array of all runs.

    Every call with scattered ids does this again, so its memory grows only with the distinct ids and the tiles.
    """
    if max(queries.tokens, keys.tokens) <= SLICE_TOKENS:
        return common_segments(queries.all_runs(), keys.all_runs())
    key_ids, of_ids = _extents_of_ids(keys)
    run_count = 0
    most_intervals = 0
    tiles = []
    for runs in queries.sliced_runs():
        places = key_ids.searchsorted(runs.ids).clip(None, len(key_ids) - 1)
        counts = np.where(key_ids[places] == runs.ids, of_ids.counts[places], 0)
        run_count += len(counts)
        most_intervals = max(most_intervals, int(counts.max()))
        tiles.append(_tiles(runs.starts, _Extents(counts, of_ids.low[places], of_ids.high[places])))
    if most_intervals <= _max_intervals(queries.tokens, run_count):
        del key_ids, of_ids
        return common_segments(queries.all_runs(), keys.all_runs())
    return _outline_of_tiles(np.hstack(tiles), _sizes(queries.tokens, keys.tokens))


def _extents_of_ids(keys: ComputedIds) -> tuple[Integers, _Extents]:
    """Return the distinct ids of the ``keys`` in ascending order, and the keys of each."""
    ids = np.zeros(0, np.int64)
    waiting = []  # they are merged once they are a quarter as many, so that the time stays linear
    for runs in keys.sliced_runs():
        waiting.append(distinct(runs.ids))
        if 4 * sum(map(len, waiting)) >= len(ids):
            ids = distinct(ids, *waiting)
            waiting.clear()
    ids = distinct(ids, *waiting)

    extents = _Extents(np.zeros(len(ids), np.int64), np.full(len(ids), END), np.full(len(ids), -END))
    open_run = np.zeros(0, np.intp)  # the place of the id of the last run, which ends where the next one starts
    for runs in keys.sliced_runs():
        places = ids.searchsorted(runs.ids)
        np.add.at(extents.counts, places, 1)
        np.minimum.at(extents.low, places, runs.starts)
        extents.high[open_run] = runs.starts[0]
        np.maximum.at(extents.high, places[:-1], runs.starts[1:])
        open_run = places[-1:]
    extents.high[open_run] = keys.tokens
    return ids, extents


def _sizes(query_count: int, key_count: int) -> tuple[Range, Range]:
    """Return the sizes of a mask that fits exactly these numbers of queries and keys."""
    return Range(query_count, query_count + 1), Range(key_count, key_count + 1)


def _max_intervals(query_count: int, run_count: int) -> int:
    """Exact intervals take a table entry for each run of rows in each layer. Allow FEW_LAYERS entries for each row."""
    return min(MAX_LAYERS, FEW_LAYERS * query_count // run_count)


def _tiles(row_starts: Integers, of_runs: _Extents) -> Integers:
    """Join the runs of rows that start in the same tile. Return the first row, first key and end of each: (3, n)."""
    groups, _ = runs_of(row_starts // TILE)
    low = np.minimum.reduceat(np.where(of_runs.counts, of_runs.low, END), groups)
    high = np.maximum.reduceat(np.where(of_runs.counts, of_runs.high, -END), groups)
    return np.stack([row_starts[groups], low, high])


def _outline_of_tiles(tiles: Integers, tokens: tuple[Range, Range]) -> Outline:
    """Give the rows of each of the ``tiles`` one interval, from the first key that any of them sees to the last."""
    starts, low, high = tiles
    # Bounds that never fall have a transpose of one layer. Use them if they add few keys.
    rising_low = np.minimum.accumulate(low[::-1])[::-1]
    rising_high = np.maximum.accumulate(high)
    if (rising_high - rising_low).clip(0).sum() <= MAX_WIDENING * (high - low).clip(0).sum():
        low = rising_low
        high = rising_high
    return Outline(piecewise(table_of(starts, low, high), tokens), False)
