"""The missing cells of a grid as the reference finds them: from the elements of a few cells, not from a call's bits."""

from __future__ import annotations

import math

import numpy as np

from ...scoring.ranges import Range
from ...storage.grids.boxes import boxes_of
from ...storage.grids.source import BOX_ELEMENTS, PatchSource
from ...storage.sources.pair_arrays import runs_of
from ...system.caches import lazy_attribute


class Gaps:
    """Which cells of the grid of ``patches`` are missing: those with NaN in a channel that has a value anywhere."""

    def __init__(self, patches: PatchSource) -> None:
        self._patches = patches
        self._channel_count = math.prod(patches.geometry.channels)

    def at(self, cells: np.ndarray) -> np.ndarray:
        """Return which of the ``cells`` with these flat indices are missing."""
        return np.concatenate([self.within(run) for run in runs_of(cells)])

    def within(self, cells: Range) -> np.ndarray:
        """Return which of these consecutive ``cells`` are missing."""
        geometry = self._patches.geometry
        is_missing = np.empty(len(cells), bool)
        for part, box in boxes_of(cells, geometry.grid, max(1, BOX_ELEMENTS // self._channel_count)):
            stored = [Range(0, length) for length in geometry.array_shape]
            for axis, wanted in zip(geometry.axes, box, strict=True):
                stored[axis] = wanted
            with np.errstate(invalid="ignore"):  # signaling NaN
                is_nan = np.isnan(self._patches.cells.read(tuple(stored)))
            is_nan = is_nan.transpose(*geometry.axes, *geometry.channel_axes).reshape(len(part), -1)
            if is_nan.any():
                is_nan = is_nan & self._used_channels
            is_missing[part.within(cells)] = is_nan.any(axis=1)
        return is_missing

    @lazy_attribute
    def _used_channels(self) -> np.ndarray:
        """The channels that have a value in some cell, or all if none has. Only an empty one needs the whole array."""
        has_value = np.zeros(self._channel_count, bool)
        if self._channel_count > 1:
            for _, is_nan in self._patches.gap_blocks():
                has_value |= ~is_nan.all(axis=0)
                if has_value.all():
                    break
        return has_value if has_value.any() else ~has_value
