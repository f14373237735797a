"""CQS Divide: task i holds the chunks {i + d mod c : d in D} of a difference set D (Bian and Akey, arXiv 2604.20819).

With q = 2, c = 7 and D = {0, 1, 3}, a row per task and * where a chunk is held:

    task 0  * * . * . . .       chunks 0 and 1 meet in task 0 only, both as (0, 1) and as (1, 0);
    task 1  . * * . * . .       chunks 0 and 2 meet in task 6 only, ...
    ...
    task 6  * . * . . . *       every two tasks share exactly one chunk.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ..scoring.ranges import Cut, Range
from ..system.caches import lazy_attribute
from ..system.errors import ArgumentError
from .base import Cover, Step
from .difference import difference_set

# Number of chunk pairs that are processed together, so that their arrays stay in cache.
PAIRS_AT_ONCE = 1 << 15


def owned_pairs(marks: NDArray[np.int64], c: int) -> NDArray[np.bool_]:
    """Return booleans (l, l): whether a task pairs the query chunk at ``marks[x]`` with the key chunk at ``marks[y]``.

    Each residue modulo c is the difference marks[y] - marks[x] of exactly one owned pair, so that a task has c pairs
    and its c shifts hold all c^2. A residue r <= c/2 belongs to the first pair with that difference, and -r to the same
    pair swapped: both directions of two chunks meet in one task. (For even c, c/2 is its own opposite, and its two
    directions are in two tasks.) Takes O(l^2) = O(c) time and memory.

    >>> owned_pairs(np.array([0, 1, 3]), 7).astype(int).tolist()    # of the diagonal, only (0, 0)
    [[1, 1, 1], [1, 0, 1], [1, 1, 0]]
    """
    size = len(marks)
    differences = ((marks[None, :] - marks[:, None]) % c).ravel()
    first = np.full(c, size * size)
    np.minimum.at(first, differences, np.arange(size * size))
    x, y = np.divmod(first[: c // 2 + 1], size)
    opposite = slice(1, (c + 1) // 2)
    owned = np.zeros((size, size), dtype=bool)
    owned[x, y] = True
    owned[y[opposite], x[opposite]] = True
    return owned


@dataclass(frozen=True, slots=True, eq=False)
class QuorumTask:
    """One task: those of its chunk pairs that have a visible (query, key) pair.

    Pair i is query chunk ``chunks[x[i]]`` and key chunk ``chunks[y[i]]``; pairs with the same query chunk are adjacent.
    """

    index: int
    queries: Cut
    keys: Cut
    chunks: NDArray[np.int32]
    x: NDArray[np.intp]
    y: NDArray[np.intp]

    def steps(self) -> Iterator[Step]:
        if len(self.queries) == len(self.x) == 1:
            yield Step(self.queries[0], (self.keys[0],))
            return
        # Each run of pairs with the same query chunk is a step.
        ends = np.flatnonzero(self.x != np.append(self.x[1:], -1)) + 1
        keys = np.fromiter(_ranges(self.keys, self.chunks), object)
        queries = keys if self.queries == self.keys else np.fromiter(_ranges(self.queries, self.chunks), object)
        pair_keys = tuple(keys[self.y].tolist())
        step_queries = queries[self.x[ends - 1]].tolist()
        for rows, (first, end) in zip(step_queries, pairwise([0, *ends.tolist()]), strict=True):
            yield Step(rows, pair_keys[first:end])

    def query_ranges(self) -> tuple[Range, ...]:
        return tuple(_ranges(self.queries, self.chunks[np.unique(self.x)]))

    def key_ranges(self) -> tuple[Range, ...]:
        return tuple(_ranges(self.keys, self.chunks[np.unique(self.y)]))


@dataclass(frozen=True)  # no slots: lazy attributes live in the instance's dictionary
class CqsCover(Cover):
    """c tasks over c query chunks and c key chunks, for every c >= 1; each task needs about l/c of the tokens.

    >>> from cqsa_arrays.scoring.masking.intervals import Causal
    >>> cover = CqsCover(Cut(14, 7, 1), Cut(14, 7, 1), Causal())
    >>> [(step.queries.start, [key.start for key in step.keys]) for step in cover.task(0).steps()]
    [(0, [0]), (2, [0]), (6, [0, 2])]
    """

    name = "cqs"

    def __post_init__(self) -> None:
        super().__post_init__()
        if len(self.queries) != len(self.keys):
            expected = f"as many key chunks as query chunks ({len(self.queries)})"
            raise ArgumentError("keys", f"{len(self.keys)} chunks", expected, "Cut both into the same number of parts.")

    @lazy_attribute
    def marks(self) -> NDArray[np.int64]:
        """The difference set: task i holds the chunks i + marks modulo c."""
        return _frozen(difference_set(self.task_count))

    @lazy_attribute
    def owned(self) -> NDArray[np.bool_]:
        """``owned_pairs`` of the marks, the same for every task."""
        return _frozen(owned_pairs(self.marks, self.task_count))

    @lazy_attribute
    def seen(self) -> NDArray[np.int32]:
        """The runs of key chunks that each query chunk sees, (runs, 2, c): first chunk, and the one after the last."""
        rows = self.queries.borders(np.arange(self.task_count))
        start, stop = np.clip(self.mask.runs_of_each(rows), 0, self.keys.tokens).swapaxes(0, 1)
        chunks = np.stack([self.keys.index_of(start), self.keys.index_of(stop - 1) + 1], axis=1)
        return np.where((start < stop)[:, None], chunks, 0).astype(np.int32)

    @lazy_attribute
    def pattern(self) -> tuple[NDArray[np.int32], NDArray[np.intp], NDArray[np.intp]]:
        """The pattern that all tasks share: the marks in use, and the indices x and y of each owned pair among them.

        A pair's residue is its key chunk minus its query chunk, modulo c. If no query chunk sees a key chunk at that
        residue, the pair is hidden in every task, and is left out.
        """
        c = self.task_count
        # Count the query chunks that see each residue, as a running sum of changes. A difference of chunks lies between
        # -c and c and is stored c higher, so the residue r has two entries: r and c + r.
        change = np.zeros(2 * c + 1, np.int32)
        for first, stop in self.seen - np.arange(c, dtype=np.int32) + c:
            np.add.at(change, first, 1)
            np.subtract.at(change, stop, 1)
        np.cumsum(change, out=change)
        is_live_residue = change[:c] + change[c:-1] > 0
        x, y = np.nonzero(self.owned)
        kept = is_live_residue[(self.marks[y] - self.marks[x]) % c]
        x, y = x[kept], y[kept]
        used = np.zeros(len(self.marks), bool)
        used[x] = used[y] = True
        index_among_used = np.cumsum(used) - 1
        return self.marks[used].astype(np.int32), index_among_used[x], index_among_used[y]

    def task(self, index: int) -> QuorumTask:
        self._check_index(index)
        chunks, live = self._live(range(index, index + 1))
        return self._task(index, chunks[0], live[0])

    def tasks(self, among: Sequence[int] | None = None) -> Iterator[QuorumTask]:
        among = range(self.task_count) if among is None else among
        if self.task_count == len(among) == 1:  # building the tables would take longer than a small problem
            is_live = len(self.queries[0]) > 0 and self.mask.live(self.queries[0], self.keys[0])
            pairs = np.zeros(1 if is_live else 0, np.intp)
            yield QuorumTask(0, self.queries, self.keys, np.zeros(len(pairs), np.int32), pairs, pairs)
            return
        _, x, _ = self.pattern
        tasks_at_once = max(1, PAIRS_AT_ONCE // max(1, len(x)))
        for first in range(0, len(among), tasks_at_once):
            batch = among[first : first + tasks_at_once]
            chunks, live = self._live(batch)
            for number in np.flatnonzero(live.any(axis=1)).tolist():
                yield self._task(batch[number], chunks[number], live[number])
            if batch[-1] == self.task_count - 1 and not live[-1].any():  # the last task completes all rows
                yield self._task(batch[-1], chunks[-1], live[-1])

    def _live(self, tasks: Sequence[int]) -> tuple[NDArray[np.int32], NDArray[np.bool_]]:
        """Return the chunks of ``tasks``, (tasks, chunks), and which pairs of the pattern are live, (tasks, pairs)."""
        marks, x, y = self.pattern
        chunks = (np.array(tasks, np.int32)[:, None] + marks) % self.task_count
        start, stop = self.keys.borders(chunks)
        key_chunks = _columns(np.where(start < stop, chunks, -1), y)  # no row sees an empty chunk
        live = np.zeros(key_chunks.shape, bool)
        for first, end in self.seen:
            live |= (_columns(first[chunks], x) <= key_chunks) & (key_chunks < _columns(end[chunks], x))
        return chunks, live

    def _task(self, index: int, chunks: NDArray[np.int32], live: NDArray[np.bool_]) -> QuorumTask:
        _, x, y = self.pattern
        return QuorumTask(index, self.queries, self.keys, chunks, x[live], y[live])

    def finished_by(self, index: int) -> Iterator[Range]:
        """Yield every query chunk for the last task and nothing before: a chunk's pairs are spread over all tasks."""
        self._check_index(index)
        if index < self.task_count - 1:
            return iter(())
        chunks = (self.queries[i] for i in range(self.task_count))
        return (chunk for chunk in chunks if len(chunk))


def _ranges(cut: Cut, chunks: NDArray[np.int32]) -> Iterator[Range]:
    return map(Range, *cut.borders(chunks).tolist())


def _columns(table: NDArray[np.int32], indices: NDArray[np.intp]) -> NDArray[np.int32]:
    """Return ``table[:, indices]``, in a quarter of the time."""
    return table.take(indices, axis=1, mode="clip")


def _frozen(array: NDArray[Any]) -> NDArray[Any]:
    array.setflags(write=False)
    return array
