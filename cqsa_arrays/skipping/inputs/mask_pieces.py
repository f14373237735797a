"""Reads one head of a mask or bias in pieces, so that its memory does not grow with the tokens."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from weakref import WeakValueDictionary

import numpy as np

from ...scoring.ranges import Range
from ...storage import HostSource, TokenSource, unconverted
from ...storage.libraries.key_vectors import KeyVectors, VectorChunks, has_key_pieces
from ...system.arithmetic import round_up
from .file_arrays import Vector
from .reading import Head, Resources, each_block, read_block

PIECE_TOKENS = 1 << 15


class Pieces:
    """A ``Vector`` that is ``read`` in pieces of ``size``. Each thread keeps its last piece, which others may use."""

    def __init__(self, length: int, dtype: str, read: Callable[[Range], np.ndarray], size: int = PIECE_TOKENS) -> None:
        self._length = length
        self._dtype = dtype
        self._read = read
        self._size = size
        self._kept: WeakValueDictionary[int, np.ndarray] = WeakValueDictionary()
        self._last = threading.local()
        self._lock = threading.Lock()

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, places: slice, /) -> np.ndarray:
        start, stop, _ = places.indices(self._length)
        entries = np.empty(max(0, stop - start), self._dtype)
        for some in Range(start, start + len(entries)).split_at_multiples(self._size):
            first = some.start - some.start % self._size
            piece = Range(first, min(first + self._size, self._length))
            entries[some.start - start : some.stop - start] = self._entries(piece)[some.within(piece)]
        return entries

    def _entries(self, piece: Range) -> np.ndarray:
        with self._lock:
            entries = self._last.entries = self._kept.get(piece.start)  # frees the last piece before the next is read
            if entries is None:
                entries = self._last.entries = self._kept[piece.start] = self._read(piece)
            return entries


def each_advancing(tokens: int, resources: Resources, size: int = PIECE_TOKENS) -> Iterator[Range]:
    """Yield blocks of ``size`` tokens. The pass can be stopped before each."""
    for block in each_block(Range(0, tokens), size):
        resources.advance(0)
        yield block


def piece_tokens(source: TokenSource) -> int:
    """Return how many elements of a mask or bias are read at once. They are whole chunks, which are decoded once."""
    if has_key_pieces(source) or isinstance(unconverted(source), HostSource):
        return round_up(PIECE_TOKENS, VectorChunks.of(source).chunk.keys)
    return max(source.shape[3], round_up(PIECE_TOKENS, source.cell[2]))


def vector_of(source: TokenSource, head: Head, axis: str, length: int, dtype: str) -> Vector:
    """Return the elements of one head along the only ``axis`` with which they vary."""
    head = head[0] % source.shape[0], head[1] % source.shape[1]
    stored = unconverted(source)
    if axis == "query" and isinstance(stored, HostSource):  # it may be broadcast to all keys
        column = np.broadcast_to(stored.array[head][:, 0], length)
        return Pieces(length, dtype, lambda rows: column[rows.slice].astype(dtype))
    if isinstance(source, HostSource) and source.dtype == dtype:
        return np.broadcast_to(source.array[head][0], length)
    if axis == "query" and source.shape[2] > 1:
        return Pieces(length, dtype, lambda rows: read_block(source, head, rows, dtype)[:, 0], piece_tokens(source))
    if has_key_pieces(source) or (isinstance(stored, HostSource) and source.shape[3] > PIECE_TOKENS):
        by_keys = KeyVectors(source)
        return Pieces(length, dtype, lambda keys: read_block(by_keys, head, keys, dtype)[:, 0], piece_tokens(source))
    return np.broadcast_to(read_block(source, head, Range(0, 1), dtype)[0], length)
