"""Temporary arrays of NumPy or CuPy in memory that the plan has counted."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

import numpy as np

# Each array begins at a multiple of this, and a buffer has room to align so many.
ALIGNMENT, MAX_ARRAYS = 256, 32


@dataclass(slots=True)
class Scratch:
    """Cuts arrays of the module ``xp`` from the bytes of ``memory``. ``dtype`` is that of the arithmetic."""

    xp: Any
    memory: Any
    dtype: str
    used_bytes: int = 0

    def empty(self, *shape: int, dtype: str | None = None) -> Any:
        """Return an uninitialised array."""
        element, start = np.dtype(dtype or self.dtype), -(-self.used_bytes // ALIGNMENT) * ALIGNMENT
        self.used_bytes = start + math.prod(shape) * element.itemsize
        assert self.used_bytes <= len(self.memory), "the plan has not counted this array"
        return self.memory[start : self.used_bytes].view(element).reshape(shape)

    def contiguous(self, array: Any) -> Any:
        """Return ``array`` in C order and the type of the arithmetic: itself, or a copy."""
        if array.flags.c_contiguous and array.dtype == self.dtype:
            return array
        copy = self.empty(*array.shape)
        copy[...] = array
        return copy
