"""The intervals of the segments of one sequence, found from the runs of their ids."""

from __future__ import annotations

import numpy as np

from ..ranges import Range
from .intervals import piecewise
from .patterns import FEW_LAYERS, MAX_LAYERS, MAX_WIDENING, TILE, Outline, consecutive, of_intervals, runs_of
from .segment_ids import RunsOfIds
from .tables import END, table_of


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
    # The mask fits exactly these numbers of queries and keys.
    tokens = Range(query_count, query_count + 1), Range(key_count, key_count + 1)
    # Exact intervals take a table entry for each run of rows in each layer. Allow FEW_LAYERS entries for each token.
    max_intervals = min(MAX_LAYERS, FEW_LAYERS * query_count // len(row_starts))
    if counts.max() <= max_intervals:
        seen = consecutive(first, counts)
        return Outline(of_intervals(row_starts, counts, low[seen], high[seen], tokens), True)

    # Otherwise the rows of each tile get one interval, from the first key that any of them sees to the last.
    groups, _ = runs_of(row_starts // TILE)  # the first run of rows in each tile
    low = np.minimum.reduceat(np.where(counts, low.take(first, mode="clip"), END), groups)
    high = np.maximum.reduceat(np.where(counts, high[last - 1], -END), groups)
    # Bounds that never fall have a transpose of one layer. Use them if they add few keys.
    rising_low = np.minimum.accumulate(low[::-1])[::-1]
    rising_high = np.maximum.accumulate(high)
    if (rising_high - rising_low).clip(0).sum() <= MAX_WIDENING * (high - low).clip(0).sum():
        low, high = rising_low, rising_high
    return Outline(piecewise(table_of(row_starts[groups], low, high), tokens), False)
