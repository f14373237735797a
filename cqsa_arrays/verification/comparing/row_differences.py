"""The differences of a block of rows: plain sums for most rows, and careful arithmetic for those that need it."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from itertools import product
from typing import NamedTuple

import numpy as np

from ...operations.exact import finite, norms
from ...scoring.ranges import Range
from ..reports.coverage import count_shared_nans
from ..reports.differences import are_long_integers, differences, stored_differences
from ..reports.empty_rows import zeroed_where_empty
from ..reports.error_report import ElementError
from .row_norms import RowNorms, plain_norms

# The careful arithmetic takes this many elements at a time, so that its temporaries stay in the cache.
_CAREFUL_ELEMENTS = 1 << 15
# Between these sums of squares, neither overflow nor underflow has changed a digit.
_SAFE_SQUARES = 1e-280, 1e300
# float64 holds integers up to this size, and their differences.
_EXACT_INTEGERS = 2.0**52


RowReader = Callable[[tuple[np.ndarray, ...]], tuple[np.ndarray, np.ndarray]]
"""Takes the indices of some rows of a block, an array for each axis, and returns these rows of both arrays."""


class RowDifferences(NamedTuple):
    """For each row: the norms of the difference and of the finite part of the reference, and the largest difference.

    ``error_norm`` and ``reference_norm`` are those of all rows. ``counts`` has the "nans" and "infs" of the result, its
    "mismatches", and the "shared_nans" of both arrays.
    """

    errors: np.ndarray
    sizes: np.ndarray
    largest: np.ndarray
    error_norm: float
    reference_norm: float
    counts: Counter[str]

    def worst_element(self, read_rows: RowReader) -> ElementError:
        """Return the first element with the largest error."""
        row = np.unravel_index([self.largest.argmax()], self.largest.shape)
        error = self.largest[row].item()
        (got,), (expected,) = read_rows(row)
        column = _first_column(got, expected, error) if error else 0
        index = *(axis.item() for axis in row), column
        number = int if are_long_integers(got, expected) else float
        return ElementError(index, error, number(got[column]), number(expected[column]))

    def transposed(self) -> RowDifferences:
        """Return these with the last two axes of their rows exchanged."""
        errors, sizes, largest = (array.swapaxes(-2, -1).copy() for array in (self.errors, self.sizes, self.largest))
        return self._replace(errors=errors, sizes=sizes, largest=largest)


@np.errstate(all="ignore")
def row_differences(
    got: np.ndarray, expected: np.ndarray, *, compiled: bool, has_no_weight: Callable[[], np.ndarray] | None = None
) -> RowDifferences:
    """Compare two arrays (..., dim) of any real types. ``has_no_weight`` marks rows; it is called only if needed."""
    *shape, dim = got.shape
    got = got.reshape(-1, dim)
    expected = expected.reshape(-1, dim)
    of_rows = plain_norms(got, expected, compiled=compiled)
    if are_long_integers(got, expected):
        _subtract_exactly(of_rows, got, expected)
    error_norm = total_norm(of_rows.errors)
    reference_norm = total_norm(of_rows.sizes)
    counts: Counter[str] = Counter()
    if not math.isfinite(error_norm + reference_norm):
        counts = _mend(of_rows, got, expected, None if has_no_weight is None else has_no_weight().ravel())
        error_norm = total_norm(of_rows.errors)
        reference_norm = total_norm(of_rows.sizes)
    errors, sizes, largest = (array.reshape(shape) for array in of_rows)
    return RowDifferences(errors, sizes, largest, error_norm, reference_norm, counts)


def _subtract_exactly(of_rows: RowNorms, got: np.ndarray, expected: np.ndarray) -> None:
    """Replace the errors of the rows in which two arrays of integers differ, if float64 may have rounded them."""
    if of_rows.sizes.max() + of_rows.largest.max() < _EXACT_INTEGERS:
        return
    unequal = np.flatnonzero((got != expected).any(axis=1))
    of_rows.errors[unequal] = of_rows.largest[unequal] = 0.0
    dim = got.shape[1]
    for part, columns in product(careful_parts(len(unequal), dim), Range(0, dim).split(_CAREFUL_ELEMENTS)):
        rows = unequal[part.slice]
        _add_differences(of_rows, rows, stored_differences(got[rows, columns.slice], expected[rows, columns.slice]))


def _add_differences(of_rows: RowNorms, rows: np.ndarray, difference: np.ndarray) -> None:
    of_rows.errors[rows] = np.hypot(of_rows.errors[rows], norms(difference))
    of_rows.largest[rows] = np.maximum(of_rows.largest[rows], difference.max(axis=1))


def _mend(of_rows: RowNorms, got: np.ndarray, expected: np.ndarray, has_no_weight: np.ndarray | None) -> Counter[str]:
    """Replace the norms that are not finite by those of the careful arithmetic. Return the ``counts`` of their rows."""
    counts: Counter[str] = Counter()
    unusual = np.flatnonzero(~np.isfinite(of_rows.errors + of_rows.sizes))
    for array in of_rows:
        array[unusual] = 0.0
    dim = got.shape[1]
    for part, columns in product(careful_parts(len(unusual), dim), Range(0, dim).split(_CAREFUL_ELEMENTS)):
        rows = unusual[part.slice]
        values = got[rows, columns.slice].astype(np.float64, copy=False)
        reference = expected[rows, columns.slice].astype(np.float64, copy=False)
        counts["nans"] += int(np.count_nonzero(np.isnan(values)))
        counts["infs"] += int(np.count_nonzero(np.isinf(values)))
        if has_no_weight is not None:
            values, reference = zeroed_where_empty(values, reference, has_no_weight[rows])
        difference, mismatch = differences(values, reference)
        counts["mismatches"] += int(np.count_nonzero(mismatch))
        counts["shared_nans"] += count_shared_nans(values, reference)
        # Rows of missing values leave only zeros, and a whole sea may consist of them.
        if difference.any():
            _add_differences(of_rows, rows, difference)
        reference = finite(reference)
        if reference.any():
            of_rows.sizes[rows] = np.hypot(of_rows.sizes[rows], norms(reference))
    return counts


@np.errstate(all="ignore")
def _first_column(got: np.ndarray, expected: np.ndarray, error: float) -> int:
    """Return the first column in which two rows differ by ``error``."""
    for part in Range(0, len(got)).split(_CAREFUL_ELEMENTS):
        difference = stored_differences(got[part.slice], expected[part.slice])
        if (difference == error).any():
            return part.start + int((difference == error).argmax())
    return 0  # the array has changed since


def joined(pieces: Sequence[RowDifferences]) -> RowDifferences:
    """Return the differences of ``pieces`` that follow each other along the last axis of their rows."""
    if len(pieces) == 1:
        return pieces[0]
    return RowDifferences(
        errors=np.concatenate([piece.errors for piece in pieces], axis=-1),
        sizes=np.concatenate([piece.sizes for piece in pieces], axis=-1),
        largest=np.concatenate([piece.largest for piece in pieces], axis=-1),
        error_norm=math.hypot(*(piece.error_norm for piece in pieces)),
        reference_norm=math.hypot(*(piece.reference_norm for piece in pieces)),
        counts=sum((piece.counts for piece in pieces), Counter()),
    )


def careful_parts(rows: int, dim: int) -> Sequence[Range]:
    """Divide some ``rows`` for the careful arithmetic."""
    return Range(0, rows).split(max(1, _CAREFUL_ELEMENTS // dim))


@np.errstate(all="ignore")
def total_norm(row_norms: np.ndarray) -> float:
    """Return the norm of all rows together."""
    flat = row_norms.ravel()
    squares = float(np.einsum("i,i->", flat, flat))  # ``dot`` would wake the threads of BLAS
    if _SAFE_SQUARES[0] < squares < _SAFE_SQUARES[1]:
        return math.sqrt(squares)
    if math.isnan(squares):
        return squares
    return float(norms(flat)) if flat.max() else 0.0
