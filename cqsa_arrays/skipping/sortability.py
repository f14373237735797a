"""Decides whether the points of a call can be sorted in space, and by which segments."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np

from ..scoring.scores.score import Distance
from ..system.caches import lazy_attribute
from ..system.units import format_bytes
from .accounting import HELD_SHARE, Account, Room
from .errors import NoRoomToSkip, NoSkipping
from .first_pass import MAX_LAYERS
from .inputs.reading import Side, identity
from .inputs.same_points import have_same_points, heads_agree
from .inputs.visibility import Visibility
from .segments.finder import FINDING_BYTES, SegmentFinder
from .segments.sortable_mask import SortableMask
from .segments.token_segments import Segments
from .sort.sort_inputs import MAX_TOKENS, SortInputs
from .sort.stored_order import is_in_spatial_order, is_series

NO_ROOM_TO_SORT = "the coordinates do not fit the budget"
ONE_CALL_FOR_EACH = "Make one call for each head and batch entry"


@dataclass(frozen=True, kw_only=True)
class Sortability:
    """What the mask, the tables and the ``room`` allow. Only if it ``may_sort`` does the kernel accept another order.

    A job that has begun says whether it sorts ``by_segments``. For a new call that is None, and the budget decides.
    """

    queries: Side
    keys: Side
    visibility: Visibility
    score: Distance
    segment_finder: SegmentFinder
    may_sort: bool
    is_top_k: bool
    room: Room
    by_segments: bool | None

    @lazy_attribute
    def inputs(self) -> SortInputs:
        return SortInputs(self.queries, self.keys, self.visibility, self.segments)

    @lazy_attribute
    def account(self) -> Account:
        return Account(self.inputs, self.room)

    @lazy_attribute
    def factors(self) -> np.ndarray:
        """The factors that scale each coordinate by its bandwidth."""
        with np.errstate(all="ignore"):
            return self.score.factors(self.keys.points.shape[3]).astype(self.keys.dtype)

    @property
    def q_is_k(self) -> bool:
        return identity(self.queries.points) == identity(self.keys.points)

    @property
    def with_shared_points(self) -> Sortability:
        """The same with k in place of q if both have the same elements. Queries and keys then share one order.

        Finding that out may read q and k in full.
        """
        return self.with_k_as_q if self._q_is_copy_of_k else self

    @lazy_attribute
    def with_k_as_q(self) -> Sortability:
        sources = {**self.queries.sources, "q": self.keys.points}
        return replace(self, queries=replace(self.queries, sources=sources))

    @lazy_attribute
    def _q_is_copy_of_k(self) -> bool:
        """Whether q is another array than k, with the same elements."""
        if not self._q_may_be_copy_of_k:
            return False
        resources = self.room.resources
        return all(have_same_points(self.queries, head, self.keys, head, resources) for head in self.keys.heads)

    @property
    def _q_may_be_copy_of_k(self) -> bool:
        return not self.q_is_k and self.queries.points.shape == self.keys.points.shape

    @property
    def sorts_only_if_q_equals_k(self) -> bool:
        """Whether the points can be sorted only if q is a copy of k. A plan reads no input, so it cannot tell."""
        return not self.can_sort and self._q_may_be_copy_of_k and self.with_k_as_q.can_sort

    @lazy_attribute
    def mask(self) -> SortableMask:
        return self.plain_mask if self.segments is None else replace(self.plain_mask, segments=self.segments)

    @lazy_attribute
    def plain_mask(self) -> SortableMask:
        """The mask as if the call had no segments."""
        # Only the CPU kernel of ``top_k`` can hide windows, because it knows the caller's indices.
        kernel_hides_windows = self.may_sort and self.is_top_k
        return SortableMask(self.visibility, self.queries.heads, self.q_is_k, kernel_hides_windows)

    @lazy_attribute
    def segments(self) -> Segments | None:
        """The segments by which the points are sorted, if they can be."""
        if not self.may_have_segments or self.lacks_room_for_segments:
            return None
        mask = self.plain_mask
        if not mask.is_separable:
            return self.segment_finder.of_mask
        segments = self.segment_finder.of_labels
        if segments is None or (segments.allow_one_order and self.q_is_k):
            return segments
        return None if mask.depends_on_rows else segments  # a row finds its own key only in a common order

    @property
    def compares_labels(self) -> bool:
        """Whether the segments are those of labels that the score compares."""
        return self.segments is not None and self.segments.score is not None

    @lazy_attribute
    def may_have_segments(self) -> bool:
        if not self.may_sort or self.by_segments is False:
            return False
        if self.plain_mask.is_separable:
            return self.keys.tables is not None and self.segment_finder.labels is not None
        return not self.plain_mask.has_windows and self.segment_finder.mask_may_have_some

    @property
    def finding_bytes(self) -> int:
        """The memory that suffices to find any segments. Labels need it, but most masks need far less."""
        return FINDING_BYTES * max(self.queries.tokens, self.keys.tokens)

    @property
    def lacks_room_for_segments(self) -> bool:
        """Whether the budget is too small to look for segments. A job that has found them finds them again."""
        if self.finding_bytes <= self.room.peak_bytes or not self.may_have_segments or self.by_segments is not None:
            return False
        return self.plain_mask.is_separable or not self.segment_finder.mask_fits(self.room.peak_bytes)

    @property
    def mask_allows_sorting(self) -> bool:
        """A tree knows the caller's indices, so it hides a row's own key within a segment in any order."""
        return self.mask.allows_sorting or (self.room.has_tree and self.segments is not None)

    @property
    def can_sort(self) -> bool:
        """Whether the points can be sorted in space."""
        return self.why_unsorted is None

    @lazy_attribute
    def why_unsorted(self) -> NoSkipping | None:
        """The reason why the points must keep their stored order; None if they can be sorted. Nothing is read."""
        if not self.may_sort:
            return NoSkipping("this kernel needs it", "Compute on the CPU")
        if self.lacks_room_for_segments and not self.plain_mask.is_separable:
            return NoRoomToSkip("their segments do not fit the budget")
        if not self.mask_allows_sorting:
            return NoSkipping("the mask depends on it", "Use a mask of the keys or of segments, or sort the points")
        if max(self.queries.tokens, self.keys.tokens) > MAX_TOKENS:
            return NoSkipping("they are too many to sort")
        if self.inputs.heads_share_order and self.segments is not None and len(self.segments.queries) > 1:
            return NoSkipping("batch entries that share the tables of the score differ in segments", ONE_CALL_FOR_EACH)
        if self.account.lacking_bytes > 0:
            more = format_bytes(int(self.account.lacking_bytes / HELD_SHARE))
            return NoRoomToSkip(f"{NO_ROOM_TO_SORT}, by {more}")
        return None

    @lazy_attribute
    def why_inputs_are_unsorted(self) -> NoSkipping | None:
        """Like ``why_unsorted``, but this may read the points."""
        if self.why_unsorted is not None or not self.inputs.heads_share_order:
            return self.why_unsorted
        if not heads_agree(self.inputs.sides, self.visibility, self.room.resources):
            reason = "heads that share the tables of the score differ in their points or their visible queries"
            return NoSkipping(reason, ONE_CALL_FOR_EACH)
        return None

    @property
    def gains_nothing_by_sorting(self) -> bool:
        """Whether the mask has segments that a search can follow in stored order, and that order is as good."""
        if self.segments is None or self.compares_labels or not self._mask_allows_stored_order:
            return False
        return all(
            is_in_spatial_order(side, head, self.segments, self.factors, self.room.resources)
            for side in self.inputs.sides
            for head in side.heads
        )

    @property
    def has_only_series(self) -> bool:
        """Whether each head is a series, which a search can follow in stored order. This may read all points."""
        if self.segments is not None or not self._mask_allows_stored_order:
            return False
        return all(
            is_series(side, head, self.factors, self.room.resources)
            for side in self.inputs.sides
            for head in side.heads
        )

    @property
    def _mask_allows_stored_order(self) -> bool:
        return self.visibility.compared_ids is None and len(self.visibility.intervals.layers) <= MAX_LAYERS
