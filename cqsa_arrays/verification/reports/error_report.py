"""The report of a comparison: errors, their tolerances and the verdict, as text, HTML and JSON."""

from __future__ import annotations

from dataclasses import dataclass, field

from ...operations.attention.reference.rounding import UNDETERMINED
from ...scoring.ranges import Range
from ...storage.grids.naming import cell_text
from ...system.pickles import defaults_for_new_fields
from ...system.units import counted
from .coverage import Coverage, coverage_lines, is_only_nan
from .tolerance import Report, Tolerance, Verdict, heading

Index = tuple[int, ...]


@defaults_for_new_fields
@dataclass(frozen=True, slots=True)
class RowError:
    """The worst row of a result. It exceeds its tolerance the most or, if all rows pass, has the largest error.

    Attributes
    ----------
    index : tuple of int
        The position of the row. For attention it is (batch, head, token).
    error : float
        The relative error of the row.
    inherent : float
        The error that is allowed in addition to the tolerance, because rounding the row's scores can cause it in any
        kernel of the same precision.
    """

    index: Index
    error: float
    inherent: float = 0.0


@dataclass(frozen=True, slots=True)
class ElementError:
    """The element of a result that has the largest absolute error.

    Attributes
    ----------
    index : tuple of int
        The position of the element.
    error : float
        Its absolute error.
    got, expected : float
        Its value in the result and in the reference.
    """

    index: Index
    error: float
    got: float
    expected: float


