"""Choose for each block of an array in chunks whether to decode its chunks, or to take them from a ``ChunkCache``."""

from __future__ import annotations

from abc import abstractmethod

import numpy as np

from ...scoring.ranges import Range
from ..base.chunk_grid import ChunkGrid
from ..base.dtypes import check_widening
from ..base.layout import Shape4
from ..base.tiles import whole_chunks
from ..sources.chunk_cache import MIN_TOKENS, Box, ChunkCache, Slab
from ..sources.source import TokenSource

# A block goes through the cache if its chunks hold more than this many times its own elements.
MAX_WASTE = 1.5
# Chunks that are not tall can be read without their cache, so it takes only this share of the free disk space.
SMALL_DISK_SHARE = 1 / 16
# A row of chunks up to this size is small enough to be held in memory.
MAX_HELD_BOX_BYTES = 4 << 20


class ChunkedTokens(TokenSource):
    """A TokenSource over an array that is stored in the chunks of ``_grid``.

    *Tall* chunks are decoded one by one, and always through the cache, because a row of them may not fit in memory.
    Others are decoded in the boxes of the grid, which are cached only if blocks need a small share of them.
    """

    _grid: ChunkGrid
    _label: str
    _max_waste: float
    is_tall = False

    @property
    @abstractmethod
    def decodes_whole_chunks(self) -> bool:
        """Whether reading any element of a chunk costs as much as reading all of it."""

    @property
    def column_unit(self) -> int | None:  # type: ignore[override]
        if not self.decodes_whole_chunks:
            return 1
        return None if self.is_tall else self._grid.cell[3]  # the cache holds whole vectors

    @abstractmethod
    def read_uncached(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        """Do what ``read`` does, from the array itself. This sees any change to it, but may hold a row of chunks."""

    @abstractmethod
    def _decode(self, box: Box) -> np.ndarray:
        """Return the elements of one unit of the cache, with logical axes."""

    def _cache_chunks(self, *, is_tall: bool) -> None:
        """Add a cache for chunks that have to be decoded whole."""
        if not is_tall or 0 in self.shape:
            self._cache_on_demand(self._grid.box, MAX_WASTE)
            return
        self.chunk_cache = ChunkCache(self.shape, self._grid.cell, self.dtype, self._decode)
        self.has_cache = True
        self.is_tall = True
        self.cell = 1, 1, 1, self.shape[3]
        self.description += ", decoded once into a temporary file"

    def _cache_on_demand(self, unit: Shape4, max_waste: float) -> None:
        """Cache boxes of ``unit`` for the blocks whose chunks hold more than ``max_waste`` times their elements."""
        batch, heads, tokens, _ = self._grid.cell
        if 0 in self.shape or (batch * heads == 1 and tokens <= MIN_TOKENS):  # blocks seldom cut such chunks
            return
        self.chunk_cache = ChunkCache(self.shape, unit, self.dtype, self._decode, SMALL_DISK_SHARE)
        self.has_cache = True
        self._max_waste = max_waste

    def read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        check_widening(self.dtype, out.dtype, self._label)
        block = batch, heads, tokens
        cache = self.chunk_cache
        if cache is not None and (self.is_tall or self._gains_by(cache, block)):
            cache.read(*block, out)
            self.bytes_read += out.size * self.dtype.itemsize
        else:
            self.read_uncached(*block, out)

    def _gains_by(self, cache: ChunkCache, block: Slab) -> bool:
        if not all(block):  # it is empty
            return False
        batch_waste, head_waste, token_waste = map(_waste, block, self._grid.cell, self.shape)
        if batch_waste * head_waste * token_waste <= self._max_waste:
            return cache.holds(block)
        # The next tokens are needed soon, but other heads only after a sweep over all tokens.
        needed_slabs = 1 if token_waste > self._max_waste else cache.sweep_slabs
        return cache.capacity() >= needed_slabs

    def close(self) -> None:
        if self.chunk_cache is not None:
            self.chunk_cache.close()


def _waste(wanted: Range, chunk_length: int, length: int) -> float:
    """Return the indices that the chunks of an axis hold, for each one that is ``wanted``."""
    return len(whole_chunks(wanted, chunk_length, length)) / len(wanted)


def copied_cell(source: TokenSource) -> Shape4:
    """Return the unit in which all of ``source`` is best copied: its ``cell``, or the chunk that this is a part of."""
    return source.innermost.whole_cell or source.cell
