"""Patches as the reference makes them: cell by cell, without the boxes, padding and compiled loops of a call."""

from __future__ import annotations

import math

import numpy as np

from ...scoring.ranges import Range
from ...storage.grids.source import PatchSource
from ...storage.sources.converted import ConvertedSource
from .gaps import Gaps

# The number of elements that are gathered at once.
MAX_ELEMENTS = 1 << 16


class ReferencePatches(ConvertedSource):
    """The rows of ``patches``, as ``dtype``. Only the reading and rounding of elements are shared with a call."""

    def __init__(self, patches: PatchSource, dtype: np.dtype) -> None:
        super().__init__(patches, dtype)
        self._patches = patches

    def read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        geometry = self._patches.geometry
        line_length = geometry.grid[-1]
        for line in tokens.split_at_multiples(line_length):
            out[0, 0, line.within(tokens)] = self.rows_in_box(np.arange(line.start, line.stop))

    def rows_in_box(self, cells: np.ndarray) -> np.ndarray:
        """Return the rows of ``cells`` that lie close together in the grid."""
        parts = Range(0, len(cells)).split(max(1, MAX_ELEMENTS // self._patches.geometry.row_length))
        return np.concatenate([self._rows_of(cells[part.slice]) for part in parts])

    def _rows_of(self, cells: np.ndarray) -> np.ndarray:
        geometry = self._patches.geometry
        centres = np.unravel_index(cells, geometry.grid)
        offsets = np.indices(geometry.sizes).reshape(len(geometry.sizes), -1)  # of each cell of a patch, in C order
        indices = []  # the cells come last, so that NumPy copies long rows
        for centre, offset, size, length, edge in zip(
            centres, offsets, geometry.sizes, geometry.grid, geometry.edges, strict=True
        ):
            along_axis = _inside(centre + (np.arange(size) - size // 2)[:, None], length, edge)
            indices.append(along_axis[offset].ravel())
        elements = self._elements_at(np.array(indices)).reshape(offsets.shape[1], len(cells), -1)
        return elements.swapaxes(0, 1).reshape(len(cells), -1)

    def _elements_at(self, indices: np.ndarray) -> np.ndarray:
        """Return the channels of the cells at ``indices``, (axes of the grid, cells), from one box around them.

        Cells on both sides of an edge that wraps get a box for each side, unless one box is no larger than the result.
        """
        geometry = self._patches.geometry
        corner = indices.min(axis=1)
        extents = indices.max(axis=1) + 1 - corner
        is_low = _before_gap(indices) if math.prod(extents.tolist()) > indices.shape[1] else None
        if is_low is not None:
            low = self._elements_at(indices[:, is_low])
            elements = np.empty((len(is_low), low.shape[1]), low.dtype)
            elements[is_low] = low
            elements[~is_low] = self._elements_at(indices[:, ~is_low])
            return elements
        box = [Range(0, length) for length in geometry.array_shape]
        for axis, start, extent in zip(geometry.axes, corner.tolist(), extents.tolist(), strict=True):
            box[axis] = Range(start, start + extent)
        elements = self._patches.as_type(self._patches.cells.read(tuple(box)), self._patches.dtype)
        places = np.zeros(indices.shape[1], np.int64)  # np.ravel_multi_index is several times as slow
        for index, start, extent in zip(indices, corner, extents, strict=True):
            places = places * extent + (index - start)
        return elements.reshape(-1, elements.shape[-1]).take(places, axis=0)


class ReferenceKeyCells(ConvertedSource):
    """A mask or bias that has an element for each cell of the grid of ``patches``. Only the wanted cells are read."""

    column_unit = 1

    def __init__(self, patches: PatchSource, dtype: np.dtype) -> None:
        super().__init__(patches, dtype)
        self._patches = patches
        self._gaps = Gaps(patches)

    def read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        out[...] = self.read_columns(batch, heads, tokens, Range(0, self.shape[3]))

    def read_columns(self, batch: Range, heads: Range, tokens: Range, columns: Range) -> np.ndarray:
        if self._patches.geometry.is_presence:
            elements = ~self._gaps.within(columns)
        else:
            elements = np.empty((len(columns), 1))
            self._patches.read_rows(columns, elements)
        return elements.reshape(1, 1, 1, -1)


def _before_gap(indices: np.ndarray) -> np.ndarray | None:
    """Return which cells lie before the first gap in their ``indices`` (axes, cells); None if no axis has a gap."""
    for index in indices:
        ascending = np.sort(index)
        gaps = ascending[:-1][np.diff(ascending) > 1]
        if len(gaps):
            return index <= gaps[0]
    return None


def _inside(index: np.ndarray, length: int, edge: str) -> np.ndarray:
    """Move indices that lie outside an axis of ``length`` onto it, a step at a time."""
    if length == 1:
        return np.zeros_like(index)
    while ((index < 0) | (index >= length)).any():
        if edge == "wrap":
            index = np.where(index < 0, index + length, index)
            index = np.where(index >= length, index - length, index)
        else:
            index = np.where(index < 0, -index, index)
            index = np.where(index >= length, 2 * (length - 1) - index, index)
    return index
