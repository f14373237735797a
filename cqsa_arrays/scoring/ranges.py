"""Token ranges, and the division of a sequence into chunks of whole tiles."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from fractions import Fraction
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ..system.arithmetic import ceil_div


@dataclass(frozen=True, slots=True, order=True)
class Range:
    """The tokens ``start <= t < stop`` of one sequence."""

    start: int
    stop: int

    def __len__(self) -> int:
        return self.stop - self.start

    def __and__(self, other: Range) -> Range:
        """Return the common tokens; an empty range if there are none."""
        start = max(self.start, other.start)
        return Range(start, max(start, min(self.stop, other.stop)))

    def includes(self, other: Range) -> bool:
        """Whether ``other`` begins and ends within this range."""
        return self.start <= other.start <= other.stop <= self.stop

    def within(self, outer: Range) -> slice:
        """Return the slice that selects these tokens from an array of the tokens ``outer``."""
        return slice(self.start - outer.start, self.stop - outer.start)

    def shifted(self, tokens: int) -> Range:
        """Return the range that lies this many ``tokens`` later."""
        return Range(self.start + tokens, self.stop + tokens)

    def scaled(self, factor: int | Fraction) -> Range:
        """Return the range that holds these tokens in a sequence that is ``factor`` times as long."""
        return self if factor == 1 else Range(math.floor(self.start * factor), math.ceil(self.stop * factor))

    @property
    def slice(self) -> slice:
        return slice(self.start, self.stop)

    def split(self, size: int) -> list[Range]:
        """Return consecutive ranges of at most ``size`` tokens."""
        return [Range(s, min(s + size, self.stop)) for s in range(self.start, self.stop, size)]

    def split_at_multiples(self, size: int) -> list[Range]:
        """Return consecutive ranges whose inner borders are the multiples of ``size``."""
        if self.start == self.stop:
            return []
        multiples = range(self.start - self.start % size, self.stop, size)
        return [Range(max(start, self.start), min(start + size, self.stop)) for start in multiples]


@dataclass(frozen=True, slots=True)
class Cut:
    """``tokens`` cut into ``parts`` chunks of whole tiles, as evenly as whole tiles allow.

    Chunks are computed from their index, never listed. With more parts than tiles some chunks are empty.
    """

    tokens: int
    parts: int
    tile: int

    def __getitem__(self, index: int) -> Range:
        if not 0 <= index < self.parts:
            raise IndexError(index)
        tiles = ceil_div(self.tokens, self.tile)
        start, stop = (tiles * i // self.parts * self.tile for i in (index, index + 1))
        return Range(min(start, self.tokens), min(stop, self.tokens))

    def __len__(self) -> int:
        return self.parts

    def borders(self, indices: NDArray[np.integer[Any]]) -> NDArray[np.int64]:
        """Return the first token of each chunk and the one after its last, (2, chunks).

        >>> Cut(tokens=10, parts=3, tile=2).borders(np.arange(3)).tolist()
        [[0, 2, 6], [2, 6, 10]]
        """
        tiles = ceil_div(self.tokens, self.tile)
        border_tiles = tiles * np.stack([indices, indices + 1]).astype(np.int64) // self.parts
        return np.minimum(border_tiles * self.tile, self.tokens)

    def index_of[AnyInteger: (int, NDArray[np.int64])](self, token: AnyInteger) -> AnyInteger:
        """Return the index of the chunk that holds ``token``, which may be an array."""
        tiles = max(1, ceil_div(self.tokens, self.tile))
        # Chunk i begins at tile tiles * i // parts; of the chunks that begin at one tile, only the last is not empty.
        return ((token // self.tile + 1) * self.parts - 1) // tiles

    def index_runs(self, ranges: Iterable[Range]) -> Iterator[Range]:
        """Yield the indices of the chunks that sorted and disjoint ``ranges`` meet, as disjoint ranges."""
        next_index = 0  # the first chunk that is not yet in a range
        for tokens in ranges:
            start = max(tokens.start, 0)
            stop = min(tokens.stop, self.tokens)
            if start < stop:
                first = max(self.index_of(start), next_index)
                next_index = self.index_of(stop - 1) + 1
                if first < next_index:
                    yield Range(first, next_index)

    def overlapping(self, ranges: Iterable[Range]) -> Iterator[Range]:
        """Yield the chunks that hold tokens of ``ranges``, which must be sorted and disjoint: once each, in order."""
        for indices in self.index_runs(ranges):
            for index in range(indices.start, indices.stop):
                chunk = self[index]
                if len(chunk):
                    yield chunk

    @property
    def longest(self) -> int:
        """Upper bound on the tokens of any chunk, exact if the tokens are whole tiles."""
        tiles = ceil_div(self.tokens, self.tile)
        return min(self.tokens, ceil_div(tiles, self.parts) * self.tile)
