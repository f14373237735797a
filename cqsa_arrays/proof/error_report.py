"""The report of a comparison: errors, their tolerances and the verdict, as text, HTML and JSON."""

from __future__ import annotations

from dataclasses import dataclass

from ..system.pickles import defaults_for_new_fields
from ..system.units import counted
from .tolerance import HEADINGS, UNDETERMINED, Report, Tolerance, Verdict

Index = tuple[int, ...]


@defaults_for_new_fields
@dataclass(frozen=True, slots=True)
class RowError:
    """The worst row, (batch, head, row) for attention outputs, and its error.

    ``inherent`` is allowed in addition to the tolerance: the error that rounding the row's scores can cause in any
    kernel of that precision. The worst row fails by the most; if all pass, it has the largest error.
    """

    index: Index
    error: float
    inherent: float = 0.0


@dataclass(frozen=True, slots=True)
class ElementError:
    """The element with the largest absolute error."""

    index: Index
    error: float
    got: float
    expected: float


@defaults_for_new_fields
@dataclass(frozen=True, slots=True, repr=False)
class ErrorReport(Report):
    """The errors of a result against a reference.

    ``frobenius`` is the norm of the difference over the norm of the reference. A row's error is the norm of its
    difference over the norm of its reference row, or over the median norm of its neighbours (rows that are not 0, along
    the last axis but one) if that is larger: a row that is small because its values cancel still has the rounding error
    of the values. If the whole reference is 0, errors are absolute. ``nans`` and ``infs`` count elements of the result,
    ``mismatches`` the elements for which result and reference are neither both finite nor the same NaN or infinity.
    ``lse`` is the largest error of the log-sum-exp relative to max(1, abs(lse)), None if it was not compared. ``seed``
    is the seed with which the rows were sampled.

    If the scores are known (``verify``), a row's error is relative to its own norm, or to its norm without
    cancellation. ``inherent`` is the error that rounded scores may add to ``frobenius``. ``undetermined`` counts the
    rows that rounded scores may change by over 1 % in any kernel of that ``arithmetic``, and those that overflow or
    underflow leaves open. These rows never pass. ``excused`` counts the elements in which an infinite value has so
    small a weight that both NaN and its infinity are right. Of integers, ``mismatches`` counts those that differ.
    """

    frobenius: float
    worst_row: RowError
    worst_element: ElementError
    nans: int
    infs: int
    mismatches: int
    rows: int
    tolerance: Tolerance
    lse: RowError | None = None
    seed: int | None = None
    inherent: float = 0.0
    undetermined: int = 0
    arithmetic: str | None = None
    excused: int = 0

    @property
    def verdict(self) -> Verdict:
        within = (
            self.mismatches == 0
            and self.frobenius <= self.tolerance.frobenius + self.inherent
            and self.worst_row.error <= self.tolerance.row + self.worst_row.inherent
            and (self.lse is None or self.lse.error <= self.tolerance.lse + self.lse.inherent)
        )
        if not within:
            return "failed"
        return "undetermined" if self.undetermined else "passed"

    @property
    def allowed(self) -> str:
        """The tolerance of the relative Frobenius error, as text."""
        return _tolerance_text(self.tolerance.frobenius, self.inherent)

    @property
    def undetermined_lines(self) -> list[str]:
        """A line about the rows that are not determined, if there are any."""
        if not self.undetermined:
            return []
        if self.arithmetic is None:  # indices of top_k
            return [
                f"  not determined: {self.undetermined} of {self.rows} rows differ in near ties or in small scores;"
                " verify tells a near tie from a wrong index"
            ]
        return [
            f"  not determined by {self.arithmetic}: {self.undetermined} of {self.rows} rows; their scores are so"
            f" large that rounding them may change the result by over {100 * UNDETERMINED:g} % in any kernel,"
            " or their numbers leave the range of that type"
        ]

    def __str__(self) -> str:
        sampled = "" if self.seed is None else f", sampled with seed {self.seed}"
        row = self.worst_row
        element = self.worst_element
        lines = [
            f"{HEADINGS[self.verdict]}: relative Frobenius error {self.frobenius:.3g} "
            f"(tolerance {self.allowed}) "
            f"over {counted(self.rows - self.undetermined, 'row')}{sampled}",
            f"  worst row {row.index}: relative error {row.error:.3g} "
            f"(tolerance {_tolerance_text(self.tolerance.row, row.inherent)})",
            f"  worst element {element.index}: off by {element.error:.3g}, got {element.got:.9g}, "
            f"expected {element.expected:.9g}",
            f"  not finite: {self.nans} NaN, {self.infs} inf; {self.mismatches} not as in the reference",
        ]
        if self.excused:
            lines.append(f"  {excused_text(self.excused)}")
        if self.lse is not None:
            lse_tolerance = f"(tolerance {_tolerance_text(self.tolerance.lse, self.lse.inherent)})"
            lines.append(f"  log-sum-exp, worst at {self.lse.index}: error {self.lse.error:.3g} {lse_tolerance}")
        return "\n".join([*lines, *self.undetermined_lines])


def excused_text(elements: int) -> str:
    """Return what a report says of the elements in which both NaN and an infinity are right."""
    return f"{counted(elements, 'element')} may be NaN or infinite: an infinite value has a negligible weight there"


def _tolerance_text(tolerance: float, inherent: float) -> str:
    """Return the tolerance as text, with what large scores add to it unless that is small."""
    return f"{tolerance:g} + {inherent:.2g} for its scores" if inherent > tolerance / 2 else f"{tolerance:g}"
