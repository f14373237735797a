"""Predicts from samples of the points whether a search for near keys would pay."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

from ..scoring.expressions.tree import variables_of
from .errors import NoRoomToSkip, NoSkipping
from .first_pass import TOO_SMALL, FirstPass
from .inputs.reading import Head
from .sample import Sample
from .segments.token_segments import Segments
from .sortability import Sortability

# The pass is made if a sample finds MIN_FAR_SHARE of the pairs negligible, in at least MIN_HEAD_SHARE of the heads.
MIN_FAR_SHARE = 0.5
MIN_HEAD_SHARE = 0.25
# If heads are so small that a sample adds much to their time, at most this many are sampled.
MAX_SMALL_HEADS = 3
# No sample is taken if all pairs take as long as this many passes: a useless one adds at most a hundredth.
UNSAMPLED_PASSES = 100
# The ``looseness`` of a sample, by the passes that take as long as all pairs. The smaller a call, the more a useless
# pass costs it, so the looser the sample assumes the bounds to be.
LOOSENESS_BY_PASSES = {5: 1.0, 2: 1.5}
MAX_LOOSENESS = 2.0
# The sample is cautious if all pairs take less time than this many passes: a useless one would add much time.
CAUTIOUS_PASSES = 2
# Tokens without bounds are a cause of a slow call if they are more than this share.
MAX_SPECIAL_SHARE = 0.2
SPELLING = (
    "Write it without differences that cancel, without the logarithm of an exponential, and with -inf to hide pairs"
)


@dataclass(frozen=True)
class Forecast:
    """Samples the points of the pass ``first``. The checks raise NoSkipping."""

    first: FirstPass
    sortability: Sortability

    def check_gain(self) -> None:
        """Check that the pass is worth trying."""
        if self._takes_as_long_as(UNSAMPLED_PASSES):
            return
        if not self.seems_sparse():
            raise NoSkipping("in a sample of the points, too few keys are provably negligible")
        self._check_order()
        if not self.first.saves(self._least_pairs):
            raise NoSkipping(TOO_SMALL)

    def check_order_and_bounds(self) -> None:
        """Check that neither the order of the points nor the form of the score stands in the way."""
        if not self.seems_sparse():
            raise NoSkipping("the score function falls with the distance, but its bounds cannot prove it", SPELLING)
        self._check_order()
        if self.sortability.compares_labels:
            return
        for side in (self.first.queries, self.first.keys):
            if side.classes is not None and side.classes.special_share > MAX_SPECIAL_SHARE:
                reason = f"for {side.classes.special_share:.0%} of the entries of its table, the score has no bound"
                raise NoSkipping(reason, f"If they are 0 or NaN, hide those points by a mask. Else: {SPELLING}")

    def require_stored_order(self, why: NoSkipping) -> None:
        """Require a mask that a search in stored order can follow. If only the budget stops sorting, blame that."""
        try:
            self.first.require_few_layers()
        except NoSkipping:
            if isinstance(why, NoRoomToSkip):
                raise NoRoomToSkip(f"the points keep their order: {why}") from None
            raise

    def seems_sparse(self) -> bool:
        """Whether the bounds prove that most sampled pairs are negligible."""
        return self._has_far_pairs(partial(Sample.far_share, in_stored_order=False)) or self._has_close_keys()

    def has_negligible_scores(self) -> bool:
        """Whether most sampled pairs are negligible by their true scores, even if no bound proves it."""

        def far_share(sample: Sample, head: Head) -> float:
            return replace(sample, by_scores=True).far_share(head, in_stored_order=False)

        return self._has_far_pairs(far_share)

    def sample(self, head: Head) -> Sample:
        # A cautious sample rejects too many calls. So it is used only if ``_has_close_keys`` can overrule it.
        first = self.first
        sortability = self.sortability
        is_small = not self._takes_as_long_as(math.ceil(CAUTIOUS_PASSES / first.break_even))
        needs_own_keys = "query" in variables_of(sortability.score.node)
        return Sample(
            queries=sortability.with_shared_points.queries if needs_own_keys else first.queries,
            keys=first.keys,
            visibility=first.visibility,
            score=sortability.score,
            factors=sortability.factors,
            gap=first.score_gap(head, first.keys.tokens),
            looseness=self._looseness,
            is_cautious=is_small and self._may_probe,
            resources=first.resources,
            segments=self._segments_of_intervals,
        )

    @property
    def _least_pairs(self) -> float:
        """The cost that remains if the search succeeds, in pairs."""
        shared = self.sortability.with_shared_points
        if shared.segments is not None and shared.segments.are_separate:
            return sum(shared.segments.least_pairs(entry) for entry, _ in self.first.queries.heads)
        # The sample ignores a window, which may hide all that it finds far. So the pass must be cheap even if it fails.
        if not shared.can_sort and shared.mask.depends_on_rows and not self._takes_as_long_as(1):
            return self.first.pairs
        return 0

    def _check_order(self) -> None:
        """Check that the points can be sorted, or that a sample finds consecutive points to be near each other."""
        why = self.sortability.with_shared_points.why_inputs_are_unsorted
        if why is None:
            return
        self.require_stored_order(why)
        if not self._has_far_pairs(partial(Sample.far_share, in_stored_order=True)):
            reason = f"points that follow each other are not near, and they keep their order: {why}"
            raise type(why)(reason, why.remedy)

    def _takes_as_long_as(self, passes: int) -> bool:
        """Whether computing all pairs takes at least as long as this many first ``passes``."""
        return self.first.saves(0, passes=passes)

    def _has_close_keys(self) -> bool:
        """Whether most pairs are negligible beside the nearest keys. It scans all keys, unless that cannot help."""
        if not self._may_probe or not self._has_far_pairs(Sample.far_share_at_best):
            return False
        mask = self.sortability.plain_mask

        def far_share(sample: Sample, head: Head) -> float:
            own_keys = 1 if mask.leaves_one_out(head) else 0
            hidden_keys = own_keys + mask.window(head).width  # they may be the nearest
            return sample.far_share_by_scan(head, self.first.relevance.rank + hidden_keys)

        return self._has_far_pairs(far_share)

    @property
    def _may_probe(self) -> bool:
        """Whether a search may measure single keys. Without that, a close key gives no better floor."""
        if self.first.on_gpu:
            return False
        sortability = self.sortability
        return sortability.may_have_segments or sortability.can_sort or sortability.sorts_only_if_q_equals_k

    def _has_far_pairs(self, far_share: Callable[[Sample, Head], float]) -> bool:
        """Whether the ``far_share`` of negligible pairs is large enough in the samples of enough heads."""
        heads = self.first.queries.heads
        if not self._takes_as_long_as(1):
            heads = heads[:: math.ceil(len(heads) / MAX_SMALL_HEADS)]
        needed_heads = MIN_HEAD_SHARE * len(heads)
        sparse_heads = 0
        for head in heads:
            if far_share(self.sample(head), head) >= MIN_FAR_SHARE:
                sparse_heads += 1
            if sparse_heads >= needed_heads:
                return True
        return False

    @property
    def _segments_of_intervals(self) -> Segments | None:
        """The segments, if a call that does not skip would compute only the pairs within them."""
        segments = self.sortability.segments
        if segments is None or not segments.are_separate:
            return None
        return segments if self.first.visibility.compared_ids is None else None

    @property
    def _looseness(self) -> float:
        for passes, looseness in LOOSENESS_BY_PASSES.items():
            if self._takes_as_long_as(passes):
                return looseness
        return MAX_LOOSENESS
