"""Read chunked, compressed and other data that need HDF5, block by block through h5py."""

from __future__ import annotations

import itertools
import math
from collections.abc import Hashable, Iterator, Sequence

import h5py
import numpy as np

from ...scoring.ranges import Range
from ...system.arithmetic import ceil_div
from ...system.caches import lazy_attribute
from ...system.errors import StorageError
from ...system.maps import allocate, heap_bytes
from ...system.workers import raise_if_dropped
from ..base.chunk_grid import JOINED_BYTES, ChunkGrid
from ..base.dtypes import copy_elements
from ..base.rawfile import RawFile, coalesce
from ..base.tiles import tile_shape
from ..reading.chunked_tokens import MAX_HELD_BOX_BYTES, ChunkedTokens
from ..sources.chunk_cache import Box, for_each_chunk, is_tall
from ..sources.source import Source
from ..sources.stored_array import StoredArray
from .chunkmap import ChunkMap, chunk_count, chunk_map
from .deflate import chunk_inflater
from .links import encoded, storage_errors
from .precision import CONVERSION_BYTES, shortened_dtype
from .slabs import (
    CHUNK_BYTES,
    CHUNKS_AT_ONCE,
    INDEX_ENTRY_BYTES,
    METADATA_GROWTH,
    fills_unwritten,
    open_for_reading,
    read_slab,
)
from .strips import STRIP_BYTES, PlainChunks

# Resident memory of HDF5's metadata cache and free lists for one open file, and of our chunk map.
LIBRARY_BYTES = 1 << 20
# Memory that filters need, in chunks: the stored chunk, and the decompressed one while its buffer doubles in size.
FILTER_COPIES = 4
# Memory for the entry of a chunk in HDF5's cache, rounded up.
CACHE_ENTRY_BYTES = 1 << 10
# Chunks that are handed to the decoding threads together.
CHUNKS_PER_BATCH = 512
# Reading a chunk without filters this many times takes about as long as passing it through a temporary file.
MAX_PLAIN_WASTE = 4
# Large chunks without filters are converted in pieces of this size. With half of it, the calls take a fifth longer.
STAGE_BYTES = 2 << 20


