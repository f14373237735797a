"""The norms of rows by plain sums of squares in float64: in NumPy, or for large arrays in a compiled loop."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from ...scoring.ranges import Range
from ...system.lazy_loading import once
from ...system.limits import has_room_for_compiler

# NumPy's temporaries have this many elements, so that they stay in the cache.
_PIECE_ELEMENTS = 1 << 15
# NumPy is slow along a shorter last axis, so such rows are transposed.
_MIN_NUMPY_DIM = 64
# The loop takes this many rows at a time. It is compiled for each length of rows up to this, and once for longer ones.
_LANES = 8
# The square of a smaller number may lose digits.
_TINY = 1e-140


class RowNorms(NamedTuple):
    """For each row: the norms of the difference and of the reference, and the ``largest`` difference of an element.

    If a row has NaN, an infinity or a number whose square leaves the range of float64, a norm is not finite.
    """

    errors: np.ndarray
    sizes: np.ndarray
    largest: np.ndarray


def plain_norms(got: np.ndarray, expected: np.ndarray, *, compiled: bool) -> RowNorms:
    """Return the norms of two arrays (rows, dim). The ``compiled`` loop is used only if it is available.

    >>> norms = plain_norms(np.array([[3.0, 5.0], [1e-200, 0.0]]), np.array([[0.0, 1.0], [0.0, 0.0]]), compiled=False)
    >>> norms.errors.tolist(), norms.sizes.tolist()
    ([5.0, nan], [1.0, 0.0])
    """
    rows, dim = got.shape
    is_long = dim > _LANES
    loop = None
    if compiled and (is_long or rows >= _LANES):
        loop = _loop_for(got.dtype, expected.dtype, 0 if is_long else dim)
    if loop is None:
        return _by_numpy(got, expected)
    got = np.ascontiguousarray(got)
    expected = np.ascontiguousarray(expected)
    errors = np.empty(rows + _LANES)[:rows]
    sizes = np.empty(rows + _LANES)[:rows]
    norms = RowNorms(errors, sizes, largest=errors if dim == 1 else np.empty(rows + _LANES)[:rows])
    loop(got.ctypes.data, expected.ctypes.data, rows, dim, *(array.ctypes.data for array in norms))
    return norms


@once
def _loop_for(got_type: np.dtype, expected_type: np.dtype, dim: int) -> Callable[..., None] | None:
    """Return the compiled loop; None if it cannot read these types, or cannot be loaded."""
    if not has_room_for_compiler():
        return None
    try:
        from .norm_loop import LoopShape, can_read, load_loop

        if not (can_read(got_type) and can_read(expected_type)):
            return None
        return load_loop(LoopShape((got_type, expected_type), dim, _LANES, _TINY))
    except (ImportError, RuntimeError, MemoryError):  # as while the interpreter shuts down
        return None


@np.errstate(all="ignore")
def _by_numpy(got: np.ndarray, expected: np.ndarray) -> RowNorms:
    rows, dim = got.shape
    norms = RowNorms(np.zeros(rows), np.zeros(rows), np.zeros(rows))
    may_be_tiny = max(got.itemsize, expected.itemsize) > 4
    order = "F" if dim < _MIN_NUMPY_DIM else "C"
    for part in Range(0, rows).split(max(1, _PIECE_ELEMENTS // dim)):
        for columns in Range(0, dim).split(_PIECE_ELEMENTS):
            reference = expected[part.slice, columns.slice].astype(np.float64, order)  # type: ignore[call-overload]
            difference = got[part.slice, columns.slice].astype(np.float64, order)  # type: ignore[call-overload]
            difference -= reference
            np.abs(difference, out=difference)
            np.maximum(norms.largest[part.slice], difference.max(axis=1), out=norms.largest[part.slice])
            for squares, values in (norms.errors, difference), (norms.sizes, reference):
                if may_be_tiny:
                    values[(np.abs(values) < _TINY) & (values != 0)] = np.nan
                squares[part.slice] += np.einsum("ij,ij->i", values, values)
    np.sqrt(norms.errors, out=norms.errors)
    np.sqrt(norms.sizes, out=norms.sizes)
    return norms
