"""``Steps`` by Numba loops. ``rounding.py`` has the formulas of the error bounds in NumPy, and explains them."""

from __future__ import annotations

import math
import sys

import numpy as np
from numba import njit

from ....kernels.numba import loops
from ....kernels.numba.loops import FUSED, REORDERED, SPAN, ZERO, dots, transpose, transposed
from ....scoring.definitions import bandwidths
from ....scoring.scores.score import DotProduct, Score
from ....system.compiled import cached_on_disk, compile_by_calling
from .rounding import GROUPS, PARTIAL_SUMS, ROUNDING, ScoreRounding
from .steps import COMPILED_ROWS, HASH_MULTIPLIER, REPEAT_TOKENS, Scores, Steps, hash_factors

_LARGEST = sys.float_info.max
_TINY = sys.float_info.min
# Without their sign, the bits of floats sort as the floats do. The compiler vectorises a maximum only of integers.
_WITHOUT_SIGN = (1 << 63) - 1
# A span of float32 numbers takes as much of the cache as one of float64.
_SIZES_SPAN = 2 * SPAN
# Below this exponent, weights are 0.
_MIN_EXPONENT = -746.0
# In a smaller sum of squared terms, those of their errors underflow.
_MIN_SQUARES = 1e-250
# The hash table has four slots for each key that it may hold.
_TABLE_BITS = (8 * REPEAT_TOKENS - 1).bit_length()


class CompiledDistances(Steps):
    """Computes distances by a loop: NumPy needs several passes over the pairs for each coordinate.

    Arrays that a method returns are valid until its next call in the same thread.
    """

    is_compiled = True

    @staticmethod
    def load(score: Score) -> None:
        """Compile the loops that ``score`` needs, or load them from disk. Raises MemoryError."""
        if not isinstance(score, DotProduct):
            compile_by_calling(_call_distances, "loop of the reference's distances")

    def base(self, score: Score, queries: np.ndarray, keys: np.ndarray) -> np.ndarray:
        if isinstance(score, DotProduct):
            return super().base(score, queries, keys)
        rows = _matrix(queries)
        out = self.buffer("base", len(rows), len(keys))
        loops.squared_distances(rows, keys, 1 / bandwidths(score, keys.shape[1]), out)
        return out.reshape(*queries.shape[:2], -1)


class CompiledBounds(CompiledDistances):
    """Also computes the error bounds by loops. These are faster, but take seconds to compile."""

    rows_at_once = COMPILED_ROWS

    @staticmethod
    def load(score: Score) -> None:
        CompiledDistances.load(score)
        compile_by_calling(_call_bounds, "loops of the error bounds")
        if isinstance(score, DotProduct):
            compile_by_calling(_call_product_sizes, "error bounds of dot products")

    def sizes(self, score: Score, queries: np.ndarray, keys: np.ndarray, base: np.ndarray) -> np.ndarray:
        if not isinstance(score, DotProduct):
            return super().sizes(score, queries, keys, base)
        rows = score.scale * _matrix(queries)
        out = self.buffer("sizes", len(rows), len(keys))
        product_sizes(rows, keys, out)
        return out.reshape(base.shape)

    def add_rounding(
        self, rounding: ScoreRounding, pairs: Scores, weights: np.ndarray, buckets: np.ndarray, values: np.ndarray,
        largest_value: float,
    ) -> None:  # fmt: skip
        shift = rounding.largest[..., 0]
        sizes = pairs.sizes if np.shape(pairs.sizes) == weights.shape else np.broadcast_to(pairs.sizes, weights.shape)
        dim = values.shape[1]
        if not (largest_value == 0 or 1e-100 < largest_value < 1e100):  # NumPy scales values before it squares them
            super().add_rounding(rounding, pairs, weights, buckets, values, largest_value)
            return
        # These have the layouts of ``ScoreRounding``. The loops add without signs, so each group has two buckets.
        lse = np.zeros(shift.shape)
        sums = np.zeros((2, *shift.shape, dim + 2))
        groups = np.zeros((2 * GROUPS if rounding.repeats else 0, dim + 1, *shift.shape))
        is_first_order = rounding_sums(
            _matrix(pairs.scores), _matrix(sizes), _matrix(weights), shift.flatten(), values, buckets,
            rounding.score_error, lse.ravel(), sums.reshape(2, shift.size, -1),
            groups.reshape(len(groups), dim + 1, shift.size),
        )  # fmt: skip
        squares = sums[1, ..., -1]
        has_lost_squares = False  # terms below 1e-125 matter only in float64
        if rounding.arithmetic == "float64" and largest_value > 0 and squares.min() < _MIN_SQUARES:
            has_lost_squares = bool((weights[squares < _MIN_SQUARES][:, values.any(axis=1)] > 0).any())
        if is_first_order and not has_lost_squares:
            units = np.sign(sums[..., -1].max(axis=0))  # the loops do not scale; 0 means that all terms are 0
            rounding.add_sums(lse, sums, np.moveaxis(groups[::2] - groups[1::2], 1, -1), units)
        else:  # the loops cannot handle some error or term, so drop their sums
            super().add_rounding(rounding, pairs, weights, buckets, values, largest_value)

    def largest(self, array: np.ndarray) -> float:
        return largest_of(np.require(array, np.float64, ["C", "W"]).ravel())

    def hashes(self, keys: np.ndarray) -> np.ndarray:
        out = np.empty(len(keys), np.uint64)
        key_hashes(keys.view(np.uint64), hash_factors(keys.shape[1]), out)
        return out

    def has_repeats(self, hashes: np.ndarray, first: np.ndarray) -> bool:
        return has_repeats(hashes, first)


