"""How an array that is stored in chunks is read: in boxes of whole chunks."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator
from copy import copy

import numpy as np

from ...scoring.ranges import Range
from .dtypes import SLICE_BYTES, block_rows
from .layout import Shape4
from .tiles import tile_shape

# Short sequences are joined into boxes of at most this size. The boxes of long ones are always larger.
JOINED_BYTES = SLICE_BYTES // 2


class ChunkGrid:
    """Divides a stored array into boxes that are read one at a time. Shapes are (batch, heads, tokens, head_dim).

    An array without a ``chunk`` is read as if each row were one. A ``box`` spans one chunk in batch and heads, all of
    head_dim, and as many whole chunks of tokens as fit in 1 MiB, at least one. A read thus decodes each chunk once.
    """

    def __init__(self, shape: Shape4, chunk: Shape4 | None, itemsize: int, *, token_major: bool) -> None:
        _, heads, tokens, dim = shape
        self._shape = shape
        heads_per_row = heads if token_major else 1
        self.chunk = chunk or (1, heads_per_row, 1, dim)
        self.row_bytes = dim * itemsize
        batch_step, head_step, token_step, width = map(min, self.chunk, shape)
        self.cell = batch_step, head_step, token_step, width  # a chunk, cut to the shape of the array
        token_bytes = batch_step * head_step * self.row_bytes  # the size of one token in a box
        chunks_per_box = block_rows(token_step * token_bytes)
        box_tokens = max(1, min(tokens, token_step * chunks_per_box))
        self.box = batch_step, head_step, box_tokens, dim
        self.box_bytes = box_tokens * token_bytes

    def joined(self, max_heads: int | None = None) -> ChunkGrid:
        """Return a grid whose boxes join those of short sequences: along the heads first, and then along the batch.

        They have at most ``max_heads`` heads in all, or those of one chunk. ``box_bytes`` is an upper limit that also
        holds for fewer tokens.

        >>> ChunkGrid((500, 8, 32, 32), None, 4, token_major=False).joined().box
        (16, 8, 32, 32)
        """
        if self.box_bytes > JOINED_BYTES or 0 in self._shape:
            return self
        _, _, tokens, dim = self._shape
        head_bytes = tokens * self.row_bytes
        max_bytes = JOINED_BYTES if max_heads is None else min(JOINED_BYTES, max_heads * head_bytes)
        entries, heads = tile_shape(self._shape[:2], head_bytes, self.box[:2], max_bytes=max_bytes)
        grid = copy(self)
        grid.box = entries, heads, tokens, dim
        grid.box_bytes = min(JOINED_BYTES, math.prod(self._shape[:2]) * head_bytes)
        return grid

    def boxes(self, batch: Range, heads: Range, tokens: Range) -> Iterator[tuple[Range, Range, Range]]:
        """Yield the boxes that hold these tokens, clipped to the requested ranges."""
        b, h, n = map(Range.split_at_multiples, (batch, heads, tokens), self.box)
        return itertools.product(b, h, n)

    def targets(
        self, batch: Range, heads: Range, tokens: Range, out: np.ndarray
    ) -> Iterator[tuple[tuple[Range, Range, Range], np.ndarray]]:
        """Yield each of the ``boxes`` with its part of ``out``, the block of these tokens."""
        for box in self.boxes(batch, heads, tokens):
            yield box, out[tuple(map(Range.within, box, (batch, heads, tokens)))]
