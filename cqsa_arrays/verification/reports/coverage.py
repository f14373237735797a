"""How much of an array a check has compared, and what a report says about that."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from ...system.units import counted


@dataclass(frozen=True, slots=True)
class Coverage:
    """How much of an array a check has compared.

    .. versionadded:: 0.10.4

    Attributes
    ----------
    rows : int
        The number of rows that were compared, in all batch entries and heads.
    total_rows : int
        The number of rows that the array has.
    shared_nans : int
        The number of compared elements that are NaN on both sides.
    only_nan : bool
        Whether the check has met nothing but such elements in this array. It then does not pass.
    is_sample : bool
        Whether some rows were not compared.
    """

    rows: int
    total_rows: int
    shared_nans: int
    only_nan: bool
    is_sample: bool = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "is_sample", self.rows < self.total_rows)


def count_shared_nans(got: np.ndarray, expected: np.ndarray) -> int:
    """Return the number of elements that are NaN in both arrays."""
    return int(np.count_nonzero(np.isnan(got) & np.isnan(expected)))


def coverage_of(rows: int, elements: int, shared_nans: int) -> Coverage:
    """Return the coverage of a check that has compared all ``rows``, with that many ``elements`` together."""
    return Coverage(rows, rows, shared_nans, only_nan=0 < elements == shared_nans)


def out_of[Errors: Any](errors: Errors, total_rows: int) -> Errors:
    """Return the ``errors`` of some rows, as those of a sample of an array that has ``total_rows``."""
    return replace(errors, coverage=replace(errors.coverage, total_rows=total_rows))


def sum_of(coverages: Iterable[Coverage | None], *, only_nan: bool) -> Coverage:
    """Return the counts of several ``coverages`` together."""
    known = [coverage for coverage in coverages if coverage is not None]
    return Coverage(
        rows=sum(coverage.rows for coverage in known),
        total_rows=sum(coverage.total_rows for coverage in known),
        shared_nans=sum(coverage.shared_nans for coverage in known),
        only_nan=only_nan,
    )


def is_only_nan(coverage: Coverage | None) -> bool:
    """Whether a check has compared no number. The pickled reports of earlier releases have no ``coverage``."""
    return coverage is not None and coverage.only_nan


def coverage_lines(coverage: Coverage | None, noun: str, place: str = "") -> list[str]:
    """Return the lines of a report on its ``coverage``. ``noun`` is what it calls a row, and ``place`` says where.

    >>> coverage_lines(Coverage(512, 200_000, 8, only_nan=False), "row", " of /out")
    ['  compared a sample of 512 of 200,000 rows of /out; 8 elements are NaN on both sides']
    """
    if coverage is None:
        return []
    rows = f"{coverage.rows:,} of {counted(coverage.total_rows, noun)}{place}"
    line = f"  compared a sample of {rows}" if coverage.is_sample else f"  compared {rows}"
    if coverage.shared_nans:
        verb = "is" if coverage.shared_nans == 1 else "are"
        line += f"; {counted(coverage.shared_nans, 'element')} {verb} NaN on both sides"
    if not coverage.only_nan:
        return [line]
    advice = "Look for NaN or infinities in the inputs."
    return [line, f"  undetermined: all these elements are NaN, so no number was checked. {advice}"]
