"""Which keys of a cache block the rows of a panel see, from the bounds of each row and a boolean for each pair."""

from __future__ import annotations

import numba as nb
import numpy as np

from ...system.atomics import pointer
from ...system.compiled import inner
from .tiles import BLOCK_KEYS

EMPTY, PARTIAL, FULL = range(3)


@inner
def visible_ranges(bounds, panels, rows):
    """Two key ranges for each layer and panel, (layers, panels, 4): what any row sees, and what all rows see."""
    visible = np.empty((bounds.shape[0], panels, 4), np.int64)
    for layer in range(bounds.shape[0]):
        for row in range(bounds.shape[2]):
            ranges, low, high = visible[layer, row // rows], bounds[layer, 0, row], bounds[layer, 1, row]
            first = row % rows == 0
            ranges[0] = low if first else min(ranges[0], low)
            ranges[1] = high if first else max(ranges[1], high)
            ranges[2] = low if first else max(ranges[2], low)
            ranges[3] = high if first else min(ranges[3], high)
    return visible


@inner
def is_seen(visible, start, end):
    """Whether any row may see a key from ``start`` to ``end``."""
    for layer in range(visible.shape[0]):
        for panel in range(visible.shape[1]):
            if visible[layer, panel, 0] < end and visible[layer, panel, 1] > start:
                return True
    return False


@inner
def row_sees(bounds, first_row, rows, start, end):
    """Whether one of ``rows`` rows of a panel sees a key from ``start`` to ``end``."""
    for row in range(first_row, min(first_row + rows, bounds.shape[1])):
        if bounds[0, row] < end and bounds[1, row] > start:
            return True
    return False


@inner
def set_limits(limits, bounds, first_row, start, count):
    """Set ``limits`` to the interval that each row of a panel sees among ``count`` keys from token ``start`` on.

    An interval is stored as the square of half its length, then its middle. Both are exact in floating point: they are
    multiples of 1/4, below ``BLOCK_KEYS`` squared.
    """
    rows = limits.size // 2
    for lane in range(rows):
        low, high, row = 0, count, first_row + lane
        if row < bounds.shape[1]:  # padding rows see everything
            low = min(max(bounds[0, row] - start, 0), count)
            high = min(max(bounds[1, row] - start, 0), count)
        limits[lane], limits[rows + lane] = 0.25 * max(high - low, 0) ** 2, 0.5 * (low + high - 1)


@inner
def classify(shown, first_row, rows, start, count):
    """Whether the booleans of a panel and ``count`` keys from ``start`` on are EMPTY, PARTIAL or FULL."""
    address, row_stride, key_stride, all_rows = shown
    some, every = False, True
    for row in range(first_row, min(first_row + (rows if row_stride else 1), all_rows)):
        flags = nb.carray(pointer(address + row * row_stride + start * key_stride), (count,), np.uint8)
        if key_stride and count == BLOCK_KEYS:
            least, most = _extremes(flags, BLOCK_KEYS)  # a known length becomes a few vector operations
        else:
            least, most = _extremes(flags, count if key_stride else 1)
        some, every = some or most != 0, every and least != 0
        if some and not every:
            return PARTIAL
    return FULL if some else EMPTY


@inner
def _extremes(flags, count):
    least = most = flags[0]
    for key in range(count):
        least, most = min(least, flags[key]), max(most, flags[key])
    return least, most


@inner
def hide(scores, room, shown, first_row, rows, start, count, value):
    """Set the ``scores`` (keys, rows) of the hidden pairs of a panel to ``value``. ``room`` is overwritten."""
    address, row_stride, key_stride, all_rows = shown
    flags = nb.carray(pointer(room.ctypes.data), (count, rows), np.uint8)
    for lane in range(rows):
        first = address + min(first_row + lane, all_rows - 1) * row_stride + start * key_stride
        row = nb.carray(pointer(first), (count,), np.uint8)
        for key in range(count):
            flags[key, lane] = row[np.uint64(key * key_stride)]
    flat, hidden = nb.carray(pointer(room.ctypes.data), (count * rows,), np.uint8), scores.dtype.type(value)
    for pair in range(count * rows):
        score = scores[pair]
        scores[pair] = score if flat[pair] else hidden
