"""Divide two outputs into blocks that follow their order in the file, and read these from any thread."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from itertools import product
from typing import Any, NamedTuple

import numpy as np

from ...scoring.ranges import Range
from ...storage import TokenSource
from ...storage.base.dtypes import SUPPORTED
from ...storage.grids.source import patches_in
from ...storage.reading.contiguous import ContiguousInput
from . import block_stream

# Contiguous files are read in pieces of this many bytes for both together, which stay in the cache.
_PIECE_BYTES = 4 << 20
# The norms of shorter rows take more memory than their elements, so joining those of pieces would save nothing.
_MIN_CUT_DIM = 4
# A block of several heads has at most this many rows.
_MAX_ROWS = 1 << 19


class Box(NamedTuple):
    """Some rows of an output."""

    batch: Range
    heads: Range
    tokens: Range

    @property
    def shape(self) -> tuple[int, int, int]:
        return len(self.batch), len(self.heads), len(self.tokens)

    @property
    def corner(self) -> tuple[int, int, int]:
        return self.batch.start, self.heads.start, self.tokens.start


class Blocks(NamedTuple):
    """The division of an output of the logical ``shape`` into blocks of up to ``size`` (batch, heads, tokens)."""

    shape: tuple[int, ...]
    size: tuple[int, int, int]

    @classmethod
    def of(cls, source: TokenSource, *, may_shrink: bool, joins_heads: bool) -> Blocks:
        """Choose the blocks. Their tokens ``may_shrink`` unless they define medians, or chunks are decoded for them."""
        batch, heads, tokens, dim = source.shape
        rows = max(1, block_stream.BLOCK_ELEMENTS // dim)
        if may_shrink:  # the norms of so few rows stay in the cache
            rows = max(1, rows // 8)
        if not joins_heads:
            return cls(source.shape, (1, 1, min(tokens, rows)))
        if source.token_major and may_shrink:
            tokens = min(tokens, max(1, rows // heads))
        tokens = min(tokens, rows)
        # If the heads of a token lie together, a read of one head would fetch all.
        block_heads = min(heads, max(1, (max(rows, _MAX_ROWS) if source.token_major else rows) // tokens))
        is_whole_entry = (block_heads, tokens) == source.shape[1:3]
        block_batch = min(batch, max(1, rows // (heads * tokens))) if is_whole_entry else 1
        return cls(source.shape, (block_batch, block_heads, tokens))

    def boxes(self, *, token_major: bool) -> Iterator[Box]:
        """Yield the blocks in the order of a file."""
        batches, heads, tokens = (Range(0, self.shape[axis]).split(self.size[axis]) for axis in range(3))
        if token_major:
            return (Box(batch, some, part) for batch, part, some in product(batches, tokens, heads))
        return (Box(*ranges) for ranges in product(batches, heads, tokens))


class _Reader:
    """Reads a ``source`` in its own type of floats, or else in float64. Threads take turns unless it is contiguous."""

    def __init__(self, source: TokenSource) -> None:
        self._source = source
        self.dtype = source.dtype if source.dtype in SUPPORTED.values() else np.dtype(np.float64)
        self.is_contiguous = isinstance(source.innermost, ContiguousInput) and patches_in(source) is None
        self._lock: AbstractContextManager[Any] = nullcontext() if self.is_contiguous else threading.Lock()

    def read(self, box: Box) -> np.ndarray:
        """Return the rows (batch, heads, tokens, dim)."""
        rows = np.empty((*box.shape, self._source.shape[3]), self.dtype)
        with self._lock:
            self._source.read(*box, rows)
        return rows


class PairReader:
    """Reads two sources of one shape, for any thread. If they are contiguous, it ``may_cut`` blocks into pieces."""

    def __init__(self, got: TokenSource, other: TokenSource, *, may_cut: bool) -> None:
        self._got = _Reader(got)
        self._other = _Reader(other)
        self._dim = got.shape[3]
        self.is_contiguous = self._got.is_contiguous and self._other.is_contiguous
        element_bytes = self._got.dtype.itemsize + self._other.dtype.itemsize
        self._piece_elements = block_stream.BLOCK_ELEMENTS  # a chunk would be decoded for each piece
        if may_cut and self._dim >= _MIN_CUT_DIM and self.is_contiguous:
            self._piece_elements = min(self._piece_elements, _PIECE_BYTES // element_bytes)
        self.piece_bytes = max(self._piece_elements, self._dim) * element_bytes

    def read(self, box: Box) -> tuple[np.ndarray, np.ndarray]:
        """Return the rows of both, (batch, heads, tokens, dim)."""
        return self._got.read(box), self._other.read(box)

    def pieces(self, box: Box) -> list[Box]:
        """Divide the tokens of a block."""
        tokens = max(1, self._piece_elements // (len(box.batch) * len(box.heads) * self._dim))
        return [box._replace(tokens=part) for part in box.tokens.split(tokens)]


class BlockReading:
    """The reading of the block ``box``, in ``pieces``. It keeps the last of them."""

    def __init__(self, reader: PairReader, box: Box) -> None:
        self.box = box
        self.pieces = reader.pieces(box)
        self._reader = reader
        self._kept: dict[Box, tuple[np.ndarray, np.ndarray]] = {}

    def read(self, piece: Box) -> tuple[np.ndarray, np.ndarray]:
        """Return a ``piece`` of both sources."""
        if piece not in self._kept:
            self._kept.clear()  # first, so that the new piece gets its memory
            self._kept[piece] = self._reader.read(piece)
        return self._kept[piece]

    def read_rows(self, index: tuple[np.ndarray, ...]) -> tuple[np.ndarray, np.ndarray]:
        """A ``RowReader``. From the pieces that are not kept, it reads the wanted tokens again."""
        batch, heads, offsets = index
        tokens = self.box.tokens.start + offsets
        (kept,) = self._kept.values()
        got, other = (np.empty((len(tokens), array.shape[3]), array.dtype) for array in kept)
        piece_numbers = offsets // len(self.pieces[0].tokens)
        for number in np.unique(piece_numbers).tolist():
            chosen = piece_numbers == number
            span = self.pieces[number]
            arrays = kept
            if span not in self._kept:
                span = span._replace(tokens=Range(int(tokens[chosen].min()), int(tokens[chosen].max()) + 1))
                arrays = self._reader.read(span)
            for rows, array in zip((got, other), arrays, strict=True):
                rows[chosen] = array[batch[chosen], heads[chosen], tokens[chosen] - span.tokens.start]
        return got, other
