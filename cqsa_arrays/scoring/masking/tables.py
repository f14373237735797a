"""Piecewise straight bounds as one array, so that masks of millions of pieces answer in milliseconds.

A table has a column for each piece: its first row, then ``at`` and ``slope`` of its lower and of its upper bound. Row r
sees the keys ``low_at + low_slope * r <= j < high_at + high_slope * r``.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ..ranges import Range
from .base import ANY

# int64; Python integers where numbers of pairs exceed 64 bits.
Table = NDArray[Any]
# Tokens are fewer than MAX_TOKENS. Bounds beyond END are cut to it, so that all sums fit 64 bits.
MAX_TOKENS, END = ANY.stop, 2 * ANY.stop
START, LOW, HIGH = 0, (1, 2), (3, 4)  # ``at`` and ``slope`` of each bound
# What a row without keys sees: no bound of another mask lies outside.
NOTHING = (END, 0, -END, 0)
# Long tables are processed in slices of this many pieces: temporary arrays take some 200 bytes for each.
SLICE_PIECES = 1 << 15


def table_of(starts: NDArray[np.int64], low: NDArray[np.int64], high: NDArray[np.int64]) -> Table:
    """Return the table of pieces with constant bounds, which begin at the rows ``starts``, from 0."""
    flat = np.broadcast_to(np.int64(0), starts.shape)
    table = np.stack([starts, low, flat, high, flat])
    table[START, :1] = -END
    return simplified(table) if len(starts) else np.array([(-END, *NOTHING)], np.int64).T


def simplified(table: Table) -> Table:
    """Return ``table``, which is overwritten, without pieces that continue the one before. Empty ones are all equal."""
    ends = _ends(table)
    for some in Range(0, len(ends)).split(SLICE_PIECES):
        start, end = _rows_with_keys(pieces := table[:, some.slice], ends[some.slice])
        pieces[1:, start >= end] = np.array(NOTHING)[:, None]
    changes = np.concatenate([[True], (table[1:, 1:] != table[1:, :-1]).any(axis=0)])
    return table if changes.all() else table[:, changes]


def bounds(table: Table, rows: Range) -> NDArray[np.int64]:
    """Return the first key of each row, and the one after its last: (2, rows)."""
    pieces, ends = _between([table], rows)
    counts = ends - np.maximum(pieces[START], rows.start)
    low, low_slope, high, high_slope = np.repeat(pieces[1:], counts, axis=1)
    tokens = np.arange(rows.start, rows.stop)
    return np.stack([low + low_slope * tokens, high + high_slope * tokens])


def rectangles(layers: Sequence[Table], rows: Range) -> tuple[Table, Table, Table]:
    """Return rows, keys and slopes, each (2, pieces), of the pieces that show keys: starts and stops, low and high."""
    pieces, ends = _between(layers, rows)
    start, end = _rows_with_keys(pieces, ends, rows.start)
    _, low, low_slope, high, high_slope = pieces
    found = np.array([start, end, low + low_slope * start, high + high_slope * (end - 1), low_slope, high_slope])
    found = found[:, start < end]
    return found[:2], found[2:4], found[4:]


def runs(layers: Sequence[Table], rows: Range) -> tuple[Range, ...]:
    """Return sorted, disjoint ranges that hold all keys that any of ``rows`` sees in one of the layers."""
    found = []
    for some in _slices(layers, rows):
        keys = np.maximum(rectangles(layers, some)[1], 0)
        found.append(bridged(np.sort(keys[:, keys[0] < keys[1]]).T, 0))
    every = found[0] if len(found) == 1 else bridged(np.sort(np.concatenate(found), axis=0), 0)
    return tuple(Range(*run) for run in every.tolist())


def shows_keys(table: Table) -> bool:
    """Whether any row sees a key."""
    return any((rectangles([table], some)[1][1] > 0).any() for some in _slices([table], ANY))


def _slices(layers: Sequence[Table], rows: Range) -> Iterator[Range]:
    """Split ``rows`` so that the layer with the most pieces has at most ``SLICE_PIECES`` in each part."""
    starts = max((table[START] for table in layers), key=len)[SLICE_PIECES::SLICE_PIECES].tolist()
    borders = [rows.start, *(row for row in starts if rows.start < row < rows.stop), rows.stop]
    return (Range(*part) for part in pairwise(borders))


def bridged(runs: NDArray[np.int64], gap: int) -> NDArray[np.int64]:
    """Return ``runs`` (n, 2), whose starts and stops are sorted, with those at most ``gap`` apart merged."""
    kept = np.ones(runs.shape, bool)
    kept[1:, 0] = kept[:-1, 1] = runs[1:, 0] - runs[:-1, 1] > gap
    return runs[kept].reshape(-1, 2)


def pairs(layers: Sequence[Table], queries: Range, keys: Range) -> int:
    """Return the number of (row, key) pairs of the rectangle that the layers show."""
    return sum(_pairs(layers, some, keys) for some in _slices(layers, queries))


def _pairs(layers: Sequence[Table], queries: Range, keys: Range) -> int:
    pieces, ends = _between(layers, queries)
    if len(queries) * len(keys) >= 1 << 62:
        pieces = pieces.astype(object)
    start, end = _rows_with_keys(pieces, ends, queries.start)
    high, low = (_keys_below(pieces[at], pieces[slope], start, end, keys) for at, slope in (HIGH, LOW))
    return int((high - low).sum())


def shifted(table: Table, rows: int) -> Table:
    """Return the table of the rows from ``rows`` on, which are then counted from 0."""
    moved = table.copy()
    moved[START, 1:] -= rows
    for at, slope in (LOW, HIGH):
        moved[at] += moved[slope] * rows
    return moved


def envelope(layers: Sequence[Table], rows: Range) -> Table:
    """Return the narrowest band, cut to a range of keys, that holds all pairs that the layers show to ``rows``."""
    (start, end), (low, high), (low_slope, high_slope) = rectangles(layers, rows)
    lowest = (low - np.where(low_slope, start, end - 1)).min(initial=END)
    highest = (high - np.where(high_slope, end - 1, start)).max(initial=-END)
    band, keys = (lowest, 1, highest, 1), (low.min(initial=END), 0, high.max(initial=-END), 0)
    return common(*(np.array([(-END, *piece)]).T.clip(-END, END) for piece in (band, keys)))


def outside(table: Table) -> tuple[Table, Table]:
    """Return tables of the keys before the interval of each row, and of those after it; all lie before an empty one."""
    seeing = np.concatenate(_rows_with_keys(table, _ends(table)))
    starts = distinct(table[START], seeing[abs(seeing) < MAX_TOKENS])
    _, low, low_slope, high, high_slope = _at(table, starts)
    rows, flat = np.maximum(starts, -MAX_TOKENS), np.zeros_like(starts)
    empty = low + low_slope * rows >= high + high_slope * rows
    before = np.stack([starts, flat - END, flat, np.where(empty, END, low), np.where(empty, 0, low_slope)])
    after = np.stack([starts, np.where(empty, END, high), np.where(empty, 0, high_slope), flat + END, flat])
    return simplified(before), simplified(after)


def transposed(table: Table) -> Table:
    """Return the table in which key j sees the rows that see it. Raises ValueError if a bound of ``table`` falls."""
    start, first, first_slope, stop, stop_slope = table[:, 0].tolist()
    if table.shape[1] == 1 and (first_slope or first == -END) and (stop_slope or stop == END):  # a window stays one
        piece = start, 1 - stop if stop_slope else -END, stop_slope, 1 - first if first_slope else END, first_slope
        return np.array([piece]).T
    table, empty = table.copy(), table[LOW[0]] == END
    reached = np.minimum(table[3] + table[4] * (np.append(table[START, 1:], MAX_TOKENS) - 1), END)
    # Rows without keys lie between the keys of the rows before and after them.
    table[1:, empty] = 0
    table[[LOW[0], HIGH[0]]] += np.where(empty, np.maximum.accumulate(np.where(empty, -END, reached)), 0)
    low, high = (_first_rows_above(table[START], *table[list(bound)]) for bound in (LOW, HIGH))
    starts = distinct(low[START], high[START])
    parts = (each[1:, np.searchsorted(each[START], starts, "right") - 1] for each in (high, low))
    return simplified(np.concatenate([starts[None], *parts]))


def transposed_pieces(rows: Table, keys: Table, slopes: Table) -> Table:
    """Return the transposed table of pieces as ``rectangles`` has them, whose keys follow each other."""
    first = np.where(slopes[1], rows[1] - keys[1], -END), slopes[1]
    stop = np.where(slopes[0], rows[0] - keys[0] + 1, END), slopes[0]
    bands = np.stack([np.append(-END, keys[0, 1:]), *first, *stop])
    starts = np.append(-END, keys.T.clip(0, MAX_TOKENS - 1))
    boxes = np.zeros((2, len(starts)), np.int64)
    boxes[:, 1::2], kept = rows, np.diff(starts, append=END) > 0
    return common(bands, table_of(starts[kept], *boxes[:, kept]))


def distinct(*values: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return the values of all arrays in ascending order, once each. ``np.unique`` takes ten times as long."""
    found = np.sort(np.concatenate(values), kind="stable")  # most arrays are sorted, which makes it a merge
    return found[np.append(True, found[1:] != found[:-1])] if len(found) else found


