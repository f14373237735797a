"""Finds the keys whose *terms*, entries times elements of ``v``, matter to each leaf of the rows of one product.

The matrix's own search does not know ``v``. This one adds ``log(abs(v))`` to the scores as the *weights* of the keys.
It runs for each product, so it keeps the order of the matrix's search, and rests a row's floor on a few keys only.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import NamedTuple, cast

import numpy as np

from ...calls.arguments import max_threads
from ...calls.request import Pass
from ...scoring.ranges import Range
from ...scoring.scores.score import Distance
from ...skipping.bounds.decay import DistanceRounding, decay_of
from ...skipping.bounds.token_tables import TokenTables
from ...skipping.inputs.reading import IS_SPECIAL, TEMPORARY_SLICES, Resources, Side
from ...skipping.search.boxes import MAX_NODES, Level, Tree, boxes_of
from ...skipping.search.floors import widened
from ...skipping.search.heads import largest_square
from ...skipping.sort.clouds import HIDDEN, ORDINARY, SPECIAL, SortedCloud, classes_at
from ...skipping.verdict import NORMALIZER

# The keys in the smallest node. Smaller nodes take longer to search than the pairs that they save.
CELL = 24
# A leaf takes the best key of this many nodes for the floors of its rows.
WITNESSES = 2
# Runs are joined across at most this many keys, which take less time than another run.
JOINED_KEYS = 24
# Each slice of leaves has a large fixed cost, and seldom fills its arrays, so it may be larger than a first pass's.
MAX_SLICE_BYTES = 4 << 20
# The temporary arrays of a token: its norm or its weight, and what these are computed from.
TOKEN_BYTES = 32


class _Leaves(NamedTuple):
    """The leaves with these ``numbers``: their ``points`` (D, leaves, rows), and the ``classes`` of these, if any.

    A short leaf repeats its last row. A leaf that ``has_special`` rows needs all keys.
    """

    numbers: np.ndarray
    points: np.ndarray
    classes: np.ndarray | None
    boxes: np.ndarray
    has_special: np.ndarray


class TermSearch:
    """Searches the points of a ``checked`` pass, which are in memory and sorted, in leaves of ``leaf`` rows."""

    @np.errstate(all="ignore")
    def __init__(self, checked: Pass, leaf: int, tables: TokenTables | None, resources: Resources) -> None:
        score = cast(Distance, checked.attention.score)
        _, _, keys, dim = checked.inputs.k.shape
        self._dtype = checked.rows.dtype.name
        self._leaf = leaf
        self._resources = resources
        self._gap = NORMALIZER.score_gap(self._dtype, keys)
        self._factors = score.factors(dim).astype(self._dtype)
        rounding = DistanceRounding.of(dim, self._dtype)
        self._queries = self._cloud_of(Side({"q": checked.inputs.q}, self._dtype, tables=tables, axis="query"))
        self._keys = self._cloud_of(Side({"k": checked.inputs.k}, self._dtype, tables=tables, axis="key"))
        tree = Tree(self._keys, CELL, self._factors, resources)
        limit = float(rounding.raised(largest_square(self._queries, tree, self._factors, resources)))
        self._decay = decay_of(score, 0, limit, rounding) if tables is None else tables.decay(limit)
        self.size_bytes = _held_bytes(checked, tables)

    @classmethod
    def within(cls, checked: Pass, leaf: int, room_bytes: int) -> TermSearch | None:
        """Return None if the search does not fit ``room_bytes``, without its runs."""
        _, _, keys, dim = checked.inputs.k.shape
        dtype = checked.rows.dtype
        point_bytes = dim * dtype.itemsize
        tables = TokenTables.of(checked.attention.score, DistanceRounding.of(dim, dtype.name))
        room_bytes -= _held_bytes(checked, tables) + TOKEN_BYTES * max(checked.rows.shape[2], keys)
        room_bytes -= Tree.size_bytes(keys, CELL, point_bytes, has_weights=True)
        threads = max_threads(checked.request.options, None)
        resources = Resources.within(room_bytes, threads, _leaf_bytes(leaf, point_bytes))
        if resources.size_bytes > room_bytes:
            return None
        slice_bytes = min(MAX_SLICE_BYTES, room_bytes // (resources.threads * TEMPORARY_SLICES))
        return cls(checked, leaf, tables, replace(resources, slice_bytes=max(slice_bytes, resources.slice_bytes)))

    def _cloud_of(self, side: Side) -> SortedCloud:
        points, _, flags = side.read((0, 0), Range(0, side.tokens), self._resources)
        return SortedCloud(points, self._dtype, flags & IS_SPECIAL, classes=side.listed_classes())

    @property
    def has_finite_entries(self) -> bool:
        """Whether all entries are known to be finite, so that leaving out the zeros of ``v`` hides no NaN."""
        return self._decay.ceiling < np.inf and not (self._queries.kinds[:].any() or self._keys.kinds[:].any())

    @np.errstate(all="ignore")
    def runs(self, leaves: np.ndarray, v: np.ndarray, max_runs: int) -> np.ndarray | None:
        """Return the runs (3, n) of the ``leaves`` for a finite, sorted ``v``; None if they exceed ``max_runs``.

        A run is the number of a leaf, the first key, and the key after the last. In each row and column, the terms
        that are left out add up to less than the rounding error of the largest, or underflow.
        """
        runs = np.zeros((3, 0), np.intp)
        for column in v.T:
            found = self._runs_of_column(leaves, column, max_runs)
            runs = _joined(np.hstack([runs, *found]), len(v))
            if max(sum(some.shape[1] for some in found), runs.shape[1]) > max_runs:
                return None
        return runs

    def _runs_of_column(self, leaves: np.ndarray, column: np.ndarray, max_runs: int) -> list[np.ndarray]:
        """Return the runs of each slice of the ``leaves``. It stops once they exceed ``max_runs``."""
        kinds = np.where(column == 0, np.uint8(HIDDEN), self._keys.kinds[:])
        weights = np.where(kinds == ORDINARY, np.log(np.abs(column)), -np.inf)
        tree = Tree(replace(self._keys, kinds=kinds, weights=weights), CELL, self._factors, self._resources)
        found: list[np.ndarray] = []

        def search(some: Range) -> None:
            if sum(runs.shape[1] for runs in found) <= max_runs:
                found.append(self._runs_of(tree, weights, leaves[some.slice]))

        self._resources.map(search, self._resources.slices(len(leaves), _leaf_bytes(self._leaf, self._factors.nbytes)))
        return found

    def _runs_of(self, tree: Tree, weights: np.ndarray, numbers: np.ndarray) -> np.ndarray:
        """Return the runs of the leaves with these ``numbers`` for one column."""
        leaves = self._leaves(numbers)
        widest = None if leaves.classes is None else leaves.classes.max(axis=1)
        thresholds = widened(self._floors(tree, weights, leaves), -1, self._dtype) - self._gap
        underflow = math.log(np.finfo(self._dtype).smallest_subnormal) - math.log(2 * tree.tokens) - tree.heaviest
        opposites = np.roll(leaves.boxes, len(self._factors), axis=0)

        def is_far(level: Level, owners: np.ndarray, nodes: np.ndarray) -> np.ndarray:
            assert level.heaviest is not None
            scores = thresholds.take(owners) - widened(level.heaviest[:], 1, self._dtype).take(nodes)
            decay = self._decay.between(classes_at(widest, owners), classes_at(level.widest, nodes))
            gaps = tree.gaps(level, nodes, opposites.take(owners, axis=1))
            return decay.is_below(gaps, np.fmax(scores, underflow)) | (level.counts.take(nodes) == 0)

        lowest = tree.level_of(self._leaf // 2)
        runs = tree.live_runs(np.flatnonzero(~leaves.has_special), is_far, lowest, MAX_NODES)
        special = np.flatnonzero(leaves.has_special)
        runs = np.hstack([runs, [special, 0 * special, np.full_like(special, tree.tokens)]])
        runs[0] = numbers[runs[0]]
        return _joined(runs, tree.tokens)

    def _leaves(self, numbers: np.ndarray) -> _Leaves:
        queries = self._queries
        rows = np.minimum(numbers[:, None] * self._leaf + np.arange(self._leaf), queries.tokens - 1)
        points = queries.points.take(rows.ravel(), axis=0)
        kinds = queries.kinds[:].take(rows)
        boxes = boxes_of(points, kinds.ravel() == ORDINARY, np.arange(0, rows.size, self._leaf))
        coordinates = points.T.reshape(-1, *rows.shape)
        return _Leaves(numbers, coordinates, classes_at(queries.classes, rows), boxes, (kinds == SPECIAL).any(axis=1))

    def _floors(self, tree: Tree, weights: np.ndarray, leaves: _Leaves) -> np.ndarray:
        """Return for each leaf a lower bound on the logarithm of the largest term of each of its rows."""
        dim = len(self._factors)
        centres = (leaves.boxes[:dim] - leaves.boxes[dim:]) / 2
        nodes = tree.best_nodes(centres, 0, WITNESSES, self._merit, None)
        candidates = np.minimum(nodes[:, :, None] * CELL + np.arange(CELL), tree.tokens - 1)
        flat = candidates.reshape(len(nodes), -1)
        squares = tree.distances(centres, self._keys.points.take(flat, axis=0))
        merits = self._merit(squares, weights.take(flat), classes_at(self._keys.classes, flat))
        best = np.fmax(merits, -np.inf).reshape(candidates.shape).argmax(axis=2, keepdims=True)

        floors = np.full(leaves.points.shape[1:], -np.inf)
        for keys in np.take_along_axis(candidates, best, axis=2).swapaxes(0, 1):
            squares = tree.distances(self._keys.points.take(keys[:, 0], axis=0).T, leaves.points.transpose(1, 2, 0))
            scores = self._decay.between(leaves.classes, classes_at(self._keys.classes, keys)).floor_at(squares)
            # A row is scaled by the largest entry that it keeps, so that one must not underflow.
            scores[scores < math.log(np.finfo(self._dtype).tiny)] = -np.inf
            np.fmax(floors, scores + widened(weights.take(keys), -1, self._dtype), out=floors)
        return floors.min(axis=1)

    def _merit(self, squares: np.ndarray, weights: np.ndarray | None, widest: np.ndarray | None) -> np.ndarray:
        return self._decay.between(None, widest).merit(squares, weights)


def _held_bytes(checked: Pass, tables: TokenTables | None) -> int:
    """Return the memory of the kinds of the tokens, and of the classes and bounds of any ``tables``."""
    table_bytes = 0 if tables is None else tables.entries + tables.size_bytes
    return checked.inputs.q.shape[2] + checked.inputs.k.shape[2] + table_bytes


def _leaf_bytes(leaf: int, point_bytes: int) -> int:
    """Return the memory of one temporary array for a leaf: of its live nodes, or of its rows."""
    return max(MAX_NODES, leaf) * max(8, point_bytes)


def _joined(runs: np.ndarray, keys: int) -> np.ndarray:
    """Return the ``runs`` in order, with those of a leaf joined if they overlap or nearly touch."""
    if not runs.size:
        return runs
    stride = keys + JOINED_KEYS + 1  # lays the keys of all leaves along one line
    starts, stops = np.sort(runs[0] * stride + runs[1:])
    is_first = np.append(True, starts[1:] > stops[:-1] + JOINED_KEYS)
    leaves, first_keys = np.divmod(starts[is_first], stride)
    return np.stack([leaves, first_keys, stops[np.roll(is_first, -1)] - leaves * stride])
