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
from .tolerance import Allowance, Tolerance, allowance, tolerance_of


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

    If an infinite value has a negligible weight, both its infinity and NaN pass. With ``has_float16_weights``, larger
    weights count as negligible.

    >>> exact = ReferenceRows(np.array([7]), out=np.ones((1, 1, 1, 4)), lse=np.zeros((1, 1, 1)))
    >>> compare_rows(np.zeros((1, 1, 1, 4)), None, exact, "float32").worst_row
    RowError(index=(0, 0, 7), error=1.0, inherent=0.0)
    """
    name = dtype if isinstance(dtype, str) else np.dtype(dtype).name
    limits = tolerance_of(name) if tolerance is None else Tolerance(tolerance, tolerance_of(name).lse)
    allowed = allowance(reference, name, limits, with_scores=tolerance is None)
    got = as_numpy(comparable(out, "out"), "out").astype(np.float64)
    check_shape("out", got.shape, reference.out.shape)
    expected, excused = _expected_and_excused(got, reference, has_float16_weights)
    # A mismatch is a NaN or an infinity on either side that the other side does not have.
    difference, mismatch = differences(got, np.where(excused, got, expected))
    # A row is not determined if rounding its scores may change it too much to judge it. There, only mismatches count.
    difference = np.where(allowed.out_determined[..., None] | mismatch, difference, 0.0)

    determined = allowed.out_determined
    lse_error = None
    if lse is not None:
        lse_error = _lse_error(lse, reference, allowed, limits)
        determined = determined & allowed.lse_determined

    row_errors = norms(difference)
    reference_norm = norms(np.where(allowed.out_determined, norms(finite(expected)), 0.0).ravel())
    with np.errstate(over="ignore"):  # an overflow is an infinite error
        worst_row = _worst_row(row_errors / allowed.size, allowed.row, limits.row, reference.rows)
    element = argmax(difference)
    worst_element = ElementError(
        _at_token(element, reference.rows), float(difference[element]), float(got[element]), float(expected[element])
    )
    return ErrorReport(
        frobenius=ratio(float(norms(row_errors.ravel())), float(reference_norm)),
        worst_row=worst_row,
        worst_element=worst_element,
        nans=int(np.isnan(got).sum()),
        infs=int(np.isinf(got).sum()),
        mismatches=int(mismatch.sum()),
        rows=row_errors.size,
        tolerance=limits,
        lse=lse_error,
        seed=seed,
        inherent=allowed.frobenius,
        undetermined=int((~determined).sum()),
        arithmetic=reference.arithmetic,
        excused=int(excused.sum()),
    )


def _expected_and_excused(
    got: np.ndarray, reference: ReferenceRows, has_float16_weights: bool
) -> tuple[np.ndarray, np.ndarray]:
    """Return the expected output, and the elements of ``got`` that an infinite value of negligible weight explains."""
    infinities = reference.infinities
    if infinities is None:
        return reference.out, np.zeros(got.shape, bool)
    weight_dtype = "float16" if has_float16_weights else reference.arithmetic
    may_be_nan = infinities.may_be_nan(MIN_WEIGHTS[weight_dtype or "float64"])
    excused = may_be_nan & (np.isnan(got) | (got == infinities.sums))
    return np.where(may_be_nan, infinities.sums, reference.out), excused


def _lse_error(lse: np.ndarray, reference: ReferenceRows, allowed: Allowance, limits: Tolerance) -> RowError:
    """Return the worst error of the log-sum-exp, relative to max(1, abs(lse))."""
    lse = as_numpy(comparable(lse, "lse"), "lse").astype(np.float64)
    check_shape("lse", lse.shape, reference.lse.shape)
    errors, mismatch = differences(lse, reference.lse)
    errors = np.where(allowed.lse_determined | mismatch, errors, 0.0)
    errors /= np.maximum(1.0, np.abs(finite(reference.lse)))
    return _worst_row(errors, allowed.lse, limits.lse, reference.rows)


def _worst_row(errors: np.ndarray, inherent: np.ndarray, tolerance: float, rows: np.ndarray) -> RowError:
    """Return the row that fails by the most, or else the one with the largest error, with its token number."""
    all_pass = (errors <= tolerance + inherent).all()
    worst = argmax(errors if all_pass else errors - inherent)
    return RowError(_at_token(worst, rows), float(errors[worst]), float(inherent[worst]))


def _at_token(index: Index, rows: np.ndarray) -> Index:
    batch, head, row, *rest = index
    return batch, head, int(rows[row]), *rest
