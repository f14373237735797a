"""Compare the outputs of any reduction with its reference."""

from __future__ import annotations

from dataclasses import dataclass

import ml_dtypes
import numpy as np

from ..operations.exact import finite, norms
from ..planner.sample import Expected
from ..system.pickles import defaults_for_new_fields
from .error_report import excused_text
from .tolerance import HEADINGS, Report, Verdict, worst_verdict

# Rows are not determined if rounding may change them by this share of their own norm and of the usual one.
UNDETERMINED_SHARE = 0.5
# Bounds are for the worst case, and large scores make them wide. So larger relative errors than these never pass, even
# within the bounds: of all rows together, by the narrowest type of the arithmetic, and so many times as much of one.
MAX_ERRORS = {"bfloat16": 7e-3, "float16": 2e-3, "float32": 1e-3, "float64": 1e-3}
ROW_FACTOR = 5


@defaults_for_new_fields
@dataclass(frozen=True, slots=True)
class OutputErrors:
    """The errors of the checked ``rows`` of one output, of which so many have ``failed`` or are ``undetermined``.

    ``frobenius`` is their relative error. The ``worst`` row, (batch, head, token), has ``worst_share`` of the error
    that is allowed for it. In ``excused`` elements, both NaN and an infinity are right.
    """

    name: str
    rows: int
    failed: int
    undetermined: int
    frobenius: float
    worst: tuple[int, int, int]
    worst_share: float
    excused: int = 0

    @property
    def verdict(self) -> Verdict:
        return "failed" if self.failed else "undetermined" if self.undetermined else "passed"

    def __str__(self) -> str:
        place = "batch {}, head {}, token {}".format(*self.worst)
        doubt = f" cannot tell {self.undetermined} from rounding errors," if self.undetermined else ""
        excused = f"\n    {excused_text(self.excused)}" if self.excused else ""
        return (
            f"  /{self.name:<10} {self.verdict}: {self.failed} of {self.rows} rows wrong,{doubt} relative error"
            f" {self.frobenius:.2g}; worst row {self.worst_share:.2g} of the allowed error ({place}){excused}"
        )


@dataclass(frozen=True, slots=True)
class OutputsReport(Report):
    """What ``verify`` finds in the result of an operation other than attention."""

    reduction: str
    outputs: tuple[OutputErrors, ...]

    @property
    def verdict(self) -> Verdict:
        return worst_verdict(one.verdict for one in self.outputs)

    @property
    def excused(self) -> int:
        """The number of elements in which an infinite value has a negligible weight, so that NaN is right too."""
        return sum(output.excused for output in self.outputs)

    def __bool__(self) -> bool:
        return self.passed

    def __str__(self) -> str:
        return "\n".join([f"{HEADINGS[self.verdict]}: {self.reduction}, against float64", *map(str, self.outputs)])


@np.errstate(all="ignore")
def output_errors(
    name: str, got: np.ndarray, dtype: np.dtype, expected: Expected, tolerance: float | None, arithmetic: str,
    counted: np.ndarray | None = None,
) -> OutputErrors:  # fmt: skip
    """Compare the rows ``got`` of an output of ``dtype``, or those that are ``counted`` (batch, heads, R).

    A ``tolerance`` replaces the allowed relative error.
    """
    counted = np.broadcast_to(True if counted is None else counted, got.shape[:3])
    got, values, allowed = got[counted], expected.values[counted], finite(expected.allowed[counted])
    excused = np.zeros(got.shape, bool)
    if expected.may_be_nan is not None:
        excused = expected.may_be_nan[counted] & (np.isnan(got) | (got == values))
        values = np.where(excused, got, values)
    sizes = norms(finite(values))
    usual = float(norms(sizes.ravel())) / np.sqrt(sizes.size)
    undetermined = (allowed > UNDETERMINED_SHARE * np.maximum(sizes, usual)) & (usual > 0) & (tolerance is None)
    if is_float := dtype.kind not in "biu":
        info = ml_dtypes.finfo(dtype)
        underflow = np.sqrt(got.shape[1]) * float(info.smallest_subnormal)
        allowed = allowed + sizes * float(info.eps) / 2 + underflow
        allowed = allowed if tolerance is None else tolerance * np.maximum(sizes, usual)
        values = np.where(np.isinf(rounded := values.astype(dtype).astype(np.float64)), rounded, values)
    differences = np.where((got == values) | (np.isnan(got) & np.isnan(values)), 0.0, got - values)
    errors = np.nan_to_num(norms(differences), nan=np.finfo(np.float64).max)
    shares = np.nan_to_num(np.where(errors > 0, errors / allowed, 0.0))
    shares[~np.isfinite(differences).all(axis=1)] = np.finfo(np.float64).max  # no bound allows another NaN or infinity
    batch, head, row = np.argwhere(counted)[shares.argmax()].tolist()
    frobenius = float(np.nan_to_num(norms(errors.ravel()) / (norms(sizes.ravel()) or 1.0)))
    if tolerance is None and is_float and usual > 0:
        limit = max(MAX_ERRORS[dtype.name], MAX_ERRORS[arithmetic])
        relative = (errors - underflow) / np.maximum(sizes, usual)
        is_large = frobenius > limit + underflow / usual
        undetermined |= (shares <= 1) & (relative > (limit / 2 if is_large else ROW_FACTOR * limit))
    counts = shares.size, int((shares > 1).sum()), int(undetermined.sum())
    worst = batch, head, int(expected.rows[row])
    return OutputErrors(name, *counts, frobenius, worst, float(shares.max()), int(excused.sum()))
