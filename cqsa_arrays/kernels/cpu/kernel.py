"""The CPU kernel. A work item is a group of query rows of one head; threads that release the GIL run the items.

The arithmetic of a row depends on the key blocks alone, not on its work item, so the result is the same for any number
of threads. Each ``CpuKernel`` owns its scratch: several can be used concurrently.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import product
from typing import Any

import numpy as np

from ...scoring.attention import Attention
from ...scoring.block_statistics import BlockStatistics
from ...scoring.masking.condition import Condition, is_computed
from ...scoring.masking.intervals import PiecewiseMask
from ...scoring.ranges import Range
from ...system.workers import Workers
from ..base import KeyBlock, in_token_order
from ..selection import HOST_TILE_ROWS, computed_tiles, part_of
from .code import address_of, host_tile
from .descriptor import Descriptor
from .driver import Targets, compute, load_item_code
from .finalize import finalize_rows
from .join import join
from .segments import divided, segment_keys
from .stream import KeyStream
from .thread_pool import load_queue
from .tiles import group_panels, room_panels

# Rows that are computed at once under a mask without a table: their bounds take 40 bytes each.
UNTABULATED_ROWS = 1 << 13


def load(dtype: str, by_rows: bool = False, biased: bool = False) -> None:
    """Compile or load the code that all scores share, for "float32" or "float64". Raises MemoryError."""
    load_queue()
    load_item_code(dtype, by_rows, biased)
    address_of(finalize_rows, dtype)


class CpuKernel:
    """Computes block statistics of at most ``rows`` rows per call, with one thread for each array in ``scratch``.

    Each scratch array has at least ``Tile.scratch_bytes`` bytes and is aligned to ``tiles.ALIGNMENT`` bytes.
    ``key_tokens`` is the number of keys of the whole problem, by which ``segments`` divides them between threads.
    ``by_rows``: single rows are computed, not panels of them. ``rows.suits`` says whether that is possible.
    """

    def __init__(
        self,
        dtype: str,
        *,
        rows: int,
        head_dim: int,
        value_dim: int,
        scratch: Iterable[np.ndarray],
        key_tokens: int = 0,
        by_rows: bool = False,
    ) -> None:
        self._tile, self._shape, self._by_rows = host_tile(dtype), (head_dim, value_dim), by_rows
        self._max_rows, self._key_tokens = rows, key_tokens
        self._scratch = list(scratch)
        is_lean = self._scratch[0].nbytes < self._tile.scratch_bytes(rows, head_dim, value_dim)
        self._max_panels = (group_panels if is_lean else room_panels)(self._tile, rows, head_dim, value_dim)
        self._workers = Workers(len(self._scratch), "condition")

    def accumulate(
        self,
        queries: np.ndarray,
        query_start: int,
        blocks: Sequence[KeyBlock],
        state: BlockStatistics,
        *,
        attention: Attention,
        done: Callable[[Range], None],
        bias: np.ndarray | None = None,
        masks: Sequence[np.ndarray] = (),
        stream: KeyStream | None = None,
    ) -> None:
        """Update ``state`` (acc (batch, heads, rows, Dv), m and l (batch, heads, rows)) in place.

        ``queries`` (batch, heads, rows, D) start at token ``query_start``. ``attention`` defines the scores, and which
        keys of the blocks each query sees. Query head h uses key head ``h // (heads // key heads)``. All arrays have
        the state's dtype and a contiguous last axis. ``acc`` is not read for rows that have seen no key yet.
        ``done(rows)`` is called, from any thread, each time one head has finished some of the rows.

        ``bias`` (batch, heads, rows, all keys) is added to the scores, whatever the score itself adds. ``masks`` are
        the boolean arrays of ``attention.mask``, with the same axes. An axis of length 1 is broadcast.

        See ``driver.compute`` for ``stream``, which takes no computed condition.
        """
        batches, heads, rows, head_dim = queries.shape
        self._check(rows, head_dim, state.acc.shape[3])
        blocks, all_rows = in_token_order(blocks), Range(query_start, query_start + rows)
        mask, scratches = attention.mask, np.array([array.ctypes.data for array in self._scratch])
        if not (blocks and state.m.size):
            for _ in range(batches * heads):
                done(all_rows)
            return

        def describe(tokens: Range, keys: Sequence[KeyBlock], booleans: np.ndarray | None, first: int) -> Descriptor:
            part, arrays = tokens.within(all_rows), [(block.start, block.keys, block.values) for block in keys]
            own_bias = None if bias is None else part_of(bias, part)
            return Descriptor(
                queries[:, :, part], tokens.start, arrays, attention, own_bias, booleans, first, self._by_rows
            )

        if isinstance(mask, Condition) and is_computed(mask):
            self._accumulate_tiles(mask, masks, all_rows, blocks, state, describe, done)
            return
        has_tables = all(isinstance(layer, PiecewiseMask) for layer in mask.layers)
        for tokens in all_rows.split(rows if has_tables else UNTABULATED_ROWS):
            part = tokens.within(all_rows)
            inputs = describe(tokens, blocks, part_of(masks[0], part) if masks else None, 0)
            compute(
                inputs, _targets(state, np.s_[:, :, part]), len(scratches), (self._max_rows, self._key_tokens),
                partial(_report, done, tokens.start), self._max_panels, scratches, stream,
            )  # fmt: skip

    def _accumulate_tiles(
        self,
        mask: Condition,
        arrays: Sequence[np.ndarray],
        rows: Range,
        blocks: Sequence[KeyBlock],
        state: BlockStatistics,
        describe: Callable[..., Descriptor],
        done: Callable[[Range], None],
    ) -> None:
        """NumPy computes the booleans of a condition, so Python's threads share the work. All heads use each tile."""
        batches, heads, _, value_dim = state.acc.shape
        step_keys = sum(len(block.tokens) for block in blocks)
        keys = segment_keys(self._tile, batches * heads, self._max_rows, value_dim, self._key_tokens, step_keys)
        segments, free = divided(blocks, keys), deque(self._scratch)
        parts = (
            BlockStatistics.empty((len(segments), *state.m.shape), value_dim, state.m.dtype)
            if keys < step_keys
            else None
        )
        panels = min(self._max_panels, -(-len(rows) // (self._tile.rows * len(free))))

        def work(item: tuple[Range, int]) -> None:
            (tokens, segment), scratch = item, free.popleft()
            part, address = tokens.within(rows), np.array([scratch.ctypes.data])
            targets = _targets(parts, np.s_[segment, :, :, part]) if parts else _targets(state, np.s_[:, :, part])
            given = [part_of(array[0, 0], part) for array in arrays]
            for block, shown in computed_tiles(mask, tokens, segments[segment], given, chunk_rows=self._max_rows):
                compute(describe(tokens, [block], shown, block.start), targets, 1, (0, 0), None, panels, address)
            free.append(scratch)
            for _ in range(0 if parts else batches * heads):
                done(tokens)

        # Last rows first: under a causal mask they take longest, and a long item at the end would leave threads idle.
        groups = reversed(list(rows.split(min(HOST_TILE_ROWS, self._tile.rows * panels))))
        self._workers.run(product(groups, range(len(segments))), work)
        if parts:
            join(parts, state.acc, state.m, state.l)
            for _ in range(batches * heads):
                done(rows)

    def _check(self, rows: int, head_dim: int, value_dim: int) -> None:
        """Raise ValueError for rows or vectors for which the scratch was not made."""
        if rows > self._max_rows or (head_dim, value_dim) != self._shape:
            raise ValueError(
                f"{rows} rows of (head_dim, value_dim) = ({head_dim}, {value_dim}) do not fit this kernel: it takes at"
                f" most {self._max_rows}, with {self._shape}"
            )

    def close(self) -> None:
        """Stop the threads and release the scratch."""
        self._workers.close()
        self._scratch.clear()


def _targets(state: BlockStatistics, index: Any) -> Targets:
    return state.acc[index], state.m[index], state.l[index]


def _report(done: Callable[[Range], None], start: int, rows: Range) -> None:
    done(Range(start + rows.start, start + rows.stop))
