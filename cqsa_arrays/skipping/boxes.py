"""A tree of bounding boxes over consecutive keys, which bounds their distances from queries.

A box is a column of 2 D numbers: the lowest coordinates, and then minus the highest. An empty one is inf. Distances are
squared, and computed like the kernels': differences are multiplied by the factors of the bandwidth. No sum is left to
vector code, so that every machine rounds alike.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from ..scoring.ranges import Range
from ..system.lazy import lazy_attribute
from ..system.maps import allocate
from .clouds import ORDINARY, SPECIAL, Cloud
from .reading import Resources

# A search stops at the level where it has found more nodes. This bounds its time, and the layers of the mask.
MAX_NODES = 256
MAX_COUNT = 2**30 - 1


class Level(NamedTuple):
    """For each node: whether it has ``special`` keys, and the box (2 D, nodes) and the count of the ordinary ones.

    If keys have weights, those of the ordinary ones lie from ``lightest`` to ``heaviest``.
    """

    boxes: np.ndarray
    special: np.ndarray
    counts: np.ndarray
    lightest: np.ndarray | None
    heaviest: np.ndarray | None


# Takes a level, the numbers of some boxes and a node for each. Returns which nodes have no key that matters to the box.
IsFar = Callable[[Level, np.ndarray, np.ndarray], np.ndarray]


def boxes_of(points: np.ndarray, is_ordinary: np.ndarray, starts: np.ndarray) -> np.ndarray:
    """Return the boxes of the ordinary ``points`` (n, D) from each of ``starts`` to the next."""
    if not is_ordinary.all():
        points = np.where(is_ordinary[:, None], points, np.nan)
    coordinates = np.ascontiguousarray(points.T)
    boxes = np.concatenate([np.fmin.reduceat(coordinates, starts, 1), -np.fmax.reduceat(coordinates, starts, 1)])
    return np.fmin(boxes, np.inf)


class Tree:
    """Node i of level n holds the keys from ``i * (cell << n)`` on. Empty nodes give each level an even number."""

    def __init__(self, keys: Cloud, cell: int, factors: np.ndarray, resources: Resources) -> None:
        self.tokens = keys.tokens
        self.cell = cell
        self._dim = len(factors)
        self._factors = np.tile(factors, 2)[:, None]
        self._has_weights = keys.weights is not None
        leaves = self._empty_level(-(-self.tokens // cell))

        def fill(tokens: Range) -> None:
            points, kinds = keys.read(tokens)
            starts = np.arange(0, len(tokens), cell)
            nodes = slice(tokens.start // cell, -(-tokens.stop // cell))
            is_ordinary = kinds == ORDINARY
            leaves.boxes[:, nodes] = boxes_of(points, is_ordinary, starts)
            leaves.special[nodes] = np.logical_or.reduceat(kinds == SPECIAL, starts)
            leaves.counts[nodes] = np.add.reduceat(is_ordinary, starts, dtype=np.int32)
            if keys.weights is not None and leaves.lightest is not None and leaves.heaviest is not None:
                weights = keys.weights[tokens.slice]
                leaves.lightest[nodes] = np.minimum.reduceat(np.where(is_ordinary, weights, np.inf), starts)
                leaves.heaviest[nodes] = np.maximum.reduceat(np.where(is_ordinary, weights, -np.inf), starts)

        resources.map(fill, resources.slices(self.tokens, factors.nbytes, cell))
        self.levels = [leaves]
        while len(self.levels[-1].special) > 2:
            self.levels.append(self._parents(self.levels[-1]))

    @staticmethod
    def size_bytes(tokens: int, cell: int, point_bytes: int, *, has_weights: bool) -> int:
        """Return a bound on the memory of a tree, with the temporary arrays of its planes."""
        return tokens // cell * (5 * point_bytes + 32 + 32 * has_weights)

    def _empty_level(self, nodes: int) -> Level:
        nodes += nodes % 2
        dtype = self._factors.dtype
        boxes = allocate((2 * self._dim, nodes), dtype)
        boxes[:, -1] = np.inf
        level = Level(boxes, np.zeros(nodes, bool), np.zeros(nodes, np.int32), None, None)
        if not self._has_weights:
            return level
        return level._replace(lightest=np.full(nodes, np.inf, dtype), heaviest=np.full(nodes, -np.inf, dtype))

    def _parents(self, below: Level) -> Level:
        nodes = len(below.special) // 2
        level = self._empty_level(nodes)
        joins = np.minimum, np.logical_or, np.add, np.minimum, np.maximum
        for join, children, parents in zip(joins, below, level, strict=True):
            if children is not None and parents is not None:
                join(children[..., ::2], children[..., 1::2], out=parents[..., :nodes])
        np.minimum(level.counts, MAX_COUNT, out=level.counts)
        return level

    @property
    def box(self) -> np.ndarray:
        """The box (2 D, 1) of all ordinary keys."""
        return self.levels[-1].boxes.min(axis=1, keepdims=True)

    @lazy_attribute
    def heaviest(self) -> float:
        """The largest weight of an ordinary key."""
        weights = self.levels[-1].heaviest
        return 0.0 if weights is None else float(weights.max())

    def level_of(self, keys: int) -> int:
        """Return the lowest level whose nodes have room for so many ``keys``, or the highest."""
        return min(((keys - 1) // self.cell).bit_length(), len(self.levels) - 1)

    @lazy_attribute
    def _planes(self) -> list[tuple[np.ndarray, np.ndarray]]:
        """For each pair of siblings of each level, the axis and coordinate that separate them best."""
        planes = []
        for level in self.levels:
            right, minus_left = level.boxes[: self._dim, 1::2], level.boxes[self._dim :, ::2]
            axes = ((right + minus_left) * self._factors[: self._dim]).argmax(axis=0)
            pairs = np.arange(len(axes))
            planes.append((axes, (right[axes, pairs] - minus_left[axes, pairs]) / 2))
        return planes

    def descend(self, points: np.ndarray, level: int) -> np.ndarray:
        """Return for each of the ``points`` (n, D) a node of ``level`` that is probably near it."""
        nodes, starts, flat = np.zeros(len(points), np.intp), np.arange(len(points)) * self._dim, points.ravel()
        for axes, coordinates in reversed(self._planes[level:]):
            is_right = flat.take(starts + axes.take(nodes, mode="clip")) > coordinates.take(nodes, mode="clip")
            nodes = 2 * nodes + is_right
        return nodes

    def best_nodes(
        self, points: np.ndarray, level: int, width: int, merit: Callable[[np.ndarray, np.ndarray | None], np.ndarray]
    ) -> np.ndarray:
        """Return distinct nodes (n, width) of ``level`` for the ``points`` (D, n), the best first, by a beam search.

        ``merit`` ranks nodes by their distance and their heaviest weight. The last may be empty, or not exist.
        """
        opposite = np.concatenate([-points, points])[..., None]
        nodes = np.zeros((points.shape[1], 1), np.intp)
        for boxes, _, counts, _, heaviest in reversed(self.levels[level:]):
            nodes = np.hstack([2 * nodes, 2 * nodes + 1])
            gaps = np.maximum(boxes.take(nodes, axis=1, mode="clip") + opposite, 0)
            weights = None if heaviest is None else heaviest.take(nodes, mode="clip")
            squares = _squares(gaps, self._factors[..., None])
            is_empty = (nodes >= len(counts)) | (counts.take(nodes, mode="clip") == 0)
            ranking = np.lexsort((squares, -merit(squares, weights), is_empty))
            nodes = np.take_along_axis(nodes, ranking[:, :width], axis=1)
        return nodes

    def distances(self, points: np.ndarray, keys: np.ndarray) -> np.ndarray:
        """Return the distances of each of the ``points`` (D, n) from its ``keys`` (n, m, D)."""
        differences = np.subtract(keys.transpose(2, 0, 1), points[..., None], order="C", dtype=points.dtype)
        return _squares(differences, self._factors[: self._dim, None])

    def farthest(self, points: np.ndarray, level: int, nodes: np.ndarray) -> np.ndarray:
        """Return a bound on the distance of each of the ``points`` (D, n) from the ordinary keys of its node."""
        boxes = self.levels[level].boxes.take(nodes, axis=1)
        sides = np.maximum(points - boxes[: self._dim], -(points + boxes[self._dim :]))
        return _squares(sides, self._factors[: self._dim])

    def gaps(self, level: Level, nodes: np.ndarray, opposites: np.ndarray) -> np.ndarray:
        """Return the distance of each of the ``nodes`` from a box, which is given with its halves exchanged."""
        gaps = level.boxes.take(nodes, axis=1)
        gaps += opposites
        return _squares(np.maximum(gaps, 0, out=gaps), self._factors)

    def nearest(self, points: np.ndarray, level: Level, nodes: np.ndarray) -> np.ndarray:
        """Return the distances (n, m) of ``points`` (D, n, m) from their n ``nodes``. The points are overwritten."""
        boxes = level.boxes.take(nodes, axis=1)[..., None]
        points -= np.minimum(np.maximum(points, boxes[: self._dim]), -boxes[self._dim :])
        return _squares(points, self._factors[: self._dim, None])

    def live_runs(self, boxes: np.ndarray, is_far: IsFar, lowest: int, max_nodes: int) -> np.ndarray:
        """Return the keys that are special or not far from the ``boxes`` of these numbers, down to level ``lowest``.

        They are separate runs (3, n): the number of the box, the first key and the one after the last. The search of a
        box ends at a level with more than ``max_nodes`` live nodes.
        """
        owners, nodes, found = boxes, np.zeros(len(boxes), np.intp), []
        for number in range(len(self.levels) - 1, (lowest := min(lowest, len(self.levels) - 1)) - 1, -1):
            level, size = self.levels[number], self.cell << number
            owners, nodes = owners.repeat(2), (2 * nodes).repeat(2)
            nodes[1::2] += 1
            is_live = ~is_far(level, owners, nodes) | level.special.take(nodes)
            live = np.flatnonzero(is_live & (nodes * size < self.tokens))
            owners, nodes = owners.take(live), nodes.take(live)
            if (ends := np.bincount(owners) > (max_nodes if number > lowest else 0)).any():
                ends = ends.take(owners)
                found.append(_runs(owners[ends], nodes[ends]) * np.array([[1], [size], [size]]))
                owners, nodes = owners[~ends], nodes[~ends]
        runs = np.concatenate([np.zeros((3, 0), np.intp), *found], axis=1)
        runs[2] = np.minimum(runs[2], self.tokens)
        return runs


def _squares(differences: np.ndarray, factors: np.ndarray) -> np.ndarray:
    """Return the squared lengths of the columns of ``differences``, which are overwritten."""
    differences *= factors
    return np.square(differences, out=differences).sum(axis=0)


def _runs(owners: np.ndarray, nodes: np.ndarray) -> np.ndarray:
    borders = np.flatnonzero((owners[1:] != owners[:-1]) | (nodes[1:] != nodes[:-1] + 1))
    first, last = np.append(0, borders + 1), np.append(borders, -1)
    return np.stack([owners[first], nodes[first], nodes[last] + 1])
