"""The addresses and strides of Python's objects, for descriptors. ``array.ctypes.data`` takes microseconds."""

from __future__ import annotations

import ctypes
import struct

import numpy as np

# In the C structure of NumPy's array interface, the address follows two, nd, typekind, itemsize, flags, shape, strides.
_DATA_OFFSET, _address_at = struct.calcsize("iiciiPP"), ctypes.c_size_t.from_address
_capsule_pointer = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object, ctypes.c_char_p)(
    ("PyCapsule_GetPointer", ctypes.pythonapi)
)
bytes_address = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object)(("PyBytes_AsString", ctypes.pythonapi))
"""The address of the first of some bytes."""
NO_ARRAY = (0, 0, 0, 0, 0)
_NO_SCALARS = 2 * NO_ARRAY
_ZEROS = [(0,) * (4 - rank) for rank in range(5)]


def array_fields(array: np.ndarray) -> tuple[int, ...]:
    """The fields of ``records.Strided`` for an array of at most four axes. Missing leading axes get stride 0."""
    if not isinstance(array, np.ndarray):
        raise TypeError(f"the CPU kernel takes NumPy arrays, not {type(array).__name__}")
    capsule, strides = array.__array_struct__, array.strides
    address = (_address_at(_capsule_pointer(capsule, None) + _DATA_OFFSET).value,)
    return address + _ZEROS[len(strides)] + strides


def strided(array: np.ndarray) -> tuple[int, ...]:
    """``array_fields`` with a stride of 0 for each axis of length 1, which broadcasts it."""
    (address, a, b, c, d), shape = array_fields(array), array.shape
    batches, heads, rows, columns = _ZEROS[len(shape)] + shape
    return address, a if batches > 1 else 0, b if heads > 1 else 0, c if rows > 1 else 0, d if columns > 1 else 0


def state_fields(acc: np.ndarray, m: np.ndarray | None, normalizer: np.ndarray | None) -> tuple[int, ...]:
    """The same for the three arrays of a state, of which some may be missing."""
    if m is normalizer is None:
        return array_fields(acc) + _NO_SCALARS
    return (
        *strided(acc), *(NO_ARRAY if m is None else strided(m[..., None])),
        *(NO_ARRAY if normalizer is None else strided(normalizer[..., None])),
    )  # fmt: skip
