"""The block statistics of R queries and n keys, as plain loops in float64.

    score[i, j]  = queries[i] . keys[j]
    m[i]         = max_j score[i, j]
    weight[i, j] = exp(score[i, j] - m[i])
    l[i]         = sum_j weight[i, j]
    acc[i]       = sum_j weight[i, j] * values[j]

Arrays are C-contiguous, and no row depends on another. The loops release the GIL, so callers share rows or keys among
threads. With ``NUMBA_DISABLE_JIT=1`` they run as Python. NumPy finds m, as fast as a loop would.
"""

from __future__ import annotations

import math
from decimal import Decimal

import numpy as np
from numba import njit

from ...system.compiled import cached_on_disk, compile_by_calling

# Keys that stay in the cache while all rows pass. Their terms are summed from zero, which limits rounding errors.
SPAN = 256
# Vectors of this length fill the processor's vector instructions. Shorter ones are computed along the keys.
LONG_DIM = 32
# The squares of this many coordinates are summed from zero: the rounding error of a longer sum would grow.
SEGMENT_DIM = 1024
# The compiler may fuse a product with a sum, or also reorder a sum. It must keep NaN and infinities.
FUSED = {"contract"}
REORDERED = {"contract", "reassoc"}
# log(2) in two parts; multiples of the first are exact.
LOG2_HIGH = round(math.log(2) * 2**32) / 2**32
LOG2_LOW = float(Decimal(2).ln() - Decimal(LOG2_HIGH))
HALVES = np.array([0.5**n for n in range(1100)])
TAYLOR = np.array([1 / math.factorial(n) for n in range(14)])


@cached_on_disk
@njit(nogil=True, fastmath=FUSED)
def products(queries: np.ndarray, keys: np.ndarray, out: np.ndarray) -> None:
    """Write the dot products of ``queries`` (R, D) and ``keys`` (n, D) to ``out`` (R, n)."""
    if keys.shape[1] >= LONG_DIM:
        for j in range(len(keys)):
            for i in range(len(queries)):
                out[i, j] = dot(queries[i], keys[j])
        return
    for start in range(0, len(keys), SPAN):
        span = transposed(keys[start : start + SPAN])
        for i in range(len(queries)):
            row = out[i, start : start + SPAN]
            row[:] = 0.0
            for d in range(len(span)):
                query = queries[i, d]
                for j in range(len(row)):
                    row[j] += query * span[d, j]


@cached_on_disk
@njit(nogil=True, fastmath=FUSED)
def squared_distances(queries: np.ndarray, keys: np.ndarray, factors: np.ndarray, out: np.ndarray) -> None:
    """Write the squared distances to ``out`` (R, n). The differences of coordinates are multiplied by ``factors``."""
    if keys.shape[1] > SEGMENT_DIM:  # long vectors: sum each segment of coordinates from zero
        out[:] = 0.0
        for first in range(0, keys.shape[1], SEGMENT_DIM):
            part = slice(first, first + SEGMENT_DIM)
            for j in range(len(keys)):
                for i in range(len(queries)):
                    out[i, j] += squared_distance(queries[i, part], keys[j, part], factors[part])
        return
    # A span of keys is transposed to (D, keys), so that the innermost loop runs along the keys and is vectorised.
    for start in range(0, len(keys), SPAN):
        span = transposed(keys[start : start + SPAN])
        for i in range(len(queries)):
            row = out[i, start : start + SPAN]
            row[:] = 0.0
            for d in range(len(span)):
                query = queries[i, d]
                factor = factors[d]
                for j in range(len(row)):
                    difference = (query - span[d, j]) * factor
                    row[j] += difference * difference


@njit(nogil=True)
def transposed(keys: np.ndarray) -> np.ndarray:
    """Return keys or values as (D, n). The compiler turns loops along a row into vector instructions."""
    out = np.empty((keys.shape[1], len(keys)))
    for d in range(len(out)):
        for j in range(len(keys)):
            out[d, j] = keys[j, d]
    return out


