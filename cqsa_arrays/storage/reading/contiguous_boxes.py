"""Read boxes of contiguous data in a file, through a memory map or by position, without HDF5 or a lock."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from ..base.rawfile import coalesce
from ..base.tiles import Box, shape_of
from ..sources.box_source import BoxSource
from ..sources.source import MapSupport
from ..sources.stored_array import StoredArray
from .contiguous import MIN_WINDOW_BYTES, ContiguousInput
from .strided_boxes import STAGE_BYTES, StridedArray


class ContiguousBoxes(ContiguousInput, BoxSource):
    """A BoxSource over a ``stored`` array that has an offset."""

    def __init__(self, stored: StoredArray) -> None:
        super().__init__(stored)
        assert stored.offset is not None
        self.shape = stored.shape
        self._elements = StridedArray(stored.shape, stored.dtype, stored.offset, fortran=stored.fortran)
        self._size_bytes = stored.nbytes
        self._fortran = stored.fortran
        if stored.fortran:
            self.description += ", transposed block by block"

    def read(self, box: Box) -> np.ndarray:
        elements = np.empty(shape_of(box), self.dtype)
        self.read_into(box, elements)
        return elements

    def read_into(self, box: Box, out: np.ndarray) -> None:
        """Like ``read``, into an array ``out`` of the stored type."""
        self._elements.read(box, out, self._read_into)

    def staging_bytes(self, elements: int) -> int:
        """A buffer for one read, and as much of a map, less the window that plans count for each thread."""
        span_bytes = min(self._elements.max_span_bytes(elements), self._size_bytes)
        return span_bytes if self._fortran else span_bytes + max(0, span_bytes - MIN_WINDOW_BYTES)

    def mapping(self) -> MapSupport:
        """Return whether boxes can be read through a memory map. Its window is as large as the largest read."""
        if self._fortran:
            return MapSupport(window_bytes=0, obstacle="transposed from many short reads")
        return self._mapping_by(window_bytes=STAGE_BYTES)

    def prefetch(self, box: Box) -> Iterator[None]:
        byte_ranges = ((span.start, span.stop) for _, span in self._elements.spans(box))
        return self._file.read_ahead(coalesce(byte_ranges))