def common(one: Table, other: Table) -> Table:
    """Return the table of the pairs that both show."""
    if one.shape[1] == other.shape[1] == 1:
        return _common_of_pieces(one[:, 0].tolist(), other[:, 0].tolist())
    starts = distinct(one[START], other[START])
    ends, slices = np.append(starts[1:], MAX_TOKENS), Range(0, len(starts)).split(SLICE_PIECES)
    return simplified(np.concatenate([_common(one, other, starts[s.slice], ends[s.slice]) for s in slices], axis=1))


def _common(one: Table, other: Table, starts: Table, ends: Table) -> Table:
    """Return the pieces of ``common`` for ranges of rows in which neither table begins a piece."""
    crossings = [starts]
    for at, slope in (LOW, HIGH):
        (a, m), (b, n) = (_at(table, starts)[[at, slope]] for table in (one, other))
        row = (b - a) * (m - n)  # slopes are 0 or 1
        crossings.append(row[(m != n) & (row > np.maximum(starts, -MAX_TOKENS)) & (row < ends)])
    starts = distinct(*crossings)
    # Bounds that are equal at a row differ at the next one, unless the piece ends there.
    rows, found = np.maximum(starts, -MAX_TOKENS), [starts]
    pieces, choices = (_at(one, starts), _at(other, starts)), ((LOW, np.maximum), (HIGH, np.minimum))
    for (at, slope), choose in choices:
        values = [each[at] + each[slope] * rows for each in pieces]
        ranks = [2 * value + each[slope] for value, each in zip(values, pieces, strict=True)]
        first = choose(*ranks) == ranks[0]
        found += [np.where(first, pieces[0][line], pieces[1][line]) for line in (at, slope)]
    return np.stack(found)


