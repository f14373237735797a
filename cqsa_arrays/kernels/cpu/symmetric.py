"""Runs the kernel of ``symmetric_ir``, in which one weight serves both directions between two points."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import cast

import numpy as np

from ...scoring.attention import Attention
from ...scoring.block_statistics import BlockStatistics
from ...scoring.ranges import Range
from ...scoring.scores.score import Distance, Score
from ..base import KeyBlock
from .addresses import state_fields
from .code import address_of
from .descriptor import Descriptor
from .driver import EXP_FLOPS
from .reader import NO_STREAM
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
    """Computes the parts of a task that has both (a, b) and (b, a) for each pair of its chunks.

    It has a thread for each array of ``scratch``; see ``tiles.symmetric_sizes`` for these and ``totals``.

    What earlier rows of a task have added to later ones stays in the totals. A state gets only whole steps of its row,
    as from any kernel, so a job can be saved between parts. Whoever goes on from there lacks the totals, and does not
    mirror until the next task.
    """

    def __init__(self, scratch: Sequence[np.ndarray], totals: np.ndarray, tokens: int) -> None:
        self._scratch, self._totals, self._tokens = list(scratch), totals, tokens
        self._addresses, self._next_tile = np.array([array.ctypes.data for array in self._scratch]), 0
        self._begin_task(mirrors=False)

    def _begin_task(self, *, mirrors: bool) -> None:
        # By the first token of each chunk: its place in the totals, and whether all its pairs are in them.
        self._mirrors, self._places, self._complete = mirrors, dict[int, int](), set[int]()
        self._totals.fill(0)

    def _placed(self, chunk: KeyBlock) -> tuple[int, np.ndarray, np.ndarray]:
        return self._places.setdefault(chunk.start, len(self._places) * self._totals.shape[2]), chunk.keys, chunk.values

    def accumulate(
        self, rows: Range, blocks: Sequence[KeyBlock], state: BlockStatistics, attention: Attention,
        done: Callable[[Range], None],
    ) -> None:  # fmt: skip
        """Update the ``state`` of ``rows``, which must come in order, as ``blocks`` do in the order of their steps.

        The chunk of the rows is the first block in the first step of a task. In others it is the last, and is not seen.
        """
        is_first_step = blocks[0].start <= rows.start < blocks[0].tokens.stop
        own, seen = (blocks[0], blocks) if is_first_step else (blocks[-1], blocks[:-1])
        offset, threads = rows.start - own.start, len(self._scratch)
        (batches, heads, tokens, head_dim), value_dim = own.keys.shape, own.values.shape[3]
        heads, tiles = batches * heads, -(-tokens // SYMMETRIC_TILE_TOKENS)
        if offset == 0 and is_first_step:
            self._begin_task(mirrors=heads * tiles * len(seen) >= MIN_TILES_PER_THREAD * threads)
        chunks = [self._placed(one) for one in (own, *seen) if one.start not in self._complete]
        first, unit = offset and max(self._next_tile, offset // SYMMETRIC_TILE_TOKENS), -(-threads // heads)
        count = max(0, -(-(offset + len(rows)) // SYMMETRIC_TILE_TOKENS) - first)
        count = min(count + -count % unit, tiles - first)  # further tiles for threads that would be idle
        passed, reported = np.zeros(count * heads, np.int64), rows.start
        inputs = Descriptor(own.part(rows).keys, chunks[0][0] + offset, chunks, attention, by_rows=True)
        terms = self._tokens if own.keys.itemsize == 8 else SYMMETRIC_TILE_TOKENS  # of a sum in that element type
        call = SymmetricCall.layout.pack(
            WRITTEN_ROWS, 0, tokens, *inputs.fields, *state_fields(state.acc, state.m, state.l), *NO_STREAM,
            self._totals.ctypes.data, self._totals.strides[0], first, len(passed), self._mirrors,
            0.5 ** terms.bit_length() if value_dim else 1, passed.ctypes.data,
        )  # fmt: skip

        def report(stop: int) -> None:
            nonlocal reported
            for _ in range(heads if stop > reported else 0):
                done(Range(reported, stop))
            reported = max(reported, stop)

        def progress(finished: np.ndarray) -> None:
            report(min(rows.stop, own.start + (first + int(finished.sum()) // heads) * SYMMETRIC_TILE_TOKENS))

        summing, writing = load(inputs.dtype, attention.score, value_dim)
        if pairs := len(passed) * SYMMETRIC_TILE_TOKENS * (inputs.key_tokens - tokens):
            flops = pairs * (2 * (head_dim + value_dim) + EXP_FLOPS)
            run_items(summing, call, len(passed), threads, flops, 0, self._addresses, in_parts=False, report=progress)
        run_items(writing, call, heads * -(-len(rows) // WRITTEN_ROWS), threads, state.acc.size, 0, self._addresses)
        self._next_tile = first + count
        if self._mirrors and rows.stop == own.tokens.stop:
            self._complete.add(own.start)
        report(rows.stop)

    def close(self) -> None:
        """Release the memory."""
        self._scratch, self._totals = [], np.empty(0)
