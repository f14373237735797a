"""The arithmetic of the reference for R rows of g heads and one block of n keys, in NumPy."""

from __future__ import annotations

import threading
from typing import NamedTuple

import numpy as np

from ....scoring.definitions import base_of
from ....scoring.ranges import Range
from ....scoring.scores.score import Score
from ....system.maps import allocate
from .rounding import ScoreRounding, key_hashes, score_sizes

MEASURE_TOKENS = 1024
"""Number of keys after which the running sum of values is measured."""

REPEAT_TOKENS = 4096
"""Number of consecutive keys among which equal ones are searched."""


class Scores(NamedTuple):
    """Scores (g, R, n), the sizes that bound their errors, and the visible pairs (broadcast), or None for all."""

    scores: np.ndarray
    sizes: np.ndarray
    visible: np.ndarray | None


class BlockSums(threading.local):
    """The steps whose time grows with the number of pairs. ``NumbaSums`` has the same steps as loops."""

    rows_at_once = 64

    def __init__(self) -> None:
        self._buffers: dict[str, np.ndarray] = {}

    def buffer(self, name: str, length: int, width: int) -> np.ndarray:
        """Return this thread's float64 buffer of that name."""
        if name not in self._buffers or len(self._buffers[name]) < length * width:
            self._buffers[name] = allocate(length * width, np.float64)
        return self._buffers[name][: length * width].reshape(length, width)

    def base(self, score: Score, queries: np.ndarray, keys: np.ndarray) -> np.ndarray:
        """Return the scaled products or the squared distances, (g, R, n)."""
        return base_of(score, queries, keys)

    def sizes(self, score: Score, queries: np.ndarray, keys: np.ndarray, base: np.ndarray) -> np.ndarray:
        """Return the sizes of what is rounded on the way to ``base``."""
        return score_sizes(score, queries, keys, base)

    def largest(self, scores: np.ndarray) -> np.ndarray:
        """Return the largest score of each row."""
        return scores.max(axis=2)

    def sums(self, pairs: Scores, shift: np.ndarray, values: np.ndarray) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Return the weights ``exp(score - shift)``, their sums, and those of values (n / MEASURE_TOKENS, g, R, Dv)."""
        weights = np.exp(np.subtract(pairs.scores, shift[..., None], order="C"))
        parts = [part.slice for part in Range(0, len(values)).split(MEASURE_TOKENS)]
        value_sums = np.stack([_weighted_sum(weights, values, pairs.visible, part) for part in parts])
        return weights, weights.sum(axis=2), value_sums

    def add_rounding(
        self, rounding: ScoreRounding, pairs: Scores, shift: np.ndarray, weights: np.ndarray, keys: np.ndarray,
        values: np.ndarray,
    ) -> None:  # fmt: skip
        """Add the keys to the empty ``rounding``."""
        rounding.add(pairs.scores, pairs.sizes, weights, keys, values)

    def hashes(self, keys: np.ndarray) -> np.ndarray:
        """Return ``key_hashes``."""
        return key_hashes(keys)

    def has_repeats(self, hashes: np.ndarray, first: np.ndarray) -> bool:
        """Whether a run of ``REPEAT_TOKENS`` hashes and the ``first`` ones, at most as many, hold a hash twice."""
        runs = Range(0, max(1, len(hashes))).split(REPEAT_TOKENS)
        return not all(np.diff(np.sort(np.concatenate([first, hashes[run.slice]]))).all() for run in runs)


def _weighted_sum(weights: np.ndarray, values: np.ndarray, visible: np.ndarray | None, part: slice) -> np.ndarray:
    """Return the sum over the visible keys of ``part``, (g, R, Dv), of weights (g, R, n) times values (n, Dv)."""
    if visible is None or np.isfinite(values[part]).all():
        return weights[..., part] @ values[part]
    # The weight 0 of a hidden key times its NaN or inf would be NaN: leave hidden keys out row by row.
    heads = zip(weights[..., part], np.broadcast_to(visible, weights.shape)[..., part], strict=True)
    return np.array([[row[keys] @ values[part][keys] for row, keys in zip(*head, strict=True)] for head in heads])
