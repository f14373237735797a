"""Rows without any weight, whose log-sum-exp is -inf. They hold 0, or NaN if the score is one of distances.

Before 0.13.0 they held 0 for every score, so checks take 0 and NaN as equal there, and count the row as checked.
"""

from __future__ import annotations

import numpy as np


def zeroed_where_empty(got: np.ndarray, other: np.ndarray, has_no_weight: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return two results with 0 in the rows that have no weight on either side, and hold only 0 and NaN on both.

    >>> got, other = np.array([[np.nan], [np.nan], [np.nan]]), np.array([[0.0], [2.0], [0.0]])
    >>> zeroed_where_empty(got, other, np.array([True, True, False]))[0].tolist()
    [[0.0], [nan], [nan]]
    """
    if not has_no_weight.any():
        return got, other
    is_empty = (has_no_weight & _is_blank(got) & _is_blank(other))[..., None]
    return np.where(is_empty, 0.0, got), np.where(is_empty, 0.0, other)


def _is_blank(rows: np.ndarray) -> np.ndarray:
    return ((rows == 0) | np.isnan(rows)).all(axis=-1)
