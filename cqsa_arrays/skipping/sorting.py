"""Sorts points in space, and copies the inputs in that order."""

from __future__ import annotations

import math
import tempfile
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial

import numpy as np

from ..scoring.ranges import Range
from ..storage import Layout, TokenSource, as_source
from ..storage.inputs import Inputs
from ..system.errors import StorageError
from ..system.lazy import lazy_attribute
from ..system.maps import allocate
from .order import Order, scatter
from .reading import Resources, Side, identity, read_block

# Points in a leaf of the tree. Its larger nodes are whole panels of the CPU kernel, and whole tiles of a GPU.
CELL = 12
# The points of a node whose extent decides along which axis it is split.
SAMPLE_POINTS = 24
MAX_TOKENS = 2**31 - 1
# What a thread holds of a scratch file while it reads.
MAP_BYTES = 6 << 20


@dataclass(frozen=True)
class Sorting:
    """How the inputs are sorted within ``room_bytes``: all in memory, or else only q and k, and the others in files."""

    queries: Side
    keys: Side
    room_bytes: int
    resources: Resources

    @property
    def _sides(self) -> tuple[Side, ...]:
        """The sides that have an order of their own: queries that are the keys share theirs."""
        is_square = identity(self.queries.points) == identity(self.keys.points)
        return (self.keys,) if is_square else (self.queries, self.keys)

    @lazy_attribute
    def _copies(self) -> list[tuple[int, TokenSource, list[str]]]:
        """For each distinct copy: which of the sides gives its order, its source, and the inputs that it is."""
        copies: dict[object, tuple[int, TokenSource, list[str]]] = {}
        for number, side in ((0, self.queries), (len(self._sides) - 1, self.keys)):
            for name, source in side.sources.items():
                copies.setdefault((number, identity(source)), (number, source, []))[2].append(name)
        return list(copies.values())

    def _sizes(self, spills: bool) -> tuple[int, int]:
        """Return the memory that is held afterwards, and the most that sorting and restoring the order take."""
        orders = sum(4 * math.prod(side.points.shape[:3]) for side in self._sides)
        kept = (source for _, source, names in self._copies if not spills or {"q", "k"} & set(names))
        copies = sum(math.prod(one.shape) * one.dtype.itemsize for one in kept)
        copies += spills * self.resources.threads * MAP_BYTES
        tokens = max(self.queries.tokens, self.keys.tokens)
        points = tokens * self.keys.points.shape[3] * np.dtype(self.keys.dtype).itemsize
        return orders + copies, orders + max(copies, points) + 8 * tokens

    @lazy_attribute
    def _spills(self) -> bool:
        return self._sizes(False)[1] > self.room_bytes and self._sizes(True) < self._sizes(False)

    @property
    def held_bytes(self) -> int:
        return self._sizes(self._spills)[0]

    @property
    def fits(self) -> bool:
        tokens = max(self.queries.tokens, self.keys.tokens)
        return tokens <= MAX_TOKENS and self._sizes(self._spills)[1] <= self.room_bytes

    def run(self, factors: np.ndarray, outputs: Mapping[str, bool], scratch: str | None) -> Order:
        """Return the order, with the sorted inputs. Raises StorageError if ``scratch`` has no room for them."""
        orders, sources = [allocate(side.points.shape[:3], np.int32) for side in self._sides], dict[str, TokenSource]()
        for side, order in zip(self._sides, orders, strict=True):
            for head in side.heads:
                spatial_order(side, head, factors, self.resources, order[head])
        for number, source, names in self._copies:
            order = orders[number]
            if self._spills and not {"q", "k"} & set(names):
                room_bytes = max(4 * order.shape[2], self.room_bytes - self.held_bytes - 4 * order.shape[2])
                copy = sorted_file(source, order, self.resources, room_bytes, scratch)
            else:
                copy = sorted_copy(source, order, self.resources)
            sources |= {name: as_source(copy, f"{name}, sorted in space", Layout("bhnd")) for name in names}
        return Order(Inputs(**sources), orders[0], orders[-1], outputs, self.resources)


