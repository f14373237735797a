"""Measures how much the values of a head differ in size, which decides how small a weight can still matter."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import numpy as np

from ...scoring.ranges import Range
from ...storage import TokenSource
from ...system.caches import lazy_attribute
from .reading import Resources, read_heads, stored_together
from .visibility import Shown, Visibility

# To select tokens by flags, NumPy makes an index of this size for each. That may be more than the token itself.
INDEX_BYTES = 8


class _Sizes(NamedTuple):
    """The ``smallest`` and the ``largest`` finite magnitude of each column, and whether all numbers are finite."""

    smallest: np.ndarray
    largest: np.ndarray
    are_finite: bool

    @classmethod
    def of(cls, vectors: np.ndarray) -> _Sizes:
        magnitudes = np.abs(vectors)
        largest = magnitudes.max(axis=0, initial=0)
        if np.isfinite(largest).all():
            return cls(magnitudes.min(axis=0, initial=np.inf), largest, True)
        is_finite = np.isfinite(magnitudes)
        smallest = magnitudes.min(axis=0, initial=np.inf, where=is_finite)
        return cls(smallest, magnitudes.max(axis=0, initial=0, where=is_finite), False)

    def merged(self, other: _Sizes) -> _Sizes:
        smallest = np.minimum(self.smallest, other.smallest)
        largest = np.maximum(self.largest, other.largest)
        return _Sizes(smallest, largest, self.are_finite and other.are_finite)

    def spread_bits(self) -> float:
        """Return log2 of the largest ratio within a column, rounded up; inf if a column has zeros and other numbers."""
        is_used = self.largest > 0
        if (self.smallest[is_used] == 0).any():
            return np.inf
        # The ratio itself may overflow, and a logarithm may be rounded differently on another machine.
        high, high_exponent = np.frexp(self.largest[is_used])
        low, low_exponent = np.frexp(self.smallest[is_used])
        return int((high_exponent - low_exponent + (high > low)).max(initial=0))

    @np.errstate(over="ignore")
    def are_ordinary(self) -> bool:
        """Whether no vector can be special. The limit is half of that in ``reading.py``, as a margin for rounding."""
        return self.are_finite and bool(np.square(self.largest).sum() < np.finfo(self.largest.dtype).max / 32)


class ValueScan(NamedTuple):
    """The ``spread_bits`` (batch, query heads) of the visible values, and whether none of them is special."""

    spread_bits: np.ndarray
    are_ordinary: bool


@dataclass(frozen=True)
class Values:
    """The values of a weighted sum, read as ``dtype``. ``spare_bytes`` may hold chunks of their file."""

    source: TokenSource
    dtype: str
    query_heads: int
    visibility: Visibility
    resources: Resources
    spare_bytes: int

    @lazy_attribute
    def scan(self) -> ValueScan:
        """The result of reading all values. A key does not count if no query of its heads sees it."""
        batch, key_heads, _, _ = self.source.shape
        spread_bits = np.zeros((batch, key_heads))
        are_ordinary = True
        for entry, heads in self._head_groups():
            for head, sizes in enumerate(self._sizes(entry, heads), heads.start):
                spread_bits[entry, head] = sizes.spread_bits()
                are_ordinary &= sizes.are_ordinary()
        return ValueScan(spread_bits.repeat(self._group, axis=1), are_ordinary)

    @property
    def is_scanned(self) -> bool:
        return "scan" in vars(self)

    @property
    def _group(self) -> int:
        """The number of query heads that share a key head."""
        return self.query_heads // self.source.shape[1]

    @property
    def _no_sizes(self) -> _Sizes:
        return _Sizes.of(np.zeros((0, self.source.shape[3]), self.dtype))

    def _head_groups(self) -> Iterator[tuple[int, Range]]:
        """Yield each batch entry with each range of key heads that are stored together and show the same keys."""
        for entry, heads in stored_together(self.source):
            for alike in heads.split(1) if self.visibility.differs_by("head") else [heads]:
                yield entry, alike

    def _sizes(self, entry: int, heads: Range) -> list[_Sizes]:
        """Return the sizes of each of the key ``heads``."""
        first_query_head = heads.start * self._group
        shown = self.visibility.shown_to_any([(entry, first_query_head + member) for member in range(self._group)])
        shares = self.resources.shares(self.source, heads, self.dtype, self.spare_bytes)
        totals = [self._no_sizes] * len(heads)
        for of_share in self.resources.map(partial(self._sizes_in, entry, heads, shown), shares):
            totals = [total.merged(sizes) for total, sizes in zip(totals, of_share, strict=True)]
        return totals

    def _sizes_in(self, entry: int, heads: Range, shown: Shown, blocks: Iterator[Range]) -> list[_Sizes]:
        """Return the sizes of each of the key ``heads``, over the ``shown`` tokens of some ``blocks``."""
        totals = [self._no_sizes] * len(heads)
        for tokens in blocks:
            block = read_heads(self.source, entry, heads, tokens, self.dtype)
            token_bytes = max(INDEX_BYTES, block[0, 0].nbytes)
            for some in self.resources.slices(len(tokens), token_bytes):
                is_shown = shown.within(Range(tokens.start + some.start, tokens.start + some.stop))
                chosen = slice(None) if is_shown.all() else is_shown  # a slice makes no copy
                for head in range(len(heads)):
                    sizes = _Sizes.of(block[head, some.slice][chosen])
                    totals[head] = totals[head].merged(sizes)
            del block  # before the next is read
            self.resources.advance(0)
        return totals
