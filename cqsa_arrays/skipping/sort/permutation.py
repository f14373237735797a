"""Moves rows to given places within a memory budget. Rows that do not fit pass once through a scratch file."""

from __future__ import annotations

import math
import threading
from collections.abc import Iterable, Iterator
from typing import NamedTuple, Protocol

import numpy as np

from ...scoring.ranges import Range
from ...system.arithmetic import ceil_div
from ...system.maps import allocate
from ..inputs.scratch import ScratchFile

# The scratch file holds each row, and its destination in this many bytes.
PLACE_BYTES = 8
# The temporary memory for each row while a buffer is sorted by bucket.
SORTING_BYTES = 24
# The scratch file is read and written in pieces of at most this size, or of one row.
PIECE_BYTES = 128 << 10
# Buffers are only so large that a bucket gets about this much from each. Larger ones would miss the caches more often.
BUCKET_WRITE_BYTES = 128 << 10


class PlacedRows(NamedTuple):
    """The ``vectors`` (..., D) of some tokens, and the ``places`` (...) to which they go."""

    places: np.ndarray
    vectors: np.ndarray


def scatter(target: np.ndarray, rows: PlacedRows) -> None:
    """``target[places] = vectors``. Copying each row as one element is several times as fast for short rows."""
    _as_elements(target)[rows.places.ravel()] = _as_elements(rows.vectors)


def _as_elements(vectors: np.ndarray) -> np.ndarray:
    """Return a flat array in which each of the ``vectors`` (..., D) is one opaque element."""
    vector_bytes = vectors.shape[-1] * vectors.itemsize
    return np.ascontiguousarray(vectors).view((np.void, vector_bytes)).ravel()


def permuted(
    blocks: Iterable[PlacedRows], count: int, row_bytes: int, room_bytes: int, file: ScratchFile, offset: int = 0
) -> Iterator[tuple[Range, np.ndarray]]:
    """Move the rows of ``blocks`` to their places. Yield ascending ranges of places, with their bytes (n, row_bytes).

    Each of the ``count`` places must get one row. All blocks are read before the first range is yielded. The ``file``
    is used from ``offset`` on. The caller may write each range to its final place in the same file.
    """
    permutation = new_permutation(count, row_bytes, room_bytes, 1, file, offset)
    permutation.add(blocks)
    yield from permutation.in_order(0)


class Permutation(Protocol):
    """Collects rows, and gives them back in the order of their places. Several threads may share each of the steps."""

    def add(self, blocks: Iterable[PlacedRows]) -> None: ...

    def in_order(self, thread: int) -> Iterator[tuple[Range, np.ndarray]]:
        """Yield the share of a ``thread``, as ``permuted`` does. All rows must have been added."""


def new_permutation(
    count: int, row_bytes: int, room_bytes: int, threads: int, file: ScratchFile, offset: int = 0
) -> Permutation:
    """Return an empty permutation for some ``threads``. It uses the ``file`` only if the rows exceed the room."""
    if count * row_bytes <= room_bytes:
        return _InMemory(allocate((count, row_bytes), np.uint8), threads)
    return _Buckets(count, row_bytes, room_bytes, threads, file, offset)


class _InMemory(NamedTuple):
    rows: np.ndarray
    threads: int

    def add(self, blocks: Iterable[PlacedRows]) -> None:
        for block in blocks:
            scatter(self.rows, block)

    def in_order(self, thread: int) -> Iterator[tuple[Range, np.ndarray]]:
        places = share_of(len(self.rows), thread, self.threads)
        yield places, self.rows[places.slice]


