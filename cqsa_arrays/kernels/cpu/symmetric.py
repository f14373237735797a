"""Runs ``symmetric_ir`` for the parts of a step that has all points as its rows and as its keys."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import cast

import numpy as np

from ...scoring.attention import Attention
from ...scoring.block_statistics import BlockStatistics
from ...scoring.ranges import Range
from ...scoring.scores.score import Distance, Score
from .addresses import state_fields
from .code import address_of
from .descriptor import DTYPE_NAMES, Descriptor
from .driver import EXP_FLOPS
from .stream import NO_STREAM
from .symmetric_ir import SymmetricCall, sum_tiles, write_rows
from .thread_pool import load_queue, run_items
from .tiles import SYMMETRIC_TILE_TOKENS

# Each item follows the one before by two tiles, so a thread needs this many of them to gain from mirroring.
MIN_TILES_PER_THREAD = 3
WRITTEN_ROWS = 1 << 12


def load(dtype: str, score: Score, value_dim: int) -> tuple[int, int]:
    """Compile or load ``sum_tiles`` and ``write_rows``, and return their addresses. Raises MemoryError."""
    load_queue()
    roots = cast("Distance", score).kind == "laplacian"
    return address_of(sum_tiles, dtype, roots, value_dim > 0), address_of(write_rows, dtype)


class SymmetricKernel:
    """Has a thread for each array of ``scratch``; see ``tiles.symmetric_sizes`` for these and ``totals``.

    What earlier rows have added to later ones stays in the totals. States get only finished rows, as from any kernel,
    so a job can be saved between parts. Whoever goes on from there lacks the totals, and does not mirror.
    """

    def __init__(self, scratch: Sequence[np.ndarray], totals: np.ndarray) -> None:
        self._scratch, self._totals = list(scratch), totals
        self._addresses = np.array([array.ctypes.data for array in self._scratch])
        self._next_row, self._next_tile, self._mirrors = 0, 0, False

    def accumulate(
        self, rows: Range, points: np.ndarray, values: np.ndarray, state: BlockStatistics, attention: Attention,
        done: Callable[[Range], None],
    ) -> None:  # fmt: skip
        """Set the empty ``state`` of ``rows``. Those of a group of heads must come in order."""
        (batches, heads, tokens, head_dim), threads = points.shape, len(self._scratch)
        heads, tiles = batches * heads, -(-tokens // SYMMETRIC_TILE_TOKENS)
        if rows.start == 0 or rows.start != self._next_row:
            self._mirrors = rows.start == 0 and heads * tiles >= MIN_TILES_PER_THREAD * threads
            self._next_tile = rows.start // SYMMETRIC_TILE_TOKENS
        first, unit = self._next_tile, -(-threads // heads)
        count = max(0, -(-rows.stop // SYMMETRIC_TILE_TOKENS) - first)
        count = min(count + -count % unit, tiles - first)  # further tiles for threads that would be idle
        passed, reported = np.zeros(count * heads, np.int64), rows.start
        inputs = Descriptor(points[:, :, rows.slice], rows.start, [(0, points, values)], attention, by_rows=True)
        call = SymmetricCall.layout.pack(
            WRITTEN_ROWS, 0, tokens, *inputs.fields, *state_fields(state.acc, state.m, state.l), *NO_STREAM,
            self._totals.ctypes.data, self._totals.strides[-2], first, len(passed), self._mirrors, passed.ctypes.data,
        )  # fmt: skip

        def report(stop: int) -> None:
            nonlocal reported
            for _ in range(heads if stop > reported else 0):
                done(Range(reported, stop))
            reported = max(reported, stop)

        def progress(finished: np.ndarray) -> None:
            report(min(rows.stop, (first + int(finished.sum()) // heads) * SYMMETRIC_TILE_TOKENS))

        summing, writing = load(DTYPE_NAMES[points.dtype], attention.score, values.shape[3])
        if count:
            flops = len(passed) * SYMMETRIC_TILE_TOKENS * tokens * (2 * (head_dim + values.shape[3]) + EXP_FLOPS)
            run_items(summing, call, len(passed), threads, flops, 0, self._addresses, in_parts=False, report=progress)
        run_items(writing, call, heads * -(-len(rows) // WRITTEN_ROWS), threads, state.acc.size, 0, self._addresses)
        self._next_row, self._next_tile = rows.stop, first + count
        report(rows.stop)

    def close(self) -> None:
        """Release the memory."""
        self._scratch, self._totals = [], np.empty(0)