@cached_on_disk
@njit(nogil=True)
def exponentials(scores: np.ndarray, m: np.ndarray, weights: np.ndarray, l: np.ndarray) -> None:  # noqa: E741
    """Write ``exp(score - m)`` to ``weights`` (R, n), and add them to ``l`` (R,)."""
    for i in range(len(scores)):
        row = weights[i]
        base = m[i]
        for j in range(len(row)):
            row[j] = exp(scores[i, j] - base)
        for start in range(0, len(row), SPAN):
            l[i] += total_of(row[start : start + SPAN])


@cached_on_disk
@njit(nogil=True)
def weighted_sums(weights: np.ndarray, visible: np.ndarray, values: np.ndarray, acc: np.ndarray) -> None:
    """Write the sums of the weighted ``values`` (n, Dv) to ``acc`` (spans, R, Dv), each of ``SPAN`` keys."""
    for number, start in enumerate(range(0, len(values), SPAN)):
        span = transposed(values[start : start + SPAN])
        for i in range(len(weights)):
            row = weights[i, start : start + SPAN]
            for d in range(len(span)):
                total = dot(row, span[d])
                if math.isnan(total):  # perhaps from a hidden key: its weight is 0, but its value may be NaN
                    column = np.empty(len(row))
                    for j in range(len(row)):
                        column[j] = span[d, j] if visible[i, start + j] else 0.0
                    total = dot(row, column)
                acc[number, i, d] = total


@njit(nogil=True, fastmath=FUSED)
def exp(x: float) -> float:
    """Return ``math.exp(x)`` for x <= 0, as 2^-n exp(x + n log 2). Calling it would take a third of the time."""
    n = int(0.5 - x * (1 / LOG2_HIGH)) if x > -750 else 0
    rest = x + n * LOG2_HIGH + n * LOG2_LOW
    series = 0.0
    for power in range(13, -1, -1):
        series = series * rest + TAYLOR[power]
    return 0.0 if x <= -750 else series * HALVES[n]


@njit(nogil=True, fastmath=REORDERED)
def total_of(terms: np.ndarray) -> float:
    """Return the sum of a vector."""
    total = 0.0
    for j in range(len(terms)):
        total += terms[j]
    return total


@njit(nogil=True, fastmath=REORDERED)
def dot(a: np.ndarray, b: np.ndarray) -> float:
    """Return the dot product of two vectors."""
    total = 0.0
    for j in range(len(a)):
        total += a[j] * b[j]
    return total


@njit(nogil=True, fastmath=REORDERED)
def squared_distance(a: np.ndarray, b: np.ndarray, factors: np.ndarray) -> float:
    """Return the squared distance of two vectors."""
    total = 0.0
    for j in range(len(a)):
        difference = (a[j] - b[j]) * factors[j]
        total += difference * difference
    return total


def load() -> None:
    """Compile all loops, or load them from disk. Raises MemoryError."""
    load_for_products()
    load_for_distances()


def load_for_products() -> None:
    """Like ``load``, for scores that are dot products."""
    compile_by_calling(_call_for_products, "Numba loops for dot products")


def load_for_distances() -> None:
    """Like ``load``, for scores of distances."""
    compile_by_calling(_call_for_distances, "Numba loops for distances")


def _call_for_products() -> None:
    matrix = np.zeros((1, 1))
    products(matrix, matrix, matrix)
    _call_sums()


def _call_for_distances() -> None:
    matrix = np.zeros((1, 1))
    squared_distances(matrix, matrix, np.zeros(1), matrix)
    _call_sums()


def _call_sums() -> None:
    matrix = np.zeros((1, 1))
    vector = np.zeros(1)
    exponentials(matrix, vector, matrix, vector)
    weighted_sums(matrix, np.ones((1, 1), bool), matrix, matrix[None])
