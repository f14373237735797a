"""Which cells of an axis stand for those beyond its edges."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from ...scoring.ranges import Range


class Run(NamedTuple):
    """Consecutive ``cells`` of an axis of a grid, and the ``place`` of the first in a padded box."""

    cells: Range
    place: int


@dataclass(frozen=True, slots=True)
class PaddedAxis:
    """How an axis of a padded box is filled: its ``runs`` are read, and its ``repeats`` are copied within the box.

    ``repeats`` has, for each place beyond the edges that is not read, the place that has the same cell.
    """

    runs: list[Run]
    repeats: dict[int, int]

    @classmethod
    def of(cls, wanted: Range, length: int, edge: str) -> PaddedAxis:
        """Return how to get ``wanted``, which are some cells of an axis of ``length`` with equal margins.

        >>> PaddedAxis.of(Range(-2, 4), 10, "reflect")
        PaddedAxis(runs=[Run(cells=Range(start=0, stop=4), place=2)], repeats={0: 4, 1: 3})
        """
        inside = wanted & Range(0, length)
        runs = [Run(inside, inside.start - wanted.start)]
        repeats: dict[int, int] = {}
        for margin in Range(wanted.start, inside.start), Range(inside.stop, wanted.stop):
            if len(margin) == 0:
                continue
            place = margin.start - wanted.start
            if edge == "wrap" and len(inside) < length:  # the other end of the axis is not in the box
                start = margin.start % length
                runs.append(Run(Range(start, start + len(margin)), place))
            else:
                originals = indices_inside(margin, length, edge) - wanted.start
                repeats.update(enumerate(originals.tolist(), place))
        return cls(runs, repeats)


def indices_inside(wanted: Range, length: int, edge: str) -> np.ndarray:
    """Return the indices that ``np.pad`` copies to the ``wanted`` ones, which may lie outside an axis of ``length``."""
    indices = np.arange(wanted.start, wanted.stop)
    if edge == "wrap":
        return indices % length
    period = max(1, 2 * (length - 1))
    indices %= period
    return np.minimum(indices, period - indices)
