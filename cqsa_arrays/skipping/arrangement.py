"""Puts the tokens of each head into groups by their kinds, and each group into the order of a k-d tree."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from ..scoring.ranges import Range
from ..system.maps import allocate
from .clouds import HIDDEN, KINDS, ORDINARY, SPECIAL, UNDEFINED, kinds_of
from .reading import HAS_NAN_POINT, Head, Resources, Side, read_block
from .visibility import Visibility

# Points in a leaf of the tree. Its larger nodes are whole panels of the CPU kernel, and whole tiles of a GPU.
CELL = 12
# The points of a node whose extent decides along which axis it is split.
SAMPLE_POINTS = 24
# The group of a token is its kind as a key times KINDS, plus its kind as a query. So the hidden keys come last.
GROUPS = KINDS * KINDS
KEY_KINDS, QUERY_KINDS = np.divmod(np.arange(GROUPS, dtype=np.uint8), KINDS)


class Arrangement(NamedTuple):
    """The caller's token at each place, (batch, heads, tokens), and the sizes of the groups, (batch, heads, GROUPS)."""

    order: np.ndarray
    group_sizes: np.ndarray

    @classmethod
    def empty(cls, side: Side) -> Arrangement:
        shape = side.points.shape[:3]
        return cls(allocate(shape, np.int32), np.zeros((*shape[:2], GROUPS), np.int64))

    def visible_keys(self, head: Head) -> int:
        return int(self.group_sizes[head][KEY_KINDS != HIDDEN].sum())


@dataclass(frozen=True)
class Arranger:
    """Arranges queries and keys; with one order for both if the problem ``is_square``.

    If a query with a NaN coordinate needs only the first ``keys_for_nan`` visible keys, these become special; 0 if it
    needs all. Reading takes up to ``spare_bytes``.
    """

    queries: Side
    keys: Side
    visibility: Visibility
    is_square: bool
    keys_for_nan: int
    factors: np.ndarray
    resources: Resources
    spare_bytes: int

    def run(self) -> tuple[Arrangement, ...]:
        """Return the arrangements of the queries and of the keys, or their common one. Raises NoSkipping."""
        # Until a head is sorted, its order holds the flags of its tokens, and then their groups.
        of_queries = Arrangement.empty(self.queries)
        self.queries.flag_all(of_queries.order, self.resources, self.spare_bytes)
        for head in self.queries.heads:
            of_queries.order[head] = self._query_kinds(head, of_queries.order[head])
        of_keys = Arrangement.empty(self.keys)
        self.keys.flag_all(of_keys.order, self.resources, self.spare_bytes)
        for head in self.keys.heads:
            of_keys.order[head] = self._key_kinds(head, of_keys.order[head], of_queries.order) * np.uint8(KINDS)
        if self.is_square:
            np.add(of_keys.order, of_queries.order, out=of_keys.order)
            del of_queries
            return (self._sorted(self.keys, of_keys, (KEY_KINDS == ORDINARY) | (QUERY_KINDS == ORDINARY)),)
        return (
            self._sorted(self.queries, of_queries, QUERY_KINDS == ORDINARY),
            self._sorted(self.keys, of_keys, KEY_KINDS == ORDINARY),
        )

    def _query_kinds(self, head: Head, flags: np.ndarray) -> np.ndarray:
        shown = self.visibility.shown_queries(head).within(Range(0, len(flags)))
        flags = flags.astype(np.uint8)
        kinds = kinds_of(flags, shown)
        if self.keys_for_nan:
            kinds[shown & (flags & HAS_NAN_POINT > 0)] = UNDEFINED
        return kinds

    def _key_kinds(self, head: Head, flags: np.ndarray, query_kinds: np.ndarray) -> np.ndarray:
        """A key is hidden if none of the query heads that share it sees it."""
        group = self.queries.points.shape[1] // self.keys.points.shape[1]
        query_heads = [(head[0], head[1] * group + member) for member in range(group)]
        flags = flags.astype(np.uint8)
        shown = np.zeros(len(flags), bool)
        for query_head in query_heads if self.visibility.differs_by("head") else query_heads[:1]:
            is_visible = self.visibility.visible_keys(query_head)
            shown |= is_visible
            if self.visibility.bias is not None:
                flags |= is_visible & ~(self.visibility.key_bias(query_head) < np.inf)
        kinds = kinds_of(flags, shown)
        if any((query_kinds[query_head] == UNDEFINED).any() for query_head in query_heads):
            kinds[_first_true(shown, self.keys_for_nan, self.resources)] = SPECIAL
        return kinds

    def _sorted(self, side: Side, arrangement: Arrangement, has_points: np.ndarray) -> Arrangement:
        """Replace the groups of the tokens by their order. Only a group that ``has_points`` needs to be sorted."""
        for head in side.heads:
            groups = arrangement.order[head]
            sizes = arrangement.group_sizes[head]
            slices = self.resources.slices(side.tokens, 8)
            for some in slices:
                sizes += np.bincount(groups[some.slice], minlength=GROUPS)
            borders = np.append(0, np.cumsum(sizes)).tolist()
            entries = allocate(side.tokens, np.int64)
            for group in np.flatnonzero(sizes):
                end = borders[group]
                for some in slices:
                    members = np.flatnonzero(groups[some.slice] == group) + some.start
                    entries[end : end + len(members)] = members
                    end += len(members)
            places = [Range(*ends) for ends, is_sorted in zip(pairwise(borders), has_points, strict=True) if is_sorted]
            sort_in_space(entries, all_points(side, head, self.resources), places, self.factors, self.resources)
            groups[...] = entries
            del entries  # before the next is allocated
        return arrangement


