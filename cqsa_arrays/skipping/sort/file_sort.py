"""Sorts the tokens of a head that does not fit in memory, into the same order as ``spatial_order.py`` does.

A node that is too large is split from one file into another. Smaller ones are loaded, and finished in memory.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple, cast

import numpy as np

from ...scoring.ranges import Range
from ..inputs.file_arrays import FileArray, Store, part_of
from ..inputs.reading import Resources, Side, each_block
from ..inputs.scratch import ScratchFile
from .permutation import PlacedRows, permuted
from .spatial_order import (
    Columns,
    SortTask,
    Split,
    column_bytes,
    flipped,
    integers_for,
    node_size,
    partition,
    sample_places,
    sort_in_space,
    widest_axes,
)

# No more tokens are loaded at once, so that an interrupt waits for less than a second.
MAX_LOADED_TOKENS = 1 << 23
MIN_LOADED_TOKENS = 64
# Each pass of a search for a median finds this many of its bits.
PASS_BITS = 12


class _FileColumns(NamedTuple):
    """``Columns`` in a file, without a spare one."""

    coordinates: list[FileArray]
    tokens: FileArray

    @classmethod
    def empty(cls, side: Side, scratch: str | None) -> _FileColumns:
        store = Store(scratch, cache_bytes=0)
        coordinates = cast(FileArray, store.array((side.points.shape[3], side.tokens), integers_for(side.dtype)))
        tokens = cast(FileArray, store.array((side.tokens,), np.int32))
        return cls([coordinates[axis] for axis in range(len(coordinates))], tokens)

    def part(self, places: Range) -> list[FileArray]:
        """Return some ``places`` of the coordinates, and then of the tokens."""
        return [cast(FileArray, part_of(column, places)) for column in (*self.coordinates, self.tokens)]

    def put(self, places: Range, points: np.ndarray, tokens: np.ndarray) -> None:
        for column, numbers in zip(self.coordinates, flipped(points).T, strict=True):
            column[places.slice] = numbers
        self.tokens[places.slice] = tokens


class _Node(NamedTuple):
    """Some places ``in_tree``, which begins at the place ``origin`` of a head, and the ``file`` with their points."""

    in_tree: Range
    origin: int
    file: int

    @property
    def places(self) -> Range:
        return self.in_tree.shifted(self.origin)


class FileSorter:
    """A ``Sorter`` that takes ``room_bytes`` of memory, and two files in ``scratch``."""

    def __init__(self, task: SortTask, room_bytes: int, scratch: str | None) -> None:
        self._task = task
        self._room_bytes = room_bytes
        self._scratch = scratch
        self._files = [_FileColumns.empty(task.side, scratch)]
        self._max_tokens = min(max(room_bytes // column_bytes(task.side), MIN_LOADED_TOKENS), MAX_LOADED_TOKENS)
        self._loaded: Columns | None = None

    @staticmethod
    def disk_bytes(side: Side) -> int:
        return 2 * side.tokens * (8 + side.point_bytes)

    def begin(self, *, has_places: bool) -> None:
        task = self._task

        def put(places: Range, points: np.ndarray, tokens: np.ndarray) -> None:
            self._files[0].put(places, points, tokens)
            task.order[places.slice] = tokens  # those that are not sorted in space keep these places

        if has_places:
            for places, records in self._placed_records():
                put(places, records["point"], records["token"])
        else:
            task.resources.map(lambda some: put(some, task.read(some), _numbers(some)), task.slices)
        self._files.append(_FileColumns.empty(task.side, self._scratch))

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
            for some in task.resources.slices(len(places), record.itemsize):
                yield some.shifted(places.start), rows[some.slice].view(record)[:, 0]
                task.resources.advance(0)

    def sort_in_space(self, tree: Range, groups: Sequence[Range]) -> None:
        nodes = [_Node(group, tree.start, 0) for group in groups]
        while nodes:
            large_nodes = []
            for node in nodes:
                if len(node.in_tree) > self._max_tokens and node_size(node.in_tree, self._task.cell) > self._task.cell:
                    large_nodes.append(node)
                else:
                    self._finish(node)
            nodes = [half for halves in self._task.resources.map(self._split, large_nodes) for half in halves]

    def end(self) -> None:
        """The order is written already."""

    def _split(self, node: _Node) -> list[_Node]:
        """Split a ``node`` into the other file, and return its halves."""
        task = self._task
        places = node.places
        halves = node.in_tree.split_at_multiples(node_size(node.in_tree, task.cell) // 2)
        sources = self._files[node.file].part(places)
        sampled = sample_places(len(places)).tolist()
        sample = np.array([[column[place : place + 1].item() for place in sampled] for column in sources[:-1]])
        [axis] = widest_axes(sample.astype(sources[0].dtype)[:, None], task.factors)
        keys = sources[axis]
        split = _find_split(keys, len(halves[0]), sample[axis], task.resources)
        targets = self._files[1 - node.file].part(places)
        partition(keys, split, sources, targets, task.resources)
        return [_Node(half, node.origin, 1 - node.file) for half in halves]

    def _finish(self, node: _Node) -> None:
        """Sort all remaining levels of a ``node`` in memory, and write its order."""
        task = self._task
        if self._loaded is None:
            self._loaded = Columns.empty(self._max_tokens, len(task.factors), task.side.dtype)
        for places in node.places.split(self._max_tokens):  # only a cell can be larger
            columns = self._loaded.part(Range(0, len(places)))
            pairs = zip(self._files[node.file].part(places), (*columns.coordinates, columns.tokens), strict=True)
            task.resources.map(lambda pair: pair[0].read_into(pair[1], 0), pairs)
            in_tree = places.shifted(-node.origin)
            sort_in_space(columns, in_tree.start, [in_tree], task.factors, task.cell, task.resources)
            task.order[places.slice] = columns.tokens


def _numbers(tokens: Range) -> np.ndarray:
    return np.arange(tokens.start, tokens.stop, dtype=np.int32)


def _find_split(keys: FileArray, left_count: int, sample: np.ndarray, resources: Resources) -> Split:
    """Return the split of some ``keys``, whose median is probably within the range of their ``sample``.

    Each pass counts the keys in equal bins, and keeps the bin of the median, until the keys in that fit a slice.
    """
    batch = resources.slice_bytes // 8
    limits = np.iinfo(keys.dtype)
    unsigned = f"u{keys.dtype.itemsize}"
    low, high = int(sample.min()), int(sample.max())

    def pieces() -> Iterator[np.ndarray]:
        for some in each_block(Range(0, len(keys)), batch):
            resources.advance(0)
            yield keys[some.slice]

    while True:
        shift = max(0, (high - low).bit_length() - PASS_BITS)
        bins = ((high - low) >> shift) + 1
        counts = np.zeros(bins + 1, np.int64)  # the last counts the keys outside of the bins
        below = 0
        for piece in pieces():
            is_below = piece < low
            below += int(np.count_nonzero(is_below))
            numbers = np.minimum((piece - low).view(unsigned) >> shift, bins)
            np.putmask(numbers, is_below, bins)  # their differences have wrapped around
            counts += np.bincount(numbers.view(keys.dtype), minlength=bins + 1)
        stops = below + counts[:bins].cumsum()
        if left_count < below:
            low, high = limits.min, low - 1
        elif left_count >= stops[-1]:
            low, high = high + 1, limits.max
        else:
            number = int(stops.searchsorted(left_count, "right"))
            rank = left_count - int(stops[number] - counts[number])
            low += number << shift
            high = min(low + (1 << shift) - 1, limits.max)
            if low == high:
                return Split(left_count, low, rank)
            if counts[number] <= batch:
                break
    near = np.sort(np.concatenate([piece[(piece >= low) & (piece <= high)] for piece in pieces()]))
    return Split(left_count, int(near[rank]), rank - int(near.searchsorted(near[rank])))
