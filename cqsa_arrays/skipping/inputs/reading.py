"""Reads the inputs in slices for the first pass, and flags the tokens that have no bounds."""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from itertools import product
from typing import NamedTuple

import numpy as np

from ...scoring.ranges import Range
from ...storage import TokenSource
from ...system.arithmetic import ceil_div
from ...system.workers import reusable_workers
from ..bounds.bins import SAMPLE_ENTRIES
from ..bounds.table_decay import Classes
from ..bounds.token_tables import TokenTables
from .file_arrays import Array, Store

Head = tuple[int, int]  # a batch entry and a head
# The temporary arrays of a thread take at most this many slices.
TEMPORARY_SLICES = 12
MIN_SLICE_BYTES = 64 << 10
MAX_SLICE_BYTES = 1 << 20  # larger slices would not stay in the cache
# The shares of a first pass's time in which it sorts the tokens, copies the inputs, and searches.
SORT_SHARE, COPY_SHARE, SEARCH_SHARE = 0.4, 0.2, 0.4
# The flags of a token. A special one has a NaN or an infinity in some input, numbers whose products may overflow,
# or an entry of a table with which its scores do not fall.
IS_SPECIAL = 1
HAS_NAN_POINT = 2
HAS_INFINITE_VALUE = 4


@dataclass(frozen=True, slots=True)
class Resources:
    """The ``threads`` of the first pass, and the size of the arrays on which each works.

    Long loops call ``advance`` with the share of the whole pass that they have just done. It may raise to stop it.
    """

    threads: int
    slice_bytes: int
    advance: Callable[[float], None] = lambda share: None

    @classmethod
    def within(cls, room_bytes: int, threads: int, min_slice_bytes: int) -> Resources:
        """Return resources whose temporary arrays fit ``room_bytes``, but at least one thread and its slices."""
        all_slices_bytes = room_bytes // TEMPORARY_SLICES
        min_bytes = max(MIN_SLICE_BYTES, min_slice_bytes)
        threads = max(1, min(threads, all_slices_bytes // min_bytes))
        return cls(threads, max(min_bytes, min(MAX_SLICE_BYTES, all_slices_bytes // threads)))

    @property
    def size_bytes(self) -> int:
        return self.threads * TEMPORARY_SLICES * self.slice_bytes

    def scaled(self, factor: float) -> Resources:
        """Return the resources for a step that is this part of the work, and reports shares of itself."""
        return replace(self, advance=lambda share: self.advance(factor * share))

    def slices(self, tokens: int, token_bytes: int, multiple: int = 1) -> list[Range]:
        """Split ``tokens`` into slices that begin at multiples of ``multiple``."""
        return Range(0, tokens).split(max(1, self.slice_bytes // (token_bytes * multiple)) * multiple)

    def block_tokens(self, source: TokenSource, token_bytes: int, spare_bytes: int) -> int:
        """Return how many tokens to read at once: a slice, or more if ``spare_bytes`` hold a chunk of the file."""
        tokens = max(1, self.slice_bytes // token_bytes)
        chunk = source.cell[2]
        if chunk <= tokens:
            return tokens - tokens % chunk
        return min(chunk, max(tokens, spare_bytes // token_bytes))

    def shares(self, source: TokenSource, heads: Range, dtype: str, spare_bytes: int) -> list[Iterator[Range]]:
        """Return for each thread the blocks of tokens in which it reads its share of some ``heads`` as ``dtype``."""
        _, _, tokens, dim = source.shape
        token_bytes = len(heads) * max(8, dim * np.dtype(dtype).itemsize)
        block_tokens = self.block_tokens(source, token_bytes, spare_bytes // self.threads)
        blocks_per_thread = ceil_div(tokens, block_tokens * self.threads)
        return [each_block(share, block_tokens) for share in Range(0, tokens).split(blocks_per_thread * block_tokens)]

    def map[T, R](self, work: Callable[[T], R], items: Iterable[T]) -> list[R]:
        """Return ``work(item)`` of each item, in order. Infinite bounds are expected, so NumPy does not warn."""
        numbered = list(enumerate(items))
        results: dict[int, R] = {}

        def run(numbered_item: tuple[int, T]) -> None:
            number, item = numbered_item
            self.advance(0)
            with np.errstate(all="ignore"):
                results[number] = work(item)

        if len(numbered) == 1:
            run(numbered[0])
        else:
            with reusable_workers(self.threads, "bounds") as workers:
                workers.run(numbered, run)
        return [results[number] for number in range(len(numbered))]


class Scan(NamedTuple):
    """The ``points`` (n, D) of some tokens, their squared ``norms``, and their ``flags`` in all inputs."""

    points: np.ndarray
    norms: np.ndarray
    flags: np.ndarray


@dataclass(frozen=True, slots=True)
class Side:
    """The inputs along the queries, or along the keys, read as ``dtype``. The first of them is q or k.

    If the side ``has_ordinary_values``, no visible token is special in "v", which is therefore not read for flags.
    If it ``allows_nan_values``, a NaN in "v" makes no token special. The ``tables`` of the score know the side as
    ``axis``, which is "query" or "key".
    """

    sources: Mapping[str, TokenSource]
    dtype: str
    has_ordinary_values: bool = False
    tables: TokenTables | None = None
    axis: str = ""
    allows_nan_values: bool = False

    @property
    def classes(self) -> Classes | None:
        """The classes of the tokens, if the score has a table of them."""
        return None if self.tables is None else self.tables.classes(self.axis)

    def listed_classes(self, order: Array | None = None, store: Store | None = None) -> Array | None:
        """Return the classes of the tokens in an ``order``, if they have any. By default, it lists all in memory."""
        if self.classes is None:
            return None
        listed = (store or Store()).array((self.tokens if order is None else len(order),), np.uint8)
        for some in each_block(Range(0, len(listed)), SAMPLE_ENTRIES):
            listed[some.slice] = self.classes.of_tokens[some.slice if order is None else order[some.slice]]
        return listed

    @property
    def points(self) -> TokenSource:
        return next(iter(self.sources.values()))

    @property
    def tokens(self) -> int:
        return self.points.shape[2]

    @property
    def point_bytes(self) -> int:
        return self.points.shape[3] * np.dtype(self.dtype).itemsize

    @property
    def widest_bytes(self) -> int:
        """The size of the longest vector."""
        return max(source.shape[3] for source in self.sources.values()) * np.dtype(self.dtype).itemsize

    @property
    def distinct(self) -> dict[Hashable, TokenSource]:
        """The inputs to check, each content once.

        The largest score "m" is left out: it may be -inf, and it is NaN only if another input is.
        """
        unchecked = ("m", "v") if self.has_ordinary_values else ("m",)
        return {identity(source): source for name, source in self.sources.items() if name not in unchecked}

    @property
    def heads(self) -> list[Head]:
        return list(product(range(self.points.shape[0]), range(self.points.shape[1])))

    def read(self, head: Head, tokens: Range, resources: Resources) -> Scan:
        """Read a slice of the points of one head. The other inputs may be much wider, and are read in parts."""
        first, *others = self.distinct.values()
        points = read_block(first, head, tokens, self.dtype)
        norms = np.einsum("nd,nd->n", points, points)
        flags = self._flags(first, points, norms)
        for source in others:
            for some in each_block(tokens, resources.block_tokens(source, source.shape[3] * points.itemsize, 0)):
                block = read_block(source, head, some, self.dtype)
                flags[some.within(tokens)] |= self._flags(source, block, np.einsum("nd,nd->n", block, block))
        if self.classes is not None:
            flags |= self.classes.are_special(tokens)
        return Scan(points, norms, flags)

    def flag_all(self, flags: Array, resources: Resources, spare_bytes: int) -> None:
        """Set the flags of all tokens in ``flags`` (batch, heads, tokens). Each input is read once."""

        def flag(source: TokenSource, batch: int, heads: Range, blocks: Iterator[Range]) -> None:
            for some in blocks:
                block = read_heads(source, batch, heads, some, self.dtype)
                if not _has_small_norms(block):
                    new_flags = self._flags(source, block, np.einsum("hnd,hnd->hn", block, block))
                    for head in np.flatnonzero(new_flags.any(axis=1)).tolist():
                        flags[batch, heads.start + head, some.slice] |= new_flags[head]
                del block  # before the next is read
                resources.advance(0)

        for source in self.distinct.values():
            for batch, heads in stored_together(source):
                shares = resources.shares(source, heads, self.dtype, spare_bytes)
                resources.map(partial(flag, source, batch, heads), shares)
        if self.classes is not None and self.classes.special_share:
            for some in resources.slices(self.tokens, 8):
                are_special = self.classes.are_special(some)
                for entry, head in self.heads:
                    flags[entry, head, some.slice] |= are_special

    def _flags(self, source: TokenSource, vectors: np.ndarray, norms: np.ndarray) -> np.ndarray:
        """Return the flags of ``vectors`` of one input, whose squared ``norms`` are given."""
        if self.allows_nan_values and identity(source) == identity(self.sources["v"]):
            has_nan = np.isnan(norms)
            norms[has_nan] = np.nansum(np.square(vectors[has_nan]), axis=-1)
        is_special = ~(norms < np.finfo(self.dtype).max / 16)
        flags = is_special.astype(np.uint8)  # IS_SPECIAL is 1
        if not is_special.any():
            return flags
        if identity(source) == identity(self.points):
            flags[np.isnan(norms)] |= HAS_NAN_POINT
        if "v" in self.sources and identity(source) == identity(self.sources["v"]):
            flags[np.isinf(vectors).any(axis=-1)] |= HAS_INFINITE_VALUE
        return flags


def _has_small_norms(vectors: np.ndarray) -> bool:
    """Whether the extremes of some ``vectors`` show that none is special. NumPy is slow at the norms of short ones."""
    limit = math.sqrt(np.finfo(vectors.dtype).max / 32 / max(1, vectors.shape[-1]))
    return bool(-limit < vectors.min(initial=0) and vectors.max(initial=0) < limit)


def identity(source: TokenSource) -> Hashable:
    """Return a key that is equal for sources that are known to have the same elements."""
    return source.content_key or id(source)


def key_head_of(head: Head, q: TokenSource, k: TokenSource) -> Head:
    """Return the head of ``k`` that a ``head`` of ``q`` uses. Consecutive query heads share a key head."""
    entry, query_head = head
    return entry, query_head * k.shape[1] // q.shape[1]


def each_block(tokens: Range, size: int) -> Iterator[Range]:
    """Yield ``tokens.split(size)``. For wide inputs, the list would exceed the budget."""
    return (Range(start, min(start + size, tokens.stop)) for start in range(tokens.start, tokens.stop, size))


def stored_together(source: TokenSource) -> Iterator[tuple[int, Range]]:
    """Yield each batch entry with each range of heads that the source stores, and so reads, together."""
    batch, heads, _, _ = source.shape
    return product(range(batch), Range(0, heads).split(source.cell[1]))


def read_heads(source: TokenSource, batch: int, heads: Range, tokens: Range, dtype: str | np.dtype) -> np.ndarray:
    """Return the vectors (heads, n, D) of a batch entry. They may be a view of the caller's array."""
    entry = Range(batch, batch + 1)
    if source.in_place and source.dtype == dtype:
        view = source.view(entry, heads, tokens)
        if isinstance(view, np.ndarray):
            return view[0]
    block = np.empty((1, len(heads), len(tokens), source.shape[3]), dtype)
    source.read(entry, heads, tokens, block)
    return block[0]


def read_block(source: TokenSource, head: Head, tokens: Range, dtype: str | np.dtype) -> np.ndarray:
    """Return the vectors (n, D) of a batch entry and head. They may be a view of the caller's array."""
    return read_heads(source, head[0], Range(head[1], head[1] + 1), tokens, dtype)[0]
