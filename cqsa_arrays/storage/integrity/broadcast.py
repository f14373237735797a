"""Find the distinct elements of a broadcast view, for its hash: a bias of N numbers may have the shape (N, N)."""

from __future__ import annotations

import numpy as np

from ...scoring.ranges import Range
from ..base.chunk_grid import ChunkGrid
from ..base.dtypes import block_rows
from ..base.layout import LOGICAL_AXES
from ..libraries.host import MemmapSource
from ..sources.source import MemorySource, Source, TokenSource
from .content import Check, stored_bytes


def broadcast_axes(source: Source) -> str:
    """Return the letters of the logical axes along which ``source`` is a view that repeats its elements."""
    stored = source.innermost
    if not isinstance(stored, (MemorySource, MemmapSource)):
        return ""
    axes = zip(LOGICAL_AXES, stored.shape, stored.array.strides, strict=True)
    return "".join(letter for letter, length, stride in axes if length > 1 and stride == 0)


def distinct_elements(source: Source, axes: str, check: Check) -> Source | None:
    """Return the elements at index 0 of the ``axes``; None unless ``source`` repeats them along these axes.

    A copy of a broadcast view is read in full to show that.
    """
    if not axes:
        return source
    stored = source.innermost
    if not isinstance(stored, TokenSource):
        return None
    if set(axes) <= set(broadcast_axes(stored)) or _repeats(stored, axes, check):
        return _FirstElements(stored, axes)
    return None


def _repeats(source: TokenSource, axes: str, check: Check) -> bool:
    """Whether all elements have the bits of those at index 0 of the ``axes``."""
    grid = ChunkGrid(source.shape, source.cell, source.dtype.itemsize, token_major=source.token_major)
    bits = f"u{source.dtype.itemsize}"
    for box in grid.joined().boxes(*(Range(0, length) for length in source.shape[:3])):
        check()
        first_box = tuple(Range(0, 1) if letter in axes else span for letter, span in zip("bhn", box, strict=True))
        elements = stored_bytes(source, *box).view(bits)
        first = elements if first_box == box else stored_bytes(source, *first_box).view(bits)
        if (elements != (first[..., :1] if "d" in axes else first)).any():
            return False
    return True


class _FirstElements(TokenSource):
    """The elements of a ``source`` at index 0 of the ``axes``, which keep the length 1."""

    def __init__(self, source: TokenSource, axes: str) -> None:
        self._source = source
        self.take_facts_of(source)
        self.description = source.description
        self.layout = source.layout
        self.dtype = source.dtype
        self.column_unit = source.column_unit
        lengths = zip(LOGICAL_AXES, source.shape, strict=True)
        batch, heads, tokens, dim = (1 if letter in axes else length for letter, length in lengths)
        self.shape = batch, heads, tokens, dim
        self.cell = min(source.cell[0], batch), min(source.cell[1], heads), min(source.cell[2], tokens), dim

    def read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        source = self._source
        if self.shape[3] == source.shape[3]:
            source.read(batch, heads, tokens, out)
        elif broadcast_axes(source).endswith("d"):
            out[...] = source.read_columns(batch, heads, tokens, Range(0, 1))
        else:
            row_bytes = len(batch) * len(heads) * source.shape[3] * self.dtype.itemsize
            for rows in tokens.split(block_rows(row_bytes)):
                out[:, :, rows.within(tokens)] = stored_bytes(source, batch, heads, rows).view(self.dtype)[..., :1]

    def read_columns(self, batch: Range, heads: Range, tokens: Range, columns: Range) -> np.ndarray:
        return self._source.read_columns(batch, heads, tokens, columns)