class Hdf5Input(Source):
    """An open h5py ``dataset``, described by ``stored``. Subclasses read its tokens or its boxes.

    Closes its file if ``owns_file``. Its methods take the axes as they are stored.
    """

    def __init__(self, dataset: h5py.Dataset, stored: StoredArray, *, owns_file: bool) -> None:
        self.dataset = dataset
        self._stored = stored.as_stored
        self._described = stored
        self._label = self._stored.label
        self._owns_file = owns_file
        self.dtype = stored.dtype
        is_converted = shortened_dtype(dataset.id.get_type()) is not None
        # None unless gzip can be decoded outside h5py.
        self._inflater = chunk_inflater(dataset, stored.dtype) if stored.filters and not is_converted else None
        self._is_filled = fills_unwritten(dataset)
        self._threads = 1
        how = ", ".join((stored.not_mapped or stored.kind, *stored.filters))
        self.description = f"{stored.description}, {how}, block reads through h5py"
        self.chunks_note = stored.chunks_note
        callers_file = None if owns_file else h5py.File(dataset.id)
        self.is_writable = callers_file is not None and callers_file.mode != "r"
        self.identity = stored.identity
        self.nan_fill = stored.nan_fill
        self.held_bytes = LIBRARY_BYTES + (CONVERSION_BYTES if is_converted else 0)
        self.touched_bytes = CHUNKS_AT_ONCE * CHUNK_BYTES if stored.chunks else 0
        self._callers_file: h5py.h5f.FileID | None = None
        self._chunk_cache_bytes = 0  # HDF5's own cache
        if stored.chunks and callers_file is not None:  # it has HDF5's larger caches
            self._callers_file = callers_file.id
            _, self._chunk_cache_bytes, _ = dataset.id.get_access_plist().get_chunk_cache()
            metadata_bytes, *_ = self._callers_file.get_mdc_size()
            count = chunk_count(dataset)
            index_bytes = min(INDEX_ENTRY_BYTES * count, METADATA_GROWTH * metadata_bytes)
            self.held_bytes += self._cached_bytes(count) + index_bytes
            self.has_cache = True  # inputs that share this source count these caches once
        self._plain: PlainChunks | None = None  # None unless it has chunks without filters
        if self._stored.chunks and not stored.filters:
            shape = self._stored.written_shape or self._stored.shape
            self._plain = PlainChunks(shape, self._stored.chunks, self.dtype.itemsize, self._chunk_cache_bytes)

    @lazy_attribute
    def content_key(self) -> Hashable | None:
        return self._described.content_key

    def _cached_bytes(self, count: int) -> int:
        """Return how much of HDF5's cache ``count`` chunks can fill. It takes no chunk that is larger than itself."""
        chunk_bytes = self._stored.chunk_bytes
        if chunk_bytes > self._chunk_cache_bytes:
            return 0
        if self._stored.filters:  # the buffer of a decoded chunk may have doubled beyond its size
            chunk_bytes *= 2
        return min(self._chunk_cache_bytes, count * (chunk_bytes + CACHE_ENTRY_BYTES))

    def _chunk_copies_bytes(self) -> int:
        """Return the memory that HDF5 and ``read_slab`` take for whole chunks during a read."""
        return FILTER_COPIES * self._stored.chunk_bytes if self._plain is None else self._plain.whole_chunk_bytes

    def _inflate(self, wanted: tuple[Range, ...], out: np.ndarray, threads: int) -> bool:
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

        self._keep_metadata_cache_size()
        indices = self._chunk_indices(wanted)
        while not failed and (chunks := list(itertools.islice(indices, CHUNKS_PER_BATCH))):
            for_each_chunk(chunks, copy_chunk, threads)
        return not failed

    def _is_written(self, wanted: Sequence[Range]) -> bool:
        """Whether the dataset reaches to the end of these ranges. Beyond that, a chunk may hold anything."""
        ends = self._stored.written_shape or self._stored.shape
        return all(indices.stop <= end for indices, end in zip(wanted, ends, strict=True))

    def _chunk_indices(self, wanted: Sequence[Range]) -> Iterator[tuple[int, ...]]:
        """Yield the indices of the chunks that hold the ``wanted`` range of each axis."""
        assert self._stored.chunks is not None
        axes = zip(wanted, self._stored.chunks, strict=True)
        return itertools.product(*(range(axis.start // size, ceil_div(axis.stop, size)) for axis, size in axes))

    def _read_slab(self, wanted: Sequence[Range], out: np.ndarray, which: str) -> None:
        """Let HDF5 read the ``wanted`` range of each axis into ``out``, as ``read_slab`` does.

        Errors name them as ``which``.
        """
        try:
            self._keep_metadata_cache_size()
            read_slab(self.dataset, [axis.start for axis in wanted], out, dtype=self.dtype, is_filled=self._is_filled)
        except (OSError, RuntimeError, ValueError) as error:
            if not self.dataset:  # another thread closed it
                raise StorageError(f"{self._label}: its file was closed while it was read.") from error
            raise StorageError(f"{self._label}: {which} cannot be read: {error}") from error

    def _keep_metadata_cache_size(self) -> None:
        """Keep the metadata cache of the caller's file at the size that ``held_bytes`` counts.

        HDF5 doubles that size whenever too many of 50,000 lookups have missed. Counting anew changes no setting.
        """
        if self._callers_file is not None and self.dataset:
            self._callers_file.reset_mdc_hit_rate_stats()

    def close(self) -> None:
        if self._owns_file:
            self.dataset.file.close()


class ChunkedSource(Hdf5Input, ChunkedTokens):
    """A TokenSource over an open h5py ``dataset``, described by ``stored``. Closes its file if ``owns_file``."""

    def __init__(self, dataset: h5py.Dataset, stored: StoredArray, *, owns_file: bool) -> None:
        super().__init__(dataset, stored, owns_file=owns_file)
        self.shape = stored.logical_shape
        self.layout = stored.layout
        chunk = stored.layout.logical_shape(stored.chunks) if stored.chunks else None
        self._grid = ChunkGrid(self.shape, chunk, self.dtype.itemsize, token_major=self.token_major)
        self._file = RawFile(stored.path, stored.label) if stored.on_disk else None  # only for ``prefetch``
        self._map: ChunkMap | None = None  # where the chunks are in the file; built by the first ``prefetch``
        self._read_ahead: set[int] = set()  # the extents of the last block
        self.cell = self._grid.cell
        self._box_bytes = self._grid.box_bytes
        self._staged_grid = self._grid  # the boxes through which a block passes, if it has another type or order
        self._joins_heads = False  # whether these boxes join short sequences
        self._reads_strips = False  # whether strips go straight to their places in a block, and not through a box
        if stored.filters:  # the samples of a writable dataset must not come from the cache, as tall chunks do
            self._cache_chunks(is_tall=is_tall(self._grid, self.shape) and not self.is_writable)
        if self.is_tall:  # this much of a box is kept, so that several threads can decode
            self._box_bytes = min(self._box_bytes, max(stored.chunk_bytes, MAX_HELD_BOX_BYTES))
        elif self._plain is not None:
            self._prepare_strips(self._plain)

    def _prepare_strips(self, chunks: PlainChunks) -> None:
        """Count only the memory that reading parts of ``chunks`` needs, and cache them if HDF5 reads them whole."""
        row_bytes = self._grid.box_bytes
        self._reads_strips = self._grid.cell[3] < self.shape[3]
        if row_bytes > MAX_HELD_BOX_BYTES:  # a hash holds a row of cells
            rows = ChunkGrid(self.shape, None, self.dtype.itemsize, token_major=self.token_major)
            self.whole_cell = self.cell
            self.cell = rows.cell
            self._reads_strips |= not self._stored.layout.has_rows
            self._staged_grid = rows if self._reads_strips else self._pieces_of_chunks()
            self._box_bytes = min(row_bytes, max(rows.box_bytes, self._staged_grid.box_bytes) + STRIP_BYTES)
        if chunks.is_cached and row_bytes > self._chunk_cache_bytes:  # each block would evict the chunks of the next
            self._cache_on_demand(self._grid.cell, MAX_PLAIN_WASTE)
            self._box_bytes = max(self._box_bytes, chunks.chunk_bytes)

    def _pieces_of_chunks(self) -> ChunkGrid:
        """Return a grid of small boxes, each of which is one run of a chunk of whole rows."""
        layout = self._stored.layout
        piece = tile_shape(layout.order(self._grid.cell), self.dtype.itemsize, max_bytes=STAGE_BYTES)
        chunk = layout.logical_shape(piece)
        return ChunkGrid(self.shape, chunk, self.dtype.itemsize, token_major=self.token_major)

    @property
    def _thread_bytes(self) -> int:
        """The memory of a thread that decodes gzip."""
        assert self._inflater is not None
        return self._inflater.thread_bytes + (self._stored.chunk_bytes if self.is_tall else 0)

    def use_threads(self, threads: int, allowed_bytes: int) -> None:
        """Decode gzip on at most ``threads`` threads: as many as fit in ``allowed_bytes``, or in what HDF5 needs."""
        if self._inflater is not None:
            room_bytes = max(allowed_bytes, self.staging_bytes(self.dtype))
            self._threads = max(1, min(threads, room_bytes // self._thread_bytes))
            if self.chunk_cache is not None and self.is_tall:
                self.chunk_cache.threads = self._threads

    def use_large_reads(self, *, has_room: bool) -> None:
        self._joins_heads = has_room and not (self.is_tall or self._reads_strips)

    def staging_bytes(self, compute_dtype: np.dtype) -> int:
        """One box, and the copies of a chunk that its filters make in buffers that grow by doubling."""
        joined_bytes = min(self._staged_grid.joined().box_bytes, JOINED_BYTES) if self._joins_heads else 0
        hdf5_bytes = max(self._box_bytes, joined_bytes) + self._chunk_copies_bytes()
        if self._inflater is None or self._threads == 1:
            return hdf5_bytes
        return max(hdf5_bytes, self._threads * self._thread_bytes)

    def read_uncached(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        wanted = self._stored_ranges(batch, heads, tokens)
        as_stored = self._stored.layout.physical(out)
        needs_no_copy = as_stored.dtype == self.dtype and as_stored.flags.c_contiguous
        if self._reads_strips or (self._plain is not None and needs_no_copy):
            self._read_slab(wanted, as_stored, f"tokens {tokens.start} to {tokens.stop}")
        elif not self._inflate(wanted, as_stored, self._threads):
            grid = self._staged_grid.joined() if self._joins_heads else self._staged_grid
            stage_bytes = min(grid.box_bytes, len(batch) * len(heads) * len(tokens) * grid.row_bytes)
            stage = _new_stage(stage_bytes, self.dtype)
            for box, target in grid.targets(batch, heads, tokens, out):
                raise_if_dropped()
                copy_elements(target, self._read_box((*box, Range(0, self.shape[3])), stage))
        self.bytes_read += out.size * self.dtype.itemsize

    def _decode(self, box: Box) -> np.ndarray:
        threads = 1  # the cache has its own threads for tall chunks
        if self._threads > 1 and not self.is_tall:
            spare_bytes = self.staging_bytes(self.dtype) - math.prod(map(len, box)) * self.dtype.itemsize
            threads = max(1, min(self._threads, spare_bytes // self._thread_bytes))
        return self._decode_on(threads, box)

    def _decode_on(self, threads: int, box: Box) -> np.ndarray:
        layout = self._stored.layout
        wanted = layout.order(box)
        elements = np.empty(tuple(map(len, wanted)), self.dtype)
        if self._inflate(wanted, elements, threads):
            return layout.logical(elements)
        return self._read_box(box, elements.reshape(-1))

    def _stored_ranges(self, batch: Range, heads: Range, tokens: Range) -> tuple[Range, ...]:
        """Return the range of each axis of the dataset that holds a block."""
        return self._stored.layout.order((batch, heads, tokens, Range(0, self.shape[3])))

    @property
    def decodes_whole_chunks(self) -> bool:
        return bool(self._stored.filters)

    def read_columns(self, batch: Range, heads: Range, tokens: Range, columns: Range) -> np.ndarray:
        block = self._decode_on(1, (batch, heads, tokens, columns))
        self.bytes_read += block.nbytes
        return block

    def column_staging_bytes(self, columns: int) -> int:
        return max(self._chunk_copies_bytes(), 0 if self._inflater is None else self._thread_bytes)

    def _read_box(self, box: Box, stage: np.ndarray) -> np.ndarray:
        """Read one box into ``stage`` without conversion; return it as a view with logical axes."""
        layout = self._stored.layout
        _, _, tokens, _ = box
        count = [len(axis) for axis in layout.order(box)]
        block = stage[: math.prod(count)].reshape(count)
        self._read_slab(layout.order(box), block, f"tokens {tokens.start} to {tokens.stop}")
        return layout.logical(block)

    def prefetch(self, batch: Range, heads: Range, tokens: Range) -> Iterator[None]:
        if self._file is None or not self.dataset:  # closed: ``read`` will raise the error
            return iter(())
        if self.is_tall:  # each block would read its chunks again
            return iter(())
        if self._stored.written_shape is not None:  # the map of chunks ends before the array does
            return iter(())
        return self._file.read_ahead(self._spans(batch, heads, tokens))

    def close(self) -> None:
        ChunkedTokens.close(self)
        Hdf5Input.close(self)
        if self._file is not None:
            self._file.close()

    def _spans(self, batch: Range, heads: Range, tokens: Range) -> Iterator[tuple[int, int]]:
        """Yield the byte ranges of the file that hold the chunks of these tokens, box by box.

        Those of the previous block are left out: a long chunk would be read again for each of its blocks.
        """
        if self._map is None:
            with storage_errors(self._label):
                self._map = chunk_map(self.dataset)
        if self._map is None:  # read-ahead would not help, or would take too long to prepare
            return
        previous = self._read_ahead
        requested: set[int] = set()
        for box in self._grid.boxes(batch, heads, tokens):
            new_extents = self._map.extents(self._chunk_indices(self._stored_ranges(*box))) - requested
            requested |= new_extents
            yield from coalesce(map(self._map.span, new_extents - previous))
        self._read_ahead = requested


def _new_stage(size_bytes: int, dtype: np.dtype) -> np.ndarray:
    """Return a buffer for one read. A small map would get no huge page, and its page faults outlast the read."""
    if size_bytes <= STAGE_BYTES:
        return heap_bytes(size_bytes).view(dtype)
    return allocate(size_bytes // dtype.itemsize, dtype)


def open_dataset(stored: StoredArray, locking: bool | str | None) -> h5py.Dataset:
    """Reopen the file of ``stored``, which the caller closes."""
    return open_for_reading(stored.path, locking)[encoded(stored.name)]


def open_chunked(stored: StoredArray, locking: bool | str | None) -> ChunkedSource:
    """Reopen the file of ``stored`` to read it block by block."""
    return ChunkedSource(open_dataset(stored, locking), stored, owns_file=True)
