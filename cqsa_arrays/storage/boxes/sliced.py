"""Read boxes of the arrays of other libraries, which can only be sliced."""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from ...system.errors import ArgumentError
from ...system.library_internals import xarray_contents
from ..base.dtypes import copy_elements
from ..base.tiles import MIN_TILE_BYTES, Box, Shape, key_of, shape_of, split, tile_shape, usual_tile, within
from ..libraries.host import is_mapped
from ..libraries.sliced import CHUNK_COPIES, SlicedInput, is_frame, is_sparse
from ..sources.box_source import BoxSource

# The copies of a slice that a library may hold while it makes it. nibabel has three while it scales the elements.
SLICE_COPIES = 3


class SlicedBoxes(SlicedInput, BoxSource):
    """A BoxSource over an ``array`` that is read by slicing, of elements ``dtype``.

    Masked integers are refused, unless ``has_fill_values`` is set. Then all are read as floats, and these as NaN.
    """

    def __init__(self, array: Any, dtype: np.dtype, label: str, identity: dict[str, object] | None = None) -> None:
        super().__init__(array, dtype, label, identity)
        self.shape = self._array_shape
        if not _is_in_memory(array):
            self.tile = usual_tile(self.shape, dtype.itemsize, self.chunks)

    def read(self, box: Box) -> np.ndarray:
        if self.chunks is None or self.tile is None:
            return self.read_tile(box)
        elements = np.empty(shape_of(box), self.box_dtype)
        for part in split(box, self.tile):  # a library may decode all chunks of a slice at the same time
            elements[within(part, box)] = self.read_tile(part)
        return elements

    def read_tile(self, box: Box) -> np.ndarray:
        key = key_of(box)
        block = self._read_slice(key, key, shape_of(box))
        if block.dtype == self.box_dtype:
            return block
        elements = np.empty_like(block, self.box_dtype)
        copy_elements(elements, block)
        return elements

    def _without_mask(self, block: np.ndarray) -> np.ndarray:
        if self.has_fill_values:
            block = block.astype(self.box_dtype)
        elif block.dtype.kind in "iu" and np.ma.is_masked(block):
            remedy = "Make these patches with a fill, even if they are v."
            found = f"masked elements of type {block.dtype}"
            sentence = f"it has masked elements, which its type {block.dtype} cannot mark as NaN"
            raise ArgumentError(self._label, found, "a value for each", remedy, sentence=sentence)
        return super()._without_mask(block)

    def staging_bytes(self, elements: int) -> int:
        """Return the bytes that making a slice needs: another copy, and a chunk in several stages of decoding."""
        slice_bytes = elements * self.dtype.itemsize
        if self.has_fill_values:
            mask_bytes = 2 * elements  # the mask of the slice, and a copy of it
            float_bytes = elements * self.box_dtype.itemsize  # before the masked elements become NaN
            slice_bytes += mask_bytes + float_bytes
        if self.chunks is None:
            return slice_bytes
        chunk_shape = map(min, self.chunks, self.shape)
        chunk_bytes = math.prod(chunk_shape) * self.dtype.itemsize
        return slice_bytes + CHUNK_COPIES * chunk_bytes

    def large_tile(self, spare_bytes: int) -> Shape | None:
        """Return the largest tile that can be read in ``spare_bytes``; None if the usual tile is better.

        Slices should be few, because their cost is unknown. For example, each slice of a compressed file without chunks
        unpacks everything before it.
        """
        if self.tile is None:  # the array is in memory
            return None
        if "path" in self.identity:  # the workers of a job each need only some chunks of a file
            return None
        if self.chunks is not None:
            itemsize = self.box_dtype.itemsize
            usual_bytes = math.prod(self.tile) * itemsize
            max_bytes = max(usual_bytes, spare_bytes // (CHUNK_COPIES + SLICE_COPIES))
            return tile_shape(self.shape, itemsize, self.chunks, max_bytes=max_bytes)
        # Slices keep the memory order of their array. They may also be wider than the type that it declares.
        sample = self._read_corner()
        fastest_first = sorted(range(sample.ndim), key=lambda axis: abs(sample.strides[axis]))
        itemsize = max(sample.itemsize, self.dtype.itemsize)
        max_bytes = max(MIN_TILE_BYTES, spare_bytes // SLICE_COPIES)
        return tile_shape(self.shape, itemsize, max_bytes=max_bytes, fastest_first=fastest_first)

    def _read_corner(self) -> np.ndarray:
        """Return the first two elements along each axis, as the library gives them."""
        shape = tuple(min(2, length) for length in self.shape)
        key = tuple(slice(0, length) for length in shape)
        return self._read_slice(key, key, shape)


def _is_in_memory(array: Any) -> bool:
    """Whether ``array`` is sliced only to convert elements that are in memory."""
    values = xarray_contents(array) if hasattr(array, "variable") else array
    if isinstance(values, np.ndarray):
        return not is_mapped(values)
    return is_frame(array) or is_sparse(array)
