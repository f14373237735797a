"""Compare an array with a reference: the errors, and whether they are within the tolerance.

Two errors must be small. The relative Frobenius error measures the whole array, but one wholly wrong row in a million
changes it by only 0.001; the relative error of the worst row finds that row. NaN never passes: an element that is NaN
or infinite in one array, and not the same in the other, counts as an infinite error.
"""

from __future__ import annotations

import math
import os
from itertools import product
from typing import Any

import numpy as np

from ..operations.attention.reference.rows import ReferenceRows
from ..operations.exact import finite, norms
from ..scoring.ranges import Range
from ..storage import as_array, as_numpy, check_comparable, check_open, is_on_gpu, is_sliced, masked_slice
from ..system.errors import ArgumentError
from ..system.forks import preload
from .error_report import ElementError, ErrorReport, Index, RowError
from .tolerance import Tolerance, allowance, row_scale, tolerance_of

# Number of float64 elements of a block: 8 MiB each for the result, the reference and a few temporaries.
_BLOCK_ELEMENTS = 1 << 20


def compare(out: Any, reference: Any, *, tolerance: Tolerance | float | None = None) -> ErrorReport | Any:
    """Return the errors of ``out`` against ``reference``: two arrays of the same shape, or two output files.

    Parameters
    ----------
    out, reference : array-like, str or path-like
        NumPy or CuPy arrays, memory maps, h5py datasets, arrays of ``cqsa_arrays.open``, or any array with DLPack. They
        are read block by block, so they may be larger than memory. Rows are the vectors along the last axis. Of two
        output files of an operation, all results are compared. If they differ by more than the tolerance, the float64
        reference of their inputs decides whether rounding explains that.
    tolerance : Tolerance or float, optional
        The relative Frobenius error that passes. The default depends on ``out.dtype`` and is for scores of moderate
        size: arrays do not show how large their scores were. ``verify`` takes that into account.

    Returns
    -------
    ErrorReport
        Print it to read it; ``report.passed`` is the verdict. The report on two output files has ``passed``,
        ``verdict``, ``to_json()``, the ``differences`` of each array, and any ``checks`` against float64.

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
    """
    if isinstance(out, (str, os.PathLike)) or isinstance(reference, (str, os.PathLike)):
        return preload(f"{__package__}.two_outputs").compare_files(out, reference, tolerance=tolerance)
    out, reference = _array(out, "out"), _array(reference, "reference")
    if tolerance is None:
        tolerance = tolerance_of(out.dtype)
    elif not isinstance(tolerance, Tolerance):
        tolerance = Tolerance(float(tolerance))
    _check_shape("out", out.shape, reference.shape)
    return _compare_blocks(out, reference, tolerance)


def compare_rows(
    out: np.ndarray,
    lse: np.ndarray | None,
    reference: ReferenceRows,
    dtype: Any,
    *,
    seed: int | None = None,
    tolerance: float | None = None,
) -> ErrorReport:
    """Return the errors of chosen rows, ``out`` (B, H, R, Dv) and ``lse`` (B, H, R) or None, against ``reference``.

    The errors allowed are the tolerance of ``dtype``, in which the result was stored (a NumPy dtype or its name), and
    what ``reference.rounding`` adds for large scores. For the output, ``tolerance`` replaces both. Row indices in the
    report are token numbers. ``seed`` is only reported. Raises ArgumentError as ``compare`` does.

    >>> exact = ReferenceRows(np.array([7]), out=np.ones((1, 1, 1, 4)), lse=np.zeros((1, 1, 1)))
    >>> compare_rows(np.zeros((1, 1, 1, 4)), None, exact, "float32").worst_row
    RowError(index=(0, 0, 7), error=1.0, inherent=0.0)
    """
    name = dtype if isinstance(dtype, str) else np.dtype(dtype).name
    limits = tolerance_of(name) if tolerance is None else Tolerance(tolerance, tolerance_of(name).lse)
    allowed = allowance(reference, name, limits, with_scores=tolerance is None)
    got, expected = as_numpy(_array(out, "out"), "out").astype(np.float64), reference.out
    _check_shape("out", got.shape, expected.shape)
    difference, mismatch = differences(got, as_flushed(expected, got))
    difference = np.where(allowed.out_determined[..., None] | mismatch, difference, 0.0)
    determined, lse_error = allowed.out_determined, None
    if lse is not None:
        lse = as_numpy(_array(lse, "lse"), "lse").astype(np.float64)
        _check_shape("lse", lse.shape, reference.lse.shape)
        errors, lse_mismatch = differences(lse, reference.lse)
        errors = np.where(allowed.lse_determined | lse_mismatch, errors, 0.0)
        errors /= np.maximum(1.0, np.abs(finite(reference.lse)))
        lse_error = _worst_row(errors, allowed.lse, limits.lse, reference.rows)
        determined = determined & allowed.lse_determined
    row_norms, element = norms(difference), _argmax(difference)
    size = norms(np.where(allowed.out_determined, norms(finite(expected)), 0.0).ravel())
    with np.errstate(over="ignore"):  # an overflow is an infinite error
        row = _worst_row(row_norms / allowed.size, allowed.row, limits.row, reference.rows)
    return ErrorReport(
        frobenius=_ratio(float(norms(row_norms.ravel())), float(size)),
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
    )


