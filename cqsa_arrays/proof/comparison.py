"""Compare an array with a reference: the errors, and whether they are within the tolerance.

Two errors must be small. The relative Frobenius error measures the whole array, but one wholly wrong row in a million
changes it by only 0.001; the relative error of the worst row finds that row. NaN never passes: an element that is NaN
or infinite in one array, and not the same in the other, counts as an infinite error.
"""

from __future__ import annotations

import os
from typing import Any

import numpy as np

from ..operations.attention.reference.rows import ReferenceRows
from ..operations.exact import MIN_WEIGHTS, finite, norms
from ..storage import as_numpy
from ..system.forks import preload
from .arrays import argmax, check_shape, comparable, compare_arrays, differences, ratio
from .error_report import ElementError, ErrorReport, Index, RowError
from .tolerance import Tolerance, allowance, tolerance_of
from .tuples import compare_tuples, has_several_arrays


def compare(out: Any, reference: Any, *, tolerance: Tolerance | float | None = None) -> ErrorReport | Any:
    """Return the errors of ``out`` against ``reference``: two arrays, two results of a call, or two output files.

    Parameters
    ----------
    out, reference : array-like, tuple of arrays, BlockStatistics, str or path-like
        NumPy or CuPy arrays, memory maps, h5py datasets, arrays of ``cqsa_arrays.open``, or any array with DLPack. They
        are read block by block, so they may be larger than memory. Rows are the vectors along the last axis. Of two
        output files of an operation, all results are compared. If they differ by more than the tolerance, the float64
        reference of their inputs decides whether rounding explains that. Tuples are compared array by array, and
        statistics by their output and log-sum-exp. Of the scores and indices of ``top_k``, keys with nearly equal
        scores may change places.
    tolerance : Tolerance or float, optional
        The relative Frobenius error that passes. The default depends on ``out.dtype`` and is for scores of moderate
        size: arrays do not show how large their scores were. ``verify`` takes that into account. Integers must be
        equal; a tolerance applies to them only outside tuples.

    Returns
    -------
    ErrorReport
        Print it to read it; ``report.passed`` is the verdict. The report on two output files has ``passed``,
        ``verdict``, ``to_json()``, the ``differences`` of each array, and any ``checks`` against float64. That on
        tuples also has a report on each array, as ``arrays``.

    Raises
    ------
    ArgumentError
        If the shapes differ, if an array is empty or masked, if a dataset belongs to a closed file or has attributes
        that change the meaning of its numbers, or if the dtype has no default tolerance.

    Examples
    --------
    >>> reference = np.linspace(1, 2, 12).reshape(3, 4)
    >>> compare((reference * (1 + 1e-7)).astype(np.float32), reference).passed
    True
    >>> indices = np.arange(12).reshape(3, 4)
    >>> [report.verdict for report in compare((reference, indices + 1), (reference, indices)).arrays]
    ['passed', 'failed']
    """
    if isinstance(out, (str, os.PathLike)) or isinstance(reference, (str, os.PathLike)):
        return preload(f"{__package__}.two_outputs").compare_files(out, reference, tolerance=tolerance)
    if has_several_arrays(out, "out") or has_several_arrays(reference, "reference"):
        return compare_tuples(out, reference, tolerance)
    return compare_arrays(comparable(out, "out"), comparable(reference, "reference"), tolerance)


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
