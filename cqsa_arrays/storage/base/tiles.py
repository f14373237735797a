"""Boxes, and their division into tiles. Does no input or output."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from itertools import product

from ...scoring.ranges import Range
from ...system.arithmetic import round_up
from .dtypes import SLICE_BYTES

Shape = tuple[int, ...]
Box = tuple[Range, ...]
"""A range of each axis."""

# Tiles of small chunks have about this size. Smaller ones would take too many calls.
MIN_TILE_BYTES = 256 << 10
# They may be this large, if they then span more of the last axis. That saves sorting in the temporary copy.
WIDE_TILE_BYTES = 512 << 10


def whole(shape: Shape) -> Box:
    """Return the box of all elements."""
    return tuple(Range(0, length) for length in shape)


def shape_of(box: Box) -> Shape:
    """Return the length of each axis."""
    return tuple(map(len, box))


def key_of(box: Box) -> tuple[slice, ...]:
    """Return the slices that select ``box`` from its array."""
    return tuple(axis.slice for axis in box)


def within(box: Box, outer: Box) -> tuple[slice, ...]:
    """Return the slices that select ``box`` from an array of the box ``outer``."""
    return tuple(map(Range.within, box, outer))


def intersection(box: Box, other: Box) -> Box:
    """Return the elements that both boxes have. If there are none, some axis is empty."""
    return tuple(axis & other_axis for axis, other_axis in zip(box, other, strict=True))


def bounding_box(boxes: Sequence[Box]) -> Box:
    """Return the smallest box that holds all ``boxes``."""
    ranges = []
    for of_axis in zip(*boxes, strict=True):
        start = min(axis.start for axis in of_axis)
        stop = max(axis.stop for axis in of_axis)
        ranges.append(Range(start, stop))
    return tuple(ranges)


def moved(box: Box, corner: Sequence[int]) -> Box:
    """Return ``box`` with its indices counted from ``corner``."""
    return tuple(Range(axis.start - start, axis.stop - start) for axis, start in zip(box, corner, strict=True))


def split(box: Box, tile: Shape) -> Iterator[Box]:
    """Yield the part of ``box`` in each tile, in C order. The tiles begin at index 0 of every axis.

    >>> [shape_of(part) for part in split((Range(3, 6), Range(0, 5)), (4, 3))]
    [(1, 3), (1, 2), (2, 3), (2, 2)]
    """
    return product(*map(Range.split_at_multiples, box, tile))


def whole_chunks(indices: Range, chunk_length: int, length: int) -> Range:
    """Return the indices of the chunks that hold ``indices``, on an axis of this ``length``."""
    return Range(indices.start - indices.start % chunk_length, min(round_up(indices.stop, chunk_length), length))


def enclosing(box: Box, tile: Shape, shape: Shape) -> Box:
    """Return the box of the tiles that hold ``box``, cut to the ``shape`` of the array."""
    return tuple(map(whole_chunks, box, tile, shape))


def tile_shape(
    shape: Shape, itemsize: int, chunk: Shape | None = None, *, max_bytes: int = SLICE_BYTES,
    fastest_first: Sequence[int] | None = None,
) -> Shape:  # fmt: skip
    """Return a box of as many whole chunks, or elements, as fit in ``max_bytes``. It has at least one.

    It grows along the axes in the order ``fastest_first``, by default in C order. Without a ``chunk``, it is therefore
    contiguous in an array of that order.

    >>> tile_shape((50, 60, 70), 1, max_bytes=1000), tile_shape((50, 60, 70), 1, (10, 10, 30), max_bytes=15_000)
    ((1, 14, 70), (10, 20, 70))
    """
    tile = list(map(min, chunk, shape)) if chunk else [1] * len(shape)
    for axis in fastest_first or reversed(range(len(shape))):
        count = max(1, max_bytes // (math.prod(tile) * itemsize))
        tile[axis] = min(shape[axis], count * tile[axis])
        if tile[axis] < shape[axis]:
            break
    return tuple(tile)


def usual_tile(shape: Shape, itemsize: int, chunk: Shape | None) -> Shape:
    """Return the box of whole chunks that is read at once if there is no memory to spare."""
    # A row of chunks has one chunk along each axis but the last, and all of the last.
    outer_lengths = map(min, chunk[:-1], shape) if chunk else ()
    row_bytes = math.prod(outer_lengths) * shape[-1] * itemsize
    max_bytes = min(max(MIN_TILE_BYTES, row_bytes), WIDE_TILE_BYTES)
    return tile_shape(shape, itemsize, chunk, max_bytes=max_bytes)