def _common_of_pieces(one: list[int], other: list[int]) -> Table:
    """Return ``common`` of two single pieces, with Python's integers: loops combine such masks for each call."""
    crossings = {(other[at] - one[at]) * (one[m] - other[m]) for at, m in (LOW, HIGH) if one[m] != other[m]}
    starts, pieces, all_show_keys = [-END, *sorted(row for row in crossings if abs(row) < MAX_TOKENS)], [], True
    for start, end in zip(starts, [*starts[1:], MAX_TOKENS], strict=True):
        row, sample = max(start, -MAX_TOKENS), min(max(start, 0), end - 1)
        _, low_slope, low = max((piece[1] + piece[2] * row, piece[2], piece[1]) for piece in (one, other))
        _, high_slope, high = min((piece[3] + piece[4] * row, piece[4], piece[3]) for piece in (one, other))
        pieces.append((start, low, low_slope, high, high_slope))
        all_show_keys &= low + low_slope * sample < high + high_slope * sample
    table = np.array(pieces, np.int64).T
    return table if all_show_keys else simplified(table)


def _at(table: Table, rows: Table) -> Table:
    """Return the piece of each row."""
    return table[:, np.searchsorted(table[START], rows, "right") - 1]


def _first_rows_above(start: Table, at: Table, slope: Table) -> Table:
    """Return the first row at which a bound is above each key: first keys of pieces, ``at`` and ``slope``."""
    begin = at + slope * np.maximum(start, -MAX_TOKENS)
    end = np.minimum(at + slope * (np.append(start[1:], MAX_TOKENS) - 1), END)
    before = np.append(-END, end[:-1])
    if (begin[1:] < before[1:]).any():
        raise ValueError("the rows that see a key are not an interval, because a bound of the mask falls")
    # Up to where a piece begins, its first row is the first one above. From there on the rows follow the slope.
    keys = np.append(np.stack([before, begin], axis=1).ravel(), end[-1])
    rows = np.append(np.stack([start, 1 - at], axis=1).ravel(), END)
    slopes = np.append(np.stack([np.zeros_like(slope), np.ones_like(slope)], axis=1).ravel(), 0)
    keys[0] = -END
    kept = np.append(keys[1:] > keys[:-1], True)
    return np.stack([keys, rows, slopes])[:, kept]


