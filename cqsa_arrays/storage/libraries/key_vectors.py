"""Read a long mask or bias of the keys in pieces. Such a *key vector* has the shape (batch, heads, 1, keys)."""

from __future__ import annotations

import math
import threading
from collections import OrderedDict
from collections.abc import Iterator
from itertools import product
from typing import NamedTuple

import numpy as np

from ...scoring.ranges import Range
from ...system.arithmetic import ceil_div, round_up
from ..base.layout import LOGICAL_AXES, Layout
from ..base.tiles import Box, enclosing, within
from ..sources.converted import ROUNDING_ITEMSIZE, ConvertedSource, copy_converted
from ..sources.source import TokenSource, WrappedSource
from .host import HostSource

# The keys of one read, unless a chunk has more. A vector of at most this length is read whole.
PIECE_KEYS = 1 << 17
# Decoded pieces that are kept for a head. A block often begins in the piece in which the block before it ended.
KEPT_PIECES = 2
# Copies of a piece that may exist while it is read and decoded.
READ_COPIES = 2
_ONE_ROW = Range(0, 1)


def has_key_pieces(source: TokenSource) -> bool:
    """Whether ``source``, a mask or bias, is a key vector of several pieces, which can be read one by one."""
    _, _, queries, keys = source.shape
    return queries == 1 and keys > PIECE_KEYS and _before_conversion(source).column_unit is not None


def piece_keys(source: TokenSource) -> int:
    """Return how many elements of a vector of ``source`` are read at once: all, unless it ``has_key_pieces``."""
    return VectorChunks.of(source).piece(1).keys if has_key_pieces(source) else max(1, source.shape[3])


class VectorBox(NamedTuple):
    """The size of some key vectors, or of a chunk or piece of them."""

    entries: int
    heads: int
    keys: int


class VectorChunks(NamedTuple):
    """Key vectors of ``shape``, which are decoded a ``chunk`` at a time. A chunk of one element needs no decoding.

    A plan reads each block of keys for a group of ``group_heads`` heads, which may come from several batch entries.
    """

    shape: VectorBox
    chunk: VectorBox
    itemsize: int

    @staticmethod
    def of(source: TokenSource) -> VectorChunks:
        original = _before_conversion(source)
        batch, heads, _, keys = source.shape
        chunk_keys = original.column_unit or 1
        chunk = VectorBox(1, 1, 1) if chunk_keys == 1 else VectorBox(*original.cell[:2], chunk_keys)
        is_widened = original.has_fill_values and original.dtype.kind in "iu"  # missing integers are read as NaN
        return VectorChunks(VectorBox(batch, heads, keys), chunk, 8 if is_widened else original.dtype.itemsize)

    @property
    def span_heads(self) -> bool:
        return self.chunk.entries * self.chunk.heads > 1

    def piece(self, group_heads: int) -> VectorBox:
        """Return the size of one read: the group's heads of a chunk, and whole chunks of keys up to ``PIECE_KEYS``."""
        entries = min(self.chunk.entries, ceil_div(group_heads, self.shape.heads))
        heads = min(self.chunk.heads, group_heads)
        keys = round_up(ceil_div(PIECE_KEYS, entries * heads), self.chunk.keys)
        return VectorBox(entries, heads, min(keys, self.shape.keys))

    def piece_bytes(self, group_heads: int) -> int:
        return math.prod(self.piece(group_heads)) * self.itemsize

    def kept_pieces(self, group_heads: int) -> int:
        """Return how many decoded pieces are kept between reads."""
        if self.chunk.keys == 1:
            return 0
        piece = self.piece(group_heads)
        pieces_of_a_key = ceil_div(self.shape.entries, piece.entries) * ceil_div(self.shape.heads, piece.heads)
        return KEPT_PIECES * min(pieces_of_a_key, ceil_div(group_heads, piece.heads))

    def kept_bytes(self, group_heads: int) -> int:
        """Return the memory of those pieces. One of several heads is also read in more memory than one of a single."""
        piece_bytes = self.piece_bytes(group_heads)
        reading_bytes = READ_COPIES * max(0, piece_bytes - self.piece_bytes(1))
        return self.kept_pieces(group_heads) * piece_bytes + reading_bytes


