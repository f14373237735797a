"""The public functions for images, volumes and fields, whose tokens are the cells of a grid."""

from __future__ import annotations

import math
import sys
from collections.abc import Sequence
from contextlib import closing, suppress
from numbers import Integral, Real
from typing import Any

import numpy as np

from .calls.arguments import MAX_HEAD_DIM, check_choice, resolve_dtype, shown
from .calls.options import DEFAULTS
from .scoring.masking.base import Mask
from .scoring.masking.grid import GridWindow
from .scoring.masking.tables import MAX_TOKENS
from .scoring.ranges import Range
from .storage import as_array, as_whole, describe_argument
from .storage.base.kept_files import keeps_files
from .storage.base.layout import MAX_GRID_RANK, TOKENS_FIRST, file_rank_error
from .storage.grids.geometry import EDGES, PatchGeometry, shape_text
from .storage.grids.overflow import overflows
from .storage.grids.patches import ARRAY
from .storage.grids.patches import Patches as Patches
from .storage.libraries.dask_arrays import loaded
from .storage.metadata.views import element_shape
from .storage.opening.named import refuse_joined_slices
from .storage.writing.targets import is_on_disk
from .system.errors import ArgumentError
from .system.units import counted
from .system.untraced import untraced

_LENGTHS = Range(1, MAX_TOKENS + 1)
_RADII = Range(0, MAX_TOKENS + 1)
_FILL_REMEDY = "Choose a typical value of the cells, such as their mean."


