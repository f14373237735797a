"""Destinations of finished rows: their states are finalized and written to a sink."""

from __future__ import annotations

from itertools import product
from typing import Protocol

import numpy as np

from ..planner import Group, Problem
from ..scoring.ranges import Range
from ..scoring.state_layout import State, part_of_state
from ..storage import Sink
from ..system.workers import Workers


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
        self.sink, self._block_rows, self.accumulator = sink, block_rows, accumulator
        self._problem = problem
        self._workers = Workers(threads, "output")

    def take(self, group: Group, rows: Range, state: State, *, in_place: bool) -> None:
        batches, pieces = enumerate(group.batch.split(1)), Range(0, len(rows)).split(self._block_rows)

        def write(item: tuple[tuple[int, Range], Range]) -> None:
            (b, batch), piece = item
            finished = part_of_state(state, slice(b, b + 1), slice(None), piece.slice)
            tokens = Range(rows.start + piece.start, rows.start + piece.stop)
            for number, output in enumerate(self._problem.result.outputs):
                stays = in_place and not number
                block = self._problem.reduction.finalize(finished, output.name, in_place=stays)
                if not stays:
                    self.sink.write(output.name, batch, group.query_heads, tokens, block)

        self._workers.run(product(batches, pieces), write)

    def close(self) -> None:
        self._workers.close()