def along_keys(source: TokenSource, group_heads: int = 1) -> TokenSource:
    """Return a source that ``has_key_pieces`` with the shape (batch, heads, keys, 1), whose tokens are the keys.

    Its chunks are decoded once if its blocks are read in order, each for ``group_heads`` heads.
    """
    if isinstance(source, HostSource):  # compiled loops copy the blocks of a view
        return HostSource(source.array.swapaxes(2, 3), Layout(LOGICAL_AXES), "the mask or bias")
    return KeyVectors(source, group_heads)


def _before_conversion(source: TokenSource) -> TokenSource:
    return source.original if type(source) is ConvertedSource else source


class KeyVectors(WrappedSource, TokenSource):
    """The elements of a source that ``has_key_pieces``, with a token for each key: (batch, heads, keys, 1).

    If ``group_heads`` is given, it keeps decoded pieces for the next read, in ``VectorChunks.kept_bytes``.
    """

    original: TokenSource

    def __init__(self, source: TokenSource, group_heads: int | None = None) -> None:
        self.original = _before_conversion(source)
        batch, heads, _, keys = source.shape
        self.shape = batch, heads, keys, 1
        self.dtype = source.dtype
        self.layout = Layout(LOGICAL_AXES)
        self.cell = 1, 1, 1, 1
        self.description = source.description
        self.take_facts_of(source)
        self._chunks = VectorChunks.of(source)
        self._piece = self._chunks.piece(group_heads or 1)
        self._capacity = self._chunks.kept_pieces(group_heads) if group_heads else 0
        self._kept: OrderedDict[Box, np.ndarray] = OrderedDict()
        self._lock = threading.Lock()

    def staging_bytes(self, compute_dtype: np.dtype) -> int:
        """A piece, and the memory in which it is read or rounded."""
        is_exact = np.can_cast(self.original.dtype, compute_dtype, "safe")
        rounding_bytes = 0 if is_exact else PIECE_KEYS * ROUNDING_ITEMSIZE
        reading_bytes = self.original.column_staging_bytes(math.prod(self._piece))
        return math.prod(self._piece) * self._chunks.itemsize + max(rounding_bytes, reading_bytes)

    def read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        entry_ranges = batch.split_at_multiples(self._piece.entries)
        head_ranges = heads.split_at_multiples(self._piece.heads)
        key_ranges = tokens.split_at_multiples(self._piece.keys)
        for keys, entries, some_heads in product(key_ranges, entry_ranges, head_ranges):
            elements = self._elements(entries, some_heads, keys)
            target = out[entries.within(batch), some_heads.within(heads), keys.within(tokens), 0]
            step = max(1, PIECE_KEYS // (len(entries) * len(some_heads)))  # a chunk may be much larger
            for some in Range(0, len(keys)).split(step):
                copy_converted(target[..., some.slice], elements[..., some.slice])
            del elements  # before the next piece is read

    def pieces(self, batch: int, head: int) -> Iterator[np.ndarray]:
        """Yield the elements of one head as the source reads them, a piece at a time. None of them is kept."""
        for keys in Range(0, self.shape[2]).split(self._piece.keys):
            yield self.read_box(Range(batch, batch + 1), Range(head, head + 1), keys)[0, 0]

    def _elements(self, entries: Range, heads: Range, keys: Range) -> np.ndarray:
        """Return the elements of a part of one piece."""
        if not self._capacity:
            return self.read_box(entries, heads, keys)
        wanted = entries, heads, keys
        box = enclosing(wanted, self._piece, self.shape[:3])
        with self._lock:
            if box not in self._kept:
                if len(self._kept) == self._capacity:
                    self._kept.popitem(last=False)
                self._kept[box] = self.read_box(*box)
            self._kept.move_to_end(box)
            return self._kept[box][within(wanted, box)]

    def read_box(self, entries: Range, heads: Range, keys: Range) -> np.ndarray:
        """Return elements as the source reads them, (entries, heads, keys). None of them is kept."""
        return self.original.read_columns(entries, heads, _ONE_ROW, keys)[:, :, 0]
