"""Long tables as streams of parts, so that an operation needs little memory beside its result.

A part has consecutive pieces of a table as its columns, and their starts in its first row; see ``tables``.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain

import numpy as np
from numpy.typing import NDArray

Part = NDArray[np.int64]
_BEFORE_ALL = np.iinfo(np.int64).min
_AFTER_ALL = np.iinfo(np.int64).max


def distinct(*values: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return the values of all arrays in ascending order, once each. ``np.unique`` takes ten times as long."""
    merged = np.sort(np.concatenate(values), kind="stable")  # most arrays are sorted, which makes it a merge
    return merged[np.append(True, merged[1:] != merged[:-1])] if len(merged) else merged


def pieces_at(pieces: Part, rows: NDArray[np.int64]) -> Part:
    """Return the piece of each row."""
    return pieces[:, np.searchsorted(pieces[0], rows, "right") - 1]


def with_stops(parts: Iterable[Part], last_stop: int) -> Iterator[tuple[Part, int]]:
    """Yield each part that has pieces, and the row at which the next one starts."""
    filled = (part for part in parts if part.shape[1])
    current = next(filled)
    for following in filled:
        yield current, int(following[0, 0])
        current = following
    yield current, last_stop


def aligned(one: Iterable[Part], other: Iterable[Part]) -> Iterator[Part]:
    """Cut two tables at the starts of both. The parts have these starts, the fields of ``one``, and those of ``other``.

    >>> list(aligned([np.array([[0, 5], [10, 11]])], [np.array([[0, 3], [20, 21]])]))[0].tolist()
    [[0, 3, 5], [10, 10, 11], [20, 21, 21]]
    """
    firsts = with_stops(one, _AFTER_ALL)
    seconds = with_stops(other, _AFTER_ALL)
    start = first_stop = second_stop = _BEFORE_ALL
    while start < _AFTER_ALL:
        if first_stop == start:
            first, first_stop = next(firsts)
        if second_stop == start:
            second, second_stop = next(seconds)
        stop = min(first_stop, second_stop)
        starts = distinct(_starts_within(first, start, stop), _starts_within(second, start, stop))
        yield np.concatenate([starts[None], pieces_at(first, starts)[1:], pieces_at(second, starts)[1:]])
        start = stop


def _starts_within(part: Part, start: int, stop: int) -> NDArray[np.int64]:
    first, last = np.searchsorted(part[0], (start, stop))
    return part[0, first:last]


def joined(parts: Iterable[Part], *candidates: Part) -> Part:
    """Return the table that consists of ``parts``. If it equals one of the ``candidates``, that takes its place."""
    remaining = iter(parts)
    count = 0
    for part in remaining:
        equal = [table for table in candidates if np.array_equal(table[:, count : count + part.shape[1]], part)]
        if not equal:
            earlier = [candidates[0][:, :count]] if count else []
            return _concatenated(chain(earlier, [part], remaining))
        candidates = tuple(equal)
        count += part.shape[1]
    shortest = min(candidates, key=np.size)
    return shortest if shortest.shape[1] == count else shortest[:, :count].copy()


def _concatenated(parts: Iterable[Part]) -> Part:
    """Return ``parts`` side by side. A buffer grows in place, whereas ``np.concatenate`` would need all twice."""
    buffer = bytearray()
    for part in parts:
        fields = len(part)
        buffer += np.ascontiguousarray(part.T, np.int64).data
    return np.frombuffer(buffer, np.int64).reshape(-1, fields).T
