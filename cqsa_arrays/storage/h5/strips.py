"""Divide a box of chunks without filters into strips that HDF5 reads with few system calls. Does no input or output.

HDF5 makes one call for each run of elements that is contiguous both in the file and in memory. If chunks are narrower
than the box, as h5py's default chunks are, a run has only a few bytes. A *strip* is one chunk wide on all axes after
its *long axis*, so its runs are as long as a chunk is on that axis.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import product

from ...scoring.ranges import Range
from ...system.arithmetic import ceil_div
from ..base.tiles import Box, Shape, enclosing, shape_of, tile_shape

# The largest strip. It stays in the processor's cache until it is copied to its place.
STRIP_BYTES = 256 << 10
# The times of a strip, of a run, and of a run in HDF5's cache of chunks, as the bytes that could be read meanwhile.
CALL_BYTES = 96 << 10
RUN_BYTES = 2 << 10
CACHED_RUN_BYTES = 64
# HDF5 reads runs of this size straight to their places sooner than they are copied out of strips.
LONG_RUN_BYTES = 16 << 10
# A chunk at the edge of an array is read whole only up to this size, because the budget must hold it.
MAX_EDGE_CHUNK_BYTES = 16 << 20


class PlainChunks:
    """The ``chunk`` without filters of an array of ``shape``, whose elements have ``itemsize`` bytes.

    ``cache_bytes`` is the size of HDF5's cache of chunks, which only the caller's own datasets have.
    """

    def __init__(self, shape: Shape, chunk: Shape, itemsize: int, cache_bytes: int = 0) -> None:
        self._cache_bytes = cache_bytes
        self.shape = shape
        self.chunk = chunk
        self.chunk_bytes = math.prod(chunk) * itemsize
        self._itemsize = itemsize

    def strips(self, box: Box) -> Iterator[Box]:
        """Yield strips that hold each element of ``box`` once. They may reach beyond it, to the borders of chunks.

        >>> strips = PlainChunks((5000, 5), (4096, 2), 4).strips((Range(0, 3000), Range(1, 5)))
        >>> [shape_of(strip) for strip in strips]
        [(3000, 2), (3000, 2), (3000, 1)]
        """
        long_axis = self._long_axis(box)
        outer = box[: long_axis + 1]
        widened = enclosing(box, self.chunk, self.shape)[long_axis + 1 :]
        extents = (*shape_of(outer), *self.chunk[long_axis + 1 :])
        strip = tile_shape(extents, self._itemsize, max_bytes=STRIP_BYTES)
        return product(*map(Range.split, (*outer, *widened), strip))

    def has_long_runs(self, box: Box) -> bool:
        """Whether ``box`` has the form of a strip, of any length. HDF5 then best reads it at once."""
        return _is_one_chunk_wide(box, self.chunk, self._long_axis(box)) and not self.prefers_whole_chunks(box)

    def prefers_whole_chunks(self, strip: Box) -> bool:
        """Whether the chunks of ``strip`` are best read whole, because the array's edge cuts them into short runs."""
        if self.is_cached:
            return False
        for axis in reversed(range(1, len(strip))):
            if strip[axis].stop == self.shape[axis] and self._has_short_edge(axis):
                runs = math.prod(shape_of(strip[:axis]))
                return self._chunks_touched(strip) * (CALL_BYTES + self.chunk_bytes) < runs * RUN_BYTES
        return False

    @property
    def is_cached(self) -> bool:
        """Whether HDF5 reads each chunk whole, into its cache."""
        return self.chunk_bytes <= self._cache_bytes

    @property
    def whole_chunk_bytes(self) -> int:
        """The memory for a chunk that is read whole; 0 if none ever is. HDF5 reads one before it makes room for it."""
        has_short_edge = any(map(self._has_short_edge, range(1, len(self.shape))))
        return self.chunk_bytes if self.is_cached or has_short_edge else 0

    def _long_axis(self, box: Box) -> int:
        axes = [axis for axis in range(len(box)) if self._section_bytes(axis) <= STRIP_BYTES]
        fits_cache = self._chunks_touched(box) * self.chunk_bytes <= self._cache_bytes
        run_bytes = CACHED_RUN_BYTES if fits_cache else RUN_BYTES
        return min(axes, key=lambda axis: self._cost_bytes(box, axis, run_bytes))

    def _chunks_touched(self, box: Box) -> int:
        return math.prod(map(_chunks_along, box, self.chunk))

    def _has_short_edge(self, axis: int) -> bool:
        run_bytes = self.shape[axis] % self.chunk[axis] * self._section_bytes(axis)
        return 0 < run_bytes < RUN_BYTES and self.chunk_bytes <= MAX_EDGE_CHUNK_BYTES

    def _section_bytes(self, axis: int) -> int:
        """Return the size of the part of a chunk that has one index on ``axis`` and on all axes before it."""
        return math.prod(self.chunk[axis + 1 :]) * self._itemsize

    def _cost_bytes(self, box: Box, long_axis: int, run_bytes: int) -> int:
        """Estimate the time to read ``box`` in strips along ``long_axis``."""
        columns = math.prod(map(_chunks_along, box[long_axis + 1 :], self.chunk[long_axis + 1 :]))
        lines = math.prod(shape_of(box[:long_axis]))
        runs = lines * _chunks_along(box[long_axis], self.chunk[long_axis])
        column_bytes = lines * len(box[long_axis]) * self._section_bytes(long_axis)
        calls = ceil_div(column_bytes, STRIP_BYTES)
        return columns * (calls * CALL_BYTES + runs * run_bytes + column_bytes)


def has_whole_rows(box: Box, chunk: Shape) -> bool:
    """Whether ``box`` is one ``chunk`` wide after its first axis of several indices. No strip has longer runs.

    >>> has_whole_rows((Range(3, 4), Range(5, 900), Range(0, 64)), (2, 128, 64))
    True
    """
    long_axis = next((axis for axis, indices in enumerate(box) if len(indices) > 1), len(box))
    return _is_one_chunk_wide(box, chunk, long_axis)


def run_elements(box: Box, chunk: Shape) -> int:
    """Return the most elements of ``box`` that are adjacent both in a ``chunk`` and in an array of the box's shape.

    >>> run_elements((Range(0, 4), Range(0, 2048), Range(0, 64)), (4, 1024, 64))
    65536
    """
    elements = 1
    for indices, length in zip(reversed(box), reversed(chunk), strict=True):
        elements *= min(len(indices), length)
        if len(indices) != length or indices.start % length:
            break
    return elements


def _is_one_chunk_wide(box: Box, chunk: Shape, long_axis: int) -> bool:
    inner_axes = range(long_axis + 1, len(box))
    return all(len(box[axis]) == chunk[axis] and box[axis].start % chunk[axis] == 0 for axis in inner_axes)


def _chunks_along(indices: Range, chunk_length: int) -> int:
    return ceil_div(indices.stop, chunk_length) - indices.start // chunk_length
