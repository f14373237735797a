"""Find out from their addresses whether arrays share memory, on the host and on a GPU."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import numpy as np

MAX_WORK = 100_000
"""Steps after which NumPy gives up. Slices of one array need only a few, whatever their shapes."""


def share_elements(a: Any, b: Any) -> bool:
    """Whether two NumPy arrays, or two CuPy arrays, have a byte in common. Also True if NumPy gives up.

    Interleaved slices of one array have no byte in common, although their address ranges overlap.

    >>> packed = np.zeros((10, 2, 8))
    >>> share_elements(packed[:, 0], packed[:, 1]), share_elements(packed[:, 0], packed[3])
    (False, True)
    """
    try:
        # The stubs of NumPy before 2.5 allow only two special values for max_work.
        shared = np.shares_memory(_addresses(a), _addresses(b), max_work=MAX_WORK)  # type: ignore[arg-type, unused-ignore]
        return bool(shared)
    except np.exceptions.TooHardError:
        return True


def overlaps_itself(array: Any) -> bool:
    """Whether two elements of ``array`` may share memory, as in broadcast arrays and sliding windows.

    >>> overlaps_itself(np.zeros((3, 4)).T[::2]), overlaps_itself(np.broadcast_to(np.zeros(3), (2, 3)))
    (False, True)
    """
    axes = sorted(
        (abs(stride), length) for stride, length in zip(array.strides, array.shape, strict=True) if length > 1
    )
    reach = array.itemsize  # bytes spanned by the axes with smaller strides
    for stride, length in axes:
        if stride < reach:
            return True
        reach += stride * (length - 1)
    return False


def _addresses(array: Any) -> np.ndarray:
    """``array``, or for a GPU array a NumPy array with the same addresses, whose elements must not be accessed."""
    if not hasattr(array, "__cuda_array_interface__"):
        return array.view(np.ndarray)
    return at_address(array, array.__cuda_array_interface__["data"][0])


def at_address(array: Any, address: int) -> np.ndarray:
    """Return the bytes that ``array`` would occupy if it began at ``address``. They must not be accessed."""
    # Bytes, on a last axis of their own: NumPy 2.1.0 would read elements of type void.
    shape = (*array.shape, array.itemsize)
    strides = (*array.strides, 1)
    interface = {"version": 3, "data": (address, True), "shape": shape, "strides": strides, "typestr": "|u1"}
    return np.asarray(SimpleNamespace(__array_interface__=interface))
