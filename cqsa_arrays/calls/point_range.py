"""Find out from a sample whether the squared distances of points leave the range of float32.

A formula would get infinity for a distant key, or 0 for a near one, and could give it the weight 0 without a trace.
"""

from __future__ import annotations

import math

import numpy as np

from ..planner.protocols import Scored
from ..planner.reduction import Reduction
from ..scoring.expressions.enclosure import Enclosure, enclose
from ..scoring.expressions.formula import SQUARE
from ..scoring.expressions.tree import variables_of
from ..scoring.scores.score import Distance, Score
from ..storage import HostSource, TokenSource, unconverted
from ..storage.integrity.content import few_blocks
from ..storage.sources.inputs import Inputs

# The squares of distances outside this range overflow in float32, or are subnormal.
MIN_DISTANCE = 2.0**-63
MAX_DISTANCE = 2.0**64
# Neighbours may be this much closer than the size of their coordinates.
NEAR_MARGIN = 2.0**12
# Points may have either sign, and a sample misses the outermost.
FAR_MARGIN = 8.0
# Up to this size, a look at all elements of an input is quicker than its sample.
MAX_SCANNED_ELEMENTS = 1 << 16


def reads_squared_distances(reduction: Reduction, score: Score) -> bool:
    """Whether the size of the points decides the arithmetic here. A reduction that ranks keys has a rule of its own."""
    return type(score) is Distance and score.formula is not None and not Scored.of(reduction).ranks_keys


def distances_leave_float32(inputs: Inputs, score: Score, *, is_masked: bool, has_margin: bool = True) -> bool:
    """Whether q and k may have squared distances that float32 cannot hold. Without a margin, it is nearly certain.

    Distant points do not count if the ``score`` gives them no weight anyway.
    """
    dtypes = inputs.q.dtype, inputs.k.dtype
    are_halves = all(dtype == np.float16 for dtype in dtypes)
    if are_halves or not all(np.can_cast(dtype, np.float32) for dtype in dtypes):
        return False
    samples = _sample(inputs.q), _sample(inputs.k)
    dim = inputs.q.shape[3]
    if are_moderate(*samples, dim):
        return False
    largest = max(_largest_of_data(sample, is_masked) for sample in samples)
    if largest == 0 or (largest > 1 and _hides_distant_keys(score)):
        return False
    return not (_is_moderate(largest, dim) if has_margin else MIN_DISTANCE <= largest < MAX_DISTANCE)


def are_moderate(q: np.ndarray, k: np.ndarray, dim: int) -> bool:
    """Whether these are small arrays whose largest coordinate is moderate. This is quicker than their samples."""
    if not (0 < q.size <= MAX_SCANNED_ELEMENTS and 0 < k.size <= MAX_SCANNED_ELEMENTS):
        return False
    of_q = _largest(q)
    of_k = of_q if k is q else _largest(k)
    return not math.isnan(of_q + of_k) and _is_moderate(max(of_q, of_k), dim)


def _is_moderate(size: float, dim: int) -> bool:
    return MIN_DISTANCE * NEAR_MARGIN <= size < MAX_DISTANCE / (FAR_MARGIN * math.sqrt(dim))


def _largest(array: np.ndarray) -> float:
    sizes = abs(array)
    return sizes.item(sizes.argmax())  # this finds NaN too, in a fifth of the time of ``max``


def _hides_distant_keys(score: Score) -> bool:
    """Whether the formula is certainly -inf wherever a squared distance overflows, as that of a compact kernel is."""
    if variables_of(score.node) != {SQUARE}:
        return False
    bounds = enclose(score.node, {SQUARE: Enclosure(MAX_DISTANCE**2 / 2, math.inf)}, "float64")
    return bool(bounds.high == -math.inf and not bounds.may_be_nan)


def _largest_of_data(sample: np.ndarray, is_masked: bool) -> float:
    """Return the largest finite magnitude. Under a mask, several points that consist of it are taken for padding."""
    sizes = np.where(np.isfinite(sample), np.abs(sample), 0)
    largest = float(sizes.max(initial=0))
    if is_masked and np.count_nonzero((sizes == largest).all(axis=-1)) > 1:
        return float(sizes.max(initial=0, where=sizes < largest))
    return largest


def _sample(source: TokenSource) -> np.ndarray:
    """Return points of ``source`` in float32, with their coordinates along the last axis."""
    size = math.prod(source.shape)
    if size == 0:
        return np.empty((0, source.shape[3]), np.float32)
    stored = unconverted(source)
    if type(stored) is HostSource and size <= MAX_SCANNED_ELEMENTS:
        return stored.array.astype(np.float32, copy=False)
    return np.concatenate(list(few_blocks(source, np.dtype(np.float32))))
