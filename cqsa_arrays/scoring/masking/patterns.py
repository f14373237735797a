"""Masks made from arrays: lengths of sequences, segments, and blocks of which few are visible."""

from __future__ import annotations

from heapq import heappop, heappush
from itertools import groupby
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from ...system.errors import ArgumentError
from ..ranges import Range
from .base import ANY, Mask
from .intervals import PiecewiseMask, layered, piecewise
from .table_parts import distinct
from .tables import END, NOTHING, bridged, table_of

Integers = NDArray[np.int64]
# The most intervals of keys that a row may see: each is a pass over the rows.
MAX_LAYERS = 1024
# If a row has more than FEW_LAYERS intervals, it is faster to merge those at most NEAR_KEYS apart, and select pairs.
FEW_LAYERS = 8
NEAR_KEYS = 32
# Inexact intervals are shared by groups of about this many rows.
TILE = 128
# They may grow by this factor if their bounds then never fall.
MAX_WIDENING = 1.25
_MAX_RECTANGLES = 1 << 22


class Outline(NamedTuple):
    """Intervals that hold all pairs of a mask. They are exact if they hold no others."""

    intervals: Mask
    is_exact: bool


def everything(tokens: tuple[Range, ...]) -> Mask:
    """Return the mask that hides nothing, for these numbers of queries and keys."""
    return piecewise(np.array([(-END, -END, 0, END, 0)]).T, tokens)


def first_tokens(keys: int | None, queries: int | None) -> PiecewiseMask:
    """Return the mask in which the first ``queries`` rows see the first ``keys`` keys; None is all of them."""
    pieces = [(-END, -END, 0, END if keys is None else keys, 0)]
    if queries is not None:
        pieces.append((queries, *NOTHING))
    tokens = tuple(Range(count or 0, ANY.stop) for count in (queries, keys))
    return piecewise(np.array(pieces, np.int64).T, tokens)


def of_rectangles(rows: Integers, keys: Integers, tokens: tuple[Range, ...], depth: int = 1) -> Outline:
    """Return the pairs in at least ``depth`` rectangles, whose starts and stops are ``rows`` and ``keys``, (2, n).

    ``tokens`` are the sizes of the mask. If it takes too many pieces or layers, it shows all pairs, and is inexact.
    """
    strips = strips_of(rows, keys, depth)
    if strips is None:
        return Outline(everything(tokens), False)
    return Outline(of_intervals(*strips, tokens), True)


class Strips(NamedTuple):
    """The rows from ``starts[i]`` on see ``counts[i]`` intervals of keys. ``low`` and ``high`` list them in order."""

    starts: Integers
    counts: Integers
    low: Integers
    high: Integers


