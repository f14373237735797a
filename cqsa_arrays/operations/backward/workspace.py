"""The sizes of work items and scratch on the CPU. They decide bits, so they do not depend on the number of threads."""

from __future__ import annotations

from typing import Any

from ...kernels.cpu.tiles import ALIGNMENT, BLOCK_KEYS
from ...kernels.selection import HOST_TILE_ROWS, temporary_bytes
from ...planner import Problem
from ...planner.buffers import entries_of_tile
from ...planner.groups import ROWS
from ...planner.sizes import MEMORY, Buffer, Residency
from ...scoring.masking.condition import is_computed

# The queries of a work item. Each divides the next, and all are whole panels for every instruction set.
ITEM_ROWS = (48, 96, 192, 384)
# Work items are as large as these limits allow. A step should have at least this many items,
MIN_ITEMS = 16
# the vectors of an item should stay in the cache,
MAX_ITEM_BYTES = 400 << 10
# and an item should end soon after Ctrl-C.
MAX_ITEM_PAIRS = 1 << 27
# Register tiles reach fewer than 16 keys beyond the end of a block.
PADDED_KEYS = BLOCK_KEYS + 16


class GradientScratch:
    """Offsets in the scratch of a thread, for integers or for values of compiled code.

    ``*_rows`` arrays and those of keys have a row for each token, padded with zeros. The others are panel arrays, whose
    lanes are ``rows`` queries.
    """

    def __init__(self, rows: int, itemsize: int, head_dim: Any, value_dim: Any) -> None:
        lane_bytes = rows * itemsize  # one number for each query of a panel
        padded_dim = (head_dim + 7) & -8  # a register tile of dq may reach beyond the last coordinate
        self.q_stride = _row_stride(head_dim * itemsize)
        self.v_stride = _row_stride(value_dim * itemsize)

        # Offsets within a panel, which begins with q. Each array ends where the next begins.
        q_bytes = head_dim * lane_bytes
        grad_bytes = value_dim * lane_bytes
        dq_bytes = padded_dim * lane_bytes
        totals_bytes = head_dim * (rows * 8)  # dq in float64
        q_rows_bytes = self.q_stride * rows
        grad_rows_bytes = self.v_stride * rows
        self.numbers = q_bytes
        self.grad = self.numbers + 3 * lane_bytes  # the numbers are m, 1 / l and delta
        self.dq = self.grad + grad_bytes
        self.totals = self.dq + dq_bytes
        self.q_rows = self.totals + totals_bytes
        self.grad_rows = self.q_rows + q_rows_bytes
        self.panel_bytes = self.grad_rows + grad_rows_bytes

        # Offsets of the arrays for a block of keys, which begin with the scores. The panels come last.
        self.dscores = lane_bytes * PADDED_KEYS
        self.slopes = self.dscores + lane_bytes * PADDED_KEYS
        self.keys = self.slopes + lane_bytes * PADDED_KEYS
        self.dk = self.keys + self.q_stride * PADDED_KEYS
        self.dv = self.dk + self.q_stride * PADDED_KEYS
        self.panels = self.dv + self.v_stride * PADDED_KEYS


def _row_stride(row_bytes: Any) -> Any:
    """Round up to an odd number of cache lines, which spreads a column over all sets of the cache."""
    return ((row_bytes + (ALIGNMENT - 1)) & -ALIGNMENT) | ALIGNMENT


def item_rows(problem: Problem, sizes: Residency) -> int:
    """Return the number of queries of a work item."""
    if problem.axes["q"] == ROWS:
        heads = sizes.query_heads
        queries, keys = sizes.query_chunk, sizes.key_chunk
    else:  # the plan calls its rows queries, but they are keys
        heads = sizes.key_heads
        queries, keys = sizes.key_chunk, sizes.query_chunk
    if is_computed(problem.definition.mask):
        queries = min(queries, HOST_TILE_ROWS)
    row_bytes = (problem.head_dim + problem.value_dim) * problem.compute_itemsize
    limit = min(queries, heads * queries // MIN_ITEMS, MAX_ITEM_BYTES // row_bytes, MAX_ITEM_PAIRS // keys)
    return max((rows for rows in ITEM_ROWS if rows <= limit), default=ITEM_ROWS[0])


def slice_keys(problem: Problem, sizes: Residency) -> int:
    """Return how many keys are summed at a time, in float64, if keys own the rows. Single sums take little memory."""
    min_blocks = 2 if "v" in problem.named or is_computed(problem.definition.mask) else 16
    blocks = min(max(min_blocks, sizes.query_chunk // (2 * BLOCK_KEYS)), 32)
    return min(sizes.query_chunk, blocks * BLOCK_KEYS)


def host_workspace(problem: Problem, sizes: Residency) -> tuple[Buffer, ...]:
    """Return the buffers of the kernel, for any instruction set."""
    # ``ITEM_ROWS[0]`` rows are whole panels for each of them. An offset is also the size of all arrays before it.
    layout = GradientScratch(ITEM_ROWS[0], problem.compute_itemsize, problem.head_dim, problem.value_dim)
    if problem.value_dim:
        shared_bytes = layout.panels
        panel_bytes = layout.panel_bytes
    else:  # column sums need only two blocks of scores, and the queries with their numbers
        shared_bytes = layout.slopes
        panel_bytes = layout.grad
    size_bytes = shared_bytes + item_rows(problem, sizes) // ITEM_ROWS[0] * panel_bytes
    scratch = Buffer("scratch", "kernel scratch", MEMORY, (sizes.threads, size_bytes), "uint8")
    if problem.axes["q"] == ROWS:
        return (scratch,)
    # Keys own the rows, so the plan calls them queries and the reverse. A slice of them is summed at a time.
    keys = slice_keys(problem, sizes)
    tile_bytes = min(sizes.key_chunk, HOST_TILE_ROWS) * keys if is_computed(problem.definition.mask) else 0
    tile_bytes *= entries_of_tile(problem, sizes)
    mask_bytes = tile_bytes + temporary_bytes(tile_bytes) if tile_bytes else 0
    return (
        scratch,
        Buffer("totals", "sums in float64", MEMORY, (1, sizes.query_heads, keys, problem.state.row_elements), "f8"),
        Buffer("tiles", "mask tiles", MEMORY, (1, mask_bytes), "uint8"),
    )
