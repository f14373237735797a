"""Search an array in memory without a temporary array of its size."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np

# The flags of this many elements need no room in a budget.
SCAN_ELEMENTS = 1 << 16


def flat_pieces(array: np.ndarray) -> Iterator[np.ndarray]:
    """Return the elements of ``array`` in short vectors, in any order. Each may be overwritten by the next."""
    flags: Any = ["external_loop", "buffered", "zerosize_ok"]
    pieces: Any = np.nditer(array, flags, buffersize=SCAN_ELEMENTS)
    return pieces
