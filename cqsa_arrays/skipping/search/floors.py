"""A row's *floor* is a lower bound on its best score, or on its ``rank``-th best. Keys far below it are skipped."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from ...scoring.expressions.enclosure import ROUNDINGS
from ...scoring.masking.base import IntervalMask
from ...scoring.ranges import Range
from ...system.arithmetic import ceil_div
from ..bounds.decay import Decay
from ..inputs.file_arrays import Array, FileArray
from ..inputs.hidden_windows import HiddenKeys
from ..inputs.reading import Resources
from ..segments.token_segments import HiddenSegments
from ..sort.clouds import classes_at
from .boxes import Tree


def widened(scores: np.ndarray | float, direction: int, dtype: str) -> np.ndarray:
    """Move ``scores`` or weights up (``direction`` 1) or down (-1), by more than a kernel's error in adding them."""
    error = direction * ROUNDINGS * float(np.finfo(dtype).eps)
    return scores * (1 + error * np.sign(scores, dtype=np.float64))


class _Probes(NamedTuple):
    """The ``keys`` (n, m, D) that each row measures, their ``weights`` and ``classes``. Keys with NaN do not count."""

    keys: np.ndarray
    weights: np.ndarray | None
    classes: np.ndarray | None = None


@dataclass(frozen=True)
class Floors:
    """Computes the floor of each row from ``rank`` visible keys in given nodes, including their ``weights``.

    If the points of the ``keys`` (n, D) are given, the distance of each key is measured. Otherwise the farthest corner
    of its box is used, which leaves 2 to 6 times as many pairs.

    ``layers`` say which keys a row sees; None means all. The keys that are ``hidden`` from a row never give its floor,
    nor do those before ``first_key``. The queries and the keys have classes if the score has a table of them.
    """

    tree: Tree
    decay: Decay
    rank: int
    layers: Sequence[IntervalMask] | None
    keys: Array | None
    weights: Array | None
    resources: Resources
    hidden: HiddenKeys | HiddenSegments | None = None
    query_classes: Array | None = None
    key_classes: Array | None = None
    first_key: int = 0

    def hidden_segments(self, rows: np.ndarray) -> np.ndarray | None:
        """Return the segment that each of the ``rows`` does not see, if there is one."""
        return self.hidden.queries.take(rows) if isinstance(self.hidden, HiddenSegments) else None

    def decay_of(self, rows: np.ndarray, key_classes: np.ndarray | None = None) -> Decay:
        """Return the bounds between ``rows`` and keys of these classes, by default typical ones. Both broadcast."""
        return self.decay.between(classes_at(self.query_classes, rows), key_classes)

    def in_nodes(self, rows: np.ndarray, points: np.ndarray, level: int, nodes: np.ndarray) -> np.ndarray:
        """Return the floors of ascending ``rows`` at ``points`` (D, n), from distinct ``nodes`` (n, m) of ``level``."""
        if self.keys is None:
            return self.by_corners(rows, points, level, nodes)
        floors = np.full(len(rows), -np.inf)
        node_keys = min(self.tree.cell << level, self.tree.tokens)
        keys_per_row = node_keys * nodes.shape[1]
        if keys_per_row < self.rank:
            return floors
        key_bytes = max(8, len(points) * points.itemsize)
        if self.hidden is not None:  # the place of each key
            key_bytes += 8
        for some in self.resources.slices(len(rows), keys_per_row * key_bytes):
            if self.hidden is None:
                probes = self._all_keys(nodes[some.slice], node_keys)
            else:
                probes = self._visible_keys(rows[some.slice], nodes[some.slice], node_keys)
            floors[some.slice] = self._by_keys(rows[some.slice], points[:, some.slice], probes)
        return floors

    def _all_keys(self, nodes: np.ndarray, size: int) -> _Probes:
        """Return the keys of the ``nodes``, which hold ``size`` keys each."""
        assert self.keys is not None
        weights = None if self.weights is None else _of_nodes(self.weights, nodes, size)
        classes = None if self.key_classes is None else _of_nodes(self.key_classes, nodes, size, beyond=0)
        keys = _of_nodes(self.keys, nodes, size)
        if self.first_key:
            np.copyto(keys[:, :, 0], np.nan, where=_places(nodes, size) < self.first_key)
        return _Probes(keys, weights, classes)

    def _visible_keys(self, rows: np.ndarray, nodes: np.ndarray, size: int) -> _Probes:
        """Like ``_all_keys``, but without the keys that are hidden from the ``rows``.

        If a row sees too few of them, it tries the ancestors of its first node in turn. It takes the same number of
        keys from each, evenly spread, so a wide hidden window costs no more distances than a narrow one.
        """
        assert self.keys is not None
        assert self.hidden is not None
        places = _places(nodes, size)
        is_hidden = self.hidden.among(rows, places)
        count = places.shape[1]
        first_keys = np.minimum(places[:, 0], self.tree.tokens - 1)
        lacking = np.flatnonzero(is_hidden.sum(axis=1) > count - self.rank)
        while len(lacking) and size < self.tree.tokens:
            size *= 2
            starts = first_keys[lacking, None] // size * size
            lengths = np.clip(self.tree.tokens - starts, count, max(size, count))  # so that no key is taken twice
            places[lacking] = starts + np.arange(count) * lengths // count
            is_hidden[lacking] = self.hidden.among(rows[lacking], places[lacking])
            lacking = lacking[is_hidden[lacking].sum(axis=1) > count - self.rank]
        keys = self.keys.take(places, axis=0, mode="clip")
        np.copyto(keys[:, :, 0], np.nan, where=is_hidden)
        weights = None if self.weights is None else self.weights.take(places, mode="clip")
        return _Probes(keys, weights, classes_at(self.key_classes, places))

    def _by_keys(self, rows: np.ndarray, points: np.ndarray, probes: _Probes) -> np.ndarray:
        """Return the floor of each point from the distances to its ``probes``."""
        squares = self.tree.distances(points, probes.keys)
        if probes.weights is None and self.decay.is_monotonic:
            return self.decay.floor_at(_ranked(squares, self.rank))
        scores = self.decay_of(rows[:, None], probes.classes).floor_at(squares)
        if probes.weights is not None:
            scores += widened(probes.weights, -1, points.dtype.name)
        return np.fmax(-_ranked(-scores, self.rank), -np.inf)  # NaN becomes -inf

    def by_corners(self, rows: np.ndarray, points: np.ndarray, level: int, nodes: np.ndarray) -> np.ndarray:
        """Like ``in_nodes``, but from the boxes of the ``nodes`` alone.

        A box can serve only if the row sees all its keys. So in each layer of the mask, a node is replaced by the
        nearest node that lies entirely within the row's interval.
        """
        tokens = self.tree.tokens
        size = self.tree.cell << level
        last_node = (tokens - 1) // size
        if self.layers is None:
            columns = nodes.T.clip(0, last_node)
            return np.max([self._by_corner(rows, points, level, column) for column in columns], axis=0)
        floors = np.full(len(rows), -np.inf)
        for layer in self.layers:
            low, high = layer.bounds(Range(int(rows[0]), int(rows[-1]) + 1))[:, rows - rows[0]].clip(0, tokens)
            # The first and the last node that lie entirely within the interval of each row.
            first = ceil_div(low, size)
            last = np.where(high == tokens, last_node, high // size - 1)
            for column in nodes.T:
                bounds = self._by_corner(rows, points, level, column.clip(first, last).clip(0, last_node))
                np.maximum(floors, bounds, out=floors, where=first <= last)
        return floors

    def _by_corner(self, rows: np.ndarray, points: np.ndarray, level: int, nodes: np.ndarray) -> np.ndarray:
        """Return the floor of each point from the far corner of its node; -inf if the node has too few keys."""
        of_nodes = self.tree.levels[level]
        segments = self.hidden_segments(rows)
        needed_keys = self.rank + (self.hidden.window.width if isinstance(self.hidden, HiddenKeys) else 0)
        has_keys = of_nodes.counts.take(nodes) >= needed_keys
        if segments is not None and needed_keys == 1:
            has_keys &= ~of_nodes.lie_within(nodes, segments)
        elif segments is not None:
            has_keys &= of_nodes.lie_outside(nodes, segments)

        # Use the bounds of the widest or the heaviest key only if one key suffices and the row is sure to see it.
        squares = self.tree.farthest(points, level, nodes)
        widest = classes_at(of_nodes.widest, nodes)
        floors = self.decay_of(rows, widest).floor_within(squares)
        if of_nodes.narrowest is not None and widest is not None and (needed_keys > 1 or self.hidden is not None):
            narrowest = self.decay_of(rows, np.minimum(of_nodes.narrowest.take(nodes), widest))  # also if it is empty
            if needed_keys == 2 and self.hidden is None:
                floors = np.minimum(floors, narrowest.floor_within(squares))
            else:
                floors = narrowest.floor_within_from(squares)
        rests_on_heaviest = needed_keys == 1 and widest is None and self.hidden is None
        weights = of_nodes.heaviest if rests_on_heaviest else of_nodes.lightest
        if weights is not None:
            floors += widened(weights.take(nodes), -1, points.dtype.name)
        return np.where(has_keys, floors, -np.inf)


def _places(nodes: np.ndarray, size: int) -> np.ndarray:
    """Return the places (n, m * size) of the keys of ``nodes`` (n, m) of ``size`` keys each."""
    return (nodes[:, :, None] * size + np.arange(size)).reshape(len(nodes), -1)


def _of_nodes(array: Array, nodes: np.ndarray, size: int, beyond: float = np.nan) -> np.ndarray:
    """Return the entries (n, m * size, ...) of ``nodes`` (n, m) of ``size`` keys each; ``beyond`` after the last."""
    if isinstance(array, FileArray):
        places = _places(nodes, size)
        entries = array.take(places, mode="clip")
        entries[places >= len(array)] = beyond
        return entries
    full_nodes, rest = divmod(len(array), size)
    entries = array[: full_nodes * size].reshape(full_nodes, size, *array.shape[1:]).take(nodes, axis=0, mode="clip")
    is_beyond = nodes >= full_nodes
    if is_beyond.any():
        entries[is_beyond] = beyond
        entries[nodes == full_nodes, :rest] = array[full_nodes * size :]
    return entries.reshape(len(nodes), -1, *array.shape[1:])


def _ranked(numbers: np.ndarray, rank: int) -> np.ndarray:
    """Return the ``rank``-th smallest number of each row. NaN counts as the largest."""
    if rank == 1:
        return np.fmin.reduce(np.ascontiguousarray(numbers.T))  # NumPy is slow along short rows
    return np.sort(numbers)[:, rank - 1]
