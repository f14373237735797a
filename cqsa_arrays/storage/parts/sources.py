"""Read an array that consists of parts. Only a few of their files are open at a time."""

from __future__ import annotations

import math
import threading
from abc import abstractmethod
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from copy import copy
from itertools import accumulate, product
from typing import NamedTuple, Self, cast

import numpy as np

from ...scoring.ranges import Range
from ...system.caches import lazy_attribute
from ...system.errors import StorageError
from ..base.chunk_grid import ChunkGrid
from ..base.dtypes import check_widening, copy_elements
from ..base.placement import Indices
from ..base.tiles import shape_of, tile_shape, within
from ..reading.chunked_tokens import copied_cell
from ..reading.contiguous import mapped
from ..sources.chunk_cache import Box, ChunkCache
from ..sources.disk_allowance import DiskAllowance
from ..sources.source import MapSupport, Source, TokenSource
from ..sources.stored_array import StoredArray
from .files import PartFiles
from .source_chunks import tall_box

# Parts that stay open between reads. A part that needs a library holds memory; a contiguous one only a descriptor.
MAX_OPEN = 2
MAX_OPEN_CONTIGUOUS = 8
# Closed parts whose tall chunks stay decoded for the next sweep over the keys. Each takes a descriptor.
MAX_KEPT_CACHES = 32
# What HDF5 needs for one open file, and the copies of a chunk that its filters make.
LIBRARY_BYTES = 2 << 20
CHUNK_COPIES = 6
# The indices of an element, for the mappings of a virtual dataset.
INDEX_BYTES = 96
# Boxes are sized as if elements had this many bytes, which leaves room for these indices.
BOX_ITEMSIZE = 32
# The copies of a tall box while it is gathered, and how many of the copies of a chunk leave room for them.
BOX_COPIES = 3
SPARE_CHUNK_COPIES = 3
# Columns of a virtual dataset that are gathered at once. With fewer, opening its sources would take most of the time.
GATHERED_COLUMNS = 1 << 16


class PartsInput(Source):
    """An array that consists of the parts in ``files``. Subclasses read its tokens or its boxes.

    Its identity has no path, because each part is recorded and watched by itself.
    """

    has_cache = True

    def __init__(self, files: PartFiles) -> None:
        array = files.array
        self.files = files
        self.dtype = array.dtype
        self.content_key = array.content_key
        self.has_fill_values = any(file.encoding and file.encoding.fills for file in array.files)
        self.nan_fill = next((file.nan_fill for file in array.files if file.nan_fill), "")
        self.description = f"{array.description}, {array.parts_summary}{_encodings_note(array)}"
        self.chunks_note = _chunks_note(array)

    @lazy_attribute
    def identity(self) -> dict[str, object]:
        array = self.files.array
        return {"shape": list(array.shape), "dtype": array.dtype.name, "linked_from": array.paths}

    def use_scratch(self, folder: str | None) -> None:
        super().use_scratch(folder)
        self.files.scratch = folder

    def _gathering_itemsize(self) -> int:
        """Return the bytes that gathering a box of a virtual dataset takes for each element."""
        files = self.files.array.files
        placements = [placement for file in files if file.virtual for placement in file.virtual.placements]
        if not all(placement.is_evenly_spaced for placement in placements):
            return INDEX_BYTES
        return BOX_COPIES * max(max(file.dtype.itemsize, file.value_dtype.itemsize) for file in files)


class _Needs(NamedTuple):
    """What reading a part needs, and the units in which it is read."""

    staging_bytes: int
    held_bytes: int
    touched_bytes: int
    cell: tuple[int, int, int, int]
    whole_cell: tuple[int, int, int, int]


class PartPiece(NamedTuple):
    """The indices of a read that lie in one part, along the axis on which the parts are joined."""

    part: int
    in_part: Range  # counted from the start of the part
    in_request: slice  # counted from the first index that was asked for


class _OpenPart[S: Source]:
    """The open ``source`` of a part, and the number of reads that use it."""

    def __init__(self, source: S) -> None:
        self.source = source
        self.users = 0

    @lazy_attribute
    def mapped(self) -> S:
        return mapped(self.source)


