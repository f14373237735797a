"""The result of checking a cover: a report if it is exact, else an error that names the first wrong pair."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NoReturn

from ..scoring.masking.base import Mask
from ..scoring.ranges import Range
from ..system.errors import CqsaError


class CoverError(CqsaError):
    """A cover is wrong; ``pair`` is the first (query row, key) that it does not hold exactly once, if there is one."""

    def __init__(self, problem: str, pair: tuple[int, int] | None = None) -> None:
        self.problem, self.pair = problem, pair
        super().__init__(problem, pair)

    def __str__(self) -> str:
        return self.problem


@dataclass(frozen=True, slots=True)
class CoverReport:
    """The report on a cover that was found to be exact.

    ``visible_pairs`` is the number of pairs that the mask shows in the checked rows. ``counted_pairs`` is the number
    found in the steps of ``counted_tasks`` of the ``tasks`` tasks. The two are equal if all tasks were counted; a check
    by residues counts only a few tasks.
    """

    cover: str
    tasks: int
    counted_tasks: int
    visible_pairs: int
    counted_pairs: int


def raise_pair(mask: Mask, queries: Range, keys: Range, times: int) -> NoReturn:
    """Raise CoverError for the first visible pair of a rectangle that is covered ``times`` times; there must be one."""
    row, key = next(
        (row, seen.start)
        for row in range(queries.start, queries.stop)
        for run in mask.keys_of(row, keys.stop)
        if len(seen := run & keys)
    )
    problem = f"query {row} and key {key} meet {times} times, expected once (rows {queries}, keys {keys})"
    raise CoverError(problem, (row, key))
