"""Find the elements of attention that infinite values decide, and the weights of these values.

An infinite value gives its infinity, but NaN if a kernel takes its weight for 0. So a check needs the smallest weight
among the infinite values of each element. All other NaN and infinities are the same in every kernel.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from ...exact import finite
from .block_sums import Scores


@dataclass(frozen=True, slots=True, eq=False)
class Infinities:
    """What the visible values that are not finite add to each element of some rows. Arrays are (..., R, Dv).

    ``sums`` are the unweighted sums of these values: an infinity, NaN, or 0 if there are none. ``log_weights`` is the
    logarithm of the smallest weight that rounded scores may give one of them, or inf if there are none.
    """

    sums: np.ndarray
    log_weights: np.ndarray

    @classmethod
    def none(cls, shape: tuple[int, ...]) -> Infinities:
        """Return the record for rows that see only finite values."""
        return cls(np.zeros(shape), np.full(shape, np.inf))

    @classmethod
    def of_block(cls, pairs: Scores, shift: np.ndarray, values: np.ndarray, score_error: float) -> Infinities:
        """Return the record for ``values`` (n, Dv), whose weights are exp(score - ``shift``)."""
        block = cls.none((*shift.shape, values.shape[1]))
        visible = np.broadcast_to(True if pairs.visible is None else pairs.visible, pairs.scores.shape)
        # Both the score and the largest score of its row may be off.
        errors = 2 * score_error * finite(pairs.sizes + np.abs(pairs.scores) + np.abs(shift[..., None]))
        log_weights = pairs.scores - shift[..., None] - errors
        is_special = ~np.isfinite(values)
        for column in np.flatnonzero(is_special.any(axis=0)):
            keys = is_special[:, column]
            block.sums[..., column] = np.where(visible[..., keys], values[keys, column], 0.0).sum(axis=-1)
            block.log_weights[..., column] = np.where(visible[..., keys], log_weights[..., keys], np.inf).min(axis=-1)
        return block

    def merge(self, other: Infinities, rows: tuple[int | slice | np.ndarray, ...]) -> None:
        """Add the keys of ``other``, which has only the ``rows`` that this index selects."""
        self.sums[rows] += other.sums
        self.log_weights[rows] = np.minimum(self.log_weights[rows], other.log_weights)

    def scaled(self, log_factors: np.ndarray) -> Infinities:
        """Return a record in which the weights of each row are multiplied by exp(``log_factors``), (..., R)."""
        return Infinities(self.sums, self.log_weights + log_factors[..., None])

    def may_be_nan(self, min_weight: float) -> np.ndarray:
        """Return the elements that are NaN if weights below ``min_weight`` count as 0, and otherwise infinite."""
        return np.isinf(self.sums) & (self.log_weights < np.log(min_weight))
