"""Finds intervals without the long stretches of keys that booleans or a bias of -inf hide."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from ...scoring.masking.base import ANY, Mask
from ...scoring.masking.intervals import Full
from ...scoring.masking.patterns import of_intervals

# At least this many consecutive hidden keys are *padding*.
MIN_PADDING_KEYS = 256
# At most this many stretches of padding between visible keys are cut out, the longest first.
MAX_CUTS = 3
# The memory of ``unpadded`` for each key.
KEY_BYTES = 32


class Unpadded(NamedTuple):
    """The ``intervals`` that hold all visible keys of a head.

    Within an interval, any ``span`` consecutive keys include as many visible keys as a row needs. The weights of the
    visible keys lie from ``lightest`` to ``heaviest``.
    """

    intervals: Mask
    span: int
    lightest: float
    heaviest: float


def unpadded(weights: np.ndarray | None, rank: int) -> Unpadded:
    """Cut the padding out of the keys of a head. A weight of -inf hides its key; a row needs ``rank`` visible keys.

    ``weights`` has the bias of each key. None means that all keys are visible, with bias 0.
    """
    if weights is None:
        return Unpadded(Full(), rank, 0.0, 0.0)
    is_visible = weights != -np.inf
    visible = np.flatnonzero(is_visible)
    steps = np.diff(visible)  # a long step jumps over padding
    long_steps = np.flatnonzero(steps > MIN_PADDING_KEYS)
    longest_steps = long_steps[np.argsort(-steps[long_steps], kind="stable")[:MAX_CUTS]]
    cuts = np.sort(longest_steps) + 1
    del steps  # to save memory
    stretches = [stretch for stretch in np.split(visible, cuts) if len(stretch)]
    low = np.array([stretch[0] for stretch in stretches], np.int64)
    high = np.array([stretch[-1] + 1 for stretch in stretches], np.int64)
    intervals: Mask = Full()
    if (high - low).sum() < len(weights):
        # All rows, from row 0 on, see the same intervals.
        intervals = of_intervals(np.zeros(1, np.int64), np.array([len(stretches)]), low, high, (ANY, ANY))
    span = max((_span(stretch, rank) for stretch in stretches), default=rank)
    if not stretches:  # all keys are hidden
        return Unpadded(intervals, span, 0.0, 0.0)
    lightest = float(weights.min(where=is_visible, initial=np.inf))
    return Unpadded(intervals, span, lightest, float(weights.max()))


def _span(visible: np.ndarray, rank: int) -> int:
    """Return how many consecutive keys always include ``rank`` of the ``visible`` ones, or all of them if fewer."""
    if len(visible) <= rank:
        return int(visible[-1] - visible[0]) + 1
    return int((visible[rank:] - visible[:-rank]).max())
