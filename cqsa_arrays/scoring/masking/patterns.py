"""Masks made from arrays: lengths of sequences, segments, and blocks of which few are visible."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from ...system.errors import ArgumentError
from ..ranges import Range
from .base import ANY, Mask
from .intervals import PiecewiseMask, layered, piecewise
from .tables import END, NOTHING, bridged, distinct, table_of

Integers = NDArray[np.int64]
# The most intervals of keys that a row may see: each is a pass over the rows.
MAX_LAYERS = 1024
# Beyond so many intervals that lie closer than NEAR_KEYS, one pass that selects pairs is faster.
FEW_LAYERS, NEAR_KEYS, TILE = 8, 32, 128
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


def common_segments(query_ids: Integers, key_ids: Integers) -> Outline:
    """Return the intervals of the pairs with equal ids: exact ones, unless ids recur in many short runs."""
    (row_starts, row_ids), (starts, ids) = runs_of(query_ids), runs_of(key_ids)
    order = np.argsort(ids, kind="stable")
    first, last = (np.searchsorted(ids[order], row_ids, side) for side in ("left", "right"))
    counts, low, high = last - first, starts[order], np.append(starts[1:], len(key_ids))[order]
    tokens = Range(len(query_ids), len(query_ids) + 1), Range(len(key_ids), len(key_ids) + 1)
    if counts.max() <= min(MAX_LAYERS, FEW_LAYERS * len(query_ids) // len(row_starts)):  # few pieces for each token
        seen = _ranges(first, counts)
        return Outline(of_intervals(row_starts, counts, low[seen], high[seen], tokens), True)
    groups = runs_of(row_starts // TILE)[0]
    low = np.minimum.reduceat(np.where(counts, low.take(first, mode="clip"), END), groups)
    high = np.maximum.reduceat(np.where(counts, high[last - 1], -END), groups)
    rising = np.minimum.accumulate(low[::-1])[::-1], np.maximum.accumulate(high)
    if (rising[1] - rising[0]).clip(0).sum() <= 1.25 * (high - low).clip(0).sum():  # their transpose is one layer
        low, high = rising
    return Outline(piecewise(table_of(row_starts[groups], low, high), tokens), False)


def of_rectangles(rows: Integers, keys: Integers, tokens: tuple[Range, ...], depth: int = 1) -> Outline:
    """Return the pairs in at least ``depth`` rectangles, whose starts and stops are ``rows`` and ``keys``, (2, n)."""
    rows, keys = rows.clip(0, ANY.stop - 1), keys.clip(0, ANY.stop - 1)
    starts, edges = distinct(np.zeros(1, np.int64), *rows), distinct(np.zeros(1, np.int64), *keys)
    first, last = np.searchsorted(starts, rows)
    heights = (last - first) * (keys[0] < keys[1])
    if heights.sum() <= _MAX_RECTANGLES:
        # With the strips of rows laid end to end, this is a union of intervals.
        low, high = np.sort(np.searchsorted(edges, keys).repeat(heights, 1) + _ranges(first, heights) * len(edges))
        low, high = low[depth - 1 :], high[: len(high) - depth + 1]
        low, high = bridged(np.stack([low, high], 1)[low < high], 0).T
        counts = np.bincount(low // len(edges), minlength=len(starts))
        if counts.max() <= MAX_LAYERS:
            low, high = edges[low % len(edges)], edges[high % len(edges)]
            return Outline(of_intervals(starts, counts, low, high, tokens), True)
    return Outline(everything(tokens), False)


def visible_blocks(where: tuple[Integers, ...], blocks: tuple[int, int], size: tuple[int, int]) -> Mask:
    """Return the mask of the blocks ``where`` (rows, columns) of a grid of ``blocks``, of ``size`` tokens each."""
    rows, columns = where
    width = blocks[1] + 1  # so that the last block of a row and the first of the next are not neighbours
    visible = distinct(rows * width + columns)
    first, end = bridged(np.stack([visible, visible + 1], 1), 0).T
    counts = np.bincount(first // width, minlength=blocks[0])
    if (most := counts.max(initial=0)) > MAX_LAYERS:
        found = f"a row that sees {most} separate ranges of keys"
        raise ArgumentError("blocks", found, f"at most {MAX_LAYERS}", "Use larger blocks.")
    tokens = [
        Range((number - 1) * length + 1, number * length + 1) for number, length in zip(blocks, size, strict=True)
    ]
    bounds = (first % width * size[1], end % width * size[1])
    return of_intervals(np.arange(blocks[0]) * size[0], counts, *bounds, tuple(tokens))


def runs_of(ids: Integers) -> tuple[Integers, Integers]:
    """Return the first token and the id of each run of equal ids."""
    starts = np.flatnonzero(np.append(True, ids[1:] != ids[:-1]))[: len(ids)]
    return starts, ids[starts]


def _ranges(first: Integers, counts: Integers) -> Integers:
    """Return ``counts[i]`` consecutive numbers from each ``first[i]`` on."""
    return np.arange(counts.sum()) + np.repeat(first - np.cumsum(counts) + counts, counts)


def of_intervals(starts: Integers, counts: Integers, low: Integers, high: Integers, tokens: tuple[Range, ...]) -> Mask:
    """Return the mask in which rows from ``starts[i]`` on see the next ``counts[i]`` of the intervals low to high."""
    before, layers = np.cumsum(counts) - counts, []
    for number in range(max(1, counts.max(initial=0))):
        rows, first, last = np.flatnonzero(counts > number), np.full(len(starts), END), np.full(len(starts), -END)
        first[rows], last[rows] = low[before[rows] + number], high[before[rows] + number]
        layers.append(piecewise(table_of(starts, first, last), tokens))
    return layered(layers)
