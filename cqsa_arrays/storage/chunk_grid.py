"""How an array that is stored in chunks is read: in boxes of whole chunks."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Self

import numpy as np

from ..scoring.ranges import Range
from .dtypes import block_rows
from .layout import Shape4


@dataclass(frozen=True, slots=True)
class ChunkGrid:
    """Divides a stored array into boxes that are read one at a time. Shapes are (batch, heads, tokens, head_dim).

    ``chunk`` is the shape of a chunk. A ``box`` spans one chunk in batch and heads, all of head_dim, and as many whole
    chunks of tokens as fit in 1 MiB, at least one. Each read therefore decompresses a chunk only once.
    """

    chunk: Shape4
    cell: Shape4  # a chunk, cut to the shape of the array
    box: Shape4
    row_bytes: int

    @classmethod
    def of(cls, shape: Shape4, chunk: Shape4 | None, itemsize: int, *, token_major: bool) -> Self:
        """The grid of an array of ``shape``. Without chunks it is read as if each row were a chunk."""
        _, h, n, d = shape
        chunk = chunk or (1, h if token_major else 1, 1, d)
        batch_step, head_step, token_step, width = (min(pair) for pair in zip(chunk, shape, strict=True))
        chunks_at_once = block_rows(batch_step * head_step * token_step * d * itemsize)
        box = batch_step, head_step, max(1, min(n, token_step * chunks_at_once)), d
        return cls(chunk, (batch_step, head_step, token_step, width), box, d * itemsize)

    @property
    def box_bytes(self) -> int:
        return self.box[0] * self.box[1] * self.box[2] * self.row_bytes

    def boxes(self, batch: Range, heads: Range, tokens: Range) -> Iterator[tuple[Range, Range, Range]]:
        """Yield the boxes that hold these tokens, clipped to the requested ranges."""
        batch_step, head_step, token_step, _ = self.box
        return itertools.product(_aligned(batch, batch_step), _aligned(heads, head_step), _aligned(tokens, token_step))

    def targets(
        self, batch: Range, heads: Range, tokens: Range, out: np.ndarray
    ) -> Iterator[tuple[tuple[Range, Range, Range], np.ndarray]]:
        """Yield each of the ``boxes`` with its part of ``out``, the block of these tokens."""
        for box in self.boxes(batch, heads, tokens):
            ranges = zip(box, (batch, heads, tokens), strict=True)
            yield box, out[tuple(slice(part.start - whole.start, part.stop - whole.start) for part, whole in ranges)]


def _aligned(wanted: Range, size: int) -> list[Range]:
    """Split ``wanted`` at every multiple of ``size``."""
    return [wanted & Range(s, s + size) for s in range(wanted.start // size * size, wanted.stop, size)]
