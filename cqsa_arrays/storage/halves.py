"""Convert large arrays to and from 16-bit floats with compiled loops. NumPy converts one element at a time."""

from __future__ import annotations

import sys
from collections.abc import Callable
from itertools import product

import numpy as np

from ..system.forks import once
from ..system.limits import has_room_for_compiler

MIN_ELEMENTS = 1 << 13
"""NumPy converts fewer elements in the time that a loop takes to start."""

# NumPy converts this many elements in the time that it takes to import LLVM.
IMPORTING_ELEMENTS = 1 << 25
# One vector of the loops.
_MIN_ROW_ELEMENTS = 8

_requested_elements = 0


def convert(out: np.ndarray, block: np.ndarray) -> bool:
    """Convert ``block`` to ``out``, of which one has 16 bits. Return False if NumPy has to do it.

    That is so until LLVM is imported or would repay its import, for elements that lie apart, and after an
    overflow, which NumPy reports as ``np.errstate`` says.
    """
    global _requested_elements
    _requested_elements += out.size
    if _requested_elements < IMPORTING_ELEMENTS and "llvmlite.binding" not in sys.modules:
        return False
    if out.shape != block.shape or not out.flags.writeable or np.may_share_memory(out, block):
        return False
    if (loop := load_conversions().get((block.dtype, out.dtype))) is None:
        return False
    if out.flags.c_contiguous and block.flags.c_contiguous:
        return not loop(block.ctypes.data, out.ctypes.data, 1, out.size, 0, 0)
    # These views have their axes in the order of memory, and joined where possible.
    block, out = (view[None] for view in np.nditer([block, out]).itviews)
    *outer, length = out.shape
    if (block.strides[-1], out.strides[-1]) != (block.itemsize, out.itemsize):
        return False
    if length < _MIN_ROW_ELEMENTS or max(outer) * length < MIN_ELEMENTS // 4:
        return False
    block, out = (array.swapaxes(outer.index(max(outer)), -2) for array in (block, out))
    return not any(
        loop(block[i].ctypes.data, out[i].ctypes.data, *out.shape[-2:], block.strides[-2], out.strides[-2])
        for i in product(*map(range, out.shape[:-2]))
    )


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
