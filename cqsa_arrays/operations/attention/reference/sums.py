"""The sums of the reference: the weights ``exp(score - shift)`` of each row, and its weighted values."""

from __future__ import annotations

from itertools import pairwise
from typing import NamedTuple

import numpy as np

from ...exact import finite, norms
from ...summation import CompensatedSum, pairwise_product

MEASURE_TOKENS = 1024
"""Number of keys after which the running sum of values is measured."""

# NumPy's exponential is ten times as slow for lower exponents. Below the second one, its result is 0.
_MIN_FAST_EXPONENT = -700.0
_MIN_EXPONENT = -746.0
# So few keys do not repay a matrix product of their own.
_SHORT_PART_TOKENS = 64


class TileSums(NamedTuple):
    """What some keys add to R rows of g heads. Their weights are ``exp(score - shift)``; ``shift`` is (g, R).

    ``weights`` (g, R) are the sums of the weights. ``running`` (m, g, R, Dv) are those of the weighted values up to
    each of m places, the last of which is the end.
    """

    shift: np.ndarray
    weights: np.ndarray
    running: np.ndarray


def finite_shift(largest: np.ndarray) -> np.ndarray:
    """Return what to subtract from scores with this ``largest``: -inf minus -inf would be NaN."""
    return np.where(largest == -np.inf, 0.0, largest)


def exponentials(exponents: np.ndarray) -> np.ndarray:
    """Return ``exp(exponents)``."""
    if exponents.min() >= _MIN_FAST_EXPONENT:
        return np.exp(exponents)
    is_low = exponents < _MIN_FAST_EXPONENT
    weights = np.exp(exponents.clip(_MIN_FAST_EXPONENT, np.inf))
    weights *= ~is_low
    is_low &= exponents > _MIN_EXPONENT
    weights[is_low] = np.exp(exponents[is_low])
    return weights


def tile_sums(
    shift: np.ndarray, weights: np.ndarray, values: np.ndarray, places: np.ndarray, arithmetic: str,
    counted: np.ndarray | None = None,
) -> TileSums:  # fmt: skip
    """Return the sums of ``weights`` (g, R, n) and ``values`` (n, Dv), for the check of a kernel in ``arithmetic``.

    ``places`` (n,) are the ascending positions of the keys in their block. If values may be NaN or infinite,
    ``counted`` marks the pairs whose terms count.
    """
    matrix = weights.reshape(-1, len(values))
    marks = np.arange(0, places[-1] + 1, MEASURE_TOKENS)
    ends = sorted({*places.searchsorted(marks).tolist(), len(values)})  # of the parts that have keys
    if counted is not None:
        counted = np.broadcast_to(counted, weights.shape).reshape(matrix.shape)
    running = _sums_of_parts(matrix, values, ends, arithmetic, counted)
    running.cumsum(axis=0, out=running)
    return TileSums(shift, weights.sum(axis=2), running.reshape(len(running), *shift.shape, values.shape[1]))


def _sums_of_parts(
    weights: np.ndarray, values: np.ndarray, ends: list[int], arithmetic: str, counted: np.ndarray | None
) -> np.ndarray:
    """Return the products (m, rows, Dv) of ``weights`` (rows, n) and ``values`` between each two of m + 1 ``ends``."""
    sums = np.empty((len(ends) - 1, len(weights), values.shape[1]))
    if not sums.size:
        return sums
    if counted is None and len(sums) > 1 and max(stop - start for start, stop in pairwise(ends)) <= _SHORT_PART_TOKENS:
        return np.add.reduceat(weights.T[:, :, None] * values[:, None], ends[:-1], axis=0, out=sums)
    # A plain product adds its terms one by one, which is less exact than a float64 kernel.
    multiply = pairwise_product if arithmetic == "float64" else np.matmul
    for number, (start, stop) in enumerate(pairwise(ends)):
        part = slice(start, stop)
        if counted is None or np.isfinite(values[part]).all():
            sums[number] = multiply(weights[:, part], values[part])
        else:  # the weight 0 of a hidden key times its NaN or inf would be NaN
            for row, keys in enumerate(counted[:, part]):
                sums[number, row] = multiply(weights[row, part][keys], values[part][keys])
    return sums


class RowSums:
    """The sums of g x R rows over the keys so far. Their weights are ``exp(score - shift)``.

    ``peaks`` is the largest norm that the finite elements of the sum of weighted values have had.
    """

    def __init__(self, shape: tuple[int, ...], value_dim: int) -> None:
        self.shift = np.full(shape, -np.inf)
        self.peaks = np.zeros(shape)
        self._sums = CompensatedSum((*shape, value_dim + 1))  # of the weighted values, and then of the weights

    def add(self, rows: np.ndarray, tile: TileSums) -> tuple[np.ndarray, np.ndarray]:
        """Add a ``tile`` of these ``rows``, with the larger of both shifts.

        Return the factors by which this has multiplied the earlier weights, and those of the tile.
        """
        earlier_shift = self.shift[:, rows]
        shift = np.maximum(earlier_shift, tile.shift)
        earlier_factors, tile_factors = np.exp(np.array([earlier_shift, tile.shift]) - finite_shift(shift))
        index = np.s_[:, rows]
        self.shift[index] = shift
        if (earlier_factors != 1).any():
            self._sums.scale(index, earlier_factors[..., None])
        running = tile.running * tile_factors[..., None]
        terms = np.concatenate([running[-1], (tile.weights * tile_factors)[..., None]], axis=2)
        running += self._sums.at(index)[..., :-1]
        self._sums.add(index, terms)
        if running.size:
            self.peaks[:, rows] = np.maximum(self.peaks[:, rows] * earlier_factors, _largest_norms(running))
        return earlier_factors, tile_factors

    @property
    def weights(self) -> np.ndarray:
        """The sums of the weights, (g, R)."""
        return self._sums.at(np.s_[..., -1])

    @property
    def out(self) -> np.ndarray:
        """The output, (g, R, Dv). It is 0 in rows without weight."""
        weights = self.weights[..., None]
        return np.where(weights == 0, 0.0, self._sums.at(np.s_[..., :-1]) / weights)

    @property
    def lse(self) -> np.ndarray:
        """The log-sum-exp, (g, R)."""
        return self.shift + np.log(self.weights)


def _largest_norms(running: np.ndarray) -> np.ndarray:
    """Return the largest norm along the first axis of (m, g, R, Dv) sums, without their NaN and infinities."""
    squares = np.einsum("...d,...d->...", running, running).max(axis=0)
    if squares.min() > 1e-280 and squares.max() < np.inf:  # no square that counts has left the range
        return np.sqrt(squares)
    return norms(finite(running)).max(axis=0)
