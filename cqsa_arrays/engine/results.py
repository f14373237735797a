"""Destinations of finished rows: their states are finalized and written to a sink."""

from __future__ import annotations

from contextvars import Context
from itertools import product
from typing import Self

import numpy as np

from ..planner import Group, Plan, Problem
from ..planner.memory_table import finishes_in_place, output_block_entries, output_block_rows
from ..scoring.block_statistics import BlockStatistics
from ..scoring.ranges import Range
from ..scoring.state_layout import State, part_of_state
from ..storage import Sink
from ..storage.base.rows import paged_pieces
from ..system.workers import Workers
from .empty_rows import EmptyRowCount


def heads_per_piece(problem: Problem, heads: Range, rows: Range, max_rows: int, *, is_durable: bool) -> int | None:
    """Return how many heads with all ``rows`` fit in a piece that has room for ``max_rows`` of all ``heads``.

    Return None if pieces should have all heads instead. A piece is cut so that it has few runs in a file.
    """
    if len(rows) <= max_rows:
        return None
    # A durable job would put all bytes into its journal if it wrote only some heads of a token.
    if problem.token_major and (is_durable or len(heads) <= len(rows)):
        return None
    return len(heads) * max_rows // len(rows) or None


class OutputResults:
    """Receives every row of every head exactly once, after the row has seen its last key, and writes its outputs.

    Each of ``threads`` threads writes at most ``block_rows`` rows for each head of a group, of ``block_entries`` batch
    entries, at a time. If it ``overwrites`` states, they cannot be used afterwards. ``accumulator`` is the output
    buffer, (B, H, Nq, Dv), if unfinished states may keep their first field there. If there are ``empty_rows``, the
    states are those of attention, and are counted.
    """

    def __init__(
        self, problem: Problem, sink: Sink, block_rows: int, threads: int, accumulator: np.ndarray | None,
        overwrites: bool = False, block_entries: int = 1, is_durable: bool = False,
        empty_rows: EmptyRowCount | None = None,
    ) -> None:  # fmt: skip
        self.sink = sink
        self.accumulator = accumulator
        self.empty_rows = empty_rows
        self._problem = problem
        self._block_rows = block_rows
        self._block_entries = block_entries
        self._overwrites = overwrites
        self._is_durable = is_durable
        self._workers = Workers(threads, "output")

    @classmethod
    def of_plan(
        cls, plan: Plan, sink: Sink, accumulator: np.ndarray | None = None, empty_rows: EmptyRowCount | None = None
    ) -> Self:
        """Return results that take the memory which ``plan`` counts for them."""
        problem = plan.problem
        sizes = plan.chosen.residency
        return cls(
            problem,
            sink,
            output_block_rows(problem, sizes),
            sizes.threads,
            accumulator,
            overwrites=finishes_in_place(problem, sizes),
            block_entries=output_block_entries(problem, sizes),
            is_durable=plan.durability is not None,
            empty_rows=empty_rows,
        )

    def take(self, group: Group, rows: Range, state: State, *, in_place: bool) -> None:
        """Write the finished ``state``, (batch, heads, rows). ``in_place``: its first field is in ``accumulator``."""

        def write(item: tuple[Range, Range, Range]) -> None:
            batch, heads, tokens = item
            index = batch.within(group.batch), heads.within(group.query_heads), tokens.within(rows)
            finished = part_of_state(state, *index)
            if self.empty_rows is not None:
                self.empty_rows.add(BlockStatistics(**finished).saw_no_key, tokens)
            for number, output in enumerate(self._problem.result.outputs):
                # Only the first output can replace the first field of the state.
                is_in_result = number == 0 and in_place
                replaces_field = number == 0 and (in_place or self._overwrites)
                block = self._problem.reduction.finalize(finished, output.name, in_place=replaces_field)
                if not is_in_result:
                    self.sink.write(output.name, batch, heads, tokens, block)

        entries = group.batch.split(self._block_entries)
        max_heads = heads_per_piece(
            self._problem, group.query_heads, rows, self._block_rows, is_durable=self._is_durable
        )
        if max_heads is None:
            items = product(entries, [group.query_heads], paged_pieces(rows, self._block_rows))
        else:
            items = product(entries, group.query_heads.split(max_heads), [rows])
        if len(group.batch) * len(rows) > self._block_rows:
            self._workers.run(items, write)
            return
        for item in items:  # writing so few rows takes less time than starting a thread
            Context().run(write, item)  # as in a thread, without the caller's np.errstate

    def close(self) -> None:
        self._workers.close()
