"""Lower bounds on the score with which a row compares all others: its best, or its ``rank``-th best."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from ..scoring.expressions.enclosure import ROUNDINGS
from ..scoring.masking.base import IntervalMask
from ..scoring.ranges import Range
from .boxes import Tree
from .decay import Decay
from .reading import Resources


def widened(scores: np.ndarray | float, direction: int, dtype: str) -> np.ndarray:
    """Return ``scores`` or weights, moved up (1) or down (-1) by more than a kernel rounds a sum with them."""
    error = direction * ROUNDINGS * float(np.finfo(dtype).eps)
    return scores * (1 + error * np.sign(scores, dtype=np.float64))


@dataclass(frozen=True)
class Floors:
    """Finds ``rank`` visible keys for each row in given nodes, and bounds their scores with their ``weights``.

    The ``layers`` say which keys a row sees; None: all. ``keys`` (n, D) are the points, if they may be measured one by
    one. Otherwise the far corners of boxes serve, which leave 2 to 6 times the pairs.
    """

    tree: Tree
    decay: Decay
    rank: int
    layers: Sequence[IntervalMask] | None
    keys: np.ndarray | None
    weights: np.ndarray | None
    resources: Resources

    def in_nodes(self, rows: np.ndarray, points: np.ndarray, level: int, nodes: np.ndarray) -> np.ndarray:
        """Return the floors of ascending ``rows`` at ``points`` (D, n), from distinct ``nodes`` (n, m) of ``level``."""
        if self.keys is None:
            return self.by_corners(rows, points, level, nodes)
        floors = np.full(len(rows), -np.inf)
        size = min(self.tree.cell << level, self.tree.tokens)
        keys = size * nodes.shape[1]
        if keys >= self.rank:
            for some in self.resources.slices(len(rows), keys * max(8, len(points) * points.itemsize)):
                floors[some.slice] = self._by_keys(points[:, some.slice], nodes[some.slice], size)
        return floors

    def _by_keys(self, points: np.ndarray, nodes: np.ndarray, size: int) -> np.ndarray:
        assert self.keys is not None
        squares = self.tree.distances(points, _of_nodes(self.keys, nodes, size))
        if self.weights is None and self.decay.is_monotonic:
            return self.decay.floor_at(_ranked(squares, self.rank))
        scores = self.decay.floor_at(squares)
        if self.weights is not None:
            scores += widened(_of_nodes(self.weights, nodes, size), -1, points.dtype.name)
        return np.fmax(-_ranked(-scores, self.rank), -np.inf)

    def by_corners(self, rows: np.ndarray, points: np.ndarray, level: int, nodes: np.ndarray) -> np.ndarray:
        """Return such floors from the boxes of the ``nodes``, or of the nearest ones that a row sees whole."""
        tokens = self.tree.tokens
        size = self.tree.cell << level
        last_node = (tokens - 1) // size
        if self.layers is None:
            return np.max([self._by_corner(points, level, column) for column in nodes.T.clip(0, last_node)], axis=0)
        floors = np.full(len(rows), -np.inf)
        for layer in self.layers:
            low, high = layer.bounds(Range(int(rows[0]), int(rows[-1]) + 1))[:, rows - rows[0]].clip(0, tokens)
            first = -(-low // size)
            last = np.where(high == tokens, last_node, high // size - 1)
            for column in nodes.T:
                bounds = self._by_corner(points, level, column.clip(first, last).clip(0, last_node))
                np.maximum(floors, bounds, out=floors, where=first <= last)
        return floors

    def _by_corner(self, points: np.ndarray, level: int, nodes: np.ndarray) -> np.ndarray:
        _, _, counts, lightest, heaviest = self.tree.levels[level]
        floors = self.decay.floor_within(self.tree.farthest(points, level, nodes))
        weights = heaviest if self.rank == 1 else lightest
        if weights is not None:
            floors += widened(weights.take(nodes), -1, points.dtype.name)
        return np.where(counts.take(nodes) >= self.rank, floors, -np.inf)


def _of_nodes(array: np.ndarray, nodes: np.ndarray, size: int) -> np.ndarray:
    """Return the entries (n, m * size, ...) of ``nodes`` (n, m) of ``size`` keys each; NaN beyond the last key."""
    whole, rest = divmod(len(array), size)
    entries = array[: whole * size].reshape(whole, size, *array.shape[1:]).take(nodes, axis=0, mode="clip")
    if (is_beyond := nodes >= whole).any():
        entries[is_beyond] = np.nan
        entries[nodes == whole, :rest] = array[whole * size :]
    return entries.reshape(len(nodes), -1, *array.shape[1:])


def _ranked(numbers: np.ndarray, rank: int) -> np.ndarray:
    """Return the ``rank``-th smallest number of each row. NaN counts as the largest."""
    if rank == 1:
        return np.fmin.reduce(np.ascontiguousarray(numbers.T))  # NumPy is slow along short rows
    return np.sort(numbers)[:, rank - 1]
