"""Reads the inputs of one head in slices, for the first pass."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Mapping
from dataclasses import dataclass
from itertools import product
from typing import TypeVar

import numpy as np

from ..scoring.ranges import Range
from ..storage import TokenSource
from ..system.workers import reusable_workers

T = TypeVar("T")
R = TypeVar("R")
# A thread's temporary arrays are at most this many slices large. Longer slices than the largest would leave the cache.
TEMPORARY_SLICES, MIN_SLICE_BYTES, MAX_SLICE_BYTES = 12, 64 << 10, 1 << 20


@dataclass(frozen=True, slots=True)
class Resources:
    """The ``threads`` of the first pass, and the size of the arrays on which each works."""

    threads: int
    slice_bytes: int

    @classmethod
    def within(cls, room_bytes: int, threads: int, min_slice_bytes: int) -> Resources:
        """Return resources whose temporary arrays take at most ``room_bytes``, if one thread can do with so few."""
        slices_bytes, least = room_bytes // TEMPORARY_SLICES, max(MIN_SLICE_BYTES, min_slice_bytes)
        threads = max(1, min(threads, slices_bytes // least))
        return cls(threads, max(least, min(MAX_SLICE_BYTES, slices_bytes // threads)))

    @property
    def size_bytes(self) -> int:
        return self.threads * TEMPORARY_SLICES * self.slice_bytes

    def slices(self, tokens: int, token_bytes: int, multiple: int = 1) -> list[Range]:
        """Split ``tokens`` into slices that begin at multiples of ``multiple``."""
        return Range(0, tokens).split(max(1, self.slice_bytes // (token_bytes * multiple)) * multiple)

    def map(self, work: Callable[[T], R], items: Iterable[T]) -> list[R]:
        """Return ``work(item)`` of each item, in order. Infinite bounds are expected, so NumPy does not warn."""
        numbered, results = list(enumerate(items)), dict[int, R]()

        def run(item: tuple[int, T]) -> None:
            with np.errstate(all="ignore"):
                results[item[0]] = work(item[1])

        if len(numbered) == 1:
            run(numbered[0])
        else:
            with reusable_workers(self.threads, "bounds") as workers:
                workers.run(numbered, run)
        return [results[number] for number in range(len(numbered))]


@dataclass(frozen=True, slots=True)
class Side:
    """The inputs along the queries, or along the keys, read as ``dtype``. The first of them is q or k."""

    sources: Mapping[str, TokenSource]
    dtype: str

    @property
    def points(self) -> TokenSource:
        return next(iter(self.sources.values()))

    @property
    def tokens(self) -> int:
        return self.points.shape[2]

    @property
    def token_bytes(self) -> int:
        """The size of the longest vector."""
        return max(source.shape[3] for source in self.sources.values()) * np.dtype(self.dtype).itemsize

    @property
    def distinct(self) -> dict[Hashable, TokenSource]:
        """The inputs to read, by their content. The largest score "m" may be -inf, and is NaN only with others."""
        return {identity(one): one for name, one in self.sources.items() if name != "m"}

    @property
    def heads(self) -> list[tuple[int, int]]:
        return list(product(range(self.points.shape[0]), range(self.points.shape[1])))

    def blocks(self, resources: Resources) -> Iterable[tuple[tuple[int, int], Range]]:
        """Return each slice of each head."""
        return product(self.heads, resources.slices(self.tokens, self.token_bytes))

    def reading(self, others: Mapping[str, TokenSource]) -> Side:
        """Return this side with ``others`` in place of its inputs of their names."""
        return Side({name: others.get(name, source) for name, source in self.sources.items()}, self.dtype)

    def read(self, head: tuple[int, int], tokens: Range) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Return the points (n, D) of a batch entry and head, their squared norms, and which tokens are special.

        A special token has a NaN or an infinity in some input, or numbers whose products may overflow.
        """
        blocks = [read_block(source, head, tokens, self.dtype) for source in self.distinct.values()]
        norms, limit = [np.einsum("nd,nd->n", block, block) for block in blocks], np.finfo(self.dtype).max / 16
        return blocks[0], norms[0], ~np.logical_and.reduce([norm < limit for norm in norms])


def identity(source: TokenSource) -> Hashable:
    """Return what is equal for sources that are known to have the same elements."""
    return source.content_key or id(source)


def read_block(source: TokenSource, head: tuple[int, int], tokens: Range, dtype: str | np.dtype) -> np.ndarray:
    """Return the vectors (n, D) of a batch entry and head. They may be a view of the caller's array."""
    batch, heads = (Range(index, index + 1) for index in head)
    if source.in_place and source.dtype == dtype and isinstance(view := source.view(batch, heads, tokens), np.ndarray):
        return view[0, 0]
    source.read(batch, heads, tokens, block := np.empty((1, 1, len(tokens), source.shape[3]), dtype))
    return block[0, 0]
