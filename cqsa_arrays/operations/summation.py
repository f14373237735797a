"""Long sums for the float64 references, whose error does not grow with the number of terms.

Equal terms round alike, so a plain running sum of n of them drifts by up to n roundings. That is more than a correct
float64 kernel loses, and ``verify`` would blame the kernel.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from ..system.arithmetic import round_up

# A matrix product adds at most this many terms in a row.
RUN_TERMS = 16
# The products of several runs are computed in one call, up to this many elements.
_MAX_BATCH_ELEMENTS = 1 << 16


def row_sums(terms: np.ndarray) -> np.ndarray:
    """Return ``terms.sum(axis=1)``. NumPy adds in pairs only along a contiguous axis."""
    return np.ascontiguousarray(terms).sum(axis=1)


def pairwise_product(left: np.ndarray, right: np.ndarray) -> np.ndarray:
    """Return ``left @ right``, (..., n) by (n, width), as a tree of sums over short runs of the n terms."""
    count = len(right)
    if count <= RUN_TERMS:
        return left @ right
    runs, rest = divmod(count, RUN_TERMS)
    if not rest and left.size // RUN_TERMS * right.shape[1] <= _MAX_BATCH_ELEMENTS:
        by_run = left.reshape(left.size // count, runs, RUN_TERMS).swapaxes(0, 1)
        products = by_run @ right.reshape(runs, RUN_TERMS, right.shape[1])
        while runs > 1:
            pairs = runs // 2
            runs -= pairs
            products[:pairs] += products[runs : runs + pairs]
        return products[0].reshape(*left.shape[:-1], right.shape[1])
    half = round_up(count // 2, RUN_TERMS)
    product = pairwise_product(left[..., :half], right[:half])
    product += pairwise_product(left[..., half:], right[half:])
    return product


class CompensatedSum:
    """An array of running sums that also keep what each addition has rounded off (Knuth's two-sum).

    >>> sums = CompensatedSum((1,))
    >>> for _ in range(1000):
    ...     sums.add(..., 0.1)
    >>> sums.values
    array([100.])
    """

    def __init__(self, shape: tuple[int, ...]) -> None:
        self._rounded = np.zeros(shape)
        self._lost = np.zeros(shape)

    @np.errstate(all="ignore")
    def add(self, index: Any, terms: Any) -> None:
        """Add ``terms`` to the sums at ``index``."""
        before = self._rounded[index]
        after = before + terms
        added = after - before
        lost = (before - (after - added)) + (terms - added)
        self._lost[index] += np.where(np.isfinite(lost), lost, 0.0)  # NaN and infinities lose nothing
        self._rounded[index] = after

    def scale(self, index: Any, factors: Any) -> None:
        """Multiply the sums at ``index`` by ``factors``."""
        self._rounded[index] *= factors
        self._lost[index] *= factors

    def at(self, index: Any) -> np.ndarray:
        """Return the sums at ``index``, in a new array."""
        return self._rounded[index] + self._lost[index]

    @property
    def values(self) -> np.ndarray:
        """The sums, in a new array."""
        return self.at(...)


class CompensatedLogSum:
    """Like ``CompensatedSum``, for sums and terms that are logarithms. Only finite ``values`` are meaningful."""

    def __init__(self, shape: tuple[int, ...]) -> None:
        self._largest = np.full(shape, np.finfo(np.float64).min)
        self._sums = CompensatedSum(shape)  # of exp(term - largest)

    @np.errstate(all="ignore")
    def add(self, index: Any, terms: np.ndarray) -> None:
        """Add ``terms`` to the sums at ``index``."""
        largest = np.maximum(self._largest[index], terms)
        self._sums.scale(index, np.exp(self._largest[index] - largest))
        self._sums.add(index, np.exp(terms - largest))
        self._largest[index] = largest

    @property
    @np.errstate(all="ignore")
    def values(self) -> np.ndarray:
        """The logarithms of the sums, in a new array."""
        return self._largest + np.log(self._sums.values)
