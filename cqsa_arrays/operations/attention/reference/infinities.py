"""Find the elements of attention that infinite values decide, and the weights of these values.

An infinite value gives its infinity, but NaN if a kernel takes its weight for 0. So a check needs the smallest weight
among the infinite values of each element. A visible key whose score is -inf is "weightless". If its value is not
finite, the formula and the CPU give NaN, whereas a GPU hides the key. All other NaN and infinities are the same in
every kernel.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from ...exact import finite
from .steps import Scores


@dataclass(frozen=True, slots=True, eq=False)
class Infinities:
    """What the visible values that are not finite add to each element of some rows. Arrays are (..., R, Dv).

    ``sums`` are the unweighted sums of these values: an infinity, NaN, or 0 if there are none. ``log_weights`` is the
    logarithm of the smallest weight that rounded scores may give one of them, or inf if there are none. Both leave
    out weightless keys, whose sums are in ``weightless``.
    """

    sums: np.ndarray
    log_weights: np.ndarray
    weightless: np.ndarray

    @classmethod
    def none(cls, shape: tuple[int, ...]) -> Infinities:
        """Return the record for rows that see only finite values."""
        return cls(np.zeros(shape), np.full(shape, np.inf), np.zeros(shape))

    @classmethod
    def of_block(cls, pairs: Scores, shift: np.ndarray, values: np.ndarray, score_error: float) -> Infinities:
        """Return the record for ``values`` (n, Dv), whose weights are exp(score - ``shift``)."""
        block = cls.none((*shift.shape, values.shape[1]))
        visible = np.broadcast_to(True if pairs.visible is None else pairs.visible, pairs.scores.shape)
        is_weightless = visible & (pairs.scores == -np.inf)
        has_weight = visible & ~is_weightless
        # Both the score and the largest score of its row may be off.
        errors = 2 * score_error * finite(pairs.sizes + np.abs(pairs.scores) + np.abs(shift[..., None]))
        log_weights = pairs.scores - shift[..., None] - errors
        is_special = ~np.isfinite(values)
        for column in np.flatnonzero(is_special.any(axis=0)):
            keys = is_special[:, column]
            counted = has_weight[..., keys]
            block.sums[..., column] = np.where(counted, values[keys, column], 0.0).sum(axis=-1)
            block.log_weights[..., column] = np.where(counted, log_weights[..., keys], np.inf).min(axis=-1)
            block.weightless[..., column] = np.where(is_weightless[..., keys], values[keys, column], 0.0).sum(axis=-1)
        return block

    def merge(self, other: Infinities, rows: tuple[int | slice | np.ndarray, ...]) -> None:
        """Add the keys of ``other``, which has only the ``rows`` that this index selects."""
        self.sums[rows] += other.sums
        self.log_weights[rows] = np.minimum(self.log_weights[rows], other.log_weights)
        self.weightless[rows] += other.weightless

    def scaled(self, log_factors: np.ndarray) -> Infinities:
        """Return a record in which the weights of each row are multiplied by exp(``log_factors``), (..., R)."""
        return Infinities(self.sums, self.log_weights + log_factors[..., None], self.weightless)

    @np.errstate(invalid="ignore")  # inf - inf
    def with_weightless(self, elements: np.ndarray) -> Infinities:
        """Return a record that counts the weightless keys in these ``elements``, and hides them in the others."""
        added = np.where(elements, self.weightless, 0.0)
        log_weights = np.where(added == 0, self.log_weights, -np.inf)
        return Infinities(self.sums + added, log_weights, np.zeros(added.shape))

    def may_be_nan(self, min_weight: float) -> np.ndarray:
        """Return the elements that are NaN if weights below ``min_weight`` count as 0, and otherwise infinite."""
        return np.isinf(self.sums) & (self.log_weights < np.log(min_weight))