@untraced
def grid_window(shape: Any, radius: Any, *, edges: str | Sequence[str] = "clip") -> Mask:
    """Return a mask in which each cell of a grid sees the cells within ``radius`` of it along every axis.

    The tokens are the cells in C order, as in ``image.ravel()``.

    .. versionadded:: 0.7.0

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

    References
    ----------
    Hassani, Walton, Li, Li and Shi, "Neighborhood Attention Transformer", arXiv 2204.07143. Their window moves inwards
    at an edge, whereas this one is cut off or wraps around.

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
    all_edges = _for_each_axis(edges, "edges", rank, 'A single "clip" or "wrap" applies to all axes.')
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


@untraced
@keeps_files
def patches(
    array: Any,
    size: Any,
    *,
    axes: Any = None,
    edges: str | Sequence[str] = "reflect",
    dtype: Any = None,
    fill: float | None = None,
) -> Patches:
    """Return a lazy input with one row for each cell of a grid, which holds the patch of cells around it.

    The rows are made block by block, within the memory budget of a call. `attention`, `log_sum_exp` and `top_k` take
    patches. If their ``q`` is patches, their results begin with the axes of its grid. Patches of size 1 without
    channels can also be the ``mask`` or ``bias`` of the keys.

    .. versionadded:: 0.7.0

    Parameters
    ----------
    array : array, str or path-like
        Any array that an operation can read, or its name, such as "scan.h5:/volume". Its axes count as they are stored:
        an attribute ``layout`` is ignored, and the parts of a pattern are joined along their first axis. An array in a
        single HDF5 or Zarr file has at most five axes, and any other array in a file at most four.
    size : int or sequence of int
        The odd number of cells of a patch along all axes of the grid, or along each.
    axes : int, str or sequence of them, optional
        The axes of the grid, by number or by the name of their dimension. The default is all axes. They keep the order
        that they have in the array, and the sequences ``size`` and ``edges`` follow that order. The other axes are
        channels.
    edges : {"reflect", "wrap"} or sequence of them, default "reflect"
        How patches continue beyond the ends of all axes of the grid, or of each, as in `numpy.pad`.
    dtype : dtype, optional
        The float type to which the elements are converted. Without it, a call promotes them like those of any other
        input, so integers are computed in float64. A cell that overflows in it is refused.
    fill : float, optional
        The number that replaces missing elements, which are NaN and the fill values of a file. It is in the unit of the
        unpacked values. If ``k`` has a fill, its missing cells are hidden. If ``q`` has one, the results of its missing
        cells are NaN, or -1 for indices. A cell is missing if any of its channels is, apart from channels that are
        missing in all cells. If that loses valid values, a call warns, and names the patches that keep them.

        .. versionadded:: 0.8.0

    Returns
    -------
    Patches
        Of shape (cells, cells of a patch * channels). Both the cells and each patch are in C order, with the channels
        last.

    Raises
    ------
    ArgumentError
        If a size is not odd, if an axis does not exist, if a sequence does not have one entry for each axis of the
        grid, if a row would have more than 32,768 elements, if ``array`` does not hold real numbers, or if ``fill`` is
        not finite in the type of the rows.
    StorageError
        If its file cannot be read.

    References
    ----------
    For non-local means: Buades, Coll and Morel, "A non-local algorithm for image denoising", CVPR 2005,
    doi:10.1109/CVPR.2005.38.

    Examples
    --------
    >>> import numpy as np, cqsa_arrays as cqsa
    >>> image = np.arange(12.0).reshape(3, 4)
    >>> rows = cqsa.patches(image, 3)
    >>> rows.shape
    (12, 9)
    >>> rows[5]
    array([ 0.,  1.,  2.,  4.,  5.,  6.,  8.,  9., 10.])

    Non-local means replaces each pixel by an average of nearby pixels whose patches are similar:

    >>> near = cqsa.grid_window(image.shape, 1)
    >>> cqsa.attention(rows, rows, cqsa.patches(image, 1), score=cqsa.gaussian(2.0), mask=near).shape
    (3, 4)

    With a fill, a gap stays a gap, and does not spread to its neighbours:

    >>> line = np.array([1.0, np.nan, 1.0, 1.0])
    >>> rows = cqsa.patches(line, 3, fill=0)
    >>> cqsa.attention(rows, rows, cqsa.patches(line, 1), score=cqsa.gaussian(2.0))
    array([ 1., nan,  1.,  1.])
    """
    cells = describe_argument(array, ARRAY).opened(TOKENS_FIRST, DEFAULTS)
    if cells.is_patches:
        raise ArgumentError(ARRAY, "patches", "an array", "Pass the array that they were made of.")
    array = cells.given if cells.has_attribute("shape") else as_array(array, ARRAY)
    shape = _shape_of_cells(array)
    if _is_sequence(size):
        refuse_joined_slices(array, len(size), "size")
    grid_axes = tuple(range(len(shape))) if axes is None else axis_numbers(array, len(shape), axes, "axes")
    rank = len(grid_axes)
    channels_remedy = "Channels, such as the colours of an image, have no entry: name the other axes with axes=."
    sizes = tuple(map(_odd_size, _for_each_axis(size, "size", rank, channels_remedy)))
    all_edges = _for_each_axis(edges, "edges", rank, 'A single "reflect" or "wrap" applies to all axes.')
    for edge in all_edges:
        check_choice(edge, "edges", EDGES, "They mean the same as in np.pad.")
    dtype_name = None if dtype is None else resolve_dtype(dtype, np.dtype(float)).name
    rows = Patches(
        array, PatchGeometry(shape, grid_axes, sizes, tuple(map(str, all_edges)), dtype_name, _checked_fill(fill))
    )
    if rows.shape[1] > MAX_HEAD_DIM:
        raise _long_rows_error(rows.geometry)
    with closing(rows.source()) as source:  # raises now what would otherwise be raised in a call
        if source.fills_cells and overflows(np.array(rows.geometry.fill), source.dtype):
            expected = f"a number that is finite in {source.dtype}"
            raise ArgumentError("fill", rows.geometry.fill, expected, _FILL_REMEDY)
    return rows


def _checked_fill(fill: Any) -> float | None:
    """Return the argument ``fill`` as a float. Raises ArgumentError."""
    if fill is None:
        return None
    is_scalar_array = getattr(fill, "shape", None) == ()
    if is_scalar_array and getattr(fill.dtype, "kind", "") in ("i", "u", "f"):
        with suppress(TypeError):  # the mean of a DataArray is a number, but a quantity is not
            fill = float(loaded(fill))
    is_number = isinstance(fill, Real) and not isinstance(fill, bool)
    if not (is_number and abs(fill) <= sys.float_info.max):
        raise ArgumentError("fill", shown(fill), "a finite number", _FILL_REMEDY)
    return float(fill)


def _long_rows_error(geometry: PatchGeometry) -> ArgumentError:
    found = f"rows of {geometry.row_length} elements"
    expected = f"at most {MAX_HEAD_DIM}"
    if math.prod(geometry.channels) > MAX_HEAD_DIM:
        remedy = "Make more of the axes part of the grid, or crop or coarsen the others."
        sentence = (
            f"each patch would have {geometry.row_length} elements, with its {shape_text(geometry.channels)} channels,"
            f" but the limit is {MAX_HEAD_DIM}"
        )
        return ArgumentError(
            "axes", f"{found}, with {shape_text(geometry.channels)} channels", expected, remedy, sentence=sentence
        )
    sentence = f"each patch would have {geometry.row_length} elements, but the limit is {MAX_HEAD_DIM}"
    return ArgumentError("size", found, expected, "Choose a smaller size.", sentence=sentence)


def _shape_of_cells(array: Any) -> tuple[int, ...]:
    """Return the shape of an array that can be a grid. Raises ArgumentError."""
    if not all(isinstance(length, Integral) for length in array.shape):
        remedy = "For a Dask array, call compute_chunk_sizes() first."
        raise ArgumentError(ARRAY, f"shape {array.shape}", "known lengths", remedy)
    shape = describe_argument(array).shape
    shape += element_shape(array)
    if not shape or 0 in shape:
        raise ArgumentError(ARRAY, f"shape {shape}", "at least one axis, and no axis of length 0")
    if len(shape) > MAX_GRID_RANK and is_on_disk(array) and not isinstance(array, np.ndarray):
        raise file_rank_error(len(shape), ARRAY)
    return shape


def axis_numbers(array: Any, rank: int, axes: Any, argument: str) -> tuple[int, ...]:
    """Return the ascending numbers of one or several ``axes``, which are numbers or names. Raises ArgumentError."""
    given = list(axes) if _is_sequence(axes) else [axes]
    numbers = sorted(_axis_number(array, rank, axis, argument) for axis in given)
    if not numbers or len(set(numbers)) < len(numbers):
        raise ArgumentError(argument, f"{axes!r:.100}", "at least one axis, and no axis twice")
    return tuple(numbers)


def _axis_number(array: Any, rank: int, axis: Any, argument: str) -> int:
    if not isinstance(axis, str):
        return as_whole(axis, argument, Range(-rank, rank), f"The array has {counted(rank, 'dimension')}.") % rank
    names = describe_argument(array).own_dimensions or ()
    if names.count(axis) != 1:
        expected = f"one of {', '.join(map(str, names))}" if names else "a number, because the dimensions have no names"
        raise ArgumentError(argument, repr(axis), expected, "Axes are numbered from 0.")
    return names.index(axis)


def _odd_size(size: Any) -> int:
    remedy = "A patch has its own cell in the middle, so 3 reaches one cell to each side."
    length = as_whole(size, "size", _LENGTHS, remedy)
    if length % 2 == 0:
        raise ArgumentError("size", length, "an odd number", remedy)
    return length
