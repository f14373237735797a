"""Decides whether the points of a call can be sorted in space, and by which segments."""

from __future__ import annotations

from dataclasses import dataclass, replace

from ..system.caches import lazy_attribute
from ..system.units import format_bytes
from .errors import NoRoomToSkip, NoSkipping
from .first_pass import RESERVED_SHARE
from .inputs.reading import Resources, Side, identity
from .inputs.same_points import heads_agree
from .inputs.visibility import Visibility
from .segments.finder import FINDING_BYTES, SegmentFinder
from .segments.sortable_mask import SortableMask
from .segments.token_segments import Segments
from .sort.residency import MAX_TOKENS, Sorting

# The sorted inputs and the mask leave one reserved share to temporary arrays, and one to the plan.
HELD_SHARE = 1 - 2 * RESERVED_SHARE
NO_ROOM_TO_SORT = "the coordinates do not fit the budget"
ONE_CALL_FOR_EACH = "Make one call for each head and batch entry"


@dataclass(frozen=True, kw_only=True)
class Ordering:
    """What the mask, the tables and the budget allow. Only if it ``may_sort`` does the kernel accept another order.

    The sorted inputs and the mask may take ``room_bytes``, and the work of sorting ``peak_room_bytes``. A job that
    has begun says whether it sorts ``by_segments``. For a new call that is None, and the budget decides.
    """

    queries: Side
    keys: Side
    visibility: Visibility
    segment_finder: SegmentFinder
    may_sort: bool
    is_top_k: bool
    room_bytes: int
    peak_room_bytes: int
    resources: Resources
    scratch: str | None
    by_segments: bool | None
    may_spill: bool

    @property
    def q_is_k(self) -> bool:
        return identity(self.queries.points) == identity(self.keys.points)

    @lazy_attribute
    def sorting(self) -> Sorting:
        compares_ids = self.segments is not None and self.segments.are_inverse  # kernels need them in memory
        return Sorting(
            self.queries, self.keys, self.visibility, self.room_bytes, self.peak_room_bytes, self.resources,
            self.scratch, self.segments, self.may_spill and not compares_ids,
        )  # fmt: skip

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
        if self.finding_bytes <= self.peak_room_bytes or not self.may_have_segments or self.by_segments is not None:
            return False
        return self.plain_mask.is_separable or not self.segment_finder.mask_fits(self.peak_room_bytes)

    @property
    def sorts(self) -> bool:
        """Whether the points can be sorted in space."""
        return self.why_unsorted is None

    @lazy_attribute
    def why_unsorted(self) -> NoSkipping | None:
        """The reason why the points must keep their stored order; None if they can be sorted. Nothing is read."""
        if not self.may_sort:
            return NoSkipping("this kernel needs it", "Compute on the CPU")
        if self.lacks_room_for_segments and not self.plain_mask.is_separable:
            return NoRoomToSkip("their segments do not fit the budget")
        if not self.mask.allows_sorting:
            return NoSkipping("the mask depends on it", "Use a mask of the keys or of segments, or sort the points")
        if max(self.queries.tokens, self.keys.tokens) > MAX_TOKENS:
            return NoSkipping("they are too many to sort")
        if self.sorting.heads_share_order and self.segments is not None and len(self.segments.queries) > 1:
            return NoSkipping("batch entries that share the tables of the score differ in segments", ONE_CALL_FOR_EACH)
        if self.sorting.lacking_bytes > 0:
            more = format_bytes(int(self.sorting.lacking_bytes / HELD_SHARE))
            return NoRoomToSkip(f"{NO_ROOM_TO_SORT}, by {more}")
        return None

    @lazy_attribute
    def why_inputs_are_unsorted(self) -> NoSkipping | None:
        """Like ``why_unsorted``, but this may read the points."""
        if self.why_unsorted is not None or not self.sorting.heads_share_order:
            return self.why_unsorted
        if not heads_agree(self.sorting.sides, self.visibility, self.resources):
            reason = "heads that share the tables of the score differ in their points or their visible queries"
            return NoSkipping(reason, ONE_CALL_FOR_EACH)
        return None
