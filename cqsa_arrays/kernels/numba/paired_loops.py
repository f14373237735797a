"""The loops of ``loops`` for queries that each have their own keys, as under a window in a grid.

Query i meets the keys ``indices[i]`` where ``visible[i]`` is true. Other indices may lie outside the keys, and their
scores are 0. Keys and values are read in place, in float32 or float64. All arithmetic is in float64.
"""

from __future__ import annotations

from functools import partial

import numpy as np
from numba import njit

from ...system.compiled import cached_on_disk, compile_by_calling
from ...system.lazy_loading import once
from .loops import FUSED, RUN, SEGMENT_DIM, SPAN, dot, squared_distance


@cached_on_disk
@njit(nogil=True)
def products(queries: np.ndarray, keys: np.ndarray, indices: np.ndarray, visible: np.ndarray, out: np.ndarray) -> None:
    """Write the dot products of ``queries`` (R, D) and their ``keys`` to ``out`` (R, n)."""
    for i in range(len(queries)):
        for j in range(indices.shape[1]):
            out[i, j] = dot(queries[i], keys[indices[i, j]]) if visible[i, j] else 0.0


@cached_on_disk
@njit(nogil=True)
def squared_distances(
    queries: np.ndarray,
    keys: np.ndarray,
    factors: np.ndarray,
    indices: np.ndarray,
    visible: np.ndarray,
    out: np.ndarray,
) -> None:
    """Write the squared distances to ``out`` (R, n). The differences of coordinates are multiplied by ``factors``."""
    out[:] = 0.0
    for first in range(0, keys.shape[1], SEGMENT_DIM):
        stop = first + SEGMENT_DIM
        segment_factors = factors[first:stop]
        for i in range(len(queries)):
            query = queries[i][first:stop]
            for j in range(indices.shape[1]):
                if visible[i, j]:
                    out[i, j] += squared_distance(query, keys[indices[i, j]][first:stop], segment_factors)


@cached_on_disk
@njit(nogil=True, fastmath=FUSED)
def weighted_sums(
    values: np.ndarray, indices: np.ndarray, weights: np.ndarray, visible: np.ndarray, acc: np.ndarray
) -> None:
    """Add the weighted ``values`` to ``acc`` (runs, R, Dv), which has a sum for every ``RUN`` keys."""
    for start in range(0, indices.shape[1], SPAN):
        for i in range(len(weights)):
            for d in range(values.shape[1]):
                total = 0.0
                for j in range(start, min(start + SPAN, indices.shape[1])):
                    if visible[i, j]:
                        total += weights[i, j] * values[indices[i, j], d]
                acc[start // RUN, i, d] += total


@once
def load(dtype: str) -> None:
    """Compile the loops for keys and values of ``dtype``, or load them from disk. Raises MemoryError."""
    compile_by_calling(partial(_force_compilation, dtype), f"Numba loops for grids in {dtype}")


def _force_compilation(dtype: str) -> None:
    """Call each loop with arrays of one element, because Numba compiles a function at its first call."""
    matrix = np.zeros((1, 1))
    stored = np.zeros((1, 1), dtype)
    indices = np.zeros((1, 1), np.int64)
    visible = np.ones((1, 1), bool)
    products(matrix, stored, indices, visible, matrix)
    squared_distances(matrix, stored, np.zeros(1), indices, visible, matrix)
    weighted_sums(stored, indices, matrix, visible, matrix[None])
