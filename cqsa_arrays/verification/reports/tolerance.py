"""The largest error that a correct result may have. All checks use this module.

Three errors add up in each row (docs/design/exactness.md derives them):

- rounding of the output and of the weights: the tolerance of the dtype, relative to the row's norm;
- rounding of running float32 sums, or their truncation on tensor cores, relative to the largest of them;
- the effect of rounded scores on the weights: negligible for scores of moderate size, decisive for scores so large that
  rounding one of them decides which key wins.

If the last error alone may exceed ``UNDETERMINED`` of a row, the arithmetic does not determine the row: no kernel of
that precision can be held to a result, and such a row never passes.
"""

from __future__ import annotations

import json
import logging
import math
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, fields, is_dataclass
from numbers import Real
from typing import Any, Literal

import ml_dtypes
import numpy as np

from ...operations.attention.reference.rounding import DEVIATIONS, UNDETERMINED
from ...operations.attention.reference.rows import ReferenceRows
from ...operations.exact import finite, norms
from ...scoring.ranges import Range
from ...system.errors import ArgumentError
from ...system.pickles import defaults_for_new_fields
from ...system.tables import html_of_text
from ...system.wording import Choice, Phrase

logger = logging.getLogger("cqsa_arrays")

# The errors of a row's elements are independent roundings. So a correct row has at most a few times the error of the
# whole array, while a wholly wrong row is off by about 1. A factor of ten keeps the two far apart.
_ROW_FACTOR = 10.0

type Verdict = Literal["passed", "undetermined", "failed"]

HEADINGS: dict[Verdict, str] = {"passed": "PASSED", "undetermined": "UNDETERMINED", "failed": "FAILED"}


def heading(verdict: Verdict, input_note: str) -> str:
    """Return the start of a report. A note on changed inputs comes first, because they would explain any error."""
    return f"{HEADINGS[verdict]}: {input_note}\n  " if input_note else f"{HEADINGS[verdict]}: "


def worst_verdict(verdicts: Iterable[Verdict]) -> Verdict:
    """Return the verdict on several reports together.

    >>> worst_verdict(["passed", "undetermined", "passed"])
    'undetermined'
    """
    return max(verdicts, key=list(HEADINGS).index, default="passed")


class Report(ABC):
    """Base class of the reports that `verify` and `compare` return.

    Every report has ``passed``, ``verdict`` and ``to_json()``. Print it to see the errors, with a summary on the first
    line. A report is true if it has passed. Testing the truth of any other logs its first line as a warning.
    """

    __slots__ = ()

    @property
    @abstractmethod
    def verdict(self) -> Verdict:
        """One of "passed", "failed" and "undetermined".

        A result has failed if an error exceeds its tolerance. Otherwise it is undetermined if the check could not
        decide for some rows, usually because rounding alone can change them too much. It is also undetermined if all
        compared elements of an array are NaN on both sides.
        """

    @property
    def passed(self) -> bool:
        """Whether the verdict is "passed". An undetermined result or a NaN error does not pass."""
        return self.verdict == "passed"

    def __bool__(self) -> bool:
        if not self.passed:  # else ``if report and not report.passed`` would lose the failure in silence
            first_line = str(self).splitlines()[0]
            logger.warning('a report is false, because its verdict is "%s": %s', self.verdict, first_line)
        return self.passed

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {str(self).splitlines()[0]}>"

    def _repr_html_(self) -> str:
        return html_of_text(str(self))

    def to_json(self) -> str:
        """Return the report as JSON text. Errors that are not finite become the strings "nan" and "inf"."""
        return json.dumps(_for_json(self), allow_nan=False)


def _for_json(value: Any) -> Any:
    if isinstance(value, Range):
        return value.start, value.stop
    if isinstance(value, Tolerance):
        value = {"frobenius": value.frobenius, "row": value.row, "lse": value.lse}
    elif is_dataclass(value):
        names: list[str] = ["passed", "verdict"] if isinstance(value, Report) else []
        names += [field.name for field in fields(value) if field.name != "origins"]  # those are lines of text
        if not getattr(value, "grid", ()):  # only the reports of a grid describe it
            names = [name for name in names if name not in ("grid", "dimensions")]
        if not getattr(value, "input_note", ""):
            names = [name for name in names if name != "input_note"]
        value = {name: getattr(value, name) for name in names}
    if isinstance(value, Mapping):
        return {key: _for_json(item) for key, item in value.items()}
    if isinstance(value, tuple):
        return list(map(_for_json, value))
    return str(value) if isinstance(value, float) and not math.isfinite(value) else value


