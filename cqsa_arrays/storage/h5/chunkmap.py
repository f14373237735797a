"""Map the stored chunks of a dataset to byte ranges of its file, for read-ahead.

To locate one chunk, HDF5 visits all of them, while h5py's lock is held: 30 ms for 100,000 chunks. The map is therefore
built in a single pass, and its size is bounded.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

import h5py
import numpy as np

from ...system.arithmetic import ceil_div

MAX_CHUNKS = 1 << 18
"""Datasets with more chunks are not read ahead: locating them would hold h5py's lock for a second."""

MIN_CHUNK_BYTES = 1024
"""Smaller chunks are not read ahead: HDF5 takes longer to locate one than to read it, and the system reads ahead by
itself."""

MAX_EXTENTS = 4096
"""Maximum extents in a map. If there are more chunks, neighbours in the array share an extent of the file."""

MAX_SPARSITY = 4
"""An extent is not read ahead if it is more than this many times as long as its chunks together. It is three times as
long if tokens were appended to three datasets in turn."""


class ChunkMap:
    """Extents of the file that hold the chunks of ``dataset``, each for the same number of consecutive chunks."""

    def __init__(self, dataset: h5py.Dataset) -> None:
        self._chunks = dataset.chunks
        # The number of chunks along each axis. Chunks are numbered in C order; all divisions round up.
        self._grid = tuple(ceil_div(n, size) for n, size in zip(dataset.shape, self._chunks, strict=True))
        self._chunks_per_extent = ceil_div(math.prod(self._grid), MAX_EXTENTS)
        extent_count = ceil_div(math.prod(self._grid), self._chunks_per_extent)
        # For each extent: its first and past-the-last byte, and the bytes of its chunks, which may have gaps between.
        start = np.full(extent_count, np.iinfo(np.int64).max)
        stop = np.zeros(extent_count, np.int64)
        stored_bytes = np.zeros(extent_count, np.int64)

        def add_chunk(chunk: h5py.h5d.StoreInfo) -> None:
            # ``chunk_offset`` is the chunk's first element on each axis; ``byte_offset`` is its place in the file.
            extent = self._extent([n // size for n, size in zip(chunk.chunk_offset, self._chunks, strict=True)])
            if extent >= extent_count:  # the file is damaged: reading it will raise the error
                return
            start[extent] = min(start[extent], chunk.byte_offset)
            stop[extent] = max(stop[extent], chunk.byte_offset + chunk.size)
            stored_bytes[extent] += chunk.size

        dataset.id.chunk_iter(add_chunk)
        self._start = start
        self._stop = np.where(stop - start <= MAX_SPARSITY * stored_bytes, stop, start)  # sparse extents become empty

    def extents(self, chunks: Iterable[Iterable[int]]) -> set[int]:
        """Numbers of the extents that hold ``chunks``, given by their indices on every axis. Omits unwritten chunks."""
        return {extent for extent in map(self._extent, chunks) if self._start[extent] < self._stop[extent]}

    def span(self, extent: int) -> tuple[int, int]:
        """First and past-the-last byte of an extent."""
        return int(self._start[extent]), int(self._stop[extent])

    def _extent(self, chunk: Iterable[int]) -> int:
        number = 0
        for index, length in zip(chunk, self._grid, strict=True):
            number = number * length + index
        return number // self._chunks_per_extent


def chunk_count(dataset: h5py.Dataset) -> int:
    """Number of chunks in the shape of ``dataset``, written or not."""
    return math.prod(ceil_div(n, size) for n, size in zip(dataset.shape, dataset.chunks, strict=True))


def has_written_chunks(dataset_id: h5py.h5d.DatasetID) -> bool:
    """Whether a chunked dataset stores any chunk. If not, h5py's ``read_direct_chunk`` uses an undefined size."""
    if not hasattr(dataset_id, "chunk_iter"):  # before HDF5 1.12.3
        return dataset_id.get_num_chunks() > 0
    return dataset_id.chunk_iter(lambda chunk: True) is not None  # any result but None ends the iteration


def chunk_map(dataset: h5py.Dataset) -> ChunkMap | None:
    """The map of ``dataset``; None if read-ahead would not help or would take too long to prepare."""
    if not dataset.chunks or not hasattr(dataset.id, "chunk_iter"):  # before HDF5 1.12.3
        return None
    size_bytes = math.prod(dataset.chunks) * dataset.id.get_type().get_size()
    return ChunkMap(dataset) if chunk_count(dataset) <= MAX_CHUNKS and size_bytes >= MIN_CHUNK_BYTES else None
