"""Masks between two straight lines, computed with Python integers because small calls query them often."""

from __future__ import annotations

from abc import abstractmethod
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from ..ranges import Range
from .base import FAR, IntervalMask


@dataclass(frozen=True, slots=True)
class Line:
    """A bound that is the same for all rows, or moves by one key from row to row: ``at + slope * row``."""

    at: int
    slope: int = 0

    def of(self, row: int) -> int:
        """Return the bound of a row."""
        return self.at + self.slope * row

    def keys_below(self, rows: Range, keys: Range) -> int:
        """Return how many of ``keys`` lie below the bound, summed over ``rows``."""
        if self.slope == 0:
            return len(rows) * min(max(self.at - keys.start, 0), len(keys))
        # While the bound rises through the keys, the counts form an arithmetic series. Later rows count all keys.
        rising = rows & Range(keys.start - self.at, keys.stop - self.at)
        beyond = max(0, rows.stop - max(rows.start, keys.stop - self.at))
        series = (rising.start + rising.stop - 1 + 2 * (self.at - keys.start)) * len(rising) // 2
        return series + beyond * len(keys)


class Band(IntervalMask):
    """Row r sees the keys ``low.of(r) <= j < high.of(r)``.

    A subclass defines the two lines.
    """

    @property
    @abstractmethod
    def low(self) -> Line:
        """The lower bound."""

    @property
    @abstractmethod
    def high(self) -> Line:
        """The upper bound."""

    def bounds(self, rows: Range) -> NDArray[np.int64]:
        bounds = np.empty((2, len(rows)), np.int64)
        for side, line in enumerate((self.low, self.high)):
            bounds[side] = np.arange(line.of(rows.start), line.of(rows.stop)) if line.slope else line.at
        return bounds

    def runs(self, rows: Range) -> tuple[Range, ...]:
        seeing = self._rows_with_keys(rows)
        if not len(seeing):
            return ()
        run = Range(max(self.low.of(seeing.start), 0), self.high.of(seeing.stop - 1))
        return (run,) if run.start < run.stop else ()

    def runs_of_each(self, borders: NDArray[np.int64]) -> NDArray[np.int64]:
        seeing = self._rows_with_keys(Range(-FAR, FAR))
        low, high = self.low, self.high
        start, stop = np.clip(borders, seeing.start, seeing.stop)
        runs = np.stack([np.maximum(low.at + low.slope * start, 0), high.at + high.slope * (stop - 1)])
        return np.where(start < stop, runs, 0)[None]

    def pairs(self, queries: Range, keys: Range) -> int:
        seeing = self._rows_with_keys(queries)
        return self.high.keys_below(seeing, keys) - self.low.keys_below(seeing, keys)

    def _rows_with_keys(self, rows: Range) -> Range:
        """Return those of ``rows`` that see a key, if every integer were the index of a key."""
        low, high = self.low, self.high
        gap = high.at - low.at  # the width of the band at row 0
        match high.slope - low.slope:
            case 0:
                return rows if gap > 0 else Range(rows.start, rows.start)
            case 1:
                return rows & Range(1 - gap, FAR)
        return rows & Range(-FAR, gap)
