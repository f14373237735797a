"""Finds the keys that may matter to each leaf of the queries of one head."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from ...scoring.ranges import Range
from ...system.arithmetic import ceil_div
from ...system.caches import lazy_attribute
from ..bounds.decay import DistanceRounding
from ..inputs.reading import Resources
from ..sort.clouds import HIDDEN, ORDINARY, SPECIAL, Cloud, classes_at
from .boxes import MAX_NODES, IsFar, Level, Tree, boxes_of
from .floors import Floors, widened

# These numbers trade the time of a search against the pairs that it skips. None of them affects which pairs are safe to
# skip, so a poor value only costs time.

# A query of sorted points measures this many keys for each one that it needs, because its node may lack the nearest.
PROBES = 3
# TRIALS leaves from all over a head are searched first. The head stays dense unless at least two of them cost at most
# DENSE_SHARE of the keys. One alone may be an outlier, and a smaller gain would hardly pay for the search.
TRIALS = 7
DENSE_SHARE = 0.6
# A head has trials only if it has more leaves than this, so that they add little to a search.
MAX_UNTRIED_LEAVES = 32 * TRIALS
# A floor is *good* if no key could raise it by more than this share of the gap. The search does not try to improve it:
# a Gaussian's reach would shrink by only about a tenth.
GOOD_FLOOR_SHARE = 0.25
# The number of nodes in which a costly leaf looks for better floors. The nearest box need not hold the nearest key.
BEAM_NODES = 4
# A search that tests each query of a leaf stops at a level with more live nodes than this. Each node costs a distance
# for every query, instead of one for their box.
MAX_ROW_NODES = 32
# A row is a *stray* if its squared reach is this many times the lower quartile of its leaf. The ratio is large, so
# that the usual spread of reaches starts no beam searches.
STRAY_RATIO = 32
# Each stray gets a beam search if its leaf needs more keys than this. Computing them takes about as long.
STRAY_KEYS = 2048


class _Leaves(NamedTuple):
    """Consecutive queries, in leaves that begin at ``starts``.

    For each query, there are its number in ``rows``, its column of ``points`` (D, n), and its entry of ``floors``,
    which is +inf unless the query is ordinary. A floor is good enough once it reaches the entry of ``good_floors``.

    For each leaf, ``boxes`` (2 D, leaves) bound its ordinary queries, and ``widest`` is their highest class, if they
    have classes. A leaf that ``has_special`` queries needs all keys. ``hidden_segments`` has the segment that no query
    of the leaf sees, or -1.
    """

    rows: np.ndarray
    points: np.ndarray
    floors: np.ndarray
    good_floors: np.ndarray
    starts: np.ndarray
    boxes: np.ndarray
    widest: np.ndarray | None
    has_special: np.ndarray
    hidden_segments: np.ndarray | None

    @property
    def sizes(self) -> np.ndarray:
        return np.diff(self.starts, append=len(self.rows))


@dataclass(frozen=True)
class HeadSearch:
    """The search of one head. A key is skipped if its score is ``gap`` below the floor of each query of a leaf.

    Leaves begin at the multiples of ``leaf`` and at the ``borders``. A leaf with more than ``costly_keys`` keys is
    searched again, more closely. A run takes as long as ``run_keys`` more keys. If the problem ``is_square``, query i
    is key i, and ``sees_own`` says whether the intervals of the mask show that pair. ``own_floors`` may bound that
    pair's score for some rows more closely than their classes do.

    Until ``_runs_of`` returns them, runs name their leaf by its index in ``_Leaves``, not by its first row.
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
    own_floors: Callable[[Range], np.ndarray] | None = None

    @property
    def _tree(self) -> Tree:
        return self.floors.tree

    @lazy_attribute
    def _rounding(self) -> DistanceRounding:
        return DistanceRounding.of(len(self.factors), self.factors.dtype.name)

    def runs(self, max_runs: int) -> Iterator[np.ndarray]:
        """Yield the runs (3, n) of ascending leaves: first row, first key, end.

        Each leaf has at least one run, which may be empty, and its nearest run comes first. The leaves are searched in
        batches that cannot have more than ``max_runs``, except that each thread gets at least one slice.
        """
        if self._is_dense():
            yield np.array([[0], [0], [self._tree.tokens]])
            return

        def search(rows: Range) -> np.ndarray:
            self.resources.advance(len(rows))
            return self._runs_of(rows)

        threads = self.resources.threads
        slices = self.resources.slices(self.queries.tokens, max(24, self.factors.nbytes), self.leaf)
        slice_runs = MAX_NODES * ceil_div(len(slices[0]), self.leaf)
        for some in Range(0, len(slices)).split(threads * max(1, max_runs // (threads * slice_runs))):
            yield from self.resources.map(search, slices[some.slice])

    @np.errstate(all="ignore")
    def _is_dense(self) -> bool:
        """Whether trial leaves need so many keys that the search is not worth making. Small heads skip the trials."""
        leaves = self.queries.tokens // self.leaf
        if leaves <= MAX_UNTRIED_LEAVES:
            return False
        cheap_leaves = 0
        for trial in range(TRIALS):
            start = (2 * trial + 1) * leaves // (2 * TRIALS) * self.leaf  # the middle of one of TRIALS equal parts
            rows, low, high = self._runs_of(Range(start, start + self.leaf))
            cost_in_keys = (high - low + self.run_keys)[rows == start].sum()  # a border may have split the leaf
            if cost_in_keys <= DENSE_SHARE * self._tree.tokens:
                cheap_leaves += 1
            if cheap_leaves > 1:
                return False
        return True

    def _runs_of(self, rows: Range) -> np.ndarray:
        """Return the runs of the leaves of ``rows``, in the form of ``runs``."""
        points, kinds = self.queries.read(rows)
        borders = self.borders[(self.borders > rows.start) & (self.borders < rows.stop)]
        starts = np.union1d(np.arange(0, len(rows), self.leaf), borders - rows.start)
        leaves = self._leaves(rows, points, kinds, starts)
        visible_leaves = np.flatnonzero(np.logical_or.reduceat(kinds != HIDDEN, starts))
        if self.floors.key_classes is not None:  # with several tiers, the home of a row is often not near it
            unsettled = self._unsettled(leaves)
            if len(unsettled):
                self._raise_floors(leaves, unsettled)
        runs = self._live_runs(visible_leaves, self._test_of_boxes(leaves), MAX_NODES)
        runs = self._refine(leaves, runs)
        runs = _with_empty_runs(runs, len(starts))

        first_rows = leaves.rows[starts]
        home_keys = self._homes(first_rows, points[starts], 0) * self._tree.cell
        runs = _nearest_first(runs, home_keys)
        runs[0] = first_rows[runs[0]]  # from here on, a leaf is named by its first row
        return runs

    def _leaves(self, rows: Range, points: np.ndarray, kinds: np.ndarray, starts: np.ndarray) -> _Leaves:
        """Return the leaves with floors from the own key of each query, or else from the keys around it."""
        numbers = np.arange(rows.start, rows.stop)
        is_ordinary = kinds == ORDINARY
        floors = np.where(is_ordinary, self._own_floors(rows), np.inf)
        coordinates = np.ascontiguousarray(points.T)
        good_floors = self._good_floors(numbers)
        poor = np.flatnonzero(floors < good_floors)
        if len(poor):
            needed_keys = self.floors.rank if self.floors.keys is None else PROBES * self.floors.rank
            level = self._tree.level_of(needed_keys)
            nodes = self._nodes_around(numbers[poor], points.take(poor, axis=0), level)
            nearby = self.floors.in_nodes(numbers[poor], coordinates.take(poor, axis=1), level, nodes)
            floors[poor] = np.fmax(floors[poor], nearby)
        has_special = np.logical_or.reduceat(kinds == SPECIAL, starts)
        boxes = boxes_of(points, is_ordinary, starts)
        widest = None
        if self.queries.classes is not None:
            widest = np.maximum.reduceat(np.where(is_ordinary, self.queries.classes[rows.slice], 0), starts)
        hidden_segments = self.floors.hidden_segments(numbers)
        if hidden_segments is not None:
            first = np.minimum.reduceat(hidden_segments, starts)
            hidden_segments = np.where(first == np.maximum.reduceat(hidden_segments, starts), first, -1)
        return _Leaves(numbers, coordinates, floors, good_floors, starts, boxes, widest, has_special, hidden_segments)

    def _good_floors(self, rows: np.ndarray) -> np.ndarray:
        """Return for each row the level at which a floor is good: a little below the best score that it could have."""
        best = widened(self.floors.decay_of(rows).best_floor + self._tree.heaviest, -1, self._rounding.dtype)
        return np.broadcast_to(np.maximum(best - GOOD_FLOOR_SHARE * self.gap, -np.finfo(np.float64).max), len(rows))

    def _own_floors(self, rows: Range) -> np.ndarray:
        """Return the floor that each row gets from its own key; -inf if that key cannot serve."""
        floors = np.full(len(rows), -np.inf)
        if not (self.is_square and self.sees_own and self.floors.rank == 1):
            return floors
        keys = rows & Range(0, self._tree.tokens)
        own = np.arange(keys.start, keys.stop)
        floors[: len(keys)] = self.floors.decay_of(own, classes_at(self.floors.key_classes, own)).floor_at(np.zeros(1))
        if self.own_floors is not None:
            floors[: len(keys)] = np.fmax(floors[: len(keys)], self.own_floors(keys))
        if self.floors.weights is not None:
            floors[: len(keys)] += widened(self.floors.weights[keys.slice], -1, self._rounding.dtype)
        return np.fmax(floors, -np.inf)  # NaN becomes -inf

    def _homes(self, rows: np.ndarray, points: np.ndarray, level: int) -> np.ndarray:
        """Return the *home* of each row: a node of ``level`` that is probably near its point."""
        if not self.is_square:
            return self._tree.descend(points, level)
        homes = rows // (self._tree.cell << level)
        is_hidden_key = rows >= self._tree.tokens  # sorted last, and not in the tree
        if is_hidden_key.any():
            homes[is_hidden_key] = self._tree.descend(points[is_hidden_key], level)
        return homes

    def _nodes_around(self, rows: np.ndarray, points: np.ndarray, level: int) -> np.ndarray:
        """Return the nodes (n, m) of ``level`` in which each row looks for its floor."""
        homes = self._homes(rows, points, level)[:, None]
        if self.floors.keys is not None:
            return homes
        if self.floors.layers is not None and not self.is_square:
            # Also try the keys with indices like the row's: they are often near in space, too.
            homes = np.hstack([homes, rows[:, None] // (self._tree.cell << level)])
        return np.hstack([homes - 1, homes, homes + 1])

    def _thresholds(self, floors: np.ndarray) -> np.ndarray:
        """Return the scores below which keys do not matter. They are finite, so a score of -inf never matters."""
        thresholds = widened(floors, -1, self._rounding.dtype) - self.gap
        may_overflow = thresholds < -float(np.finfo(self._rounding.dtype).max)
        return np.maximum(np.where(may_overflow, -np.inf, thresholds), -np.finfo(np.float64).max)

    def _test_of_boxes(self, leaves: _Leaves) -> IsFar:
        """Return a test by boxes: a node is far if its best score for a leaf is below the leaf's lowest threshold."""
        thresholds = self._thresholds(np.minimum.reduceat(leaves.floors, leaves.starts))
        thresholds[leaves.has_special] = -np.inf
        decay = self.floors.decay
        reaches = decay.between(leaves.widest, None).reach(thresholds)  # for keys without weights or classes
        opposites = np.roll(leaves.boxes, len(self.factors), axis=0)

        def is_far(level: Level, owners: np.ndarray, nodes: np.ndarray) -> np.ndarray:
            gaps = self._tree.gaps(level, nodes, opposites.take(owners, axis=1))
            if level.heaviest is None and level.widest is None:
                return gaps > reaches.take(owners)
            scores = thresholds.take(owners)
            if level.heaviest is not None:
                scores -= widened(level.heaviest.take(nodes), 1, self._rounding.dtype)
            decay_of_pairs = decay.between(classes_at(leaves.widest, owners), classes_at(level.widest, nodes))
            return decay_of_pairs.is_below(gaps, scores)

        def is_far_or_hidden(level: Level, owners: np.ndarray, nodes: np.ndarray) -> np.ndarray:
            assert leaves.hidden_segments is not None
            return is_far(level, owners, nodes) | level.lie_within(nodes, leaves.hidden_segments.take(owners))

        return is_far if leaves.hidden_segments is None else is_far_or_hidden

    def _test_of_rows(self, leaves: _Leaves) -> IsFar:
        """Return a closer test: a node is also far if it is beyond the reach of each single query of a leaf.

        Seen from afar, all keys of a cluster are nearly equally distant: the box of a leaf cannot tell them apart.
        """
        rows = self._rows_of(leaves)
        lowest_scores = self._lowest_scores(leaves)[rows]
        reaches = self._reaches(leaves)[rows]  # quicker to test, if the keys have no classes
        points = leaves.points[:, rows]
        is_far_from_box = self._test_of_boxes(leaves)

        def is_far(level: Level, owners: np.ndarray, nodes: np.ndarray) -> np.ndarray:
            far = is_far_from_box(level, owners, nodes)
            undecided = np.flatnonzero(~far)
            for some in self.resources.slices(len(undecided), self.leaf * max(8, self.factors.nbytes)):
                pairs = undecided[some.slice]
                squares = self._tree.nearest(points.take(owners[pairs], axis=1), level, nodes[pairs])
                if level.widest is None:
                    is_near = squares <= reaches.take(owners[pairs], axis=0)
                else:
                    widest = level.widest.take(nodes[pairs, None])
                    decay = self.floors.decay_of(leaves.rows[rows[owners[pairs]]], widest)
                    is_near = ~decay.is_below(squares, lowest_scores.take(owners[pairs], axis=0))
                # A NaN may count as far: it comes from a query that is not ordinary.
                far[pairs] = ~is_near.any(axis=1)
            return far

        return is_far

    def _live_runs(self, leaves: np.ndarray, is_far: IsFar, max_nodes: int) -> np.ndarray:
        # The search ends at the highest level whose nodes hold at most half a leaf.
        lowest = (self.leaf // 2 // self._tree.cell).bit_length() - 1
        slices = self.resources.slices(len(leaves), max_nodes * max(8, self.factors.nbytes))
        runs = [self._tree.live_runs(leaves[some.slice], is_far, lowest, max_nodes) for some in slices]
        return np.hstack([np.zeros((3, 0), np.intp), *runs])

    def _unsettled(self, leaves: _Leaves) -> np.ndarray:
        """Return the leaves that better floors may help."""
        is_settled = np.logical_and.reduceat(leaves.floors >= leaves.good_floors, leaves.starts)
        return np.flatnonzero(~is_settled & ~leaves.has_special)

    def _costly(self, leaves: _Leaves, runs: np.ndarray) -> np.ndarray:
        """Return the leaves that need many keys. The cause may be poor floors, or a large distance from all keys."""
        unsettled = self._unsettled(leaves)
        return unsettled[_key_counts(leaves, runs)[unsettled] > self.costly_keys]

    def _refine(self, leaves: _Leaves, runs: np.ndarray) -> np.ndarray:
        """Return ``runs`` with fewer keys for the costly leaves: by better floors, and then by testing each query."""
        if self.floors.keys is not None:
            runs = self._without_strays(leaves, runs)

        costly = self._costly(leaves, runs)
        if not len(costly):
            return runs
        self._raise_floors(leaves, costly)
        runs = _with_better(leaves, runs, costly, self._live_runs(costly, self._test_of_boxes(leaves), MAX_NODES))

        costly = self._costly(leaves, runs)
        if not len(costly):
            return runs
        return _with_better(leaves, runs, costly, self._live_runs(costly, self._test_of_rows(leaves), MAX_ROW_NODES))

    def _without_strays(self, leaves: _Leaves, runs: np.ndarray) -> np.ndarray:
        """Return ``runs`` with fewer keys for the leaves in which some rows have much poorer floors than the others.

        A splitting plane of the tree may separate a query from its nearest keys. That query then gets a poor floor,
        which sets the reach of its whole leaf.
        """
        large = np.flatnonzero((_key_counts(leaves, runs) > STRAY_KEYS) & ~leaves.has_special)
        if not len(large):
            return runs
        rows = self._rows_of(leaves)[large]
        reaches = self._reaches(leaves)[rows]
        quartiles = np.sort(reaches)[:, self.leaf // 4, None]
        is_stray = reaches > STRAY_RATIO * np.maximum(quartiles, 0)
        strays = np.unique(rows[is_stray])
        level = self._tree.level_of(self.floors.rank)
        for some in self.resources.slices(len(strays), 4 * BEAM_NODES * max(8, self.factors.nbytes)):
            chosen = strays[some.slice]
            points = leaves.points[:, chosen]
            segments = self.floors.hidden_segments(leaves.rows[chosen])
            nodes = self._tree.best_nodes(points, level, BEAM_NODES, self._merit, segments)
            floors = self.floors.in_nodes(leaves.rows[chosen], points, level, nodes)
            leaves.floors[chosen] = np.fmax(leaves.floors[chosen], floors)
        improved = large[self._reaches(leaves)[rows].max(axis=1) < reaches.max(axis=1)]
        if not len(improved):
            return runs
        return _with_better(leaves, runs, improved, self._live_runs(improved, self._test_of_boxes(leaves), MAX_NODES))

    def _rows_of(self, leaves: _Leaves) -> np.ndarray:
        """Return the queries (leaves, leaf) of each leaf. A short leaf repeats its last query."""
        return leaves.starts[:, None] + np.minimum(np.arange(self.leaf), leaves.sizes[:, None] - 1)

    def _lowest_scores(self, leaves: _Leaves) -> np.ndarray:
        """Return for each query the score, without a weight, below which not even the heaviest key matters."""
        return self._thresholds(leaves.floors) - widened(self._tree.heaviest, 1, self._rounding.dtype)

    def _reaches(self, leaves: _Leaves) -> np.ndarray:
        """Return for each query the squared distance beyond which no key matters. With classes, keys are typical."""
        return self.floors.decay_of(leaves.rows).reach(self._lowest_scores(leaves))

    def _merit(self, squares: np.ndarray, weights: np.ndarray | None, widest: np.ndarray | None) -> np.ndarray:
        return self.floors.decay.between(None, widest).merit(squares, weights)

    def _raise_floors(self, leaves: _Leaves, chosen: np.ndarray) -> None:
        """Raise the floors of the ``chosen`` leaves in place, from the best nodes of a beam search.

        A row that still has no floor tries the ancestors of its best node, until one has enough visible keys.
        """
        dim = len(self.factors)
        level = self._tree.level_of(self.floors.rank)
        centres = (leaves.boxes[:dim, chosen] - leaves.boxes[dim:, chosen]) / 2
        segments = None if leaves.hidden_segments is None else leaves.hidden_segments[chosen]
        nodes = self._tree.best_nodes(centres, level, BEAM_NODES, self._merit, segments)
        nodes = nodes.repeat(leaves.sizes[chosen], axis=0)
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


def _key_counts(leaves: _Leaves, runs: np.ndarray) -> np.ndarray:
    """Return the number of keys in the ``runs`` of each leaf."""
    return np.bincount(runs[0], runs[2] - runs[1], len(leaves.starts))


def _with_better(leaves: _Leaves, runs: np.ndarray, searched: np.ndarray, new_runs: np.ndarray) -> np.ndarray:
    """Return ``runs``, replaced by the ``new_runs`` for each ``searched`` leaf that has fewer keys in those."""
    is_better = np.zeros(len(leaves.starts), bool)
    is_better[searched] = (_key_counts(leaves, new_runs) < _key_counts(leaves, runs))[searched]
    return np.hstack([runs[:, ~is_better[runs[0]]], new_runs[:, is_better[new_runs[0]]]])


def _with_empty_runs(runs: np.ndarray, leaves: int) -> np.ndarray:
    """Add an empty run for each of the ``leaves`` that has none."""
    empty_leaves = np.flatnonzero(np.bincount(runs[0], minlength=leaves) == 0)
    no_keys = np.zeros_like(empty_leaves)
    return np.hstack([runs, np.stack([empty_leaves, no_keys, no_keys])])


def _nearest_first(runs: np.ndarray, home_keys: np.ndarray) -> np.ndarray:
    """Sort the ``runs`` by leaf. The run that holds the leaf's entry of ``home_keys`` comes before its others."""
    leaves, starts, stops = runs
    homes = home_keys[leaves]
    is_nearest = (starts <= homes) & (homes < stops)
    return runs[:, np.lexsort((~is_nearest, leaves))]
