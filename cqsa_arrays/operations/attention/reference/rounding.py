"""How far rounded scores move results: errors that no kernel of that precision can avoid.

This is a part of the float64 reference; docs/design/exactness.md derives the formulas.
"""

from __future__ import annotations

import numpy as np

from ...exact import finite, norms

# Number of standard deviations that the rounding error of a score may have.
DEVIATIONS = 4

SCORE_ERROR = {"float32": DEVIATIONS * 2.0**-24, "float64": 2 * DEVIATIONS * 2.0**-53}
"""Largest error of a score, relative to the numbers that are rounded. In float64 the reference rounds as well."""

# Number of partial sums at which the size of a sum of products is measured.
PARTIAL_SUMS = 4

# Root mean square error of rounding a number, in unit roundoffs.
ROUNDING = 0.41

# Number of groups of keys; equal keys are in the same group.
GROUPS = 16

# Relative error of a sum of squared distances computed as sum |v|^2 - 2 o . sum v + |o|^2.
_SQUARES = 1e-14

_ALL = slice(None)


class ScoreRounding:
    """Adds up, key by key, how far rounded scores move the results of g x R queries.

    A score that may be off by e changes its key's weight p by at most p exp(e) min(e, 1), and by at most 1. So a key
    without weight counts if its error could make its score the largest. Errors of different keys are independent. Those
    of equal keys are equal: if there are any (``repeats``), their values are added before they are squared.
    """

    def __init__(self, largest: np.ndarray, value_dim: int, arithmetic: str, *, repeats: bool) -> None:
        shape = largest.shape
        self.largest = largest[..., None]
        self.score_error = SCORE_ERROR[arithmetic]
        self.repeats = repeats
        # Values are divided by this unit before they are squared. The first values that are not all 0 set it.
        self._value_unit = 0.0
        self._running = np.zeros(shape)
        self._lse = np.zeros(shape)
        # For each row, the sums of w^2 v, w^2 and w^2 |v|^2, where w is first the possible change of a weight, then the
        # weight itself.
        self._sums = np.zeros((2, *shape, value_dim + 2))
        # If keys repeat, for each group and row, the sums of w v and w with a random sign, the same for equal keys.
        self._groups = np.zeros((GROUPS if repeats else 0, *shape, value_dim + 1))

    def merge(self, other: ScoreRounding, rows: np.ndarray, running: np.ndarray) -> None:
        """Add the keys of ``other``, which has some ``rows``. ``running`` (m, g, rows, Dv) are the sums so far."""
        self._running[:, rows] = np.maximum(self._running[:, rows], norms(finite(running)).max(axis=0))
        self.add_sums(other._lse, other._sums, other._groups, other._value_unit, rows)

    def add_sums(
        self, lse: np.ndarray, sums: np.ndarray, groups: np.ndarray, unit: float, rows: np.ndarray | slice = _ALL
    ) -> None:
        """Add sums like those of ``add``, of values that were divided by ``unit``. The unit is 0 if all values are."""
        if not self._value_unit:
            self._value_unit = unit
        ratio = unit / self._value_unit if unit else 1
        if ratio != 1:
            factors = np.array([*[ratio] * (sums.shape[-1] - 2), 1.0, ratio * ratio])
            sums = sums * factors
            groups = groups * factors[:-1]
        self._lse[:, rows] += lse
        self._sums[:, :, rows] += sums
        if self.repeats:
            self._groups[:, :, rows] += groups

    def add(
        self, scores: np.ndarray, sizes: np.ndarray, weights: np.ndarray, buckets: np.ndarray, values: np.ndarray
    ) -> None:
        """Add ``values`` (n, Dv), with their scores and exp(score - largest), (g, R, n).

        ``sizes`` are those of the numbers that were rounded on the way to the scores. If keys repeat, ``buckets`` has a
        random number below ``2 * GROUPS`` for each, the same for equal keys.
        """
        seen = scores > -np.inf
        # A bias of finfo(float64).min hides a key: an overflow here would make it count.
        sizes = np.minimum(sizes + np.abs(scores) + np.abs(self.largest), np.finfo(np.float64).max)
        error = np.where(seen, self.score_error * sizes, 0.0)
        # The largest weight that each key may get: to first order for a small error, else by the exponential, up to 1.
        max_weights = weights * (1 + error)
        if not error.max() < 0.5:  # also if it is NaN
            max_weights = np.where(error < 0.5, max_weights, np.exp(np.minimum(scores - self.largest + error, 0.0)))
        self._lse += (max_weights * error).sum(axis=2)
        values = finite(values)
        if not self._value_unit:
            self._value_unit = float(np.abs(values).max())
        values = values / (self._value_unit or 1.0)
        columns = np.column_stack([values, np.ones(len(values)), np.square(values).sum(axis=1)])
        changes = max_weights * np.minimum(error, 1.0)  # how far each weight may move
        squares = np.square(np.stack([changes, weights]))
        self._sums += (squares.reshape(-1, len(values)) @ columns).reshape(self._sums.shape)
        # With random signs, the squares of these sums are on average the sum of squares over distinct keys.
        # There are groups only if keys repeat. The lowest bit of a bucket is the sign, and the rest is the group.
        for number, sums in enumerate(self._groups):
            in_group = buckets // 2 == number
            signs = 1 - 2 * (buckets[in_group] % 2)
            sums += (changes[..., in_group] * signs) @ columns[in_group, :-1]

    def result(self, out: np.ndarray, lse: np.ndarray, weight_sum: np.ndarray) -> np.ndarray:
        """Return the fields of the ``Rounding`` of these results, (4, g, R)."""
        unit = self._value_unit or 1.0
        # The finite elements of a row are rounded as usual, whatever its other elements hold.
        is_finite = np.isfinite(lse) & np.isfinite(out).any(axis=2)
        out = finite(out)
        out_error, spread = (_distance(sums, out / unit) for sums in self._sums)
        if len(self._groups):
            groups = norms(self._groups[..., :-1] - self._groups[..., -1:] * (out / unit))
            out_error = np.maximum(out_error, norms(np.moveaxis(groups, 0, -1)))
        fields = np.array([unit * out_error, self._lse, unit * spread, self._running])
        return np.where(is_finite, fields / weight_sum, 0.0)


def _distance(sums: np.ndarray, out: np.ndarray) -> np.ndarray:
    """Return sqrt(sum_j w_j^2 |v_j - out|^2), rounded up, from the sums of w^2 v, w^2 and w^2 |v|^2.

    The squares of values that are close to each other cancel. The largest possible loss, 1e-7 of the values, is added,
    so that no distance is too small.
    """
    values, weights, squares = sums[..., :-2], sums[..., -2], sums[..., -1]
    sizes = squares + weights * np.square(out).sum(axis=2)
    return np.sqrt(np.maximum(sizes - 2 * (values * out).sum(axis=2), 0.0) + _SQUARES * sizes)
