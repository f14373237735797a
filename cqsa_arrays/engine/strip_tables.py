"""Gathers the entries that a strip needs from the caller's tables, so that no sorted copy of these is made."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from ..planner import Problem
from ..planner.protocols import Compiled
from ..scoring.expressions.tree import PADDING, Node, Table
from ..scoring.ranges import Range
from ..scoring.scores.score import Score
from ..skipping.bounds.token_tables import token_tables_of, with_entries
from ..skipping.inputs.file_arrays import Array
from ..system.maps import allocate

# Entries are gathered in pieces of at most this many.
PIECE_ENTRIES = 1 << 12


class _GatheredTable(Table):
    """Up to ``length`` entries of a ``source`` whose tokens are sorted by an ``order``. Only kernels may read it.

    Its entries change with each launch, so it equals only itself.
    """

    def __init__(self, source: Table, order: Array, length: int, dtype: str) -> None:
        self._source = source
        self._order = order
        self._buffer = allocate(PADDING + length + PADDING, dtype)
        self.numbers = self._buffer[PADDING:-PADDING]

    def __eq__(self, other: object) -> bool:
        return other is self

    def __hash__(self) -> int:
        return id(self)

    def padded(self, dtype: str, *, is_reversed: bool = False) -> np.ndarray:
        assert self._buffer.dtype == dtype
        assert not is_reversed
        return self._buffer

    def gather(self, places: Sequence[Range]) -> None:
        """Take the entries at these ``places`` of the order."""
        stop = PADDING
        for span in places:
            for some in span.split(PIECE_ENTRIES):
                self._buffer[stop : stop + len(some)] = self._source.numbers.take(self._order[some.slice])
                stop += len(some)
        self._buffer[stop : stop + PADDING] = self._buffer[stop - 1]  # the last lanes must not see an earlier strip


class StripTables:
    """The tables of the queries and of the keys for one launch of a strip after the other."""

    def __init__(self, problem: Problem) -> None:
        order = problem.order
        strips = problem.strips
        assert order is not None
        assert strips is not None
        orders = {"query": order.queries, "key": order.keys}
        lengths = {"query": strips.max_rows, "key": strips.max_keys}
        dtype = "float64" if Compiled.of(problem.reduction).uses_numba else problem.compute_dtype
        self._tables = {  # all heads share one order
            axis: _GatheredTable(table, orders[axis][0, 0], lengths[axis], dtype)
            for axis, table in token_tables_of(problem.definition.score.node).items()
        }

    def score_of(self, score: Score, rows: Range, keys: Range, key_places: Sequence[Range]) -> Score:
        """Return the ``score`` of some sorted ``rows``, and of the ``keys`` of a strip that lie at ``key_places``.

        It is valid until the next call.
        """
        if not self._tables:
            return score
        entries: dict[str, Node] = {}
        for axis, table in self._tables.items():
            tokens, places = (rows, [rows]) if axis == "query" else (keys, key_places)
            table.gather(places)
            entries[axis] = "table", ("subtract", axis, float(tokens.start)), table
        return with_entries(score, entries)
