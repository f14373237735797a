"""The sizes of work items and scratch on the CPU. They decide bits, so they do not depend on the number of threads."""

from __future__ import annotations

from itertools import accumulate
from typing import Any

from ...kernels.cpu.tiles import ALIGNMENT, BLOCK_KEYS
from ...kernels.selection import HOST_TILE_ROWS, temporary_bytes
from ...planner import Problem
from ...planner.groups import ROWS
from ...planner.sizes import MEMORY, Buffer, Residency
from ...scoring.masking.condition import is_computed

# The queries of a work item. Each divides the next, and all are whole panels for every instruction set.
ITEM_ROWS = (48, 96, 192, 384)
# Items are as large as they can be if a step has this many, their vectors stay in the cache, and Ctrl-C ends one soon.
MIN_ITEMS, MAX_ITEM_BYTES, MAX_ITEM_PAIRS = 16, 400 << 10, 1 << 27
# Register tiles run over the keys of a block by less than 16.
PADDED_KEYS = BLOCK_KEYS + 16


class Scratch:
    """Offsets in the scratch of a thread, for integers or for values of compiled code.

    The first are those within a panel of ``rows`` queries, which begins with q. Arrays named ``*_rows`` and those of
    keys have a row for each token, padded with zeros. The others are panel arrays.
    """

    def __init__(self, rows: int, itemsize: int, head_dim: Any, value_dim: Any) -> None:
        row, columns = rows * itemsize, (head_dim + 7) & -8
        # An odd number of cache lines spreads a column over all sets of the cache.
        self.q_stride, self.v_stride = (
            (dim * itemsize + (ALIGNMENT - 1)) & -ALIGNMENT | ALIGNMENT for dim in (head_dim, value_dim)
        )
        self.numbers, self.grad, self.dq, self.totals, self.q_rows, self.grad_rows, self.panel_bytes = accumulate(
            (head_dim * row, 3 * row, value_dim * row, columns * row, head_dim * (rows * 8),
             self.q_stride * rows, self.v_stride * rows)
        )  # fmt: skip
        self.dscores, self.slopes, self.keys, self.dk, self.dv, self.panels = accumulate(
            size * PADDED_KEYS for size in (row, row, row, self.q_stride, self.q_stride, self.v_stride)
        )


def item_rows(problem: Problem, sizes: Residency) -> int:
    """Return the number of queries of a work item."""
    sides = (sizes.query_heads, sizes.query_chunk), (sizes.key_heads, sizes.key_chunk)
    (heads, queries), (_, keys) = sides if problem.axes["q"] == ROWS else sides[::-1]
    queries = min(queries, HOST_TILE_ROWS) if is_computed(problem.definition.mask) else queries
    row_bytes = (problem.head_dim + problem.value_dim) * problem.compute_itemsize
    limit = min(queries, heads * queries // MIN_ITEMS, MAX_ITEM_BYTES // row_bytes, MAX_ITEM_PAIRS // keys)
    return max((rows for rows in ITEM_ROWS if rows <= limit), default=ITEM_ROWS[0])


def slice_keys(problem: Problem, sizes: Residency) -> int:
    """Return how many keys are summed at a time, in float64, if keys own the rows. Single sums take little memory."""
    least = 2 if "v" in problem.named or is_computed(problem.definition.mask) else 16
    return min(sizes.query_chunk, min(max(least, sizes.query_chunk // (2 * BLOCK_KEYS)), 32) * BLOCK_KEYS)


def host_workspace(problem: Problem, sizes: Residency) -> tuple[Buffer, ...]:
    """Return the buffers of the kernel, for any instruction set."""
    layout = Scratch(ITEM_ROWS[0], problem.compute_itemsize, problem.head_dim, problem.value_dim)
    shared_bytes, panel_bytes = layout.panels, layout.panel_bytes
    if not problem.value_dim:  # column sums keep two blocks of scores, and the queries with their numbers
        shared_bytes, panel_bytes = layout.slopes, layout.grad
    size_bytes = shared_bytes + item_rows(problem, sizes) // ITEM_ROWS[0] * panel_bytes
    scratch = Buffer("scratch", "kernel scratch", MEMORY, (sizes.threads, size_bytes), "uint8")
    if problem.axes["q"] == ROWS:
        return (scratch,)
    keys = slice_keys(problem, sizes)
    tile_bytes = min(sizes.key_chunk, HOST_TILE_ROWS) * keys * is_computed(problem.definition.mask)
    return (
        scratch,
        Buffer("totals", "sums in float64", MEMORY, (1, sizes.query_heads, keys, problem.state.row_elements), "f8"),
        Buffer("tiles", "mask tiles", MEMORY, (1, tile_bytes and tile_bytes + temporary_bytes(tile_bytes)), "uint8"),
    )
