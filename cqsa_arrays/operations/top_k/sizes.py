"""The scratch of the CPU kernel. It is the same for all processors, as plans are."""

from __future__ import annotations

from ...kernels.cpu.tiles import ALIGNMENT, BLOCK_KEYS, PART_KEYS
from ...planner import Problem
from ...planner.sizes import Residency

# Multiples of the rows of a panel and of a vector on every processor.
PANEL_ROWS = 48
VECTOR_ROWS = 16
# Limits of a work item: its queries stay in the second-level cache, and its candidates in the third.
MAX_ITEM_ROWS = 8 * PANEL_ROWS
MAX_QUERY_BYTES = 256 << 10
MAX_CANDIDATE_BYTES = 2 << 20
# Wide queries stay in the third-level cache instead: few of them would not repay reading the keys.
WIDE_DIM = 1024
WIDE_ITEM_ROWS = 4 * PANEL_ROWS
MAX_WIDE_QUERY_BYTES = 4 << 20
# The bytes of a row in its panel, besides the query; see ``candidates.PanelRows``.
ROW_BYTES = 5 * 8


class ScratchSizes:
    """One thread's memory: a block of scores, panels for ``rows`` rows, and ``capacity`` candidates for each."""

    def __init__(self, itemsize: int, dim: int, keys: int, count: int, rows: int) -> None:
        self.rows = rows
        self.entry_bits = 64 if itemsize == 4 and keys < 1 << 31 else 128
        self.capacity = min(2 * count, keys) + PART_KEYS + 1
        self.query_bytes = dim * itemsize
        self.list_bytes = (self.capacity + 1) * self.entry_bits // 8  # the candidates of a row, and its floor
        self._scores_bytes = PANEL_ROWS * BLOCK_KEYS * itemsize

    @property
    def size_bytes(self) -> int:
        panels_bytes = (self.rows + -self.rows % PANEL_ROWS) * (self.query_bytes + ROW_BYTES)
        centre_bytes = self.query_bytes
        size_bytes = self._scores_bytes + panels_bytes + self.rows * self.list_bytes + centre_bytes
        return size_bytes + -size_bytes % ALIGNMENT


class SearchScratch(ScratchSizes):
    """The sizes for the plan of a ``problem``."""

    def __init__(self, problem: Problem, sizes: Residency, count: int) -> None:
        super().__init__(problem.compute_itemsize, problem.head_dim, problem.key_tokens, count, rows=0)
        self.rows = _item_rows(problem, sizes, self.query_bytes, self.list_bytes)


def folded_heads(problem: Problem) -> int:
    """Return how many query heads share a work item. Heads whose queries are sorted each have their own order."""
    return problem.folded_heads if problem.order is None else 1


def _item_rows(problem: Problem, sizes: Residency, query_bytes: int, list_bytes: int) -> int:
    """Return the most rows that a work item may have: whole panels, or else whole vectors."""
    rows = MAX_QUERY_BYTES // query_bytes
    if sizes.lean_scratch:
        rows = min(rows, PANEL_ROWS)
    elif problem.head_dim > WIDE_DIM:
        rows = max(PANEL_ROWS, min(WIDE_ITEM_ROWS, MAX_WIDE_QUERY_BYTES // query_bytes))
    rows = min(rows, MAX_ITEM_ROWS, MAX_CANDIDATE_BYTES // list_bytes)
    rows -= rows % (PANEL_ROWS if rows > PANEL_ROWS else VECTOR_ROWS)
    head_rows = min(sizes.query_chunk, max(VECTOR_ROWS, rows))
    if sizes.lean_scratch:
        return head_rows
    return max(head_rows, min(sizes.query_chunk * folded_heads(problem), PANEL_ROWS, rows))
