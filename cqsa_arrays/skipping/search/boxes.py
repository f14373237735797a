"""A tree of bounding boxes over consecutive keys, which bounds their distances from queries.

A box is a column of 2 D numbers: the lowest coordinates, and then minus the highest. The union of two boxes is then
their minimum, and an empty box is all inf. The *opposite* of a box has the two halves exchanged. A box plus the
opposite of another is positive where the two are apart, by the width of the gap.

Distances are squared, and computed as in the kernels: differences are multiplied by the factors of the bandwidth. No
sum is left to vector code, so that every machine rounds alike.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from ...scoring.ranges import Range
from ...system.arithmetic import ceil_div
from ...system.caches import lazy_attribute
from ..inputs.file_arrays import Array, Store
from ..inputs.reading import Resources
from ..sort.clouds import ORDINARY, SPECIAL, Cloud, classes_at

# A search stops at a level with more live nodes than this. That bounds its time, and the layers of the mask.
MAX_NODES = 256
# Counts of keys are capped, so that the sum of two fits int32.
MAX_COUNT = 2**30 - 1
# For each of its leaves, a tree has two nodes and one splitting plane. The flags, counts and classes of the nodes take
# 14 bytes, and the plane at most 16.
LEAF_BYTES = 32
# The smallest and the largest weights of those two nodes, in float64.
LEAF_WEIGHT_BYTES = 32
# In a file, the boxes of a level get the pages of this many of its other arrays, whose entries are far smaller.
BOX_CACHES = 8
# The narrowest class of a node without ordinary keys.
NO_CLASS = 255
# The ``first_segment`` of a node without ordinary keys. Its ``last_segment`` is the negative of this.
NO_SEGMENT = 2**31 - 1


class Level(NamedTuple):
    """The nodes of one level of the tree.

    ``boxes`` (2 D, nodes) and ``counts`` describe the ordinary keys of each node. ``special`` says whether it also has
    special keys. If keys have weights, those of the ordinary keys lie from ``lightest`` to ``heaviest``. If they have
    classes, these lie from ``narrowest`` to ``widest``. If queries do not see the keys of their own segment, the keys'
    segments lie from ``first_segment`` to ``last_segment``.
    """

    boxes: Array
    special: Array
    counts: Array
    lightest: Array | None = None
    heaviest: Array | None = None
    narrowest: Array | None = None
    widest: Array | None = None
    first_segment: Array | None = None
    last_segment: Array | None = None

    def lie_within(self, nodes: np.ndarray, segments: np.ndarray) -> np.ndarray:
        """Return whether all ordinary keys of ``nodes[i]`` are in the segment ``segments[i]``."""
        assert self.first_segment is not None
        assert self.last_segment is not None
        begins_there = self.first_segment.take(nodes, mode="clip") == segments
        return begins_there & (self.last_segment.take(nodes, mode="clip") == segments)

    def lie_outside(self, nodes: np.ndarray, segments: np.ndarray) -> np.ndarray:
        """Return whether ``nodes[i]`` is known to have no ordinary key in the segment ``segments[i]``."""
        assert self.first_segment is not None
        assert self.last_segment is not None
        return (segments < self.first_segment.take(nodes)) | (segments > self.last_segment.take(nodes))


# is_far(level, owners, nodes) tests pairs: ``owners[i]`` is the number of a box of queries, and ``nodes[i]`` a node of
# the level. It returns True where no ordinary key of the node matters to these queries.
IsFar = Callable[[Level, np.ndarray, np.ndarray], np.ndarray]
# merit(squares, heaviest, widest) ranks nodes by their squared distances, weights and classes. The highest is the best.
Merit = Callable[[np.ndarray, np.ndarray | None, np.ndarray | None], np.ndarray]


def boxes_of(points: np.ndarray, is_ordinary: np.ndarray, starts: np.ndarray) -> np.ndarray:
    """Return the boxes of the ordinary ``points`` (n, D) from each of ``starts`` to the next."""
    if not is_ordinary.all():
        points = np.where(is_ordinary[:, None], points, np.nan)
    coordinates = np.ascontiguousarray(points.T)
    boxes = np.concatenate([np.fmin.reduceat(coordinates, starts, 1), -np.fmax.reduceat(coordinates, starts, 1)])
    return np.fmin(boxes, np.inf)  # an empty box turns from NaN to inf


class Tree:
    """A binary tree over the keys of one head. ``levels[0]`` has the leaves, and the last level has two nodes.

    Node i of level n holds ``cell << n`` keys, from ``i * (cell << n)`` on. A level with an odd number of nodes is
    padded with an empty one. ``segments`` has the segment of each key, if queries do not see those of their own.
    The levels lie in the ``store``, by default in memory.
    """

    def __init__(
        self, keys: Cloud, cell: int, factors: np.ndarray, resources: Resources, segments: np.ndarray | None = None,
        store: Store | None = None,
    ) -> None:  # fmt: skip
        self._store = store or Store()
        self._resources = resources
        self._planes_lock = threading.Lock()
        self._known_planes: list[tuple[Array, Array]] = []
        self.tokens = keys.tokens
        self.cell = cell
        self._dim = len(factors)
        self._factors = np.tile(factors, 2)[:, None]  # for both halves of a box
        self._has_weights = keys.weights is not None
        classes = keys.classes
        self._has_classes = classes is not None
        self._has_segments = segments is not None
        leaves = self._empty_level(ceil_div(self.tokens, cell))

        def fill_leaves(tokens: Range) -> None:
            points, kinds = keys.read(tokens)
            starts = np.arange(0, len(tokens), cell)
            nodes = slice(tokens.start // cell, ceil_div(tokens.stop, cell))
            is_ordinary = kinds == ORDINARY
            leaves.boxes[:, nodes] = boxes_of(points, is_ordinary, starts)
            leaves.special[nodes] = np.logical_or.reduceat(kinds == SPECIAL, starts)
            leaves.counts[nodes] = np.add.reduceat(is_ordinary, starts, dtype=np.int32)
            if keys.weights is not None and leaves.lightest is not None and leaves.heaviest is not None:
                weights = keys.weights[tokens.slice]
                leaves.lightest[nodes] = np.minimum.reduceat(np.where(is_ordinary, weights, np.inf), starts)
                leaves.heaviest[nodes] = np.maximum.reduceat(np.where(is_ordinary, weights, -np.inf), starts)
            if classes is not None and leaves.narrowest is not None and leaves.widest is not None:
                own = classes[tokens.slice]
                leaves.narrowest[nodes] = np.minimum.reduceat(np.where(is_ordinary, own, NO_CLASS), starts)
                leaves.widest[nodes] = np.maximum.reduceat(np.where(is_ordinary, own, 0), starts)
            if segments is not None and leaves.first_segment is not None and leaves.last_segment is not None:
                own = segments[tokens.slice]
                leaves.first_segment[nodes] = np.minimum.reduceat(np.where(is_ordinary, own, NO_SEGMENT), starts)
                leaves.last_segment[nodes] = np.maximum.reduceat(np.where(is_ordinary, own, -NO_SEGMENT), starts)
            resources.advance(0)

        # Slices begin at multiples of ``cell``, so no two threads share a leaf.
        resources.map(fill_leaves, resources.slices(self.tokens, factors.nbytes, cell))
        self.levels = [leaves]
        while len(self.levels[-1].special) > 2:
            self.levels.append(self._parents(self.levels[-1]))

    @staticmethod
    def size_bytes(tokens: int, cell: int, point_bytes: int, *, has_weights: bool) -> int:
        """Return a bound on the memory of a tree, with the temporary arrays of its planes."""
        box_bytes = 2 * point_bytes
        leaf_bytes = 2 * box_bytes + LEAF_BYTES  # each leaf has one further node above it, on average
        leaf_bytes += point_bytes  # the gaps between siblings, from which planes are chosen
        if has_weights:
            leaf_bytes += LEAF_WEIGHT_BYTES
        return tokens // cell * leaf_bytes

    def _empty_level(self, nodes: int) -> Level:
        """Return a level with an empty last node, which may be padding. Callers fill all others."""
        nodes += nodes % 2
        dtype = self._factors.dtype

        def array(dtype: Any, empty: float) -> Array:
            entries = self._store.array((nodes,), dtype)
            entries[nodes - 1 :] = np.full(1, empty, dtype)
            return entries

        boxes = self._store.array((2 * self._dim, nodes), dtype, is_transposed=True, caches=BOX_CACHES)
        boxes[:, nodes - 1 :] = np.full((2 * self._dim, 1), np.inf, dtype)
        level = Level(boxes, self._store.array((nodes,), bool), self._store.array((nodes,), np.int32))
        if self._has_weights:
            level = level._replace(lightest=array(dtype, np.inf), heaviest=array(dtype, -np.inf))
        if self._has_classes:
            level = level._replace(narrowest=array(np.uint8, NO_CLASS), widest=array(np.uint8, 0))
        if self._has_segments:
            level = level._replace(first_segment=array(np.int32, NO_SEGMENT), last_segment=array(np.int32, -NO_SEGMENT))
        return level

    def _pairs_of(self, level: Level) -> list[Range]:
        """Return the slices in which to go through the pairs of siblings of a ``level``."""
        return self._resources.slices(len(level.special) // 2, 2 * self._factors.nbytes)

    def _parents(self, below: Level) -> Level:
        level = self._empty_level(len(below.special) // 2)
        joins: list[Callable[..., np.ndarray]] = [np.minimum, np.logical_or, _capped_sum]  # for each field
        joins += 3 * [np.minimum, np.maximum]
        for some in self._pairs_of(below):
            for join, children, parents in zip(joins, below, level, strict=True):
                if children is not None and parents is not None:
                    siblings = children[..., some.scaled(2).slice]
                    parents[..., some.slice] = join(siblings[..., ::2], siblings[..., 1::2])
        return level

    @property
    def box(self) -> np.ndarray:
        """The box (2 D, 1) of all ordinary keys."""
        return self.levels[-1].boxes[:, :].min(axis=1, keepdims=True)

    @lazy_attribute
    def heaviest(self) -> float:
        """The largest weight of an ordinary key."""
        weights = self.levels[-1].heaviest
        return 0.0 if weights is None else float(weights[:].max())

    def level_of(self, keys: int) -> int:
        """Return the lowest level whose nodes hold at least this many ``keys``, or else the highest level."""
        return min(((keys - 1) // self.cell).bit_length(), len(self.levels) - 1)

    @property
    def _planes(self) -> list[tuple[Array, Array]]:
        """For each level, the axis and the coordinate that best separate each pair of siblings."""
        with self._planes_lock:  # the threads of a search need them at the same time
            if not self._known_planes:
                self._known_planes = list(map(self._planes_of, self.levels))
            return self._known_planes

    def _planes_of(self, level: Level) -> tuple[Array, Array]:
        shape = (len(level.special) // 2,)
        axes = self._store.array(shape, np.int32)
        middles = self._store.array(shape, self._factors.dtype)
        for some in self._pairs_of(level):
            boxes = level.boxes[:, some.scaled(2).slice]
            right_low = boxes[: self._dim, 1::2]
            minus_left_high = boxes[self._dim :, ::2]
            widest = ((right_low + minus_left_high) * self._factors[: self._dim]).argmax(axis=0)  # the widest gap
            pairs = np.arange(len(some))
            axes[some.slice] = widest
            middles[some.slice] = (right_low[widest, pairs] - minus_left_high[widest, pairs]) / 2
        return axes, middles

    def descend(self, points: np.ndarray, level: int) -> np.ndarray:
        """Return for each of the ``points`` (n, D) a node of ``level`` that is probably near it."""
        nodes = np.zeros(len(points), np.intp)
        point_starts = np.arange(len(points)) * self._dim
        coordinates = points.ravel()
        for axes, middles in reversed(self._planes[level:]):
            is_right = coordinates.take(point_starts + axes.take(nodes, mode="clip")) > middles.take(nodes, mode="clip")
            nodes = 2 * nodes + is_right
        return nodes

    def best_nodes(
        self, points: np.ndarray, level: int, width: int, merit: Merit, segments: np.ndarray | None
    ) -> np.ndarray:
        """Return the best distinct nodes (n, width) of ``level`` for the ``points`` (D, n), by a beam search.

        The best node comes first, and the nearer one wins a tie of the ``merit``. The last nodes of a row may be empty,
        or lie beyond the end of the level. A node counts as empty for point i if all its keys are in ``segments[i]``.
        """
        opposite = np.concatenate([-points, points])[..., None]
        nodes = np.zeros((points.shape[1], 1), np.intp)
        for tried in reversed(self.levels[level:]):
            nodes = np.hstack([2 * nodes, 2 * nodes + 1])
            gaps = np.maximum(tried.boxes.take(nodes, axis=1, mode="clip") + opposite, 0)
            weights = None if tried.heaviest is None else tried.heaviest.take(nodes, mode="clip")
            squares = _squares(gaps, self._factors[..., None])
            is_empty = (nodes >= len(tried.counts)) | (tried.counts.take(nodes, mode="clip") == 0)
            if segments is not None:
                is_empty |= tried.lie_within(nodes, segments[:, None])
            ranking = np.lexsort((squares, -merit(squares, weights, classes_at(tried.widest, nodes)), is_empty))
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
        """Return the distance of each of the ``nodes`` from a box, which is given by its opposite."""
        gaps = level.boxes.take(nodes, axis=1)
        gaps += opposites
        return _squares(np.maximum(gaps, 0, out=gaps), self._factors)

    def nearest(self, points: np.ndarray, level: Level, nodes: np.ndarray) -> np.ndarray:
        """Return the distances (n, m) of ``points`` (D, n, m) from their n ``nodes``. The points are overwritten."""
        boxes = level.boxes.take(nodes, axis=1)[..., None]
        points -= np.minimum(np.maximum(points, boxes[: self._dim]), -boxes[self._dim :])
        return _squares(points, self._factors[: self._dim, None])

    def live_runs(self, boxes: np.ndarray, is_far: IsFar, lowest: int, max_nodes: int) -> np.ndarray:
        """Search the tree for each box of queries, and return the runs of keys that may matter to it.

        ``boxes`` are the numbers by which ``is_far`` knows the boxes. A node is *live* if it is not far, or has special
        keys, whose scores have no bounds. A box's search ends at level ``lowest``, or at the first level with more than
        ``max_nodes`` live nodes.

        Each column of the result (3, n) is a run: the number of the box, the first key, and the key after the last.
        """
        top = len(self.levels) - 1
        lowest = min(lowest, top)
        # The pairs of a box and a node that are still searched, grouped by box. All begin above the top level.
        owners = boxes
        nodes = np.zeros(len(boxes), np.intp)
        finished_runs = []
        for number in range(top, lowest - 1, -1):
            level = self.levels[number]
            node_keys = self.cell << number

            # Replace each node by its two children, and keep the live ones.
            owners = owners.repeat(2)
            nodes = (2 * nodes).repeat(2)
            nodes[1::2] += 1
            is_live = ~is_far(level, owners, nodes) | level.special.take(nodes)
            live = np.flatnonzero(is_live & (nodes * node_keys < self.tokens))
            owners = owners.take(live)
            nodes = nodes.take(live)

            limit = max_nodes if number > lowest else 0  # at the lowest level, all searches end
            box_is_finished = np.bincount(owners) > limit
            if box_is_finished.any():
                is_finished = box_is_finished.take(owners)
                nodes_to_keys = np.array([[1], [node_keys], [node_keys]])  # the number of the box stays
                finished_runs.append(_runs(owners[is_finished], nodes[is_finished]) * nodes_to_keys)
                owners = owners[~is_finished]
                nodes = nodes[~is_finished]
        runs = np.concatenate([np.zeros((3, 0), np.intp), *finished_runs], axis=1)
        runs[2] = np.minimum(runs[2], self.tokens)  # the last node may be incomplete
        return runs


def _capped_sum(counts: np.ndarray, other_counts: np.ndarray) -> np.ndarray:
    return np.minimum(counts + other_counts, MAX_COUNT)


def _squares(differences: np.ndarray, factors: np.ndarray) -> np.ndarray:
    """Return the squared lengths of the columns of ``differences``, which are overwritten."""
    differences *= factors
    return np.square(differences, out=differences).sum(axis=0)


def _runs(owners: np.ndarray, nodes: np.ndarray) -> np.ndarray:
    """Join consecutive nodes of one owner into runs (3, n): the owner, the first node, and the node after the last."""
    borders = np.flatnonzero((owners[1:] != owners[:-1]) | (nodes[1:] != nodes[:-1] + 1))
    first, last = np.append(0, borders + 1), np.append(borders, -1)
    return np.stack([owners[first], nodes[first], nodes[last] + 1])
