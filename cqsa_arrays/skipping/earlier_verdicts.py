"""Repeats the verdicts of version 1, which unfinished jobs of release 0.3.0 have recorded.

Their masks and orders must come out bit for bit as in that release. Version 1 did not support weights, boolean masks
or formulas.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache, partial
from itertools import product
from typing import Any, cast

import numpy as np

from ..scoring.masking import tables
from ..scoring.masking.base import Mask
from ..scoring.masking.condition import Condition
from ..scoring.masking.head_masks import head_masks
from ..scoring.masking.intervals import Full, PiecewiseMask, Window, layered, piecewise
from ..scoring.masking.table_parts import distinct
from ..scoring.ranges import Range
from ..scoring.scores.bias import DistanceBias
from ..system.arithmetic import ceil_div
from ..system.caches import lazy_attribute
from ..system.maps import allocate
from .accounting import Room
from .first_pass import FirstPass
from .inputs.reading import IS_SPECIAL, Head, Resources, Side, key_head_of, read_block
from .point_pass import PointPass
from .search.boxes import Level, Tree, boxes_of
from .search.near_masks import near_mask
from .search.search_settings import Settings
from .sort.clouds import ORDINARY, Cloud, SortedCloud, Tokens
from .sort.earlier_order import first_order
from .sort.sorted_copies import Copier
from .verdict import WINDOW, Verdict
from .window_masks import UNBOUNDED
from .window_pass import WindowPass, blocks_of

# The values in version 1. They must not follow the constants of the same names in other modules.
PROBES = 3
TRIALS = 6
DENSE_SHARE = 0.9
MAX_NODES = 256
BIAS_SLACK = 2**-16


def pass_of_version_1(first: FirstPass) -> FirstPass:
    """Return the pass that repeats a verdict of version 1, in place of ``first``."""
    if isinstance(first.attention.mask, Condition) or first.visibility.has_weights or first.attention.score.formula:
        return first  # version 1 could not skip here, so the job belongs to another call
    return first.converted(_FirstPoints) if isinstance(first, PointPass) else first.converted(_FirstWindows)


class _FirstWindows(WindowPass):
    """The windows of version 1.

    All batch entries share their reaches. A window always lies around its row: if the visible keys are some distance
    away, it is wider by that distance.
    """

    def _repeat(self, stored: Mapping[str, Any], findings_path: str) -> Verdict | None:
        """Narrow the mask to the ``stored`` reaches: how many tokens a window extends on each side of its row."""
        mask = self.attention.mask
        bias = cast(DistanceBias, self.attention.bias)
        reaches = stored["parameters"]
        batch, heads, rows, _ = self.queries.points.shape
        # There is one reach in all, one for each head, or one for each head and block of rows.
        if stored.get("method") != WINDOW or len(reaches) not in (1, heads, heads * len(blocks_of(rows))):
            return None

        @cache
        def narrow(head_mask: Mask, block_reaches: tuple[int, ...]) -> Mask:
            if block_reaches == (UNBOUNDED,):  # this head skips nothing
                return head_mask
            layers = cast(Sequence[PiecewiseMask], head_mask.layers)
            return layered(_narrow_layer(layer, bias, block_reaches, rows, self.keys.tokens) for layer in layers)

        reach_heads = min(heads, len(reaches))  # 1 if all heads share one reach
        head_reaches = [tuple(row) for row in np.reshape(reaches, (reach_heads, -1)).tolist()]
        mask_entries = batch if mask.by_batch else 1
        mask_heads = heads if mask.by_head else reach_heads
        masks = [
            [narrow(mask.of(entry, head), head_reaches[head % reach_heads]) for head in range(mask_heads)]
            for entry in range(mask_entries)
        ]
        return Verdict(WINDOW, tuple(reaches), mask, head_masks(masks), version=1)


def _narrow_layer(
    layer: PiecewiseMask, bias: DistanceBias, reaches: Sequence[int], rows: int, keys: int
) -> PiecewiseMask:
    """Intersect a layer with a window around each row. There is one reach in all, or one for each block of rows.

    The window holds the distances (key - row) of the bias's table, from ``bias.first`` to ``bias.last``, and ``width``
    more on each side. ``tables`` describes the pieces; an empty one has the lower bound ``END``.
    """
    existing_keys = np.array([[-tables.END, 0, 0, keys, 0]]).T  # one piece, in which every row sees all keys
    starts, low, low_slope, high, high_slope = tables.common(layer.table, existing_keys)

    # How far the nearest visible key lies outside the bias's table. Such a row has a lower best score, and so needs a
    # wider window. In a piece, that distance is largest at the first or the last row.
    end_rows = np.stack([starts, np.append(starts[1:], rows) - 1]).clip(0, rows - 1)
    before_first_key = low + low_slope * end_rows - (end_rows + bias.last)
    past_last_key = end_rows + bias.first - (high + high_slope * end_rows - 1)
    distance = np.where(low == tables.END, 0, np.maximum(before_first_key, past_last_key).max(axis=0).clip(0))
    distance += np.ceil(distance * BIAS_SLACK).astype(np.int64)  # room for the rounding of float32 biases

    # The width of the window changes wherever a piece or a block of rows begins.
    borders = np.array([block.start for block in blocks_of(rows)[1 : len(reaches)]], np.int64)
    cuts = distinct(starts, borders)
    reach = np.take(reaches, borders.searchsorted(cuts, "right"))
    width = np.where(reach == UNBOUNDED, keys, reach) + distance[starts.searchsorted(cuts, "right") - 1]
    slopes = np.ones_like(cuts)
    window = tables.simplified(np.stack([cuts, bias.first - width, slopes, bias.last + width + 1, slopes]))
    return piecewise(tables.common(layer.table, window), layer.sizes[2:])


class _StoredCloud:
    """A cloud in stored order whose tokens are all ordinary or special: version 1 had no other kinds."""

    weights = None
    classes = None

    def __init__(self, side: Side, head: Head, resources: Resources) -> None:
        self.tokens = side.tokens
        self._read = partial(side.read, head, resources=resources)

    def read(self, tokens: Range) -> Tokens:
        points, _, flags = self._read(tokens)
        return Tokens(points, flags & IS_SPECIAL)


class _FirstPoints(PointPass):
    """The search of version 1.

    Special tokens are sorted as if they were points far away. Each query has an *anchor*: a squared distance within
    which it sees enough keys. A leaf of queries keeps the keys within one radius, set by its largest anchor.
    """

    def _repeat(self, stored: Mapping[str, Any], findings_path: str) -> Verdict | None:
        settings = Settings.from_record(stored)
        if settings is None:
            return None
        return replace(self, queries=self._sortability.with_shared_points.queries)._search_again(settings)

    @property
    def _room(self) -> Room:
        """The room that version 1 gave to sorted inputs. The job's plan may rely on the values staying in memory."""
        return super()._room._replace(held_bytes=self.room_bytes * 3 // 4)

    @property
    def _factors(self) -> np.ndarray:
        return self._sortability.factors

    def _search_again(self, settings: Settings) -> Verdict:
        """Sort the points if the job did, search each head, and return the verdict with its checksum of version 1."""
        table = self._sortability.account.table(settings)
        order = None
        if settings.sorts:
            inputs = self._sortability.inputs
            orders = [self._order_of(side) for side in inputs.sides]
            order = Copier(inputs, table, self.resources).copy(orders, self.outputs)
        runs = []
        checksum = 0
        for head in self.queries.heads:
            key_head = key_head_of(head, self.queries.points, self.keys.points)
            queries: Cloud = _StoredCloud(self.queries, head, self.resources)
            keys: Cloud = _StoredCloud(self.keys, key_head, self.resources)
            if order is not None:
                queries = self._sorted_cloud(queries, order.arrays["q"][head], order.queries[head])
                keys = self._sorted_cloud(keys, order.arrays["k"][key_head], order.keys[key_head])
            runs.append(self._runs_again(settings, head, queries, keys))
            checksum = zlib.crc32(runs[-1].data, checksum)

        asked = self.attention.mask
        # The memory that stays in use: the mask, and any sorted inputs.
        held_bytes = table.run_bytes * sum(head_runs.shape[1] for head_runs in runs)
        if order is not None:
            order = replace(order, spare_bytes=table.mask_room_bytes - held_bytes)
            held_bytes += table.held_bytes
            checksum = zlib.crc32(order.keys[:].data, zlib.crc32(order.queries[:].data, checksum))
        live = near_mask(runs, asked, self.queries.points.shape[1])
        return Verdict(settings.method, settings.parameters, asked, live, checksum, held_bytes, order, version=1)

    def _kinds(self, cloud: Cloud) -> np.ndarray:
        slices = self.resources.slices(cloud.tokens, self.keys.point_bytes)
        return np.concatenate(self.resources.map(lambda some: cloud.read(some).kinds, slices))

    def _sorted_cloud(self, stored: Cloud, points: np.ndarray, order: np.ndarray) -> SortedCloud:
        return SortedCloud(points, self.keys.dtype, self._kinds(stored)[order])

    def _order_of(self, side: Side) -> np.ndarray:
        """Return the order (batch, heads, tokens) that sorts all tokens of each head into one k-d tree."""
        order = allocate(side.points.shape[:3], np.int32)
        for head in side.heads:
            points = allocate(side.points.shape[2:], side.dtype)
            for some in self.resources.slices(side.tokens, side.point_bytes):
                points[some.slice] = read_block(side.points, head, some, side.dtype)
            far_away = np.sqrt(np.finfo(side.dtype).max)
            points[self._kinds(_StoredCloud(side, head, self.resources)) != ORDINARY] = far_away
            order[head] = first_order(points, self._factors, self.resources)
            del points  # free them before the arrays of the next head are allocated
        return order

    @lazy_attribute
    def _hides_nothing(self) -> bool:
        return self._hidden_counts(Full()) == {0}

    @lazy_attribute
    def _hides_only_own(self) -> bool:
        """Whether the mask hides the diagonal, and nothing else."""
        if not self._sortability.inputs.is_square:
            return False
        return self._hidden_counts(Window(0, 0)) == self._hidden_counts(Full()) == {self.keys.tokens}

    @lazy_attribute
    def _own_key_suffices(self) -> bool:
        """Whether the key at the query itself is all that its anchor needs, so that no other has to be measured."""
        if not self._sortability.inputs.is_square:  # the queries are not the keys
            return False
        if self.relevance.rank != 1:  # top_k needs further keys
            return False
        diagonal = Window(0, 0)
        return self._hidden_counts(diagonal) == {0}

    def _hidden_counts(self, among: Mask) -> set[int]:
        """Return how many of the pairs of ``among`` each head's mask hides, as a set over all heads."""
        masks = {self.attention.mask.of(*head) for head in self.queries.heads}
        return {self.visibility.pairs(among) - self.visibility.pairs(among & mask) for mask in masks}

    def _runs_again(self, settings: Settings, head: Head, queries: Cloud, keys: Cloud) -> np.ndarray:
        """Return the runs (3, n) of one head: one run of all keys, if every trial leaf needs nearly all."""
        leaf = settings.leaf
        leaves = queries.tokens // leaf
        tree = Tree(keys, settings.cell, self._factors, self.resources)
        search = partial(self._search_rows, settings, head, queries, keys, tree)

        def is_dense(trial: int) -> bool:
            start = (2 * trial + 1) * leaves // (2 * TRIALS) * leaf  # the middle of one of TRIALS equal parts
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
        """Return the runs (3, n) of the leaves of ``rows``: first row, first key, and the key after the last."""
        points, kinds = queries.read(rows)
        leaf = settings.leaf
        starts = np.arange(0, len(rows), leaf)
        # Exchange the two halves of each leaf's box, as ``Tree.gaps`` needs it.
        opposites = np.roll(boxes_of(points, kinds == ORDINARY, starts), len(self._factors), axis=0)
        leaf_anchors = np.maximum.reduceat(self._anchors(settings, head, keys, tree, rows, points), starts)
        radii = self._radii(leaf_anchors)
        radii[np.logical_or.reduceat(kinds != ORDINARY, starts)] = np.inf  # a special query sees all keys
        # The home of a leaf is a key that is probably near its first query.
        homes = (
            rows.start + starts if self._sortability.inputs.is_square else tree.descend(points[::leaf], 0) * tree.cell
        )

        def is_far(level: Level, owners: np.ndarray, nodes: np.ndarray) -> np.ndarray:
            return tree.gaps(level, nodes, opposites.take(owners, axis=1)) > radii.take(owners)

        lowest = (leaf // 2 // tree.cell).bit_length() - 1  # the highest level whose nodes hold at most half a leaf
        parts = []
        for some in self.resources.slices(len(starts), MAX_NODES * max(8, self._factors.nbytes)):
            runs = tree.live_runs(np.arange(some.start, some.stop), is_far, lowest, MAX_NODES)
            leaves, first_keys, key_stops = runs
            home = homes[leaves]
            runs[0] = rows.start + starts[leaves]  # the first row replaces the number of the leaf
            # Sort the runs by leaf. The run that holds the leaf's home comes first.
            holds_home = (first_keys <= home) & (home < key_stops)
            parts.append(runs[:, np.argsort(runs[0] - holds_home, kind="stable")])
        return np.hstack(parts)

    def _radii(self, anchors: np.ndarray) -> np.ndarray:
        """Return the squared distances whose scores are a gap below those at ``anchors``, rounded up."""
        info = np.finfo(self.keys.dtype)
        gap = self.relevance.score_gap(self.keys.dtype, self.keys.tokens)  # whatever the values are
        radii = anchors + gap if self._sortability.score.kind == "gaussian" else np.square(np.sqrt(anchors) + gap)
        roundings = 4 * (len(self._factors) + 8)
        return radii * (1 + roundings * info.eps) + roundings * info.tiny

    def _anchors(
        self, settings: Settings, head: Head, keys: Cloud, tree: Tree, rows: Range, points: np.ndarray
    ) -> np.ndarray:
        """Return for each row a squared distance within which it sees ``relevance.rank`` keys; inf if none is known.

        With ``settings.probes``, a row measures single keys of a nearby node; otherwise it takes a node's far corner.
        """
        if self._own_key_suffices:
            return np.zeros(len(rows), points.dtype)
        rank = self.relevance.rank
        if self._hides_only_own:  # one of the keys that a row finds may be its own
            rank += 1
        needed_keys = PROBES * rank if settings.probes else rank
        level = ((needed_keys - 1) // tree.cell).bit_length()  # the lowest whose nodes hold that many keys
        node_keys = tree.cell << level
        if level >= len(tree.levels) or node_keys > tree.tokens:
            return np.full(len(rows), np.inf, points.dtype)

        # The homes of a row are nodes that are probably near it: by its point, by its index, or both.
        homes = []
        if not self._sortability.inputs.is_square:
            homes.append(tree.descend(points, level))
        if self._sortability.inputs.is_square or not self._hides_nothing:
            homes.append(np.arange(rows.start, rows.stop) // node_keys)
        coordinates = np.ascontiguousarray(points.T)
        if settings.probes:
            return self._anchors_by_keys(cast(SortedCloud, keys), tree, level, coordinates, homes[0], rank)
        return self._anchors_by_corners(head, tree, level, rows, coordinates, homes)

    def _anchors_by_keys(
        self, keys: SortedCloud, tree: Tree, level: int, points: np.ndarray, homes: np.ndarray, rank: int
    ) -> np.ndarray:
        """Return the distance of each of the ``points`` (D, n) from the ``rank``-th nearest key of its home node."""
        node_keys = tree.cell << level
        full_nodes = tree.tokens // node_keys
        by_node = keys.points[: full_nodes * node_keys].reshape(-1, node_keys, len(self._factors))
        nodes = homes.clip(0, full_nodes - 1)
        anchors = np.full(len(nodes), np.inf, points.dtype)
        for some in self.resources.slices(len(nodes), node_keys * self._factors.nbytes):
            squares = tree.distances(points[:, some.slice], by_node.take(nodes[some.slice], axis=0))
            anchors[some.slice] = np.sort(squares)[:, rank - 1]
        return np.fmin(anchors, np.inf)  # NaN becomes inf

    def _anchors_by_corners(
        self, head: Head, tree: Tree, level: int, rows: Range, points: np.ndarray, homes: Sequence[np.ndarray]
    ) -> np.ndarray:
        """Return the distance of each of the ``points`` (D, n) from the far corner of the best node beside its homes.

        A node counts only if the row sees all its keys, and none of them is special.
        """
        node_keys = tree.cell << level
        last_node = tree.tokens // node_keys - 1
        has_special = tree.levels[level].special
        sees_all = self._hides_nothing or self._hides_only_own
        layers = [None] if sees_all else self.attention.mask.of(*head).layers
        anchors = np.full(len(rows), np.inf, points.dtype)
        for layer in layers:
            low, high = (0, tree.tokens) if layer is None else layer.bounds(rows).clip(0, tree.tokens)
            # The first and the last node that lie entirely within the interval of each row.
            first = ceil_div(low, node_keys)
            last = high // node_keys - 1
            for home, step in product(homes, (-1, 0, 1)):
                nodes = (home + step).clip(first, last).clip(0, last_node)
                bounds = np.where(has_special.take(nodes), np.inf, tree.farthest(points, level, nodes))
                np.fmin(anchors, bounds, out=anchors, where=first <= last)
        return anchors
