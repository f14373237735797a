"""The interface that all kernels share, on the CPU and on GPUs."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np

from ..scoring.attention import Attention
from ..scoring.block_statistics import BlockStatistics
from ..scoring.masking.base import IntervalMask, Mask
from ..scoring.ranges import Range


@dataclass(frozen=True, slots=True)
class KeyBlock:
    """Keys (batch, key heads, tokens, D) and values (batch, key heads, tokens, Dv), from token ``start`` on."""

    start: int
    keys: Any
    values: Any

    @property
    def tokens(self) -> Range:
        return Range(self.start, self.start + self.keys.shape[2])

    def part(self, tokens: Range) -> KeyBlock:
        """Return the block of some of its ``tokens``."""
        at = tokens.within(self.tokens)
        return KeyBlock(tokens.start, self.keys[:, :, at], self.values[:, :, at])


@dataclass(frozen=True, slots=True, eq=False)
class StoredBlock:
    """Runs of elements that compiled code can read: at ``positions`` in a file, or in memory if ``descriptor`` is -1.

    ``widen`` is the address of a loop of ``storage.half_loops``, or 0. Call ``count_read`` once they were read.
    """

    descriptor: int
    itemsize: int
    widen: int
    positions: np.ndarray
    count_read: Callable[[], None]

    @property
    def fields(self) -> tuple[int, ...]:
        """Those of ``cpu.stream.Source``."""
        return self.descriptor, self.itemsize, self.widen, self.positions.ctypes.data


def in_token_order(blocks: Sequence[KeyBlock]) -> list[KeyBlock]:
    """Return ``blocks`` in token order, the order in which every kernel processes them.

    A kernel skips keys that none of its rows sees. If these come last, they do not change how the sums of a row are
    split into spans, so the bits of a row do not depend on the rows computed with it. A part can start at any row.
    """
    return sorted(blocks, key=lambda block: block.start)


def live_layers(mask: Mask, rows: Range, blocks: Sequence[KeyBlock]) -> tuple[IntervalMask, ...]:
    """The layers of ``mask`` in which ``rows`` see a key of ``blocks``, or the first layer if there are none.

    The kernel must process all blocks for each of them: the spans of a row must not depend on the rows around it.
    """
    if len(mask.layers) == 1:
        return mask.layers
    live = tuple(layer for layer in mask.layers if any(layer.live(rows, block.tokens) for block in blocks))
    return live or mask.layers[:1]


class Kernel(Protocol):
    """Computes the block statistics of queries against key blocks and merges them into a state."""

    def accumulate(
        self,
        queries: Any,
        query_start: int,
        blocks: Sequence[KeyBlock],
        state: BlockStatistics,
        *,
        attention: Attention,
        done: Callable[[Range], None],
        bias: Any = None,
        masks: Sequence[Any] = (),
    ) -> None:
        """Update ``state`` (acc (batch, heads, rows, Dv), m and l (batch, heads, rows)) in place.

        ``queries`` (batch, heads, rows, D) start at token ``query_start``. ``attention`` defines the scores, and which
        keys of the blocks each query sees. Query head h uses key head ``h // (heads // key heads)``. All arrays have
        the state's dtype and a contiguous last axis. ``acc`` is not read for rows that have seen no key yet.
        ``done(rows)`` is called, from any thread, each time one head has finished some of the rows.

        ``bias`` (batch, heads, rows, all keys) is added to the scores, whatever the score itself adds. ``masks`` are
        the boolean arrays of ``attention.mask``, with the same axes. An axis of length 1 is broadcast.
        """

    def close(self) -> None:
        """Stop the threads and release the scratch."""
