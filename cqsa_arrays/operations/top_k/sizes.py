"""The scratch of the CPU kernel. It is the same for all processors, as plans are."""

from __future__ import annotations

from ...kernels.cpu.tiles import ALIGNMENT, BLOCK_KEYS, PART_KEYS
from ...planner import Problem
from ...planner.sizes import Residency

# Multiples of the rows of a panel and of a vector on every processor.
PANEL_ROWS, VECTOR_ROWS = 48, 16
# Limits of a work item: its queries stay in the second-level cache, and its candidates in the third.
MAX_ITEM_ROWS, MAX_QUERY_BYTES, MAX_CANDIDATE_BYTES = 8 * PANEL_ROWS, 256 << 10, 2 << 20
# Wide queries stay in the third-level cache instead: few of them would not repay reading the keys.
WIDE_DIM, WIDE_ITEM_ROWS, MAX_WIDE_QUERY_BYTES = 1024, 4 * PANEL_ROWS, 4 << 20
# What a row has in its panel besides the query; see ``candidates.Rows``.
ROW_BYTES = 5 * 8


class Scratch:
    """One thread's memory: a block of scores, panels for ``rows`` rows, and ``capacity`` candidates for each."""

    def __init__(self, problem: Problem, sizes: Residency, count: int) -> None:
        itemsize, query_bytes = problem.compute_itemsize, problem.head_dim * problem.compute_itemsize
        self.entry_bits = 64 if itemsize == 4 and problem.key_tokens < 1 << 31 else 128
        self.capacity = min(2 * count, problem.key_tokens) + PART_KEYS + 1
        row_bytes = (self.capacity + 1) * self.entry_bits // 8
        rows = MAX_QUERY_BYTES // query_bytes
        if problem.head_dim > WIDE_DIM and not sizes.lean_scratch:
            rows = max(PANEL_ROWS, min(WIDE_ITEM_ROWS, MAX_WIDE_QUERY_BYTES // query_bytes))
        rows = min(rows, MAX_ITEM_ROWS, MAX_CANDIDATE_BYTES // row_bytes)
        rows = min(rows, PANEL_ROWS) if sizes.lean_scratch else rows
        rows -= rows % (PANEL_ROWS if rows > PANEL_ROWS else VECTOR_ROWS)
        rows = min(sizes.query_chunk, max(VECTOR_ROWS, rows))
        size = PANEL_ROWS * BLOCK_KEYS * itemsize + (rows + -rows % PANEL_ROWS) * (query_bytes + ROW_BYTES)
        size += rows * row_bytes + query_bytes
        self.rows, self.size_bytes = rows, size + -size % ALIGNMENT
