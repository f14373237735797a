"""Find the row with the largest relative error. Where plain sums leave a near tie, the careful arithmetic decides.

So the worst row does not depend on whether NumPy or the compiled loop has added the squares.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from typing import NamedTuple

import numpy as np

from ...operations.exact import finite, norms
from ..reports.differences import argmax, stored_differences
from ..reports.error_report import Index
from ..reports.tolerance import median_size, row_scale
from .row_differences import RowDifferences, RowReader, careful_parts

# If more rows have exactly the same figure, as in a result of zeros, these stand for all.
_MAX_EQUAL_ROWS = 1024


@dataclass(frozen=True, slots=True)
class WorstRow:
    """The row at ``index`` with its relative ``error``, which may be off by a share ``doubt`` of ``careful_error``."""

    index: Index
    error: float
    doubt: float = 0.0
    careful_error: Callable[[], float] | None = None

    def or_worse(self, other: WorstRow) -> WorstRow:
        """Return the row with the larger error, or of equal ones the first."""
        is_near_tie = min(self.error, other.error) >= max(self.error, other.error) * (1 - self.doubt - other.doubt)

        def rank(row: WorstRow) -> tuple[float, Index]:
            return -(row.careful_error() if is_near_tie and row.careful_error else row.error), row.index

        return min(self, other, key=rank)


class RelativeErrors(NamedTuple):
    """The relative ``errors`` of the rows of a block, and the ``worst`` of them."""

    errors: np.ndarray
    worst: WorstRow

    @classmethod
    def of_exact(cls, errors: np.ndarray) -> RelativeErrors:
        """Return ``errors`` that no order of summation has rounded."""
        row = argmax(errors)
        return cls(errors, WorstRow(row, float(errors[row])))


@np.errstate(all="ignore")  # an overflow is an infinite error
def relative_errors(rows: RowDifferences, dim: int, read_rows: RowReader) -> RelativeErrors:
    """Divide the errors of ``rows`` of ``dim`` elements by the ``row_scale`` of their sizes."""
    errors = rows.errors
    sizes = rows.sizes
    if rows.error_norm == 0:
        return RelativeErrors(errors, WorstRow((0,) * errors.ndim, 0.0))
    medians = median_size(sizes)
    scales = row_scale(sizes, medians)
    relative = RelativeErrors.of_exact(np.divide(errors, scales, out=scales))
    if dim == 1 or relative.worst.error in (0, np.inf):
        return relative
    doubt = (dim + 16) * float(np.finfo(np.float64).eps)
    rivals = np.flatnonzero(relative.errors >= relative.worst.error * (1 - doubt))
    if len(rivals) > 1:
        return _decide_among(rivals, relative.errors, sizes, medians, dim, read_rows)

    got, expected = read_rows(np.unravel_index(rivals, errors.shape))
    median = medians[relative.worst.index[:-1]]

    @cache
    @np.errstate(all="ignore")
    def careful_error() -> float:
        error, size = _careful_norms(got, expected)
        return float((error / row_scale(size, median))[0])

    return RelativeErrors(relative.errors, WorstRow(relative.worst.index, relative.worst.error, doubt, careful_error))


def _decide_among(
    rivals: np.ndarray, relative: np.ndarray, sizes: np.ndarray, medians: np.ndarray, dim: int, read_rows: RowReader
) -> RelativeErrors:
    """Compute the ``relative`` errors of the ``rivals`` again with care, and also the medians that they rest on."""

    def careful_norms(rows: np.ndarray) -> np.ndarray:
        indices = (np.unravel_index(rows[part.slice], sizes.shape) for part in careful_parts(len(rows), dim))
        return np.concatenate([_careful_norms(*read_rows(index)) for index in indices], axis=1)

    if np.ptp(relative.flat[rivals]) == 0:
        rivals = rivals[:_MAX_EQUAL_ROWS]
    errors, rival_sizes = careful_norms(rivals)
    line_length = sizes.shape[-1]
    lines, line_of_rival = np.unique(rivals // line_length, return_inverse=True)
    is_median = sizes.reshape(-1, line_length)[lines] == medians.reshape(-1, 1)[lines]
    _, careful_medians = careful_norms(lines * line_length + is_median.argmax(axis=1))
    errors /= row_scale(rival_sizes, careful_medians[line_of_rival])
    relative.flat[rivals] = errors
    index = tuple(map(int, np.unravel_index(rivals[errors.argmax()], sizes.shape)))
    return RelativeErrors(relative, WorstRow(index, float(errors.max())))


def _careful_norms(got: np.ndarray, expected: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the norms of the difference and of the reference, for rows (rows, dim)."""
    return norms(stored_differences(got, expected)), norms(finite(expected.astype(np.float64)))
