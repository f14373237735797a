"""The keys that each row of a launch sees, in the two forms that the kernels take: two diagonals, or bounds per row."""

from __future__ import annotations

from dataclasses import dataclass

from ...scoring.masking.band import Band, Line
from ...scoring.masking.base import FAR, IntervalMask

# Slots for bounds per row: one for each launch in flight, and one for the next.
BOUND_SLOTS = 5


@dataclass(frozen=True, slots=True)
class Diagonals:
    """The row of token r sees the keys ``r + low <= j <= r + high``."""

    low: int
    high: int


def diagonals_of(layer: IntervalMask) -> Diagonals | None:
    """Return a layer of a mask as two diagonals, or None if it needs bounds per row."""
    if not isinstance(layer, Band):
        return None
    low, high = _diagonal(layer.low), _diagonal(layer.high)
    return None if low is None or high is None else Diagonals(low, min(high - 1, FAR))


def _diagonal(line: Line) -> int | None:
    """Return a bound that moves with the rows or is beyond all keys, or None for any other."""
    return line.at if line.slope or abs(line.at) >= FAR else None
