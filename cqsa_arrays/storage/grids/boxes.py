"""Cut consecutive cells of a grid in C order into boxes."""

from __future__ import annotations

import math
from collections.abc import Iterator

import numpy as np

from ...scoring.ranges import Range
from ..base.tiles import Box, Shape


def boxes_of(cells: Range, grid: Shape, max_cells: int) -> Iterator[tuple[Range, Box]]:
    """Yield consecutive ranges of ``cells``, of at most ``max_cells`` each, with the boxes that they fill.

    A box has one index of the first axes, a range of the next, and all of the others.

    >>> [[(axis.start, axis.stop) for axis in box] for _, box in boxes_of(Range(8, 33), (5, 10), 100)]
    [[(0, 1), (8, 10)], [(1, 3), (0, 10)], [(3, 4), (0, 3)]]
    """
    strides = [math.prod(grid[axis + 1 :]) for axis in range(len(grid))]
    start = cells.start
    while start < cells.stop:
        room = min(max_cells, cells.stop - start)
        axis = next(axis for axis, stride in enumerate(strides) if start % stride == 0 and stride <= room)
        index = [int(position) for position in np.unravel_index(start, grid)]
        count = min(room // strides[axis], grid[axis] - index[axis])
        outer = [Range(position, position + 1) for position in index[:axis]]
        inner = [Range(0, length) for length in grid[axis + 1 :]]
        stop = start + count * strides[axis]
        yield Range(start, stop), (*outer, Range(index[axis], index[axis] + count), *inner)
        start = stop


def whole_boxes(cells: Range, grid: Shape, max_cells: int) -> Iterator[Range]:
    """Cut ``cells`` into ranges of at most ``max_cells``, which end only where a box of ``boxes_of`` ends.

    >>> [(part.start, part.stop) for part in whole_boxes(Range(8, 43), (5, 10), 25)]
    [(8, 30), (30, 43)]
    """
    start = cells.start
    for part, _ in boxes_of(cells, grid, max_cells):
        if part.stop - start > max_cells:
            yield Range(start, part.start)
            start = part.start
    if start < cells.stop:
        yield Range(start, cells.stop)


def largest_box(grid: Shape, max_cells: int) -> Shape:
    """Return a shape that contains each box of ``boxes_of`` with these arguments.

    >>> largest_box((9, 8, 10), 35)
    (1, 3, 10)
    """
    _, box = next(boxes_of(Range(0, math.prod(grid)), grid, max_cells))
    return tuple(map(len, box))
