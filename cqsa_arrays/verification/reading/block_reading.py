"""Read the blocks of an array that is compared, so that large chunks are not decoded again for each block."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from typing import Any

import numpy as np

from ...scoring.ranges import Range
from ...storage import DiskArray, as_numpy, is_on_gpu, is_sliced, masked_slice
from ...storage.base.tiles import Box, Shape, key_of, shape_of, usual_tile, whole
from ...storage.boxes.copied import TemporaryCopy
from ...storage.libraries.chunk_shapes import decoded_chunks_of
from ...storage.libraries.sliced import is_foreign, is_sparse, sliceable
from ...storage.sources.box_source import BoxSource
from ...storage.sources.stored_array import HDF5_KINDS, JOINED
from ...system.errors import ArgumentError

# Blocks come from a temporary copy if each chunk would be decoded for more than this many of them.
MAX_DECODES = 2
# The copy has room for this many layers of chunks, because those at the edges of the array take full size in it.
KEPT_LAYERS = 4

BlockReader = Callable[[tuple[int, ...], Range], np.ndarray]
"""Returns the elements at one index of the leading axes, and in a range of the next axis."""


def read_block(array: Any, key: tuple[Any, ...], argument: str) -> np.ndarray:
    """Return ``array[key]`` on the host. Raises ArgumentError for masked elements, as netCDF4 variables may have."""
    if isinstance(array, DiskArray):
        return as_numpy(array.read_without_copy(key), argument)
    block = masked_slice(array, key, argument) if is_sliced(array) and not hasattr(array, "get") else array[key]
    if hasattr(block, "get") and not is_on_gpu(block):  # arrays of other devices, such as PyOpenCL's
        block = block.get()
    if np.ma.is_masked(block):
        remedy = "Compare only elements that are not masked, or fill the others."
        sentence = "it has masked elements"
        raise ArgumentError(argument, "masked elements", "an array of numbers", remedy, sentence=sentence)
    block = as_numpy(block, argument)
    # A user's class may put its next slice into the same memory, while a thread still compares this one.
    return block.copy() if is_sliced(array) and is_foreign(array) else block


@contextmanager
def block_reader(array: Any, block: Shape, argument: str) -> Iterator[BlockReader]:
    """Yield a reader for a pass over ``array`` in C order, in blocks of the shape ``block``."""
    if is_sparse(array):  # else each slice would convert all of it
        array = sliceable(array, argument)
    chunk = _decoded_chunk(array)
    if chunk is None or _decodes(chunk, block) <= MAX_DECODES:
        yield lambda leading, part: read_block(array, (*leading, part.slice), argument)
        return
    source = _ComparedBoxes(array, chunk, argument)

    def read(leading: tuple[int, ...], part: Range) -> np.ndarray:
        rest = whole(source.shape[len(leading) + 1 :])
        box = (*(Range(index, index + 1) for index in leading), part, *rest)
        if source.has_one_type:
            with suppress(_OtherTypeError):
                return copy.read(source, box).reshape(shape_of((part, *rest)))
        return read_block(array, (*leading, part.slice), argument)

    with closing(TemporaryCopy(KEPT_LAYERS * source.layer_bytes)) as copy:
        yield read


class _OtherTypeError(Exception):
    """A box has another type than the first element. Integers become floats only where some are missing."""


class _ComparedBoxes(BoxSource):
    """A BoxSource over an ``array`` in chunks of ``chunk``, with the values and errors of ``read_block``."""

    def __init__(self, array: Any, chunk: Shape, argument: str) -> None:
        self._array = array
        self._argument = argument
        self.shape = tuple(array.shape)
        self.dtype = read_block(array, (slice(0, 1),) * len(chunk), argument).dtype  # it may declare another
        self.has_one_type = True  # as far as it has been read
        self.tile: Shape = usual_tile(self.shape, self.dtype.itemsize, chunk)

    @property
    def layer_bytes(self) -> int:
        """The size of the tiles that a pass in C order has begun and not yet finished."""
        axis = next((axis for axis, length in enumerate(self.tile) if length > 1), 0)
        return self.tile[axis] * math.prod(self.shape[axis + 1 :]) * self.dtype.itemsize

    def read(self, box: Box) -> np.ndarray:
        elements = read_block(self._array, key_of(box), self._argument)
        if elements.dtype != self.dtype:
            self.has_one_type = False
            raise _OtherTypeError
        return elements


def _decoded_chunk(array: Any) -> Shape | None:
    """Return the shape of the chunks that a slice of ``array`` decodes whole, cut to the array; None if it has none."""
    if isinstance(array, DiskArray):
        stored = array.stored.part(0) if array.stored.kind == JOINED else array.stored
        chunks = None if stored.kind in HDF5_KINDS and not stored.filters else stored.chunks
    else:
        chunks = decoded_chunks_of(array) if is_sliced(array) else None
    if chunks is None or len(chunks) != len(array.shape):
        return None
    return tuple(map(min, chunks, array.shape))


def _decodes(chunk: Shape, block: Shape) -> float:
    """Return about how many blocks have elements of one chunk."""
    return math.prod(max(1.0, chunk_length / length) for chunk_length, length in zip(chunk, block, strict=True))
