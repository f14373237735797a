"""The job of ``cqsa doctor --check`` whose planes slide through a GPU's memory as patches, and its result in float64.

Planes slide only through a large grid. The reference shifts the whole volume, because ``verify`` would take many
minutes for so many rows, and a sample of rows could miss a slot that is overwritten too early.
"""

from __future__ import annotations

import math
from itertools import product
from typing import Any

import numpy as np

from ..api import attention
from ..calls.request import Request
from ..distances import gaussian
from ..grids import grid_window, patches
from ..operations import Case

# The planner cuts it into more tiles than the GPU gets slots, so that slots are used again.
SHAPE = 96, 64, 64
# The patches of a tile are so large that a GPU makes them itself.
PATCH = 3, 3, 1
BANDWIDTH = 2.5


def _volume_of(array: np.ndarray) -> np.ndarray:
    return array[0, 0].reshape(SHAPE)


def _denoising(q: Any, k: Any, v: Any) -> Request:
    """Weigh the 3 x 1 x 3 cells around each cell by their patches. The window wraps around the last axis."""
    rows = patches(_volume_of(q), PATCH, edges="wrap")
    window = grid_window(SHAPE, (1, 0, 1), edges=("clip", "clip", "wrap"))
    return attention.request(rows, rows, patches(_volume_of(v), 1), score=gaussian(BANDWIDTH), mask=window)


def denoised(q: np.ndarray, v: np.ndarray) -> np.ndarray:
    """Return the result of ``SLIDING_CASE`` for its random arrays, in float64."""
    volume = _volume_of(q).astype(np.float64)
    values = _volume_of(v).astype(np.float64)
    rows = np.stack([np.roll(volume, shifts, axis=(0, 1)) for shifts in product((-1, 0, 1), repeat=2)])
    sums = np.zeros(SHAPE)
    total_weights = np.zeros(SHAPE)
    for shifts in product((-1, 0, 1), repeat=2):
        keys = np.roll(rows, shifts, axis=(1, 3))
        weights = np.exp(-np.square(rows - keys).sum(axis=0) / (2 * BANDWIDTH**2))
        key_planes = np.arange(SHAPE[0]) - shifts[0]
        weights[(key_planes < 0) | (key_planes >= SHAPE[0])] = 0
        sums += weights * np.roll(values, shifts, axis=(0, 2))
        total_weights += weights
    return sums / total_weights


_CELLS = math.prod(SHAPE)
SLIDING_CASE = Case("sliding planes", ("float32",), 1, _denoising, "planes", queries=_CELLS, keys=_CELLS)
