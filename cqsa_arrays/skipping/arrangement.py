"""Groups the tokens of each head by kind, and sorts each group into the order of a k-d tree.

``clouds.py`` defines the kinds. Only ordinary tokens have bounds on their scores, so only they are sorted in space.

If queries see only their own segment, the tokens are first divided into *slots*: one for each segment, and after these
one for the hidden keys of each segment. Otherwise all tokens have one slot.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import groupby
from typing import NamedTuple

import numpy as np

from ..scoring.ranges import Range
from ..system.maps import allocate
from .clouds import HIDDEN, KINDS, ORDINARY, SPECIAL, UNDEFINED, kinds_of
from .nan_values import spoiling_keys
from .reading import HAS_NAN_POINT, IS_SPECIAL, Head, Resources, Side, read_block
from .segments import Segments
from .spatial_order import CELL, sort_in_space
from .tiers import Tiers
from .visibility import Visibility

# The group of a token is its kind as a key times KINDS, plus its kind as a query. So the hidden keys come last.
GROUPS = KINDS * KINDS
# The two kinds of each group.
KEY_KINDS, QUERY_KINDS = np.divmod(np.arange(GROUPS, dtype=np.uint8), KINDS)
# The tree of a slot begins at a multiple of this, so that its nodes are whole panels and tiles too.
SLOT_ALIGNMENT = 32 * CELL
TOKEN_BITS = 31


def slot_count(segments: Segments | None) -> int:
    """Return the number of slots of a head."""
    return 1 if segments is None or segments.are_inverse else 2 * segments.count


def origin_of(start: int) -> int:
    """Return the place at which the tree of a slot begins, whose first token is at ``start``."""
    return start - start % SLOT_ALIGNMENT


class Arrangement(NamedTuple):
    """The sorted order of the queries or of the keys.

    ``order`` (batch, heads, tokens) holds the caller's index of the token at each place. ``group_sizes`` (batch, heads,
    slots, GROUPS) counts the tokens of each group.
    """

    order: np.ndarray
    group_sizes: np.ndarray

    @classmethod
    def empty(cls, side: Side, slots: int) -> Arrangement:
        shape = side.points.shape[:3]
        return cls(allocate(shape, np.int32), np.zeros((*shape[:2], slots, GROUPS), np.int64))

    def visible_keys(self, head: Head) -> int:
        """Return the number of keys that are not hidden."""
        return int(self.group_sizes[head].sum(axis=0)[KEY_KINDS != HIDDEN].sum())

    def kinds(self, head: Head, of_groups: np.ndarray) -> np.ndarray:
        """Return the kind of the token at each place. ``of_groups`` is ``KEY_KINDS`` or ``QUERY_KINDS``."""
        sizes = self.group_sizes[head]
        slots, groups = np.nonzero(sizes)
        return of_groups[groups].repeat(sizes[slots, groups])

    def group_ends(self, head: Head) -> np.ndarray:
        """Return the place at which each group ends that has tokens."""
        sizes = self.group_sizes[head]
        return sizes[np.nonzero(sizes)].cumsum()

    def slot_borders(self, head: Head) -> np.ndarray:
        """Return the place at which each slot begins, and the end of the last."""
        return np.append(0, self.group_sizes[head].sum(axis=1).cumsum())


class _Parts(NamedTuple):
    """The tokens from ``starts[i]`` up to ``stops[i]`` have the same slot, group and tier."""

    slots: np.ndarray
    groups: np.ndarray
    starts: np.ndarray
    stops: np.ndarray


@dataclass(frozen=True, kw_only=True)
class Arranger:
    """Arranges queries and keys. If the problem ``is_square``, both share one order.

    A query with a NaN coordinate may need only the first ``keys_for_nan`` visible keys, which then become special.
    0 means that it needs all keys. Reading the inputs takes up to ``spare_bytes``. If the heads ``share_order``,
    they have the same points and show the same queries.
    """

    queries: Side
    keys: Side
    visibility: Visibility
    is_square: bool
    keys_for_nan: int
    factors: np.ndarray
    resources: Resources
    spare_bytes: int
    segments: Segments | None
    share_order: bool

    def run(self) -> tuple[Arrangement, ...]:
        """Return the arrangements of the queries and of the keys, or their common one. Raises NoSkipping."""
        # To save memory, ``order`` holds the flags of the tokens first, then their groups, and only then the order.
        slots = slot_count(self.segments)
        of_queries = Arrangement.empty(self.queries, slots)
        self.queries.flag_all(of_queries.order, self.resources, self.spare_bytes)
        for head in self.queries.heads:
            of_queries.order[head] = self._query_kinds(head, of_queries.order[head])

        of_keys = Arrangement.empty(self.keys, slots)
        self.keys.flag_all(of_keys.order, self.resources, self.spare_bytes)
        for head in self.keys.heads:
            of_keys.order[head] = self._key_kinds(head, of_keys.order[head], of_queries.order)

        if self.share_order:
            self._share_kinds(of_queries.order)
            self._share_kinds(of_keys.order)
        np.multiply(of_keys.order, KINDS, out=of_keys.order)

        if self.is_square:
            # Each token is both a query and a key, so its group has both kinds.
            np.add(of_keys.order, of_queries.order, out=of_keys.order)
            del of_queries
            self._sort(self.keys, of_keys, (KEY_KINDS == ORDINARY) | (QUERY_KINDS == ORDINARY))
            return (of_keys,)
        self._sort(self.queries, of_queries, QUERY_KINDS == ORDINARY)
        self._sort(self.keys, of_keys, KEY_KINDS == ORDINARY)
        return of_queries, of_keys

    def _share_kinds(self, kinds: np.ndarray) -> None:
        """Give all heads the same ``kinds``: special where any head has that, and hidden only where all have."""
        for some in self.resources.slices(kinds.shape[2], kinds[:, :, 0].size):
            of_heads = kinds[:, :, some.slice]
            of_heads[...] = np.where((of_heads == SPECIAL).any(axis=(0, 1)), SPECIAL, of_heads.min(axis=(0, 1)))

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
            is_visible = self.visibility.visible_keys(query_head)[:]
            shown |= is_visible
            if self.visibility.bias is not None:  # a bias of +inf or NaN sets IS_SPECIAL, the lowest bit
                flags |= is_visible & ~(self.visibility.key_bias(query_head)[:] < np.inf)
            if self.keys.allows_nan_values:
                flags[spoiling_keys(self.keys, head, is_visible, self.segments, self.resources)] |= IS_SPECIAL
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
            if self.share_order and head != (0, 0):
                arrangement.order[head] = arrangement.order[0, 0]
                arrangement.group_sizes[head] = arrangement.group_sizes[0, 0]
                continue
            entries, parts = self._listed(side, head, arrangement.order[head], tiers)
            np.add.at(arrangement.group_sizes[head], (parts.slots, parts.groups), parts.stops - parts.starts)

            is_sorted = is_ordinary[parts.groups]
            if self._own_segments is not None:
                is_sorted &= np.tile(self._own_segments.are_searched(head[0]), 2)[parts.slots]
            chosen = np.flatnonzero(is_sorted)
            borders = arrangement.slot_borders(head).tolist()
            points = all_points(side, head, self.resources)
            for slot, of_slot in groupby(chosen.tolist(), key=parts.slots.item):
                origin = origin_of(borders[slot])
                ranges = [Range(parts.starts.item(part) - origin, parts.stops.item(part) - origin) for part in of_slot]
                places = slice(origin, borders[slot + 1])
                sort_in_space(entries[places], points, ranges, self.factors, self.resources, counts_from_lowest=False)
            arrangement.order[head] = entries
            del entries, points  # free them before the arrays of the next head are allocated

    @property
    def _own_segments(self) -> Segments | None:
        """The segments, if queries see their own."""
        return self.segments if slot_count(self.segments) > 1 else None

    def _listed(self, side: Side, head: Head, groups: np.ndarray, tiers: Tiers | None) -> tuple[np.ndarray, _Parts]:
        """Return the tokens with these ``groups`` as int64: slot by slot, then group by group, then tier by tier."""
        tier_count = 1 if tiers is None else tiers.count
        slices = self.resources.slices(side.tokens, 8)
        # An entry has the number of its part in its high bits, and the token in its low bits.
        entries = allocate(side.tokens, np.int64)
        numbers = np.zeros(0, np.int64)
        for some in slices:
            of_tokens = groups[some.slice].astype(np.int64)
            if self._own_segments is not None:
                of_tokens += GROUPS * _slots(self._own_segments, side.axis, head[0], some, of_tokens)
            if tiers is not None:
                of_tokens = of_tokens * tier_count + tiers.at(some)
            numbers = np.union1d(numbers, of_tokens[np.flatnonzero(np.diff(of_tokens, prepend=-1))])
            entries[some.slice] = of_tokens << TOKEN_BITS | np.arange(some.start, some.stop)
        if len(numbers) > 1:
            entries.sort()
        starts = entries.searchsorted(numbers << TOKEN_BITS)
        entries &= (1 << TOKEN_BITS) - 1
        slots, part_groups = np.divmod(numbers // tier_count, GROUPS)
        return entries, _Parts(slots, part_groups, starts, np.append(starts[1:], side.tokens))


def _slots(segments: Segments, axis: str, entry: int, tokens: Range, groups: np.ndarray) -> np.ndarray:
    """Return the slots of some ``tokens`` of a batch entry, which have these ``groups``."""
    slots = segments.of_tokens(axis, entry)[tokens.slice]
    if segments.score is not None:
        is_special = (KEY_KINDS == SPECIAL) | (QUERY_KINDS == SPECIAL)
        slots = np.where(is_special[groups], segments.count - 1, slots)
    return slots + segments.count * (KEY_KINDS[groups] == HIDDEN)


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
