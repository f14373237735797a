"""Makes the verdicts of version 1 again, which the unfinished jobs of 0.3.0 have recorded.

Their masks and orders must come out bit for bit as they did then. They knew no weights, booleans or formulas.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence
from dataclasses import fields, replace
from functools import cache, partial
from typing import Any, cast

import numpy as np

from ..scoring.masking import tables
from ..scoring.masking.base import Mask
from ..scoring.masking.condition import Condition
from ..scoring.masking.head_masks import head_masks
from ..scoring.masking.intervals import Full, PiecewiseMask, Window, layered, piecewise
from ..scoring.ranges import Range
from ..scoring.scores.bias import DistanceBias
from ..storage import HostSource
from ..system.lazy import lazy_attribute
from ..system.maps import allocate
from .arrangement import sort_in_space
from .boxes import Level, Tree, boxes_of
from .clouds import ORDINARY, Cloud, SortedCloud, Tokens
from .first_pass import FirstPass
from .near_masks import near_mask
from .points import PointPass, Settings
from .reading import IS_SPECIAL, Head, Resources, Side, read_block
from .verdict import WINDOW, Verdict
from .window import UNBOUNDED, WindowPass, blocks_of

PROBES = 3
TRIALS = 6
DENSE_SHARE = 0.9
MAX_NODES = 256
BIAS_SLACK = 2**-16


def pass_for(first: FirstPass, stored: object) -> FirstPass:
    """Return the pass that repeats the verdict which a job has ``stored``."""
    if not isinstance(stored, dict) or "version" in stored:
        return first
    if isinstance(first.attention.mask, Condition) or first.visibility.has_weights or first.attention.score.formula:
        return first  # it is the job of another call
    kind = _FirstPoints if isinstance(first, PointPass) else _FirstWindows
    return kind(**{field.name: getattr(first, field.name) for field in fields(first)})


class _FirstWindows(WindowPass):
    """All batch entries share their reaches, and a window is wider by the distance at which its piece shows keys."""

    def _repeat(self, stored: Mapping[str, Any], findings_path: str) -> Verdict | None:
        mask, bias, reaches = self.attention.mask, cast(DistanceBias, self.attention.bias), stored["parameters"]
        batch, heads, rows, _ = self.queries.points.shape
        if stored.get("method") != WINDOW or len(reaches) not in (1, heads, heads * len(blocks_of(rows))):
            return None

        @cache
        def narrowed(of_head: Mask, reach: tuple[int, ...]) -> Mask:
            if reach == (UNBOUNDED,):
                return of_head
            layers = cast(Sequence[PiecewiseMask], of_head.layers)
            return layered(_layer(layer, bias, reach, rows, self.keys.tokens) for layer in layers)

        of_heads = list(map(tuple, np.reshape(reaches, (min(heads, len(reaches)), -1)).tolist()))
        entries = range(batch if mask.by_batch else 1)
        members = range(heads if mask.by_head else len(of_heads))
        live = head_masks([[narrowed(mask.of(b, h), of_heads[h % len(of_heads)]) for h in members] for b in entries])
        return Verdict(WINDOW, tuple(reaches), mask, live, version=1)


def _layer(layer: PiecewiseMask, bias: DistanceBias, reaches: Sequence[int], rows: int, keys: int) -> PiecewiseMask:
    visible = tables.common(layer.table, np.array([[-tables.END, 0, 0, keys, 0]]).T)
    starts, low, low_slope, high, high_slope = visible
    ends = np.stack([starts, np.append(starts[1:], rows) - 1]).clip(0, rows - 1)
    distance = np.maximum(
        low + low_slope * ends - (ends + bias.last), ends + bias.first - (high + high_slope * ends - 1)
    )
    distance = np.where(low == tables.END, 0, distance.max(axis=0).clip(0))
    distance += np.ceil(distance * BIAS_SLACK).astype(np.int64)
    borders = np.array([block.start for block in blocks_of(rows)[1 : len(reaches)]], np.int64)
    cuts = tables.distinct(starts, borders)
    reach = np.take(reaches, borders.searchsorted(cuts, "right"))
    width = np.where(reach == UNBOUNDED, keys, reach) + distance[starts.searchsorted(cuts, "right") - 1]
    ones = np.ones_like(cuts)
    window = tables.simplified(np.stack([cuts, bias.first - width, ones, bias.last + width + 1, ones]))
    return piecewise(tables.common(layer.table, window), layer.sizes[2:])


class _StoredCloud:
    """No token is hidden."""

    weights = None

    def __init__(self, side: Side, head: Head, resources: Resources) -> None:
        self.tokens = side.tokens
        self._read = partial(side.read, head, resources=resources)

    def read(self, tokens: Range) -> Tokens:
        points, _, flags = self._read(tokens)
        return Tokens(points, flags & IS_SPECIAL)


class _FirstPoints(PointPass):
    """Special tokens are sorted as points far away, and each leaf has one radius, from the keys around its queries."""

    def _repeat(self, stored: Mapping[str, Any], findings_path: str) -> Verdict | None:
        settings = Settings.from_record(stored)
        return None if settings is None else self._compared._search_again(settings)

    @property
    def _held_room_bytes(self) -> int:
        """The plan of the job may rely on values that this leaves in memory."""
        return self.room_bytes * 3 // 4

    def _search_again(self, settings: Settings) -> Verdict:
        order = None
        if settings.sorts:
            order = self._sorting.run([self._order_of(side) for side in self._sorting.sides], self.outputs)
        runs = []
        checksum = 0
        for head in self.queries.heads:
            key_head = head[0], head[1] * self.keys.points.shape[1] // self.queries.points.shape[1]
            queries: Cloud = _StoredCloud(self.queries, head, self.resources)
            keys: Cloud = _StoredCloud(self.keys, key_head, self.resources)
            if order is not None:
                queries = self._sorted_cloud(queries, cast(HostSource, order.inputs.q).array[head], order.queries[head])
                keys = self._sorted_cloud(keys, cast(HostSource, order.inputs.k).array[key_head], order.keys[key_head])
            runs.append(self._runs_again(settings, head, queries, keys))
            checksum = zlib.crc32(runs[-1].data, checksum)
        asked = self.attention.mask
        held_bytes = self._run_bytes * sum(each.shape[1] for each in runs)
        if order is not None:
            held_bytes += self._sorting.held_bytes
            order = replace(order, spare_bytes=self._sorting.room_bytes - held_bytes)
            checksum = zlib.crc32(order.keys.data, zlib.crc32(order.queries.data, checksum))
        live = near_mask(runs, asked, self.queries.points.shape[1])
        return Verdict(settings.method, settings.parameters, asked, live, checksum, held_bytes, order, version=1)

    def _kinds(self, cloud: Cloud) -> np.ndarray:
        slices = self.resources.slices(cloud.tokens, self.keys.point_bytes)
        return np.concatenate(self.resources.map(lambda some: cloud.read(some).kinds, slices))

    def _sorted_cloud(self, stored: Cloud, points: np.ndarray, order: np.ndarray) -> SortedCloud:
        return SortedCloud(points, self.keys.dtype, self._kinds(stored)[order])

    def _order_of(self, side: Side) -> np.ndarray:
        order = allocate(side.points.shape[:3], np.int32)
        for head in side.heads:
            points = allocate(side.points.shape[2:], side.dtype)
            for some in self.resources.slices(side.tokens, side.point_bytes):
                points[some.slice] = read_block(side.points, head, some, side.dtype)
            points[self._kinds(_StoredCloud(side, head, self.resources)) != ORDINARY] = np.sqrt(
                np.finfo(side.dtype).max
            )
            entries = np.arange(side.tokens)
            sort_in_space(entries, points, [Range(0, side.tokens)], self._factors, self.resources)
            order[head] = entries
            del points, entries  # before the next are allocated
        return order

    @lazy_attribute
    def _hides_nothing(self) -> bool:
        return self._hidden(Full()) == {0}

    @lazy_attribute
    def _hides_only_own(self) -> bool:
        return self._sorting.is_square and self._hidden(Window(0, 0)) == self._hidden(Full()) == {self.keys.tokens}

    @lazy_attribute
    def _own_key_suffices(self) -> bool:
        return self._sorting.is_square and self.relevance.rank == 1 and self._hidden(Window(0, 0)) == {0}

    def _hidden(self, among: Mask) -> set[int]:
        masks = {self.attention.mask.of(*head) for head in self.queries.heads}
        return {self.visibility.pairs(among) - self.visibility.pairs(among & mask) for mask in masks}

    def _runs_again(self, settings: Settings, head: Head, queries: Cloud, keys: Cloud) -> np.ndarray:
        leaf = settings.leaf
        leaves = queries.tokens // leaf
        tree = Tree(keys, settings.cell, self._factors, self.resources)
        search = partial(self._search_rows, settings, head, queries, keys, tree)

        def is_dense(number: int) -> bool:
            start = (2 * number + 1) * leaves // (2 * TRIALS) * leaf
            _, low, high = search(Range(start, start + leaf))
            return (high - low).sum() > DENSE_SHARE * tree.tokens

        with np.errstate(all="ignore"):
            if leaves > 32 * TRIALS and all(map(is_dense, range(TRIALS))):
                return np.array([[0], [0], [tree.tokens]])
        slices = self.resources.slices(queries.tokens, max(16, self.keys.point_bytes), leaf)
        return np.ascontiguousarray(np.hstack(self.resources.map(search, slices)))

    def _search_rows(
        self, settings: Settings, head: Head, queries: Cloud, keys: Cloud, tree: Tree, rows: Range
    ) -> np.ndarray:
        points, kinds = queries.read(rows)
        leaf = settings.leaf
        starts = np.arange(0, len(rows), leaf)
        opposites = np.roll(boxes_of(points, kinds == ORDINARY, starts), len(self._factors), axis=0)
        radii = self._radii(np.maximum.reduceat(self._anchors(settings, head, keys, tree, rows, points), starts))
        radii[np.logical_or.reduceat(kinds != ORDINARY, starts)] = np.inf
        homes = rows.start + starts if self._sorting.is_square else tree.descend(points[::leaf], 0) * tree.cell

        def is_far(level: Level, owners: np.ndarray, nodes: np.ndarray) -> np.ndarray:
            return tree.gaps(level, nodes, opposites.take(owners, axis=1)) > radii.take(owners)

        lowest = (leaf // 2 // tree.cell).bit_length() - 1
        parts = []
        for some in self.resources.slices(len(starts), MAX_NODES * max(8, self._factors.nbytes)):
            runs = tree.live_runs(np.arange(some.start, some.stop), is_far, lowest, MAX_NODES)
            home = homes[runs[0]]
            runs[0] = rows.start + starts[runs[0]]
            parts.append(runs[:, np.argsort(runs[0] - ((runs[1] <= home) & (home < runs[2])), kind="stable")])
        return np.hstack(parts)

    def _radii(self, anchors: np.ndarray) -> np.ndarray:
        info = np.finfo(self.keys.dtype)
        radii = anchors + self._gap if self._score.kind == "gaussian" else np.square(np.sqrt(anchors) + self._gap)
        roundings = 4 * (len(self._factors) + 8)
        return radii * (1 + roundings * info.eps) + roundings * info.tiny

    def _anchors(
        self, settings: Settings, head: Head, keys: Cloud, tree: Tree, rows: Range, points: np.ndarray
    ) -> np.ndarray:
        """Return for each row a distance within which it sees enough keys."""
        if self._own_key_suffices:
            return np.zeros(len(rows), points.dtype)
        rank = self.relevance.rank + self._hides_only_own
        level = (((PROBES if settings.probes else 1) * rank - 1) // tree.cell).bit_length()
        size = tree.cell << level
        anchors = np.full(len(rows), np.inf, points.dtype)
        if level >= len(tree.levels) or size > tree.tokens:
            return anchors
        homes = [] if self._sorting.is_square else [tree.descend(points, level)]
        if self._sorting.is_square or not self._hides_nothing:
            homes.append(np.arange(rows.start, rows.stop) // size)
        last_node = tree.tokens // size - 1
        coordinates = np.ascontiguousarray(points.T)
        if settings.probes:
            by_node = cast(SortedCloud, keys).points[: (last_node + 1) * size].reshape(-1, size, len(self._factors))
            nodes = homes[0].clip(0, last_node)
            for some in self.resources.slices(len(rows), size * self._factors.nbytes):
                squares = tree.distances(coordinates[:, some.slice], by_node.take(nodes[some.slice], axis=0))
                anchors[some.slice] = np.sort(squares)[:, rank - 1]
            return np.fmin(anchors, np.inf)
        for layer in [None] if self._hides_nothing or self._hides_only_own else self.attention.mask.of(*head).layers:
            low, high = (0, tree.tokens) if layer is None else layer.bounds(rows).clip(0, tree.tokens)
            first = -(-low // size)
            last = high // size - 1
            for nodes in (home + step for home in homes for step in (-1, 0, 1)):
                nodes = nodes.clip(first, last).clip(0, last_node)
                bounds = np.where(
                    tree.levels[level].special.take(nodes), np.inf, tree.farthest(coordinates, level, nodes)
                )
                np.fmin(anchors, bounds, out=anchors, where=first <= last)
        return anchors
