"""Decode the gzip chunks of an HDF5 dataset outside h5py, whose lock lets only one thread decode at a time."""

from __future__ import annotations

import math
import sys

import deflate
import h5py
import numpy as np

from ...scoring.ranges import Range
from ...system.caches import lazy_attribute
from ...system.library_internals import h5py_lock
from ..base.strides import compact_slices, copy_rows
from ..base.tiles import intersection, within
from .chunkmap import has_written_chunks

# HDF5's numbers of these filters.
_DEFLATE = 1
_SHUFFLE = 2
# For smaller chunks, Python's work per chunk outweighs what threads gain.
MIN_CHUNK_BYTES = 16 << 10
# The stack and heap of a thread, with libdeflate's tables.
_THREAD_BYTES = 256 << 10
# Bytes that are unshuffled at a time, so that no third copy of a chunk is needed.
_UNSHUFFLE_BYTES = 256 << 10


class ChunkInflater:
    """Decodes single chunks of ``dataset``, whose elements are ``dtype``. Any number of threads may use it."""

    def __init__(self, dataset: h5py.Dataset, dtype: np.dtype, *, shuffled: bool) -> None:
        self._id = dataset.id
        self._shape = dataset.chunks
        self._dtype = dtype
        self._shuffled = shuffled
        self._chunk_bytes: int = math.prod(self._shape) * dtype.itemsize
        self.thread_bytes = 2 * self._chunk_bytes + _THREAD_BYTES  # a chunk as stored, and inflated
        if shuffled:
            self.thread_bytes += min(self._chunk_bytes, _UNSHUFFLE_BYTES)

    @lazy_attribute
    def _has_written_chunks(self) -> bool:
        return has_written_chunks(self._id)

    def copy(self, index: tuple[int, ...], wanted: tuple[Range, ...], block: np.ndarray) -> bool:
        """Copy the chunk ``index`` to its place in ``block``, which holds the ``wanted`` range of each axis.

        ``index`` counts chunks on each axis. Return False if the chunk is unwritten, damaged, or has skipped a filter.
        """
        chunk_box = tuple(Range(i * size, (i + 1) * size) for i, size in zip(index, self._shape, strict=True))
        overlap = intersection(chunk_box, wanted)
        in_chunk = within(overlap, chunk_box)
        out = block[within(overlap, wanted)]
        try:
            if not self._has_written_chunks:
                return False
            with h5py_lock():  # older releases of h5py do not take it here, and HDF5 is not thread-safe
                skipped_filters, data = self._id.read_direct_chunk(tuple(axis.start for axis in chunk_box))
            if skipped_filters:
                return False
            data = deflate.zlib_decompress(data, self._chunk_bytes)
        except (OSError, RuntimeError, ValueError, MemoryError, deflate.DeflateError):
            return False
        if len(data) != self._chunk_bytes:
            return False
        chunk = np.frombuffer(data, self._dtype).reshape(self._shape)[in_chunk]
        if not self._shuffled:
            copy_rows(out, chunk)
            return True
        # The shuffle filter stores the first bytes of all elements, then the second bytes, and so on.
        planes = np.frombuffer(data, np.uint8).reshape(chunk.itemsize, *self._shape)[:, *in_chunk]
        # ``chunk`` gives only the shape and strides here: its bytes are still shuffled.
        for piece in compact_slices(chunk.shape, chunk.strides, chunk.itemsize, max_bytes=_UNSHUFFLE_BYTES):
            copy_rows(out[piece], _unshuffle(planes[:, *piece]).view(self._dtype))
        return True


def chunk_inflater(dataset: h5py.Dataset, dtype: np.dtype) -> ChunkInflater | None:
    """Return an inflater if ``dataset`` is read-only and has gzip as its only filter, or shuffle and gzip."""
    if not dataset.chunks or math.prod(dataset.chunks) * dtype.itemsize < MIN_CHUNK_BYTES or dataset.file.mode != "r":
        return None
    properties = dataset.id.get_create_plist()
    filters = [properties.get_filter(index) for index in range(properties.get_nfilters())]
    codes = [code for code, *_ in filters]
    if codes == [_DEFLATE]:
        return ChunkInflater(dataset, dtype, shuffled=False)
    if codes == [_SHUFFLE, _DEFLATE]:
        _, _, shuffle_parameters, _ = filters[0]
        if shuffle_parameters == (dtype.itemsize,):
            return ChunkInflater(dataset, dtype, shuffled=True)
    return None


def _unshuffle(planes: np.ndarray) -> np.ndarray:
    """Build elements from ``planes``, in which plane i has byte i of each. Shifts are vectorized; a transpose isn't."""
    highest, *others = planes[::-1] if sys.byteorder == "little" else planes
    elements = highest.astype(f"u{len(planes)}")
    for plane in others:
        elements <<= 8
        elements |= plane
    return elements
