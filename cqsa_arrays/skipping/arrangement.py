"""Groups the tokens of each head by kind, and sorts each group into the order of a k-d tree.

``clouds.py`` defines the kinds. Only ordinary tokens have bounds on their scores, so only they are sorted in space.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from itertools import product
from typing import NamedTuple

import numpy as np

from ..scoring.ranges import Range
from ..system.arithmetic import ceil_div, round_up
from ..system.maps import allocate
from .clouds import HIDDEN, KINDS, ORDINARY, SPECIAL, UNDEFINED, kinds_of
from .reading import HAS_NAN_POINT, Head, Resources, Side, read_block
from .tiers import Tiers
from .visibility import Visibility

# Points in a leaf of the tree. Its larger nodes are whole panels of the CPU kernel, and whole tiles of a GPU.
CELL = 12
# A node is split along the axis in which a sample of at most this many of its points is widest.
SAMPLE_POINTS = 24
# The group of a token is its kind as a key times KINDS, plus its kind as a query. So the hidden keys come last.
GROUPS = KINDS * KINDS
# The two kinds of each group.
KEY_KINDS, QUERY_KINDS = np.divmod(np.arange(GROUPS, dtype=np.uint8), KINDS)


class Arrangement(NamedTuple):
    """The sorted order of the queries or of the keys.

    ``order`` (batch, heads, tokens) holds the caller's index of the token at each place. ``group_sizes`` (batch, heads,
    GROUPS) counts the tokens of each group.
    """

    order: np.ndarray
    group_sizes: np.ndarray

    @classmethod
    def empty(cls, side: Side) -> Arrangement:
        shape = side.points.shape[:3]
        return cls(allocate(shape, np.int32), np.zeros((*shape[:2], GROUPS), np.int64))

    def visible_keys(self, head: Head) -> int:
        """Return the number of keys that are not hidden."""
        return int(self.group_sizes[head][KEY_KINDS != HIDDEN].sum())


@dataclass(frozen=True)
class Arranger:
    """Arranges queries and keys. If the problem ``is_square``, both share one order.

    A query with a NaN coordinate may need only the first ``keys_for_nan`` visible keys, which then become special.
    0 means that it needs all keys. Reading the inputs takes up to ``spare_bytes``.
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
        # To save memory, ``order`` holds the flags of the tokens first, then their groups, and only then the order.
        of_queries = Arrangement.empty(self.queries)
        self.queries.flag_all(of_queries.order, self.resources, self.spare_bytes)
        for head in self.queries.heads:
            of_queries.order[head] = self._query_kinds(head, of_queries.order[head])

        of_keys = Arrangement.empty(self.keys)
        self.keys.flag_all(of_keys.order, self.resources, self.spare_bytes)
        for head in self.keys.heads:
            of_keys.order[head] = self._key_kinds(head, of_keys.order[head], of_queries.order) * np.uint8(KINDS)

        if self.is_square:
            # Each token is both a query and a key, so its group has both kinds.
            np.add(of_keys.order, of_queries.order, out=of_keys.order)
            del of_queries
            self._sort(self.keys, of_keys, (KEY_KINDS == ORDINARY) | (QUERY_KINDS == ORDINARY))
            return (of_keys,)
        self._sort(self.queries, of_queries, QUERY_KINDS == ORDINARY)
        self._sort(self.keys, of_keys, KEY_KINDS == ORDINARY)
        return of_queries, of_keys

    def _query_kinds(self, head: Head, flags: np.ndarray) -> np.ndarray:
        shown = self.visibility.shown_queries(head).within(Range(0, len(flags)))
        flags = flags.astype(np.uint8)
        kinds = kinds_of(flags, shown)
        if self.keys_for_nan:
            kinds[shown & ((flags & HAS_NAN_POINT) > 0)] = UNDEFINED
        return kinds

    def _key_kinds(self, head: Head, flags: np.ndarray, query_kinds: np.ndarray) -> np.ndarray:
        """Return the kinds of the keys of a key ``head``. A key is hidden only if none of its query heads sees it."""
        entry, key_head = head
        heads_per_key_head = self.queries.points.shape[1] // self.keys.points.shape[1]
        query_heads = [(entry, key_head * heads_per_key_head + member) for member in range(heads_per_key_head)]
        distinct_heads = query_heads if self.visibility.differs_by("head") else query_heads[:1]
        flags = flags.astype(np.uint8)
        shown = np.zeros(len(flags), bool)
        for query_head in distinct_heads:
            is_visible = self.visibility.visible_keys(query_head)
            shown |= is_visible
            if self.visibility.bias is not None:  # a bias of +inf or NaN sets IS_SPECIAL, the lowest bit
                flags |= is_visible & ~(self.visibility.key_bias(query_head) < np.inf)
        kinds = kinds_of(flags, shown)
        if any((query_kinds[query_head] == UNDEFINED).any() for query_head in query_heads):
            kinds[_first_true(shown, self.keys_for_nan, self.resources)] = SPECIAL
        return kinds

    def _sort(self, side: Side, arrangement: Arrangement, is_ordinary: np.ndarray) -> None:
        """Complete an ``arrangement`` whose ``order`` still holds the group of each token.

        ``is_ordinary`` has a flag for each group. The flagged groups are sorted in space; the others keep their order.
        """
        slices = self.resources.slices(side.tokens, token_bytes=8)  # an int64 index for each token
        sharing_sides = (self.queries, self.keys) if self.is_square else (side,)
        classes = [sharing.classes for sharing in sharing_sides if sharing.classes is not None]
        tiers = Tiers(classes, len(self.factors), slices) if classes else None
        for head in side.heads:
            groups = arrangement.order[head]
            sizes = arrangement.group_sizes[head]
            for some in slices:
                sizes += np.bincount(groups[some.slice], minlength=GROUPS)

            # List the tokens group by group, and within a group tier by tier.
            tier_count = 1
            if tiers is not None:
                tier_count = tiers.count
                for some in slices:
                    groups[some.slice] = groups[some.slice] * tier_count + tiers.at(some)
            entries = allocate(side.tokens, np.int64)
            to_sort = []
            end = 0
            for group, tier in product(np.flatnonzero(sizes), range(tier_count)):
                start = end
                for some in slices:
                    members = np.flatnonzero(groups[some.slice] == group * tier_count + tier) + some.start
                    entries[end : end + len(members)] = members
                    end += len(members)
                if is_ordinary[group]:
                    to_sort.append(Range(start, end))

            points = all_points(side, head, self.resources)
            sort_in_space(entries, points, to_sort, self.factors, self.resources, counts_from_lowest=False)
            arrangement.order[head] = entries
            del entries, points  # free them before the arrays of the next head are allocated