def share_of(count: int, thread: int, threads: int) -> Range:
    """Return the items of a ``thread``."""
    return Range(count * thread // threads, count * (thread + 1) // threads)


class _Buckets:
    """Regions of a ``file``. Each collects the rows for some consecutive places, followed by the place of each.

    NumPy gathers rows faster than it scatters them, so rows only move by ``take``.
    """

    def __init__(
        self, count: int, row_bytes: int, room_bytes: int, threads: int, file: ScratchFile, offset: int
    ) -> None:
        record_bytes = row_bytes + PLACE_BYTES
        file.require_space(offset + count * record_bytes)
        buffer_bytes = min(room_bytes // threads, math.isqrt(count * record_bytes * BUCKET_WRITE_BYTES))
        self._count = count
        self._row_bytes = row_bytes
        self._threads = threads
        self._file = file
        self._offset = offset
        self._buffer_rows = max(1, buffer_bytes // (record_bytes + SORTING_BYTES))
        self._size = max(1, buffer_bytes // record_bytes)
        self._filled = np.zeros(ceil_div(count, self._size), np.int64)
        self._lock = threading.Lock()

    def add(self, blocks: Iterable[PlacedRows]) -> None:
        """Append rows to their buckets, a buffer at a time, so that writes are long."""
        held_places = allocate(self._buffer_rows, np.int64)
        held_rows = allocate((self._buffer_rows, self._row_bytes), np.uint8)
        held = 0
        for block in blocks:
            places = block.places.ravel()
            rows = _as_elements(block.vectors).view(np.uint8).reshape(len(places), self._row_bytes)
            for some in Range(0, len(places)).split(self._buffer_rows):
                if held + len(some) > self._buffer_rows:
                    self._append(held_places[:held], held_rows[:held])
                    held = 0
                held_places[held : held + len(some)] = places[some.slice]
                held_rows[held : held + len(some)] = rows[some.slice]
                held += len(some)
        self._append(held_places[:held], held_rows[:held])

    def _places(self, bucket: int) -> Range:
        return Range(bucket * self._size, min((bucket + 1) * self._size, self._count))

    def _positions(self, bucket: int, row: int) -> tuple[int, int]:
        """Return where the file has a ``row`` of a ``bucket``, and where it has its place."""
        places = self._places(bucket)
        start = self._offset + places.start * (self._row_bytes + PLACE_BYTES)
        return start + row * self._row_bytes, start + len(places) * self._row_bytes + row * PLACE_BYTES

    def _append(self, places: np.ndarray, rows: np.ndarray) -> None:
        """Write some ``rows`` (n, row_bytes) and their int64 ``places`` to their buckets."""
        buckets = places // self._size
        counts = np.bincount(buckets, minlength=len(self._filled))
        buckets = buckets.astype(np.min_scalar_type(len(counts)))  # sorts far faster
        order = np.argsort(buckets, kind="stable")
        stops = np.cumsum(counts)
        with self._lock:
            first_rows = self._filled.tolist()
            self._filled += counts
        for bucket in np.flatnonzero(counts).tolist():
            members = order[stops[bucket] - counts[bucket] : stops[bucket]]
            starts = self._positions(bucket, first_rows[bucket])
            for array, position in zip((rows, places), starts, strict=True):
                for piece in _taken(array, members):
                    self._file.write(piece, position)
                    position += piece.nbytes

    def in_order(self, thread: int) -> Iterator[tuple[Range, np.ndarray]]:
        """Yield rows in pieces. A bucket is read whole before its first piece is yielded."""
        rows = allocate((self._size, self._row_bytes), np.uint8)
        sources = allocate(self._size, np.intp)  # the row that goes to each place
        for bucket in range(thread, len(self._filled), self._threads):
            places = self._places(bucket)
            self._file.raw.read_into(rows[: len(places)], self._positions(bucket, 0)[0])
            for some in Range(0, len(places)).split(PIECE_BYTES // PLACE_BYTES):
                targets = self._file.read(len(some), np.dtype(np.int64), self._positions(bucket, some.start)[1])
                sources[targets - places.start] = np.arange(some.start, some.stop)
            start = places.start
            for piece in _taken(rows, sources[: len(places)]):
                yield Range(start, start + len(piece)), piece
                start += len(piece)


def _taken(array: np.ndarray, indices: np.ndarray) -> Iterator[np.ndarray]:
    """Yield ``array[indices]`` in pieces."""
    step = max(1, PIECE_BYTES // array.strides[0])
    for start in range(0, len(indices), step):
        yield array.take(indices[start : start + step], axis=0, mode="clip")  # the fastest mode
