"""Search an array in memory without a temporary array of its size."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np

# The flags of this many elements need no room in a budget.
SCAN_ELEMENTS = 1 << 16


def without_repeats(array: np.ndarray) -> np.ndarray:
    """Return a view of ``array`` in which its broadcast axes have the length 1."""
    if all(array.strides):
        return array
    return array[tuple(slice(None if stride else 1) for stride in array.strides)]


def flat_pieces(array: np.ndarray) -> Iterator[np.ndarray]:
    """Return the distinct elements of ``array`` in short vectors, in any order. Each may be overwritten by the next."""
    flags: Any = ["external_loop", "buffered", "zerosize_ok"]
    pieces: Any = np.nditer(without_repeats(array), flags, buffersize=SCAN_ELEMENTS)
    return pieces
