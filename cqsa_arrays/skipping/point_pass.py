"""The first pass for distances of points. Start reading here.

A *leaf* is a group of neighbouring queries that share one search. A *run* is a range of consecutive keys that a leaf
needs. A query's *floor* is a lower bound on its best score. To *probe* is to find a floor by measuring the distances of
single keys, which is tighter and slower than using their boxes.

The pass chooses the ``Settings`` of a search, and leaves the rest to four classes:

- ``Forecast`` predicts from samples whether the search pays.
- ``Sortability`` says whether the points can be sorted.
- ``Account`` decides what lies in memory and what in files, and returns that as a ``MemoryTable``.
- ``PointSearch`` sorts and searches.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, cast

import numpy as np

from ..scoring.expressions.tree import variables_of
from ..scoring.masking.intervals import Full
from ..scoring.scores.score import Distance
from ..system.caches import lazy_attribute
from .accounting import COMPARED_ID_BYTES, HELD_SHARE, MIN_PLAN_BYTES, Room
from .errors import NoRoomToSkip, NoSkipping
from .first_pass import GPU_SPEEDS, RESERVED_SHARE, TOO_SMALL, FirstPass
from .forecast import Forecast
from .inputs.reading import MIN_SLICE_BYTES
from .point_search import PointSearch, run_keys
from .search.boxes import MAX_NODES
from .search.head_search import PROBES
from .search.key_runs import RUN_BYTES, TRANSPOSED_RUN_BYTES, run_count
from .search.search_settings import Settings, first_leaf
from .search.strips import is_strip_size
from .segments.token_segments import ID_BYTES
from .sortability import ONE_CALL_FOR_EACH, Sortability
from .verdict import FIRST_VERSION_WITH_VALUES, VERSION, Verdict

# A budget is ample if it holds this many runs for each leaf.
AMPLE_RUNS = 8


class PointPass(FirstPass):
    """Decides whether and how to search for near keys within the budget. A job stores its ``Settings``."""

    @lazy_attribute
    def _sortability(self) -> Sortability:
        room = Room(
            held_bytes=self._held_room_bytes,
            peak_bytes=int(self.room_bytes * (1 - RESERVED_SHARE)),  # the plan's share is still free
            resources=self.resources,
            scratch=self.scratch,
            may_spill=self.may_spill,
            run_bytes=TRANSPOSED_RUN_BYTES if self.keys_are_rows else RUN_BYTES,
        )
        return Sortability(
            queries=self.queries,
            keys=self.keys,
            visibility=self.visibility,
            score=cast(Distance, self.attention.score),
            segment_finder=self.segment_finder,
            may_sort=self.may_sort,
            is_top_k=self.relevance.bits is None,
            room=room,
            by_segments=self.by_segments,
        )

    @property
    def _held_room_bytes(self) -> int:
        """The memory that the sorted inputs and the mask may take. The rest is left to the plan."""
        room_bytes = min(int(self.room_bytes * HELD_SHARE), self.room_bytes - MIN_PLAN_BYTES)
        return room_bytes if self.max_held_bytes is None else min(room_bytes, self.max_held_bytes)

    @property
    def _forecast(self) -> Forecast:
        return Forecast(self, self._sortability)

    def _search(self, settings: Settings) -> PointSearch:
        shared = self._sortability.with_shared_points
        return PointSearch(self, shared, settings, shared.account.table(settings))

    def check_shapes(self) -> None:
        super().check_shapes()
        sortability = self._sortability
        saved_by_symmetry = (1 - self.break_even) * self.pairs
        if not self.saves(0, passes=1) and not self.saves(saved_by_symmetry):
            raise NoSkipping(TOO_SMALL)
        if not np.isfinite(sortability.factors).all():
            raise NoSkipping("the bandwidth is so small that its inverse overflows")
        has_heads = self.queries.points.shape[1] > 1
        if self.keys.tables is not None and has_heads and "head" in variables_of(sortability.score.node):
            reason = "a score function of both the head and a table of the queries or keys has no bound"
            raise NoSkipping(reason, ONE_CALL_FOR_EACH)
        if not sortability.plain_mask.is_separable and not sortability.may_have_segments:
            self.require_few_layers()

    def _check_sample(self) -> None:
        self._forecast.check_gain()

    def seems_sparse(self) -> bool:
        return self._forecast.seems_sparse()

    def could_gain(self) -> bool:
        if super().could_gain():
            return True
        if self._sortability.score.formula is None or not self.saves(0):
            return False
        return self.with_equal_values._forecast.has_negligible_scores()

    def check_order_and_bounds(self) -> None:
        self._forecast.check_order_and_bounds()

    def outruns_gpu(self) -> bool:
        """Whether a sample says that skipping on the CPU is faster than all pairs on a GPU. May raise NoSkipping."""
        if not self.has_ample_room():
            return False
        best = self.with_equal_values._forecast
        best.check_order_and_bounds()
        near_share = 1 - best.sample((0, 0)).far_share_at_best((0, 0))
        return near_share * GPU_SPEEDS[Distance] < 1

    def describe(self) -> str:
        why_unsorted = self._sortability.why_unsorted
        order = "sorted in space" if why_unsorted is None else f"in stored order: {why_unsorted}"
        if self._sortability.sorts_only_if_q_equals_k:
            order = f"sorted in space if q equals k, else {order}"
        elif why_unsorted is not None:
            self._forecast.require_stored_order(why_unsorted)
        return f"distant keys, after a first pass, with the points {order}"

    def disk_bytes(self, output_bytes: Mapping[str, int], *, durable: bool) -> int:
        sortability = self._sortability
        if sortability.sorts_only_if_q_equals_k:  # sorting takes more space
            sortability = sortability.with_k_as_q
        if not sortability.can_sort:
            return sortability.account.stored_run_bytes if durable else 0
        return sortability.account.disk_bytes(output_bytes, self.outputs, durable=durable)

    def scratch_bytes(self, output_bytes: Mapping[str, int]) -> int:
        shared = self._sortability.with_shared_points
        size_bytes = shared.account.scratch_bytes(output_bytes, self.outputs) if shared.can_sort else 0
        return size_bytes if size_bytes and self._will_sort else 0

    def has_ample_room(self) -> bool:
        if not self.fits or isinstance(self._sortability.why_unsorted, NoRoomToSkip):
            return False
        leaf = self._first_leaf(self._sortability, sorts=self._sortability.can_sort)
        leaves = len(self.queries.heads) * self.queries.tokens / leaf
        return self.has_room_for(AMPLE_RUNS * leaves) and not self._sortability.lacks_room_for_segments

    def has_room_for(self, runs: float) -> bool:
        """Whether its first search has room for this many ``runs``."""
        sorts = self._sortability.can_sort
        leaf = self._first_leaf(self._sortability, sorts=sorts)
        table = self._sortability.account.table(Settings(sorts, leaf, probes=False))
        return table.may_spill or table.max_runs >= runs

    @property
    def bytes_for_unknown_segments(self) -> int:
        sortability = self._sortability
        if not sortability.lacks_room_for_segments:
            return 0
        tokens = len(self.queries.heads) * (self.queries.tokens + self.keys.tokens)
        may_be_inverse = not sortability.plain_mask.is_separable and 2 * self.pairs >= self._count(Full())
        token_bytes = ID_BYTES + COMPARED_ID_BYTES if may_be_inverse else ID_BYTES
        return int(max(sortability.account.held_bytes + token_bytes * tokens, sortability.finding_bytes) / HELD_SHARE)

    def _decide(self) -> Verdict:
        shared = self._sortability.with_shared_points
        if shared.why_inputs_are_unsorted is not None:
            self._forecast.require_stored_order(shared.why_inputs_are_unsorted)
        sorts = self._will_sort
        if not sorts:
            replace(self, may_spill=False).require_room()  # the weights of the keys are then held in memory
        settings = Settings(
            sorts=sorts,
            leaf=self._first_leaf(shared, sorts=sorts),
            probes=sorts and self._can_afford_probes,
            by_segments=sorts and shared.segments is not None,
        )
        return self._search(settings).new_verdict()

    @lazy_attribute
    def _will_sort(self) -> bool:
        shared = self._sortability.with_shared_points
        return shared.why_inputs_are_unsorted is None and not shared.gains_nothing_by_sorting

    def _first_leaf(self, sortability: Sortability, *, sorts: bool) -> int:
        """Return the number of queries in a leaf with which the search begins."""
        # Smaller leaves leave fewer pairs, but take longer to search. That pays for a plan that is used many times, and
        # for a formula with tables, whose pairs are costly.
        gains_by_halving = self.uses > 1 or self.keys.tables is not None
        # A leaf must fill a panel of the kernel. Those of the CPU have half the rows in float64.
        has_half_panels = not self.on_gpu and self.keys.dtype == "float64"
        is_halved = gains_by_halving and has_half_panels
        may_spill = sorts and sortability.account.may_spill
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

    def _repeat(self, stored: Mapping[str, Any], findings_path: str) -> Verdict | None:
        settings = Settings.from_record(stored)
        has_checksum = type(stored.get("checksum")) is int  # not a bool, which ``isinstance`` would accept
        strip_rows = stored.get("strip", 0)
        if settings is None or not has_checksum or not is_strip_size(strip_rows):
            return None
        if settings.by_segments != (self._sortability.with_shared_points.segments is not None):
            return None
        verdict = self._search(settings).stored_verdict(findings_path, stored["checksum"], strip_rows)
        if verdict is not None:
            return verdict

        # The file is missing or damaged, so search again. The gaps of earlier versions did not depend on the values.
        goes_by_values = stored.get("version") in range(FIRST_VERSION_WITH_VALUES, VERSION + 1)
        first = self.with_values(self.values()) if goes_by_values else self
        return first._search(settings).repeated_verdict(strip_rows)

    def _overhead(self, verdict: Verdict) -> float:
        assert verdict.findings is not None
        leaf_rows = verdict.parameters[0]
        return run_keys(self) * leaf_rows * run_count(verdict.findings.runs)
