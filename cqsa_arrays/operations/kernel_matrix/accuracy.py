"""Finds the rows of a product that its skipped entries may have changed.

The search for near points does not know ``v``. In each row, the skipped terms add up to less than the rounding error of
the row's largest entry times the mean of ``abs(v)``. That matters only if all terms that were kept are much smaller.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from ...calls.request import Pass
from ...scoring.expressions.formula import SQUARE, evaluate
from ...scoring.ranges import Range
from ...scoring.scores.score import Distance
from ...skipping.bounds.decay import DistanceRounding, decay_of
from ...skipping.bounds.token_tables import TokenTables
from ...skipping.verdict import ROUNDING_BITS, WEIGHTS, Relevance

# A row is in doubt if its terms add up to less than this share of its largest entry times the largest element of v.
# The search leaves room for all keys to lie just out of reach, and real points use about this little of that room.
SMALL_SHARE = 2.0**-16
# Kernels count float32 entries below 2^-100 of the largest in their row as 0. Beyond this span of v, that may show.
MAX_FLOAT32_SPAN = 2.0**66
# A vector with zeros and no larger element than this fades out like a column of the matrix, whose tail is 0 anyway.
MAX_FADING = 2.0**20
# Formulas are bounded up to this squared distance. Far beyond it they may overflow, and then have no bound.
MAX_SQUARE = 2.0**64
# The diagonal is computed in slices of this length.
DIAGONAL_ENTRIES = 1 << 13


class Doubts(NamedTuple):
    """Flags for the ``rows`` and the ``columns`` of a product that have an element in doubt."""

    rows: np.ndarray
    columns: np.ndarray


class Accuracy:
    """What is known of the entries of the matrix of a ``checked`` pass, in one direction and one ``dtype``."""

    @np.errstate(all="ignore")
    def __init__(self, checked: Pass, dtype: np.dtype) -> None:
        score = checked.attention.score
        assert isinstance(score, Distance)
        rounding = DistanceRounding.of(checked.inputs.k.shape[3], dtype.name)
        tables = TokenTables.of(score, rounding)
        decay = decay_of(score, 0, MAX_SQUARE, rounding) if tables is None else tables.decay(MAX_SQUARE)
        self._ceiling = float(np.exp(decay.ceiling))  # bounds all entries on which the search rests
        self._row_ceilings: np.ndarray | None = None  # closer bounds (N, 1), which cost a product
        self._diagonal = 0.0
        if checked.inputs.q is checked.inputs.k:
            self._diagonal = _smallest_diagonal_entry(score, 1 if tables is None else checked.inputs.k.shape[2])

    def may_lack_terms(self, v: Any, product: Any) -> bool:
        """Whether a ``product`` on a GPU may have ``doubtful_rows``. The host waits for this one flag only."""
        largest = np.maximum(v.max(axis=0), -v.min(axis=0))
        small = largest * SMALL_SHARE
        has_doubts = _are_below(v, small).any() & self._are_small(v, product, small * self._ceiling).any()
        return bool(has_doubts | ~np.isfinite(largest).all())

    @np.errstate(all="ignore")
    def doubtful_rows(self, v: np.ndarray, product: np.ndarray) -> Doubts | None:
        """Flag the rows of a ``product`` (N, C) that may lack terms; None if none do."""
        small = _largest_magnitudes(v) * SMALL_SHARE
        if not _are_below(v, small).any():  # the largest entry of each row has a large enough element
            return None
        limits = small * (self._ceiling if self._row_ceilings is None else self._row_ceilings)
        is_doubtful = self._are_small(v, product, limits)
        return Doubts(np.any(is_doubtful, axis=1), np.any(is_doubtful, axis=0)) if is_doubtful.any() else None

    def _are_small(self, v: Any, product: Any, limits: Any) -> Any:
        """Flag the elements of a ``product`` whose terms may all be below their ``limits``."""
        is_small = _are_below(product, limits)
        if self._diagonal > 0:  # terms may cancel, as they do in solvers, but the diagonal shows how large one is
            is_small &= _are_below(v, limits / self._diagonal)
        return is_small

    @np.errstate(all="ignore")
    def unless_remote(
        self, v: np.ndarray, product: np.ndarray, multiply: Callable[[np.ndarray], np.ndarray]
    ) -> Doubts | None:
        """Like ``doubtful_rows``, but clear the rows that are small only because they are far from all keys."""
        if self._row_ceilings is None:
            self._row_ceilings = np.minimum(multiply(np.ones((len(v), 1), v.dtype)), self._ceiling)
        return self.doubtful_rows(v, product)


def _smallest_diagonal_entry(score: Distance, count: int) -> float:
    """Return the smallest of the first ``count`` entries on the diagonal; NaN if one is."""
    smallest = np.inf
    for some in Range(0, count).split(DIAGONAL_ENTRIES):
        tokens = np.arange(some.start, some.stop)
        scores, _ = evaluate(score.node, {SQUARE: 0.0, "head": score.first_head, "query": tokens, "key": tokens}, {})
        smallest = np.minimum(smallest, scores.min())
    return float(np.exp(smallest))


def _largest_magnitudes(v: np.ndarray) -> Any:
    """Return the largest finite magnitude in each column."""
    largest = np.maximum(v.max(axis=0), -v.min(axis=0))
    if np.isfinite(largest).all():
        return largest
    return np.where(np.isfinite(v), abs(v), 0).max(axis=0)


def is_wide(v: np.ndarray) -> bool:
    """Whether a column of float32 spans so many orders of magnitude that its product needs float64."""
    sizes = np.abs(v.T.astype(np.float32, copy=False), order="C")
    if sizes.min(initial=np.inf) >= sizes.max(initial=0) / MAX_FLOAT32_SPAN:
        return False
    largest = np.fmax.reduce(sizes, axis=1)
    is_tiny = sizes < largest[:, None] / MAX_FLOAT32_SPAN
    fades = ~sizes.all(axis=1) & (largest <= MAX_FADING)
    return bool((is_tiny & (sizes > 0))[~fades].any())


def _are_below(numbers: Any, limits: Any) -> Any:
    """Compare magnitudes, without a temporary array of floats."""
    return (numbers < limits) & (numbers > -limits)


@np.errstate(all="ignore")
def relevance_for(v: np.ndarray) -> Relevance:
    """Return which entries matter to every row of a product with the columns ``v``."""
    spreads = np.log2(_largest_magnitudes(v)) - np.log2(np.fmin.reduce(np.abs(v), axis=0))
    spread_bits = np.ceil(np.nanmax(spreads, initial=0))
    assert WEIGHTS.bits is not None
    pairs = zip(WEIGHTS.bits, ROUNDING_BITS, strict=True)
    single, double = (int(min(most, rounding + spread_bits)) for most, rounding in pairs)
    return Relevance((single, double))