@defaults_for_new_fields
@dataclass(frozen=True, slots=True, repr=False)
class ErrorReport(Report):
    """The errors of one array against a reference: the `Report` for attention, or for a comparison of two arrays.

    Attributes
    ----------
    frobenius : float
        The norm of the difference, divided by the norm of the reference. If the reference is all zeros, errors are
        absolute.
    worst_row : RowError
        The worst row and its relative error.
    worst_element : ElementError
        The element with the largest absolute error.
    nans, infs : int
        The numbers of NaNs and infinities in the result.
    mismatches : int
        The number of elements that are NaN or infinite in one array, and not the same in the other. For integer arrays,
        the number of elements that differ.
    rows : int
        The number of rows that were checked.
    tolerance : Tolerance
        The tolerance that was applied.
    lse : RowError or None
        The worst log-sum-exp, with its error relative to ``max(1, abs(lse))``. None if it was not compared.
    seed : int or None
        The seed with which the rows were sampled, or None if they were not sampled.
    inherent : float
        The error that rounding the scores may add to ``frobenius``. It is allowed in addition to the tolerance.
    undetermined : int
        The number of rows that cannot be judged, because they overflow or underflow, or because rounding their scores
        may change them by more than 1 % in any kernel. These rows never pass.
    arithmetic : str or None
        The precision of the computation, to which ``undetermined`` refers.
    excused : int
        The number of elements for which both NaN and an infinity are accepted, because an infinite value has a
        negligible weight there.
    grid : tuple of int
        The shape of the grid if the rows are its cells, which the tokens count in C order. Otherwise it is empty.
    dimensions : tuple of str
        The names of the axes of that grid, if they have any.
    input_note : str
        If `verify` of a file has failed, this names the inputs that have another hash or are newer than the file.
        Otherwise it is empty.
    origins : tuple of str
        If `compare` was given output files, a line for each that names the device and the kernel that computed it.
    coverage : Coverage
        How many of all rows were compared, and how many elements were NaN on both sides.

    Notes
    -----
    A row can be small because its terms cancel, and still have the rounding error of those terms. `compare` therefore
    divides a row's error by the larger of two norms: the norm of its reference row, and the median norm of the nonzero
    rows along the second-to-last axis. `verify` knows the scores, so it uses the row's own norm or the norm that the
    row would have without cancellation.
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
    grid: Index = ()
    dimensions: tuple[str, ...] = ()
    input_note: str = ""
    origins: tuple[str, ...] = field(default=(), kw_only=True)
    coverage: Coverage | None = field(default=None, kw_only=True)

    @property
    def verdict(self) -> Verdict:
        return self._verdict_of_errors()

    def _verdict_of_errors(self) -> Verdict:
        is_lse_within = self.lse is None or self.lse.error <= self.tolerance.lse + self.lse.inherent
        if not (self._are_rows_within and is_lse_within):
            return "failed"
        return "undetermined" if self.undetermined or is_only_nan(self.coverage) else "passed"

    @property
    def _are_rows_within(self) -> bool:
        """Whether the errors of the array itself are within their tolerances."""
        return (
            self.mismatches == 0
            and self.frobenius <= self.tolerance.frobenius + self.inherent
            and self.worst_row.error <= self.tolerance.row + self.worst_row.inherent
        )

    @property
    def allowed(self) -> str:
        """The tolerance of the relative Frobenius error, as text."""
        return _tolerance_text(self.tolerance.frobenius, self.inherent)

    @property
    def _row_noun(self) -> str:
        """What the text calls a row."""
        return "cell" if self.grid else "row"

    def _place(self, index: Index) -> str:
        """Return the ``index`` of a row or of an element as text."""
        if not self.grid:
            return str(index)
        _, _, token, *element = index
        cell = cell_text(token, self.grid, self.dimensions)
        return f"{cell}{element}" if element else cell

    @property
    def undetermined_lines(self) -> list[str]:
        """A line about the undetermined rows, if there are any."""
        if not self.undetermined:
            return []
        if self.arithmetic is None:  # indices of top_k
            return [
                f"  undetermined: {self.undetermined} of {self.rows} rows differ in near ties or in small scores;"
                " verify tells a near tie from a wrong index"
            ]
        return [
            f"  undetermined in {self.arithmetic}: {self.undetermined} of {self.rows} {self._row_noun}s; their scores"
            f" are so large that rounding them may change the result by over {100 * UNDETERMINED:g} % in any"
            " kernel, or their numbers leave the range of that type"
        ]

    @property
    def coverage_lines(self) -> list[str]:
        """The lines about how much was compared."""
        return coverage_lines(self.coverage, self._row_noun)

    def __str__(self) -> str:
        return "\n".join([*self._lines(), *(f"  {origin}" for origin in self.origins)])

    def _error_lines(self) -> list[str]:
        """Return the heading, and the errors of the array unless no row could be judged."""
        start = heading(self.verdict, self.input_note)
        noun = self._row_noun
        sampled = "" if self.seed is None else f", sampled with seed {self.seed}"
        # The errors of undetermined rows count as 0. But such a row can still fail, for example by a NaN.
        is_unjudged = self.undetermined == self.rows and self._are_rows_within
        if is_unjudged and not is_only_nan(self.coverage):
            return [f"{start}no {noun} could be judged; checked {counted(self.rows, noun)}{sampled}"]
        row = self.worst_row
        element = self.worst_element
        return [
            f"{start}relative Frobenius error {self.frobenius:.3g} (tolerance {self.allowed}) "
            f"over {counted(self.rows - self.undetermined, noun)}{sampled}",
            f"  worst {noun} {self._place(row.index)}: relative error {row.error:.3g} "
            f"(tolerance {_tolerance_text(self.tolerance.row, row.inherent)})",
            f"  worst element {self._place(element.index)}: off by {element.error:.3g}, "
            f"got {_number_text(element.got)}, expected {_number_text(element.expected)}",
        ]

    def _lines(self) -> list[str]:
        lines = self._error_lines()
        is_sample = self.coverage is not None and self.coverage.is_sample
        scope = f" (counted only in the {self._row_noun}s that were checked)" if is_sample else ""
        lines.append(f"  not finite: {self.nans} NaN, {self.infs} inf; {self.mismatches} unlike the reference{scope}")
        if self.excused:
            lines.append(f"  {excused_text(self.excused)}")
        if self.lse is not None:
            lse_tolerance = f"(tolerance {_tolerance_text(self.tolerance.lse, self.lse.inherent)})"
            place = self._place(self.lse.index)
            lines.append(f"  log-sum-exp, worst at {place}: error {self.lse.error:.3g} {lse_tolerance}")
        return [*lines, *self.undetermined_lines, *self.coverage_lines]


def cells_text(rows: Range, report: ErrorReport) -> str:
    """Return the first and the last of some consecutive ``rows`` of the grid of ``report``."""
    first = cell_text(rows.start, report.grid, report.dimensions)
    last = cell_text(rows.stop - 1, report.grid, report.dimensions)
    return f"cells {first} to {last}"


def excused_text(elements: int) -> str:
    """Return what a report says of the elements in which both NaN and an infinity are right."""
    return f"{counted(elements, 'element')} may be NaN or infinite: an infinite value has a negligible weight there"


def _number_text(number: float) -> str:
    return str(number) if isinstance(number, int) else f"{number:.9g}"


def _tolerance_text(tolerance: float, inherent: float) -> str:
    """Return the tolerance as text, with what large scores add to it unless that is small."""
    return f"{tolerance:g} + {inherent:.2g} for large scores" if inherent > tolerance / 2 else f"{tolerance:g}"
