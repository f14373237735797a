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

UNDETERMINED = 1e-2
"""Largest relative change by rounded scores at which a row is still determined."""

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
        self.arithmetic = arithmetic
        self.repeats = repeats
        # Each row divides its values by a unit before it squares them, so that its largest terms stay in range.
        # The unit is 0 while all its terms are.
        self._units = np.zeros(shape)
        self._lse = np.zeros(shape)
        # For each row, the sums of w^2 v, w^2 and w^2 |v|^2, where w is first the possible change of a weight, then the
        # weight itself.
        self._sums = np.zeros((2, *shape, value_dim + 2))
        # If keys repeat, for each group and row, the sums of w v and w with a random sign, the same for equal keys.
        self._groups = np.zeros((GROUPS if repeats else 0, *shape, value_dim + 1))

    def merge(self, other: ScoreRounding, rows: np.ndarray) -> None:
        """Add the keys of ``other``, which has some ``rows``."""
        self.add_sums(other._lse, other._sums, other._groups, other._units, rows)

    def add_sums(
        self, lse: np.ndarray, sums: np.ndarray, groups: np.ndarray, units: np.ndarray, rows: np.ndarray | slice = _ALL
    ) -> None:
        """Add sums like those of ``add``, of values that each row has divided by one of the ``units``."""
        own_units = self._units[:, rows]
        if not own_units.any():  # there is nothing to convert
            self._units[:, rows] = units
        elif not np.array_equal(own_units, units):
            common = np.maximum(own_units, units)
            own_factors = self._factors(own_units, common)
            self._sums[:, :, rows] *= own_factors
            self._groups[:, :, rows] *= own_factors[..., :-1]
            factors = self._factors(units, common)
            sums = sums * factors
            groups = groups * factors[..., :-1]
            self._units[:, rows] = common
        self._lse[:, rows] += lse
        self._sums[:, :, rows] += sums
        if self.repeats:
            self._groups[:, :, rows] += groups

    def _factors(self, units: np.ndarray, new_units: np.ndarray) -> np.ndarray:
        """Return what converts the sums of each row from its unit to a new one, (g, R, Dv + 2)."""
        ratios = np.divide(units, new_units, out=np.ones(units.shape), where=new_units > 0)
        factors = np.repeat(ratios[..., None], self._sums.shape[-1], axis=-1)
        factors[..., -2] = 1.0
        factors[..., -1] *= ratios
        return factors

    def add(
        self, scores: np.ndarray, sizes: np.ndarray, weights: np.ndarray, buckets: np.ndarray, values: np.ndarray
    ) -> None:
        """Add ``values`` (n, Dv), with their scores and exp(score - largest), (g, R, n).

        ``sizes`` are those of the numbers that were rounded on the way to the scores. If keys repeat, ``buckets`` has a
        random number below ``2 * GROUPS`` for each, the same for equal keys.
        """
        # This is most of the work of a short check, so it reuses its arrays.
        error = np.abs(scores)
        error += sizes
        error += np.abs(self.largest)
        # A bias of finfo(float64).min hides a key: an overflow here would make it count.
        np.minimum(error, np.finfo(np.float64).max, out=error)
        error *= self.score_error
        error[~(scores > -np.inf)] = 0.0
        # The largest weight that each key may get: to first order for a small error, else by the exponential, up to 1.
        max_weights = 1 + error
        max_weights *= weights
        are_small = error.max() < 0.5  # not if it is NaN
        if not are_small:
            max_weights = np.where(error < 0.5, max_weights, np.exp(np.minimum(scores - self.largest + error, 0.0)))
        lse = np.vecdot(max_weights, error)
        changes = max_weights  # how far each weight may move
        changes *= error if are_small else np.minimum(error, 1.0)
        # A value is its direction times its largest element. That element and the row's unit go into the terms.
        directions, peaks = directions_and_peaks(finite(values))
        squared_norms = np.vecdot(directions, directions)
        change_terms = np.multiply(changes, peaks, out=error)
        weight_terms = weights * peaks
        units = np.maximum(change_terms.max(axis=2), weight_terms.max(axis=2))
        sums = np.empty(self._sums.shape)
        products = np.empty(weights.shape)
        for total, factors, terms in zip(sums, (changes, weights), (change_terms, weight_terms), strict=True):
            terms /= np.where(units > 0, units, 1.0)[..., None]
            total[..., :-2] = np.multiply(factors, terms, out=products) @ directions
            total[..., -2] = np.vecdot(factors, factors)
            total[..., -1] = np.square(terms, out=products) @ squared_norms
        # With random signs, the squares of these sums are on average the sum of squares over distinct keys.
        # There are groups only if keys repeat. The lowest bit of a bucket is the sign, and the rest is the group.
        groups = np.empty(self._groups.shape)
        for number, group in enumerate(groups):
            in_group = buckets // 2 == number
            signs = 1 - 2 * (buckets[in_group] % 2)
            group[..., :-1] = (change_terms[..., in_group] * signs) @ directions[in_group]
            group[..., -1] = changes[..., in_group] @ signs
        self.add_sums(lse, sums, groups, units)

    def result(self, out: np.ndarray, lse: np.ndarray, weight_sum: np.ndarray, peaks: np.ndarray) -> np.ndarray:
        """Return the fields of the ``Rounding`` of these results, (4, g, R). ``peaks`` are those of ``RowSums``."""
        units = np.where(self._units > 0, self._units, 1.0)
        # The finite elements of a row are rounded as usual, whatever its other elements hold.
        is_finite = np.isfinite(lse) & np.isfinite(out).any(axis=2)
        out = finite(out) / units[..., None]
        out_error, spread = (distance_from(sums, out) for sums in self._sums)
        if len(self._groups):
            groups = norms(self._groups[..., :-1] - self._groups[..., -1:] * out)
            out_error = np.maximum(out_error, norms(np.moveaxis(groups, 0, -1)))
        units = units / weight_sum
        fields = np.array([units * out_error, self._lse / weight_sum, units * spread, peaks / weight_sum])
        return np.where(is_finite, fields, 0.0)


def directions_and_peaks(vectors: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return ``vectors`` (..., D), each divided by its largest finite magnitude, and these magnitudes."""
    directions = np.abs(vectors)
    peaks = directions.max(axis=-1)
    if not np.isfinite(peaks).all():
        peaks = finite(directions).max(axis=-1)
    np.divide(vectors, np.where(peaks > 0, peaks, 1.0)[..., None], out=directions)
    return directions, peaks


def distance_from(sums: np.ndarray, out: np.ndarray) -> np.ndarray:
    """Return sqrt(sum_j w_j^2 |v_j - out|^2), rounded up, from the sums of w^2 v, w^2 and w^2 |v|^2.

    The squares of values that are close to each other cancel. The largest possible loss, 1e-7 of the values, is added,
    so that no distance is too small.
    """
    values, weights, squares = sums[..., :-2], sums[..., -2], sums[..., -1]
    sizes = squares + weights * np.square(out).sum(axis=2)
    return np.sqrt(np.maximum(sizes - 2 * (values * out).sum(axis=2), 0.0) + _SQUARES * sizes)
