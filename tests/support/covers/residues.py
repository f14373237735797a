"""Check a CQS cover in O(chunks): each residue has one owner, chunks hold each token once, sampled tasks conform.

Query chunk a and key chunk b meet in task a - D[x], where the mark pair (x, y) owns the residue b - a. So if each
residue modulo c has one owner, the c shifts of one pattern hold all c^2 chunk pairs once. Sampled tasks, read through
the public interface, tie this to the actual steps: each live pair of such a task belongs to its residue's owner, and
each residue that the task lacks is dead. A task that ``tasks`` does not return has no steps, so that all of its
residues must be dead.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from cqsa_arrays.cover.cqs import CqsCover
from cqsa_arrays.scoring.ranges import Cut, Range
from support.covers.report import CoverError, CoverReport, raise_pair


def check_residues(cover: CqsCover) -> CoverReport:
    """Prove that ``cover`` is exact, or raise CoverError; O(c) time and memory, about 15 seconds at c = 10^6."""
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
    """Return, (c,), the query mark D[x] of the owner (x, y) of each residue. Raise CoverError unless it has one."""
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
    """Return the number of visible pairs of one task. Raise CoverError if a pair is not where its owner puts it."""
    c = cover.task_count
    chunks = ((cover.marks + index) % c).tolist()
    query_chunk, key_chunk = ({cut[chunk]: chunk for chunk in chunks} for cut in (cover.queries, cover.keys))
    times = np.zeros(c, dtype=np.int64)
    pairs = 0
    for step in (step for task in cover.tasks(range(index, index + 1)) for step in task.steps()):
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
        queries, keys = cover.queries[query], cover.keys[(query + residue) % c]
        if cover.mask.live(queries, keys):
            raise_pair(cover.mask, queries, keys, int(times[residue]))
    return pairs
