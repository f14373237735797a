"""The result of checking a cover: a report if it is exact, else an error that names the first wrong pair."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NoReturn

from cqsa_arrays.compat.retired import CoverError
from cqsa_arrays.scoring.masking.base import Mask
from cqsa_arrays.scoring.ranges import Range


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
