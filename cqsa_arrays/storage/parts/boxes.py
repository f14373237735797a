"""Read boxes of an array that consists of parts. Only a few of their files are open at a time."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import suppress

import numpy as np

from ...scoring.ranges import Range
from ...system.errors import StorageError
from ..base.placement import Indices
from ..base.tiles import MIN_TILE_BYTES, Box, shape_of, split, tile_shape, within
from ..sources.box_source import BoxSource
from ..sources.stored_array import StoredArray
from .files import PartFiles
from .source_chunks import unit_extents
from .sources import CHUNK_COPIES, LIBRARY_BYTES, SPARE_CHUNK_COPIES, JoinedInput, PartsInput, map_of_parts


class JoinedBoxes(JoinedInput[BoxSource], BoxSource):
    """A BoxSource over parts that follow each other along one axis. Each is read by its own source."""

    def __init__(self, files: PartFiles, open_source: Callable[[StoredArray], BoxSource]) -> None:
        array = files.array
        self.shape = array.shape
        self._axis = array.token_axis  # along which the parts are joined
        if array.transposed:
            self._axis = len(array.shape) - 1 - array.token_axis
        super().__init__(files, open_source)

    def read(self, box: Box) -> np.ndarray:
        pieces = []  # joined afterwards, so that no second box is held while a chunk is decoded
        for piece in self._pieces(box[self._axis]):
            with self._using(piece.part) as source:
                pieces.append(source.read(self._with_range(box, piece.in_part)))
        if len(pieces) == 1:
            return pieces[0].astype(self.box_dtype, copy=False)
        return np.concatenate(pieces, self._axis, dtype=self.box_dtype, casting="unsafe")

    def staging_bytes(self, elements: int) -> int:
        """What reading a piece takes, or all pieces while they are joined."""
        pieces_bytes = elements * max(part.box_dtype.itemsize for part in self._models)
        wider_bytes = max(0, pieces_bytes - elements * self.box_dtype.itemsize)
        return max(pieces_bytes, wider_bytes + max(part.staging_bytes(elements) for part in self._models))

    def prefetch(self, box: Box) -> Iterator[None]:
        with suppress(StorageError):  # ``read`` will raise it
            for piece in self._pieces(box[self._axis]):
                with self._open_parts.using(piece.part) as part:
                    yield from part.source.prefetch(self._with_range(box, piece.in_part))

    def _with_range(self, box: Box, joined: Range) -> Box:
        """Return ``box`` with another range of the axis along which the parts are joined."""
        return *box[: self._axis], joined, *box[self._axis + 1 :]

    def _measure_parts(self) -> None:
        self._models = []  # they are closed, but still tell their needs
        mappings = []
        for source in self._largest_sources():
            self._models.append(source)
            mappings.append(source.mapping())
        self._mapping = map_of_parts(mappings)
        self.held_bytes = max(part.held_bytes for part in self._models) * self._max_open
        self.touched_bytes = max(part.touched_bytes for part in self._models)
        tiles = [part.tile for part in self._models if part.tile is not None]
        if tiles:
            largest = max(tiles, key=math.prod)
            max_bytes = MIN_TILE_BYTES // 8  # joining small parts takes memory, and each is read by itself anyway
            self.tile = tile_shape(self.shape, self.box_dtype.itemsize, largest, max_bytes=max_bytes)


class PlacedBoxes(PartsInput, BoxSource):
    """A BoxSource for any mappings of a virtual dataset. ``read_wanted`` opens the parts again for each tile."""

    def __init__(self, files: PartFiles, read_wanted: Callable[[list[Indices]], np.ndarray]) -> None:
        super().__init__(files)
        array = files.array
        self._read_wanted = read_wanted
        self.shape = array.shape
        self.description += ", gathered block by block"
        self._chunk_bytes = max(part.chunk_bytes for part in array.files)
        # A tile has the shape of what one source stores together, as far as the memory of a chunk allows.
        max_elements = max(MIN_TILE_BYTES, SPARE_CHUNK_COPIES * self._chunk_bytes) // self._gathering_itemsize()
        unit = tile_shape(unit_extents(array), 1, max_bytes=max_elements)
        tile = tile_shape(array.as_stored.shape, 1, unit, max_bytes=max_elements)
        self.tile = tile[::-1] if array.transposed else tile

    def read(self, box: Box) -> np.ndarray:
        assert self.tile is not None
        elements = np.empty(shape_of(box), self.box_dtype)
        for part in split(box, self.tile):
            elements[within(part, box)] = self.read_tile(part)
        return elements

    def read_tile(self, box: Box) -> np.ndarray:
        gathered = self._read_wanted([range(axis.start, axis.stop) for axis in box])
        elements = gathered.astype(self.box_dtype, copy=False)
        self.bytes_read += elements.nbytes
        return elements

    def staging_bytes(self, elements: int) -> int:
        assert self.tile is not None
        copies_bytes = min(elements, math.prod(self.tile)) * (self._gathering_itemsize() - self.dtype.itemsize)
        return copies_bytes + (CHUNK_COPIES - SPARE_CHUNK_COPIES) * self._chunk_bytes + LIBRARY_BYTES
