"""Drives a search for near keys: has the points sorted, finds the runs, and makes the verdict."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from ..system.caches import lazy_attribute
from .errors import NoRoomToSkip
from .first_pass import FirstPass, pair_flops
from .point_sort import PointSort
from .point_verdict import PointVerdict
from .search.findings_file import Findings
from .search.key_runs import RunCollector, Runs, held_runs, in_files, run_count
from .search.near_keys import Arranged, NearKeySearch
from .search.search_settings import MAX_LEAVES, Settings, max_leaf
from .sort.memory_table import MemoryTable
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
    """A search of the pass ``first`` with these ``settings``."""

    first: FirstPass
    sortability: Sortability
    settings: Settings

    @lazy_attribute
    def sort(self) -> PointSort:
        return PointSort(self.first, self.sortability, self.settings)

    @property
    def table(self) -> MemoryTable:
        return self.sort.table

    def new_verdict(self) -> Verdict:
        """Search for the keys near each leaf of queries. Double the leaves until the runs fit, unless they spill."""
        arranged = self.sort.arranged()
        search = self
        doublings = 0
        while search.settings.leaf <= max_leaf(self.first.queries.tokens, self.first.keys.tokens):
            runs = search._runs(arranged, search._collector())
            if runs is not None:
                verdict = search._verdict(arranged, runs, search._strip_rows(runs))
                if verdict is not None:
                    return replace(verdict, leaf_doublings=doublings)
            search = replace(search, settings=search.settings._replace(leaf=2 * search.settings.leaf))
            doublings += 1
        raise NoRoomToSkip("the list of the near keys does not fit the budget")

    def stored_verdict(self, findings_path: str, checksum: int, strip_rows: int) -> Verdict | None:
        """Return the verdict of a job from its findings; None if their file is missing or damaged."""
        empty = self.sort.empty_arrangements()
        heads = len(self.first.queries.heads)
        findings = Findings.read(findings_path, checksum, empty, self._collector_of_job(), heads)
        if findings is None:
            return None
        return self._verdict(self.sort.copied(findings.arrangements), findings.runs, strip_rows)

    def repeated_verdict(self, strip_rows: int) -> Verdict | None:
        """Return the verdict of a job by searching again, with the leaves of that job."""
        arranged = self.sort.arranged()
        runs = self._runs(arranged, self._collector_of_job())
        return None if runs is None else self._verdict(arranged, runs, strip_rows)

    def moved_verdict(self, verdict: Verdict, strip_rows: int) -> Verdict:
        """Return the sorted ``verdict`` of another table, with its arrays where this one says, in these strips."""
        assert verdict.findings is not None
        arranged = self.sort.moved(verdict)
        runs = verdict.findings.runs
        if self.table.may_spill:
            runs = in_files(runs, self.table.scratch)
        moved_verdict = self._verdict(arranged, runs, strip_rows)
        assert moved_verdict is not None
        return replace(moved_verdict, version=verdict.version)

    def _collector(self) -> RunCollector:
        return RunCollector(self.table.max_runs, may_spill=self.table.may_spill, scratch=self.table.scratch)

    def _collector_of_job(self) -> RunCollector:
        return self._collector() if self.table.may_spill else RunCollector(UNLIMITED_RUNS)

    def _runs(self, arranged: Arranged, collector: RunCollector) -> tuple[Runs, ...] | None:
        """Return the runs of each query head; None if the ``collector`` has no room for them."""
        first = self.first
        sortability = self.sortability
        segments = sortability.segments if self.settings.sorts else None
        return NearKeySearch(
            queries=self.sort.bounded(sortability.queries),
            keys=self.sort.bounded(sortability.keys),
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