def _between(layers: Sequence[Table], rows: Range) -> tuple[Table, Table]:
    """Return the pieces of all layers that have some of ``rows``, and where each ends among them."""
    if not len(rows):
        return layers[0][:, :0], layers[0][START, :0]
    places = [np.searchsorted(table[START], (rows.start + 1, rows.stop)) for table in layers]
    pieces = [table[:, first - 1 : last] for table, (first, last) in zip(layers, places, strict=True)]
    ends = [np.append(some[START, 1:], rows.stop) for some in pieces]
    return np.concatenate(pieces, axis=1), np.concatenate(ends)


def _rows_with_keys(pieces: Table, ends: Table, first: int = -MAX_TOKENS) -> tuple[Table, Table]:
    """Return the first row from ``first`` on that sees a key in each piece, and the one after the last: equal if none.

    ``ends`` are the rows after the last of each piece.
    """
    start, end = np.maximum(pieces[START], first), ends
    gap, widening = pieces[3] - pieces[1], pieces[4] - pieces[2]
    start = np.where(widening > 0, np.maximum(start, 1 - gap), start)
    end = np.where(widening < 0, np.minimum(end, gap), end)
    return start, np.where((widening == 0) & (gap <= 0), start, np.maximum(start, end))


def _ends(table: Table) -> Table:
    return np.append(table[START, 1:], MAX_TOKENS)


def _keys_below(at: Table, slope: Table, start: Table, end: Table, keys: Range) -> Table:
    """Return for each piece how many of ``keys`` lie below a bound, summed over the rows from ``start`` to ``end``."""
    flat = (end - start) * np.clip(at - keys.start, 0, len(keys))
    first = np.clip(keys.start - at, start, end)  # from here on the bound rises through the keys
    last = np.clip(keys.stop - at, start, end)  # from here on all keys are below it
    rising = (first + last - 1 + 2 * (at - keys.start)) * (last - first) // 2
    return np.where(slope == 0, flat, rising + (end - last) * len(keys))


def is_table(rows: list[Any]) -> bool:
    """Whether ``rows``, from a record, are those of a table."""
    if len(rows) != 5 or not all(isinstance(row, list) and len(row) == len(rows[0]) > 0 for row in rows):
        return False
    if not all(type(x) is int and abs(x) <= 2 * END for row in rows for x in row):
        return False
    starts, slopes = rows[START], {*rows[LOW[1]], *rows[HIGH[1]]}
    return starts[0] == -END and starts == sorted(set(starts)) and slopes <= {0, 1}