def tolerance_error(bound: object) -> ArgumentError:
    """Return the error for a ``bound`` that is NaN, negative or no number."""
    return ArgumentError("tolerance", bound, "a number, at least 0", "Leave it out for the dtype's default.")


@defaults_for_new_fields
@dataclass(frozen=True, slots=True)
class Tolerance:
    """The largest errors with which a result passes.

    Parameters
    ----------
    frobenius : float
        The limit on the relative error of the whole result, in the Frobenius norm.
    lse : float, default 5e-6
        The limit on the error of a log-sum-exp, relative to ``max(1, abs(lse))``.
    row_factor : float, default 10
        The relative error of a single row may be up to ``row_factor * frobenius``.

    Raises
    ------
    ArgumentError
        If a number is negative or NaN.
    """

    frobenius: float
    lse: float = 5e-6
    row_factor: float = _ROW_FACTOR

    def __post_init__(self) -> None:
        for bound in (self.frobenius, self.lse, self.row_factor):
            if not isinstance(bound, Real) or not bound >= 0:
                raise tolerance_error(bound)

    @property
    def row(self) -> float:
        return self.row_factor * self.frobenius

    def row_of(self, dim: int) -> float:
        """Return the tolerance of a row of ``dim`` elements. Short rows get more: their errors do not average out."""
        return max(self.row, min(_ROW_FACTOR, self.row_factor * (1 + 2 / dim)) * self.frobenius)


# By dtype of the result: about twice the error against float64 of a correct kernel that holds all scores in memory,
# which is 2.7e-4, 2.2e-3, 1e-6 and 2e-14. The log-sum-exp comes from a float32 state, for float64 from a float64 state.
# In bfloat16 a correct row is off by up to 0.7 %, in float16 by 0.1 %, and a row that is off by 1 % must fail.
TOLERANCES = {
    "float16": Tolerance(6e-4, row_factor=5),
    "bfloat16": Tolerance(5e-3, row_factor=1.5),
    "float32": Tolerance(2e-6),
    "float64": Tolerance(5e-14, lse=1e-13),
}


def tolerance_of(dtype: Any) -> Tolerance:
    """Return the tolerance of ``dtype``, a NumPy dtype or its name. Raises ArgumentError if it has none."""
    name = dtype if isinstance(dtype, str) else np.dtype(dtype).name
    if name not in TOLERANCES:
        remedy = Phrase.of("For other dtypes, pass ", Choice("tolerance", ...), ".")
        raise ArgumentError("dtype", name, f"one of {', '.join(TOLERANCES)}", remedy)
    return TOLERANCES[name]


@dataclass(frozen=True, slots=True, eq=False)
class Allowance:
    """The errors allowed in addition to the tolerance; arrays are (batch, heads, R).

    ``row`` is allowed for each row's output, relative to ``size``, and ``lse`` for its log-sum-exp, relative to
    max(1, abs(lse)). ``frobenius`` is allowed for all determined rows together, relative to their norm.
    ``out_determined`` and ``lse_determined`` mark the rows whose output and log-sum-exp the arithmetic determines.
    """

    size: np.ndarray
    row: np.ndarray
    lse: np.ndarray
    frobenius: float
    out_determined: np.ndarray
    lse_determined: np.ndarray


@np.errstate(over="ignore")
def allowance(reference: ReferenceRows, dtype: str, tolerance: Tolerance, *, with_scores: bool) -> Allowance:
    """Return the errors that a result in ``dtype`` may have in addition to ``tolerance``, row by row.

    The errors that rounded scores cause in the output are included only ``with_scores``. The formulas are those of
    "What is allowed" in docs/design/exactness.md. For each row, ``rounding.spread`` (T there) is about the norm that
    it would have if the values had random signs, ``rounding.running`` (R) is the largest norm of its running sum, and
    ``rounding.out`` and ``rounding.lse`` are the errors that rounded scores may cause.
    """
    row_norms = norms(finite(reference.out))
    dim = reference.out.shape[-1]
    short_row_extra = tolerance.row_of(dim) - tolerance.row
    rounding = reference.rounding

    # Rows of 16 bits are summed in float32, so the rounding of their sums takes only this share of their tolerance.
    sum_error = np.maximum(TOLERANCES["float32"].frobenius, reference.truncation)
    sum_share = np.minimum(1.0, sum_error / tolerance_of(dtype).frobenius)
    # Rounding of the output is relative to its norm, that of the weights to the spread: take the root mean square.
    size = np.maximum(np.hypot(row_norms, rounding.spread) / math.sqrt(2), sum_share * rounding.running)
    size = np.where(np.isfinite(size), size, row_norms)
    scale = np.where(size > 0, size, row_scale(row_norms))

    uncancelled = np.maximum(row_norms, rounding.spread)  # if a row's values cancel: its norm with random signs
    inherent = rounding.out if with_scores else np.zeros(row_norms.shape)
    determined = (inherent <= UNDETERMINED * uncancelled) & (uncancelled < np.inf)
    lse_size = np.maximum(1.0, np.abs(finite(reference.lse)))
    return Allowance(
        size=scale,
        row=np.where(determined, inherent, 0.0) / scale + short_row_extra,
        lse=rounding.lse / lse_size,
        frobenius=_allowed_frobenius(
            row_norms[determined], size[determined], inherent[determined], tolerance.frobenius
        ),
        out_determined=determined,
        lse_determined=rounding.lse <= UNDETERMINED * lse_size,
    )


