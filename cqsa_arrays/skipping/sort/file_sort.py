"""Sorts the tokens of a head that does not fit in memory, into the same order as ``spatial_order.py`` does.

A node that is too large is sorted by the same keys through a file. Smaller ones are loaded, and finished in memory.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple, cast

import numpy as np

from ...scoring.ranges import Range
from ...system.maps import allocate
from ..inputs.file_arrays import Array, FileArray, Store
from ..inputs.reading import Head, Resources, Side, read_block
from .spatial_order import CELL, Excerpt, node_sizes, sample_stride, sort_in_space, spatial_keys, widest_axes

# The memory of a token that is being sorted, besides two copies of its point: keys, indices, and room to merge them.
SORTED_TOKEN_BYTES = 32
# No more tokens are loaded at once, so that an interrupt waits for about a second.
MAX_LOADED_TOKENS = 1 << 23
# Small nodes are loaded together, up to this many tokens for each thread. More would leave the cache.
THREAD_TOKENS = 1 << 17
# A sorted batch, and a round of their merge, have only one of this many parts of the tokens that fit. Their arrays come
# from the heap, which keeps twice its largest block after that is freed.
BATCH_PARTS = 2
MERGE_PARTS = 4
MAX_MERGED_TOKENS = 1 << 19
_LOW_HALF = (1 << 32) - 1
_NO_KEY = np.iinfo(np.int64).max


class _Records(NamedTuple):
    """The sort ``keys`` of some tokens, with the token in their low bits, and their ``points``."""

    keys: FileArray
    points: FileArray

    @classmethod
    def empty(cls, side: Side, scratch: str | None) -> _Records:
        store = Store(scratch, cache_bytes=0)
        keys = store.array((side.tokens,), np.int64)
        points = store.array(side.points.shape[2:], side.dtype)
        return cls(cast(FileArray, keys), cast(FileArray, points))


def _loaded(array: FileArray, places: Range) -> np.ndarray:
    rows = allocate((len(places), *array.shape[1:]), array.dtype)
    array.read_into(rows, places.start)
    return rows


class FileSorter:
    """An ``Sorter`` that takes ``room_bytes`` of memory, and two files in ``scratch``."""

    def __init__(
        self, side: Side, head: Head, order: Array, factors: np.ndarray, resources: Resources, room_bytes: int,
        scratch: str | None,
    ) -> None:  # fmt: skip
        self._side = side
        self._head = head
        self._order = order
        self._factors = factors
        self._resources = resources
        self._records = _Records.empty(side, scratch)
        self._batches = _Records.empty(side, scratch)  # sorted batches, which are merged back into the records
        self._token_mask = (1 << side.tokens.bit_length()) - 1
        self._slice_tokens = max(1, resources.slice_bytes // max(8, side.point_bytes))
        fitting_tokens = room_bytes // (SORTED_TOKEN_BYTES + 2 * side.point_bytes)
        self._max_tokens = min(max(fitting_tokens, 4 * CELL), MAX_LOADED_TOKENS)
        self.keys: Array = self._records.keys

    @staticmethod
    def disk_bytes(side: Side) -> int:
        return 2 * side.tokens * (8 + side.point_bytes)

    def begin(self, *, sorts_keys: bool) -> None:
        tokens = Range(0, self._side.tokens)
        for some in tokens.split(self._slice_tokens):
            self._records.points[some.slice] = read_block(self._side.points, self._head, some, self._side.dtype)
            self._resources.advance(0)
        if sorts_keys:
            self._sort(tokens, lambda keys, _: keys)
        for some in tokens.split(self._slice_tokens):  # the tokens that are not sorted in space keep these places
            self._order[some.slice] = self._records.keys[some.slice] & self._token_mask

    def sort_in_space(self, tree: Range, groups: Sequence[Range]) -> None:
        for group in groups:
            self._sort_levels(tree, group, node_sizes(len(tree), len(self._factors)))

    def end(self) -> None:
        """The order is written already."""

    def _sort_levels(self, tree: Range, places: Range, sizes: list[int]) -> None:
        """Sort the nodes of each of the ``sizes`` within ``places``, which count from the start of the ``tree``."""
        if not sizes:
            return
        loaded_tokens = min(self._max_tokens, THREAD_TOKENS * self._resources.threads)
        for some in places.split_at_multiples(max(1, loaded_tokens // sizes[0]) * sizes[0]):
            if len(some) <= self._max_tokens:
                self._finish(some.shifted(tree.start), Excerpt(some.start, sizes, self._side.tokens))
            else:
                self._sort_node(some.shifted(tree.start))
                self._sort_levels(tree, some, sizes[1:])

    def _finish(self, places: Range, excerpt: Excerpt) -> None:
        """Sort all remaining levels of some ``places`` in memory, and write their order."""
        slices = Range(0, len(places)).split(self._slice_tokens)
        # Number the loaded points as their tokens ascend, so that these numbers break ties in the same way.
        tokens = _loaded(self._records.keys, places)
        for some in slices:
            tokens[some.slice] = (tokens[some.slice] & self._token_mask) << 32 | np.arange(some.start, some.stop)
        tokens.sort()
        stored_points = _loaded(self._records.points, places)
        points = allocate(stored_points.shape, stored_points.dtype)
        entries = allocate(len(places), np.int64)
        for some in slices:
            loaded_places = tokens[some.slice] & _LOW_HALF
            points[some.slice] = stored_points.take(loaded_places, axis=0)
            entries[loaded_places] = np.arange(some.start, some.stop)
        del stored_points

        nodes = [Range(0, len(places)).shifted(excerpt.first_place)]
        sort_in_space(entries, points, nodes, self._factors, self._resources, counts_from_lowest=False, excerpt=excerpt)
        for some in slices:
            self._order[some.shifted(places.start).slice] = tokens.take(entries[some.slice]) >> 32

    @np.errstate(all="ignore")
    def _sort_node(self, node: Range) -> None:
        sampled = range(node.start, node.stop, sample_stride(len(node)))
        sample = np.stack([self._records.points[place : place + 1] for place in sampled])
        axes, origins = widest_axes(sample, self._factors, counts_from_lowest=False)

        def keys_of(keys: np.ndarray, points: np.ndarray) -> np.ndarray:
            return spatial_keys(points[:, axes.item()], origins[0], keys & self._token_mask, self._token_mask)

        self._sort(node, keys_of)

    def _sort(self, places: Range, keys_of: Callable[[np.ndarray, np.ndarray], np.ndarray]) -> None:
        """Sort the records at ``places`` by new, distinct keys, which follow from their present keys and points."""
        batches = places.split(self._max_tokens // BATCH_PARTS)
        for batch in batches:
            keys = _loaded(self._records.keys, batch)
            points = _loaded(self._records.points, batch)
            for some in Range(0, len(batch)).split(self._slice_tokens):
                keys[some.slice] = keys_of(keys[some.slice], points[some.slice])
            self._write(self._batches, batch.start, keys, points, keys.argsort())
            del keys, points  # before the next are loaded
        self._merge(batches)

    def _merge(self, batches: list[Range]) -> None:
        """Merge the sorted ``batches``. Each round takes the keys up to the lowest end of their next blocks."""
        block_tokens = max(1, min(self._max_tokens // MERGE_PARTS, MAX_MERGED_TOKENS) // len(batches))
        blocks = [np.zeros(0, np.int64)] * len(batches)
        first_keys = np.full(len(batches), _NO_KEY)
        last_keys = np.full(len(batches), _NO_KEY)

        def drop(number: int, count: int) -> None:
            rest = batches[number] = Range(batches[number].start + count, batches[number].stop)
            block = blocks[number] = self._batches.keys[rest.start : min(rest.start + block_tokens, rest.stop)]
            first_keys[number] = block[0] if len(rest) else _NO_KEY
            last_keys[number] = block[-1] if len(block) < len(rest) else _NO_KEY

        place = batches[0].start
        for number in range(len(batches)):
            drop(number, 0)
        while place < batches[-1].stop:
            limit = last_keys.min()
            keys = []
            points = []
            for number in np.flatnonzero(first_keys <= limit).tolist():
                count = int(blocks[number].searchsorted(limit, "right"))
                keys.append(blocks[number][:count])
                points.append(self._batches.points[batches[number].start : batches[number].start + count])
                drop(number, count)
            all_keys = np.concatenate(keys)
            all_points = np.concatenate(points)
            del keys, points
            self._write(self._records, place, all_keys, all_points, all_keys.argsort(kind="stable"))  # it merges
            place += len(all_keys)

    def _write(self, target: _Records, start: int, keys: np.ndarray, points: np.ndarray, order: np.ndarray) -> None:
        for some in Range(0, len(order)).split(self._slice_tokens):
            places = some.shifted(start).slice
            target.keys[places] = keys.take(order[some.slice])
            target.points[places] = points.take(order[some.slice], axis=0)
        self._resources.advance(0)
