"""The first pass for distances: sorts the points, finds the keys near each leaf of queries, and makes a mask.

A *leaf* is a group of neighbouring queries that share one search. A *run* is a range of consecutive keys that a leaf
needs. A query's *floor* is a lower bound on its best score. To *probe* is to find a floor by measuring the distances of
single keys, which is tighter and slower than using their boxes.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Self, cast

import numpy as np

from ..scoring.expressions.tree import variables_of
from ..scoring.masking.intervals import Full
from ..scoring.scores.score import Distance
from ..system.caches import lazy_attribute
from .bounds.decay import nan_has_no_weight
from .errors import NoRoomToSkip, NoSkipping
from .first_pass import GPU_SPEEDS, MAX_LAYERS, RESERVED_SHARE, TOO_SMALL, FirstPass, pair_flops
from .inputs.reading import MIN_SLICE_BYTES, Head, Side, identity
from .inputs.same_points import have_same_points
from .point_verdict import Found
from .sample import Sample
from .search.boxes import MAX_NODES
from .search.findings_file import Findings
from .search.head_search import PROBES
from .search.key_runs import RunCollector, Runs, run_count
from .search.near_keys import Arranged, NearKeySearch
from .search.search_room import RUN_BYTES, TRANSPOSED_RUN_BYTES, SearchRoom
from .search.search_settings import Settings, first_leaf, max_leaf
from .search.strips import is_strip_size
from .segments.token_segments import ID_BYTES, Segments
from .sort.permutation import PLACE_BYTES
from .sort.residency import COMPARED_ID_BYTES, Sorting
from .sort.sorted_copies import Copier
from .sort.sorter import Arrangement, Arranger, slot_count
from .sort.stored_order import is_in_spatial_order
from .sortability import HELD_SHARE, ONE_CALL_FOR_EACH, Ordering
from .verdict import FIRST_VERSION_WITH_VALUES, VERSION, Verdict

# A job stores about this many bytes of runs for each query.
STORED_RUN_BYTES = 4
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
# The overhead of a run for each of its rows, in operations.
RUN_FLOPS = 7000
# At least this much of the budget, 3.5 MiB, is left to the plan, so that it has room for its smallest blocks.
MIN_PLAN_BYTES = 7 << 19
# A repeated search must find the runs of its job, however many they are.
UNLIMITED_RUNS = 2**62
# A budget is ample if it holds this many runs for each leaf.
AMPLE_RUNS = 8
# Tokens without bounds are a cause of a slow call if they are more than this share.
MAX_SPECIAL_SHARE = 0.2
SPELLING = (
    "Write it without differences that cancel, without the logarithm of an exponential, and with -inf to hide pairs"
)


class PointPass(FirstPass):
    """Decides whether and how to search for near keys within the budget. A job stores its ``Settings``."""

    def check_shapes(self) -> None:
        super().check_shapes()
        saved_by_symmetry = (1 - self.break_even) * self._pairs
        if not self._takes_as_long_as(1) and not self._saves(saved_by_symmetry):
            raise NoSkipping(TOO_SMALL)
        if not np.isfinite(self._factors).all():
            raise NoSkipping("the bandwidth is so small that its inverse overflows")
        if (
            self.keys.tables is not None
            and self.queries.points.shape[1] > 1
            and "head" in variables_of(self._score.node)
        ):
            reason = "a score function of both the head and a table of the queries or keys has no bound"
            raise NoSkipping(reason, ONE_CALL_FOR_EACH)
        if not self._ordering.plain_mask.is_separable and not self._ordering.may_have_segments:
            self._require_few_layers()

    def _check_sample(self) -> None:
        if self._takes_as_long_as(UNSAMPLED_PASSES):
            return
        if not self.seems_sparse():
            raise NoSkipping("in a sample of the points, too few keys are provably negligible")
        self._check_order()
        if not self._saves(self._least_pairs):
            raise NoSkipping(TOO_SMALL)

    @property
    def _least_pairs(self) -> float:
        """The cost that remains if the search succeeds, in pairs."""
        ordering = self._with_shared_points._ordering
        segments = ordering.segments
        if segments is not None and segments.are_separate:
            return sum(segments.least_pairs(entry) for entry, _ in self.queries.heads)
        # The sample ignores a window, which may hide all that it finds far. So the pass must be cheap even if it fails.
        if not ordering.sorts and ordering.mask.depends_on_rows and not self._takes_as_long_as(1):
            return self._pairs
        return 0

    def _check_order(self) -> None:
        """Check that the points can be sorted, or that a sample finds those near that follow each other."""
        why = self._with_shared_points._ordering.why_inputs_are_unsorted
        if why is None:
            return
        self._require_stored_order(why)
        if not self._has_far_pairs(partial(Sample.far_share, in_stored_order=True)):
            reason = f"points that follow each other are not near, and they keep their order: {why}"
            raise type(why)(reason, why.remedy)

    def _require_stored_order(self, why: NoSkipping) -> None:
        """Require a mask that a search in stored order can follow. If only the budget stops sorting, blame that."""
        try:
            self._require_few_layers()
        except NoSkipping:
            if isinstance(why, NoRoomToSkip):
                raise NoRoomToSkip(f"the points keep their order: {why}") from None
            raise

    def could_gain(self) -> bool:
        def far_share(sample: Sample, head: Head) -> float:
            return replace(sample, by_scores=True).far_share(head, in_stored_order=False)

        if super().could_gain():
            return True
        return self._score.formula is not None and self._saves(0) and self.with_equal_values._has_far_pairs(far_share)

    def check_order_and_bounds(self) -> None:
        if not self.seems_sparse():
            raise NoSkipping("the score function falls with the distance, but its bounds cannot prove it", SPELLING)
        self._check_order()
        if self._ordering.segments is not None and self._ordering.segments.score is not None:
            return
        for side in (self.queries, self.keys):
            if side.classes is not None and side.classes.special_share > MAX_SPECIAL_SHARE:
                reason = f"for {side.classes.special_share:.0%} of the entries of its table, the score has no bound"
                raise NoSkipping(reason, f"If they are 0 or NaN, hide those points by a mask. Else: {SPELLING}")

    def seems_sparse(self) -> bool:
        return self._has_far_pairs(partial(Sample.far_share, in_stored_order=False)) or self._has_close_keys()

    def _takes_as_long_as(self, passes: int) -> bool:
        """Whether computing all pairs takes at least as long as this many first ``passes``."""
        return self._saves(0, passes=passes)

    def _has_close_keys(self) -> bool:
        """Whether most pairs are negligible beside the nearest keys. It scans all keys, unless that cannot help."""
        if not self._may_probe or not self._has_far_pairs(Sample.far_share_at_best):
            return False

        def far_share(sample: Sample, head: Head) -> float:
            own_keys = 1 if self._ordering.plain_mask.leaves_one_out(head) else 0
            hidden_keys = own_keys + self._ordering.plain_mask.window(head).width  # they may be the nearest
            return sample.far_share_by_scan(head, self.relevance.rank + hidden_keys)

        return self._has_far_pairs(far_share)

    @property
    def _may_probe(self) -> bool:
        """Whether a search may measure single keys. Without that, a close key gives no better floor."""
        if self.on_gpu:
            return False
        return self._ordering.may_have_segments or self._ordering.sorts or self._sorts_only_if_q_equals_k

    def _has_far_pairs(self, far_share: Callable[[Sample, Head], float]) -> bool:
        """Whether the ``far_share`` of negligible pairs is large enough in the samples of enough heads."""
        heads = self.queries.heads
        if not self._takes_as_long_as(1):
            heads = heads[:: math.ceil(len(heads) / MAX_SMALL_HEADS)]
        needed_heads = MIN_HEAD_SHARE * len(heads)
        sparse_heads = 0
        for head in heads:
            if far_share(self._sample(head), head) >= MIN_FAR_SHARE:
                sparse_heads += 1
            if sparse_heads >= needed_heads:
                return True
        return False

    def _sample(self, head: Head) -> Sample:
        # Caution relies on the scan, which finds the calls that a cautious sample wrongly rejects.
        is_small = not self._takes_as_long_as(math.ceil(CAUTIOUS_PASSES / self.break_even))
        needs_own_keys = "query" in variables_of(self._score.node)
        return Sample(
            queries=self._with_shared_points.queries if needs_own_keys else self.queries,
            keys=self.keys,
            visibility=self.visibility,
            score=self._score,
            factors=self._factors,
            gap=self._gap(head),
            looseness=self._looseness,
            is_cautious=is_small and self._may_probe,
            resources=self.resources,
            segments=self._segments_of_intervals,
        )

    @property
    def _segments_of_intervals(self) -> Segments | None:
        """The segments, if a call that does not skip would compute only the pairs within them."""
        segments = self._ordering.segments
        if segments is None or not segments.are_separate:
            return None
        return segments if self.visibility.compared_ids is None else None

    @property
    def _looseness(self) -> float:
        for passes, looseness in LOOSENESS_BY_PASSES.items():
            if self._takes_as_long_as(passes):
                return looseness
        return MAX_LOOSENESS

    def describe(self) -> str:
        if self._ordering.why_unsorted is not None and not self._sorts_only_if_q_equals_k:
            self._require_stored_order(self._ordering.why_unsorted)
        order = f"in stored order: {self._ordering.why_unsorted}" if self._ordering.why_unsorted else "sorted in space"
        if self._sorts_only_if_q_equals_k:
            order = f"sorted in space if q equals k, else {order}"
        return f"distant keys, after a first pass, with the points {order}"

    def disk_bytes(self, output_bytes: Mapping[str, int], *, durable: bool) -> int:
        if self._sorts_only_if_q_equals_k:  # sorting takes more space
            return self._with_k_as_q.disk_bytes(output_bytes, durable=durable)
        run_bytes = STORED_RUN_BYTES * len(self.queries.heads) * self.queries.tokens
        if not self._ordering.sorts:
            return run_bytes if durable else 0
        total_bytes = self._scratch_bytes(output_bytes)
        if self._sorting.spills_points:  # so do the runs, in half the size that a job stores
            total_bytes += run_bytes // 2
        if durable:  # a job stores its findings, and restores the order in a copy of the outputs
            total_bytes += run_bytes + self._sorting.order_bytes + sum(output_bytes.values())
        return total_bytes

    def scratch_bytes(self, output_bytes: Mapping[str, int]) -> int:
        shared = self._with_shared_points
        size_bytes = shared._scratch_bytes(output_bytes) if shared._ordering.sorts else 0
        return size_bytes if size_bytes and shared._will_sort else 0

    def _scratch_bytes(self, output_bytes: Mapping[str, int]) -> int:
        return max(self._sorting.peak_disk_bytes, self._sorting.disk_bytes + self._restoring_bytes(output_bytes))

    def _restoring_bytes(self, output_bytes: Mapping[str, int]) -> int:
        """Return the scratch file through which outputs return to the caller's order, if they do not fit in memory."""
        file_bytes = 0
        for name, size_bytes in output_bytes.items():
            if size_bytes <= self._sorting.spare_bytes:
                continue
            is_along_keys = self.outputs[name]
            side = self.keys if is_along_keys else self.queries
            place_bytes = PLACE_BYTES * len(side.heads) * side.tokens
            file_bytes = max(file_bytes, size_bytes + place_bytes)  # they are restored one at a time
        return file_bytes

    def _decide(self) -> Verdict:
        shared = self._with_shared_points
        why_unsorted = shared._ordering.why_inputs_are_unsorted
        if why_unsorted is not None:
            self._require_stored_order(why_unsorted)
        sorts = shared._will_sort
        probes = sorts and self._can_afford_probes
        by_segments = sorts and shared._ordering.segments is not None
        if not sorts:
            replace(self, may_spill=False).require_room()  # the weights of the keys are then held in memory
        return shared._search(Settings(sorts, shared._first_leaf(sorts=sorts), probes, by_segments))

    @lazy_attribute
    def _will_sort(self) -> bool:
        return self._ordering.why_inputs_are_unsorted is None and not self._gains_nothing_by_sorting

    @property
    def _gains_nothing_by_sorting(self) -> bool:
        """Whether the mask has segments that a search can follow in stored order, and that order is as good."""
        segments = self._ordering.segments
        if segments is None or segments.score is not None:
            return False
        if self.visibility.compared_ids is not None or len(self.visibility.intervals.layers) > MAX_LAYERS:
            return False
        return all(
            is_in_spatial_order(side, head, segments, self._factors, self.resources)
            for side in self._sorting.sides
            for head in side.heads
        )

    def _first_leaf(self, *, sorts: bool) -> int:
        """Return the number of queries in a leaf with which the search begins."""
        # Smaller leaves leave fewer pairs, but take longer to search. That pays for a plan that runs many times, and
        # for a formula with tables, whose pairs are costly.
        gains_by_halving = self.expected_runs > 1 or self.keys.tables is not None
        # A leaf must fill a panel of the kernel. Those of the CPU have half the rows in float64.
        has_half_panels = not self.on_gpu and self.keys.dtype == "float64"
        is_halved = gains_by_halving and has_half_panels
        may_spill = sorts and self._sorting.may_spill
        return first_leaf(self.queries.tokens, on_gpu=self.on_gpu, is_halved=is_halved, may_spill=may_spill)

    @property
    def _can_afford_probes(self) -> bool:
        """Whether there is time and memory to measure single keys for each query."""
        if self.on_gpu:  # the host would take longer to probe than the GPU to compute the pairs that this saves
            return False
        # A query measures whole nodes of the tree, which may hold twice the keys that it needs.
        probed_keys = 2 * PROBES * (self.relevance.rank + 1)
        min_slice_keys = max(MAX_NODES, MIN_SLICE_BYTES // self.keys.point_bytes)
        return probed_keys <= min_slice_keys

    def _search(self, settings: Settings) -> Verdict:
        """Search for the keys near each leaf of queries. Double the leaves until the runs fit, unless they spill."""
        arranged = self._in_search_order(settings)
        doublings = 0
        while settings.leaf <= max_leaf(self.queries.tokens, self.keys.tokens):
            room = self._room(settings)
            runs = self._runs(arranged, settings, room.collector())
            if runs is not None:
                verdict = self._verdict(arranged, settings, runs, room.strip_rows(runs))
                if verdict is not None:
                    return replace(verdict, leaf_doublings=doublings)
            settings = settings._replace(leaf=2 * settings.leaf)
            doublings += 1
        raise NoRoomToSkip("the list of the near keys does not fit the budget")

    def _repeat(self, stored: Mapping[str, Any], findings_path: str) -> Verdict | None:
        settings = Settings.from_record(stored)
        has_checksum = type(stored.get("checksum")) is int  # not a bool, which ``isinstance`` would accept
        strip_rows = stored.get("strip", 0)
        if settings is None or not has_checksum or not is_strip_size(strip_rows):
            return None
        shared = self._with_shared_points
        if settings.by_segments != (shared._ordering.segments is not None):
            return None
        room = shared._room(settings)
        collector = room.collector if room.may_spill else partial(RunCollector, UNLIMITED_RUNS)
        slots = slot_count(shared._ordering.segments)
        sides = shared._sorting.sides if settings.sorts else ()
        empty = tuple(Arrangement.empty(side, slots, shared._sorting.new_store()) for side in sides)
        findings = Findings.read(findings_path, stored["checksum"], empty, collector(), len(self.queries.heads))
        del empty
        if findings is not None:
            arranged = shared._sort_inputs(findings.arrangements)
            return shared._verdict(arranged, settings, findings.runs, strip_rows)

        # The file is missing or damaged, so search again. The gaps of earlier versions did not depend on the values.
        if stored.get("version") in range(FIRST_VERSION_WITH_VALUES, VERSION + 1):
            shared = shared.with_values(shared.values())
        arranged = shared._in_search_order(settings)
        runs = shared._runs(arranged, settings, collector())
        if runs is None:
            return None
        return shared._verdict(arranged, settings, runs, strip_rows)

    @property
    def _score(self) -> Distance:
        return cast(Distance, self.attention.score)

    @lazy_attribute
    def _factors(self) -> np.ndarray:
        with np.errstate(all="ignore"):
            return self._score.factors(self.keys.points.shape[3]).astype(self.keys.dtype)

    def _gap(self, head: Head) -> int:
        return self._score_gap(head, self.keys.tokens)

    @property
    def _with_shared_points(self) -> Self:
        """This pass, with k in place of q if both have the same elements. Queries and keys then share one order.

        Finding that out may read q and k in full.
        """
        return self._with_k_as_q if self._q_is_copy_of_k else self

    @lazy_attribute
    def _with_k_as_q(self) -> Self:
        sources = {**self.queries.sources, "q": self.keys.points}
        return replace(self, queries=replace(self.queries, sources=sources))

    @lazy_attribute
    def _q_is_copy_of_k(self) -> bool:
        """Whether q is another array than k, with the same elements."""
        if not self._q_may_be_copy_of_k:
            return False
        return all(have_same_points(self.queries, head, self.keys, head, self.resources) for head in self.keys.heads)

    @property
    def _q_may_be_copy_of_k(self) -> bool:
        return not self._ordering.q_is_k and self.queries.points.shape == self.keys.points.shape

    @property
    def _sorts_only_if_q_equals_k(self) -> bool:
        """Whether the points can be sorted only if q is a copy of k. A plan reads no input, so it cannot tell."""
        return not self._ordering.sorts and self._q_may_be_copy_of_k and self._with_k_as_q._ordering.sorts

    @property
    def _held_room_bytes(self) -> int:
        """The memory that the sorted inputs and the mask may take. The rest is left to the plan."""
        room_bytes = min(int(self.room_bytes * HELD_SHARE), self.room_bytes - MIN_PLAN_BYTES)
        return room_bytes if self.max_held_bytes is None else min(room_bytes, self.max_held_bytes)

    @lazy_attribute
    def _ordering(self) -> Ordering:
        return Ordering(
            queries=self.queries,
            keys=self.keys,
            visibility=self.visibility,
            segment_finder=self.segment_finder,
            may_sort=self.may_sort,
            is_top_k=self.relevance.bits is None,
            room_bytes=self._held_room_bytes,
            peak_room_bytes=int(self.room_bytes * (1 - RESERVED_SHARE)),  # the plan's share is still free
            resources=self.resources,
            scratch=self.scratch,
            by_segments=self.by_segments,
            may_spill=self.may_spill,
        )

    @property
    def _sorting(self) -> Sorting:
        return self._ordering.sorting

    def has_ample_room(self) -> bool:
        if not self.fits or isinstance(self._ordering.why_unsorted, NoRoomToSkip):
            return False
        leaves = len(self.queries.heads) * self.queries.tokens / self._first_leaf(sorts=self._ordering.sorts)
        return self.has_room_for(AMPLE_RUNS * leaves) and not self._ordering.lacks_room_for_segments

    def has_room_for(self, runs: float) -> bool:
        """Whether its first search has room for this many ``runs``."""
        leaf = self._first_leaf(sorts=self._ordering.sorts)
        room = self._room(Settings(self._ordering.sorts, leaf, probes=False))
        return room.may_spill or room.max_runs >= runs

    def outruns_gpu(self) -> bool:
        """Whether a sample says that skipping on the CPU is faster than all pairs on a GPU. May raise NoSkipping."""
        if not self.has_ample_room():
            return False
        best = self.with_equal_values
        best.check_order_and_bounds()
        near_share = 1 - best._sample((0, 0)).far_share_at_best((0, 0))
        return near_share * GPU_SPEEDS[Distance] < 1

    @property
    def bytes_for_unknown_segments(self) -> int:
        if not self._ordering.lacks_room_for_segments:
            return 0
        tokens = len(self.queries.heads) * (self.queries.tokens + self.keys.tokens)
        may_be_inverse = not self._ordering.plain_mask.is_separable and 2 * self._pairs >= self._count(Full())
        token_bytes = ID_BYTES + COMPARED_ID_BYTES if may_be_inverse else ID_BYTES
        return int(max(self._sorting.held_bytes + token_bytes * tokens, self._ordering.finding_bytes) / HELD_SHARE)

    def _bounded(self, side: Side, settings: Settings) -> Side:
        """Return a ``side`` as the search bounds it. Within a segment of equal labels, their tables do not count."""
        compares_labels = (
            settings.sorts and self._ordering.segments is not None and self._ordering.segments.score is not None
        )
        return replace(side, tables=None) if compares_labels else side

    def _in_search_order(self, settings: Settings) -> Arranged:
        """Return the inputs as the search needs them: sorted in space, or left as they are stored."""
        if not settings.sorts:
            return Arranged((), None)
        keys = self._bounded(self.keys, settings)
        if self.relevance.by_values and not keys.has_ordinary_values:
            keys = replace(keys, allows_nan_values=identity(keys.sources["v"]) != identity(keys.points))
        arranger = Arranger(
            queries=self._bounded(self.queries, settings),
            keys=keys,
            visibility=self.visibility,
            is_square=self._sorting.is_square,
            keys_for_nan=self._keys_for_nan,
            factors=self._factors,
            resources=self.resources,
            spare_bytes=self._sorting.spare_bytes,
            segments=self._ordering.segments,
            share_order=self._sorting.heads_share_order,
            spills=self._sorting.spills_points,
            new_store=self._sorting.new_store,
            scratch=self.scratch,
        )
        return self._sort_inputs(arranger.run())

    @property
    def _keys_for_nan(self) -> int:
        """How many of the first keys decide the result of a query with a NaN; 0 if it must see all of them."""
        has_key_outputs = any(self.outputs.values())
        if has_key_outputs or self._sorting.needs_booleans or self._ordering.segments is not None:
            return 0
        query_heads = self.queries.points.shape[1]
        if not nan_has_no_weight(self._score, query_heads):
            return 0
        # Among equal scores, top_k returns the first keys. The query's own key or window may be among them.
        return self.relevance.rank + max(1, self._ordering.mask.widest_window)

    def _sort_inputs(self, arrangements: tuple[Arrangement, ...]) -> Arranged:
        """Copy the inputs in the order of the ``arrangements``, if there are any."""
        if not arrangements:
            return Arranged((), None)
        orders = [arrangement.order for arrangement in arrangements]
        order = Copier(self._sorting).run(orders, self.outputs)
        if self._ordering.mask.has_windows:
            windows = np.array([self._ordering.mask.window(head) for head in self.queries.heads], np.int32)
            order = replace(order, hidden_windows=windows.reshape(*self.queries.points.shape[:2], 2))
        return Arranged(arrangements, order)

    def _room(self, settings: Settings) -> SearchRoom:
        return SearchRoom(self._sorting, settings, self._run_bytes)

    @property
    def _run_bytes(self) -> int:
        return TRANSPOSED_RUN_BYTES if self.keys_are_rows else RUN_BYTES

    def _runs(self, arranged: Arranged, settings: Settings, collector: RunCollector) -> tuple[Runs, ...] | None:
        """Return the runs of each query head; None if the ``collector`` has no room for them."""
        segments = self._ordering.segments if settings.sorts else None
        return NearKeySearch(
            queries=self._bounded(self.queries, settings),
            keys=self._bounded(self.keys, settings),
            mask=self._ordering.mask,
            score=self._score if segments is None or segments.score is None else segments.score,
            factors=self._factors,
            rank=self.relevance.rank,
            gap_of=self._gap,
            run_keys=self._run_keys,
            arranged=arranged,
            settings=settings,
            resources=self._sorting.search_resources if settings.sorts else self.resources,
            new_store=self._room(settings).tree_store,
        ).runs(collector)

    @property
    def _run_keys(self) -> float:
        """The overhead of a run, as the number of keys that take as long."""
        return RUN_FLOPS / self._pair_flops

    @property
    def _pair_flops(self) -> int:
        return pair_flops(self._score, len(self._factors), self._value_dim)

    def _overhead(self, verdict: Verdict) -> float:
        assert verdict.findings is not None
        leaf_rows = verdict.parameters[0]
        return self._run_keys * leaf_rows * run_count(verdict.findings.runs)

    def _verdict(self, arranged: Arranged, settings: Settings, runs: Sequence[Runs], strip_rows: int) -> Verdict | None:
        """Return the verdict in which each leaf sees its ``runs``; None if its mask cannot be used."""
        found = Found(arranged, tuple(runs), self._room(settings), self._ordering.mask, strip_rows)
        return found.verdict(self.attention.mask) if self._is_usable(found.live) else None
