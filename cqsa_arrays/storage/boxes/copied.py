"""Copy an array that is costly to read to a temporary file, in an order from which any box is read cheaply.

Neighbouring patches and windows return to the same elements many times, and a chunk serves many boxes.

The array is read in *tiles* of whole chunks. A *band* is as many tiles as give long runs in C order; if the chunks
divide only the last axis, it is the whole array. The file holds each band in C order. Writing a tile to its final
places could take one call for each element, so a band is sorted in two passes, by *pages* that are contiguous in it:

1. Each tile is cut at the borders of the pages, and each piece is appended to its page.
2. Each page is read, put into C order, and written back.

Both passes hold only a tile or two pages, whichever axes the chunks divide.
"""

from __future__ import annotations

import math
import threading
from collections import Counter, OrderedDict
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from ...system.arithmetic import ceil_div, round_up
from ...system.errors import StorageError
from ...system.platforms import host
from ...system.workers import raise_if_dropped
from ..base.rawfile import RawFile
from ..base.strides import in_c_order
from ..base.tiles import MIN_TILE_BYTES, Box, Shape, enclosing, moved, shape_of, split, tile_shape, whole, within
from ..reading.strided_boxes import STAGE_BYTES, StridedArray
from ..sources.box_source import BoxSource, WrappedBoxes
from ..sources.chunk_cache import temporary_file
from ..sources.disk_allowance import DiskAllowance
from ..sources.source import NO_MAP, MapSupport

# A band has runs of at least this many elements that are consecutive in the array, if the array has as many.
MIN_RUN_ELEMENTS = 1 << 13
# A page is about as large as a tile, but at most this large.
MAX_PAGE_BYTES = 16 << 20


@dataclass(frozen=True, slots=True)
class Division:
    """The shapes of the largest ``tile``, ``band`` and ``page`` of an array."""

    tile: Shape
    band: Shape
    page: Shape

    @classmethod
    def of(cls, shape: Shape, tile: Shape, itemsize: int) -> Division:
        """Return the division of an array of ``shape`` that is read in boxes of ``tile``.

        >>> Division.of((512, 512, 512), (64, 64, 64), 4)
        Division(tile=(64, 64, 64), band=(64, 64, 512), page=(8, 64, 512))
        """
        band = _band_shape(shape, tile)
        tile_bytes = math.prod(tile) * itemsize
        page_bytes = min(max(MIN_TILE_BYTES, tile_bytes), MAX_PAGE_BYTES)
        page = tile_shape(band, itemsize, max_bytes=page_bytes)
        return cls(tile, band, page)


def _band_shape(shape: Shape, tile: Shape) -> Shape:
    """Join tiles, from the last axis to the first, until their runs in C order have ``MIN_RUN_ELEMENTS``."""
    band = list(tile)
    for axis in reversed(range(len(shape))):
        inner_elements = math.prod(band[axis + 1 :])
        min_length = ceil_div(MIN_RUN_ELEMENTS, inner_elements)
        band[axis] = min(shape[axis], round_up(min_length, tile[axis]))
        if band[axis] < shape[axis]:  # the runs end on this axis, and are long enough
            break
    return tuple(band)


class _DiskFullError(Exception):
    """The temporary file cannot be written. Unlike a StorageError of the array, this does not end the call."""