def strips_of(rows: Integers, keys: Integers, depth: int = 1) -> Strips | None:
    """Return the pairs of ``of_rectangles`` as strips of rows; None if they take too many pieces or layers."""
    rows = rows.clip(0, ANY.stop - 1)
    keys = keys.clip(0, ANY.stop - 1)
    # The sides of all rectangles form a grid: strips of rows begin at ``starts``, and columns of keys at ``edges``.
    starts = distinct(np.zeros(1, np.int64), *rows)
    edges = distinct(np.zeros(1, np.int64), *keys)
    first, last = np.searchsorted(starts, rows)
    heights = (last - first) * (keys[0] < keys[1])  # in strips; 0 for a rectangle without keys
    if heights.sum() > _MAX_RECTANGLES:
        return None

    # With the strips laid end to end, a rectangle is one interval of cells in each of its strips. Once all starts and
    # all stops are sorted, the cells from start i + depth - 1 up to stop i lie in at least ``depth`` intervals.
    low, high = np.sort(np.searchsorted(edges, keys).repeat(heights, 1) + consecutive(first, heights) * len(edges))
    low, high = low[depth - 1 :], high[: len(high) - depth + 1]
    low, high = bridged(np.stack([low, high], 1)[low < high], 0).T  # merge intervals that touch or overlap

    # Turn the cells back into strips and keys.
    counts = np.bincount(low // len(edges), minlength=len(starts))  # the intervals of each strip
    if counts.max() > MAX_LAYERS:
        return None
    return Strips(starts, counts, edges[low % len(edges)], edges[high % len(edges)])


def disjoint_groups(keys: Integers, entries: Integers) -> list[list[int]]:
    """Divide the ranges ``keys`` (2, n) of each of their batch ``entries`` into few groups without overlap.

    Return the indices of each group, entry after entry. A range joins a group that has ended, or starts one.

    >>> disjoint_groups(np.array([[0, 1, 3, 5], [3, 4, 6, 7]]), np.array([0, 0, 0, 1]))
    [[1], [0, 2], [3]]
    """
    starts, stops = keys.tolist()
    groups = []
    for _, indices in groupby(np.lexsort((keys[0], entries)).tolist(), key=entries.item):
        heap: list[tuple[int, list[int]]] = []  # for each group: the key at which it ends, and its indices
        for index in indices:
            group: list[int] = []
            if heap and heap[0][0] <= starts[index]:  # the group that ends first has room
                _, group = heappop(heap)
            group.append(index)
            heappush(heap, (stops[index], group))
        for _, group in heap:
            groups.append(group)
    return groups


def visible_blocks(where: tuple[Integers, ...], blocks: tuple[int, int], size: tuple[int, int]) -> Mask:
    """Return the mask of the blocks ``where`` (rows, columns) of a grid of ``blocks``, of ``size`` tokens each."""
    rows, columns = where
    width = blocks[1] + 1  # so that the last block of a row and the first of the next are not neighbours
    visible = distinct(rows * width + columns)
    first, end = bridged(np.stack([visible, visible + 1], 1), 0).T
    counts = np.bincount(first // width, minlength=blocks[0])
    max_ranges = counts.max(initial=0)
    if max_ranges > MAX_LAYERS:
        found = f"a row that sees {max_ranges} separate ranges of keys"
        raise ArgumentError("blocks", found, f"at most {MAX_LAYERS}", "Use larger blocks.")
    # The last block along each axis may be incomplete.
    tokens = [
        Range((number - 1) * length + 1, number * length + 1) for number, length in zip(blocks, size, strict=True)
    ]
    bounds = (first % width * size[1], end % width * size[1])
    return of_intervals(np.arange(blocks[0]) * size[0], counts, *bounds, tuple(tokens))


def runs_of(ids: Integers) -> tuple[Integers, Integers]:
    """Return the first token and the id of each run of equal ids."""
    starts = np.flatnonzero(np.append(True, ids[1:] != ids[:-1]))[: len(ids)]
    return starts, ids[starts]


def consecutive(first: Integers, counts: Integers) -> Integers:
    """Return ``counts[i]`` consecutive numbers from each ``first[i]`` on."""
    return np.arange(counts.sum()) + np.repeat(first - np.cumsum(counts) + counts, counts)


def of_intervals(starts: Integers, counts: Integers, low: Integers, high: Integers, tokens: tuple[Range, ...]) -> Mask:
    """Return the mask in which the rows from ``starts[i]`` on see ``counts[i]`` intervals of keys.

    ``low`` and ``high`` list the intervals of all these groups of rows, in order. Layer n has the n-th of each group.
    """
    first_intervals = np.cumsum(counts) - counts
    layers = []
    for number in range(counts.max(initial=1)):
        groups = np.flatnonzero(counts > number)
        layer_low = np.full(len(starts), END)
        layer_high = np.full(len(starts), -END)
        layer_low[groups] = low[first_intervals[groups] + number]
        layer_high[groups] = high[first_intervals[groups] + number]
        layers.append(piecewise(table_of(starts, layer_low, layer_high), tokens))
    return layered(layers)
