"""Tells whether points are stored in an order that sorting would hardly improve, as the times of a series are."""

from __future__ import annotations

import numpy as np

from ...scoring.ranges import Range
from ..inputs.reading import Head, Resources, Side, read_block
from ..segments.token_segments import Segments

# Each trial finds the farthest of the STEP points that follow a point. It fails if more than MAX_NEARER points are
# nearer than that, or if its segment is too small to tell. One may fail, because it may cross the end of a segment.
TRIALS = 8
STEP = 48
MAX_NEARER = 4 * STEP
# Only one of this many points is measured.
STRIDE = 16


def is_series(side: Side, head: Head, factors: np.ndarray, resources: Resources) -> bool:
    """Whether all points are in the order of one coordinate, and any others hardly matter for their distances."""
    dim = len(factors)
    ascends = np.ones(dim, bool)
    descends = np.ones(dim, bool)
    for some in resources.slices(side.tokens, side.point_bytes):
        points = read_block(side.points, head, Range(max(0, some.start - 1), some.stop), side.dtype)
        ascends &= (points[1:] >= points[:-1]).all(axis=0)
        descends &= (points[1:] <= points[:-1]).all(axis=0)
        if not (ascends | descends).any() or not np.isfinite(points).all():
            return False
        resources.advance(0)
    return dim == 1 or is_in_spatial_order(side, head, None, factors, resources)


@np.errstate(all="ignore")
def is_in_spatial_order(
    side: Side, head: Head, segments: Segments | None, factors: np.ndarray, resources: Resources
) -> bool:
    """Whether points that follow each other are nearly the nearest, among those that would be sorted with them."""
    if side.tokens <= MAX_NEARER:
        return False
    places = [(2 * trial + 1) * (side.tokens - STEP) // (2 * TRIALS) for trial in range(TRIALS)]
    trials = np.stack([read_block(side.points, head, Range(place, place + STEP), side.dtype) for place in places])
    points = trials[:, :1]
    limits = np.square((trials - points) * factors).sum(axis=2).max(axis=1)

    ids = None if segments is None or segments.are_inverse else segments.of_tokens(side.axis, head[0])
    nearer = np.zeros(TRIALS, np.int64)
    counted = np.zeros(TRIALS, np.int64)
    for some in resources.slices(side.tokens, side.point_bytes, STRIDE):
        differences = (read_block(side.points, head, some, side.dtype)[::STRIDE] - points) * factors
        is_nearer = ~(np.square(differences).sum(axis=2) > limits[:, None])  # NaN counts
        is_counted = np.ones_like(is_nearer)
        if ids is not None:
            is_counted = ids[some.slice][::STRIDE] == ids.take(np.array(places))[:, None]
        nearer += STRIDE * (is_nearer & is_counted).sum(axis=1)
        counted += STRIDE * is_counted.sum(axis=1)
    has_failed = (nearer > MAX_NEARER) | (counted <= 2 * MAX_NEARER)
    return bool(has_failed.sum() <= 1)
