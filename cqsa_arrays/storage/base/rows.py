"""Compute where the token rows of a contiguous array are in its file. Does no input or output itself."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import product

import numpy as np

from ...scoring.ranges import Range
from .dtypes import SLICE_BYTES, block_rows
from .layout import Shape4

# This many rows fill whole pages of a file if the size of a row is a multiple of 4 bytes. A job must journal the bytes
# of pages that it writes only in part.
PAGE_ROWS = 1024
# Short runs are converted together in a buffer of this size. It fits in the memory that plans count for each thread.
JOINED_BYTES = 64 << 10


@dataclass(frozen=True, slots=True)
class RowRun:
    """Consecutive rows of one batch entry, and of one head if the head axis comes before the token axis.

    ``position`` is the byte offset of the first row, and ``pick`` selects the wanted heads of each row. ``batch`` and
    ``heads`` are their indices in the (batch, heads, tokens, head_dim) block that is read or written.
    """

    position: int
    batch: int
    heads: slice
    pick: slice

    def of(self, block: np.ndarray) -> np.ndarray:
        """The slice of logical ``block`` for this run, with the file's order of axes: (tokens, heads, head_dim)."""
        return block[self.batch, self.heads].swapaxes(0, 1)


@dataclass(frozen=True, slots=True)
class Rows:
    """A contiguous array in a file, at byte ``offset``. ``shape`` is the logical shape.

    A row holds the data of one token: the vector of one head or, with ``token_major``, the vectors of all heads.

    >>> Rows((1, 4, 100, 64), np.dtype("f4"), 2048, token_major=True).row_bytes
    1024
    """

    shape: Shape4
    dtype: np.dtype
    offset: int
    token_major: bool

    @property
    def row_shape(self) -> tuple[int, int]:
        """(heads, head_dim) of one row."""
        return (self.shape[1] if self.token_major else 1), self.shape[3]

    @property
    def row_bytes(self) -> int:
        heads, head_dim = self.row_shape
        return heads * head_dim * self.dtype.itemsize

    @property
    def strides(self) -> tuple[int, int]:
        """The bytes from one batch entry to the next, and from one head to the next."""
        _, heads, tokens, head_dim = self.shape
        vector_bytes = head_dim * self.dtype.itemsize
        return heads * tokens * vector_bytes, vector_bytes if self.token_major else tokens * vector_bytes

    @property
    def slice_tokens(self) -> int:
        """Number of tokens converted at a time: at most 1 MiB of rows, but at least one token."""
        return min(self.shape[2], block_rows(self.row_bytes))

    @property
    def place(self) -> Range:
        """The byte range of the array in the file."""
        return Range(self.offset, self.offset + math.prod(self.shape) * self.dtype.itemsize)

    def runs(self, batch: Range, heads: Range, tokens: Range) -> Iterator[RowRun]:
        """Yield the runs that hold these tokens, in the order of the file."""
        _, all_heads, all_tokens, _ = self.shape
        for b in range(batch.start, batch.stop):
            if self.token_major:
                row = b * all_tokens + tokens.start
                position = self.offset + row * self.row_bytes
                yield RowRun(position, b - batch.start, slice(0, len(heads)), heads.slice)
                continue
            for h in range(heads.start, heads.stop):
                row = (b * all_heads + h) * all_tokens + tokens.start
                into = slice(h - heads.start, h - heads.start + 1)
                yield RowRun(self.offset + row * self.row_bytes, b - batch.start, into, slice(0, 1))

    def blocks(self, max_tokens: int) -> Iterator[tuple[Range, Range, Range]]:
        """Yield the batch entry, heads and tokens of each run of ``max_tokens`` rows, in the file's order."""
        batch, heads, tokens, _ = self.shape
        for entry, group in product(Range(0, batch).split(1), Range(0, heads).split(self.row_shape[0])):
            for start in range(0, tokens, max_tokens):  # a list of these would grow with the file
                yield entry, group, Range(start, min(start + max_tokens, tokens))

    def spans(self, batch: Range, heads: Range, tokens: Range) -> Iterator[tuple[int, int]]:
        """Yield the first and the past-the-last byte of each run. Adjacent runs give one span."""
        entry_bytes, head_bytes = self.strides
        if len(tokens) < self.shape[2]:
            for run in self.runs(batch, heads, tokens):
                yield run.position, run.position + len(tokens) * self.row_bytes
        elif self.token_major or len(heads) == self.shape[1]:
            yield self.offset + batch.start * entry_bytes, self.offset + batch.stop * entry_bytes
        else:
            for entry in range(batch.start, batch.stop):
                position = self.offset + entry * entry_bytes
                yield position + heads.start * head_bytes, position + heads.stop * head_bytes

    def has_short_runs(self, heads: Range, tokens: Range) -> bool:
        """Whether the runs of these heads and tokens are adjacent, and so short that ``joined_runs`` joins some."""
        _, all_heads, all_tokens, _ = self.shape
        has_whole_rows = not self.token_major or len(heads) == all_heads
        return has_whole_rows and len(tokens) == all_tokens and 0 < all_tokens * self.row_bytes <= JOINED_BYTES // 2

    def joined_runs(self, batch: Range, heads: Range, block: np.ndarray) -> Iterator[tuple[int, np.ndarray]]:
        """Cut a logical ``block`` that ``has_short_runs`` into slices that are contiguous in the file.

        Yield the position of each slice, and its view with the file's order of axes. Unless the block ``is_as_stored``,
        a slice takes at most ``JOINED_BYTES`` in the file.

        >>> rows = Rows((100, 2, 8, 64), np.dtype("f4"), 0, token_major=False)
        >>> runs = rows.joined_runs(Range(0, 20), Range(0, 2), np.empty((20, 2, 8, 64), "f8"))
        >>> [(position, view.shape) for position, view in runs]
        [(0, (16, 2, 8, 64)), (65536, (4, 2, 8, 64))]
        """
        max_bytes = SLICE_BYTES if self.is_as_stored(block) else JOINED_BYTES
        entry_bytes, head_bytes = self.strides
        for entries, some_heads in self.joined_heads(batch, heads, max_bytes):
            position = self.offset + entries.start * entry_bytes + some_heads.start * head_bytes
            yield position, self._in_file_order(block[entries.within(batch), some_heads.within(heads)])

    def joined_heads(self, batch: Range, heads: Range, max_bytes: int) -> Iterator[tuple[Range, Range]]:
        """Yield the batch entries and heads of adjacent short runs, which take at most ``max_bytes`` in the file."""
        entry_bytes, head_bytes = self.strides
        if len(heads) == self.shape[1] and entry_bytes <= max_bytes:
            return product(batch.split(max_bytes // entry_bytes), [heads])
        return product(batch.split(1), heads.split(max_bytes // head_bytes))

    def is_as_stored(self, block: np.ndarray) -> bool:
        """Whether a logical ``block`` has the file's element type, and is contiguous in the file's order of axes."""
        return block.dtype == self.dtype and self._in_file_order(block).flags.c_contiguous

    def _in_file_order(self, block: np.ndarray) -> np.ndarray:
        return block.swapaxes(1, 2) if self.token_major else block

    def is_whole_row(self, run: RowRun) -> bool:
        """Whether ``run`` selects every head of its rows, so that its bytes are contiguous."""
        return run.pick == slice(0, self.row_shape[0])


def paged_pieces(tokens: Range, max_rows: int) -> list[Range]:
    """Split ``tokens`` into pieces of at most ``max_rows``, at borders of pages if possible.

    >>> [piece.stop for piece in paged_pieces(Range(100, 5000), 2500)]
    [2048, 4096, 5000]
    """
    if len(tokens) <= max_rows:
        return [tokens] if len(tokens) else []
    if max_rows >= PAGE_ROWS:
        max_rows -= max_rows % PAGE_ROWS
    return tokens.split_at_multiples(max_rows)
