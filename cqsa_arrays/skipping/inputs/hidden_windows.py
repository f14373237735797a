"""Masks that hide a window of keys near each query's own index, such as ``~window(50, 50)``.

Such a window is scattered in sorted order, so no intervals describe it. The floors of a search and the CPU kernel of
``top_k`` test the caller's indices instead.
"""

from __future__ import annotations

from itertools import product
from typing import NamedTuple

import numpy as np

from ...scoring.masking import tables
from ...scoring.masking.base import Mask
from ...scoring.masking.intervals import PiecewiseMask, Window
from ...scoring.ranges import Range
from .visibility import Visibility

# The pairs of a window are counted in each rectangle of shown rows and keys, if there are no more than this.
MAX_RECTANGLES = 64
# In sorted order, hidden keys are computed if they are near; in stored order they never are. So a window that hides
# more than this share of the pairs keeps the stored order.
MAX_HIDDEN_SHARE = 1 / 8


class HiddenWindow(NamedTuple):
    """Query i does not see key j if ``low <= j - i < high``."""

    low: int
    high: int

    @property
    def width(self) -> int:
        return self.high - self.low

    def as_mask(self) -> Window:
        """Return the mask that shows only the pairs of this window."""
        return Window(0, self.width - 1, self.low)


NO_WINDOW = HiddenWindow(0, 0)


class HiddenKeys(NamedTuple):
    """The hidden ``window`` of a sorted head, and the caller's index of each of its ``queries`` and ``keys``."""

    window: HiddenWindow
    queries: np.ndarray
    keys: np.ndarray

    def among(self, rows: np.ndarray, places: np.ndarray) -> np.ndarray:
        """Return which ``places`` (n, m) of keys are hidden from their ``rows`` (n,), or lie beyond the last key."""
        steps = self.keys.take(places, mode="clip")
        steps -= self.queries.take(rows)[:, None]
        return ((steps >= self.window.low) & (steps < self.window.high)) | (places >= len(self.keys))


def hidden_window(visibility: Visibility, intervals: Mask) -> HiddenWindow | None:
    """Return the window that the ``intervals`` of one head hide within their extent.

    Return None if they hide other pairs too, or if the window is too wide for sorting to pay.
    """
    window = _window_between_intervals(visibility, intervals)
    if window is None:
        return None
    window_pairs = _pairs_within_extent(visibility, intervals, window)
    if window_pairs is None:
        return None

    shows_some_of_it = visibility.pairs(intervals & window.as_mask()) > 0
    if shows_some_of_it or visibility.hidden_pairs(intervals) != window_pairs:
        return None
    all_pairs = window_pairs + visibility.pairs(intervals)
    if window_pairs > MAX_HIDDEN_SHARE * all_pairs:
        return None

    # Cut it to the differences that occur, which fit 32 bits if the points can be sorted.
    ends = np.clip(window, -visibility.lengths["query"], visibility.lengths["key"])
    return HiddenWindow(*ends.tolist())


def _window_between_intervals(visibility: Visibility, intervals: Mask) -> HiddenWindow | None:
    """Return the only window that the ``intervals`` could hide; None if they leave no gap that moves with the row."""
    layers = [layer.table for layer in intervals.layers if isinstance(layer, PiecewiseMask)]
    (starts, stops), (lows, highs), slopes = tables.rectangles(layers, Range(0, visibility.lengths["query"]))
    low_moves, high_moves = slopes == 1
    if not (low_moves.any() and high_moves.any()):
        return None
    # The window begins where a moving interval ends, and ends where another begins. Both are relative to the row.
    interval_ends = (highs - (stops - 1))[high_moves]
    interval_starts = (lows - starts)[low_moves]
    window = HiddenWindow(low=int(interval_ends.max()), high=int(interval_starts.min()))
    return window if window.width > 0 else None


def _pairs_within_extent(visibility: Visibility, intervals: Mask, window: HiddenWindow) -> int | None:
    """Count the pairs of a ``window`` among the rows and keys of the ``intervals``; None if these are too scattered."""
    row_runs, key_runs = visibility.extent(intervals)
    if len(row_runs) * len(key_runs) > MAX_RECTANGLES:
        return None
    mask = window.as_mask()
    rectangles = product(row_runs.tolist(), key_runs.tolist())
    return sum(mask.pairs(Range(*rows), Range(*keys)) for rows, keys in rectangles)
