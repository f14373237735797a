"""Proof that a cover holds every visible (query, key) pair exactly once, counted through its public interface.

The test is signed, so that a pair held twice can never hide one that is missing. Each key border t has a fixed 64-bit
hash h(t), and each query range adds up h(stop) - h(start) over the key ranges that it meets. If those ranges touch end
to end, all inner borders cancel and h(last) - h(first) remains. A gap or an overlap leaves other terms, which sum to
the same number with probability about 2^-64. Visible pairs are counted as well. If either sum is wrong, the key ranges
of that query range are counted one by one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise

from cqsa_arrays.cover.base import Cover, Step, Task
from cqsa_arrays.cover.cqs import CqsCover
from cqsa_arrays.scoring.ranges import Range
from support.covers.report import CoverError, CoverReport, raise_pair
from support.covers.residues import check_residues

# Largest number of CQS chunks whose c^2 pairs are counted one by one, which takes 1 to 2 microseconds each.
COUNTED_CHUNKS = 5000


def check_cover(cover: Cover, rows: Range | None = None) -> CoverReport:
    """Prove that ``cover`` is exact, or raise CoverError for the first rule that it breaks.

    The rules: each visible pair is in exactly one step of the tasks that ``tasks`` returns; ``finished_by`` returns
    every query row once, for one of these tasks, and no later step uses it; a task's ``query_ranges`` and
    ``key_ranges`` are those of its steps; a step sees at least one key of each of its key ranges.

    ``rows`` limits the counting to the query ranges that overlap it; the steps of all tasks are still visited. Time is
    O(all chunk pairs), memory O(chunks). Without ``rows``, a ``CqsCover`` of more than ``COUNTED_CHUNKS`` chunks is
    checked by residues instead, in O(chunks) time.
    """
    finished = _finishing_tasks(cover)
    if rows is None and isinstance(cover, CqsCover) and cover.task_count > COUNTED_CHUNKS:
        return check_residues(cover)
    rows = Range(0, cover.queries.tokens) if rows is None else rows
    tallies = {queries: _Tally() for queries in sorted(finished) if len(queries & rows)}
    hashes = _BorderHashes()
    finishing = set(finished.values())
    for task in _tasks(cover):
        finishing.discard(task.index)
        for step in _declared_steps(task):
            if finished.get(step.queries, -1) < task.index:
                raise CoverError(f"task {task.index} uses rows {step.queries}, which are finished earlier or never")
            if step.queries in tallies:
                tallies[step.queries].add(step, cover, hashes)
    if finishing:
        raise CoverError(f"task {min(finishing)} completes rows, but `tasks` does not return it")
    return _report(cover, tallies, hashes)


@dataclass(slots=True)
class _Tally:
    """The key ranges that one query range has met so far: their pairs, the sum of border hashes, and both ends."""

    pairs: int = 0
    balance: int = 0
    first: int = 1 << 63
    last: int = 0

    def add(self, step: Step, cover: Cover, hashes: _BorderHashes) -> None:
        for keys in step.keys:
            pairs = cover.mask.work(step.queries, keys)
            if pairs == 0:
                raise CoverError(f"rows {step.queries} see none of the keys {keys} that a step lists")
            self.pairs += pairs
            self.balance += hashes[keys.stop] - hashes[keys.start]
            self.first, self.last = min(self.first, keys.start), max(self.last, keys.stop)


class _BorderHashes(dict[int, int]):
    """A fixed 64-bit hash for each border (the finalizer of splitmix64)."""

    def __missing__(self, border: int) -> int:
        bits = (border + 1) * 0x9E3779B97F4A7C15 % (1 << 64)
        bits = (bits ^ bits >> 30) * 0xBF58476D1CE4E5B9 % (1 << 64)
        bits = (bits ^ bits >> 27) * 0x94D049BB133111EB % (1 << 64)
        self[border] = bits ^ bits >> 31
        return self[border]


def _finishing_tasks(cover: Cover) -> dict[Range, int]:
    """Return the task that completes each query range. Raise CoverError unless the ranges hold each row once."""
    finished = sorted((queries, index) for index in range(cover.task_count) for queries in cover.finished_by(index))
    end = Range(cover.queries.tokens, cover.queries.tokens)
    for before, after in pairwise([Range(0, 0), *(queries for queries, _ in finished), end]):
        if before.stop != after.start:
            raise CoverError(f"`finished_by` does not return each row between {before} and {after} exactly once")
    return dict(finished)


def _tasks(cover: Cover) -> Iterator[Task]:
    """Yield the tasks that a run would execute. Raise CoverError if they are out of order."""
    last = -1
    for task in cover.tasks():
        if not last < task.index < cover.task_count:
            raise CoverError(f"task {task.index} comes after task {last} of {cover.task_count}")
        last = task.index
        yield task


def _declared_steps(task: Task) -> Iterator[Step]:
    """Yield the steps of a task. Raise CoverError if they do not use exactly the ranges that the task declares."""
    queries: set[Range] = set()
    keys: set[Range] = set()
    for step in task.steps():
        queries.add(step.queries)
        keys.update(step.keys)
        yield step
    for declared, used in ((task.query_ranges(), queries), (task.key_ranges(), keys)):
        if sorted(declared) != sorted(used):
            ranges = f"{len(declared)} declared, {len(used)} used"
            raise CoverError(f"task {task.index} does not declare the ranges that its steps use: {ranges}")


def _report(cover: Cover, tallies: dict[Range, _Tally], hashes: _BorderHashes) -> CoverReport:
    visible = 0
    for queries, tally in tallies.items():
        pairs = cover.mask.work(queries, Range(0, cover.keys.tokens))
        seamless = tally.pairs == 0 or tally.balance == hashes[tally.last] - hashes[tally.first]
        if tally.pairs != pairs or not seamless:
            _count_each_key(cover, queries)
        visible += pairs
    counted = sum(tally.pairs for tally in tallies.values())
    if counted != visible:
        raise CoverError(f"the mask contradicts itself: {visible} pairs over all keys, {counted} over their parts")
    return CoverReport(cover.name, cover.task_count, cover.task_count, visible, counted)


def _count_each_key(cover: Cover, queries: Range) -> None:
    """Count how often each key meets ``queries``. Raise CoverError for the first visible key for which it is not once.

    Key ranges may have gaps or overlap where no row sees a key.
    """
    change = Counter({0: 0, cover.keys.tokens: 0})
    for task in _tasks(cover):
        for step in task.steps():
            for keys in step.keys if step.queries == queries else ():
                change[keys.start] += 1
                change[keys.stop] -= 1
    times = 0
    for start, stop in pairwise(sorted(change)):
        times += change[start]
        if times != 1 and cover.mask.live(queries, Range(start, stop)):
            raise_pair(cover.mask, queries, Range(start, stop), times)