def _allowed_frobenius(row_norms: np.ndarray, size: np.ndarray, inherent: np.ndarray, tolerance: float) -> float:
    """Return the error allowed in addition to ``tolerance`` for all rows together, relative to their norm.

    ``inherent`` is ``DEVIATIONS`` standard deviations of the error of each row, and rows are independent.
    The sum of the squared errors may be off by as many of its own standard deviations. So one row that outweighs all
    others may have all of its ``inherent`` error, but many rows together hardly more than one standard deviation.
    """
    unit = max(1.0, float(row_norms.max(initial=0)))  # the norm of all rows must not overflow
    row_norms, size, inherent = row_norms / unit, size / unit, inherent / unit
    total_norm = float(norms(row_norms)) if row_norms.size else 0.0
    if not 0 < total_norm < math.inf:
        total_norm = 1.0
    variance = np.square(inherent / total_norm / DEVIATIONS)
    score_error = math.sqrt(variance.sum() + (DEVIATIONS**2 - 1) * math.sqrt(np.square(variance).sum()))
    relative_size = float(norms(size / total_norm)) if size.size else 0.0
    return max(0.0, math.hypot(tolerance * relative_size, score_error) - tolerance)


@np.errstate(invalid="ignore", over="ignore")
def before_overflow(got: np.ndarray, expected: np.ndarray, errors: Any, dtype: Any) -> np.ndarray:
    """Return ``got`` with a finite number for each infinity that storing in ``dtype`` explains.

    Before it was stored, a result may have been off by ``errors``. The number is the nearest to ``expected``.

    >>> before_overflow(np.full(3, np.inf), np.array([1e5, 65500, 65000]), 100, "float16").tolist()
    [100000.0, 65504.0, inf]
    """
    largest = float(ml_dtypes.finfo(np.dtype(dtype)).max)
    is_explained = np.isinf(got) & np.isfinite(expected)
    if not is_explained.any():
        return got
    is_explained &= (expected + np.sign(got) * errors).astype(dtype) == got
    return np.where(is_explained, np.copysign(np.maximum(np.abs(expected), largest), got), got)


def median_size(sizes: np.ndarray) -> np.ndarray:
    """Return the median of the nonzero ``sizes`` along the last axis, which keeps the length 1. It is 0 if all are."""
    sizes = np.atleast_1d(sizes)
    length = sizes.shape[-1]
    zeros = (sizes == 0).sum(axis=-1, keepdims=True) if sizes.min() == 0 else np.zeros((1,) * sizes.ndim, int)
    middle = np.minimum((zeros + length) // 2, length - 1)
    is_one_place = middle.min() == middle.max()
    ordered = np.partition(sizes, middle.min(), axis=-1) if is_one_place else np.sort(sizes, axis=-1)
    return np.take_along_axis(ordered, middle, axis=-1)


def row_scale(sizes: np.ndarray, medians: np.ndarray | None = None) -> np.ndarray:
    """Return the norm to which each row's error is relative: the row's own, or the median of its nonzero neighbours.

    The larger of the two is taken, and 1 if all are 0. ``medians`` is their ``median_size``, if that is known.
    """
    if medians is None:
        medians = median_size(sizes)
    scale = np.maximum(sizes, medians).reshape(sizes.shape)
    if medians.min() > 0 and scale.max() < np.inf:
        return scale
    return np.where((scale == 0) | np.isinf(scale), 1.0, scale)
