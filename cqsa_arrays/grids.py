"""The public functions for images, volumes and fields, whose tokens are the cells of a grid."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np

from .scoring.masking.base import Mask
from .scoring.masking.grid import GridWindow
from .scoring.masking.tables import MAX_TOKENS
from .scoring.ranges import Range
from .storage import as_whole
from .system.errors import ArgumentError
from .system.untraced import untraced

_LENGTHS = Range(1, MAX_TOKENS + 1)
_RADII = Range(0, MAX_TOKENS + 1)


@untraced
def grid_window(shape: Any, radius: Any, *, edges: str | Sequence[str] = "clip") -> Mask:
    """Return a mask in which each cell of a grid sees the cells within ``radius`` of it along every axis.

    The tokens are the cells in C order, as in ``image.ravel()``.

    Parameters
    ----------
    shape : sequence of int
        The number of cells along each axis of the grid.
    radius : int or sequence
        The number of cells that a query sees on both sides of its own. A sequence always has one entry for each axis.
        An entry is a number, or a pair (before, after). For example, ``[(4, 0), 2, 2]`` shows 5 x 5 cells in the
        current frame of a film and in the four before it.
    edges : {"clip", "wrap"} or sequence of them, default "clip"
        What happens at the ends of all axes, or of each. With "clip", the window ends there. With "wrap", it continues
        at the other end, as for longitudes and periodic boxes. A key counts once, even if the window is longer than
        its axis.

    Returns
    -------
    Mask
        Pass it as the ``mask`` argument of an operation. The run time is proportional to the cells of the window.

    Raises
    ------
    ArgumentError
        If a length or a radius is not a whole number or is out of range, or if a sequence does not have one entry for
        each axis. An operation that uses the mask raises it unless there is one query and one key for each cell.

    Examples
    --------
    Average each pixel of an image of 2 x 4 with its neighbours to the left and to the right:

    >>> import numpy as np, cqsa_arrays as cqsa
    >>> image = np.array([[0.0, 3.0, 6.0, 9.0], [1.0, 1.0, 1.0, 7.0]])
    >>> q = k = np.zeros((8, 1))
    >>> cqsa.attention(q, k, image.reshape(8, 1), mask=cqsa.grid_window((2, 4), (0, 1))).reshape(2, 4)
    array([[1.5, 3. , 6. , 7.5],
           [1. , 1. , 3. , 4. ]])
    >>> ring = cqsa.grid_window((2, 4), (0, 1), edges=("clip", "wrap"))
    >>> cqsa.attention(q, k, image.reshape(8, 1), mask=ring).reshape(2, 4)
    array([[4., 3., 6., 5.],
           [3., 1., 3., 3.]])
    """
    lengths = _checked_shape(shape)
    rank = len(lengths)
    radius_remedy = "For a pair (before, after) along every axis, repeat it: [(before, after)] * len(shape)."
    before, after = zip(*map(_sides, _for_each_axis(radius, "radius", rank, radius_remedy)), strict=True)
    all_edges = _for_each_axis(edges, "edges", rank, 'A single "clip" or "wrap" holds for all axes.')
    for edge in all_edges:
        if not isinstance(edge, str) or edge not in ("clip", "wrap"):
            remedy = '"clip" ends the window at the edge of the grid, and "wrap" continues it at the other edge.'
            raise ArgumentError("edges", repr(edge), '"clip" or "wrap"', remedy)
    return GridWindow(lengths, before, after, tuple(bool(edge == "wrap") for edge in all_edges))


def _is_sequence(value: object) -> bool:
    if isinstance(value, np.ndarray):
        return value.ndim > 0
    return isinstance(value, Sequence) and not isinstance(value, (str, bytes))


def _checked_shape(shape: Any) -> tuple[int, ...]:
    """Return the lengths of a grid. As in NumPy, a single number is the shape of a line. Raises ArgumentError."""
    remedy = "Pass the shape of the grid without any channels, such as image.shape."
    if getattr(shape, "ndim", 0) > 1:
        raise ArgumentError("shape", f"an array of shape {shape.shape}", "the length of each axis", remedy)
    lengths = tuple(
        as_whole(length, "shape", _LENGTHS, remedy) for length in (shape if _is_sequence(shape) else [shape])
    )
    if not lengths or math.prod(lengths) >= MAX_TOKENS:
        raise ArgumentError("shape", repr(lengths), "at least one axis, and fewer than 2**60 cells", remedy)
    return lengths


def _for_each_axis(value: Any, argument: str, rank: int, remedy: str) -> list[Any]:
    """Return the entry of each axis, from one for all or a sequence. Raises ArgumentError."""
    if not _is_sequence(value):
        return [value] * rank
    if len(value) != rank:
        axes = "the one axis" if rank == 1 else f"each of the {rank} axes"
        raise ArgumentError(
            argument, f"{value!r:.100}", f"a single value, or a sequence with an entry for {axes}", remedy
        )
    return list(value)


def _sides(radius: Any) -> tuple[int, int]:
    """Return the cells before and after a query, from the radius of one axis. Raises ArgumentError."""
    remedy = "A radius counts the cells on one side, so 3 gives a window of 7."
    sides = radius if _is_sequence(radius) else (radius, radius)
    if len(sides) != 2:
        raise ArgumentError("radius", f"the entry {radius!r:.100}", "a number or a pair (before, after)", remedy)
    before, after = (as_whole(side, "radius", _RADII, remedy) for side in sides)
    return before, after
