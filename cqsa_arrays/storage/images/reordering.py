"""Put the boxes of an image into C order, through a temporary file.

A box of a file in Fortran order has a few elements of nearly every row of the copy. Writing it in place would touch the
whole copy for each box. Instead, each element is written to a temporary file once, and read from there once.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import IO, NamedTuple

import numpy as np

from ..base.strides import in_c_order
from ..base.tiles import Box, intersection, shape_of, within
from .image import ElementBox, ElementRun, piece_elements, slabs


class _StoredBox(NamedTuple):
    """A box whose values lie in C order from byte ``offset`` of the temporary file."""

    box: Box
    offset: int


class Reordering:
    """Collects the boxes of an array of ``shape`` and ``dtype`` in the empty ``file``, and then gives its runs."""

    def __init__(self, shape: tuple[int, ...], dtype: np.dtype, file: IO[bytes]) -> None:
        self._shape = shape
        self._dtype = dtype
        self._file = file
        self._boxes: list[_StoredBox] = []

    def add(self, piece: ElementBox) -> None:
        self._boxes.append(_StoredBox(piece.box, self._file.tell()))
        self._file.write(in_c_order(piece.values).astype(self._dtype, copy=False).data)

    def runs(self) -> Iterator[ElementRun]:
        """Yield the whole array, once all its boxes are added. Without any box, yield nothing."""
        if not self._boxes:
            return
        start = 0
        for slab in slabs(self._shape, piece_elements(self._dtype.itemsize)):
            values = np.empty(shape_of(slab), self._dtype)
            for stored in self._boxes:
                common = intersection(slab, stored.box)
                if all(shape_of(common)):
                    values[within(common, slab)] = self._read(stored, common)
            yield ElementRun(start, values)
            start += values.size

    def _read(self, stored: _StoredBox, common: Box) -> np.ndarray:
        """Read the elements that a box has in ``common`` with a slab. Like the slab, they are contiguous in C order."""
        corner = tuple(axis.start for axis in within(common, stored.box))
        first = int(np.ravel_multi_index(corner, shape_of(stored.box)))
        shape = shape_of(common)
        self._file.seek(stored.offset + first * self._dtype.itemsize)
        content = self._file.read(math.prod(shape) * self._dtype.itemsize)
        return np.frombuffer(content, self._dtype).reshape(shape)
