"""Destinations of finished rows: their states are finalized and written to a sink."""

from __future__ import annotations

from concurrent.futures import Future
from contextvars import Context
from itertools import product
from typing import Protocol

import numpy as np

from ..planner import Group, Problem
from ..scoring.ranges import Range
from ..scoring.state_layout import State, part_of_state
from ..storage import Sink
from ..system.workers import Pool, Workers

# So many rows of 4 bytes, or a multiple, fill whole pages of a file. A job journals the bytes of other pages.
PAGE_ROWS = 1024


class Results(Protocol):
    """Receives every row of every head exactly once, after the row has seen its last key.

    ``accumulator`` is the output buffer, (B, H, Nq, Dv), if unfinished states may keep their first field there.
    It is None if the output cannot hold them.
    """

    accumulator: np.ndarray | None

    def take(self, group: Group, rows: Range, state: State, *, in_place: bool) -> None:
        """Store the finished ``state``, (batch, heads, rows). ``in_place``: its first field is in ``accumulator``."""

    def close(self) -> None:
        """Stop the threads."""


class OutputResults:
    """Writes the outputs of ``problem`` with ``threads`` threads, at most ``block_rows`` rows at a time."""

    def __init__(
        self, problem: Problem, sink: Sink, block_rows: int, threads: int, accumulator: np.ndarray | None
    ) -> None:
        if block_rows > PAGE_ROWS:
            block_rows -= block_rows % PAGE_ROWS
        self.sink, self._block_rows, self.accumulator = sink, block_rows, accumulator
        self._problem = problem
        self._workers = Workers(threads, "output")

    def take(self, group: Group, rows: Range, state: State, *, in_place: bool) -> None:
        batches, pieces = enumerate(group.batch.split(1)), rows.split_at_multiples(self._block_rows)

        def write(item: tuple[tuple[int, Range], Range]) -> None:
            (b, batch), tokens = item
            finished = part_of_state(state, slice(b, b + 1), slice(None), tokens.within(rows))
            for number, output in enumerate(self._problem.result.outputs):
                stays = in_place and not number
                block = self._problem.reduction.finalize(finished, output.name, in_place=stays)
                if not stays:
                    self.sink.write(output.name, batch, group.query_heads, tokens, block)

        if len(group.batch) * self._problem.query_tokens > self._block_rows:
            self._workers.run(product(batches, pieces), write)
            return
        for item in product(batches, pieces):  # sooner done than a thread has started
            Context().run(write, item)  # as in a thread, without the caller's np.errstate

    def close(self) -> None:
        self._workers.close()


class WriteBehind:
    """Passes each state to ``results`` in the background. The caller may reuse its memory after the next ``take``."""

    def __init__(self, results: Results) -> None:
        self._results, self.accumulator = results, results.accumulator
        self._pool = Pool(1, "behind")
        self._pending: Future[None] | None = None

    def take(self, group: Group, rows: Range, state: State, *, in_place: bool) -> None:
        self.wait()
        self._pending = self._pool.submit(lambda: self._results.take(group, rows, state, in_place=in_place))

    def wait(self) -> None:
        """Return when all rows are written, or raise the error of a write."""
        if self._pending is not None:
            self._pending.result()

    def close(self) -> None:
        self._pool.close()