class TemporaryCopy:
    """The bands of one array that have been read. Each method takes a source of that array. Threads take turns.

    If the disk has no room for all bands, the least recently used one is replaced. If it has room for none, boxes are
    read from the source. ``max_bytes`` limits the file further, but not below one band.
    """

    def __init__(self, max_bytes: int | None = None) -> None:
        self._max_bytes = max_bytes
        self.folder: str | None = None
        self.allowance: DiskAllowance | None = None  # None until a call has a plan
        self.expected_bytes = 0  # the size of the file when it is full
        self._lock = threading.Lock()
        self._division: Division | None = None  # None until the file is needed
        self._file: RawFile | None = None
        self._offsets: OrderedDict[Box, int] = OrderedDict()  # of the bands in the file
        self._free_offsets = range(0)

    def read(self, source: BoxSource, box: Box) -> np.ndarray:
        """Do what ``source.read`` does."""
        elements = np.empty(shape_of(box), source.box_dtype)
        with self._lock:
            if self._division is None:
                assert source.tile is not None
                self._create_file(source, source.tile)
            assert self._division is not None
            for part in split(box, self._division.band):
                band = enclosing(part, self._division.band, source.shape)
                if self._store(source, band, raise_if_dropped):
                    self._read_stored(band, part, elements[within(part, box)])
                else:
                    for piece in split(part, self._division.tile):
                        raise_if_dropped()
                        elements[within(piece, box)] = source.read_tile(piece)
        return elements

    def fill(self, source: BoxSource, spare_bytes: int, check: Callable[[], None]) -> None:
        """Copy the whole array now, if that takes fewer reads with ``spare_bytes`` than later without them."""
        with self._lock:
            if self._division is not None and len(self._offsets) == self._band_count(source):
                return
            tile = source.large_tile(spare_bytes)
            if tile is None:
                return
            self._remove_file()
            self._create_file(source, tile)
            assert self._division is not None
            has_room = len(self._free_offsets) >= self._band_count(source)
            bands = split(whole(source.shape), self._division.band)
            is_complete = has_room and all(self._store(source, band, check) for band in bands)
            if not is_complete:
                self._remove_file()
                self._division = None  # later reads have no memory for such tiles
            host.release_free_memory()  # the heap would keep the slices, while a run takes the same budget again

    @property
    def max_growth_bytes(self) -> int:
        """The most space that the file may still take."""
        return len(self._free_offsets) * self._free_offsets.step

    def clear(self) -> None:
        """Remove the file. The next one is sized for the space that is then left."""
        with self._lock:
            self._remove_file()
            self._division = None

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
        if self.allowance is not None:
            self.allowance.give_back(self.expected_bytes, self.expected_bytes)
        self.expected_bytes = 0

    def _band_count(self, source: BoxSource) -> int:
        assert self._division is not None
        return math.prod(map(ceil_div, source.shape, self._division.band))

    def _create_file(self, source: BoxSource, tile: Shape) -> None:
        itemsize = source.box_dtype.itemsize
        self._division = Division.of(source.shape, tile, itemsize)
        self._file, room_bytes = temporary_file(self.folder)
        band_bytes = math.prod(self._division.band) * itemsize
        if self._max_bytes is not None:
            room_bytes = min(room_bytes, max(self._max_bytes, band_bytes))
        bands = min(self._band_count(source), room_bytes // band_bytes)
        if self.allowance is not None:
            bands = self.allowance.take(bands, band_bytes, prefers_all=True)
            self.allowance.expect(bands * band_bytes)
        self.expected_bytes = bands * band_bytes
        self._free_offsets = range(0, self.expected_bytes, band_bytes)

    def _remove_file(self) -> None:
        self.close()
        self._offsets.clear()
        self._free_offsets = range(0)

    def _read_stored(self, band: Box, part: Box, out: np.ndarray) -> None:
        assert self._file is not None
        stored = StridedArray(shape_of(band), out.dtype, self._offsets[band])
        stored.read(moved(part, [axis.start for axis in band]), out, self._file.read_into)

    def _store(self, source: BoxSource, band: Box, check: Callable[[], None]) -> bool:
        """Copy ``band`` to the file, unless it is there. Return False if the file has no room.

        ``check`` is called before each tile and page, and may raise. The band's place then stays free.
        """
        if band in self._offsets:
            self._offsets.move_to_end(band)
            return True
        if not self._free_offsets:
            if not self._offsets:
                return False
            _, evicted = self._offsets.popitem(last=False)
            band_bytes = self._free_offsets.step
            self._free_offsets = range(evicted, evicted + band_bytes, band_bytes)
        offset = self._free_offsets[0]
        stored = StridedArray(shape_of(band), source.box_dtype, offset)
        try:
            self._append_to_pages(source, band, stored, check)
            self._sort_pages(shape_of(band), source.box_dtype, stored, check)
        except _DiskFullError:  # give the space back, and do without
            self._remove_file()
            return False
        self._free_offsets = self._free_offsets[1:]
        self._offsets[band] = offset
        return True

    def _append_to_pages(self, source: BoxSource, band: Box, stored: StridedArray, check: Callable[[], None]) -> None:
        assert self._division is not None
        page_shape = self._division.page
        corner = [axis.start for axis in band]
        filled_bytes: Counter[int] = Counter()  # by the position of each page
        for tile in split(band, self._division.tile):
            check()
            elements = source.read_tile(tile)
            in_band = moved(tile, corner)
            for piece in split(in_band, page_shape):
                page = enclosing(piece, page_shape, shape_of(band))
                position = stored.position(page)
                end = position + filled_bytes[position]
                filled_bytes[position] += self._write(elements[within(piece, in_band)], end)
            del elements  # before the next tile is read

    def _sort_pages(self, band_shape: Shape, dtype: np.dtype, stored: StridedArray, check: Callable[[], None]) -> None:
        assert self._division is not None
        assert self._file is not None
        for page in split(whole(band_shape), self._division.page):
            check()
            pieces = list(split(page, self._division.tile))
            if len(pieces) == 1:
                continue
            appended = np.empty(math.prod(shape_of(page)), dtype)
            self._file.read_into(appended, stored.position(page))
            in_order = np.empty(shape_of(page), dtype)
            start = 0
            for piece in pieces:
                target = in_order[within(piece, page)]
                target[...] = appended[start : start + target.size].reshape(target.shape)
                start += target.size
            self._write(in_order, stored.position(page))
            del appended, in_order, target  # before those of the next page are allocated

    def _write(self, elements: np.ndarray, position: int) -> int:
        """Write ``elements`` in C order, and return their size in bytes."""
        assert self._file is not None
        try:
            self._file.write_from(in_c_order(elements), position)
        except StorageError as error:
            raise _DiskFullError from error
        return elements.nbytes


class CopiedBoxes(WrappedBoxes):
    """A BoxSource that reads each tile of ``original`` once. Sources of the same array may share their ``copy``."""

    def __init__(self, original: BoxSource) -> None:
        super().__init__(original)
        self.copy = TemporaryCopy()
        self.has_cache = True
        self.description += ", copied once to a temporary file"

    def read(self, box: Box) -> np.ndarray:
        return self.copy.read(self.original, box)

    def staging_bytes(self, elements: int) -> int:
        """A tile while it is read or cut into pieces, two pages, or the buffer of a read from the file."""
        assert self.original.tile is not None
        itemsize = self.box_dtype.itemsize
        division = Division.of(self.shape, self.original.tile, itemsize)
        tile_elements = math.prod(division.tile)
        page_bytes = math.prod(division.page) * itemsize
        tile_bytes = tile_elements * itemsize + max(self.original.staging_bytes(tile_elements), page_bytes)
        stage_bytes = min(STAGE_BYTES, math.prod(division.band) * itemsize)
        return max(tile_bytes, 2 * page_bytes, stage_bytes)

    def mapping(self) -> MapSupport:
        """Boxes come from the temporary file, so a map of the original would not help."""
        return NO_MAP

    def use_scratch(self, folder: str | None) -> None:
        super().use_scratch(folder)
        self.copy.folder = folder

    def close(self) -> None:
        self.copy.close()
        super().close()


def copied_if_costly(source: BoxSource) -> BoxSource:
    """Return ``source``, behind a temporary copy unless it reads any box cheaply."""
    return source if source.tile is None else CopiedBoxes(source)