class _OpenParts[S: Source]:
    """The open sources of the parts. The least recently used ones are closed. Any thread may use it."""

    def __init__(self, files: PartFiles, open_source: Callable[[StoredArray], S], max_open: int) -> None:
        self._files = files
        self._open_source = open_source
        self._max_open = max_open
        self._lock = threading.RLock()  # the garbage collector may end a prefetch while it is held
        self._parts: OrderedDict[int, _OpenPart[S]] = OrderedDict()
        self._kept_caches: OrderedDict[int, ChunkCache] = OrderedDict()
        self._closed_bytes_read = 0

    @property
    def bytes_read(self) -> int:
        with self._lock:
            return self._closed_bytes_read + sum(part.source.bytes_read for part in self._parts.values())

    def chunk_caches(self) -> list[ChunkCache]:
        with self._lock:
            of_open_parts = [part.source.innermost.chunk_cache for part in self._parts.values()]
            return [cache for cache in (*of_open_parts, *self._kept_caches.values()) if cache is not None]

    def is_open(self, number: int) -> bool:
        return number in self._parts

    @contextmanager
    def using(self, number: int) -> Iterator[_OpenPart[S]]:
        """Yield a part, which stays open meanwhile."""
        with self._lock:
            if number not in self._parts:
                unused = [other for other, part in self._parts.items() if not part.users]
                self._close(unused[: max(0, len(self._parts) + 1 - self._max_open)])
                self._parts[number] = _OpenPart(self._open(number))
            self._parts.move_to_end(number)
            part = self._parts[number]
            part.users += 1
        try:
            yield part
        finally:
            with self._lock:
                part.users -= 1

    def close(self) -> None:
        with self._lock:
            self._close(list(self._parts))
            self._drop_caches(0)

    def _open(self, number: int) -> S:
        source = self._open_source(self._files.unchanged_part(number))
        cache = source.innermost.chunk_cache
        if cache is not None and number in self._kept_caches:
            cache.swap_chunks(self._kept_caches.pop(number))
        self._drop_caches(MAX_KEPT_CACHES)
        return source

    def _drop_caches(self, kept: int) -> None:
        while len(self._kept_caches) > kept:
            _, cache = self._kept_caches.popitem(last=False)
            cache.close()

    def _close(self, numbers: list[int]) -> None:
        for number in numbers:
            source = self._parts.pop(number).source
            self._closed_bytes_read += source.bytes_read
            cache = source.innermost.chunk_cache
            if cache is not None:
                self._kept_caches[number] = cache.detached()
            source.close()


