"""Compare two arrays block by block, so that they may be larger than memory."""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import product
from typing import Any

import numpy as np

from ...operations.exact import finite, norms
from ...scoring.ranges import Range
from ...storage import describe_argument
from ...storage.base.kept_files import keeping_only
from ...storage.parts.sources import MAX_OPEN
from ..reading.block_reading import BlockReader, block_reader, read_block
from ..reading.comparable import check_shape, is_integer
from ..reports.coverage import count_shared_nans, coverage_of
from ..reports.differences import argmax, differences, ratio
from ..reports.empty_rows import zeroed_where_empty
from ..reports.error_report import ElementError, ErrorReport, Index, RowError
from ..reports.tolerance import Tolerance, row_scale, tolerance_of

# Number of float64 elements of a block: 8 MiB each for the result, the reference and a few temporaries.
_BLOCK_ELEMENTS = 1 << 20
# The default for integers. It is recognized by identity, and then the stored elements are compared.
_EQUAL = Tolerance(0.0)


def compare_arrays(
    out: Any, reference: Any, tolerance: Tolerance | float | None, lse: tuple[Any, Any] | None = None
) -> ErrorReport:
    """Return the errors of two ``comparable`` arrays. Without a ``tolerance``, that of the type of ``out`` applies.

    ``lse`` are their log-sum-exps, which tell the rows without weight. They count only with one number for each row.
    """
    if tolerance is None:
        tolerance = _EQUAL if is_integer(out) and is_integer(reference) else tolerance_of(out.dtype)
    elif not isinstance(tolerance, Tolerance):
        tolerance = Tolerance(float(tolerance))
    check_shape("out", out.shape, reference.shape)
    shape = tuple(reference.shape)
    if lse is not None and any(tuple(array.shape) != shape[:-1] for array in lse):
        lse = None
    # A block is one index of the leading axes, and a range of the next. Only rows longer than a block are split.
    axis = next(axis for axis in range(len(shape)) if math.prod(shape[axis + 1 :]) <= _BLOCK_ELEMENTS)
    length = _BLOCK_ELEMENTS // math.prod(shape[axis + 1 :])
    blocks = product(np.ndindex(shape[:axis]), Range(0, shape[axis]).split(length))
    block = (*[1] * axis, length, *shape[axis + 1 :])
    with (
        keeping_only(_opened_for_slices(out) + _opened_for_slices(reference)),
        block_reader(out, block, "out") as read_out,
        block_reader(reference, block, "reference") as read_reference,
    ):
        return _compare_blocks(read_out, read_reference, blocks, shape, tolerance, lse)


def _opened_for_slices(array: Any) -> list[str]:
    """Return the files that a library would open for each slice of ``array``. Others must not stay locked."""
    stored = describe_argument(array).stored
    if stored is None or stored.offset is not None or len(stored.parts) > MAX_OPEN:
        return []
    return [file.path for file in stored.files]


def _compare_blocks(
    read_out: BlockReader, read_reference: BlockReader, blocks: Iterator[tuple[Index, Range]], shape: Index,
    tolerance: Tolerance, lse: tuple[Any, Any] | None,
) -> ErrorReport:  # fmt: skip
    """Sum up the errors block by block, and keep the worst row and the worst element."""
    error_norm = 0.0
    reference_norm = 0.0
    nans = shared_nans = infs = mismatches = 0
    worst_row = RowError((), -1.0)  # any real error is larger
    worst_element = ElementError((), -1.0, 0.0, 0.0)
    for leading, part in blocks:  # an index of the first axes, and a range of the next one
        stored = read_out(leading, part)
        stored_reference = read_reference(leading, part)
        with np.errstate(invalid="ignore"):  # damaged data may hold signaling NaNs
            got = stored.astype(np.float64, copy=False)
            expected = stored_reference.astype(np.float64, copy=False)
        nans += int(np.isnan(got).sum())
        if lse is not None and (np.isnan(got).any() or np.isnan(expected).any()):
            key = (*leading, part.slice)[: len(shape) - 1]
            lse_blocks = np.array([read_block(array, key, "lse") for array in lse], np.float64)
            got, expected = zeroed_where_empty(got, expected, (lse_blocks == -np.inf).all(axis=0))
        difference, mismatch = differences(got, expected)
        if tolerance is _EQUAL:  # float64 does not hold all integers
            mismatch = stored != stored_reference

        errors = norms(difference)  # one norm for each row, taken along the last axis
        sizes = norms(finite(expected))
        error_norm = math.hypot(error_norm, float(norms(errors.ravel())))
        reference_norm = math.hypot(reference_norm, float(norms(sizes.ravel())))
        shared_nans += count_shared_nans(got, expected)
        infs += int(np.isinf(got).sum())
        mismatches += int(mismatch.sum())

        with np.errstate(over="ignore"):  # an overflow is an infinite error
            errors = errors / row_scale(sizes)  # now relative
        row = argmax(errors)
        if errors[row] > worst_row.error:
            index = (*leading, part.start + row[0], *row[1:]) if row else leading  # a block may be a single row
            short_row_extra = tolerance.row_of(shape[-1]) - tolerance.row
            worst_row = RowError(index, float(errors[row]), short_row_extra)
        element = argmax(difference)
        if difference[element] > worst_element.error:
            index = (*leading, part.start + element[0], *element[1:])
            worst_element = ElementError(
                index, float(difference[element]), float(got[element]), float(expected[element])
            )
    frobenius = ratio(error_norm, reference_norm)
    rows = math.prod(shape[:-1])
    coverage = coverage_of(rows, math.prod(shape), shared_nans)
    return ErrorReport(frobenius, worst_row, worst_element, nans, infs, mismatches, rows, tolerance, coverage=coverage)
