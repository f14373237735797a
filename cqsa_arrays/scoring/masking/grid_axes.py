"""The geometry of a window in a grid, axis by axis. It takes no time or memory in proportion to the number of cells.

Cells are numbered in C order. A query sees a key if, along every axis, the key's coordinate minus the query's lies in
one of the axis' ranges of ``differences``. A window that wraps around has further ranges, one length of the axis away.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from ..ranges import Range
from .base import joined


class Reach(NamedTuple):
    """An axis of ``length`` cells, with sorted and disjoint ranges of visible ``differences``."""

    length: int
    differences: tuple[Range, ...]


@dataclass(frozen=True, slots=True)
class Axis:
    """A cell sees the cells at these ``offsets`` from it. If the axis ``wraps``, they count modulo its ``length``."""

    length: int
    offsets: Range
    wraps: bool

    @classmethod
    def of(cls, length: int, before: int, after: int, wraps: bool) -> Axis:
        """Return the axis with the fewest offsets that shows the same pairs. No two offsets lead to the same cell."""
        sees_all = before + after + 1 >= length if wraps else min(before, after) + 1 >= length
        if sees_all:
            return cls(length, Range(0, length), wraps=True)
        offsets = Range(-before, after + 1) & Range(1 - length, length)
        return cls(length, offsets, wraps and len(offsets) > 1)

    @property
    def sees_all(self) -> bool:
        return self.wraps and len(self.offsets) == self.length

    @property
    def reach(self) -> Reach:
        turns = (-self.length, 0, self.length) if self.wraps else (0,)
        possible = Range(1 - self.length, self.length)
        return Reach(self.length, joined(self.offsets.shifted(turn) & possible for turn in turns))


def simplified(axes: Iterable[Axis]) -> tuple[Axis, ...]:
    """Return the fewest axes that show the same pairs, but at least one.

    Axes of length 1 are dropped. Neighbouring axes are merged if a cell sees only itself along both, or all cells.
    """
    kept: list[Axis] = []
    for axis in axes:
        if axis.length == 1:
            continue
        if kept and axis.sees_all and kept[-1].sees_all:
            length = kept.pop().length * axis.length
            kept.append(Axis(length, Range(0, length), wraps=True))
        elif kept and len(axis.offsets) == len(kept[-1].offsets) == 1:
            kept.append(Axis(kept.pop().length * axis.length, Range(0, 1), wraps=False))
        else:
            kept.append(axis)
    return tuple(kept) or (Axis(1, Range(0, 1), wraps=False),)


def count_pairs(reaches: Sequence[Reach], queries: Range, keys: Range) -> int:
    """Return the number of visible pairs of a rectangle. Tokens outside the grid have none."""
    cells = Range(0, math.prod(reach.length for reach in reaches))
    queries &= cells
    keys &= cells
    if not (len(queries) and len(keys)):
        return 0
    with_later_keys = _pairs_below(reaches, queries.stop, keys.stop) - _pairs_below(reaches, queries.start, keys.stop)
    too_early = _pairs_below(reaches, queries.stop, keys.start) - _pairs_below(reaches, queries.start, keys.start)
    return with_later_keys - too_early


def _pairs_below(reaches: Sequence[Reach], query_stop: int, key_stop: int) -> int:
    """Return the number of pairs of the first ``query_stop`` queries and the first ``key_stop`` keys.

    A cell precedes a stop if its first coordinate is smaller, or if that is equal and the remaining coordinates precede
    those of the stop. So the counts are built from the last axis to the first. They are those of the axes so far: of
    all pairs, of those whose query precedes its stop, of those whose key does, and of those in which both do.
    """
    if not (query_stop and key_stop):
        return 0
    # Counting up to the last cell, inclusive, keeps all coordinates inside the grid.
    last_query = query_stop - 1
    last_key = key_stop - 1
    of_all = of_queries = of_keys = of_both = 1
    for length, differences in reversed(reaches):
        last_query, query = divmod(last_query, length)
        last_key, key = divmod(last_key, length)
        of_both = (
            _axis_pairs(differences, query, key) * of_all
            + _keys_below(differences, query, key) * of_queries
            + _queries_below(differences, key, query) * of_keys
            + any(each.start <= key - query < each.stop for each in differences) * of_both
        )
        of_queries *= _keys_below(differences, query, length)
        of_queries += _axis_pairs(differences, query, length) * of_all
        of_keys *= _queries_below(differences, key, length)
        of_keys += _axis_pairs(differences, length, key) * of_all
        of_all *= _axis_pairs(differences, length, length)
    return of_both


def _axis_pairs(differences: Iterable[Range], query_stop: int, key_stop: int) -> int:
    """Return the number of visible pairs of the coordinates below these stops, along one axis."""
    pairs = 0
    for each in differences:
        pairs += _pairs_from(each.start, query_stop, key_stop) - _pairs_from(each.stop, query_stop, key_stop)
    return pairs


def _pairs_from(difference: int, query_stop: int, key_stop: int) -> int:
    """Return the number of pairs below these stops whose key exceeds its query by at least ``difference``."""
    below_key_stop = _triangle(key_stop - difference) - _triangle(key_stop - difference - query_stop)
    below_zero = _triangle(-difference) - _triangle(-difference - query_stop)
    return below_key_stop - below_zero


def _triangle(side: int) -> int:
    """Return 1 + 2 + ... + ``side``."""
    return side * (side + 1) // 2 if side > 0 else 0


def _keys_below(differences: Iterable[Range], query: int, key_stop: int) -> int:
    """Return how many coordinates below ``key_stop`` a ``query`` sees, along one axis."""
    return sum(max(0, min(query + each.stop, key_stop) - max(query + each.start, 0)) for each in differences)


def _queries_below(differences: Iterable[Range], key: int, query_stop: int) -> int:
    """Return how many coordinates below ``query_stop`` see a ``key``, along one axis."""
    return sum(max(0, min(key + 1 - each.start, query_stop) - max(key + 1 - each.stop, 0)) for each in differences)


def visible_runs(reaches: Sequence[Reach], queries: Range) -> tuple[Range, ...]:
    """Return the keys that any of the ``queries`` sees, as sorted and disjoint ranges.

    Whole lines and planes of queries count as seeing all their cells. That is exact if each cell sees itself.
    """
    cells = math.prod(reach.length for reach in reaches)
    return joined(_runs(reaches, queries & Range(0, cells), cells))


def _runs(reaches: Sequence[Reach], queries: Range, cells: int) -> Iterator[Range]:
    """Yield the runs of some ``queries`` of a grid of ``cells`` cells. They may overlap."""
    if not len(queries):
        return
    reach, *inner_reaches = reaches
    stride = cells // reach.length

    def neighbours(coordinates: Range) -> Iterator[Range]:
        for differences in reach.differences:
            reached = Range(coordinates.start + differences.start, coordinates.stop + differences.stop - 1)
            yield reached & Range(0, reach.length)

    # The queries are whole slices along the first axis, with a part of a slice before and after them.
    whole = Range(-(-queries.start // stride), queries.stop // stride)
    if whole.start < whole.stop:
        yield from (slices.scaled(stride) for slices in neighbours(whole))
    for coordinate in {queries.start // stride, (queries.stop - 1) // stride}:
        if whole.start <= coordinate < whole.stop:
            continue
        part = queries.shifted(-coordinate * stride) & Range(0, stride)
        inner_runs = joined(_runs(inner_reaches, part, stride))
        for slices in neighbours(Range(coordinate, coordinate + 1)):
            for start in range(slices.start * stride, slices.stop * stride, stride):
                yield from (run.shifted(start) for run in inner_runs)
