"""Compare chosen rows of attention, output and log-sum-exp, with the float64 reference and its bounds."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast

import numpy as np

from ..operations.attention.reference.rows import ExpectedAttention, ReferenceRows
from ..operations.exact import MIN_WEIGHTS, finite, norms
from ..planner.sample import Expected
from ..storage import as_numpy
from .arrays import argmax, check_shape, comparable, differences, ratio
from .error_report import ElementError, ErrorReport, Index, RowError
from .tolerance import Tolerance, allowance, tolerance_of


def attention_reference(expected: Mapping[str, Expected]) -> ReferenceRows:
    """Return the float64 rows and their bounds, from the ``reference`` of attention or of its statistics."""
    return cast("ExpectedAttention", expected["out"]).exact


def compare_rows(
    out: np.ndarray,
    lse: np.ndarray | None,
    reference: ReferenceRows,
    dtype: Any,
    *,
    seed: int | None = None,
    tolerance: float | None = None,
    has_float16_weights: bool = False,
) -> ErrorReport:
    """Return the errors of chosen rows, ``out`` (B, H, R, Dv) and ``lse`` (B, H, R) or None, against ``reference``.

    The errors allowed are the tolerance of ``dtype``, in which the result was stored (a NumPy dtype or its name), and
    what ``reference.rounding`` adds for large scores. For the output, ``tolerance`` replaces both. Row indices in the
    report are token numbers. ``seed`` is only reported. Raises ArgumentError as ``compare`` does.

    An infinite value of negligible weight may give its infinity or NaN. Kernels with float16 weights neglect more.

    >>> exact = ReferenceRows(np.array([7]), out=np.ones((1, 1, 1, 4)), lse=np.zeros((1, 1, 1)))
    >>> compare_rows(np.zeros((1, 1, 1, 4)), None, exact, "float32").worst_row
    RowError(index=(0, 0, 7), error=1.0, inherent=0.0)
    """
    name = dtype if isinstance(dtype, str) else np.dtype(dtype).name
    limits = tolerance_of(name) if tolerance is None else Tolerance(tolerance, tolerance_of(name).lse)
    allowed = allowance(reference, name, limits, with_scores=tolerance is None)
    got, expected = as_numpy(comparable(out, "out"), "out").astype(np.float64), reference.out
    check_shape("out", got.shape, expected.shape)
    excused = np.zeros(got.shape, bool)
    if reference.infinities is not None:
        weights = "float16" if has_float16_weights else reference.arithmetic
        may_be_nan = reference.infinities.may_be_nan(MIN_WEIGHTS[weights or "float64"])
        excused = may_be_nan & (np.isnan(got) | (got == reference.infinities.sums))
        expected = np.where(may_be_nan, reference.infinities.sums, expected)
    difference, mismatch = differences(got, np.where(excused, got, expected))
    difference = np.where(allowed.out_determined[..., None] | mismatch, difference, 0.0)
    determined, lse_error = allowed.out_determined, None
    if lse is not None:
        lse = as_numpy(comparable(lse, "lse"), "lse").astype(np.float64)
        check_shape("lse", lse.shape, reference.lse.shape)
        errors, lse_mismatch = differences(lse, reference.lse)
        errors = np.where(allowed.lse_determined | lse_mismatch, errors, 0.0)
        errors /= np.maximum(1.0, np.abs(finite(reference.lse)))
        lse_error = _worst_row(errors, allowed.lse, limits.lse, reference.rows)
        determined = determined & allowed.lse_determined
    row_norms, element = norms(difference), argmax(difference)
    size = norms(np.where(allowed.out_determined, norms(finite(expected)), 0.0).ravel())
    with np.errstate(over="ignore"):  # an overflow is an infinite error
        row = _worst_row(row_norms / allowed.size, allowed.row, limits.row, reference.rows)
    return ErrorReport(
        frobenius=ratio(float(norms(row_norms.ravel())), float(size)),
        worst_row=row,
        worst_element=ElementError(
            _at_token(element, reference.rows), *(float(array[element]) for array in (difference, got, expected))
        ),
        nans=int(np.isnan(got).sum()),
        infs=int(np.isinf(got).sum()),
        mismatches=int(mismatch.sum()),
        rows=row_norms.size,
        tolerance=limits,
        lse=lse_error,
        seed=seed,
        inherent=allowed.frobenius,
        undetermined=int((~determined).sum()),
        arithmetic=reference.arithmetic,
        excused=int(excused.sum()),
    )


def _worst_row(errors: np.ndarray, inherent: np.ndarray, tolerance: float, rows: np.ndarray) -> RowError:
    """Return the row that fails by the most, or else the one with the largest error, with its token number."""
    worst = argmax(errors if (errors <= tolerance + inherent).all() else errors - inherent)
    return RowError(_at_token(worst, rows), float(errors[worst]), float(inherent[worst]))


def _at_token(index: Index, rows: np.ndarray) -> Index:
    batch, head, row, *rest = index
    return batch, head, int(rows[row]), *rest
