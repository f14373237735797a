"""Moves rows to given places within a memory budget. Rows that do not fit pass once through a scratch file."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

import numpy as np

from ...scoring.ranges import Range
from ...system.maps import allocate
from ..inputs.scratch import ScratchFile

# A record in the scratch file is a row's destination, in this many bytes, followed by the row.
PLACE_BYTES = 8
# The temporary memory for each row while a buffer is sorted by bucket.
SORTING_BYTES = 24
# The scratch file is read and written in pieces of at most this size, or of one row.
PIECE_BYTES = 128 << 10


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

    Each of the ``count`` places must get one row. All blocks are read before the first range is yielded, and all ranges
    share one buffer. The ``file`` is used from ``offset`` on. The caller may write each range to its final place in the
    same file.
    """
    if count * row_bytes <= room_bytes:  # all rows fit in memory, so the file is not needed
        target = allocate((count, row_bytes), np.uint8)
        for rows in blocks:
            scatter(target, rows)
        yield Range(0, count), target
        return

    # First append each row to the bucket of its place, in the file. Then put each bucket in order, in memory.
    record = np.dtype([("place", np.int64), ("vector", np.void, row_bytes)])
    file.require_space(offset + count * record.itemsize)
    bucket_rows = max(1, room_bytes // row_bytes)
    bucket_starts = np.arange(0, count, bucket_rows)
    buckets = _Buckets(file, offset, record, ends=bucket_starts, rows=bucket_rows)  # all are empty
    _distribute(blocks, buckets, max(1, room_bytes // (record.itemsize + SORTING_BYTES)))
    target = allocate((bucket_rows, row_bytes), np.uint8)
    for places in Range(0, count).split(bucket_rows):
        for piece in places.split(buckets.piece_rows):
            records = file.read(len(piece), record, offset + piece.start * record.itemsize)
            _as_elements(target)[records["place"] - places.start] = records["vector"]
        yield places, target[: len(places)]


class _Buckets(NamedTuple):
    """Regions of a file. Bucket i collects the records for the ``rows`` places from ``i * rows`` on.

    ``ends[i]`` is the position of its next record, counted in records from ``offset``.
    """

    file: ScratchFile
    offset: int
    record: np.dtype
    ends: np.ndarray
    rows: int

    @property
    def piece_rows(self) -> int:
        return max(1, PIECE_BYTES // self.record.itemsize)

    def append(self, records: np.ndarray) -> None:
        buckets = (records["place"] // self.rows).astype(np.min_scalar_type(len(self.ends)))  # sorts far faster
        order = np.argsort(buckets, kind="stable")
        counts = np.bincount(buckets)
        stops = np.cumsum(counts)
        for bucket in np.flatnonzero(counts).tolist():
            for piece in Range(int(stops[bucket] - counts[bucket]), int(stops[bucket])).split(self.piece_rows):
                position = self.offset + int(self.ends[bucket]) * self.record.itemsize
                self.file.write(records.take(order[piece.slice]), position)
                self.ends[bucket] += len(piece)


def _distribute(blocks: Iterable[PlacedRows], buckets: _Buckets, buffer_rows: int) -> None:
    """Append all rows to their buckets, a buffer at a time, so that writes are long."""
    buffer = allocate(buffer_rows, buckets.record)
    filled = 0
    for rows in blocks:
        places = rows.places.ravel()
        vectors = _as_elements(rows.vectors)
        for some in Range(0, len(places)).split(buffer_rows):
            if filled + len(some) > buffer_rows:
                buckets.append(buffer[:filled])
                filled = 0
            buffer["place"][filled : filled + len(some)] = places[some.slice]
            buffer["vector"][filled : filled + len(some)] = vectors[some.slice]
            filled += len(some)
    buckets.append(buffer[:filled])