class JoinedInput[S: Source](PartsInput):
    """Parts that follow each other along one axis. Each is read by its own source, as if it were the only one."""

    _mapping: MapSupport

    def __init__(self, files: PartFiles, open_source: Callable[[StoredArray], S]) -> None:
        super().__init__(files)
        assert files.spans is not None
        self._spans = files.spans
        self._starts = [0, *accumulate(span.length for span in self._spans)]
        self.allowance: DiskAllowance | None = None  # for the caches of the parts that are opened from now on
        self._open_plain = open_source
        self._is_mapped = False
        self._threads: tuple[int, int] | None = None
        is_contiguous = all(files.array.parts[span.part].offset is not None for span in self._spans)
        self._max_open = min(len(self._spans), MAX_OPEN_CONTIGUOUS if is_contiguous else MAX_OPEN)
        self._open_parts = _OpenParts(files, self._open_part, self._max_open)
        self._measure_parts()

    @abstractmethod
    def _measure_parts(self) -> None:
        """Note what the ``_largest_sources`` need, and their ``_mapping``."""

    @property
    def bytes_read(self) -> int:  # type: ignore[override]
        return self._open_parts.bytes_read

    def chunk_caches(self) -> list[ChunkCache]:
        """Return the caches of the parts that are open, and those that are kept."""
        return self._open_parts.chunk_caches()

    def use_threads(self, threads: int, allowed_bytes: int) -> None:
        """Let each part decode its chunks on threads, as ``ChunkedSource.use_threads`` does."""
        if self._threads != (threads, allowed_bytes):
            self._threads = threads, allowed_bytes
            self._open_parts.close()
            self._measure_parts()

    def mapping(self) -> MapSupport:
        return self._mapping

    def with_map(self) -> Self:
        clone = copy(self)
        clone._is_mapped = True
        return clone

    def close(self) -> None:
        self._open_parts.close()

    def _pieces(self, joined: Range) -> Iterator[PartPiece]:
        """Divide the indices ``joined`` of the whole array among its parts."""
        first_span = bisect_right(self._starts, joined.start) - 1
        stop_span = bisect_right(self._starts, joined.stop - 1)
        for index in range(first_span, stop_span):
            span = self._spans[index]
            common = joined & Range(self._starts[index], self._starts[index + 1])
            in_part = common.shifted(span.first - self._starts[index])
            yield PartPiece(span.part, in_part, common.within(joined))

    @contextmanager
    def _using(self, number: int) -> Iterator[S]:
        """Yield the source that reads a part, which stays open meanwhile."""
        with self._open_parts.using(number) as part:
            yield part.mapped if self._is_mapped else part.source

    def _open_part(self, part: StoredArray) -> S:
        source = self._open_plain(part)
        stored = source.innermost
        stored.use_scratch(self.scratch)
        if stored.chunk_cache is not None:
            stored.chunk_cache.allowance = self.allowance
        if self._threads is not None:
            stored.use_threads(*self._threads)
        return source

    def _largest_sources(self) -> Iterator[S]:
        """Open the ``_largest_parts`` in turn."""
        for number in self._largest_parts:
            with closing(self._open_part(self.files.unchanged_part(number))) as source:
                yield source

    @lazy_attribute
    def _largest_parts(self) -> set[int]:
        """The numbers of the parts that may need the most memory.

        For each form of storage, these are the longest part and the parts with the largest and the tallest chunks.
        """
        array = self.files.array
        axis = array.token_axis
        largest: dict[object, tuple[int, int]] = {}
        for span in self._spans:
            part = array.parts[span.part]
            decoding = part.encoding and (part.encoding.decodes_in_place, part.encoding.dtype)
            form = part.kind, part.filters, part.dtype, decoding, part.fortran, part.compressed_member is None
            sizes = {"tokens": part.shape[axis]}
            if part.chunks:
                sizes |= {"chunk": math.prod(part.chunks), "chunk tokens": part.chunks[axis]}
            for measure, size in sizes.items():
                largest[form, measure] = max(largest.get((form, measure), (0, 0)), (size, span.part))
        return {number for _, number in largest.values()}


class JoinedSource(JoinedInput[TokenSource], TokenSource):
    """A TokenSource whose tokens are spans of its parts."""

    _has_large_reads = False

    def __init__(self, files: PartFiles, open_source: Callable[[StoredArray], TokenSource]) -> None:
        super().__init__(files, open_source)
        self.shape = files.array.logical_shape
        self.layout = files.array.layout
        most_demanding = max(self._needs)  # by staging_bytes, which is the first field
        self.cell = most_demanding.cell
        self.whole_cell = most_demanding.whole_cell
        self.held_bytes = max(need.held_bytes for need in self._needs) * self._max_open
        self.touched_bytes = max(need.touched_bytes for need in self._needs)

    def use_large_reads(self, *, has_room: bool) -> None:
        has_heads_to_join = math.prod(self.shape[:2]) > 1
        if has_heads_to_join and has_room != self._has_large_reads:
            self._has_large_reads = has_room
            self._open_parts.close()
            self._measure_parts()

    def _open_part(self, part: StoredArray) -> TokenSource:
        source = super()._open_part(part)
        source.use_large_reads(has_room=self._has_large_reads)
        return source

    def staging_bytes(self, compute_dtype: np.dtype) -> int:
        return max(need.staging_bytes for need in self._needs)

    def read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        check_widening(self.dtype, out.dtype, self.files.array.label)
        for piece in self._pieces(tokens):
            with self._using(piece.part) as source:
                source.read(batch, heads, piece.in_part, out[:, :, piece.in_request])

    def prefetch(self, batch: Range, heads: Range, tokens: Range) -> Iterator[None]:
        with suppress(StorageError):  # ``read`` will raise it
            for piece in self._pieces(tokens):
                # Opening a part through a library would close one that is being read.
                if self.files.array.parts[piece.part].offset is not None or self._open_parts.is_open(piece.part):
                    with self._open_parts.using(piece.part) as part:
                        yield from part.source.prefetch(batch, heads, piece.in_part)

    def _measure_parts(self) -> None:
        needs = []
        mappings = []
        for source in self._largest_sources():
            staging_bytes = source.staging_bytes(self.dtype)
            whole_cell = copied_cell(source)
            needs.append(_Needs(staging_bytes, source.held_bytes, source.touched_bytes, source.cell, whole_cell))
            mappings.append(source.mapping())
        self._needs = needs
        self._mapping = map_of_parts(mappings)


