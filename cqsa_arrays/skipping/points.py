"""Scores of distances: finds the keys near each block of queries, and makes a mask of them."""

from __future__ import annotations

import zlib
from dataclasses import replace
from functools import partial
from typing import cast

import numpy as np

from ..scoring.masking import algebra
from ..scoring.masking.base import ANY, Mask
from ..scoring.masking.head_masks import head_masks
from ..scoring.masking.intervals import Full, Window
from ..scoring.masking.patterns import of_intervals, runs_of
from ..scoring.ranges import Range
from ..scoring.scores.score import Distance
from ..storage import HostSource
from ..system.lazy import lazy_attribute
from .boxes import MAX_NODES, Tree, boxes_of
from .first_pass import RESERVED_SHARE, SAMPLE_POINTS, FirstPass
from .reading import MIN_SLICE_BYTES, Side, identity, read_block
from .sorting import CELL, MAX_TOKENS, Sorting
from .verdict import SORTED, STORED, Verdict

# Memory of a run of keys: two pieces of a table at most, and the arrays from which they are made.
RUN_BYTES = 224
# So many pairs of a sample must be negligible.
MIN_FAR_SHARE = 0.5
# Queries that share a search: a panel of the CPU kernel, or a part of a GPU's launch; more if there are too many.
CPU_LEAF, GPU_LEAF, MAX_LEAVES = 48, 384, 1 << 19
# The distances that a sorted query computes for each key that it needs. The host of a GPU has no time for them.
PROBES = 3
# The search of a head ends if so many leaves from all over it need more than this share of the keys.
TRIALS, DENSE_SHARE = 6, 0.9


