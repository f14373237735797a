"""Read a long mask or bias of the keys in pieces. Such a *key vector* has the shape (batch, heads, 1, keys)."""

from __future__ import annotations

import math
import threading
from collections import OrderedDict
from collections.abc import Iterator
from itertools import product
from typing import NamedTuple

import numpy as np

from ..scoring.ranges import Range
from ..system.arithmetic import ceil_div, round_up
from .converted import ROUNDING_ITEMSIZE, ConvertedSource, copy_converted
from .layout import LOGICAL_AXES, Layout
from .libraries.host import HostSource
from .source import TokenSource, WrappedSource

# The keys of one read, unless a chunk has more. A vector of at most this length is read whole.
PIECE_KEYS = 1 << 17
# Decoded pieces that are kept for a head. A block often begins in the piece in which the block before it ended.
KEPT_PIECES = 2
_ONE_ROW = Range(0, 1)


def has_key_pieces(source: TokenSource) -> bool:
    """Whether ``source``, a mask or bias, is a key vector of several pieces, which can be read one by one."""
    _, _, queries, keys = source.shape
    return queries == 1 and keys > PIECE_KEYS and _before_conversion(source).column_unit is not None


def piece_keys(source: TokenSource) -> int:
    """Return how many elements of a vector of ``source`` are read at once: all, unless it ``has_key_pieces``."""
    return _piece_shape(source).keys if has_key_pieces(source) else max(1, source.shape[3])


class _PieceShape(NamedTuple):
    entries: int
    heads: int
    keys: int


def _piece_shape(source: TokenSource) -> _PieceShape:
    """Return the shape of a piece: ``PIECE_KEYS`` of one vector, or whole chunks with about as many elements."""
    original = _before_conversion(source)
    chunk_keys = original.column_unit or 1
    if chunk_keys == 1:
        return _PieceShape(1, 1, PIECE_KEYS)
    entries, heads, _, _ = original.cell
    keys = round_up(ceil_div(PIECE_KEYS, entries * heads), chunk_keys)
    return _PieceShape(entries, heads, min(keys, source.shape[3]))


def along_keys(source: TokenSource, group_heads: int = 1) -> TokenSource:
    """Return a source that ``has_key_pieces`` with the shape (batch, heads, keys, 1), whose tokens are the keys.

    Its chunks are decoded once if its blocks are read in order, each for ``group_heads`` heads.
    """
    if isinstance(source, HostSource):  # compiled loops copy the blocks of a view
        return HostSource(source.array.swapaxes(2, 3), Layout(LOGICAL_AXES), "the mask or bias")
    return KeyVectors(source, group_heads)


def _before_conversion(source: TokenSource) -> TokenSource:
    return source.original if type(source) is ConvertedSource else source


class PieceCache(NamedTuple):
    """The decoded pieces that are kept between reads. A vector's chunks may span several heads, and so do its pieces.

    ``rows`` is the number of pieces that hold the same key, and each has ``heads`` heads and ``piece_bytes``.
    """

    rows: int = 0
    heads: int = 1
    piece_bytes: int = 0

    def capacity(self, group_heads: int) -> int:
        """Return how many pieces are kept if each block is read for ``group_heads`` heads."""
        return KEPT_PIECES * min(self.rows, ceil_div(group_heads, self.heads))

    def size_bytes(self, group_heads: int) -> int:
        return self.capacity(group_heads) * self.piece_bytes


class KeyVectors(WrappedSource, TokenSource):
    """The elements of a source that ``has_key_pieces``, with a token for each key: (batch, heads, keys, 1).

    It keeps the decoded pieces of ``group_heads`` heads, which takes ``cache.size_bytes(group_heads)``.
    """

    original: TokenSource

    def __init__(self, source: TokenSource, group_heads: int = 0) -> None:
        self.original = _before_conversion(source)
        batch, heads, _, keys = source.shape
        self.shape = batch, heads, keys, 1
        self.dtype = source.dtype
        self.layout = Layout(LOGICAL_AXES)
        self.description = source.description
        self.take_facts_of(source)
        self._piece = _piece_shape(source)
        self.cell = self._piece.entries, self._piece.heads, 1, 1
        self.cache = PieceCache()
        if self.original.column_unit != 1:
            rows = ceil_div(batch, self._piece.entries) * ceil_div(heads, self._piece.heads)
            self.cache = PieceCache(rows, self._piece.heads, self._piece_bytes)
        self._capacity = self.cache.capacity(group_heads)
        self._kept: OrderedDict[tuple[Range, Range, Range], np.ndarray] = OrderedDict()
        self._lock = threading.Lock()

    @property
    def _piece_bytes(self) -> int:
        # Missing integers are read as NaN, so as floats.
        is_widened = self.original.has_fill_values and self.original.dtype.kind in "iu"
        itemsize = 8 if is_widened else self.original.dtype.itemsize
        return math.prod(self._piece) * itemsize

    def staging_bytes(self, compute_dtype: np.dtype) -> int:
        """A piece, and the memory in which it is read or rounded."""
        is_exact = np.can_cast(self.original.dtype, compute_dtype, "safe")
        rounding_bytes = 0 if is_exact else PIECE_KEYS * ROUNDING_ITEMSIZE
        return self._piece_bytes + max(rounding_bytes, self.original.column_staging_bytes(math.prod(self._piece)))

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
            yield self._read_box(Range(batch, batch + 1), Range(head, head + 1), keys)[0, 0]

    def _elements(self, entries: Range, heads: Range, keys: Range) -> np.ndarray:
        """Return the elements of a part of one piece."""
        if not self._capacity:
            return self._read_box(entries, heads, keys)
        batch, all_heads, all_keys, _ = self.shape
        piece_entries = _piece_around(entries, self._piece.entries, batch)
        piece_heads = _piece_around(heads, self._piece.heads, all_heads)
        piece_keys = _piece_around(keys, self._piece.keys, all_keys)
        box = piece_entries, piece_heads, piece_keys
        with self._lock:
            if box not in self._kept:
                if len(self._kept) == self._capacity:
                    self._kept.popitem(last=False)
                self._kept[box] = self._read_box(*box)
            self._kept.move_to_end(box)
            return self._kept[box][entries.within(piece_entries), heads.within(piece_heads), keys.within(piece_keys)]

    def _read_box(self, entries: Range, heads: Range, keys: Range) -> np.ndarray:
        return self.original.read_columns(entries, heads, _ONE_ROW, keys)[:, :, 0]


def _piece_around(part: Range, piece_length: int, axis_length: int) -> Range:
    """Return the range along one axis of the piece that holds ``part``."""
    start = part.start - part.start % piece_length
    return Range(start, min(start + piece_length, axis_length))
