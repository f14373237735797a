"""The errors of an array against a reference, summed up block by block."""

from __future__ import annotations

import math
import operator
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace

from ..reports.coverage import coverage_of
from ..reports.differences import ratio
from ..reports.error_report import ElementError, ErrorReport, Index, RowError
from ..reports.tolerance import Tolerance
from .row_differences import RowDifferences
from .worst_row import WorstRow


@dataclass(frozen=True, slots=True)
class ArrayErrors:
    """The errors of some ``elements`` of an array. ``counts`` are those of ``RowDifferences``."""

    elements: int
    error_norm: float
    reference_norm: float
    counts: Counter[str]
    worst_row: WorstRow
    worst_element: ElementError | None = None  # only the report on arrays has it

    @classmethod
    def of_rows(cls, rows: RowDifferences, dim: int, worst_row: WorstRow) -> ArrayErrors:
        """Sum up ``rows`` of ``dim`` elements."""
        return cls(rows.errors.size * dim, rows.error_norm, rows.reference_norm, rows.counts, worst_row)

    def placed(self, place: Callable[[Index], Index]) -> ArrayErrors:
        """Return these errors with other indices. ``place`` turns that of an element into the new one."""
        worst_row = replace(self.worst_row, index=place((*self.worst_row.index, 0))[:-1])
        worst_element = self.worst_element and replace(self.worst_element, index=place(self.worst_element.index))
        return replace(self, worst_row=worst_row, worst_element=worst_element)

    def __add__(self, other: ArrayErrors) -> ArrayErrors:
        elements = filter(None, (self.worst_element, other.worst_element))
        return ArrayErrors(
            elements=self.elements + other.elements,
            error_norm=math.hypot(self.error_norm, other.error_norm),
            reference_norm=math.hypot(self.reference_norm, other.reference_norm),
            counts=self.counts + other.counts,
            worst_row=self.worst_row.or_worse(other.worst_row),
            worst_element=min(elements, key=lambda element: (-element.error, element.index), default=None),
        )

    def report(self, shape: Index, tolerance: Tolerance) -> ErrorReport:
        """Return the report on a whole array of ``shape``."""
        assert self.worst_element is not None
        rows = math.prod(shape[:-1])
        short_row_extra = tolerance.row_of(shape[-1]) - tolerance.row
        return ErrorReport(
            frobenius=ratio(self.error_norm, self.reference_norm),
            worst_row=RowError(self.worst_row.index, self.worst_row.error, short_row_extra),
            worst_element=self.worst_element,
            nans=self.counts["nans"],
            infs=self.counts["infs"],
            mismatches=self.counts["mismatches"],
            rows=rows,
            tolerance=tolerance,
            coverage=coverage_of(rows, math.prod(shape), self.counts["shared_nans"]),
        )


def shifted(corner: Index, index: Index) -> Index:
    """Return the ``index`` of an element of a block in the array. The block has all axes, and begins at ``corner``."""
    return tuple(map(operator.add, corner, index[-len(corner) :]))


def added(total: ArrayErrors | None, block: ArrayErrors) -> ArrayErrors:
    """Return the errors of the blocks so far, if there are any, and of one more."""
    return block if total is None else total + block
