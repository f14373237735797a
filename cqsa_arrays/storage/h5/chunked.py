"""Read chunked, compressed and other data that need HDF5, block by block through h5py."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence

import h5py
import numpy as np

from ...scoring.ranges import Range
from ...system.arithmetic import ceil_div
from ...system.errors import StorageError
from ...system.maps import allocate
from ...system.workers import reusable_workers
from ..dtypes import check_widening, copy_elements
from ..rawfile import RawFile, coalesce
from ..reading.chunk_cache import Box, ChunkCache, is_tall
from ..reading.chunk_grid import ChunkGrid
from ..source import Source, TokenSource
from ..stored_array import StoredArray
from .chunkmap import ChunkMap, chunk_count, chunk_map
from .deflate import chunk_inflater
from .links import encoded, storage_errors
from .slabs import CHUNK_BYTES, CHUNKS_AT_ONCE, INDEX_ENTRY_BYTES, open_for_reading, read_slab

# Resident memory of HDF5's metadata cache and free lists for one open file, and of our chunk map.
LIBRARY_BYTES = 1 << 20
# Memory that filters need, in chunks: the stored chunk, and the decompressed one while its buffer doubles in size.
FILTER_COPIES = 4
# Chunks that are handed to the decoding threads together.
CHUNKS_PER_BATCH = 512
# Tall chunks are decoded one by one, not in boxes. This much of a box is kept, so that several threads can decode.
MAX_CACHED_BOX_BYTES = 4 << 20


class Hdf5Input(Source):
    """An open h5py ``dataset``, described by ``stored``. Subclasses read its tokens or its boxes.

    Closes its file if ``owns_file``. Its methods take the axes as they are stored.
    """

    def __init__(self, dataset: h5py.Dataset, stored: StoredArray, *, owns_file: bool) -> None:
        self._dataset = dataset
        self._stored = stored.as_stored
        self._owns_file = owns_file
        self.dtype = stored.dtype
        self._inflater = chunk_inflater(dataset, stored.dtype)  # None unless gzip can be decoded outside h5py
        self._threads = 1
        how = ", ".join((stored.not_mapped or stored.kind, *stored.filters))
        self.description = f"{stored.description}, {how}, block reads through h5py"
        self.chunks_note = stored.chunks_note
        self.is_writable = not owns_file and dataset.file.mode != "r"
        self.identity = stored.identity
        self.content_key = stored.content_key
        self.held_bytes = LIBRARY_BYTES
        self.touched_bytes = CHUNKS_AT_ONCE * CHUNK_BYTES if stored.chunks else 0
        if stored.chunks and not owns_file:  # the caller's file has HDF5's larger caches
            _, chunk_cache_bytes, _ = dataset.id.get_access_plist().get_chunk_cache()
            self.held_bytes += chunk_cache_bytes + INDEX_ENTRY_BYTES * chunk_count(dataset)

    @property
    def dataset(self) -> h5py.Dataset:
        return self._dataset

    def _inflate(self, wanted: tuple[Range, ...], out: np.ndarray) -> bool:
        """Decode the chunks that hold the ``wanted`` range of each axis into ``out``, without HDF5's filters.

        Returns False if HDF5 must read them instead, for example to fill an unwritten chunk or report an error.
        """
        inflater = self._inflater
        if inflater is None or not self._is_written(wanted):
            return False
        failed: list[tuple[int, ...]] = []  # shared by the threads: after one failure, they skip the other chunks

        def copy_chunk(index: tuple[int, ...]) -> None:
            if failed or not inflater.copy(index, wanted, out):
                failed.append(index)

        indices = self._chunk_indices(wanted)
        while not failed and (chunks := list(itertools.islice(indices, CHUNKS_PER_BATCH))):
            if self._threads == 1:
                for index in chunks:
                    copy_chunk(index)
            else:
                with reusable_workers(self._threads, "inflate") as workers:
                    workers.run(chunks, copy_chunk)
        return not failed

    def _is_written(self, wanted: Sequence[Range]) -> bool:
        """Whether the data set reaches to the end of these ranges. Beyond that, a chunk may hold anything."""
        ends = self._stored.written_shape or self._stored.shape
        return all(indices.stop <= end for indices, end in zip(wanted, ends, strict=True))

    def _chunk_indices(self, wanted: Sequence[Range]) -> Iterator[tuple[int, ...]]:
        """Yield the indices of the chunks that hold the ``wanted`` range of each axis."""
        assert self._stored.chunks is not None
        axes = zip(wanted, self._stored.chunks, strict=True)
        return itertools.product(*(range(axis.start // size, ceil_div(axis.stop, size)) for axis, size in axes))

    def _read_slab(self, wanted: Sequence[Range], out: np.ndarray, which: str) -> None:
        """Let HDF5 read the ``wanted`` range of each axis into C-contiguous ``out``. Errors name them as ``which``."""
        try:
            read_slab(self._dataset, [axis.start for axis in wanted], out)
        except (OSError, RuntimeError, ValueError) as error:
            if not self._dataset:  # another thread closed it
                raise StorageError(f"{self._stored.label}: its file was closed while it was read.") from error
            raise StorageError(f"{self._stored.label}: {which} cannot be read: {error}") from error

    def close(self) -> None:
        if self._owns_file:
            self._dataset.file.close()


class ChunkedSource(Hdf5Input, TokenSource):
    """A TokenSource over an open h5py ``dataset``, described by ``stored``. Closes its file if ``owns_file``."""

    def __init__(self, dataset: h5py.Dataset, stored: StoredArray, *, owns_file: bool) -> None:
        super().__init__(dataset, stored, owns_file=owns_file)
        self.shape = stored.logical_shape
        self.layout = stored.layout
        chunk = stored.layout.logical_shape(stored.chunks) if stored.chunks else None
        self._grid = ChunkGrid(self.shape, chunk, self.dtype.itemsize, token_major=self.token_major)
        self._file = RawFile(stored.path, stored.label) if stored.on_disk else None  # only for ``prefetch``
        self._map: ChunkMap | None = None  # where the chunks are in the file; built by the first ``prefetch``
        self.cell = self._grid.cell
        self._box_bytes = self._grid.box_bytes
        if stored.filters and not self.is_writable and 0 not in self.shape and is_tall(self._grid, self.shape):
            self.chunk_cache = ChunkCache(self.shape, self._grid.cell, self.dtype, self._decode)
            self._box_bytes = min(self._box_bytes, max(stored.chunk_bytes, MAX_CACHED_BOX_BYTES))
            self.has_cache = True
            self.cell = 1, 1, 1, self.shape[3]
            self.description += ", decoded once into a temporary file"

    @property
    def _thread_bytes(self) -> int:
        """The memory of a thread that decodes gzip."""
        assert self._inflater is not None
        return self._inflater.thread_bytes + (self._stored.chunk_bytes if self.chunk_cache else 0)

    def use_threads(self, threads: int, allowed_bytes: int) -> None:
        """Decode gzip on at most ``threads`` threads: as many as fit in ``allowed_bytes``, or in what HDF5 needs."""
        if self._inflater is not None:
            room_bytes = max(allowed_bytes, self.staging_bytes(self.dtype))
            self._threads = max(1, min(threads, room_bytes // self._thread_bytes))
            if self.chunk_cache is not None:
                self.chunk_cache.threads = self._threads

    def staging_bytes(self, compute_dtype: np.dtype) -> int:
        """One box, and the copies of a chunk that its filters make in buffers that grow by doubling."""
        if not self._stored.chunks:
            return self._grid.box_bytes
        hdf5_bytes = self._box_bytes + FILTER_COPIES * self._stored.chunk_bytes
        if self._inflater is None or self._threads == 1:
            return hdf5_bytes
        return max(hdf5_bytes, self._threads * self._thread_bytes)

    def read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        check_widening(self.dtype, out.dtype, self._stored.label)
        if self.chunk_cache is not None:
            self.chunk_cache.read(batch, heads, tokens, out)
            self.bytes_read += out.size * self.dtype.itemsize
            return
        if self._inflate(self._stored_ranges(batch, heads, tokens), self._stored.layout.physical(out)):
            self.bytes_read += out.size * self.dtype.itemsize
            return
        stage_bytes = min(self._grid.box_bytes, len(batch) * len(heads) * len(tokens) * self._grid.row_bytes)
        stage = allocate(stage_bytes // self.dtype.itemsize, self.dtype)
        for box, target in self._grid.targets(batch, heads, tokens, out):
            copy_elements(target, self._read_box((*box, Range(0, self.shape[3])), stage))
            self.bytes_read += target.size * self.dtype.itemsize

    def _decode(self, box: Box) -> np.ndarray:
        """Return the elements of one chunk, with logical axes."""
        layout = self._stored.layout
        wanted = layout.order(box)
        chunk = np.empty(tuple(map(len, wanted)), self.dtype)
        if self._inflater is not None and self._is_written(wanted):
            index = tuple(axis.start // size for axis, size in zip(wanted, layout.order(self._grid.chunk), strict=True))
            if self._inflater.copy(index, wanted, chunk):
                return layout.logical(chunk)
        return self._read_box(box, chunk.reshape(-1))

    def _stored_ranges(self, batch: Range, heads: Range, tokens: Range) -> tuple[Range, ...]:
        """Return the range of each axis of the data set that holds a block."""
        return self._stored.layout.order((batch, heads, tokens, Range(0, self.shape[3])))

    @property
    def column_unit(self) -> int | None:  # type: ignore[override]
        if not self._stored.filters:
            return 1
        has_tall_chunks = self.cell[2] < self._grid.cell[2]  # their cache holds whole vectors
        return None if has_tall_chunks else self._grid.cell[3]

    def read_columns(self, batch: Range, heads: Range, tokens: Range, columns: Range) -> np.ndarray:
        box = batch, heads, tokens, columns
        block = self._read_box(box, np.empty(len(batch) * len(heads) * len(tokens) * len(columns), self.dtype))
        self.bytes_read += block.nbytes
        return block

    def _read_box(self, box: Box, stage: np.ndarray) -> np.ndarray:
        """Read one box into ``stage`` without conversion; return it as a view with logical axes."""
        layout = self._stored.layout
        _, _, tokens, _ = box
        count = [len(axis) for axis in layout.order(box)]
        block = stage[: int(np.prod(count))].reshape(count)
        self._read_slab(layout.order(box), block, f"tokens {tokens.start} to {tokens.stop}")
        return layout.logical(block)

    def prefetch(self, batch: Range, heads: Range, tokens: Range) -> Iterator[None]:
        if self._file is None or not self._dataset:  # closed: ``read`` will raise the error
            return iter(())
        if self.chunk_cache is not None:  # each block would read its chunks again
            return iter(())
        if self._stored.written_shape is not None:  # the map of chunks ends before the array does
            return iter(())
        return self._file.read_ahead(self._spans(batch, heads, tokens))

    def close(self) -> None:
        if self.chunk_cache is not None:
            self.chunk_cache.close()
        super().close()
        if self._file is not None:
            self._file.close()

    def _spans(self, batch: Range, heads: Range, tokens: Range) -> Iterator[tuple[int, int]]:
        """Yield the byte ranges of the file that hold the chunks of these tokens, box by box."""
        if self._map is None:
            with storage_errors(self._stored.label):
                self._map = chunk_map(self._dataset)
        if self._map is None:  # read-ahead would not help, or would take too long to prepare
            return
        requested: set[int] = set()
        for box in self._grid.boxes(batch, heads, tokens):
            new_extents = self._map.extents(self._chunk_indices(self._stored_ranges(*box))) - requested
            requested |= new_extents
            yield from coalesce(map(self._map.span, new_extents))


def open_dataset(stored: StoredArray, locking: bool | str | None) -> h5py.Dataset:
    """Reopen the file of ``stored``, which the caller closes."""
    return open_for_reading(stored.path, locking)[encoded(stored.name)]


def open_chunked(stored: StoredArray, locking: bool | str | None) -> ChunkedSource:
    """Reopen the file of ``stored`` to read it block by block."""
    return ChunkedSource(open_dataset(stored, locking), stored, owns_file=True)
