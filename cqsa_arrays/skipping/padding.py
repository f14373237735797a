"""Turns the keys that booleans or a bias of -inf hide into intervals, for windows."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from ..scoring.masking.base import ANY, Mask
from ..scoring.masking.intervals import Full
from ..scoring.masking.patterns import of_intervals

# A run of at least this many hidden keys is padding, and up to so many such runs are cut out between visible keys.
MIN_PADDING_KEYS = 256
MAX_CUTS = 3
# The memory of ``unpadded`` for each key.
KEY_BYTES = 32


class Unpadded(NamedTuple):
    """The ``intervals`` that hold all visible keys of a head.

    Within an interval, any ``span`` consecutive keys have as many visible ones as a row needs. Their weights lie from
    ``lightest`` to ``heaviest``.
    """

    intervals: Mask
    span: int
    lightest: float
    heaviest: float


def unpadded(weights: np.ndarray | None, rank: int) -> Unpadded:
    """Return the visible keys, whose ``weights`` are not -inf, for rows that need ``rank`` of them."""
    if weights is None:
        return Unpadded(Full(), rank, 0.0, 0.0)
    is_visible = weights != -np.inf
    visible = np.flatnonzero(is_visible)
    steps = np.diff(visible)
    long_steps = np.flatnonzero(steps > MIN_PADDING_KEYS)
    cuts = np.sort(long_steps[np.argsort(-steps[long_steps], kind="stable")[:MAX_CUTS]]) + 1
    del steps
    parts = [part for part in np.split(visible, cuts) if len(part)]
    low = np.array([part[0] for part in parts], np.int64)
    high = np.array([part[-1] + 1 for part in parts], np.int64)
    intervals: Mask = Full()
    if (high - low).sum() < len(weights):
        intervals = of_intervals(np.zeros(1, np.int64), np.array([len(parts)]), low, high, (ANY, ANY))
    span = max((_span(part, rank) for part in parts), default=rank)
    if not parts:
        return Unpadded(intervals, span, 0.0, 0.0)
    return Unpadded(intervals, span, float(weights.min(where=is_visible, initial=np.inf)), float(weights.max()))


def _span(visible: np.ndarray, rank: int) -> int:
    if len(visible) <= rank:
        return int(visible[-1] - visible[0]) + 1
    return int((visible[rank:] - visible[:-rank]).max())