def _first_true(flags: np.ndarray, count: int, resources: Resources) -> np.ndarray:
    first = np.zeros(0, np.intp)
    for some in resources.slices(len(flags), 8):
        if len(first) < count:
            first = np.append(first, np.flatnonzero(flags[some.slice]) + some.start)
    return first[:count]


def all_points(side: Side, head: Head, resources: Resources) -> np.ndarray:
    """Return a copy of the points (tokens, D) of a head."""
    points = allocate(side.points.shape[2:], side.dtype)

    def load(some: Range) -> None:
        points[some.slice] = read_block(side.points, head, some, side.dtype)

    resources.map(load, resources.slices(side.tokens, side.point_bytes))
    return points


def sort_in_space(
    entries: np.ndarray, points: np.ndarray, groups: Sequence[Range], factors: np.ndarray, resources: Resources
) -> None:
    """Sort each of the ``groups`` of ``entries``, which are the numbers of finite ``points``, in place.

    The order is that of a k-d tree whose nodes are the aligned ranges of ``CELL * 2**n`` places. It is the same on
    every machine: each sort is of distinct integers, a rounded coordinate followed by the token.
    """
    tokens, dim = points.shape
    token_bits, slice_entries = (1 << tokens.bit_length()) - 1, resources.slice_bytes // 8

    def sort(nodes: np.ndarray) -> None:
        sample = points.take(nodes[:, :: -(-nodes.shape[1] // SAMPLE_POINTS)].T & token_bits, axis=0)
        low = sample.min(axis=0)
        axes = ((sample.max(axis=0) - low) * factors).argmax(axis=1)[:, None]
        origins = np.take_along_axis(low, axes, 1)
        for some in Range(0, nodes.shape[1]).split(slice_entries):
            own = nodes[:, some.slice] & token_bits
            bits = np.subtract(points.take(own * dim + axes), origins, dtype=np.float64).view(np.int64)
            bits ^= (bits >> 63) & np.iinfo(np.int64).max  # negative floats then compare like integers
            nodes[:, some.slice] = bits & ~token_bits | own
        nodes.sort(axis=1)

    def split(sizes: list[int], places: Range) -> None:
        for size in sizes:
            start = min(-(-places.start // size) * size, places.stop)
            stop = max(places.stop // size * size, start)
            if stop > start:
                sort(entries[start:stop].reshape(-1, size))
            for rest in (Range(places.start, start), Range(stop, places.stop)):
                if len(rest) > CELL:
                    sort(entries[None, rest.slice])

    sizes, level = [], ((tokens - 1) // CELL).bit_length()
    while level:  # one sort serves several levels, if enough remain to split each other axis as often
        sizes.append(CELL << level)
        level -= max(1, level // (dim + 1))
    while sizes:  # a thread finishes a node that fits a slice
        count = len(sizes) if sizes[0] * max(8, points[0].nbytes) <= resources.slice_bytes else 1
        nodes = [node for group in groups if len(group) for node in group.split_at_multiples(sizes[0])]
        resources.map(partial(split, sizes[:count]), nodes)
        del sizes[:count]
    entries &= token_bits