def map_of_parts(mappings: Sequence[MapSupport]) -> MapSupport:
    """Combine the ``mapping`` of all parts. A part that cannot be mapped does not keep the others from it."""
    window_bytes = max(mapping.window_bytes for mapping in mappings)
    mappable = [mapping for mapping in mappings if mapping.window_bytes]
    for mapping in mappable or mappings:
        if mapping.obstacle:
            return MapSupport(window_bytes, mapping.obstacle)
    return MapSupport(window_bytes)


def _encodings_note(array: StoredArray) -> str:
    """Say how the parts are decoded, for plans; "" if none is."""
    encodings = list(dict.fromkeys(str(file.encoding or "") for part in array.parts for file in part.files))
    if len(encodings) <= 1:
        return "".join(f", {encoding}" for encoding in encodings if encoding)
    return f", each decoded by its own attributes, such as {next(filter(None, encodings))}"


def _chunks_note(array: StoredArray) -> str:
    """Describe the largest chunks of any part, for errors; "" if no part has chunks."""
    return max(array.files, key=lambda part: part.chunk_bytes).chunks_note


class PlacedSource(PartsInput, TokenSource):
    """A TokenSource for any mappings of a virtual dataset. ``read_wanted`` opens the parts again for each box.

    Sources with tall chunks or few features are gathered in tall boxes, which a ``ChunkCache`` keeps.
    """

    def __init__(self, files: PartFiles, read_wanted: Callable[[list[Indices]], np.ndarray]) -> None:
        super().__init__(files)
        self._read_wanted = read_wanted
        self.shape = files.array.logical_shape
        self.layout = files.array.layout
        self._grid = ChunkGrid(self.shape, None, BOX_ITEMSIZE, token_major=self.token_major)
        self.cell = self._grid.cell
        self.description += ", gathered block by block"
        self._read_grid = self._grid
        self._chunk_bytes = max(part.chunk_bytes for part in files.array.files)
        box = tall_box(files.array, self._grid.box, self._max_box_elements)
        if box is None:
            self.column_unit = GATHERED_COLUMNS
        else:  # the cache holds whole vectors
            self.chunk_cache = ChunkCache(self.shape, box, self.dtype, self._gather)

    def use_large_reads(self, *, has_room: bool) -> None:
        self._read_grid = self._grid.joined() if has_room and self.chunk_cache is None else self._grid

    @property
    def _box_bytes(self) -> int:
        return self._read_grid.box_bytes // BOX_ITEMSIZE * INDEX_BYTES

    def staging_bytes(self, compute_dtype: np.dtype) -> int:
        return self._box_bytes + CHUNK_COPIES * self._chunk_bytes + LIBRARY_BYTES

    def read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        check_widening(self.dtype, out.dtype, self.files.array.label)
        if self.chunk_cache is not None:
            self.chunk_cache.read(batch, heads, tokens, out)
            return
        for box, target in self._read_grid.targets(batch, heads, tokens, out):
            copy_elements(target, self._gather((*box, Range(0, self.shape[3]))))

    def read_columns(self, batch: Range, heads: Range, tokens: Range, columns: Range) -> np.ndarray:
        wanted = batch, heads, tokens, columns
        block = np.empty(shape_of(wanted), self.dtype)
        box_shape = tile_shape(block.shape, itemsize=1, max_bytes=self._max_box_elements)
        for box in product(*map(Range.split, wanted, box_shape)):
            block[within(box, wanted)] = self._gather(cast("Box", box))
        return block

    def column_staging_bytes(self, columns: int) -> int:
        return columns * self._gathering_itemsize() + CHUNK_COPIES * self._chunk_bytes + LIBRARY_BYTES

    def close(self) -> None:
        if self.chunk_cache is not None:
            self.chunk_cache.close()

    def _gather(self, box: Box) -> np.ndarray:
        block = self._read_wanted([range(axis.start, axis.stop) for axis in self.layout.order(box)])
        self.bytes_read += block.nbytes
        return self.layout.logical(block)

    @lazy_attribute
    def _max_box_elements(self) -> int:
        """The size of the largest box that can be gathered within ``staging_bytes``."""
        return (self._box_bytes + SPARE_CHUNK_COPIES * self._chunk_bytes) // self._gathering_itemsize()
