"""The operations of ``tables`` for many tables at once, which lie side by side in one array of ``pieces``.

Only the first piece of a table starts at ``-END``, which tells the tables apart. Each function returns the same pieces
as its namesake in ``tables`` would for each table.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from ..ranges import Range
from . import tables
from .base import ANY
from .patterns import Integers, consecutive
from .table_parts import distinct
from .tables import END, HIGH, LOW, MAX_TOKENS, NOTHING, START, Table


def first_pieces(pieces: Table) -> Integers:
    """Return the index of the first piece of each table."""
    return np.flatnonzero(pieces[START] == -END)


def piece_counts(pieces: Table) -> Integers:
    """Return the number of pieces of each table."""
    return np.diff(first_pieces(pieces), append=pieces.shape[1])


def owners(pieces: Table) -> Integers:
    """Return the number of the table of each piece."""
    return np.cumsum(pieces[START] == -END) - 1


def ends(pieces: Table) -> Integers:
    """Return the row at which each piece ends."""
    next_starts = np.append(pieces[START, 1:], -END)
    return np.where(next_starts == -END, MAX_TOKENS, next_starts)


def taken(pieces: Table, numbers: Integers) -> Table:
    """Return the tables with these ``numbers``, which may repeat."""
    return pieces[:, consecutive(first_pieces(pieces)[numbers], piece_counts(pieces)[numbers])]


def simplified(pieces: Table) -> Table:
    """Give all empty pieces the bounds ``NOTHING``, and merge neighbours with equal bounds. Overwrites ``pieces``."""
    start, end = tables.rows_with_keys(pieces, ends(pieces))
    pieces[1:, start >= end] = np.array(NOTHING)[:, None]
    is_kept = pieces[START] == -END
    is_kept[1:] |= (pieces[1:, 1:] != pieces[1:, :-1]).any(axis=0)
    return pieces[:, is_kept]


def bounds(pieces: Table, rows: Range) -> Integers:
    """Return the first key of each row, and the one after its last: (2, tables, rows)."""
    first_rows = np.maximum(pieces[START], rows.start)
    counts = np.minimum(ends(pieces), rows.stop) - first_rows
    kept = np.flatnonzero(counts > 0)
    all_bounds = tables.bounds_of_pieces(pieces.take(kept, axis=1), first_rows[kept], counts[kept])
    return all_bounds.reshape(2, len(first_pieces(pieces)), len(rows))


class Rectangles(NamedTuple):
    """The results of ``tables.rectangles``, each (2, n), and the numbers of the tables that are their ``owners``."""

    rows: Integers
    keys: Integers
    slopes: Integers
    owners: Integers


def rectangles(pieces: Table, piece_ends: Integers, rows: Range = ANY) -> Rectangles:
    """Return the bounding rectangle of each piece that shows keys to some of ``rows`` before its end."""
    start, end = tables.rows_with_keys(pieces, np.minimum(piece_ends, rows.stop), rows.start)
    return Rectangles(*tables.rectangles_of_pieces(pieces, piece_ends, rows), owners(pieces)[start < end])


def shows_keys(pieces: Table) -> NDArray[np.bool_]:
    """Return for each table whether any row sees a key."""
    visible = rectangles(pieces, ends(pieces))
    _, key_stops = visible.keys
    return np.bincount(visible.owners[key_stops > 0], minlength=len(first_pieces(pieces))) > 0


def common(one: Table, other: Table) -> Table:
    """Return the pairs that both show, table by table."""
    starts, first, second = _aligned(one, other)
    # A range of rows is cut again where a sloped bound of one piece crosses a constant bound of the other.
    cuts = np.sort(np.stack([starts, *tables.crossings(first, second, starts, ends(starts[None]))], axis=1))
    ranges, places = np.nonzero(np.diff(cuts, prepend=-END - 1))
    return simplified(tables.narrower(first[:, ranges], second[:, ranges], cuts[ranges, places]))


def transposed(pieces: Table) -> tuple[Table, NDArray[np.bool_]]:
    """Return the tables in which key j sees the rows that see it, and whether a bound of each table falls.

    Where one falls, the rows that see a key are no interval, and the result is meaningless.
    """
    # Move each empty piece to the highest bound before it, so that empty pieces make no bound fall.
    (low_at, _), (high_at, high_slope) = LOW, HIGH
    table_numbers = owners(pieces)
    is_empty = pieces[low_at] == END
    last_high = np.minimum(pieces[high_at] + pieces[high_slope] * (ends(pieces) - 1), END)
    highest = running_maximum(np.where(is_empty, -END, last_high), table_numbers)
    pieces = pieces.copy()
    pieces[1:, is_empty] = 0
    pieces[[low_at, high_at]] += np.where(is_empty, highest, 0)

    # A key is seen from the first row whose upper bound is above it, until the first whose lower bound is.
    first_rows, high_falls = _first_rows_above(pieces[[START, *HIGH]])
    stop_rows, low_falls = _first_rows_above(pieces[[START, *LOW]])
    starts, first_rows, stop_rows = _aligned(first_rows, stop_rows)
    return simplified(np.concatenate([starts[None], first_rows[1:], stop_rows[1:]])), high_falls | low_falls


def transposed_pieces(rows: Table, keys: Table, slopes: Table, counts: Integers) -> Table:
    """Return transposed tables, each of ``counts[i]`` pieces in the form of ``rectangles``.

    The keys of these pieces must ascend without overlap.
    """
    is_first = consecutive(np.zeros_like(counts), counts) == 0
    low_slope, high_slope = slopes
    new_low = np.where(high_slope, rows[1] - keys[1], -END)
    new_high = np.where(low_slope, rows[0] - keys[0] + 1, END)
    bands = np.stack([np.where(is_first, -END, keys[0]), new_low, high_slope, new_high, low_slope])

    # Each rectangle is followed by an empty gap, unless the next begins at once. Another gap precedes the first.
    first_keys, key_stops = keys.clip(0, MAX_TOKENS - 1)
    boxes = np.zeros((5, len(first_keys), 3), np.int64)
    boxes[START] = np.stack([np.full_like(first_keys, -END), first_keys, key_stops], axis=1)
    boxes[[LOW[0], HIGH[0]], :, 1] = rows
    has_gap = np.roll(is_first, -1) | (key_stops < np.roll(first_keys, -1))
    return common(bands, simplified(boxes[:, np.stack([is_first, np.ones_like(is_first), has_gap], axis=1)]))


def running_maximum(values: Integers, groups: Integers) -> Integers:
    """Return ``np.maximum.accumulate`` of the ``values`` in each group. The numbers in ``groups`` must ascend.

    >>> running_maximum(np.array([5, 3, 1, 2, 0]), np.array([0, 0, 1, 1, 1]))
    array([5, 5, 1, 2, 2])
    """
    ordered = distinct(values)
    offsets = groups * len(ordered)
    return ordered[np.maximum.accumulate(ordered.searchsorted(values) + offsets) - offsets]


def _aligned(one: Table, other: Table) -> tuple[Integers, Table, Table]:
    """Return the starts of the pieces of both, table by table, and the piece of each that holds these starts."""
    starts = np.concatenate([one[START], other[START]])
    table_numbers = np.concatenate([owners(one), owners(other)])
    order = np.lexsort((starts, table_numbers))
    starts = starts[order]
    table_numbers = table_numbers[order]
    is_of_one = order < one.shape[1]
    is_last = np.append((starts[1:] != starts[:-1]) | (table_numbers[1:] != table_numbers[:-1]), True)
    first = np.cumsum(is_of_one)[is_last] - 1
    second = np.cumsum(~is_of_one)[is_last] - 1
    return starts[is_last], one[:, first], other[:, second]


def _first_rows_above(bound: Table) -> tuple[Table, NDArray[np.bool_]]:
    """Invert a ``bound`` (start, at, slope) of each table. Also return the tables in which it falls, as booleans."""
    start, at, slope = bound
    is_first = start == -END
    is_last = np.append(is_first[1:], True)
    begin = at + slope * np.maximum(start, -MAX_TOKENS)
    end = np.minimum(at + slope * (ends(bound) - 1), END)
    before = np.where(is_first, -END, np.roll(end, 1))
    falls = np.logical_or.reduceat((begin < before) & ~is_first, first_pieces(bound))
    # A falling bound is replaced by one that shows nothing, so that the result still consists of tables.
    is_valid = ~falls[owners(bound)]
    before, begin, end = np.where(is_valid, [before, begin, end], -END)
    # Each piece gives two. The keys that the bound jumps over map to its first row; later keys follow the slope. A
    # third one follows the last piece of a table, for the keys that the bound never passes.
    keys = np.stack([before, begin, end], axis=1)
    rows = np.stack([start, 1 - at, np.full_like(start, END)], axis=1)
    slopes = np.broadcast_to([0, 1, 0], keys.shape)
    has_keys = np.stack([before < begin, begin < end, is_last], axis=1)
    return np.stack([keys[has_keys], rows[has_keys], slopes[has_keys]]), falls
