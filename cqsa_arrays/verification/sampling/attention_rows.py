"""Compare chosen rows of attention, output and log-sum-exp, with the float64 reference and its bounds."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, cast

import ml_dtypes
import numpy as np

from ...operations.attention.reference.rows import ExpectedAttention, ReferenceRows
from ...operations.exact import finite, norms
from ...planner.sample import Expected
from ...storage import as_numpy
from ..reading.comparable import check_shape, comparable
from ..reports.coverage import count_shared_nans, coverage_of
from ..reports.differences import argmax, differences, ratio
from ..reports.empty_rows import zeroed_where_empty
from ..reports.error_report import ElementError, ErrorReport, Index, RowError
from ..reports.tolerance import TOLERANCES, Allowance, Tolerance, allowance, before_overflow, tolerance_of


def attention_reference(expected: Mapping[str, Expected]) -> ReferenceRows:
    """Return the float64 rows and their bounds, from the ``reference`` of attention or of its statistics."""
    return cast("ExpectedAttention", expected["out"]).exact


@np.errstate(over="ignore", invalid="ignore")  # an overflow is an infinite error
def compare_rows(
    out: np.ndarray,
    lse: np.ndarray | None,
    reference: ReferenceRows,
    dtype: Any,
    *,
    seed: int | None = None,
    tolerance: float | None = None,
    stored: Any = None,
    of_distances: bool = False,
) -> ErrorReport:
    """Return the errors of chosen rows, ``out`` (B, H, R, Dv) and ``lse`` (B, H, R) or None, against ``reference``.

    The errors allowed are the tolerance of ``dtype`` (a NumPy dtype or its name), and what ``reference.rounding`` adds
    for large scores. For the output, ``tolerance`` replaces both. ``stored`` is the type of the result, if that is not
    ``dtype``. Row indices in the report are token numbers. ``seed`` is only reported. Raises ArgumentError as
    ``compare`` does.

    If an infinite value has a negligible weight, both its infinity and NaN pass. If its key has the score -inf, NaN and
    the result without that key pass. In a row whose log-sum-exp is -inf on both sides, 0 equals NaN. Without ``lse``,
    that holds only for a score ``of_distances``: no other gives NaN there.
    """
    name = dtype if isinstance(dtype, str) else np.dtype(dtype).name
    limits = tolerance_of(name) if tolerance is None else Tolerance(tolerance, tolerance_of(name).lse)
    got = as_numpy(comparable(out, "out"), "out").astype(np.float64)
    check_shape("out", got.shape, reference.out.shape)
    nans = int(np.isnan(got).sum())
    may_be_empty = np.full(reference.lse.shape, of_distances)
    if lse is not None:
        lse = as_numpy(comparable(lse, "lse"), "lse").astype(np.float64)
        check_shape("lse", lse.shape, reference.lse.shape)
        may_be_empty = lse == -np.inf
    got, exact = zeroed_where_empty(got, reference.out, may_be_empty & (reference.lse == -np.inf))
    reference = replace(reference, out=exact)
    # Each element tells for itself which rule has applied, because a job may have moved between the CPU and a GPU.
    reference = reference.hiding_weightless(~np.isnan(got))
    allowed = allowance(reference, name, limits, with_scores=tolerance is None)
    expected, excused = _expected_and_excused(got, reference)
    stored = np.dtype(name if stored is None else stored)
    expected, is_open = _nearest_right_rows(got, expected, reference, stored, limits.row, allowed.size)
    sum_errors = TOLERANCES["float32"].row * allowed.size + reference.rounding.out
    unstored = before_overflow(got, expected, sum_errors[..., None], stored)
    # A mismatch is a NaN or an infinity on either side that the other side does not have.
    difference, mismatch = differences(unstored, np.where(excused, got, expected))
    # A row is not determined if rounding its scores may change it too much to judge it. There, only mismatches count.
    difference = np.where(allowed.out_determined[..., None] | mismatch, difference, 0.0)
    determined = allowed.out_determined & ~is_open
    lse_errors = np.zeros(determined.shape)
    if lse is not None:
        lse_errors = _lse_errors(lse, reference, allowed)
        determined &= allowed.lse_determined

    # Rows that overflow explains are not determined either.
    is_right = (norms(difference) / allowed.size <= limits.row + allowed.row) & allowed.out_determined
    is_right &= lse_errors <= limits.lse + allowed.lse
    may_have_lost_all_keys = reference.range_errors.is_unbounded & may_be_empty & of_distances
    has_overflowed = (reference.range_errors.may_be_nan | may_have_lost_all_keys) & np.isnan(got).all(axis=-1)
    has_overflowed |= reference.range_errors.is_unbounded & ~is_right & ~(np.isnan(got) & mismatch).any(axis=-1)
    difference[has_overflowed] = 0.0
    mismatch[has_overflowed] = False
    lse_errors[has_overflowed] = 0.0
    determined &= ~has_overflowed

    row_errors = norms(difference)
    row_norms = np.where(allowed.out_determined, norms(finite(reference.out)), 0.0)
    unit = max(1.0, float(row_norms.max()))  # the norm of all rows must not overflow
    worst_row = _worst_row(row_errors / allowed.size, allowed.row, limits.row, reference.rows)
    element = argmax(difference)
    worst_element = ElementError(
        _at_token(element, reference.rows), float(difference[element]), float(got[element]), float(expected[element])
    )
    return ErrorReport(
        frobenius=ratio(float(norms(row_errors.ravel() / unit)), float(norms(row_norms.ravel() / unit))),
        worst_row=worst_row,
        worst_element=worst_element,
        nans=nans,
        infs=int(np.isinf(got).sum()),
        mismatches=int(mismatch.sum()),
        rows=row_errors.size,
        tolerance=limits,
        lse=None if lse is None else _worst_row(lse_errors, allowed.lse, limits.lse, reference.rows),
        seed=seed,
        inherent=allowed.frobenius,
        undetermined=int((~determined).sum()),
        arithmetic=reference.arithmetic,
        excused=int(excused.sum()),
        coverage=coverage_of(row_errors.size, got.size, count_shared_nans(got, expected)),
    )


def _expected_and_excused(got: np.ndarray, reference: ReferenceRows) -> tuple[np.ndarray, np.ndarray]:
    """Return the expected output, and the elements of ``got`` that an infinite value of negligible weight explains."""
    infinities = reference.infinities
    if infinities is None:
        return reference.out, np.zeros(got.shape, bool)
    may_be_nan = infinities.may_be_nan(reference.min_weight)
    excused = may_be_nan & (np.isnan(got) | (got == infinities.sums))
    return np.where(may_be_nan, infinities.sums, reference.out), excused


def _nearest_right_rows(
    got: np.ndarray, expected: np.ndarray, reference: ReferenceRows, stored: np.dtype, tolerance: float,
    sizes: np.ndarray,
) -> tuple[np.ndarray, np.ndarray]:  # fmt: skip
    """Return the rows nearest to ``got`` that flushed weights and underflow may make of ``expected``.

    The second array marks the rows that this leaves open. They have moved by more than the ``tolerance`` of their
    ``sizes``, and also of their values, or of 1 if these are larger.
    """
    errors = reference.range_errors
    rounding = float(ml_dtypes.finfo(stored).smallest_subnormal) / 2
    moves = np.clip(finite(got - expected), -errors.below - rounding, errors.above + rounding)
    is_open = norms(moves) > tolerance * np.maximum(sizes, np.minimum(errors.largest_value, 1.0))
    return expected + moves, is_open


def _lse_errors(lse: np.ndarray, reference: ReferenceRows, allowed: Allowance) -> np.ndarray:
    """Return the errors of the log-sum-exp, relative to max(1, abs(lse))."""
    errors, mismatch = differences(lse, reference.lse)
    errors = np.where(allowed.lse_determined | mismatch, errors, 0.0)
    return errors / np.maximum(1.0, np.abs(finite(reference.lse)))


def _worst_row(errors: np.ndarray, inherent: np.ndarray, tolerance: float, rows: np.ndarray) -> RowError:
    """Return the row that fails by the most, or else the one with the largest error, with its token number."""
    all_pass = (errors <= tolerance + inherent).all()
    worst = argmax(errors if all_pass else errors - inherent)
    return RowError(_at_token(worst, rows), float(errors[worst]), float(inherent[worst]))


def _at_token(index: Index, rows: np.ndarray) -> Index:
    batch, head, row, *rest = index
    return batch, head, int(rows[row]), *rest
