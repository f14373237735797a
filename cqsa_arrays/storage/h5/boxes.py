"""Read boxes of chunked, compressed and other data that need HDF5."""

from __future__ import annotations

import math

import h5py
import numpy as np

from ..base.tiles import Box, Shape, shape_of, tile_shape, usual_tile
from ..sources.box_source import BoxSource
from ..sources.stored_array import StoredArray
from .chunked import Hdf5Input
from .strips import STRIP_BYTES


class Hdf5Boxes(Hdf5Input, BoxSource):
    """A BoxSource over an open h5py ``dataset``, described by ``stored``. Closes its file if ``owns_file``."""

    def __init__(self, dataset: h5py.Dataset, stored: StoredArray, *, owns_file: bool) -> None:
        super().__init__(dataset, stored, owns_file=owns_file)
        self.shape = stored.shape
        self._chunks = stored.chunks
        self._is_transposed = stored.transposed
        self.tile = self._tile()

    def _tile(self) -> Shape | None:
        """Return a tile with at least one chunk for each thread."""
        if not self._chunks:
            return None
        itemsize = self.dtype.itemsize
        usual = usual_tile(self.shape, itemsize, self._chunks)
        threads_bytes = self._threads * self._stored.chunk_bytes
        for_threads = tile_shape(self.shape, itemsize, self._chunks, max_bytes=threads_bytes)
        return max(usual, for_threads, key=math.prod)

    def use_threads(self, threads: int, allowed_bytes: int) -> None:
        """Decode gzip on at most ``threads`` threads: as many as fit in ``allowed_bytes``."""
        if self._inflater is not None:
            thread_bytes = self._stored.chunk_bytes + self._inflater.thread_bytes  # with its chunk of the tile
            self._threads = max(1, min(threads, allowed_bytes // thread_bytes))
            self.tile = self._tile()

    def staging_bytes(self, elements: int) -> int:
        """A strip, or the copies of a chunk that HDF5's filters or our threads make."""
        hdf5_bytes = self._chunk_copies_bytes()
        if self._plain is not None:
            hdf5_bytes += min(STRIP_BYTES, max(elements * self.dtype.itemsize, self._stored.chunk_bytes))
        if self._inflater is None or self._threads == 1:
            return hdf5_bytes
        return max(hdf5_bytes, self._threads * self._inflater.thread_bytes)

    def read(self, box: Box) -> np.ndarray:
        wanted = box[::-1] if self._is_transposed else box
        elements = np.empty(shape_of(wanted), self.dtype)
        if not self._inflate(wanted, elements, self._threads):
            self._read_slab(wanted, elements, f"the elements from {[axis.start for axis in wanted]} on")
        self.bytes_read += elements.nbytes
        return elements.T if self._is_transposed else elements
