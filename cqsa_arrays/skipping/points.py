"""Scores of distances: finds the keys near each block of queries, and makes a mask of them."""

from __future__ import annotations

import zlib
from dataclasses import dataclass
from typing import cast

import numpy as np

from ..scoring.masking import algebra
from ..scoring.masking.base import Mask
from ..scoring.masking.head_masks import head_masks
from ..scoring.masking.intervals import Full, Window
from ..scoring.masking.patterns import of_intervals, runs_of
from ..scoring.ranges import Range
from ..scoring.scores.score import Distance
from ..storage import HostSource
from ..system.lazy import lazy_attribute
from .boxes import MAX_NODES, Tree, boxes_of
from .reading import MIN_SLICE_BYTES, Resources, Side, read_block
from .sorting import CELL
from .verdict import Relevance

# Memory of a run of keys: two pieces of a table at most, and the arrays from which they are made.
RUN_BYTES = 224
SAMPLE_POINTS = 64
# The search of a head ends if so many leaves from all over it need more than this share of the keys.
TRIALS, DENSE_SHARE = 6, 0.9


@dataclass(frozen=True)
class Search:
    """The search for the keys that matter. ``is_square``: in each head, the queries are the keys.

    If the keys are sorted, a query may measure its distance from ``probes`` near ones for each that it needs.
    """

    queries: Side
    keys: Side
    score: Distance
    relevance: Relevance
    mask: Mask
    resources: Resources
    is_square: bool = False
    probes: int = 0

    @lazy_attribute
    def factors(self) -> np.ndarray:
        with np.errstate(all="ignore"):
            return self.score.factors(self.keys.points.shape[3]).astype(self.keys.dtype)

    @property
    def heads(self) -> list[tuple[int, int]]:
        batch, heads, *_ = self.queries.points.shape
        return [(b, h) for b in range(batch) for h in range(heads)]

    def key_head(self, head: tuple[int, int]) -> tuple[int, int]:
        return head[0], head[1] * self.keys.points.shape[1] // self.queries.points.shape[1]

    @lazy_attribute
    def hides_nothing(self) -> bool:
        return self._hidden(Full()) == {0}

    @lazy_attribute
    def hides_only_own(self) -> bool:
        """Whether each point sees all others, as in leave-one-out estimates."""
        return self.is_square and self._hidden(Window(0, 0)) == self._hidden(Full()) == {self.keys.tokens}

    def _hidden(self, among: Mask) -> set[int]:
        """Return the numbers of the pairs of ``among`` that the masks of the heads hide."""
        tokens = Range(0, self.queries.tokens), Range(0, self.keys.tokens)
        masks = {self.mask.of(*head) for head in self.heads}
        return {among.pairs(*tokens) - (among & mask).pairs(*tokens) for mask in masks}

    def radii(self, anchors: np.ndarray) -> np.ndarray:
        """Return the distances beyond which no key matters, for rows that have enough keys within ``anchors``.

        They allow for the rounding of these bounds and of the kernel's scores, also where squares underflow.
        """
        gap, info = self.relevance.score_gap(self.keys.dtype, self.keys.tokens), np.finfo(self.keys.dtype)
        radii = anchors + gap if self.score.kind == "gaussian" else np.square(np.sqrt(anchors) + gap)
        roundings = 4 * (len(self.factors) + 8)
        return radii * (1 + roundings * info.eps) + roundings * info.tiny

    @np.errstate(all="ignore")
    def far_share(self, looseness: float, *, in_stored_order: bool) -> float:
        """Estimate the share of the pairs that can be skipped, if boxes multiply distances by ``looseness``."""
        head, far = self.heads[-1], 0
        places = np.arange(SAMPLE_POINTS) * (self.keys.tokens - CELL) // SAMPLE_POINTS
        keys, extent = _points_at(self.keys, self.key_head(head), places.clip(0)), 0.0
        if in_stored_order:  # of the box of consecutive keys
            following = _points_at(self.keys, self.key_head(head), places + CELL - 1)
            extent = np.median(np.square((following - keys) * self.factors).sum(axis=1))
        places = (4 * np.arange(SAMPLE_POINTS // 2) + 1) * self.queries.tokens // (2 * SAMPLE_POINTS)
        queries = _points_at(self.queries, head, places)
        for some in self.resources.slices(len(queries), keys.nbytes):
            differences = (queries[some.slice, None] - keys) * self.factors
            squares = np.einsum("qkd,qkd->qk", differences, differences)
            nearest = np.fmax(np.fmin.reduce(squares, axis=1, keepdims=True), extent)
            far += int(np.count_nonzero(squares > self.radii(nearest * looseness**2)))
        return far / (len(queries) * len(keys))

    def live_mask(self, leaf: int, room_bytes: int, run_bytes: int) -> tuple[Mask, int, int] | None:
        """Return the mask in which each ``leaf`` queries see the keys near them, its memory and its checksum.

        Return None if that takes more than ``room_bytes``, at ``run_bytes`` for each run of keys.
        """
        cell = max(CELL, leaf // 8)
        room_bytes -= Tree.size_bytes(self.keys.tokens, cell, self.factors.nbytes)
        masks, held_bytes, checksum = [], 0, 0
        for head in self.heads:
            if (runs := self._runs(head, leaf, cell, (room_bytes - held_bytes) // run_bytes)) is None:
                return None
            held_bytes, checksum = held_bytes + run_bytes * runs.shape[1], zlib.crc32(runs.data, checksum)
            firsts, starts = runs_of(runs[0])
            live = of_intervals(starts, np.diff(firsts, append=runs.shape[1]), runs[1], runs[2])
            mask, is_exact = algebra.combined("and", live, self.mask.of(*head))
            assert is_exact, "the mask has few layers"
            masks.append(mask)
        heads = self.queries.points.shape[1]
        return head_masks([masks[at : at + heads] for at in range(0, len(masks), heads)]), held_bytes, checksum

    def _runs(self, head: tuple[int, int], leaf: int, cell: int, max_runs: int) -> np.ndarray | None:
        """Return the runs of keys of all leaves of a head, as ``_search`` does; None if they are too many."""
        if max_runs < (leaves := self.queries.tokens // leaf):
            return None
        tree, counts = Tree(self.keys, self.key_head(head), cell, self.factors, self.resources), list[int]()

        def search(rows: Range) -> np.ndarray:
            runs = self._search(tree, head, leaf, rows) if sum(counts) <= max_runs else np.zeros((3, 0), np.intp)
            counts.append(runs.shape[1])
            return runs

        def is_dense(number: int) -> bool:
            start = (2 * number + 1) * leaves // (2 * TRIALS) * leaf
            _, low, high = self._search(tree, head, leaf, Range(start, start + leaf))
            return (high - low).sum() > DENSE_SHARE * tree.tokens

        with np.errstate(all="ignore"):
            if leaves > 32 * TRIALS and all(map(is_dense, range(TRIALS))):
                return np.array([[0], [0], [tree.tokens]])
        slices = self.resources.slices(self.queries.tokens, max(16, self.queries.token_bytes), leaf)
        found = self.resources.map(search, slices)
        return None if sum(counts) > max_runs else np.ascontiguousarray(np.hstack(found))

    def _search(self, tree: Tree, head: tuple[int, int], leaf: int, rows: Range) -> np.ndarray:
        """Return the runs (3, n) that the leaves of ``rows`` need: first row, first key, end. The nearest is first."""
        points, _, special = self.queries.read(head, rows)
        starts, found = np.arange(0, len(rows), leaf), []
        boxes, has_special = boxes_of(points, special, leaf)
        radii = self.radii(np.maximum.reduceat(self._anchors(tree, head, rows, points), starts))
        radii[has_special] = np.inf
        homes = rows.start + starts if self.is_square else tree.descend(points[::leaf], 0) * tree.cell
        for some in self.resources.slices(len(starts), MAX_NODES * max(8, self.factors.nbytes)):
            runs = tree.within(boxes[:, some.slice], radii[some.slice], (leaf // 2 // tree.cell).bit_length() - 1)
            home = homes[some.slice][runs[0]]
            runs[0] = rows.start + starts[some.slice][runs[0]]
            found.append(runs[:, np.argsort(runs[0] - ((runs[1] <= home) & (home < runs[2])), kind="stable")])
        return np.hstack(found)

    @lazy_attribute
    def _own_key_suffices(self) -> bool:
        return self.is_square and self.relevance.rank == 1 and self._hidden(Window(0, 0)) == {0}

    def _anchors(self, tree: Tree, head: tuple[int, int], rows: Range, points: np.ndarray) -> np.ndarray:
        """Return for each row a distance within which it sees ``rank`` keys, from a visible node near it."""
        if self._own_key_suffices:
            return np.zeros(len(rows), points.dtype)
        rank = self.relevance.rank + self.hides_only_own
        level = (((self.probes or 1) * rank - 1) // tree.cell).bit_length()
        size, anchors = tree.cell << level, np.full(len(rows), np.inf, points.dtype)
        if level >= len(tree.levels) or size > tree.tokens:
            return anchors
        homes = [] if self.is_square else [tree.descend(points, level)]
        if self.is_square or not self.hides_nothing:  # in stored order, tokens that are near often are so in space
            homes.append(np.arange(rows.start, rows.stop) // size)
        last_node, coordinates = tree.tokens // size - 1, np.ascontiguousarray(points.T)
        if self.probes:  # the corners of a box are far from its keys, the more so in many dimensions
            keys = cast(HostSource, self.keys.points).array[self.key_head(head)][: (last_node + 1) * size]
            keys, nodes = keys.reshape(-1, size, len(self.factors)), homes[0].clip(0, last_node)
            for some in self.resources.slices(len(rows), size * self.factors.nbytes):
                squares = tree.distances(coordinates[:, some.slice], keys.take(nodes[some.slice], axis=0))
                anchors[some.slice] = np.sort(squares)[:, rank - 1]
            return np.fmin(anchors, np.inf)
        for layer in [None] if self.hides_nothing or self.hides_only_own else self.mask.of(*head).layers:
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
