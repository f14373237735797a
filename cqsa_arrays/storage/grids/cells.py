"""Read boxes of an array through its token source, with the axes in the order in which they are stored."""

from __future__ import annotations

import math
from copy import copy
from itertools import product
from typing import TypeVar

import numpy as np

from ...scoring.ranges import Range
from ..layout import LOGICAL_AXES, Layout
from ..reading.chunk_cache import ChunkCache
from ..reading.chunk_grid import ChunkGrid
from ..source import TokenSource
from .boxes import Box
from .geometry import Shape

# A source reads its axis "d" whole. A last axis of more elements than this gets another letter, if one is free.
MAX_WHOLE_LENGTH = 1 << 14
T = TypeVar("T")


def layout_for_boxes(shape: Shape) -> Layout:
    """Return the layout in which the source of an array of ``shape`` reads boxes best. It keeps the order of the axes.

    >>> [layout_for_boxes(shape).name for shape in [(100,), (100, 200, 300), (3, 10**6)]]
    ['n', 'hnd', 'hn']
    """
    rank = min(len(shape), len(LOGICAL_AXES))
    if rank == 1 or (shape[-1] > MAX_WHOLE_LENGTH and rank < len(LOGICAL_AXES)):
        return Layout("bhn"[-rank:])
    return Layout(LOGICAL_AXES[-rank:])


class CellReader:
    """Reads boxes of an array of ``shape`` from its ``source``. With over four axes, "b" stands for the first ones.

    Neighbouring patches and windows return to the same elements many times. So if the source can only read whole
    chunks, these are decoded once, into a temporary file.
    """

    def __init__(self, source: TokenSource, shape: Shape) -> None:
        self._source = source
        self._shape = shape
        self._letters = source.layout.name
        self._merged_rank = len(shape) - len(self._letters) + 1  # the axes that the first letter stands for
        self.dtype = source.dtype.newbyteorder("=")
        if source.has_fill_values and self.dtype.kind in "iu":  # only floats can be missing
            self.dtype = np.promote_types(self.dtype, np.float32)
        self.cache: ChunkCache | None = None
        self._slab_bytes = 0
        chunk = self._as_four(source.layout.order(source.cell), 1)
        if math.prod(chunk[:3]) > 1:
            stored_shape = self._as_four(source.layout.order(source.shape), 1)
            slabs = ChunkGrid(stored_shape, chunk, self.dtype.itemsize, token_major=False)
            self._slab_bytes = slabs.box_bytes
            self.cache = ChunkCache(stored_shape, slabs.box, self.dtype, self._read_source, keeps_all=True)

    def through(self, source: TokenSource) -> CellReader:
        """Return a reader of the same array and cache that uses ``source``, such as a mapped copy."""
        reader = copy(self)
        reader._source = source
        return reader

    @property
    def reads_last_axis_whole(self) -> bool:
        return "d" in self._letters

    @property
    def staging_bytes(self) -> int:
        """The memory of one ``read``, besides two arrays of the size of its box with all of a last axis read whole."""
        return self._source.staging_bytes(self.dtype) + 2 * self._slab_bytes

    def read(self, box: Box) -> np.ndarray:
        """Return the elements of ``box``, in ``dtype``."""
        parts = [self._read_part(part) for part in self._source_boxes(box)]
        elements = parts[0] if len(parts) == 1 else np.concatenate(parts)
        if self.reads_last_axis_whole:
            return elements.reshape(*map(len, box[:-1]), -1)[..., box[-1].slice]
        return elements.reshape(tuple(map(len, box)))

    def blocks_of(self, box: Box) -> list[tuple[Range, Range, Range]]:
        """Return the blocks of the source that hold ``box``: batch entries, heads and tokens."""
        return [self._block(part) for part in self._source_boxes(box)]

    def _source_boxes(self, box: Box) -> list[Box]:
        """Return ``box`` with a range for each letter. Merged axes may need several such boxes."""
        *outer, first = box[: self._merged_rank]
        inner = box[self._merged_rank :]
        if self.reads_last_axis_whole:
            inner = (*inner[:-1], Range(0, self._shape[-1]))
        parts = []
        for index in product(*(range(axis.start, axis.stop) for axis in outer)):
            start = int(np.ravel_multi_index((*index, first.start), self._shape[: self._merged_rank]))
            parts.append((Range(start, start + len(first)), *inner))
        return parts

    def _read_part(self, box: Box) -> np.ndarray:
        four = self._as_four(box, Range(0, 1))
        if self.cache is None:
            return self._read_source(four).reshape(tuple(map(len, box)))
        elements = np.empty(tuple(map(len, four)), self.dtype)
        self.cache.read(four[0], four[1], four[2], elements)
        return elements.reshape(tuple(map(len, box)))

    def _read_source(self, four: Box) -> np.ndarray:
        """Read a box that ``_as_four`` has padded."""
        stop = len(four) if self.reads_last_axis_whole else len(four) - 1
        box = four[stop - len(self._letters) : stop]
        elements = np.empty(tuple(map(len, box)), self.dtype)
        self._source.read(*self._block(box), self._source.layout.logical(elements))
        return elements.reshape(tuple(map(len, four)))

    def _block(self, box: Box) -> tuple[Range, Range, Range]:
        by_letter = dict(zip(self._letters, box, strict=True))
        batch, heads, tokens = (by_letter.get(letter, Range(0, 1)) for letter in "bhn")
        return batch, heads, tokens

    def _as_four(self, values: tuple[T, ...], padding: T) -> tuple[T, T, T, T]:
        """Pad ``values`` of the stored axes to the four axes of a cache, which also reads its last axis whole."""
        if not self.reads_last_axis_whole:
            values = (*values, padding)
        first, second, third, last = (padding,) * (len(LOGICAL_AXES) - len(values)) + values
        return first, second, third, last

    def close(self) -> None:
        """Remove the temporary file. The source stays open."""
        if self.cache is not None:
            self.cache.close()
