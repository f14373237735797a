"""A tree of bounding boxes over consecutive keys, which bounds their distances from queries.

A box is a column of 2 D numbers: the lowest coordinates, and then minus the highest. An empty one is inf. Distances are
squared, and computed like the kernels': differences are multiplied by the factors of the bandwidth. No sum is left to
vector code, so that every machine rounds alike.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from ..scoring.ranges import Range
from ..system.lazy import lazy_attribute
from ..system.maps import allocate
from .reading import Resources, Side

# A search stops at the level where it has found more nodes. This bounds its time, and the layers of the mask.
MAX_NODES = 256


class Level(NamedTuple):
    """The ``boxes`` (2 D, nodes) of the tokens that are not special, and which nodes have ``special`` ones."""

    boxes: np.ndarray
    special: np.ndarray


def boxes_of(points: np.ndarray, special: np.ndarray, size: int) -> Level:
    """Return the level whose nodes are ``size`` consecutive ``points`` (n, D) each."""
    starts = np.arange(0, len(points), size)
    if special.any():
        points = np.where(special[:, None], np.nan, points)
    coordinates = np.ascontiguousarray(points.T)
    boxes = np.concatenate([np.fmin.reduceat(coordinates, starts, 1), -np.fmax.reduceat(coordinates, starts, 1)])
    return Level(np.fmin(boxes, np.inf), np.logical_or.reduceat(special, starts))


class Tree:
    """Node i of level n holds the keys from ``i * (cell << n)`` on. Empty nodes give each level an even number."""

    def __init__(self, keys: Side, head: tuple[int, int], cell: int, factors: np.ndarray, resources: Resources) -> None:
        self.tokens, self.cell, self._dim = keys.tokens, cell, len(factors)
        self._factors = np.tile(factors, 2)[:, None]
        self.levels = [leaves := self._empty_level(-(-self.tokens // cell))]

        def fill(tokens: Range) -> None:
            points, _, special = keys.read(head, tokens)
            nodes = slice(tokens.start // cell, -(-tokens.stop // cell))
            leaves.boxes[:, nodes], leaves.special[nodes] = boxes_of(points, special, cell)

        resources.map(fill, resources.slices(self.tokens, keys.token_bytes, cell))
        while (nodes := len((below := self.levels[-1]).special) // 2) > 1:
            self.levels.append(level := self._empty_level(nodes))
            np.minimum(below.boxes[:, ::2], below.boxes[:, 1::2], out=level.boxes[:, :nodes])
            np.logical_or(below.special[::2], below.special[1::2], out=level.special[:nodes])

    @staticmethod
    def size_bytes(tokens: int, cell: int, point_bytes: int) -> int:
        """Return a bound on the memory of a tree, with the temporary arrays of its planes."""
        return tokens // cell * (5 * point_bytes + 24)

    def _empty_level(self, nodes: int) -> Level:
        (boxes := allocate((2 * self._dim, nodes + nodes % 2), self._factors.dtype))[:, -1] = np.inf
        return Level(boxes, np.zeros(boxes.shape[1], bool))

    @lazy_attribute
    def _planes(self) -> list[tuple[np.ndarray, np.ndarray]]:
        """For each pair of siblings of each level, the axis and coordinate that separate them best."""
        planes = []
        for boxes, _ in self.levels:
            right, minus_left = boxes[: self._dim, 1::2], boxes[self._dim :, ::2]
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

    def distances(self, points: np.ndarray, keys: np.ndarray) -> np.ndarray:
        """Return the distances of each of the ``points`` (D, n) from its ``keys`` (n, m, D)."""
        differences = np.subtract(keys.transpose(2, 0, 1), points[..., None], order="C", dtype=points.dtype)
        return _squares(differences, self._factors[: self._dim, None])

    def farthest(self, points: np.ndarray, level: int, nodes: np.ndarray) -> np.ndarray:
        """Return a bound on the distance of each of the ``points`` (D, n) from all keys of its node."""
        boxes, special = self.levels[level]
        own = boxes.take(nodes, axis=1)
        sides = np.maximum(points - own[: self._dim], -(points + own[self._dim :]))
        return np.where(special.take(nodes), np.inf, _squares(sides, self._factors[: self._dim]))

    def within(self, boxes: np.ndarray, radii: np.ndarray, lowest: int) -> np.ndarray:
        """Return the keys that are special or may be within ``radii`` of ``boxes``, down to the level ``lowest``.

        They are separate runs (3, n): the number of the box, the first key and the one after the last.
        """
        opposite, found = np.roll(boxes, self._dim, axis=0), []
        owners, nodes = np.arange(len(radii)), np.zeros(len(radii), np.intp)
        for number in range(len(self.levels) - 1, (lowest := min(lowest, len(self.levels) - 1)) - 1, -1):
            level, size = self.levels[number], self.cell << number
            owners, nodes = owners.repeat(2), (2 * nodes).repeat(2)
            nodes[1::2] += 1
            gaps = level.boxes.take(nodes, axis=1)
            gaps += opposite.take(owners, axis=1)
            is_far = _squares(np.maximum(gaps, 0, out=gaps), self._factors) > radii.take(owners)
            live = np.flatnonzero((~is_far | level.special.take(nodes)) & (nodes * size < self.tokens))
            owners, nodes = owners.take(live), nodes.take(live)
            if (ends := np.bincount(owners) > (MAX_NODES if number > lowest else 0)).any():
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
