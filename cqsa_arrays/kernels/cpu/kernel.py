"""The CPU kernel. A work item is a group of query rows of one head; threads that release the GIL run the items.

The arithmetic of a row depends on the key blocks alone, not on its work item, so the result is the same for any number
of threads. Each ``CpuKernel`` owns its threads and scratch: several can be used concurrently.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from itertools import product

import numpy as np

from ...scoring.attention import Attention
from ...scoring.block_statistics import BlockStatistics
from ...scoring.masking.condition import Condition, is_computed
from ...scoring.ranges import Range
from ...scoring.scores.bias import DistanceBias
from ...scoring.scores.score import Distance, DotProduct, Score
from ...system.compiled import entry_point
from ...system.workers import Workers
from ..base import KeyBlock, in_token_order, live_layers
from ..selection import HOST_TILE_ROWS, computed_tiles, part_of
from .attend import attend_group, signature
from .intrinsics import host_tile
from .rows import load_rows
from .segments import divided, join, segment_keys
from .tiles import CAPPED, DISTANCES, PRODUCTS, SHARING_PANELS, SQUARES, group_panels, room_panels

# Default of ``enough_items``: few rows are split as finely as ``group_panels`` says.
MANY_ITEMS = 1 << 20


def load(dtype: str) -> Callable[..., None]:
    """``attend_group`` for "float32" or "float64", compiled or loaded from disk; see ``compiled.entry_point``."""
    return entry_point(attend_group, signature(dtype), f"{dtype} kernel")


class CpuKernel:
    """``Kernel`` on NumPy arrays, with one thread for each array in ``scratch``, for at most ``rows`` rows per call.

    Each scratch array has at least ``Tile.scratch_bytes`` bytes and is aligned to ``tiles.ALIGNMENT`` bytes.
    ``enough_items`` work items per head keep all threads busy: if there are few rows, they are not split further.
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
        enough_items: int = MANY_ITEMS,
        key_tokens: int = 0,
        by_rows: bool = False,
    ) -> None:
        self._attend = load_rows(dtype) if by_rows else load(dtype)
        self._tile = host_tile(dtype)
        self._shape = (head_dim, value_dim)
        self._max_rows, self._enough_items, self._key_tokens = rows, enough_items, key_tokens
        self._scratch = deque(scratch)
        is_lean = self._scratch[0].nbytes < self._tile.scratch_bytes(rows, head_dim, value_dim)
        self._max_panels = (group_panels if is_lean else room_panels)(self._tile, rows, head_dim, value_dim)
        self._workers = Workers(len(self._scratch), "kernel")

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
    ) -> None:
        """See ``Kernel.accumulate``."""
        batches, heads, rows, head_dim = queries.shape
        self._check(rows, head_dim, state.acc.shape[3])
        blocks, all_rows = in_token_order(blocks), Range(query_start, query_start + rows)
        sharing = min(SHARING_PANELS, self._max_panels, -(-rows // (self._tile.rows * self._enough_items)))
        step = self._tile.rows * max(sharing, group_panels(self._tile, rows, *self._shape))
        if computes := is_computed(mask := attention.mask):  # an item has all heads, which share its tiles
            panels = min(self._max_panels, -(-rows // (self._tile.rows * len(self._scratch))))
            step = min(HOST_TILE_ROWS, self._tile.rows * panels)
        # Last rows first: under a causal mask they take longest, and a long item at the end would leave threads idle.
        starts = reversed(range(0, rows, step))

        by_distance, tables = attention.bias, _bias_tables(attention.bias, heads)
        score = score_arguments(attention.score, queries.dtype, head_dim)
        formula = _formula(attention.score, queries.dtype)
        pairs = _for_all_heads(np.empty((1, 0), queries.dtype) if bias is None else bias, queries, blocks)
        masks = [_for_all_heads(array, queries, blocks) for array in masks]
        layers = live_layers(attention.mask, all_rows, blocks)
        segments = self._segments(blocks, state)
        states = [state] if len(segments) == 1 else [_empty_like(state) for _ in segments]
        key_blocks = {
            (s, b, h): _key_block_table(some, b, h, heads)
            for s, some in enumerate(segments) for b in range(batches) for h in range(heads)
        }  # fmt: skip

        @lru_cache(maxsize=4)  # all heads take the same rows in turn
        def bounds(tokens: Range) -> np.ndarray:
            return np.stack([layer.bounds(tokens) for layer in layers])

        def attend(tokens: Range, b: int, h: int, s: int, keys: np.ndarray, shown: tuple[int, ...]) -> None:
            part, scratch = tokens.within(all_rows), self._scratch.popleft()
            try:
                self._attend(
                    queries[b, h, part], bounds(tokens), shown, keys, *score, formula(h, tokens.start), tables[h],
                    0 if by_distance is None else by_distance.first + tokens.start, part_of(pairs[b, h], part),
                    states[s].acc[b, h, part], states[s].m[b, h, part], states[s].l[b, h, part], scratch,
                )  # fmt: skip
            finally:
                self._scratch.append(scratch)

        def work(item: tuple[int, ...]) -> None:
            start, b, h, s = item
            tokens = Range(query_start + start, query_start + min(start + step, rows))
            arrays = [part_of(array[b, h], tokens.within(all_rows)) for array in masks]
            if computes and isinstance(mask, Condition):
                for block, shown in computed_tiles(mask, tokens, segments[s], arrays):
                    for b, h in product(range(batches), range(heads)):
                        keys = _key_block_table([block], b, h, heads)
                        attend(tokens, b, h, s, keys, _shown(shown, tokens, block.start))
            else:
                attend(tokens, b, h, s, key_blocks[s, b, h], _shown(arrays[0], tokens, 0) if arrays else (0, 0, 0, 0))
            if len(segments) == 1:
                for _ in range(batches * heads if computes else 1):
                    done(tokens)

        self._workers.run(
            product(starts, *map(range, (1, 1) if computes else (batches, heads)), range(len(segments))), work
        )
        if len(segments) > 1:
            join(state, states)
            for _ in range(batches * heads):
                done(all_rows)

    def _check(self, rows: int, head_dim: int, value_dim: int) -> None:
        """Raise ValueError for rows or vectors for which the scratch was not made."""
        if rows > self._max_rows or (head_dim, value_dim) != self._shape:
            raise ValueError(
                f"{rows} rows of (head_dim, value_dim) = ({head_dim}, {value_dim}) do not fit this kernel: it takes at"
                f" most {self._max_rows}, with {self._shape}"
            )

    def _segments(self, blocks: Sequence[KeyBlock], state: BlockStatistics) -> list[Sequence[KeyBlock]]:
        """Return the key blocks of each segment, or all of them as one."""
        batches, heads, _, value_dim = state.acc.shape
        panels = -(-self._max_rows // self._tile.rows)
        state_bytes = batches * heads * self._max_rows * (value_dim + 2) * state.acc.itemsize
        keys = segment_keys(self._key_tokens, batches * heads * panels, state_bytes)
        return list(divided(blocks, keys)) if keys else [blocks]

    def close(self) -> None:
        """Stop the threads and release the scratch."""
        self._workers.close()
        self._scratch.clear()


def _empty_like(state: BlockStatistics) -> BlockStatistics:
    return BlockStatistics.empty(state.m.shape, state.acc.shape[3], state.acc.dtype)


def score_arguments(score: Score, dtype: np.dtype, head_dim: int) -> tuple[float, int, np.ndarray]:
    """The arguments ``scale``, ``form`` and ``factors`` of ``attend_group``, for built-in expressions."""
    if isinstance(score, Distance):
        form = DISTANCES if score.kind == "laplacian" else SQUARES
        return 1.0, form, score.factors(head_dim).astype(dtype)
    assert isinstance(score, DotProduct)
    if score.softcap is None:
        return score.scale, PRODUCTS, np.empty(0, dtype)
    return score.scale, CAPPED, np.array([1 / score.softcap, score.softcap], dtype)


def _formula(score: Score, dtype: np.dtype) -> Callable[[int, int], np.ndarray]:
    """Return the function that gives the argument ``formula`` for a head and its first query."""
    if score.formula is None:
        return lambda _head, _query: np.empty(0, np.int64)
    from .formula import compiled

    code = compiled(score.node, dtype.name)
    return lambda head, query: code.arguments(score.first_head + head, query)


def _bias_tables(bias: DistanceBias | None, heads: int) -> list[np.ndarray]:
    """The argument ``distances`` of ``attend_group`` for each of ``heads`` heads."""
    if bias is None:
        return [np.empty(0)] * heads
    tables = list(bias.numbers)
    return tables * (heads // len(tables))


def _for_all_heads(array: np.ndarray, queries: np.ndarray, blocks: Sequence[KeyBlock]) -> np.ndarray:
    """Return a bias or mask array broadcast to all batch entries, heads and keys."""
    rows, keys = array.shape[-2:]
    return np.broadcast_to(array, (*queries.shape[:2], rows, blocks[-1].tokens.stop if keys == 1 else keys))


def _shown(booleans: np.ndarray, rows: Range, first_key: int) -> tuple[int, ...]:
    """The argument ``shown`` of ``attend_group``, for ``booleans`` (rows, keys) that begin at ``first_key``."""
    row_stride, key_stride = (stride * (n > 1) for n, stride in zip(booleans.shape, booleans.strides, strict=True))
    return booleans.ctypes.data - first_key * key_stride, row_stride, key_stride, len(rows)


def _key_block_table(blocks: Sequence[KeyBlock], batch: int, head: int, heads: int) -> np.ndarray:
    """The argument ``key_blocks`` of ``attend_group``, for the key head that query head ``head`` of ``heads`` uses."""
    rows = []
    for block in blocks:
        key_head = head // (heads // block.keys.shape[1])
        keys, values = block.keys[batch, key_head], block.values[batch, key_head]
        rows.append(
            (keys.ctypes.data, keys.strides[0], values.ctypes.data, values.strides[0], keys.shape[0], block.start)
        )
    return np.array(rows, np.int64).reshape(-1, 6)
