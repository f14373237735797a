"""The addresses and strides of Python's objects, for descriptors. ``array.ctypes.data`` alone takes a microsecond."""

from __future__ import annotations

import ctypes

import numpy as np

# In the C interfaces of NumPy and CPython, an array's first field points to its data, and bytes end with theirs.
_ARRAY_DATA, _BYTES_DATA = object.__basicsize__, bytes.__basicsize__ - 1
_integer_at = ctypes.c_int64.from_address
NO_ARRAY = (0, 0, 0, 0, 0)
_NO_SCALARS = 2 * NO_ARRAY


def bytes_address(data: bytes) -> int:
    """The address of the first byte."""
    return id(data) + _BYTES_DATA


def strided(array: np.ndarray) -> tuple[int, ...]:
    """The fields of ``records.Strided`` for an array of at most four axes. Missing leading axes are broadcast."""
    if not isinstance(array, np.ndarray):
        raise TypeError(f"the CPU kernel takes NumPy arrays, not {type(array).__name__}")
    if array.ndim < 4:
        array = array[(None,) * (4 - array.ndim)]
    (batches, heads, rows, columns), (a, b, c, d) = array.shape, array.strides
    address = _integer_at(id(array) + _ARRAY_DATA).value
    return address, a if batches > 1 else 0, b if heads > 1 else 0, c if rows > 1 else 0, d if columns > 1 else 0


def state_fields(acc: np.ndarray, m: np.ndarray | None, normalizer: np.ndarray | None) -> tuple[int, ...]:
    """The same for the three arrays of a state, of which some may be missing."""
    if m is normalizer is None:
        return strided(acc) + _NO_SCALARS
    return (
        *strided(acc), *(NO_ARRAY if m is None else strided(m[..., None])),
        *(NO_ARRAY if normalizer is None else strided(normalizer[..., None])),
    )  # fmt: skip
