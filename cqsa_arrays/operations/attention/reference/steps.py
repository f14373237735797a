"""The steps of the reference that loops may replace, in NumPy. They take R rows of g heads and a block of n keys."""

from __future__ import annotations

import math
import threading
from functools import cache
from typing import NamedTuple

import numpy as np

from ....scoring.definitions import base_of
from ....scoring.ranges import Range
from ....scoring.scores.score import DotProduct, Score
from ....system.arithmetic import ceil_div
from ....system.maps import allocate
from ...exact import finite
from ...float_limits import ScoreOverflows, largest_magnitude
from .rounding import PARTIAL_SUMS, ROUNDING, ScoreRounding, directions_and_peaks

REPEAT_TOKENS = 4096
"""Number of consecutive keys among which equal ones are searched."""

COMPILED_ROWS = 32
"""Number of rows that the compiled loops of a long check take at once. They share the transposed keys and values."""

# What is rounded on the way to a distance, beside its square: a difference, a factor, and their product.
ROUNDED_OF_DISTANCE = 4.0

HASH_MULTIPLIER = 0x9E3779B97F4A7C15


class Scores(NamedTuple):
    """Scores (g, R, n), the sizes that bound their errors, and the visible pairs (broadcast), or None for all.

    ``overflows`` is None unless a score may overflow in a kernel.
    """

    scores: np.ndarray
    sizes: np.ndarray
    visible: np.ndarray | None
    overflows: ScoreOverflows | None = None

    def hidden(self) -> Scores:
        """Return these with the score -inf for the pairs that are not visible."""
        if self.visible is None:
            return self
        return self._replace(scores=np.where(self.visible, self.scores, -np.inf))


class Steps(threading.local):
    """Products, distances and the terms of the error bounds. In long checks, subclasses use compiled loops."""

    rows_at_once = 64
    is_compiled = False

    def __init__(self) -> None:
        self._buffers: dict[str, np.ndarray] = {}

    def buffer(self, name: str, length: int, width: int) -> np.ndarray:
        """Return this thread's float64 buffer of that name."""
        if name not in self._buffers or len(self._buffers[name]) < length * width:
            self._buffers[name] = allocate(length * width, np.float64)
        return self._buffers[name][: length * width].reshape(length, width)

    def base(self, score: Score, queries: np.ndarray, keys: np.ndarray) -> np.ndarray:
        """Return the scaled products or the squared distances, (g, R, n)."""
        rows = queries.reshape(-1, keys.shape[1])  # one product for all heads
        return base_of(score, rows, keys).reshape(*queries.shape[:2], len(keys))

    def sizes(self, score: Score, queries: np.ndarray, keys: np.ndarray, base: np.ndarray) -> np.ndarray:
        """Return the size of the numbers that are rounded on the way to ``base``, (g, R, n).

        For a dot product, these are its D terms and the running sum after each term. The running sum is measured after
        each quarter of the terms.
        """
        if not isinstance(score, DotProduct):
            factor = 1.5 if getattr(score, "kind", "") == "laplacian" else 1  # the root halves it
            return ROUNDED_OF_DISTANCE * factor * np.abs(finite(base))
        # Each vector has its own unit, so that squares stay in range, also beside an outlier.
        rows, row_units = directions_and_peaks(score.scale * queries.reshape(-1, keys.shape[1]))
        keys, key_units = directions_and_peaks(keys)
        dim = keys.shape[1]
        partial = np.zeros((len(rows), len(keys)))
        squares = np.zeros(partial.shape)
        terms = np.empty(partial.shape)
        stop = 0
        for part in range(PARTIAL_SUMS):
            first, stop = stop, stop + ceil_div(dim - part, PARTIAL_SUMS)
            partial += np.matmul(rows[:, first:stop], keys[:, first:stop].T, out=terms)
            squares += np.square(partial, out=terms)
        sizes = np.sqrt(squares, out=squares)
        sizes *= ROUNDING * math.sqrt(dim / PARTIAL_SUMS)
        np.matmul(np.square(rows), np.square(keys, out=keys).T, out=terms)
        sizes += np.sqrt(terms, out=terms)
        sizes *= row_units[:, None]
        sizes *= key_units
        return sizes.reshape(base.shape)

    def add_rounding(
        self, rounding: ScoreRounding, pairs: Scores, weights: np.ndarray, buckets: np.ndarray, values: np.ndarray,
        largest_value: float,
    ) -> None:  # fmt: skip
        """Add the keys to the empty ``rounding``. ``largest_value`` is ``abs(values).max()``, which may be NaN."""
        rounding.add(pairs.scores, pairs.sizes, weights, buckets, values)

    def largest(self, array: np.ndarray) -> float:
        """Return ``abs(array).max()``, which may be NaN."""
        return largest_magnitude(array)

    def hashes(self, keys: np.ndarray) -> np.ndarray:
        """Return a 64-bit hash of each of (n, D) keys, the same for equal keys."""
        bits = np.ascontiguousarray(keys + 0.0).view(np.uint64)  # + 0.0 turns -0 into 0
        bits ^= bits >> np.uint64(32)  # the lower half of a widened float16 is 0
        mixed = bits @ hash_factors(keys.shape[1])
        return (mixed ^ (mixed >> np.uint64(32))) * np.uint64(HASH_MULTIPLIER)

    def has_repeats(self, hashes: np.ndarray, first: np.ndarray) -> bool:
        """Do what ``has_equal_hashes`` does."""
        return has_equal_hashes(hashes, first)


def has_equal_hashes(hashes: np.ndarray, first: np.ndarray) -> bool:
    """Whether any run of ``REPEAT_TOKENS`` hashes, together with ``first``, holds a hash twice.

    ``first`` has at most ``REPEAT_TOKENS`` hashes.
    """
    for run in Range(0, max(1, len(hashes))).split(REPEAT_TOKENS):
        ascending = np.sort(np.concatenate([first, hashes[run.slice]]))
        if (ascending[1:] == ascending[:-1]).any():
            return True
    return False


@cache
def hash_factors(dim: int) -> np.ndarray:
    """Return an odd random number for each coordinate."""
    return np.random.default_rng(0).integers(0, 1 << 63, dim, dtype=np.uint64) * np.uint64(2) + np.uint64(1)
