"""Convert large arrays to and from 16-bit floats with compiled loops. NumPy converts one element at a time."""

from __future__ import annotations

import sys
from collections.abc import Callable
from itertools import product

import numpy as np

from ...system.addresses import address_of
from ...system.lazy_loading import once
from ...system.limits import has_room_for_compiler

MIN_ELEMENTS = 1 << 10
"""Smaller arrays are left to NumPy, which converts them in the time that a loop takes to start."""

# NumPy converts this many elements in the time that it takes to import LLVM.
IMPORTING_ELEMENTS = 1 << 25
# One vector of the loops.
_MIN_ROW_ELEMENTS = 8
# Finding the rows of an array that is not contiguous takes longer than NumPy needs for fewer elements.
_MIN_STRIDED_ELEMENTS = 1 << 13

_requested_elements = 0


def convert(out: np.ndarray, block: np.ndarray) -> bool:
    """Convert ``block`` to ``out``; one of them has 16-bit floats. Return False if NumPy must do it instead.

    LLVM is imported only once enough elements were requested to repay that. NumPy also converts rows that are short or
    not contiguous, and repeats a conversion that overflowed, so that ``np.errstate`` decides how that is reported.
    """
    global _requested_elements
    _requested_elements += out.size
    if _requested_elements < IMPORTING_ELEMENTS and "llvmlite.binding" not in sys.modules:
        return False
    if out.shape != block.shape or not out.flags.writeable or np.may_share_memory(out, block):
        return False
    loop = load_conversions().get((block.dtype, out.dtype))
    if loop is None:
        return False
    if out.flags.c_contiguous and block.flags.c_contiguous:
        return not loop(address_of(block), address_of(out), 1, out.size, 0, 0)
    return out.size >= _MIN_STRIDED_ELEMENTS and _convert_strided(loop, out, block)


def _convert_strided(loop: Callable[..., int], out: np.ndarray, block: np.ndarray) -> bool:
    """Like ``convert``, for arrays that are not contiguous. Each call of ``loop`` converts a matrix of rows."""
    # nditer sorts the axes by stride, and merges them where possible. The added axis ensures that there are two.
    block, out = (view[None] for view in np.nditer([block, out]).itviews)
    *outer, length = out.shape
    if (block.strides[-1], out.strides[-1]) != (block.itemsize, out.itemsize):
        return False
    rows = max(outer)
    if length < _MIN_ROW_ELEMENTS or rows * length < _MIN_STRIDED_ELEMENTS // 4:
        return False
    # The compiled loop runs along the longest outer axis, and Python along the others.
    row_axis = outer.index(rows)
    block = block.swapaxes(row_axis, -2)
    out = out.swapaxes(row_axis, -2)
    for index in product(*map(range, out.shape[:-2])):
        if loop(block[index].ctypes.data, out[index].ctypes.data, rows, length, block.strides[-2], out.strides[-2]):
            return False
    return True


@once
def load_conversions() -> dict[tuple[np.dtype, np.dtype], Callable[..., int]]:
    """Load the loops; none if memory is tight. Jobs call this first, so that no compiler runs within their budget."""
    if not has_room_for_compiler():
        return {}
    try:
        from .half_loops import load_loops

        return load_loops()
    except (ImportError, RuntimeError, MemoryError):  # as while the interpreter shuts down
        return {}
