"""Proof that a cover holds every visible (query, key) pair exactly once, counted through its public interface.

The test is signed, so that a pair held twice can never hide one that is missing. Each key border t has a random 64-bit
hash h(t), and each query range adds up h(stop) - h(start) over the key ranges that it meets. If those ranges touch end
to end, all inner borders cancel and h(last) - h(first) remains. A gap or an overlap leaves other terms, which sum to
the same number with probability about 2^-64. Visible pairs are counted as well. If either sum is wrong, the key ranges
of that query range are counted one by one.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from random import Random
from typing import NoReturn

import numpy as np
from numpy.typing import NDArray

from cqsa_arrays.cover import Cover, CqsCover, Step
from cqsa_arrays.scoring.masking.base import Mask
from cqsa_arrays.scoring.ranges import Cut, Range
from cqsa_arrays.system.errors import CqsaError

# Largest number of CQS chunks whose c^2 pairs are counted one by one, which takes 1 to 2 microseconds each.
COUNTED_CHUNKS = 5000


class CoverError(CqsaError):
    """A cover is wrong; ``pair`` is the first (query row, key) that it does not hold exactly once, if there is one."""

    def __init__(self, problem: str, pair: tuple[int, int] | None = None) -> None:
        self.problem = problem
        self.pair = pair
        super().__init__(problem)


@dataclass(frozen=True, slots=True)
class CoverReport:
    """The report on a cover that was found to be exact.

    ``visible_pairs`` is the number of pairs that the mask shows in the checked rows. ``counted_pairs`` is the number
    found in the steps of ``counted_tasks`` of the ``tasks`` tasks. The two are equal if all tasks were counted; a check
    by residues counts only a few tasks.
    """

    cover: str
    tasks: int
    counted_tasks: int
    visible_pairs: int
    counted_pairs: int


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
    tallies = {queries: _Tally() for queries in finished if len(queries if rows is None else queries & rows)}
    hashes = defaultdict[int, int](partial(Random(0).getrandbits, 64))  # h(t), random, set when a border is first met
    for step in _checked_steps(cover, finished):
        tally = tallies.get(step.queries)
        if tally is None:  # outside ``rows``
            continue
        for keys in step.keys:
            pairs = cover.mask.work(step.queries, keys)
            if not pairs:
                raise CoverError(f"rows {step.queries} see none of the keys {keys} that a step lists")
            tally.pairs += pairs
            tally.balance += hashes[keys.stop] - hashes[keys.start]
            tally.first = min(tally.first, keys.start)
            tally.last = max(tally.last, keys.stop)
    counted = sum(tally.pairs for tally in tallies.values())
    visible = 0
    for queries, tally in tallies.items():
        pairs = cover.mask.work(queries, Range(0, cover.keys.tokens))
        visible += pairs
        if tally.pairs != pairs or (pairs and tally.balance != hashes[tally.last] - hashes[tally.first]):
            _count_each_key(cover, queries)  # does not raise if the gaps and overlaps hold only hidden keys
    if counted != visible:
        raise CoverError(f"the mask contradicts itself: {visible} pairs over all keys, {counted} over their parts")
    return CoverReport(
        cover.name, tasks=cover.task_count, counted_tasks=cover.task_count, visible_pairs=visible, counted_pairs=counted
    )


@dataclass(slots=True)
class _Tally:
    """The key ranges that one query range has met so far: their pairs, the sum of border hashes, and both ends."""

    pairs: int = 0
    balance: int = 0
    first: int = 1 << 63
    last: int = 0


def _finishing_tasks(cover: Cover) -> dict[Range, int]:
    """Return the task that completes each query range. Raise CoverError unless the ranges hold each row once."""
    finished = sorted((queries, index) for index in range(cover.task_count) for queries in cover.finished_by(index))
    end = Range(cover.queries.tokens, cover.queries.tokens)
    for before, after in pairwise([Range(0, 0), *(queries for queries, _ in finished), end]):
        if before.stop != after.start:
            raise CoverError(f"`finished_by` does not return each row between {before} and {after} exactly once")
    return dict(finished)


def _checked_steps(cover: Cover, finished: Mapping[Range, int]) -> Iterator[Step]:
    """Yield the steps that a run would execute. Raise CoverError unless their tasks are in order and as declared.

    ``finished`` maps each query range to the index of the task that completes it.
    """
    previous = -1
    finishing = set(finished.values())  # the tasks that complete rows and have not been met yet
    for task in cover.tasks():
        if not previous < task.index < cover.task_count:
            raise CoverError(f"task {task.index} comes after task {previous} of {cover.task_count}")
        previous = task.index
        finishing.discard(task.index)
        queries: set[Range] = set()
        keys: set[Range] = set()
        for step in task.steps():
            if finished.get(step.queries, -1) < task.index:
                raise CoverError(f"task {task.index} uses rows {step.queries}, which are finished earlier or never")
            queries.add(step.queries)
            keys.update(step.keys)
            yield step
        for declared, used in ((task.query_ranges(), queries), (task.key_ranges(), keys)):
            if sorted(declared) != sorted(used):
                ranges = f"{len(declared)} declared, {len(used)} used"
                raise CoverError(f"task {task.index} does not declare the ranges that its steps use: {ranges}")
    if finishing:
        raise CoverError(f"task {min(finishing)} completes rows, but `tasks` does not return it")


def _count_each_key(cover: Cover, queries: Range) -> None:
    """Count how often each key meets ``queries``. Raise CoverError for the first visible key for which it is not once.

    Key ranges may have gaps or overlap where no row sees a key.
    """
    change = Counter({0: 0, cover.keys.tokens: 0})  # by how much the count changes at each key
    for task in cover.tasks():
        for step in task.steps():
            if step.queries != queries:
                continue
            for keys in step.keys:
                change[keys.start] += 1
                change[keys.stop] -= 1
    times = 0
    for start, stop in pairwise(sorted(change)):
        times += change[start]
        if times != 1 and cover.mask.live(queries, Range(start, stop)):
            raise_pair(cover.mask, queries, Range(start, stop), times)


def raise_pair(mask: Mask, queries: Range, keys: Range, times: int) -> NoReturn:
    """Raise CoverError for the first visible pair of a rectangle that is covered ``times`` times; there must be one."""
    row, key = next(
        (row, (run & keys).start)
        for row in range(queries.start, queries.stop)
        for run in mask.keys_of(row, keys.stop)
        if len(run & keys)
    )
    problem = f"query {row} and key {key} meet {times} times, expected once (rows {queries}, keys {keys})"
    raise CoverError(problem, (row, key))


def check_residues(cover: CqsCover) -> CoverReport:
    """Prove that ``cover`` is exact, or raise CoverError; O(c) time and memory, about 15 seconds at c = 10^6.

    Query chunk a and key chunk b meet in task a - D[x], where the mark pair (x, y) owns the residue b - a. So if each
    residue modulo c has one owner, the c shifts of one pattern hold all c^2 chunk pairs once. Sampled tasks tie this to
    the actual steps: each live pair of such a task belongs to its residue's owner, and each residue it lacks is dead.
    """
    c = cover.task_count
    for cut in (cover.queries, cover.keys):
        _check_cut(cut)
    owners = _owner_marks(cover)
    samples = sorted({0, c // 3, c - 1})
    counted = sum(_check_task(cover, index, owners) for index in samples)
    visible = cover.mask.work(Range(0, cover.queries.tokens), Range(0, cover.keys.tokens))
    return CoverReport(cover.name, c, len(samples), visible, counted)


def _check_cut(cut: Cut) -> None:
    stop = 0
    for index in range(len(cut)):
        chunk = cut[index]
        if chunk.start != stop or chunk.stop < stop:
            raise CoverError(f"chunk {index} is {chunk}, expected it to start at {stop}")
        stop = chunk.stop
    if stop != cut.tokens:
        raise CoverError(f"the chunks end at {stop}, expected {cut.tokens}")


def _owner_marks(cover: CqsCover) -> NDArray[np.int64]:
    """Return for each residue the query mark D[x] of its owner (x, y). Raise CoverError unless each has one owner."""
    c = cover.task_count
    x, y = np.nonzero(cover.owned)
    residues = (cover.marks[y] - cover.marks[x]) % c
    times = np.bincount(residues, minlength=c)
    if (times != 1).any():
        residue = int(np.argmax(times != 1))
        raise CoverError(f"query chunk 0 and key chunk {residue} meet in {times[residue]} tasks, expected one")
    owners = np.empty(c, dtype=np.int64)
    owners[residues] = cover.marks[x]
    return owners


def _check_task(cover: CqsCover, index: int, owners: NDArray[np.int64]) -> int:
    """Return the number of visible pairs of one task. Raise CoverError if a pair is not where its owner puts it.

    The residue of a pair is its key chunk minus its query chunk, modulo the number of chunks ``c``. The task ``index``
    must hold one pair of each residue: that of the query chunk ``owners[residue] + index``, unless the mask hides it.
    """
    c = cover.task_count
    chunks = ((cover.marks + index) % c).tolist()  # the task's quorum: the difference set, shifted
    query_chunk = {cover.queries[chunk]: chunk for chunk in chunks}
    key_chunk = {cover.keys[chunk]: chunk for chunk in chunks}
    times = np.zeros(c, dtype=np.int64)  # how often the task holds each residue
    pairs = 0
    steps = (step for task in cover.tasks(range(index, index + 1)) for step in task.steps())
    for step in steps:
        if step.queries not in query_chunk or not key_chunk.keys() >= set(step.keys):
            raise CoverError(f"task {index} has a step with chunks that are not in its quorum: {step.queries}")
        query = query_chunk[step.queries]
        residues = (np.array([key_chunk[keys] for keys in step.keys]) - query) % c
        if (owners[residues] != (query - index) % c).any():
            raise CoverError(f"task {index} pairs rows {step.queries} with keys that another task owns")
        np.add.at(times, residues, 1)
        pairs += sum(cover.mask.work(step.queries, keys) for keys in step.keys)
    for residue in np.flatnonzero(times != 1).tolist():
        query = (int(owners[residue]) + index) % c
        queries = cover.queries[query]
        keys = cover.keys[(query + residue) % c]
        if cover.mask.live(queries, keys):
            raise_pair(cover.mask, queries, keys, int(times[residue]))
    return pairs