def _worst_row(errors: np.ndarray, inherent: np.ndarray, tolerance: float, rows: np.ndarray) -> RowError:
    """Return the row that fails by the most, or else the one with the largest error, with its token number."""
    worst = _argmax(errors if (errors <= tolerance + inherent).all() else errors - inherent)
    return RowError(_at_token(worst, rows), float(errors[worst]), float(inherent[worst]))


def _at_token(index: Index, rows: np.ndarray) -> Index:
    batch, head, row, *rest = index
    return batch, head, int(rows[row]), *rest


def _compare_blocks(out: Any, reference: Any, tolerance: Tolerance) -> ErrorReport:
    """A block has one index of each leading axis, and a range of the next. It splits a row only if that is too long."""
    shape = tuple(reference.shape)
    axis = next(axis for axis in range(len(shape)) if math.prod(shape[axis + 1 :]) <= _BLOCK_ELEMENTS)
    parts = Range(0, shape[axis]).split(_BLOCK_ELEMENTS // math.prod(shape[axis + 1 :]))
    error, size, nans, infs, mismatches = 0.0, 0.0, 0, 0, 0
    worst_row, worst_element = RowError((), -1.0), ElementError((), -1.0, 0.0, 0.0)
    for leading, part in product(np.ndindex(shape[:axis]), parts):
        key = (*leading, part.slice)
        got, expected = _block(out, key, "out"), _block(reference, key, "reference")
        difference, mismatch = differences(got, expected)
        errors, sizes = norms(difference), norms(finite(expected))
        error, size = math.hypot(error, float(norms(errors.ravel()))), math.hypot(size, float(norms(sizes.ravel())))
        nans += int(np.isnan(got).sum())
        infs += int(np.isinf(got).sum())
        mismatches += int(mismatch.sum())
        with np.errstate(over="ignore"):  # an overflow is an infinite error
            errors = errors / row_scale(sizes)
        if errors[row := _argmax(errors)] > worst_row.error:
            index = (*leading, part.start + row[0], *row[1:]) if row else leading  # a block may be a single row
            worst_row = RowError(index, float(errors[row]), tolerance.row_of(shape[-1]) - tolerance.row)
        if difference[element := _argmax(difference)] > worst_element.error:
            values = (float(array[element]) for array in (difference, got, expected))
            worst_element = ElementError((*leading, part.start + element[0], *element[1:]), *values)
    rows = math.prod(shape[:-1])
    return ErrorReport(_ratio(error, size), worst_row, worst_element, nans, infs, mismatches, rows, tolerance)


def _block(array: Any, key: tuple[Any, ...], argument: str) -> np.ndarray:
    """Return ``array[key]`` in float64. Raises ArgumentError for masked elements, as netCDF4 variables may have."""
    block = masked_slice(array, key, argument) if is_sliced(array) and not hasattr(array, "get") else array[key]
    if hasattr(block, "get") and not is_on_gpu(block):  # arrays of other devices, such as PyOpenCL's
        block = block.get()
    if np.ma.is_masked(block):
        remedy = "Compare only elements that are not masked, or fill the others."
        raise ArgumentError(argument, "masked elements", "an array of numbers", remedy)
    with np.errstate(invalid="ignore"):  # damaged data may hold signaling NaNs
        return as_numpy(block, argument).astype(np.float64, copy=False)


def differences(got: np.ndarray, expected: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the absolute differences, and where they are inf: not both finite, and not the same NaN or infinity."""
    alike = (got == expected) | (np.isnan(got) & np.isnan(expected))
    mismatch = ~alike & ~(np.isfinite(got) & np.isfinite(expected))
    with np.errstate(invalid="ignore", over="ignore"):  # inf - inf, replaced here; a difference beyond float64 is inf
        difference = np.where(alike, 0.0, np.abs(got - expected))
    return np.where(mismatch, np.inf, difference), mismatch


def as_flushed(expected: np.ndarray, got: np.ndarray) -> np.ndarray:
    """Return weighted sums with the element of ``got`` wherever one of the two is NaN, and the other infinite.

    An infinity times a negligible weight is NaN if that counts as 0, which depends on the kernel and the order of keys.
    """
    return np.where((np.isnan(got) & np.isinf(expected)) | (np.isinf(got) & np.isnan(expected)), got, expected)


def _ratio(error: float, size: float) -> float:
    """Return the relative error: absolute if the reference is 0; NaN, which fails, if its norm overflows float64."""
    if size == 0:
        return error
    return error / size if math.isfinite(size) else math.nan


def _argmax(values: np.ndarray) -> Index:
    return tuple(int(i) for i in np.unravel_index(np.argmax(values), values.shape))


def _array(value: Any, argument: str) -> Any:
    """Return ``value`` if it slices to arrays, else an array with its elements."""
    check_open(value, argument)
    check_comparable(value, argument)
    if hasattr(value, "shape") and isinstance(getattr(value, "dtype", None), np.dtype):
        return value
    return as_array(value, argument) if hasattr(value, "__dlpack__") or is_on_gpu(value) else np.asarray(value)


def _check_shape(argument: str, shape: Index, expected: Index) -> None:
    if tuple(shape) != tuple(expected):
        raise ArgumentError(argument, f"shape {shape}", f"the reference's shape {expected}", "Compare equal shapes.")
    if not shape or 0 in shape:
        wanted = "at least one axis and one element"
        raise ArgumentError(argument, f"shape {shape}", wanted, "An empty array has nothing to compare.")
