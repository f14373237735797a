"""Read a mask or bias with one axis that consists of parts, each of which has some of the keys."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from ...scoring.ranges import Range
from ..base.dtypes import check_widening, copy_elements
from ..sources.source import TokenSource
from ..sources.stored_array import StoredArray
from .files import PartFiles
from .sources import JoinedInput, map_of_parts


class JoinedVector(JoinedInput[TokenSource], TokenSource):
    """A TokenSource of the shape (1, 1, 1, keys), whose columns are those of its parts."""

    def __init__(self, files: PartFiles, open_source: Callable[[StoredArray], TokenSource]) -> None:
        super().__init__(files, open_source)
        self.shape = files.array.logical_shape
        self.layout = files.array.layout
        self.cell = self.shape
        self.holds_integers = all(_holds_integers(files.array.parts[span.part]) for span in self._spans)

    def staging_bytes(self, compute_dtype: np.dtype) -> int:
        return self._staging_bytes

    def read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        check_widening(self.dtype, out.dtype, self.files.array.label)
        for piece in self._pieces(Range(0, self.shape[3])):
            with self._using(piece.part) as source:
                source.read(batch, heads, tokens, out[..., piece.in_request])

    def read_columns(self, batch: Range, heads: Range, tokens: Range, columns: Range) -> np.ndarray:
        needs_nan = self.has_fill_values and self.dtype.kind in "iu"
        block = np.empty((1, 1, 1, len(columns)), np.float64 if needs_nan else self.dtype)
        for piece in self._pieces(columns):
            with self._using(piece.part) as source:
                copy_elements(block[..., piece.in_request], source.read_columns(batch, heads, tokens, piece.in_part))
        return block

    def column_staging_bytes(self, columns: int) -> int:
        """The columns of one part, which may have been widened to hold NaN, and what reading them takes."""
        needs = []
        for source in self._largest_sources():
            part_columns = min(columns, source.shape[3])
            itemsize = np.dtype(np.float64).itemsize if source.has_fill_values else source.dtype.itemsize
            needs.append(part_columns * itemsize + source.column_staging_bytes(part_columns))
        return max(needs)

    def _measure_parts(self) -> None:
        self._staging_bytes = 0
        self.column_unit = 1
        mappings = []
        for source in self._largest_sources():
            assert source.column_unit is not None  # only chunks of many rows are tall
            self.column_unit = max(self.column_unit, source.column_unit)
            self._staging_bytes = max(self._staging_bytes, source.staging_bytes(self.dtype))
            self.held_bytes = max(self.held_bytes, source.held_bytes * self._max_open)
            self.touched_bytes = max(self.touched_bytes, source.touched_bytes)
            mappings.append(source.mapping())
        self._mapping = map_of_parts(mappings)


def _holds_integers(part: StoredArray) -> bool:
    return part.value_dtype.kind in "biu" or (part.encoding is not None and part.encoding.holds_integers)
