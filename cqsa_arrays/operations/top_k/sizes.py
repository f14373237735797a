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


class SearchScratch:
    """One thread's memory: a block of scores, panels for ``rows`` rows, and ``capacity`` candidates for each."""

    def __init__(self, problem: Problem, sizes: Residency, count: int) -> None:
        itemsize = problem.compute_itemsize
        query_bytes = problem.head_dim * itemsize
        self.entry_bits = 64 if itemsize == 4 and problem.key_tokens < 1 << 31 else 128
        self.capacity = min(2 * count, problem.key_tokens) + PART_KEYS + 1
        list_bytes = (self.capacity + 1) * self.entry_bits // 8  # the candidates of a row, and its floor
        self.rows = _item_rows(problem, sizes, query_bytes, list_bytes)
        scores_bytes = PANEL_ROWS * BLOCK_KEYS * itemsize
        panels_bytes = (self.rows + -self.rows % PANEL_ROWS) * (query_bytes + ROW_BYTES)
        centre_bytes = query_bytes
        size_bytes = scores_bytes + panels_bytes + self.rows * list_bytes + centre_bytes
        self.size_bytes = size_bytes + -size_bytes % ALIGNMENT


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
