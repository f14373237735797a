"""Runs the kernel of ``symmetric_ir``, in which one weight serves both directions. This module emits no code."""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

import numpy as np

from ...scoring.attention import Attention
from ...scoring.block_statistics import BlockStatistics
from ...scoring.ranges import Range
from ...scoring.scores.score import Distance, Score
from ...system.arithmetic import ceil_div
from ..base import KeyBlock, RowsDone
from .addresses import state_fields
from .code import address_of
from .codegen.symmetric_ir import SymmetricCall, sum_tiles, write_rows
from .descriptor import Descriptor
from .driver import EXP_FLOPS
from .reader import NO_STREAM
from .thread_pool import load_queue, run_items
from .tiles import SYMMETRIC_TILE_TOKENS

# Each work item trails the previous one by two tiles, so a thread needs this many tiles to gain from mirroring.
MIN_TILES_PER_THREAD = 3
# The rows of a work item of ``write_rows``.
WRITTEN_ROWS = 1 << 12


def load(dtype: str, score: Score, value_dim: int) -> tuple[int, int]:
    """Compile or load ``sum_tiles`` and ``write_rows``, and return their addresses. Raises MemoryError."""
    load_queue()
    roots = cast("Distance", score).kind == "laplacian"
    return address_of(sum_tiles, dtype, roots, value_dim > 0), address_of(write_rows, dtype)


class SymmetricKernel:
    """Computes the parts of a task that has both (a, b) and (b, a) for each pair of its chunks.

    It uses one thread for each array of ``scratch``. ``tiles.symmetric_sizes`` gives the sizes of these and of
    ``totals``.

    "Mirroring" adds a weight to the totals of both its row and its key. What earlier rows of a task add to later rows
    stays in the totals. As with any kernel, a state receives only whole steps of its row, so a job can be saved between
    parts. A run that resumes from there lacks the totals, and does not mirror until the next task.
    """

    def __init__(self, scratch: Sequence[np.ndarray], totals: np.ndarray, tokens: int) -> None:
        self._scratch = list(scratch)
        self._totals = totals
        self._tokens = tokens
        self._addresses = np.array([array.ctypes.data for array in self._scratch])
        self._next_tile = 0
        self._begin_task(mirrors=False)

    def _begin_task(self, *, mirrors: bool) -> None:
        self._mirrors = mirrors
        # Both identify a chunk by its first token.
        self._offsets: dict[int, int] = {}  # where each chunk lies in the totals
        self._complete: set[int] = set()  # the chunks whose pairs are all in the totals
        self._totals.fill(0)

    def _placed(self, chunk: KeyBlock) -> tuple[int, np.ndarray, np.ndarray]:
        """Return ``chunk`` as a key block that starts at its offset in the totals. New chunks are appended."""
        offset = self._offsets.setdefault(chunk.start, len(self._offsets) * self._totals.shape[2])
        return offset, chunk.keys, chunk.values

    def accumulate(
        self, rows: Range, blocks: Sequence[KeyBlock], state: BlockStatistics, attention: Attention, done: RowsDone
    ) -> None:
        """Update the ``state`` of ``rows``. Rows must come in order, and ``blocks`` in the order of their steps.

        In the first step of a task, the rows' own chunk is the first block. In other steps it is the last block, and
        the rows do not attend to it.

        First ``sum_tiles`` completes the totals of the rows, then ``write_rows`` merges these into the state.
        """
        is_first_step = blocks[0].start <= rows.start < blocks[0].tokens.stop
        if is_first_step:
            row_chunk = blocks[0]
            seen = blocks
        else:
            row_chunk = blocks[-1]
            seen = blocks[:-1]
        offset = rows.start - row_chunk.start
        threads = len(self._scratch)
        batches, heads_per_batch, tokens, head_dim = row_chunk.keys.shape
        value_dim = row_chunk.values.shape[3]
        heads = batches * heads_per_batch
        tiles = ceil_div(tokens, SYMMETRIC_TILE_TOKENS)
        if offset == 0 and is_first_step:
            self._begin_task(mirrors=heads * tiles * len(seen) >= MIN_TILES_PER_THREAD * threads)
        # The first chunk only supplies the points of the rows, so their own chunk may appear again among the keys.
        # A complete chunk has already mirrored its pairs into the totals of these rows.
        chunks = [self._placed(chunk) for chunk in (row_chunk, *seen) if chunk.start not in self._complete]

        # The tiles that cover the rows and were not computed for an earlier part.
        first_tile = max(self._next_tile, offset // SYMMETRIC_TILE_TOKENS) if offset else 0
        stop_tile = ceil_div(offset + len(rows), SYMMETRIC_TILE_TOKENS)
        tile_count = max(0, stop_tile - first_tile)
        # Threads that would be idle compute further tiles.
        threads_per_head = ceil_div(threads, heads)
        tile_count = min(tile_count + -tile_count % threads_per_head, tiles - first_tile)
        items = tile_count * heads
        passed = np.zeros(items, np.int64)  # the progress of each item, for which the next tile waits

        row_chunk_offset, _, _ = chunks[0]
        # This kernel computes its own scores, so ``by_rows`` saves compiling the score code.
        inputs = Descriptor(row_chunk.part(rows).keys, row_chunk_offset + offset, chunks, attention, by_rows=True)
        # Weights are scaled by ``unit``, so that the longest sum of values in the element type cannot overflow.
        # The totals are float64, so float32 sums only one tile, and float64 all tokens.
        terms = self._tokens if row_chunk.keys.itemsize == 8 else SYMMETRIC_TILE_TOKENS
        unit = 0.5 ** terms.bit_length() if value_dim else 1
        # The first three fields are ``item_rows``, ``max_panels`` and ``segment_keys``.
        call = SymmetricCall.layout.pack(
            WRITTEN_ROWS, 0, tokens, *inputs.fields, *NO_STREAM, *state_fields(state.acc, state.m, state.l), 0.0,
            self._totals.ctypes.data, self._totals.strides[0], first_tile, items, self._mirrors, unit,
            passed.ctypes.data,
        )  # fmt: skip
        reported = rows.start

        def report(stop: int) -> None:
            """Report the rows before ``stop`` that have not been reported, for all heads."""
            nonlocal reported
            if stop > reported:
                done(Range(reported, stop), heads)
                reported = stop

        def progress(finished: np.ndarray) -> None:
            next_tile = first_tile + int(finished.sum()) // heads
            report(min(rows.stop, row_chunk.start + next_tile * SYMMETRIC_TILE_TOKENS))

        summing, writing = load(inputs.dtype, attention.score, value_dim)
        # The rows do not attend to the first of the ``chunks``, which only supplies their points.
        pairs = items * SYMMETRIC_TILE_TOKENS * (inputs.key_tokens - tokens)
        if pairs:
            flops = pairs * (2 * (head_dim + value_dim) + EXP_FLOPS)
            run_items(summing, call, items, threads, flops, 0, self._addresses, in_parts=False, report=progress)
        writing_items = heads * ceil_div(len(rows), WRITTEN_ROWS)
        run_items(writing, call, writing_items, threads, state.acc.size, 0, self._addresses)
        self._next_tile = first_tile + tile_count
        if self._mirrors and rows.stop == row_chunk.tokens.stop:
            self._complete.add(row_chunk.start)
        report(rows.stop)

    def close(self) -> None:
        """Release the memory."""
        self._scratch = []
        self._totals = np.empty(0)
