"""Which keys of a cache block the rows of a panel see, from the bounds of each row."""

from __future__ import annotations

import numpy as np

from ...system.compiled import inner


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
