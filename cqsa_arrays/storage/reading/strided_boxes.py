"""Read boxes of an array whose elements lie in a file in C or Fortran order."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator

import numpy as np

from ...scoring.ranges import Range
from ..base.strides import MAX_GAP_BYTES, compact_slices
from ..base.tiles import Box, Shape, shape_of

# The most bytes of one read. Elements with gaps between them pass through a buffer of this size.
STAGE_BYTES = 256 << 10
# In C order, a read is no larger than its box, unless that has less than this.
MIN_STAGE_BYTES = 32 << 10


class StridedArray:
    """Where the elements of an array of ``shape`` are, if it begins at the byte ``offset`` of a file."""

    def __init__(self, shape: Shape, dtype: np.dtype, offset: int, *, fortran: bool = False) -> None:
        self._dtype = dtype
        self._offset = offset
        self._fortran = fortran
        self.strides = []
        for axis in range(len(shape)):
            faster_axes = shape[:axis] if fortran else shape[axis + 1 :]
            self.strides.append(math.prod(faster_axes) * dtype.itemsize)

    def position(self, box: Box) -> int:
        """Return the byte offset of the first element of ``box``."""
        return self._offset + sum(axis.start * stride for axis, stride in zip(box, self.strides, strict=True))

    def max_span_bytes(self, elements: int) -> int:
        """Return the size of the largest read for a box of this many ``elements``."""
        if self._fortran:
            return STAGE_BYTES
        return min(STAGE_BYTES, max(MIN_STAGE_BYTES, elements * self._dtype.itemsize))

    def spans(self, box: Box, max_bytes: int | None = None) -> Iterator[tuple[tuple[slice, ...], Range]]:
        """Yield the slices of ``box`` that are read at once, each with its bytes in the file: at most ``max_bytes``."""
        itemsize = self._dtype.itemsize
        origin = self.position(box)
        shape = shape_of(box)
        max_bytes = max_bytes or self.max_span_bytes(math.prod(shape))
        for where in compact_slices(shape, self.strides, itemsize, MAX_GAP_BYTES, max_bytes):
            first = last = origin
            for axis, stride in zip(where, self.strides, strict=True):
                first += axis.start * stride
                last += (axis.stop - 1) * stride
            yield where, Range(first, last + itemsize)

    def read(self, box: Box, out: np.ndarray, read_into: Callable[[np.ndarray, int], None]) -> None:
        """Read ``box`` into ``out``. ``read_into`` fills a C-contiguous array from a position of the file."""
        for where, span in self.spans(box):
            target = out[where]
            if not self._fortran and len(span) == target.nbytes and target.flags.c_contiguous:
                read_into(target, span.start)
                continue
            stage = np.empty(len(span), np.uint8)
            read_into(stage, span.start)
            target[...] = np.ndarray(target.shape, self._dtype, stage, strides=self.strides)
            del stage  # before the next one is allocated
