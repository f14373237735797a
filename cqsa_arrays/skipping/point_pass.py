"""The first pass for distances of points. Start reading here.

A *leaf* is a group of neighbouring queries that share one search. A *run* is a range of consecutive keys that a leaf
needs. A query's *floor* is a lower bound on its best score. To *probe* is to find a floor by measuring the distances of
single keys, which is tighter and slower than using their boxes.

The pass chooses the ``Settings`` of a search, and leaves the rest to five classes:

- ``Forecast`` predicts from samples whether the search pays.
- ``Sortability`` says whether the points can be sorted.
- ``Account`` decides what lies in memory and what in files, and returns that as a ``MemoryTable``.
- ``PointSort`` sorts.
- ``PointSearch`` searches.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np

from ..scoring.expressions.tree import variables_of
from ..scoring.masking.intervals import Full
from ..scoring.scores.score import Distance
from ..system.caches import lazy_attribute
from .accounting import AMPLE_RUNS, COMPARED_ID_BYTES, HELD_SHARE, Room
from .errors import NoRoomToSkip, NoSkipping
from .first_pass import GPU_SPEEDS, TOO_SMALL, FirstPass
from .forecast import Forecast
from .inputs.file_arrays import FileArray
from .inputs.reading import MIN_SLICE_BYTES
from .point_search import PointSearch, run_keys
from .point_sort import PointSort, room_of, sortability_of
from .search.boxes import MAX_NODES
from .search.head_search import PROBES
from .search.key_runs import run_count
from .search.search_settings import Settings, first_leaf
from .search.strips import halved, is_strip_size
from .segments.token_segments import ID_BYTES
from .sortability import ONE_CALL_FOR_EACH, Sortability
from .verdict import FIRST_VERSION_WITH_VALUES, VERSION, Verdict

# A series keeps its order if leaves of this many queries fit. Larger ones would cost more than a sort through files.
MAX_SERIES_LEAF = 768
# A leaf of a series has at most about this many runs.
SERIES_RUNS = 2


class PointPass(FirstPass):
    """Decides whether and how to search for near keys within the budget. A job stores its ``Settings``."""

    @lazy_attribute
    def _sortability(self) -> Sortability:
        return sortability_of(self, self._room)

    @property
    def _room(self) -> Room:
        return room_of(self)

    @property
    def _forecast(self) -> Forecast:
        return Forecast(self, self._sortability)

    def _search(self, settings: Settings) -> PointSearch:
        return PointSearch(self, self._sortability.with_shared_points, settings)

    def _sort(self, sortability: Sortability) -> PointSort:
        return PointSort(self, sortability, self._settings(sortability, sorts=True))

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
        return self._sort(sortability).disk_bytes(output_bytes, durable=durable)

    def scratch_bytes(self, output_bytes: Mapping[str, int]) -> int:
        shared = self._sortability.with_shared_points
        if not shared.can_sort:
            return 0
        size_bytes = self._sort(shared).scratch_bytes(output_bytes)
        return size_bytes if size_bytes and self._will_sort else 0

    def has_ample_room(self) -> bool:
        if not self.fits or isinstance(self._sortability.why_unsorted, NoRoomToSkip):
            return False
        leaf = self._settings(self._sortability, sorts=self._sortability.can_sort).leaf
        leaves = len(self.queries.heads) * self.queries.tokens / leaf
        return self.has_room_for(AMPLE_RUNS * leaves) and not self._sortability.lacks_room_for_segments

    @property
    def may_take_strips(self) -> bool:
        """Whether the points may be sorted through files. Nothing is read."""
        return self._sortability.can_sort and self._sortability.account.may_spill

    @property
    def least_held_bytes(self) -> int:
        return self._sort(self._sortability.with_shared_points).least_held_bytes if self._will_sort else 0

    def has_room_for(self, runs: float) -> bool:
        """Whether its first search has room for this many ``runs``."""
        sortability = self._sortability
        table = sortability.account.table(self._settings(sortability, sorts=sortability.can_sort))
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
        return self._search(self._settings(shared, sorts=sorts)).new_verdict()

    @lazy_attribute
    def _will_sort(self) -> bool:
        shared = self._sortability.with_shared_points
        if shared.why_inputs_are_unsorted is not None:
            return False
        if shared.gains_nothing_by_sorting:  # but only strips need no room for the caller's tables
            return self.keys.tables is not None and shared.account.may_spill and not self._stored_order_fits(shared)
        return not (self._stored_order_saves_files(shared) and shared.has_only_series)

    def _stored_order_saves_files(self, sortability: Sortability) -> bool:
        """Whether a sorted search would need scratch files, while that of a series in stored order would fit."""
        rows = len(self.queries.heads) * self.queries.tokens
        settings = self._settings(sortability, sorts=True)
        table = sortability.account.table(settings)
        needs_files = table.disk_bytes > 0 or table.max_runs < rows // settings.leaf
        if not (table.may_spill and needs_files) or self.spills_all:
            return False
        if self.relevance.by_values and not self.keys.has_ordinary_values:  # only a sort can skip most NaN values
            return False
        return self._stored_order_fits(sortability)

    def _stored_order_fits(self, sortability: Sortability) -> bool:
        """Whether the search of a series in stored order has room for its runs."""
        rows = len(self.queries.heads) * self.queries.tokens
        in_stored_order = sortability.account.table(Settings(sorts=False, leaf=MAX_SERIES_LEAF, probes=False))
        return replace(self, may_spill=False).fits and in_stored_order.max_runs >= SERIES_RUNS * rows / MAX_SERIES_LEAF

    def _settings(self, sortability: Sortability, *, sorts: bool) -> Settings:
        """Return the settings with which a new search begins."""
        return Settings(
            sorts=sorts,
            leaf=self._first_leaf(sortability, sorts=sorts),
            probes=sorts and self._can_afford_probes,
            by_segments=sorts and sortability.segments is not None,
            fewer_bins=0 if self.keys.tables is None else self.keys.tables.fewer_bins,
        )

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
        if first.keys.tables is not None:
            first = first.with_tables(replace(first.keys.tables, fewer_bins=settings.fewer_bins))
        return first._search(settings).repeated_verdict(strip_rows)

    def leaner(self, verdict: Verdict, free_bytes: int, *, is_begun: bool) -> PointPass | None:
        """A search in stored order must be made again: sorted if possible, and else with larger leaves.

        A job that ``is_begun`` must keep its search and its strips.
        """
        lean = replace(self, spills_all=True)
        if verdict.findings is None:  # a job of version 1
            return None
        if verdict.order is None:
            if is_begun or self.spills_all or not self.may_spill:
                return None
            if lean._will_sort:
                return lean
            return replace(lean, max_held_bytes=free_bytes // 2) if 0 < free_bytes < verdict.held_bytes else None
        if is_begun:
            return None if self.spills_all else lean
        if not self._sortability.account.may_spill:
            return None
        if not self.spills_all:
            return lean
        return self if halved(verdict.strip_rows) else None

    def moved(self, verdict: Verdict, *, is_begun: bool) -> Verdict:
        """If the arrays are in files already, the strips are halved."""
        settings = Settings.from_record(verdict.to_dict())
        assert settings is not None
        assert verdict.order is not None
        search = self._search(settings)
        strip_rows = verdict.strip_rows
        if not is_begun and isinstance(verdict.order.keys, FileArray):
            strip_rows = halved(strip_rows) or strip_rows
        elif not is_begun:
            strip_rows = search.table.strip_rows
        return search.moved_verdict(verdict, strip_rows)

    def _overhead(self, verdict: Verdict) -> float:
        assert verdict.findings is not None
        leaf_rows = verdict.parameters[0]
        return run_keys(self) * leaf_rows * run_count(verdict.findings.runs)
