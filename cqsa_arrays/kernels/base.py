"""The blocks of keys that all kernels take, on the CPU and on GPUs, and how kernels report their progress."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

import numpy as np

from ..scoring.masking.base import IntervalMask, Mask
from ..scoring.ranges import Range


class RowsDone(Protocol):
    """Hears that some ``heads`` have finished ``rows``. Heads are counted over all batch entries."""

    def __call__(self, rows: Range, heads: int = 1, /) -> None: ...


def ignore_rows(rows: Range, heads: int = 1) -> None:
    """A ``RowsDone`` for work whose progress is reported elsewhere."""


class KeyBlock(NamedTuple):
    """Keys (batch, key heads, tokens, D) and values (batch, key heads, tokens, Dv), from token ``start`` on."""

    start: int
    keys: Any
    values: Any

    @property
    def tokens(self) -> Range:
        return Range(self.start, self.start + self.keys.shape[2])

    def part(self, tokens: Range) -> KeyBlock:
        """Return the part of this block that has ``tokens``."""
        rows = tokens.within(self.tokens)
        return KeyBlock(tokens.start, self.keys[:, :, rows], self.values[:, :, rows])


@dataclass(frozen=True, slots=True, eq=False)
class StoredBlock:
    """Runs of elements that compiled code can read: at ``positions`` in a file, or in memory if ``descriptor`` is -1.

    ``descriptor`` is a ``host.native_file``. ``widen`` is the address of a loop of ``storage.base.half_loops``, or 0.
    Call ``count_read`` after the runs have been read.
    """

    descriptor: int
    itemsize: int
    widen: int
    positions: np.ndarray
    count_read: Callable[[], None]

    @property
    def fields(self) -> tuple[int, ...]:
        """The fields of ``cpu.reader.Source``."""
        return self.descriptor, self.itemsize, self.widen, self.positions.ctypes.data


def run_starts(first: int, shape: Sequence[int], strides: Sequence[int]) -> np.ndarray:
    """Return where each run begins, if the first two axes of an array number its runs.

    >>> run_starts(1000, (2, 3, 5), (100, 20, 4)).tolist()
    [1000, 1020, 1040, 1100, 1120, 1140]
    """
    entries = np.arange(shape[0], dtype=np.int64) * strides[0]
    heads = np.arange(shape[1], dtype=np.int64) * strides[1]
    return (first + entries[:, None] + heads).ravel()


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
