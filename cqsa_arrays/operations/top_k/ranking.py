"""The order of keys, in NumPy: NaN first, then by falling score, then by index."""

from __future__ import annotations

import numpy as np


def best_of(scores: np.ndarray, indices: np.ndarray, count: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the first ``count`` scores and indices along the last axis. A score of -inf gets the index -1.

    >>> best_of(np.array([1, -np.inf, 2, np.nan, 2]), np.arange(5), 5)[1]
    array([ 3,  2,  4,  0, -1])
    """
    indices = np.where(scores == -np.inf, -1, indices)
    order = np.lexsort((indices, -scores, ~np.isnan(scores)))[..., :count]
    return np.take_along_axis(scores, order, -1), np.take_along_axis(indices, order, -1)
