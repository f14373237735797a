"""Compare the outputs of any reduction with its reference."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import ml_dtypes
import numpy as np

from ...operations.exact import finite, norms
from ...planner.sample import Expected
from ...storage.grids.naming import cell_text
from ...system.pickles import defaults_for_new_fields
from ...system.wording import joined_words
from .coverage import Coverage, count_shared_nans, coverage_lines, coverage_of, is_only_nan
from .differences import differences
from .error_report import excused_text
from .tolerance import Report, Verdict, before_overflow, heading, worst_verdict

# A row is not determined if its allowed error exceeds this share of both its own norm and the typical norm of a row.
UNDETERMINED_SHARE = 0.5
# Bounds are for the worst case, and large scores make them wide. So a larger relative error of all rows together never
# passes, even within the bounds. The limit depends on the narrowest type of the arithmetic.
MAX_ERRORS = {"bfloat16": 7e-3, "float16": 2e-3, "float32": 1e-3, "float64": 1e-3}
# A single row may have this many times that error.
ROW_FACTOR = 5


@defaults_for_new_fields
@dataclass(frozen=True, slots=True)
class OutputErrors:
    """The errors of one output array of an operation.

    Attributes
    ----------
    name : str
        The name of the array, such as "dq".
    rows : int
        The number of rows that were checked.
    failed, undetermined : int
        How many of these rows are wrong, and how many cannot be judged.
    frobenius : float
        The relative error of all checked rows together.
    worst : tuple of int
        The position of the worst row, as (batch, head, token).
    worst_share : float
        The error of that row, as a fraction of the error that is allowed for it.
    excused : int
        The number of elements for which both NaN and an infinity are accepted.
    grid : tuple of int
        The shape of the grid if the rows are its cells, which the tokens count in C order. Otherwise it is empty.
    dimensions : tuple of str
        The names of the axes of that grid, if they have any.
    coverage : Coverage
        How many of all rows were compared, and how many elements were NaN on both sides.
    """

    name: str
    rows: int
    failed: int
    undetermined: int
    frobenius: float
    worst: tuple[int, int, int]
    worst_share: float
    excused: int = 0
    grid: tuple[int, ...] = ()
    dimensions: tuple[str, ...] = ()
    coverage: Coverage | None = None
    misordered_ties: int = 0  # of the failed rows of indices

    @property
    def verdict(self) -> Verdict:
        if self.failed:
            return "failed"
        return "undetermined" if self.undetermined or is_only_nan(self.coverage) else "passed"

    def __str__(self) -> str:
        noun, place = worst_place(self)
        doubt = f" cannot tell {self.undetermined} from rounding errors," if self.undetermined else ""
        excused = f"\n    {excused_text(self.excused)}" if self.excused else ""
        ties = ""
        if self.misordered_ties:
            ties = (
                f"\n    {self.misordered_ties} of them differ only in the order of their ties: of equal scores, the"
                " lower index must come first"
            )
        return (
            f"  /{self.name:<10} {self.verdict}: {self.failed} of {self.rows} {noun}s wrong,{doubt} relative error"
            f" {self.frobenius:.2g}; worst {noun} {self.worst_share:.2g} of the allowed error {place}{excused}{ties}"
        )


def worst_place(errors: OutputErrors) -> tuple[str, str]:
    """Return what a report calls the rows of an output, and the position of the worst one in parentheses."""
    batch, head, token = errors.worst
    if errors.grid:
        return "cell", cell_text(token, errors.grid, errors.dimensions)
    return "row", f"(batch {batch}, head {head}, token {token})"


def coverage_lines_of(outputs: Sequence[OutputErrors]) -> list[str]:
    """Return the lines about how much of the ``outputs`` was compared. Those with the same counts share their lines."""
    noun = "cell" if any(output.grid for output in outputs) else "row"
    names_by_coverage: dict[Coverage | None, list[str]] = {}
    for output in outputs:
        names_by_coverage.setdefault(output.coverage, []).append(f"/{output.name}")
    lines = []
    for coverage, names in names_by_coverage.items():
        each = "each of " if len(names) > 1 else ""
        lines += coverage_lines(coverage, noun, f" of {each}{joined_words(names)}")
    return lines


@defaults_for_new_fields
@dataclass(frozen=True, slots=True)
class OutputsReport(Report):
    """The `Report` of `verify` for an operation other than attention.

    Attributes
    ----------
    reduction : str
        A description of the operation.
    outputs : tuple of OutputErrors
        The errors of each output array.
    input_note : str
        If `verify` of a file has failed, this names the inputs that have another hash or are newer than the file.
        Otherwise it is empty.
    """

    reduction: str
    outputs: tuple[OutputErrors, ...]
    input_note: str = ""

    @property
    def verdict(self) -> Verdict:
        return worst_verdict(output.verdict for output in self.outputs)

    @property
    def excused(self) -> int:
        """The number of elements in which an infinite value has a negligible weight, so that NaN is right too."""
        return sum(output.excused for output in self.outputs)

    def __str__(self) -> str:
        summary = f"{heading(self.verdict, self.input_note)}{self.reduction}, against float64"
        return "\n".join([summary, *map(str, self.outputs), *coverage_lines_of(self.outputs)])


@np.errstate(all="ignore")
def output_errors(
    name: str, got: np.ndarray, dtype: np.dtype, expected: Expected, tolerance: float | None, arithmetic: str,
    counted: np.ndarray | None = None,
) -> OutputErrors:  # fmt: skip
    """Compare the rows ``got``, (batch, heads, R, width) in float64, of an output that was stored in ``dtype``.

    A row fails if its error exceeds the reference's bound plus the rounding to ``dtype``. A relative ``tolerance``
    replaces both. Without one, a row is undetermined if its bound is very wide, or if its error is within the bound
    but above ``MAX_ERRORS``. So is a row that only overflow explains.

    ``counted`` (batch, heads, R) selects the rows to compare; by default all.
    """
    counted = np.broadcast_to(True if counted is None else counted, got.shape[:3])
    got = got[counted]
    values = expected.values[counted]
    coverage = coverage_of(len(got), got.size, count_shared_nans(got, values))
    allowed = finite(expected.allowed[counted])
    excused = np.zeros(got.shape, bool)
    if expected.may_be_nan is not None:  # an infinite value of negligible weight may give its infinity or NaN
        excused = expected.may_be_nan[counted] & (np.isnan(got) | (got == values))
        values = np.where(excused, got, values)

    is_float = dtype.kind not in "biu"
    if is_float:
        got = before_overflow(got, values, allowed[:, None], dtype)

    def marked(rows: np.ndarray | None) -> np.ndarray:
        return np.zeros(len(got), bool) if rows is None else rows[counted]

    may_overflow = marked(expected.may_overflow)
    is_lost = may_overflow[:, None] & ~(np.isfinite(got) & np.isfinite(values))  # the other elements keep their bound
    got = np.where(is_lost, values, got)
    has_overflowed = is_lost.any(axis=1)

    sizes = np.minimum(norms(finite(values)), np.finfo(np.float64).max)
    typical_size = float(norms(sizes / np.sqrt(sizes.size)))  # the root mean square
    scales = np.maximum(sizes, typical_size)  # errors are relative to these, so rows near 0 do not fail
    can_be_undetermined = tolerance is None and typical_size > 0
    undetermined = (allowed > UNDETERMINED_SHARE * scales) & can_be_undetermined

    if is_float:
        info = ml_dtypes.finfo(dtype)
        underflow = np.sqrt(got.shape[1]) * float(info.smallest_subnormal)
        # Storing rounds each element by up to half a unit in the last place, or a subnormal step.
        with_rounding = allowed + sizes * (float(info.eps) / 2) + underflow
        allowed = with_rounding if tolerance is None else tolerance * scales

    errors, shares = _errors_and_shares(got, values, allowed)  # a share above 1 exceeds the allowed error
    # The bound of a row may overflow although its values do not. NaN and infinities of the inputs reach both.
    has_no_bound = ~np.isfinite(expected.allowed[counted]) & (may_overflow | np.isfinite(values).all(axis=1))
    is_unbounded = marked(expected.is_unbounded) | has_no_bound
    is_lost = is_unbounded & (shares > 1) & ~(np.isnan(got) & ~np.isnan(values)).any(axis=1)
    errors[is_lost] = shares[is_lost] = 0.0
    has_overflowed |= is_lost
    undetermined |= has_overflowed | marked(expected.is_open)
    error_size = norms(errors / np.sqrt(sizes.size)) / typical_size if typical_size else norms(errors)
    frobenius = float(np.nan_to_num(error_size))
    if is_float and can_be_undetermined:
        limit = max(MAX_ERRORS[dtype.name], MAX_ERRORS[arithmetic])
        total_is_too_large = frobenius > limit + underflow / typical_size
        # If all rows together exceed the limit, a lower one for rows marks those that contribute most.
        row_limit = limit / 2 if total_is_too_large else ROW_FACTOR * limit
        undetermined |= (shares <= 1) & ((errors - underflow) / scales > row_limit)

    batch, head, row = np.argwhere(counted)[shares.argmax()].tolist()
    return OutputErrors(
        name=name,
        rows=shares.size,
        failed=int((shares > 1).sum()),
        undetermined=int(undetermined.sum()),
        frobenius=frobenius,
        worst=(batch, head, int(expected.rows[row])),
        worst_share=float(shares.max()),
        excused=int(excused.sum()),
        coverage=coverage,
        misordered_ties=int((marked(expected.misorders_ties) & (shares > 1)).sum()),
    )


def _errors_and_shares(got: np.ndarray, values: np.ndarray, allowed: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the norm of the error of each row, and its ratio to the ``allowed`` error. Neither is NaN or infinite."""
    difference, _ = differences(got, values)
    errors = np.nan_to_num(norms(difference))
    shares = np.nan_to_num(np.where(errors > 0, errors / allowed, 0.0))
    shares[~np.isfinite(difference).all(axis=1)] = np.finfo(np.float64).max  # no bound allows another NaN or infinity
    return errors, shares
