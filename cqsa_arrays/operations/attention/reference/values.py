"""Add up the blocks of one head to the values of the reference, and test whether its rows are certainly determined.

docs/design/exactness.md derives the test.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np

from ...float_limits import FloatLimits
from .block_values import BlockValues, NeedsBounds
from .negligible import GAP
from .pairs import HeadPairs
from .rounding import SCORE_ERROR, UNDETERMINED, distance_from
from .sums import RowSums

# What is left out must be less than this share of a row's size.
_NEGLIGIBLE = {"float32": 1e-12, "float64": 1e-17}
# Above this, no square that counts has underflowed.
_MIN_SIZE = 1e-100
# The rest of the limit for undetermined rows is kept for the terms of second order.
_MAX_ERROR = 0.9 * UNDETERMINED


class HeadValues(NamedTuple):
    """The output (g, R, Dv), and the log-sum-exp, ``spread`` and ``running`` of ``Rounding``, (g, R).

    Rounding moves no score that has weight by more than the row's ``score_error``. ``typical_value`` is the root mean
    square of the elements of the values, by their weights.
    """

    out: np.ndarray
    lse: np.ndarray
    spread: np.ndarray
    running: np.ndarray
    score_error: np.ndarray
    typical_value: np.ndarray


class ValueSums:
    """The sums of ``pairs`` over the blocks so far, which have left out the keys below the ``cutoffs`` (g, R)."""

    def __init__(self, pairs: HeadPairs, cutoffs: np.ndarray) -> None:
        self.pairs = pairs
        self.cutoffs = cutoffs
        self._unit = SCORE_ERROR[pairs.arithmetic]
        self._sums = RowSums(cutoffs.shape, pairs.value_dim)
        # The rest is as in ``TileValues`` and ``BlockValues``.
        self._squares = np.zeros((*cutoffs.shape, pairs.value_dim + 2))
        self._moments = np.zeros(cutoffs.shape)
        self._score_sizes = np.zeros(cutoffs.shape)
        self._largest_square = 0.0
        self._may_repeat = False

    def add(self, block: BlockValues) -> None:
        """Add the next block."""
        self._may_repeat |= block.may_repeat
        self._largest_square = max(self._largest_square, block.largest_square)
        for tile in block.tiles:
            rows = tile.rows
            shifts = np.array([self._sums.shift[:, rows], tile.sums.shift])
            earlier, own = self._sums.add(rows, tile.sums)
            squares = self._squares[:, rows] * np.square(earlier)[..., None]
            self._squares[:, rows] = squares + tile.squares * np.square(own)[..., None]
            self._moments[:, rows] = self._moments[:, rows] * earlier + tile.moments * own
            # The errors of keys do not count if they cannot raise them into the gap.
            sizes = np.array([self._score_sizes[:, rows], tile.score_sizes])
            sizes[shifts + self._unit * sizes < shifts.max(axis=0) - GAP] = 0.0
            self._score_sizes[:, rows] = sizes.max(axis=0)

    def safer_cutoffs(self) -> np.ndarray | None:
        """Return cutoffs that follow from the scores found, if the keys that were left out may not be negligible."""
        cutoffs = self._sums.shift - GAP
        is_too_high = (self.cutoffs > cutoffs) & ~self._are_negligible(self.cutoffs)
        return np.fmin(self.cutoffs, cutoffs) if is_too_high.any() else None

    def _are_negligible(self, scores: np.ndarray) -> np.ndarray:
        """Return the rows that would not change if all their keys were there once more, with these ``scores``."""
        counts = self.pairs.seen.key_counts
        share = counts * np.exp(scores - self._sums.lse)
        limit = _NEGLIGIBLE[self.pairs.arithmetic]
        is_negligible = (share <= limit) & (share * math.sqrt(self._largest_square) <= limit * self._sizes())
        return is_negligible | (counts == 0) | (scores == -np.inf)

    def _spread(self) -> np.ndarray:
        return np.where(self._sums.weights == 0, 0.0, distance_from(self._squares, self._sums.out) / self._sums.weights)

    def _sizes(self) -> np.ndarray:
        """Return the norms that the rows would have without cancellation."""
        out = self._sums.out
        return np.maximum(np.sqrt(np.vecdot(out, out)), self._spread())

    def results(self, limits: FloatLimits) -> HeadValues:
        """Return the rows. Raises NeedsBounds unless a kernel with these ``limits`` certainly determines them all."""
        sums = self._sums
        counts = self.pairs.seen.key_counts
        lse = sums.lse
        sizes = self._sizes()
        largest = np.maximum(np.abs(lse), np.abs(lse - np.log(counts)))  # a limit on the magnitude of the largest score
        score_error = self._unit * (self._score_sizes + largest)
        value_norms = np.sqrt(self._moments / sums.weights)
        # Equal keys have equal errors. At worst, these add up to the mean distance of the values from the output.
        moved = score_error * (value_norms if self._may_repeat else sizes)
        is_certain = (score_error < _MAX_ERROR) & (moved <= _MAX_ERROR * sizes)
        is_certain &= self._are_negligible(np.maximum(self.cutoffs, sums.shift - GAP))
        if self._largest_square > 0:  # terms that underflow must be negligible, too
            is_certain &= sizes > np.maximum(_MIN_SIZE, counts * limits.term_step / _NEGLIGIBLE["float32"])
        is_empty = (sums.weights == 0) & self._are_negligible(self.cutoffs)
        is_missing = np.isnan(self.pairs.queries).any(axis=2) & np.isnan(lse)
        if not (is_certain | is_empty | is_missing).all():
            raise NeedsBounds
        typical_value = value_norms / math.sqrt(max(1, self.pairs.value_dim))
        fields = np.where(is_certain, [self._spread(), sums.peaks / sums.weights, score_error, typical_value], 0.0)
        return HeadValues(sums.out, lse, *fields)