def _first_true(flags: np.ndarray, count: int, resources: Resources) -> np.ndarray:
    """Return the indices of the first ``count`` true ``flags``."""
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
    entries: np.ndarray,
    points: np.ndarray,
    groups: Sequence[Range],
    factors: np.ndarray,
    resources: Resources,
    *,
    counts_from_lowest: bool = True,
) -> None:
    """Sort each of the ``groups`` of ``entries`` in place. The entries are int64 indices of finite ``points``.

    The order is that of a k-d tree whose nodes are the aligned ranges of ``CELL * 2**n`` places. During the work, an
    entry is a sort key: a rounded coordinate in its high bits, and the token in its low bits. All keys are distinct,
    so the order is the same on every machine. ``factors`` scale the axes, as they do in a distance.

    Coordinates count from the end of a node that is nearest to 0, or from 0 within it, so that they keep their digits.
    Jobs of 0.3.0 need ``counts_from_lowest``, with which a fill value such as -1e20 makes all others equal.
    """
    tokens, dim = points.shape
    token_mask = (1 << tokens.bit_length()) - 1
    slice_entries = resources.slice_bytes // 8  # an entry has 8 bytes

    def sort_nodes(nodes: np.ndarray) -> None:
        """Sort each row of ``nodes`` (n, size) along the axis in which a sample of its points is widest."""
        stride = ceil_div(nodes.shape[1], SAMPLE_POINTS)
        sample = points.take(nodes[:, ::stride].T & token_mask, axis=0)
        low = sample.min(axis=0)
        high = sample.max(axis=0)
        axes = ((high - low) * factors).argmax(axis=1)[:, None]
        origins = np.take_along_axis(low if counts_from_lowest else np.clip(0, low, high), axes, 1)
        for some in Range(0, nodes.shape[1]).split(slice_entries):
            members = nodes[:, some.slice] & token_mask
            # The bits of each member's coordinate on its node's axis, counted from the node's origin.
            bits = np.subtract(points.take(members * dim + axes), origins, dtype=np.float64).view(np.int64)
            bits ^= (bits >> 63) & np.iinfo(np.int64).max  # negative floats then compare like integers
            nodes[:, some.slice] = (bits & ~token_mask) | members
        nodes.sort(axis=1)

    def sort_levels(sizes: list[int], places: Range) -> None:
        """Sort the nodes of each of the ``sizes`` within ``places``, and the incomplete nodes at both ends."""
        for size in sizes:
            aligned_start = min(round_up(places.start, size), places.stop)
            aligned_stop = max(places.stop // size * size, aligned_start)
            if aligned_stop > aligned_start:
                sort_nodes(entries[aligned_start:aligned_stop].reshape(-1, size))
            for incomplete in (Range(places.start, aligned_start), Range(aligned_stop, places.stop)):
                if len(incomplete) > CELL:
                    sort_nodes(entries[None, incomplete.slice])

    sizes = _node_sizes(tokens, dim)  # the node size of each remaining level, largest first
    while sizes:
        # Threads share the nodes of one level. Once a node fits a slice, its thread also sorts all levels below it.
        fits_slice = sizes[0] * max(8, points[0].nbytes) <= resources.slice_bytes
        levels = len(sizes) if fits_slice else 1
        nodes = [node for group in groups if len(group) for node in group.split_at_multiples(sizes[0])]
        resources.map(partial(sort_levels, sizes[:levels]), nodes)
        del sizes[:levels]
    entries &= token_mask


def _node_sizes(tokens: int, dim: int) -> list[int]:
    """Return the node sizes of the levels that are sorted, from the root down.

    One sort splits its axis for several levels, if enough levels remain to split each other axis as often.
    """
    sizes = []
    level = ((tokens - 1) // CELL).bit_length()
    while level:
        sizes.append(CELL << level)
        level -= max(1, level // (dim + 1))
    return sizes
