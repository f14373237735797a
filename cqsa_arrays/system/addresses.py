"""The addresses that arrays occupy, on the host and on a GPU."""

from __future__ import annotations

import ctypes
from typing import Any

import numpy as np

# The address of the elements follows the header of the object. Every extension that is compiled for NumPy relies on it.
DATA_OFFSET = object.__basicsize__
word_at = ctypes.c_size_t.from_address
_PROBE = np.zeros(2)[1:]
HAS_DATA_OFFSET = word_at(id(_PROBE) + DATA_OFFSET).value == _PROBE.ctypes.data


def address_of(array: Any) -> int:
    """Return the address of the first element of a NumPy or CuPy array."""
    if not isinstance(array, np.ndarray):
        return array.data.ptr
    return word_at(id(array) + DATA_OFFSET).value if HAS_DATA_OFFSET else array.ctypes.data  # that takes microseconds


def address_range(array: Any) -> range:
    """Return the addresses from the lowest to the highest byte of a NumPy or CuPy array.

    >>> len(address_range(np.zeros((3, 4), "f4")[::-1, :2]))
    40
    """
    start = address_of(array)
    if not array.size:
        return range(start, start)
    stop = start + array.itemsize
    for length, stride in zip(array.shape, array.strides, strict=True):
        if stride < 0:
            start += (length - 1) * stride
        else:
            stop += (length - 1) * stride
    return range(start, stop)


def ranges_overlap(one: range, other: range) -> bool:
    """Whether two results of ``address_range`` have an address in common."""
    return max(one.start, other.start) < min(one.stop, other.stop)