class PointPass(FirstPass):
    """Searches a tree of boxes. Its parameters are the queries of a leaf, and any ``PROBES``."""

    def may_pay(self) -> bool:
        return super().may_pay() and bool(np.isfinite(self._factors).all())

    def sample_pays(self) -> bool:
        if self._saves(0, passes=100):  # the larger the call, the less is risked
            return True
        looseness = 3 - sum(self._saves(0, passes) for passes in (2, 5)) / 2
        if self._far_share(looseness, in_stored_order=False) < MIN_FAR_SHARE:
            return False
        return not self._compared._obstacle or self._far_share(looseness, in_stored_order=True) >= MIN_FAR_SHARE

    def describe(self) -> str:
        order = f"in stored order: {self._obstacle}" if self._obstacle else "sorted in space"
        return f"distant keys, after a first pass, with the points {order}"

    def _decide(self) -> Verdict | None:
        # With a negligible weight, an infinite value gives infinity or NaN, depending on all keys and on their order.
        if (v := self.keys.sources.get("v")) is not None:
            blocks = self.keys.blocks(self._resources)
            if any(self._resources.map(lambda at: np.isinf(read_block(v, *at, self.keys.dtype)).any(), blocks)):
                return None
        leaf, sorts = GPU_LEAF if self.on_gpu else CPU_LEAF, not self._compared._obstacle
        leaf <<= (self.queries.tokens // (leaf * MAX_LEAVES)).bit_length()
        min_slice_tokens = max(MAX_NODES, MIN_SLICE_BYTES // self.keys.token_bytes)  # must hold a query's probes
        probes = sorts and not self.on_gpu and 2 * PROBES * (self.relevance.rank + 1) <= min_slice_tokens
        return self._compared._near_keys(leaf, PROBES * probes, sorts=sorts, is_bound=False)

    def _repeat(self, method: object, parameters: list[int]) -> Verdict | None:
        leaf, *probes = parameters
        if (method, *probes) not in ((SORTED, PROBES), (SORTED,), (STORED,)) or not 0 < leaf // CPU_LEAF <= MAX_TOKENS:
            return None
        return self._compared._near_keys(leaf, sum(probes), sorts=method == SORTED, is_bound=True)

    @lazy_attribute
    def _is_square(self) -> bool:
        """Whether q and k are known to be the same without reading them."""
        return identity(self.queries.points) == identity(self.keys.points)

    @lazy_attribute
    def _compared(self) -> PointPass:
        """This pass, with k in place of q if they have the same elements."""
        q, k, dtype = self.queries.points, self.keys.points, self.keys.dtype
        pairs = ((read_block(q, *at, dtype), read_block(k, *at, dtype)) for at in self.keys.blocks(self._resources))
        is_equal = self._is_square or (q.shape == k.shape and all(np.array_equal(*x, equal_nan=True) for x in pairs))
        return replace(self, queries=self.queries.reading({"q": k if is_equal else q}))

    @lazy_attribute
    def _sorting(self) -> Sorting:
        return Sorting(self.queries, self.keys, int(self.room_bytes * (1 - 2 * RESERVED_SHARE)), self._resources)

    @lazy_attribute
    def _obstacle(self) -> str | None:
        """Why the points stay in stored order, if they do."""
        if not self.may_sort:
            return "this kernel needs it"
        if not (self._hides_nothing or self._hides_only_own):
            return "the mask depends on it"
        return None if self._sorting.fits else "the coordinates do not fit the budget"

    def _near_keys(self, leaf: int, probes: int, *, sorts: bool, is_bound: bool) -> Verdict | None:
        """Search for the keys near each ``leaf`` queries: for more if memory is short, unless a job ``is_bound``."""
        search, order, sorted_bytes = self, None, 0
        if sorts:
            order, sorted_bytes = self._sorting.run(self._factors, self.outputs, self.scratch), self._sorting.held_bytes
            queries, keys = (side.reading(order.inputs.named) for side in (self.queries, self.keys))
            search = replace(self, queries=queries, keys=keys)
        room_bytes = self._sorting.room_bytes - sorted_bytes
        while (live := search._live_mask(leaf, probes, 2**62 if is_bound else room_bytes)) is None:
            if (leaf := 2 * leaf) > min(self.queries.tokens, self.keys.tokens):
                return None
        mask, mask_bytes, checksum = live
        if order is not None:
            order = replace(order, spare_bytes=room_bytes - mask_bytes)
            checksum = zlib.crc32(order.keys.data, zlib.crc32(order.queries.data, checksum))
        method, parameters = SORTED if sorts else STORED, (leaf, probes) if probes else (leaf,)
        return Verdict(method, parameters, self.attention.mask, mask, checksum, sorted_bytes + mask_bytes, order)

    @lazy_attribute
    def _factors(self) -> np.ndarray:
        with np.errstate(all="ignore"):
            return cast(Distance, self.attention.score).factors(self.keys.points.shape[3]).astype(self.keys.dtype)

    def _key_head(self, head: tuple[int, int]) -> tuple[int, int]:
        return head[0], head[1] * self.keys.points.shape[1] // self.queries.points.shape[1]

    @lazy_attribute
    def _hides_nothing(self) -> bool:
        return self._hidden(Full()) == {0}

    @lazy_attribute
    def _hides_only_own(self) -> bool:
        """Whether each point sees all others, as in leave-one-out estimates."""
        return self._is_square and self._hidden(Window(0, 0)) == self._hidden(Full()) == {self.keys.tokens}

    def _hidden(self, among: Mask) -> set[int]:
        """Return the numbers of the pairs of ``among`` that the masks of the heads hide."""
        tokens = Range(0, self.queries.tokens), Range(0, self.keys.tokens)
        masks = {self.attention.mask.of(*head) for head in self.queries.heads}
        return {among.pairs(*tokens) - (among & mask).pairs(*tokens) for mask in masks}

    def _radii(self, anchors: np.ndarray) -> np.ndarray:
        """Return the distances beyond which no key matters, for rows that have enough keys within ``anchors``.

        They allow for the rounding of these bounds and of the kernel's scores, also where squares underflow.
        """
        gap, info = self.relevance.score_gap(self.keys.dtype, self.keys.tokens), np.finfo(self.keys.dtype)
        is_gaussian = cast(Distance, self.attention.score).kind == "gaussian"
        radii = anchors + gap if is_gaussian else np.square(np.sqrt(anchors) + gap)
        roundings = 4 * (len(self._factors) + 8)
        return radii * (1 + roundings * info.eps) + roundings * info.tiny

    @np.errstate(all="ignore")
    def _far_share(self, looseness: float, *, in_stored_order: bool) -> float:
        """Estimate the share of the pairs that can be skipped, if boxes multiply distances by ``looseness``."""
        head, far = self.queries.heads[-1], 0
        places = np.arange(SAMPLE_POINTS) * (self.keys.tokens - CELL) // SAMPLE_POINTS
        keys, extent = _points_at(self.keys, self._key_head(head), places.clip(0)), 0.0
        if in_stored_order:  # of the box of consecutive keys
            following = _points_at(self.keys, self._key_head(head), places + CELL - 1)
            extent = np.median(np.square((following - keys) * self._factors).sum(axis=1))
        places = (4 * np.arange(SAMPLE_POINTS // 2) + 1) * self.queries.tokens // (2 * SAMPLE_POINTS)
        queries = _points_at(self.queries, head, places)
        for some in self._resources.slices(len(queries), keys.nbytes):
            differences = (queries[some.slice, None] - keys) * self._factors
            squares = np.einsum("qkd,qkd->qk", differences, differences)
            nearest = np.fmax(np.fmin.reduce(squares, axis=1, keepdims=True), extent)
            far += int(np.count_nonzero(squares > self._radii(nearest * looseness**2)))
        return far / (len(queries) * len(keys))

    def _live_mask(self, leaf: int, probes: int, room_bytes: int) -> tuple[Mask, int, int] | None:
        """Return the mask in which each ``leaf`` queries see the keys near them, its memory and its checksum.

        Return None if that takes more than ``room_bytes``, or cannot be used.
        """
        cell, run_bytes = max(CELL, leaf // 8), RUN_BYTES * (3 if self.keys_are_rows else 1)
        room_bytes -= Tree.size_bytes(self.keys.tokens, cell, self._factors.nbytes)
        masks, held_bytes, checksum = [], 0, 0
        for head in self.queries.heads:
            if (runs := self._runs(head, leaf, probes, cell, (room_bytes - held_bytes) // run_bytes)) is None:
                return None
            held_bytes, checksum = held_bytes + run_bytes * runs.shape[1], zlib.crc32(runs.data, checksum)
            firsts, starts = runs_of(runs[0])
            live = of_intervals(starts, np.diff(firsts, append=runs.shape[1]), runs[1], runs[2], (ANY, ANY))
            mask, is_exact = algebra.combined("and", live, self.attention.mask.of(*head))
            assert is_exact, "the mask has few layers"
            masks.append(mask)
        heads = self.queries.points.shape[1]
        mask = head_masks([masks[at : at + heads] for at in range(0, len(masks), heads)])
        return (mask, held_bytes, checksum) if self._is_usable(mask) else None

    def _runs(self, head: tuple[int, int], leaf: int, probes: int, cell: int, max_runs: int) -> np.ndarray | None:
        """Return the runs of keys of all leaves of a head, as ``_search`` does; None if they are too many."""
        if max_runs < (leaves := self.queries.tokens // leaf):
            return None
        tree, counts = Tree(self.keys, self._key_head(head), cell, self._factors, self._resources), list[int]()
        near = partial(self._search, tree, head, leaf, probes)

        def search(rows: Range) -> np.ndarray:
            runs = near(rows) if sum(counts) <= max_runs else np.zeros((3, 0), np.intp)
            counts.append(runs.shape[1])
            return runs

        def is_dense(number: int) -> bool:
            start = (2 * number + 1) * leaves // (2 * TRIALS) * leaf
            _, low, high = near(Range(start, start + leaf))
            return (high - low).sum() > DENSE_SHARE * tree.tokens

        with np.errstate(all="ignore"):
            if leaves > 32 * TRIALS and all(map(is_dense, range(TRIALS))):
                return np.array([[0], [0], [tree.tokens]])
        slices = self._resources.slices(self.queries.tokens, max(16, self.queries.token_bytes), leaf)
        found = self._resources.map(search, slices)
        return None if sum(counts) > max_runs else np.ascontiguousarray(np.hstack(found))

    def _search(self, tree: Tree, head: tuple[int, int], leaf: int, probes: int, rows: Range) -> np.ndarray:
        """Return the runs (3, n) that the leaves of ``rows`` need: first row, first key, end. The nearest is first."""
        points, _, special = self.queries.read(head, rows)
        starts, found = np.arange(0, len(rows), leaf), []
        boxes, has_special = boxes_of(points, special, leaf)
        radii = self._radii(np.maximum.reduceat(self._anchors(tree, head, probes, rows, points), starts))
        radii[has_special] = np.inf
        homes = rows.start + starts if self._is_square else tree.descend(points[::leaf], 0) * tree.cell
        for some in self._resources.slices(len(starts), MAX_NODES * max(8, self._factors.nbytes)):
            runs = tree.within(boxes[:, some.slice], radii[some.slice], (leaf // 2 // tree.cell).bit_length() - 1)
            home = homes[some.slice][runs[0]]
            runs[0] = rows.start + starts[some.slice][runs[0]]
            found.append(runs[:, np.argsort(runs[0] - ((runs[1] <= home) & (home < runs[2])), kind="stable")])
        return np.hstack(found)

    @lazy_attribute
    def _own_key_suffices(self) -> bool:
        return self._is_square and self.relevance.rank == 1 and self._hidden(Window(0, 0)) == {0}

    def _anchors(self, tree: Tree, head: tuple[int, int], probes: int, rows: Range, points: np.ndarray) -> np.ndarray:
        """Return for each row a distance within which it sees ``rank`` keys, from a visible node near it."""
        if self._own_key_suffices:
            return np.zeros(len(rows), points.dtype)
        rank = self.relevance.rank + self._hides_only_own
        level = (((probes or 1) * rank - 1) // tree.cell).bit_length()
        size, anchors = tree.cell << level, np.full(len(rows), np.inf, points.dtype)
        if level >= len(tree.levels) or size > tree.tokens:
            return anchors
        homes = [] if self._is_square else [tree.descend(points, level)]
        if self._is_square or not self._hides_nothing:  # in stored order, tokens that are near often are so in space
            homes.append(np.arange(rows.start, rows.stop) // size)
        last_node, coordinates = tree.tokens // size - 1, np.ascontiguousarray(points.T)
        if probes:  # the corners of a box are far from its keys, the more so in many dimensions
            keys = cast(HostSource, self.keys.points).array[self._key_head(head)][: (last_node + 1) * size]
            keys, nodes = keys.reshape(-1, size, len(self._factors)), homes[0].clip(0, last_node)
            for some in self._resources.slices(len(rows), size * self._factors.nbytes):
                squares = tree.distances(coordinates[:, some.slice], keys.take(nodes[some.slice], axis=0))
                anchors[some.slice] = np.sort(squares)[:, rank - 1]
            return np.fmin(anchors, np.inf)
        for layer in [None] if self._hides_nothing or self._hides_only_own else self.attention.mask.of(*head).layers:
            low, high = (0, tree.tokens) if layer is None else layer.bounds(rows).clip(0, tree.tokens)
            first, last = -(-low // size), high // size - 1
            for nodes in (home + step for home in homes for step in (-1, 0, 1)):
                bounds = tree.farthest(coordinates, level, nodes.clip(first, last).clip(0, last_node))
                np.fmin(anchors, bounds, out=anchors, where=first <= last)
        return anchors


def _points_at(side: Side, head: tuple[int, int], places: np.ndarray) -> np.ndarray:
    """Return the points at ascending ``places``. Those that are near each other are read together."""
    if side.points.in_place and isinstance(side.points, HostSource):
        return side.points.array[head][places]
    reads = np.split(places, np.flatnonzero(np.diff(places * side.token_bytes // MIN_SLICE_BYTES)) + 1)
    blocks = (read_block(side.points, head, Range(int(at[0]), int(at[-1]) + 1), side.dtype)[at - at[0]] for at in reads)
    return np.concatenate(list(blocks))
