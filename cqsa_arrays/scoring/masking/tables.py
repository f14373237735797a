"""Piecewise straight bounds as one array, so that operations on millions of pieces take milliseconds.

A table has five rows, and a column for each piece: ``start, low_at, low_slope, high_at, high_slope``. A piece holds the
rows of the mask from its ``start`` to that of the next piece; the first piece starts at ``-END``. Row r sees the keys
``low_at + low_slope * r <= j < high_at + high_slope * r``. Slopes are 0 or 1.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, pairwise, starmap
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from ..ranges import Range
from . import few_pieces
from .base import ANY
from .few_pieces import END as END
from .few_pieces import MAX_TOKENS as MAX_TOKENS
from .few_pieces import NOTHING as NOTHING
from .table_parts import aligned, distinct, joined, pieces_at, with_stops

# int64; Python integers where numbers of pairs exceed 64 bits.
Table = NDArray[Any]
# The rows of a table. LOW and HIGH are those of ``at`` and ``slope`` of each bound.
START = 0
LOW = (1, 2)
HIGH = (3, 4)
# Operations on at most this many pieces in all use ``few_pieces``.
FEW_PIECES = 8
# Long tables are processed in slices of this many pieces: temporary arrays take some 200 bytes for each.
SLICE_PIECES = 1 << 15


def table_of(starts: NDArray[np.int64], low: NDArray[np.int64], high: NDArray[np.int64]) -> Table:
    """Return the table in which the rows from ``starts[i]`` on see the keys ``low[i] <= j < high[i]``.

    The first piece must start at row 0. Without any piece, no row sees a key.
    """
    if not len(starts):
        return np.array([(-END, *NOTHING)], np.int64).T
    slopes = np.broadcast_to(np.int64(0), starts.shape)  # constant bounds
    table = np.stack([starts, low, slopes, high, slopes])
    table[START, 0] = -END  # as in every table
    return simplified(table)


def _are_few(*tables: Table) -> bool:
    return sum([table.shape[1] for table in tables]) <= FEW_PIECES


def _of_pieces(pieces: Sequence[few_pieces.Piece]) -> Table:
    return np.array(pieces, np.int64).T


def simplified(table: Table) -> Table:
    """Give all empty pieces the bounds ``NOTHING``, and merge neighbours with equal bounds. Overwrites ``table``."""
    if _are_few(table):
        return _of_pieces(few_pieces.simplified(table.T.tolist()))
    return of_parts(_parts(table))


def of_parts(parts: Iterable[Table], *candidates: Table) -> Table:
    """Return the ``simplified`` table of consecutive ``parts``, or one of the ``candidates`` that equals it."""
    return joined(_simplified_parts(parts), *candidates)


def _simplified_parts(parts: Iterable[Table]) -> Iterator[Table]:
    last_bounds = None
    for pieces, ends in _with_ends(parts):
        start, end = rows_with_keys(pieces, ends)
        pieces[1:, start >= end] = np.array(NOTHING)[:, None]
        first_changes = pieces[1:, 0].tolist() != last_bounds
        last_bounds = pieces[1:, -1].tolist()
        yield pieces[:, np.append(first_changes, (pieces[1:, 1:] != pieces[1:, :-1]).any(axis=0))]


def _parts(table: Table) -> Iterator[Table]:
    """Yield a few pieces of ``table`` at a time, as views."""
    return (table[:, first : first + SLICE_PIECES] for first in range(0, table.shape[1], SLICE_PIECES))


def _with_ends(parts: Iterable[Table]) -> Iterator[tuple[Table, Table]]:
    """Yield each part, and the row at which each of its pieces ends."""
    for pieces, stop in with_stops(parts, MAX_TOKENS):
        yield pieces, np.append(pieces[START, 1:], stop)


def bounds(table: Table, rows: Range) -> NDArray[np.int64]:
    """Return the first key of each row, and the one after its last: (2, rows)."""
    if not len(rows):
        return np.empty((2, 0), np.int64)
    first, last = table[START].searchsorted((rows.start + 1, rows.stop))
    pieces = table[:, first - 1 : last]
    borders = np.append(pieces[START], rows.stop)
    borders[0] = rows.start
    return bounds_of_pieces(pieces, borders[:-1], borders[1:] - borders[:-1])


def bounds_of_pieces(pieces: Table, first_rows: Table, counts: Table) -> NDArray[np.int64]:
    """Return the ``bounds`` of ``counts`` rows of each piece, from its ``first_rows`` on. No count may be 0.

    A GPU waits for the bounds of millions of rows, and new memory takes longer than arithmetic. So the result is the
    only array of rows: it first gets the step from each row to the next, and then their running sum.
    """
    offsets = pieces[LOW[0] :: 2]
    slopes = pieces[LOW[1] :: 2]
    jumps = offsets + slopes * first_rows
    last_bounds = jumps + slopes * (counts - 1)
    jumps[:, 1:] -= last_bounds[:, :-1]

    steps = slopes.repeat(counts, axis=1)
    places = counts.cumsum() - counts
    steps[0, places] = jumps[0]
    steps[1, places] = jumps[1]
    return steps.cumsum(axis=1, out=steps)


def rectangles(layers: Sequence[Table], rows: Range) -> tuple[Table, Table, Table]:
    """Return the bounding rectangle of each piece that shows keys to some of ``rows``.

    The results are the rows (start, stop), the keys (start, stop) and the slopes (low, high), each (2, pieces).
    """
    return rectangles_of_pieces(*_pieces_within(layers, rows), rows)


def rectangles_of_pieces(pieces: Table, ends: Table, rows: Range) -> tuple[Table, Table, Table]:
    """Return ``rectangles`` for pieces of any tables, which end at the rows ``ends``."""
    start, end = rows_with_keys(pieces, np.minimum(ends, rows.stop), rows.start)
    _, low, low_slope, high, high_slope = pieces
    columns = np.array([start, end, low + low_slope * start, high + high_slope * (end - 1), low_slope, high_slope])
    columns = columns[:, start < end]
    return columns[:2], columns[2:4], columns[4:]


def runs(layers: Sequence[Table], rows: Range) -> tuple[Range, ...]:
    """Return sorted, disjoint ranges that hold all keys that any of ``rows`` sees in one of the layers."""
    if _are_few(*layers):
        return few_pieces.runs([table.T.tolist() for table in layers], rows)
    parts = []
    for some in slices(layers, rows):
        keys = np.maximum(rectangles(layers, some)[1], 0)
        parts.append(bridged(np.sort(keys[:, keys[0] < keys[1]]).T, 0))
    merged = parts[0] if len(parts) == 1 else bridged(np.sort(np.concatenate(parts), axis=0), 0)
    return tuple(Range(*run) for run in merged.tolist())


def shows_keys(table: Table) -> bool:
    """Whether any row sees a key."""
    if _are_few(table):
        return bool(runs([table], ANY))
    for some in slices([table], ANY):
        _, (_, key_stops), _ = rectangles([table], some)
        if (key_stops > 0).any():
            return True
    return False


def busiest_rows(layers: Sequence[Table], rows: Range, keys: Range) -> Range:
    """Return those of ``rows`` that see most of the ``keys`` in all layers together; an empty range if none sees any.

    Each row counts with the wider end of its piece, so the result is exact only for pieces of constant width.
    """
    busiest = Range(rows.start, rows.start)
    max_width = 0
    for some in slices(layers, rows):
        (start, stop), (low, high), (low_slope, high_slope) = rectangles(layers, some)
        if not len(start):
            continue
        steps = stop - 1 - start
        bounds = np.array([[low, high - high_slope * steps], [low + low_slope * steps, high]])  # of first and last rows
        bounds = bounds.clip(keys.start, keys.stop)
        widths = (bounds[:, 1] - bounds[:, 0]).max(axis=0)
        # A piece adds its width at its first row, and takes it away after its last.
        borders, places = np.unique(np.concatenate([start, stop]), return_inverse=True)
        totals = np.bincount(places, np.concatenate([widths, -widths])).cumsum()[:-1]
        place = totals.argmax()
        if totals[place] > max_width:
            max_width = totals[place]
            busiest = Range(int(borders[place]), int(borders[place + 1]))
    return busiest


def slices(layers: Sequence[Table], rows: Range) -> Iterator[Range]:
    """Split ``rows`` so that each part has about ``SLICE_PIECES`` in all layers together."""
    finest = max((table[START] for table in layers), key=len)
    all_pieces = sum(table.shape[1] for table in layers)
    step = max(1, SLICE_PIECES * len(finest) // all_pieces)
    starts = finest[step::step].tolist()
    borders = [rows.start, *(row for row in starts if rows.start < row < rows.stop), rows.stop]
    return (Range(*part) for part in pairwise(borders))


def bridged(runs: NDArray[np.int64], gap: int) -> NDArray[np.int64]:
    """Return ``runs`` (n, 2), whose starts and stops are sorted, with those at most ``gap`` apart merged."""
    kept = np.ones(runs.shape, bool)
    kept[1:, 0] = kept[:-1, 1] = runs[1:, 0] - runs[:-1, 1] > gap
    return runs[kept].reshape(-1, 2)


def pairs(layers: Sequence[Table], queries: Range, keys: Range) -> int:
    """Return the number of (row, key) pairs of the rectangle that the layers show."""
    return sum(pairs_of_pieces(*_pieces_within(layers, some), some, keys) for some in slices(layers, queries))


def pairs_of_pieces(pieces: Table, ends: Table, queries: Range, keys: Range) -> int:
    """Return ``pairs`` for pieces of any tables, which end at the rows ``ends``."""
    if len(queries) * len(keys) >= 1 << 62:  # the count may overflow int64
        pieces = pieces.astype(object)
    start, end = rows_with_keys(pieces, np.minimum(ends, queries.stop), queries.start)
    high, low = (_keys_below(pieces[at], pieces[slope], start, end, keys) for at, slope in (HIGH, LOW))
    return int((high - low).sum())


def diagonal_pairs(layers: Sequence[Table], rows: Range) -> int:
    """Return how many of the ``rows`` see the key with their own number."""
    count = 0
    for some in slices(layers, rows):
        (start, low, low_slope, high, high_slope), end = _pieces_within(layers, some)
        # A flat bound crosses the diagonal. A sloped one runs beside it, and hides all of it or none.
        start = np.maximum(start.clip(some.start), np.where(low_slope, 0, low))
        end = np.minimum(end, np.where(high_slope, end, high))
        is_hidden = ((low_slope > 0) & (low > 0)) | ((high_slope > 0) & (high <= 0))
        count += int((end - start)[(start < end) & ~is_hidden].sum())
    return count


def shifted(table: Table, rows: int) -> Table:
    """Return the table of the rows from ``rows`` on, which are then counted from 0."""
    moved = table.copy()
    moved[START, 1:] -= rows
    for at, slope in (LOW, HIGH):
        moved[at] += moved[slope] * rows
    return moved


def envelope(layers: Sequence[Table], rows: Range) -> Table:
    """Return the narrowest band, cut to a range of keys, that holds all pairs that the layers show to ``rows``."""
    return _envelope([_extremes(*_pieces_within(layers, some), some) for some in slices(layers, rows)])


def envelope_of_pieces(pieces: Table, ends: Table, rows: Range) -> Table:
    """Return ``envelope`` for pieces of any tables, which end at the rows ``ends``."""
    return _envelope([_extremes(pieces, ends, rows)])


class _Extremes(NamedTuple):
    """Visible pairs have ``low_diagonal <= key - row < high_diagonal`` and ``low_key <= key < high_key``."""

    low_diagonal: int
    high_diagonal: int
    low_key: int
    high_key: int


def _extremes(pieces: Table, ends: Table, rows: Range) -> _Extremes:
    (start, end), (low, high), (low_slope, high_slope) = rectangles_of_pieces(pieces, ends, rows)
    # A constant lower bound reaches its lowest diagonal at the last row, an upper one its highest at the first.
    low_diagonal = (low - np.where(low_slope, start, end - 1)).min(initial=END)
    high_diagonal = (high - np.where(high_slope, end - 1, start)).max(initial=-END)
    return _Extremes(low_diagonal, high_diagonal, low.min(initial=END), high.max(initial=-END))


def _envelope(extremes: Sequence[_Extremes]) -> Table:
    low_diagonals, high_diagonals, low_keys, high_keys = zip(*extremes, strict=True)
    band = np.array([(-END, min(low_diagonals), 1, max(high_diagonals), 1)]).T
    keys = np.array([(-END, min(low_keys), 0, max(high_keys), 0)]).T
    return common(band.clip(-END, END), keys.clip(-END, END))


def outside(table: Table) -> tuple[Table, Table]:
    """Return two tables: the keys before the interval of each row, and the keys after it.

    If the interval of a row is empty, all keys count as before it.
    """
    if _are_few(table):
        sides = few_pieces.outside(table.T.tolist())
        return _of_pieces(sides.before), _of_pieces(sides.after)
    before = of_parts(before for before, _ in _outside_parts(table))
    after = of_parts(after for _, after in _outside_parts(table))
    return before, after


def _outside_parts(table: Table) -> Iterator[tuple[Table, Table]]:
    for pieces, ends in _with_ends(_parts(table)):
        # Also cut the pieces where their intervals become empty, or stop being so.
        changes = np.concatenate(rows_with_keys(pieces, ends))
        starts = distinct(pieces[START], changes[(abs(changes) < MAX_TOKENS) & (changes < ends[-1])])
        _, low, low_slope, high, high_slope = pieces_at(pieces, starts)
        rows = np.maximum(starts, -MAX_TOKENS)
        flat = np.zeros_like(starts)
        empty = low + low_slope * rows >= high + high_slope * rows
        before = np.stack([starts, flat - END, flat, np.where(empty, END, low), np.where(empty, 0, low_slope)])
        after = np.stack([starts, np.where(empty, END, high), np.where(empty, 0, high_slope), flat + END, flat])
        yield before, after


def transposed(table: Table) -> Table:
    """Return the table in which key j sees the rows that see it. Raises ValueError if a bound of ``table`` falls."""
    start, low_at, low_slope, high_at, high_slope = table[:, 0].tolist()
    if table.shape[1] == 1 and (low_slope or low_at == -END) and (high_slope or high_at == END):
        # A single piece whose bounds are sloped or open is a window. Its transpose is its mirror image.
        new_low = 1 - high_at if high_slope else -END
        new_high = 1 - low_at if low_slope else END
        return np.array([(start, new_low, high_slope, new_high, low_slope)]).T

    # A key is seen from the first row whose upper bound is above it, until the first whose lower bound is.
    return of_parts(aligned(_first_rows_above(table, HIGH), _first_rows_above(table, LOW)))


def transposed_pieces(rows: Table, keys: Table, slopes: Table) -> Table:
    """Return the transposed table of pieces in the form of ``rectangles``. Their keys must ascend without overlap.

    Each transposed piece is the intersection of a band, from its sloped bounds, with its transposed rectangle.
    """
    low_slope, high_slope = slopes
    new_low = np.where(high_slope, rows[1] - keys[1], -END)
    new_high = np.where(low_slope, rows[0] - keys[0] + 1, END)
    bands = np.stack([np.append(-END, keys[0, 1:]), new_low, high_slope, new_high, low_slope])

    # The rectangles alternate with the empty gaps between them. Gaps of length 0 are dropped.
    starts = np.append(-END, keys.T.clip(0, MAX_TOKENS - 1))
    boxes = np.zeros((2, len(starts)), np.int64)
    boxes[:, 1::2] = rows
    kept = np.diff(starts, append=END) > 0
    return common(bands, table_of(starts[kept], *boxes[:, kept]))


def common(one: Table, other: Table) -> Table:
    """Return the table of the pairs that both show. It is not a copy if it equals one of them."""
    if _are_few(one, other):
        first = one.T.tolist()
        second = other.T.tolist()
        pieces = few_pieces.common(first, second)
        if pieces == first:
            return one
        return other if pieces == second else _of_pieces(pieces)
    parts = _with_ends(aligned(_parts(one), _parts(other)))
    return of_parts(starmap(_common, parts), one, other)


def _common(both: Table, ends: Table) -> Table:
    """Return the pieces of ``common`` for a part of two ``aligned`` tables."""
    first = both[:5]
    second = both[[START, 5, 6, 7, 8]]
    starts = distinct(both[START], *crossings(first, second, both[START], ends))
    return narrower(pieces_at(first, starts), pieces_at(second, starts), starts)


def crossings(first: Table, second: Table, starts: Table, ends: Table) -> Iterator[Table]:
    """Yield for each bound the row at which it crosses in each pair of pieces, of which one has a slope.

    If that is not within the range from ``starts`` to ``ends``, the start takes its place.
    """
    for at, slope in (LOW, HIGH):
        row = (second[at] - first[at]) * (first[slope] - second[slope])  # dividing by 1 or -1 is like multiplying
        crosses = (first[slope] != second[slope]) & (row > np.maximum(starts, -MAX_TOKENS)) & (row < ends)
        yield np.where(crosses, row, starts)


def narrower(first: Table, second: Table, starts: Table) -> Table:
    """Return the intersection of each pair of pieces, for a range of rows from ``starts`` on without a crossing."""
    # Take the higher of the lower bounds and the lower of the upper bounds. Compare them at the first row. If they are
    # equal there, their slopes decide, as they would at the next row.
    rows = np.maximum(starts, -MAX_TOKENS)
    result = [starts]
    for (at, slope), choose in ((LOW, np.maximum), (HIGH, np.minimum)):
        # Twice the value plus the slope orders the bounds by value, and then by slope.
        first_rank, second_rank = (
            2 * (pieces[at] + pieces[slope] * rows) + pieces[slope] for pieces in (first, second)
        )
        takes_first = choose(first_rank, second_rank) == first_rank
        result.append(np.where(takes_first, first[at], second[at]))
        result.append(np.where(takes_first, first[slope], second[slope]))
    return np.stack(result)


def _first_rows_above(table: Table, bound: tuple[int, int]) -> Iterator[Table]:
    """Invert a ``bound`` that never falls: yield for each key the first row at which the bound is above it.

    The parts (3, n) have pieces of keys: first key, ``at`` and ``slope``. Raises ValueError if the bound falls.
    """
    at_row, slope_row = bound
    highest = -END  # of the upper bounds so far
    reached = -END  # by this bound so far
    for pieces, ends in _with_ends(_parts(table)):
        start, low_at, _, high_at, high_slope = pieces
        # Move each empty piece to the highest bound before it, so that empty pieces make no bound fall.
        empty = low_at == END
        last_high = np.where(empty, -END, np.minimum(high_at + high_slope * (ends - 1), END))
        running_high = np.maximum.accumulate(last_high.clip(highest))
        at = np.where(empty, running_high, pieces[at_row])
        slope = np.where(empty, 0, pieces[slope_row])

        begin = np.maximum(at + slope * np.maximum(start, -MAX_TOKENS), -END)
        end = np.minimum(at + slope * (ends - 1), END)
        before = np.append(reached, end[:-1])
        if (begin < before).any():
            raise ValueError("the rows that see a key are not an interval, because a bound of the mask falls")
        # Each piece gives two. The keys that the bound jumps over map to its first row; later keys follow the slope.
        jumps = np.stack([before, start, np.zeros_like(slope)])
        rises = np.stack([begin, 1 - at, np.ones_like(slope)])
        has_keys = np.stack([before < begin, begin < end], axis=1)
        yield np.stack([jumps, rises], axis=2)[:, has_keys]
        highest = running_high[-1]
        reached = end[-1]
    yield np.array([(reached, END, 0)]).T  # the keys that the bound never passes


def _pieces_within(layers: Sequence[Table], rows: Range) -> tuple[Table, Table]:
    """Return the pieces of all layers that overlap ``rows``, and the row at which each ends within them."""
    if not len(rows):
        return layers[0][:, :0], layers[0][START, :0]
    borders = np.array((rows.start + 1, rows.stop))
    places = [table[START].searchsorted(borders).tolist() for table in layers]
    parts = [table[:, first - 1 : last] for table, (first, last) in zip(layers, places, strict=True)]
    pieces = np.concatenate(parts, axis=1)
    # A piece ends where the next begins, unless it is the last of its layer.
    ends = np.empty(pieces.shape[1], np.int64)
    ends[:-1] = pieces[START, 1:]
    ends[[stop - 1 for stop in accumulate(part.shape[1] for part in parts)]] = rows.stop
    return pieces, ends


def rows_with_keys(pieces: Table, ends: Table, first: int = -MAX_TOKENS) -> tuple[Table, Table]:
    """Return the first row from ``first`` on that sees a key in each piece, and the one after the last: equal if none.

    ``ends`` are the rows after the last of each piece.
    """
    # The interval of row r has gap + widening * r keys.
    gap = pieces[HIGH[0]] - pieces[LOW[0]]
    widening = pieces[HIGH[1]] - pieces[LOW[1]]
    start = np.maximum(pieces[START], first)
    start = np.where(widening > 0, np.maximum(start, 1 - gap), start)
    end = np.where(widening < 0, np.minimum(ends, gap), ends)
    return start, np.where((widening == 0) & (gap <= 0), start, np.maximum(start, end))


def _keys_below(at: Table, slope: Table, start: Table, end: Table, keys: Range) -> Table:
    """Return for each piece how many of ``keys`` lie below a bound, summed over the rows from ``start`` to ``end``."""
    flat = (end - start) * np.clip(at - keys.start, 0, len(keys))
    first = np.clip(keys.start - at, start, end)  # from here on the bound rises through the keys
    last = np.clip(keys.stop - at, start, end)  # from here on all keys are below it
    rising = (first + last - 1 + 2 * (at - keys.start)) * (last - first) // 2
    return np.where(slope == 0, flat, rising + (end - last) * len(keys))
