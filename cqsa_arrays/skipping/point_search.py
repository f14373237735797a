"""Drives a search for near keys: sorts the tokens, copies the inputs, finds the runs, and makes the verdict."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np

from .bounds.decay import nan_has_no_weight
from .errors import NoRoomToSkip
from .first_pass import FirstPass, pair_flops
from .inputs.reading import Side, identity
from .point_verdict import PointVerdict
from .search.findings_file import Findings
from .search.key_runs import RunCollector, Runs, held_runs, in_files, run_count
from .search.near_keys import Arranged, NearKeySearch
from .search.search_settings import MAX_LEAVES, Settings, max_leaf
from .sort.memory_table import MemoryTable
from .sort.sorted_copies import Copier
from .sort.sorter import Arrangement, Arranger, slot_count
from .sort.spatial_order import CELL
from .sortability import Sortability
from .verdict import Verdict

# The overhead of a run for each of its rows, in operations.
RUN_FLOPS = 7000
# A repeated search must find the runs of its job, however many they are.
UNLIMITED_RUNS = 2**62


def run_keys(first: FirstPass) -> float:
    """Return the overhead of a run, as the number of keys that take as long."""
    return RUN_FLOPS / pair_flops(first.attention.score, first.keys.points.shape[3], first.value_dim)


@dataclass(frozen=True)
class PointSearch:
    """A search of the pass ``first`` with these ``settings``. Its arrays lie where the ``table`` says."""

    first: FirstPass
    sortability: Sortability
    settings: Settings
    table: MemoryTable

    def new_verdict(self) -> Verdict:
        """Search for the keys near each leaf of queries. Double the leaves until the runs fit, unless they spill."""
        arranged = self._in_search_order()
        search = self
        doublings = 0
        while search.settings.leaf <= max_leaf(self.first.queries.tokens, self.first.keys.tokens):
            runs = search._runs(arranged, search._collector())
            if runs is not None:
                verdict = search._verdict(arranged, runs, search._strip_rows(runs))
                if verdict is not None:
                    return replace(verdict, leaf_doublings=doublings)
            settings = search.settings._replace(leaf=2 * search.settings.leaf)
            search = replace(search, settings=settings, table=self.sortability.account.table(settings))
            doublings += 1
        raise NoRoomToSkip("the list of the near keys does not fit the budget")

    def stored_verdict(self, findings_path: str, checksum: int, strip_rows: int) -> Verdict | None:
        """Return the verdict of a job from its findings; None if their file is missing or damaged."""
        slots = slot_count(self.sortability.segments)
        sides = self.sortability.inputs.sides if self.settings.sorts else ()
        empty = tuple(Arrangement.empty(side, slots, self.table.order_store()) for side in sides)
        findings = Findings.read(findings_path, checksum, empty, self._collector_of_job(), self._heads_with_runs)
        if findings is None:
            return None
        return self._verdict(self._sorted_inputs(findings.arrangements), findings.runs, strip_rows)

    def repeated_verdict(self, strip_rows: int) -> Verdict | None:
        """Return the verdict of a job by searching again, with the leaves of that job."""
        arranged = self._in_search_order()
        runs = self._runs(arranged, self._collector_of_job())
        return None if runs is None else self._verdict(arranged, runs, strip_rows)

    def moved_verdict(self, verdict: Verdict, strip_rows: int) -> Verdict:
        """Return the sorted ``verdict`` of another table, with its arrays where this one says, in these strips."""
        assert verdict.order is not None
        assert verdict.findings is not None
        order = self._copier.moved(verdict.order)
        orders = (order.keys,) if self.sortability.inputs.is_square else (order.queries, order.keys)
        arrangements = tuple(
            arrangement._replace(order=moved)
            for arrangement, moved in zip(verdict.findings.arrangements, orders, strict=True)
        )
        runs = verdict.findings.runs
        if self.table.may_spill:
            runs = in_files(runs, self.table.scratch)
        moved_verdict = self._verdict(Arranged(arrangements, order), runs, strip_rows)
        assert moved_verdict is not None
        return replace(moved_verdict, version=verdict.version)

    @property
    def _heads_with_runs(self) -> int:
        return len(self.first.queries.heads)

    @property
    def _copier(self) -> Copier:
        return Copier(self.sortability.inputs, self.table, self.first.resources)

    def _collector(self) -> RunCollector:
        return RunCollector(self.table.max_runs, may_spill=self.table.may_spill, scratch=self.table.scratch)

    def _collector_of_job(self) -> RunCollector:
        return self._collector() if self.table.may_spill else RunCollector(UNLIMITED_RUNS)

    def _bounded(self, side: Side) -> Side:
        """Return a ``side`` as the search bounds it. Within a segment of equal labels, their tables do not count."""
        return replace(side, tables=None) if self.settings.sorts and self.sortability.compares_labels else side

    def _in_search_order(self) -> Arranged:
        """Return the inputs as the search needs them: sorted in space, or left as they are stored."""
        if not self.settings.sorts:
            return Arranged((), None)
        inputs = self.sortability.inputs
        keys = self._bounded(inputs.keys)
        if self.first.relevance.by_values and not keys.has_ordinary_values:
            keys = replace(keys, allows_nan_values=identity(keys.sources["v"]) != identity(keys.points))
        arranger = Arranger(
            queries=self._bounded(inputs.queries),
            keys=keys,
            visibility=inputs.visibility,
            is_square=inputs.is_square,
            keys_for_nan=self._keys_for_nan,
            factors=self.sortability.factors,
            resources=self.first.resources,
            segments=inputs.segments,
            share_order=inputs.heads_share_order,
            table=self.table,
            cells=self._cells,
        )
        return self._sorted_inputs(arranger.arrange())

    @property
    def _cells(self) -> tuple[int, int]:
        """The sizes of the smallest nodes into which the queries and the keys are sorted."""
        return CELL, CELL

    @property
    def _keys_for_nan(self) -> int:
        """How many of the first keys decide the result of a query with a NaN; 0 if it must see all of them."""
        inputs = self.sortability.inputs
        has_key_outputs = any(self.first.outputs.values())
        if has_key_outputs or inputs.needs_booleans or inputs.segments is not None:
            return 0
        query_heads = inputs.queries.points.shape[1]
        if not nan_has_no_weight(self.sortability.score, query_heads):
            return 0
        # Among equal scores, top_k returns the first keys. The query's own key or window may be among them.
        return self.first.relevance.rank + max(1, self.sortability.mask.widest_window)

    def _sorted_inputs(self, arrangements: tuple[Arrangement, ...]) -> Arranged:
        """Copy the inputs in the order of the ``arrangements``, if there are any."""
        if not arrangements:
            return Arranged((), None)
        orders = [arrangement.order for arrangement in arrangements]
        order = self._copier.copy(orders, self.first.outputs, [arrangement.points for arrangement in arrangements])
        mask = self.sortability.mask
        if mask.has_windows:
            queries = self.first.queries
            windows = np.array([mask.window(head) for head in queries.heads], np.int32)
            order = replace(order, hidden_windows=windows.reshape(*queries.points.shape[:2], 2))
        return Arranged(arrangements, order)

    def _runs(self, arranged: Arranged, collector: RunCollector) -> tuple[Runs, ...] | None:
        """Return the runs of each query head; None if the ``collector`` has no room for them."""
        first = self.first
        sortability = self.sortability
        segments = sortability.segments if self.settings.sorts else None
        return NearKeySearch(
            queries=self._bounded(sortability.queries),
            keys=self._bounded(sortability.keys),
            mask=sortability.mask,
            score=sortability.score if segments is None or segments.score is None else segments.score,
            factors=sortability.factors,
            rank=first.relevance.rank,
            gap_of=lambda head: first.score_gap(head, first.keys.tokens),
            run_keys=run_keys(first),
            arranged=arranged,
            settings=self.settings,
            resources=self.table.search_resources,
            new_store=self.table.tree_store,
        ).runs(collector)

    def _strip_rows(self, runs: Sequence[Runs]) -> int:
        """Return the rows of the strips in which these ``runs`` are computed; 0 if they become one mask."""
        has_spilled = self.table.disk_bytes > 0 or held_runs(runs) < run_count(runs)
        has_many_leaves = self.first.queries.tokens >= MAX_LEAVES * self.settings.leaf
        return self.table.strip_rows if has_spilled or has_many_leaves else 0

    def _verdict(self, arranged: Arranged, runs: Sequence[Runs], strip_rows: int) -> Verdict | None:
        """Return the verdict in which each leaf sees its ``runs``; None if its mask cannot be used."""
        found = PointVerdict(
            inputs=self.sortability.inputs,
            mask=self.sortability.mask,
            settings=self.settings,
            table=self.table,
            resources=self.first.resources,
            arranged=arranged,
            runs=tuple(runs),
            strip_rows=strip_rows,
        )
        return found.verdict(self.first.attention.mask) if self.first.is_usable(found.live) else None