def _matrix(array: np.ndarray) -> np.ndarray:
    """Return ``array`` (g, R, n) as the loops take it: (g * R, n), contiguous and writable."""
    return np.require(array, np.float64, ["C", "W"]).reshape(-1, array.shape[2])


@cached_on_disk
@njit(nogil=True)
def largest_of(vector: np.ndarray) -> float:
    """Return ``abs(vector).max()``, which may be NaN."""
    bits = np.int64(0)
    for j in range(len(vector)):
        bits = max(bits, np.float64(vector[j]).view(np.int64) & _WITHOUT_SIGN)
    return np.int64(bits).view(np.float64)


@njit(nogil=True)
def _normalized(vectors: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return ``vectors`` as float32 (D, n) in units of their largest elements, and these units (n,)."""
    count, dim = vectors.shape
    units = np.empty(count)
    scaled = np.empty((count, dim), np.float32)
    for j in range(count):
        units[j] = max(largest_of(vectors[j]), _TINY)
        factor = 1 / units[j]
        for d in range(dim):
            scaled[j, d] = vectors[j, d] * factor
    out = np.empty((dim, count), np.float32)
    transpose(scaled, out)
    return out, units


@cached_on_disk
@njit(nogil=True, fastmath=FUSED)
def product_sizes(queries: np.ndarray, keys: np.ndarray, out: np.ndarray) -> None:
    """Write ``Steps.sizes`` of each dot product to ``out`` (R, n). A bound needs few digits, so it uses float32.

    The size is the norm of the product's terms, plus a multiple of the norm of its running sum, which is measured after
    each of ``PARTIAL_SUMS`` nearly equal ranges of coordinates. Vectors are scaled, so that no square overflows.
    """
    dim = keys.shape[1]
    rows, row_units = _normalized(queries)
    # For each key of a span: the running product, the sum of its squared terms, and that of its squared partial sums.
    sums = np.empty(_SIZES_SPAN, np.float32)
    squares = np.empty(_SIZES_SPAN, np.float32)
    squared_sums = np.empty(_SIZES_SPAN, np.float32)
    factor = np.float32(ROUNDING * math.sqrt(dim / PARTIAL_SUMS))
    for start in range(0, len(keys), _SIZES_SPAN):
        span, units = _normalized(keys[start : start + _SIZES_SPAN])
        for i in range(len(queries)):
            row = out[i, start : start + _SIZES_SPAN]
            row_unit = row_units[i]
            first = 0
            for j in range(_SIZES_SPAN):
                sums[j] = squares[j] = squared_sums[j] = 0
            for part in range(PARTIAL_SUMS):
                stop = first + (dim + PARTIAL_SUMS - 1 - part) // PARTIAL_SUMS
                whole = stop - (stop - first) % 4
                for d in range(first, whole, 4):  # four terms for each load and store of the sums
                    for j in range(len(row)):
                        total = sums[j]
                        total_of_squares = squares[j]
                        for step in range(4):
                            term = rows[d + step, i] * span[d + step, j]
                            total += term
                            total_of_squares += term * term
                        sums[j] = total
                        squares[j] = total_of_squares
                for d in range(whole, stop):
                    query = rows[d, i]
                    for j in range(len(row)):
                        term = query * span[d, j]
                        sums[j] += term
                        squares[j] += term * term
                for j in range(len(row)):
                    squared_sums[j] += sums[j] * sums[j]
                first = stop
            for j in range(len(row)):
                row[j] = row_unit * units[j] * (np.sqrt(squares[j]) + factor * np.sqrt(squared_sums[j]))


@cached_on_disk
@njit(nogil=True, fastmath=REORDERED)
def rounding_sums(
    scores: np.ndarray, sizes: np.ndarray, weights: np.ndarray, largest: np.ndarray, values: np.ndarray,
    buckets: np.ndarray, score_error: float, lse: np.ndarray, sums: np.ndarray, groups: np.ndarray,
) -> bool:  # fmt: skip
    """Add the terms of ``ScoreRounding.add`` to first order. Return False if an error is too large for that.

    ``lse`` is (R,) and ``sums`` (2, R, Dv + 2). If keys repeat, each has one of the ``buckets`` of ``groups``
    (buckets, Dv + 1, R). ``sums[0]`` weights the ``_columns`` by the squared changes, and ``sums[1]`` by the squared
    weights.
    """
    large_errors = 0
    changes = np.empty((len(scores), SPAN))  # how far the error of its score may move each weight
    squares = np.empty((2 * len(scores), SPAN))  # of the changes, and below them of the weights
    span_sums = np.empty((len(squares), sums.shape[2]))
    for start in range(0, len(values), SPAN):
        columns = _columns(values[start : start + SPAN])
        count = columns.shape[1]
        for i in range(len(scores)):
            score = scores[i, start:]
            size = sizes[i, start:]
            weight = weights[i, start:]
            row_largest = largest[i]
            total = 0.0
            for j in range(count):
                error = score_error * min(size[j] + abs(score[j]) + abs(row_largest), _LARGEST)
                # A large error matters only if the raised score has a weight above 0.
                large_errors += (error >= 0.5) & (score[j] + error >= row_largest + _MIN_EXPONENT)
                changes[i, j] = weight[j] * (1 + error) * error if weight[j] > 0 else 0.0
                total += changes[i, j]
            squared_changes = squares[i]
            squared_weights = squares[len(scores) + i]
            for j in range(count):
                squared_changes[j] = changes[i, j] * changes[i, j]
                squared_weights[j] = weight[j] * weight[j]
            lse[i] += total
        dots(squares, ZERO, columns, span_sums, ZERO)
        for i in range(len(scores)):
            for d in range(len(columns)):
                sums[0, i, d] += span_sums[i, d]
                sums[1, i, d] += span_sums[len(scores) + i, d]
        if len(buckets):
            by_key = transposed(changes)
            for j in range(count):
                for d in range(len(columns) - 1):  # all but the squared norms
                    group = groups[buckets[start + j], d]
                    factor = columns[d, j]
                    for i in range(len(group)):
                        group[i] += by_key[j, i] * factor
    return large_errors == 0


@njit(nogil=True)
def _columns(values: np.ndarray) -> np.ndarray:
    """Return the ``values``, 1, and their squared norms, (Dv + 2, n)."""
    dim = values.shape[1]
    out = np.empty((dim + 2, len(values)))
    for j in range(len(values)):
        out[dim, j] = 1.0
        out[dim + 1, j] = 0.0
    transpose(values, out)
    for d in range(dim):
        for j in range(len(values)):
            out[dim + 1, j] += out[d, j] * out[d, j]
    return out


@cached_on_disk
@njit(nogil=True)
def key_hashes(bits: np.ndarray, factors: np.ndarray, out: np.ndarray) -> None:
    """Write the hash of each key to ``out`` (n,). ``bits`` (n, D) are those of its float64 elements."""
    half = np.uint64(32)
    minus_zero = np.uint64(1 << 63)
    for j in range(len(bits)):
        mixed = np.uint64(0)
        for d in range(bits.shape[1]):
            if bits[j, d] != minus_zero:
                mixed += (bits[j, d] ^ (bits[j, d] >> half)) * factors[d]
        out[j] = (mixed ^ (mixed >> half)) * np.uint64(HASH_MULTIPLIER)


@cached_on_disk
@njit(nogil=True)
def has_repeats(hashes: np.ndarray, first: np.ndarray) -> bool:
    """Do what ``has_equal_hashes`` does, with a hash table."""
    table = np.zeros(1 << _TABLE_BITS, np.uint64)
    if _inserted_twice(first, table):
        return True
    for start in range(0, len(hashes), REPEAT_TOKENS):
        if _inserted_twice(hashes[start : start + REPEAT_TOKENS], table.copy()):
            return True
    return False


@njit(nogil=True)
def _inserted_twice(hashes: np.ndarray, table: np.ndarray) -> bool:
    """Insert the ``hashes`` with linear probing. Return True at the first one that is already in the ``table``."""
    for j in range(len(hashes)):
        entry = hashes[j] | np.uint64(1)  # 0 marks a free slot
        slot = np.int64(entry >> np.uint64(64 - _TABLE_BITS))
        while table[slot] != 0:
            if table[slot] == entry:
                return True
            slot = (slot + 1) & (len(table) - 1)
        table[slot] = entry
    return False


def _call_distances() -> None:
    matrix = np.zeros((1, 1))
    loops.squared_distances(matrix, matrix, np.zeros(1), matrix)


def _call_product_sizes() -> None:
    matrix = np.zeros((1, 1))
    product_sizes(matrix, matrix, matrix)


def _call_bounds() -> None:
    """Call the loops that every score needs with tiny arrays, so that Numba compiles them."""
    matrix = np.zeros((1, 1))
    vector = np.zeros(1)
    bits = np.zeros((1, 1), np.uint64)
    sums = np.zeros((2, 1, 3))
    buckets = np.zeros(0, np.int64)
    rounding_sums(matrix, matrix, matrix, vector, matrix, buckets, 0.0, vector, sums, sums)
    largest_of(vector)
    key_hashes(bits, bits[0], bits[0])
    has_repeats(bits[0], bits[0])
