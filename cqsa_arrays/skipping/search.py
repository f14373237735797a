"""Finds the keys that may matter to each leaf of the queries of one head."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from ..scoring.ranges import Range
from ..system.lazy import lazy_attribute
from .boxes import MAX_NODES, IsFar, Level, Tree, boxes_of
from .clouds import HIDDEN, ORDINARY, SPECIAL, Cloud
from .decay import Rounding
from .floors import Floors, widened
from .reading import Resources

# The distances that a sorted query computes for each key that it needs.
PROBES = 3
# The search of a head ends if all but one of so many leaves from all over it cost more than this share of the keys.
TRIALS, DENSE_SHARE = 7, 0.6
# A row looks for no better floor if it can gain at most this share of the gap.
GOOD_FLOOR_SHARE = 0.25
# The nodes in which a costly leaf looks for better floors, and the most on one level that it tests for each query.
BEAM_NODES = 4
MAX_ROW_NODES = 32


class _Leaves(NamedTuple):
    """Consecutive queries, in leaves that begin at ``starts``.

    Each query has a number in ``rows``, ``points`` (D, n) and a floor; +inf if it needs only the special keys.
    ``boxes`` (2 D, leaves) hold the ordinary queries.
    """

    rows: np.ndarray
    points: np.ndarray
    floors: np.ndarray
    starts: np.ndarray
    boxes: np.ndarray
    has_special: np.ndarray

    @property
    def sizes(self) -> np.ndarray:
        return np.diff(self.starts, append=len(self.rows))


@dataclass(frozen=True)
class HeadSearch:
    """A key may go if its score is ``gap`` below the floor of each query of a leaf.

    Leaves begin at the multiples of ``leaf`` and at the ``borders``. One with more than ``costly_keys`` is searched
    again, more closely. Each run takes as long as ``run_keys``. If the problem ``is_square``, query i is key i,
    and ``sees_own`` says that the intervals of the mask show it.
    """

    queries: Cloud
    floors: Floors
    gap: int
    leaf: int
    costly_keys: float
    run_keys: float
    borders: np.ndarray
    is_square: bool
    sees_own: bool
    factors: np.ndarray
    resources: Resources

    @property
    def _tree(self) -> Tree:
        return self.floors.tree

    @lazy_attribute
    def _rounding(self) -> Rounding:
        return Rounding.of(len(self.factors), self.factors.dtype.name)

    def runs(self, max_runs: int) -> np.ndarray | None:
        """Return the runs (3, n) of all leaves: first row, first key, end. Return None if they exceed ``max_runs``.

        Each leaf has at least one run, which may be empty, and its nearest run comes first.
        """
        if self._is_dense():
            return np.array([[0], [0], [self._tree.tokens]])
        counts: list[int] = []

        def search(rows: Range) -> np.ndarray:
            runs = self._runs_of(rows) if sum(counts) <= max_runs else np.zeros((3, 0), np.intp)
            counts.append(runs.shape[1])
            return runs

        slices = self.resources.slices(self.queries.tokens, max(24, self.factors.nbytes), self.leaf)
        runs = self.resources.map(search, slices)
        return None if sum(counts) > max_runs else np.ascontiguousarray(np.hstack(runs))

    @np.errstate(all="ignore")
    def _is_dense(self) -> bool:
        leaves = self.queries.tokens // self.leaf
        if leaves <= 32 * TRIALS:
            return False
        cheap_leaves = 0
        for trial in range(TRIALS):
            start = (2 * trial + 1) * leaves // (2 * TRIALS) * self.leaf
            rows, low, high = self._runs_of(Range(start, start + self.leaf))
            cheap_leaves += (high - low + self.run_keys)[rows == start].sum() <= DENSE_SHARE * self._tree.tokens
            if cheap_leaves > 1:
                return False
        return True

    def _runs_of(self, rows: Range) -> np.ndarray:
        points, kinds = self.queries.read(rows)
        borders = self.borders[(self.borders > rows.start) & (self.borders < rows.stop)]
        starts = np.union1d(np.arange(0, len(rows), self.leaf), borders - rows.start)
        leaves = self._leaves(rows, points, kinds, starts)
        visible = np.flatnonzero(np.logical_or.reduceat(kinds != HIDDEN, starts))
        runs = self._improved(leaves, self._live_runs(visible, self._test_of_boxes(leaves), MAX_NODES))
        empty = np.flatnonzero(np.bincount(runs[0], minlength=len(starts)) == 0)
        runs = np.hstack([runs, empty * np.array([[1], [0], [0]])])
        homes = self._homes(leaves.rows[starts], points[starts], 0)[runs[0]] * self._tree.cell
        is_nearest = (runs[1] <= homes) & (homes < runs[2])
        runs = runs[:, np.argsort(2 * runs[0] - is_nearest, kind="stable")]
        runs[0] = leaves.rows[starts][runs[0]]
        return runs

    def _leaves(self, rows: Range, points: np.ndarray, kinds: np.ndarray, starts: np.ndarray) -> _Leaves:
        """Return the leaves with floors from the own key of each query, or else from the keys around it."""
        numbers = np.arange(rows.start, rows.stop)
        is_ordinary = kinds == ORDINARY
        floors = np.where(is_ordinary, self._own_floors(rows), np.inf)
        coordinates = np.ascontiguousarray(points.T)
        if len(poor := np.flatnonzero(floors < self._good_floor)):
            level = self._tree.level_of(self.floors.rank * (1 if self.floors.keys is None else PROBES))
            nodes = self._nodes_around(numbers[poor], points.take(poor, axis=0), level)
            nearby = self.floors.in_nodes(numbers[poor], coordinates.take(poor, axis=1), level, nodes)
            floors[poor] = np.fmax(floors[poor], nearby)
        has_special = np.logical_or.reduceat(kinds == SPECIAL, starts)
        return _Leaves(numbers, coordinates, floors, starts, boxes_of(points, is_ordinary, starts), has_special)

    @lazy_attribute
    def _good_floor(self) -> float:
        """A floor that no key could raise by much: a little below the best score with the heaviest weight."""
        best = widened(self.floors.decay.best_floor + self._tree.heaviest, -1, self._rounding.dtype)
        return max(float(best) - GOOD_FLOOR_SHARE * self.gap, -float(np.finfo(np.float64).max))

    def _own_floors(self, rows: Range) -> np.ndarray:
        """Return the scores of the rows with their own keys, if these serve as floors."""
        floors = np.full(len(rows), -np.inf)
        if not (self.is_square and self.sees_own and self.floors.rank == 1):
            return floors
        keys = rows & Range(0, self._tree.tokens)
        floors[: len(keys)] = self.floors.decay.floor_at(np.zeros(1))
        if self.floors.weights is not None:
            floors[: len(keys)] += widened(self.floors.weights[keys.slice], -1, self._rounding.dtype)
        return np.fmax(floors, -np.inf)

    def _homes(self, rows: np.ndarray, points: np.ndarray, level: int) -> np.ndarray:
        """Return for each row a node of ``level`` that is probably near its point."""
        if not self.is_square:
            return self._tree.descend(points, level)
        homes = rows // (self._tree.cell << level)
        if (is_hidden_key := rows >= self._tree.tokens).any():
            homes[is_hidden_key] = self._tree.descend(points[is_hidden_key], level)
        return homes

    def _nodes_around(self, rows: np.ndarray, points: np.ndarray, level: int) -> np.ndarray:
        homes = self._homes(rows, points, level)[:, None]
        if self.floors.keys is not None:
            return homes
        if self.floors.layers is not None and not self.is_square:  # tokens that are near often are so in space
            homes = np.hstack([homes, rows[:, None] // (self._tree.cell << level)])
        return np.hstack([homes - 1, homes, homes + 1])

    def _thresholds(self, floors: np.ndarray) -> np.ndarray:
        """Return the scores below which keys do not matter. A score of -inf never does."""
        thresholds = widened(floors, -1, self._rounding.dtype) - self.gap
        may_overflow = thresholds < -float(np.finfo(self._rounding.dtype).max)
        return np.maximum(np.where(may_overflow, -np.inf, thresholds), -np.finfo(np.float64).max)

    def _test_of_boxes(self, leaves: _Leaves) -> IsFar:
        """Return the test whether the best score that a node may have for a leaf is below its lowest threshold."""
        thresholds = self._thresholds(np.minimum.reduceat(leaves.floors, leaves.starts))
        thresholds[leaves.has_special] = -np.inf
        reaches = self.floors.decay.reach(thresholds)
        opposites = np.roll(leaves.boxes, len(self.factors), axis=0)

        def is_far(level: Level, owners: np.ndarray, nodes: np.ndarray) -> np.ndarray:
            gaps = self._tree.gaps(level, nodes, opposites.take(owners, axis=1))
            if level.heaviest is None:
                return gaps > reaches.take(owners)
            weights = widened(level.heaviest.take(nodes), 1, self._rounding.dtype)
            return gaps > self.floors.decay.reach(thresholds.take(owners) - weights)

        return is_far

    def _test_of_rows(self, leaves: _Leaves) -> IsFar:
        """Return the test whether a node is beyond the reach of each single query of a leaf.

        Seen from afar, all keys of a cluster are nearly equally distant: the box of a leaf cannot tell them apart.
        """
        heaviest = widened(self._tree.heaviest, 1, self._rounding.dtype)
        rows = leaves.starts[:, None] + np.minimum(np.arange(self.leaf), leaves.sizes[:, None] - 1)
        reaches = self.floors.decay.reach(self._thresholds(leaves.floors) - heaviest)[rows]
        points = leaves.points[:, rows]
        is_far_from_box = self._test_of_boxes(leaves)

        def is_far(level: Level, owners: np.ndarray, nodes: np.ndarray) -> np.ndarray:
            far = is_far_from_box(level, owners, nodes)
            undecided = np.flatnonzero(~far)
            for some in self.resources.slices(len(undecided), self.leaf * max(8, self.factors.nbytes)):
                pairs = undecided[some.slice]
                squares = self._tree.nearest(points.take(owners[pairs], axis=1), level, nodes[pairs])
                far[pairs] = ~(squares <= reaches.take(owners[pairs], axis=0)).any(axis=1)  # NaN: no ordinary query
            return far

        return is_far

    def _live_runs(self, leaves: np.ndarray, is_far: IsFar, max_nodes: int) -> np.ndarray:
        lowest = (self.leaf // 2 // self._tree.cell).bit_length() - 1
        slices = self.resources.slices(len(leaves), max_nodes * max(8, self.factors.nbytes))
        runs = [self._tree.live_runs(leaves[some.slice], is_far, lowest, max_nodes) for some in slices]
        return np.hstack([np.zeros((3, 0), np.intp), *runs])

    def _costly(self, leaves: _Leaves, runs: np.ndarray) -> np.ndarray:
        """Return the leaves that have many keys, perhaps only because they are far from all or have poor floors."""
        is_settled = np.logical_and.reduceat(leaves.floors >= self._good_floor, leaves.starts)
        return np.flatnonzero((_keys_of(leaves, runs) > self.costly_keys) & ~is_settled & ~leaves.has_special)

    def _improved(self, leaves: _Leaves, runs: np.ndarray) -> np.ndarray:
        """Return ``runs`` with fewer keys for the costly leaves: by better floors, and then by testing each query."""
        if not len(costly := self._costly(leaves, runs)):
            return runs
        self._raise_floors(leaves, costly)
        runs = _with_better(leaves, runs, costly, self._live_runs(costly, self._test_of_boxes(leaves), MAX_NODES))
        if not len(costly := self._costly(leaves, runs)):
            return runs
        return _with_better(leaves, runs, costly, self._live_runs(costly, self._test_of_rows(leaves), MAX_ROW_NODES))

    def _merit(self, squares: np.ndarray, weights: np.ndarray | None) -> np.ndarray:
        return -squares if weights is None else self.floors.decay.floor_at(squares) + weights

    def _raise_floors(self, leaves: _Leaves, chosen: np.ndarray) -> None:
        """Try the best nodes of each ``chosen`` leaf, and their ancestors while these have too few visible keys."""
        dim = len(self.factors)
        level = self._tree.level_of(self.floors.rank)
        centres = (leaves.boxes[:dim, chosen] - leaves.boxes[dim:, chosen]) / 2
        nodes = self._tree.best_nodes(centres, level, BEAM_NODES, self._merit).repeat(leaves.sizes[chosen], axis=0)
        rows = np.flatnonzero(np.isin(np.arange(len(leaves.starts)), chosen).repeat(leaves.sizes))
        floors = self.floors.in_nodes(leaves.rows[rows], leaves.points[:, rows], level, nodes)
        leaves.floors[rows] = np.fmax(leaves.floors[rows], floors)
        for higher in range(level + 1, len(self._tree.levels)):
            lacks_floor = leaves.floors[rows] == -np.inf
            rows = rows[lacks_floor]
            nodes = nodes[lacks_floor, :1] // 2
            if not len(rows):
                return
            leaves.floors[rows] = self.floors.by_corners(leaves.rows[rows], leaves.points[:, rows], higher, nodes)


def _keys_of(leaves: _Leaves, runs: np.ndarray) -> np.ndarray:
    return np.bincount(runs[0], runs[2] - runs[1], len(leaves.starts))


def _with_better(leaves: _Leaves, runs: np.ndarray, searched: np.ndarray, new_runs: np.ndarray) -> np.ndarray:
    """Return the ``new_runs`` of the ``searched`` leaves that have fewer keys in them, and else the ``runs``."""
    is_better = np.zeros(len(leaves.starts), bool)
    is_better[searched] = (_keys_of(leaves, new_runs) < _keys_of(leaves, runs))[searched]
    return np.hstack([runs[:, ~is_better[runs[0]]], new_runs[:, is_better[new_runs[0]]]])
