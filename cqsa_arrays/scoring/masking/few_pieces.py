"""The operations of ``tables`` in Python's integers, with the same results. Up to a few pieces, that is faster.

A decoder builds such a mask in each step, and NumPy takes some microseconds for each operation, however small.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from ..ranges import Range
from .base import ANY, joined

# Tokens are fewer than MAX_TOKENS. Bounds beyond END are cut to it, so that all sums fit 64 bits.
MAX_TOKENS = ANY.stop
END = 2 * ANY.stop
# The bounds of a piece without keys. They are the most extreme ones, so they win in every intersection.
NOTHING = (END, 0, -END, 0)

# A column of a table: start, low_at, low_slope, high_at, high_slope.
type Piece = Sequence[int]


class Sides(NamedTuple):
    """The pieces of the keys ``before`` the interval of each row, and of those ``after`` it."""

    before: list[Piece]
    after: list[Piece]


def _with_ends(pieces: Sequence[Piece], last_end: int = MAX_TOKENS) -> Iterator[tuple[Piece, int]]:
    return zip(pieces, [*[piece[0] for piece in pieces[1:]], last_end], strict=True)


def _rows_with_keys(piece: Piece, end: int, first: int = -MAX_TOKENS) -> tuple[int, int]:
    start, low, low_slope, high, high_slope = piece
    start = max(start, first)
    gap = high - low
    if high_slope > low_slope:
        start = max(start, 1 - gap)
    elif high_slope < low_slope:
        end = min(end, gap)
    elif gap <= 0:
        end = start
    return start, max(start, end)


def simplified(pieces: Sequence[Piece]) -> list[Piece]:
    """Give all empty pieces the bounds ``NOTHING``, and merge neighbours with equal bounds."""
    kept: list[Piece] = []
    last_bounds = None
    for piece, end in _with_ends(pieces):
        first, stop = _rows_with_keys(piece, end)
        bounds = tuple(piece[1:]) if first < stop else NOTHING
        if bounds != last_bounds:
            kept.append([piece[0], *bounds])
        last_bounds = bounds
    return kept


def common(one: Sequence[Piece], other: Sequence[Piece]) -> list[Piece]:
    """Return the pieces of the pairs that both show."""
    first_starts = [piece[0] for piece in one]
    second_starts = [piece[0] for piece in other]
    starts = sorted({*first_starts, *second_starts})
    pieces: list[Piece] = []
    for start, end in zip(starts, [*starts[1:], MAX_TOKENS], strict=True):
        first = one[bisect_right(first_starts, start) - 1]
        second = other[bisect_right(second_starts, start) - 1]
        pieces.append(_narrower(first, second, start))
        for row in _crossings(first, second):
            if max(start, -MAX_TOKENS) < row < end:
                pieces.append(_narrower(first, second, row))
    return simplified(pieces)


def _crossings(first: Piece, second: Piece) -> list[int]:
    """Return the rows at which the lower bounds of two pieces cross, and the upper ones, in order."""
    rows = set()
    for at, slope in ((1, 2), (3, 4)):
        if first[slope] != second[slope]:  # dividing by 1 or -1 is like multiplying
            rows.add((second[at] - first[at]) * (first[slope] - second[slope]))
    return sorted(rows)


def _narrower(first: Piece, second: Piece, start: int) -> Piece:
    """Return the intersection of two pieces, for rows from ``start`` on without a crossing."""
    row = max(start, -MAX_TOKENS)
    _, low, low_slope, high, high_slope = first
    _, other_low, other_low_slope, other_high, other_high_slope = second
    # If two bounds are equal at the first row, their slopes decide.
    if (other_low + other_low_slope * row, other_low_slope) > (low + low_slope * row, low_slope):
        low, low_slope = other_low, other_low_slope
    if (other_high + other_high_slope * row, other_high_slope) < (high + high_slope * row, high_slope):
        high, high_slope = other_high, other_high_slope
    return start, low, low_slope, high, high_slope


def outside(pieces: Sequence[Piece]) -> Sides:
    """Return the keys on both sides of each row's interval. If that is empty, all keys count as before it."""
    before: list[Piece] = []
    after: list[Piece] = []
    for piece, end in _with_ends(pieces):
        start, low, low_slope, high, high_slope = piece
        changes = [row for row in _rows_with_keys(piece, end) if -MAX_TOKENS < row < end]
        for first in sorted({start, *changes}):
            row = max(first, -MAX_TOKENS)
            if low + low_slope * row >= high + high_slope * row:
                before.append((first, -END, 0, END, 0))
                after.append((first, END, 0, END, 0))
            else:
                before.append((first, -END, 0, low, low_slope))
                after.append((first, high, high_slope, END, 0))
    return Sides(simplified(before), simplified(after))


def runs(layers: Sequence[Sequence[Piece]], rows: Range) -> tuple[Range, ...]:
    """Return sorted, disjoint ranges that hold all keys that any of ``rows`` sees in one of the layers."""
    keys = []
    for pieces in layers:
        for piece, end in _with_ends(pieces, rows.stop):
            first, stop = _rows_with_keys(piece, min(end, rows.stop), rows.start)
            if first < stop:
                _, low, low_slope, high, high_slope = piece
                keys.append(Range(max(low + low_slope * first, 0), high + high_slope * (stop - 1)))
    return joined(keys)
