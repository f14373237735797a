"""Sorts the tokens of a head that does not fit in memory, into the same order as ``spatial_order.py`` does.

A node that is too large is split from one file into another. Smaller ones are loaded, and finished in memory. The
sorted points are left in a file, so they need not be copied again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np

from ...scoring.ranges import Range
from ...system.caches import lazy_attribute
from ...system.maps import allocate
from ..inputs.file_arrays import Array, Store, part_of
from ..inputs.reading import Side, each_block
from ..inputs.scratch import ScratchFile
from .permutation import PLACE_BYTES, PlacedRows, permuted
from .spatial_order import (
    MAX_BLOCK_BYTES,
    Columns,
    Partition,
    SortTask,
    column_bytes,
    flipped,
    node_size,
    sample_places,
    select,
    sort_in_space,
    split_factors,
    widest_axes,
)

# No more tokens are loaded at once, so that an interrupt waits for less than a second.
MAX_LOADED_TOKENS = 1 << 23
MIN_LOADED_TOKENS = 64
# Points are read and written in blocks of this many slices.
BLOCK_SLICES = 3
# Each pass that counts the keys of a node finds this many bits of their median.
PASS_BITS = 12

# Reads the coordinates of a node along one axis, a block at a time.
type KeyReader = Callable[[], Iterator[np.ndarray]]


class _Records(NamedTuple):
    """Some ``points`` (n, D) and their ``tokens``."""

    points: Array
    tokens: Array

    def part(self, places: Range) -> _Records:
        return _Records(part_of(self.points, places), part_of(self.tokens, places))


class _Node(NamedTuple):
    """Some places ``in_tree``, which begins at the place ``origin`` of a head. They may lie in the spare file."""

    in_tree: Range
    origin: int
    is_in_spare: bool

    @property
    def places(self) -> Range:
        return self.in_tree.shifted(self.origin)


class FileSorter:
    """A ``Sorter`` that also writes the sorted ``points``. It takes ``room_bytes``, and a file in ``scratch``."""

    def __init__(self, task: SortTask, points: Array, room_bytes: int, scratch: str | None) -> None:
        self._task = task
        self._result = _Records(points, task.order)
        self._room_bytes = room_bytes
        self._scratch = scratch
        self._max_tokens = min(max(room_bytes // column_bytes(task.side), MIN_LOADED_TOKENS), MAX_LOADED_TOKENS)
        block_bytes = min(BLOCK_SLICES * task.resources.slice_bytes, MAX_BLOCK_BYTES)
        self._block_tokens = max(1, block_bytes // max(task.side.point_bytes, 8 * BLOCK_SLICES))

    @staticmethod
    def disk_bytes(sides: Sequence[Side]) -> int:
        """Return the most disk space that sorting some ``sides`` takes: their points, and the work on one head."""
        points_bytes = sum(len(side.heads) * side.tokens * side.point_bytes for side in sides)
        return points_bytes + max((side.tokens * (side.point_bytes + 4 + PLACE_BYTES) for side in sides), default=0)

    @lazy_attribute
    def _spare(self) -> _Records:
        store = Store(self._scratch, cache_bytes=0)
        return _Records(*(store.array(array.shape, array.dtype) for array in self._result))

    def begin(self, *, has_places: bool) -> None:
        task = self._task

        def put(places: Range, points: np.ndarray, tokens: np.ndarray) -> None:
            self._result.points[places.slice] = points
            self._result.tokens[places.slice] = tokens

        if has_places:
            for places, records in self._placed_records():
                put(places, records["point"], records["token"])
        else:
            blocks = Range(0, task.side.tokens).split(self._block_tokens)
            task.resources.map(lambda some: put(some, task.read(some), _numbers(some)), blocks)

    def _placed_records(self) -> Iterator[tuple[Range, np.ndarray]]:
        """Yield the points and tokens at the places that the order holds. It is read before the first is yielded."""
        task = self._task
        record = np.dtype([("point", task.side.dtype, (len(task.factors),)), ("token", np.int32)])

        def read(some: Range) -> PlacedRows:
            records = np.empty((len(some), 1), record)
            records["point"][:, 0] = task.read(some)
            records["token"][:, 0] = _numbers(some)
            task.resources.advance(0)
            return PlacedRows(task.order[some.slice], records.view(np.uint8))

        room_bytes = max(self._room_bytes // 2, task.resources.slice_bytes)
        file = ScratchFile(self._scratch)
        for places, rows in permuted(map(read, task.slices), task.side.tokens, record.itemsize, room_bytes, file):
            for some in self._blocks(len(places)):
                yield some.shifted(places.start), rows[some.slice].view(record)[:, 0]

    def sort_in_space(self, tree: Range, groups: Sequence[Range]) -> None:
        resources = self._task.resources
        nodes = [_Node(group, tree.start, is_in_spare=False) for group in groups]
        small_nodes = []
        while nodes:
            small_nodes += [node for node in nodes if not self._must_split(node)]
            nodes = [node for node in nodes if self._must_split(node)]
            if nodes:
                split = partial(self._split, self._spare, self._room_bytes // min(resources.threads, len(nodes)))
                nodes = [half for halves in resources.map(split, nodes) for half in halves]
        tokens = min(max(len(node.in_tree) for node in small_nodes), self._max_tokens)
        columns = Columns.empty(tokens, len(self._task.factors), self._task.side.dtype)
        for node in small_nodes:
            for in_tree in node.in_tree.split(tokens):  # only a cell can be larger
                self._finish(node._replace(in_tree=in_tree), columns.part(Range(0, len(in_tree))))

    def end(self) -> None:
        """The order is written already."""

    def _must_split(self, node: _Node) -> bool:
        return len(node.in_tree) > self._max_tokens and node_size(node.in_tree, self._task.cell) > self._task.cell

    def _blocks(self, tokens: int) -> Iterator[Range]:
        for some in each_block(Range(0, tokens), self._block_tokens):
            self._task.resources.advance(0)
            yield some

    def _split(self, spare: _Records, room_bytes: int, node: _Node) -> list[_Node]:
        """Split a ``node`` into the other file, and return its halves."""
        source, target = (spare, self._result) if node.is_in_spare else (self._result, spare)
        points, tokens = source.part(node.places)
        size = node_size(node.in_tree, self._task.cell)
        halves = node.in_tree.split_at_multiples(size // 2)
        left_count = len(halves[0])
        sample = flipped(np.concatenate([points[place : place + 1] for place in sample_places(len(points)).tolist()]))
        [axis] = widest_axes(sample.T[:, None], split_factors(self._task.factors, size, self._task.cell))

        def read_keys() -> Iterator[np.ndarray]:
            return (_keys(points[some.slice], axis) for some in self._blocks(len(points)))

        max_keys = min(max(room_bytes // sample.itemsize, MIN_LOADED_TOKENS), MAX_LOADED_TOKENS)
        median, ties = self._median(read_keys, len(points), left_count, sample[:, axis], max_keys)
        partition = Partition(target.part(node.places), left_count, median, ties)
        for some in self._blocks(len(points)):
            block = points[some.slice]
            partition.move(_keys(block, axis), [block, tokens[some.slice]])
        return [_Node(half, node.origin, not node.is_in_spare) for half in halves]

    def _median(
        self, read_keys: KeyReader, count: int, rank: int, sample: np.ndarray, max_keys: int
    ) -> tuple[int, int]:
        """Return what ``select`` would, for ``count`` keys of which only ``max_keys`` fit in memory."""
        pieces = read_keys()
        if count > max_keys:
            low, high, count, rank = _narrowed(read_keys, rank, sample, max_keys)
            if low == high:
                return low, rank
            pieces = (piece[(piece >= low) & (piece <= high)] for piece in pieces)
        keys = allocate(count, sample.dtype)
        filled = 0
        for piece in pieces:
            keys[filled : filled + len(piece)] = piece
            filled += len(piece)
        return select(keys, rank, self._task.resources)

    def _finish(self, node: _Node, columns: Columns) -> None:
        """Sort all remaining levels of a ``node`` in the ``columns``, and write its points and their order."""
        task = self._task
        source = (self._spare if node.is_in_spare else self._result).part(node.places)
        target = self._result.part(node.places)
        blocks = Range(0, len(node.in_tree)).split(self._block_tokens)

        def load(some: Range) -> None:
            columns.put(some.slice, source.points[some.slice])
            columns.tokens[some.slice] = source.tokens[some.slice]

        def store(some: Range) -> None:
            points = np.empty((len(some), len(task.factors)), task.side.dtype)
            target.points[some.slice] = columns.get(some.slice, points)
            target.tokens[some.slice] = columns.tokens[some.slice]

        task.resources.map(load, blocks)
        sort_in_space(columns, node.in_tree.start, [node.in_tree], task.factors, task.cell, task.resources)
        task.resources.map(store, blocks)


def _numbers(tokens: Range) -> np.ndarray:
    return np.arange(tokens.start, tokens.stop, dtype=np.int32)


def _keys(points: np.ndarray, axis: int) -> np.ndarray:
    return flipped(np.ascontiguousarray(points[:, axis]))


class _Bin(NamedTuple):
    """There are ``size`` keys from ``low`` to ``high``, both included. The wanted key has this ``rank`` among them."""

    low: int
    high: int
    size: int
    rank: int


def _narrowed(read_keys: KeyReader, rank: int, sample: np.ndarray, max_keys: int) -> _Bin:
    """Return a bin with the key of a ``rank``. It has at most ``max_keys``, or else only equal ones.

    Each pass counts the keys in bins of equal width. The first divides the range of the ``sample``, which may miss.
    """
    limits = np.iinfo(sample.dtype)
    low = int(sample.min())
    high = int(sample.max())
    while True:
        shift = max(0, (high - low).bit_length() - PASS_BITS)
        bins = ((high - low) >> shift) + 1
        counts = np.zeros(bins + 1, np.int64)  # the last counts the keys outside of the bins
        below = 0
        for piece in read_keys():
            is_below = piece < low
            below += int(np.count_nonzero(is_below))
            numbers = np.minimum((piece - low).view(f"u{piece.itemsize}") >> shift, bins)
            np.maximum(numbers, is_below * numbers.dtype.type(bins), out=numbers)  # their differences have wrapped
            counts += np.bincount(numbers.view(piece.dtype), minlength=bins + 1)
        stops = below + counts[:bins].cumsum()
        if rank < below:
            low, high = limits.min, low - 1
        elif rank >= stops[-1]:
            low, high = high + 1, limits.max
        else:
            number = int(stops.searchsorted(rank, "right"))
            count = counts.item(number)
            low += number << shift
            high = min(low + (1 << shift) - 1, limits.max)
            if count <= max_keys or low == high:
                return _Bin(low, high, count, rank - (stops.item(number) - count))