def spatial_order(
    side: Side, head: tuple[int, int], factors: np.ndarray, resources: Resources, out: np.ndarray
) -> None:
    """List the tokens in the order of a k-d tree whose nodes are the aligned ranges of ``CELL * 2**n`` places.

    Special tokens come last. The order is the same on every machine: each sort is of distinct integers, a rounded
    coordinate followed by the token.
    """
    tokens, dim = side.points.shape[2:]
    points, entries = allocate((tokens, dim), side.dtype), allocate(tokens, np.int64)
    token_bits, slice_entries = (1 << tokens.bit_length()) - 1, resources.slice_bytes // 8

    def load(some: Range) -> None:
        points[some.slice], _, special = side.read(head, some)
        points[some.slice][special] = np.sqrt(np.finfo(side.dtype).max)
        entries[some.slice] = np.arange(some.start, some.stop)

    def sort(nodes: np.ndarray) -> None:
        sample = points.take(nodes[:, :: -(-nodes.shape[1] // SAMPLE_POINTS)].T & token_bits, axis=0)
        low = sample.min(axis=0)
        axes = ((sample.max(axis=0) - low) * factors).argmax(axis=1)[:, None]
        origins = np.take_along_axis(low, axes, 1)
        for some in Range(0, nodes.shape[1]).split(slice_entries):
            own = nodes[:, some.slice] & token_bits
            bits = np.subtract(points.take(own * dim + axes), origins, dtype=np.float64).view(np.int64)
            bits ^= (bits >> 63) & np.iinfo(np.int64).max  # negative floats then compare like integers
            nodes[:, some.slice] = bits & ~token_bits | own
        nodes.sort(axis=1)

    def split(sizes: list[int], some: Range) -> None:
        for size in sizes:
            whole = some.start + len(some) // size * size
            if whole > some.start:
                sort(entries[some.start : whole].reshape(-1, size))
            if some.stop - whole > CELL:
                sort(entries[None, whole : some.stop])

    resources.map(load, resources.slices(tokens, side.token_bytes))
    sizes, level = [], ((tokens - 1) // CELL).bit_length()
    while level:  # one sort serves several levels, if enough remain to split each other axis as often
        sizes.append(CELL << level)
        level -= max(1, level // (dim + 1))
    while sizes:  # a thread finishes a node that fits a slice
        count = len(sizes) if sizes[0] * max(8, points[0].nbytes) <= resources.slice_bytes else 1
        resources.map(partial(split, sizes[:count]), Range(0, tokens).split(sizes[0]))
        del sizes[:count]
    np.bitwise_and(entries, token_bits, out=out, casting="unsafe")


def sorted_copy(source: TokenSource, order: np.ndarray, resources: Resources) -> np.ndarray:
    """Return the elements of ``source`` with the tokens of each head in its ``order``, (batch, heads, tokens)."""
    copy = allocate(source.shape, source.dtype)
    for head in np.ndindex(source.shape[:2]):
        _fill(copy[head], source, head, _inverse(order[head], resources), 0, resources)
    return copy


def sorted_file(
    source: TokenSource, order: np.ndarray, resources: Resources, room_bytes: int, scratch: str | None
) -> np.ndarray:
    """Return the same as the map of a file without a name. Each ``room_bytes`` of it take a pass over ``source``."""
    tokens, dim = source.shape[2:]
    buffer = allocate((min(tokens, max(1, room_bytes // (dim * source.dtype.itemsize))), dim), source.dtype)
    with ExitStack() as stack:
        try:
            file = stack.enter_context(tempfile.TemporaryFile(dir=scratch))
            for head in np.ndindex(source.shape[:2]):
                places = _inverse(order[head], resources)
                for some in Range(0, tokens).split(len(buffer)):
                    _fill(buffer[: len(some)], source, head, places, some.start, resources)
                    file.write(buffer[: len(some)].view(np.uint8).data)
            file.flush()
        except StorageError:
            raise
        except OSError as error:
            raise StorageError(f"scratch: {error}. Choose a directory with room for the sorted inputs.") from error
        return np.memmap(file, source.dtype, "r", shape=source.shape)


def _inverse(order: np.ndarray, resources: Resources) -> np.ndarray:
    places = allocate(len(order), np.int32)
    resources.map(
        lambda some: places.put(order[some.slice], np.arange(some.start, some.stop)), resources.slices(len(order), 8)
    )
    return places


def _fill(
    target: np.ndarray, source: TokenSource, head: tuple[int, int], places: np.ndarray, first: int, resources: Resources
) -> None:
    """Fill ``target`` with the tokens whose ``places`` begin at ``first``."""

    def place(some: Range) -> None:
        rows, block = places[some.slice] - first, read_block(source, head, some, source.dtype)
        inside = slice(None) if len(target) == len(places) else (rows >= 0) & (rows < len(target))
        scatter(target, rows[inside], block[inside])

    resources.map(place, resources.slices(len(places), max(8, target[0].nbytes)))
