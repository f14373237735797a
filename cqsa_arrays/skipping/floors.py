"""A row's *floor* is a lower bound on its best score, or on its ``rank``-th best. Keys far below it are skipped."""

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
    """Move ``scores`` or weights up (``direction`` 1) or down (-1), by more than a kernel's error in adding them."""
    error = direction * ROUNDINGS * float(np.finfo(dtype).eps)
    return scores * (1 + error * np.sign(scores, dtype=np.float64))


@dataclass(frozen=True)
class Floors:
    """Finds ``rank`` visible keys for each row in given nodes, and bounds their scores, ``weights`` included.

    ``layers`` say which keys a row sees; None means all. If the points of the ``keys`` (n, D) are given, they are
    measured one by one. Otherwise the far corners of boxes stand in for them, which leaves 2 to 6 times the pairs.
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
        node_keys = min(self.tree.cell << level, self.tree.tokens)
        keys_per_row = node_keys * nodes.shape[1]
        if keys_per_row >= self.rank:
            row_bytes = keys_per_row * max(8, len(points) * points.itemsize)
            for some in self.resources.slices(len(rows), row_bytes):
                floors[some.slice] = self._by_keys(points[:, some.slice], nodes[some.slice], node_keys)
        return floors

    def _by_keys(self, points: np.ndarray, nodes: np.ndarray, size: int) -> np.ndarray:
        """Return the floors from the distances to all keys of the ``nodes``, which hold ``size`` keys each."""
        assert self.keys is not None
        squares = self.tree.distances(points, _of_nodes(self.keys, nodes, size))
        if self.weights is None and self.decay.is_monotonic:
            return self.decay.floor_at(_ranked(squares, self.rank))
        scores = self.decay.floor_at(squares)
        if self.weights is not None:
            scores += widened(_of_nodes(self.weights, nodes, size), -1, points.dtype.name)
        return np.fmax(-_ranked(-scores, self.rank), -np.inf)  # NaN becomes -inf

    def by_corners(self, rows: np.ndarray, points: np.ndarray, level: int, nodes: np.ndarray) -> np.ndarray:
        """Like ``in_nodes``, but from the boxes of the ``nodes`` alone.

        If a row does not see all keys of a node, each layer of the mask offers the nearest node that it shows in full.
        """
        tokens = self.tree.tokens
        size = self.tree.cell << level
        last_node = (tokens - 1) // size
        if self.layers is None:
            return np.max([self._by_corner(points, level, column) for column in nodes.T.clip(0, last_node)], axis=0)
        floors = np.full(len(rows), -np.inf)
        for layer in self.layers:
            low, high = layer.bounds(Range(int(rows[0]), int(rows[-1]) + 1))[:, rows - rows[0]].clip(0, tokens)
            # The first and the last node that lie entirely within the interval of each row.
            first = -(-low // size)
            last = np.where(high == tokens, last_node, high // size - 1)
            for column in nodes.T:
                bounds = self._by_corner(points, level, column.clip(first, last).clip(0, last_node))
                np.maximum(floors, bounds, out=floors, where=first <= last)
        return floors

    def _by_corner(self, points: np.ndarray, level: int, nodes: np.ndarray) -> np.ndarray:
        """Return the floor of each point from the far corner of its node; -inf if the node has too few keys."""
        _, _, counts, lightest, heaviest = self.tree.levels[level]
        floors = self.decay.floor_within(self.tree.farthest(points, level, nodes))
        weights = heaviest if self.rank == 1 else lightest
        if weights is not None:
            floors += widened(weights.take(nodes), -1, points.dtype.name)
        return np.where(counts.take(nodes) >= self.rank, floors, -np.inf)


def _of_nodes(array: np.ndarray, nodes: np.ndarray, size: int) -> np.ndarray:
    """Return the entries (n, m * size, ...) of ``nodes`` (n, m) of ``size`` keys each; NaN beyond the last key."""
    full_nodes, rest = divmod(len(array), size)
    entries = array[: full_nodes * size].reshape(full_nodes, size, *array.shape[1:]).take(nodes, axis=0, mode="clip")
    is_beyond = nodes >= full_nodes
    if is_beyond.any():
        entries[is_beyond] = np.nan
        entries[nodes == full_nodes, :rest] = array[full_nodes * size :]
    return entries.reshape(len(nodes), -1, *array.shape[1:])


def _ranked(numbers: np.ndarray, rank: int) -> np.ndarray:
    """Return the ``rank``-th smallest number of each row. NaN counts as the largest."""
    if rank == 1:
        return np.fmin.reduce(np.ascontiguousarray(numbers.T))  # NumPy is slow along short rows
    return np.sort(numbers)[:, rank - 1]
