"""Which differences between two lists of ``top_k`` near ties explain. This needs only the two results."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from ...operations.exact import finite
from ..reports.tolerance import row_scale


class Ties(NamedTuple):
    """Two kinds of rows whose indices differ. Near ties cannot explain any other such row.

    In ``settled`` rows, the same keys have changed places with keys of nearly equal scores. For ``open`` rows only the
    inputs can tell: they list another key that may tie with the last one, or keys that tie only beside a larger
    score of their row.
    """

    settled: np.ndarray
    open: np.ndarray


def find_ties(indices: np.ndarray, expected: np.ndarray, scores: np.ndarray, tolerance: float) -> Ties:
    """Compare ``indices`` with the ``expected`` ones, which have these ``scores``. All are (..., count).

    Two scores tie if they differ by at most ``tolerance`` of the larger.

    >>> lists = np.array([[4, 6, 5, 7], [4, 5, 6, 9], [5, 4, 6, 7]])
    >>> ties = find_ties(lists, np.tile([4, 5, 6, 7], (3, 1)), np.tile([3.0, 2.0, 2.0, 1.0], (3, 1)), 1e-5)
    >>> ties.settled.tolist(), ties.open.tolist()
    ([True, False, False], [False, True, False])
    """
    ties = Ties(np.zeros(indices.shape[:-1], bool), np.zeros(indices.shape[:-1], bool))
    differs = (indices != expected).any(axis=-1)
    if not differs.any():
        return ties
    indices, expected, scores = indices[differs], expected[differs], scores[differs]
    places, has_repeats = _places_in(expected, indices)
    is_list = ~has_repeats & ((indices < 0) == (expected < 0)).all(axis=1)
    has_moved = indices != expected
    moved_scores = np.take_along_axis(scores, places, axis=1)  # a key without a place is compared with the last
    with np.errstate(invalid="ignore", over="ignore"):  # a score that is not finite ties with none
        gaps = np.where(has_moved, np.abs(scores - moved_scores), 0.0)
    sizes = np.abs(finite(scores))
    pair_sizes = np.maximum(sizes, np.abs(finite(moved_scores)))
    has_same_keys = ~(has_moved & (places < 0)).any(axis=1)
    is_settled = is_list & has_same_keys & (gaps <= tolerance * pair_sizes).all(axis=1)
    may_tie = is_list & (gaps <= tolerance * sizes.max(axis=1, keepdims=True)).all(axis=1)
    ties.settled[differs] = is_settled
    ties.open[differs] = may_tie & ~is_settled
    return ties


@np.errstate(invalid="ignore", over="ignore")
def score_differences(scores: np.ndarray, expected: np.ndarray) -> np.ndarray:
    """Return the largest relative difference of a finite score in each row of (..., count).

    In the norm of a row, a huge score would hide the others. So each counts relative to itself, or to the median of its
    place in the other rows if that is larger.
    """
    sizes = np.abs(finite(expected)).reshape(-1, expected.shape[-1])
    return (np.abs(finite(scores - expected)) / row_scale(sizes.T).T.reshape(expected.shape)).max(axis=-1)


def _places_in(expected: np.ndarray, indices: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the place of each index in its ``expected`` row or -1, and the rows in which a list has a key twice."""
    count = indices.shape[1]
    both = np.hstack([expected, indices])
    order = np.argsort(both, kind="stable")  # equal keys become neighbours, with the expected one first
    ascending = np.take_along_axis(both, order, axis=1)
    is_pair = (ascending[:, 1:] == ascending[:, :-1]) & (ascending[:, 1:] >= 0)
    is_match = is_pair & (order[:, :-1] < count) & (order[:, 1:] >= count)
    rows, columns = np.nonzero(is_match)
    places = np.full(indices.shape, -1)
    places[rows, order[rows, columns + 1] - count] = order[rows, columns]
    return places, (is_pair & ~is_match).any(axis=1)
