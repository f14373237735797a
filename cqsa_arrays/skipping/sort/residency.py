"""Counts the memory and the disk space of sorted inputs, and decides which of them lie in scratch files."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np

from ...storage import TokenSource
from ...system.caches import lazy_attribute
from ..inputs.file_arrays import Store
from ..inputs.reading import Resources, Side, identity
from ..inputs.visibility import Visibility
from ..segments.token_segments import Segments
from .file_sort import FileSorter
from .permutation import PLACE_BYTES
from .sorter import GROUPS, slot_count, sorts_in_memory

MAX_TOKENS = 2**31 - 1
# The memory for each query that must be left for the mask. With less, thousands of queries would share their keys.
MIN_MASK_BYTES = 1
# The memory of each sorted id that kernels compare: its table, their copies, and the arrays from which these are made.
COMPARED_ID_BYTES = 32
# A level of a tree has at most this many arrays, each of which needs pages if it lies in a file.
ARRAYS_PER_LEVEL = 7
MAX_CACHE_BYTES = 2 << 20
# A search of points in files has only as many threads as get slices of this size.
PAGING_SLICE_BYTES = 512 << 10


class Copy(NamedTuple):
    """A ``source`` to sort, whether it takes the order of the keys, and the ``names`` of the inputs that share it."""

    source: TokenSource
    like_keys: bool
    names: list[str]

    @property
    def is_points(self) -> bool:
        return bool({"q", "k"} & set(self.names))

    @property
    def size_bytes(self) -> int:
        return math.prod(self.source.shape) * self.source.dtype.itemsize


@dataclass(frozen=True)
class Sorting:
    """The sorted inputs lie in memory. If they do not fit, all but q and k *spill* to scratch files.

    If the kernel ``may_spill``, so do q and k, with their orders and the weights of the keys, if they are large.
    The result may take ``room_bytes``. While it is made, no plan runs, so the work may take ``peak_room_bytes``.
    """

    queries: Side
    keys: Side
    visibility: Visibility
    room_bytes: int
    peak_room_bytes: int
    resources: Resources
    scratch: str | None
    segments: Segments | None
    may_spill: bool

    @property
    def is_square(self) -> bool:
        """Whether the queries are the keys, and share their order."""
        if self.segments is not None and not self.segments.allow_one_order:
            return False
        return identity(self.queries.points) == identity(self.keys.points)

    @property
    def heads_share_order(self) -> bool:
        """Whether several heads need one order, because they share the tables of the score."""
        return self.keys.tables is not None and len(self.queries.heads) > 1

    @property
    def sides(self) -> tuple[Side, ...]:
        """The sides that have an order of their own."""
        return (self.keys,) if self.is_square else (self.queries, self.keys)

    @property
    def needs_booleans(self) -> bool:
        """Whether heads that share an order may see different keys. If not, it alone separates the hidden ones."""
        if self.heads_share_order:
            return self.visibility.differs_by("head") or self.visibility.differs_by("batch")
        return self.queries.points.shape[1] > self.keys.points.shape[1] and self.visibility.differs_by("head")

    @lazy_attribute
    def copies(self) -> list[Copy]:
        copies: dict[object, Copy] = {}
        for side, like_keys in ((self.queries, self.is_square), (self.keys, True)):
            for name, source in side.sources.items():
                copies.setdefault((like_keys, identity(source)), Copy(source, like_keys, [])).names.append(name)
        return list(copies.values())

    @property
    def order_bytes(self) -> int:
        return sum(len(side.heads) * 4 * side.tokens for side in self.sides) + self._group_bytes

    @property
    def _group_bytes(self) -> int:
        size_bytes = 0 if self.segments is None else 8 * GROUPS * slot_count(self.segments)
        return size_bytes * sum(len(side.heads) for side in self.sides)

    @property
    def _segment_bytes(self) -> int:
        if self.segments is None:
            return 0
        size_bytes = self.segments.held_bytes
        if self.segments.are_inverse:
            size_bytes += COMPARED_ID_BYTES * len(self.queries.heads) * (self.queries.tokens + self.keys.tokens)
        return size_bytes

    @property
    def _weight_bytes(self) -> int:
        """The size of the bias and the boolean of one key."""
        bias_bytes = 0 if self.visibility.bias is None else np.dtype(self.keys.dtype).itemsize
        return bias_bytes + self.needs_booleans

    @property
    def key_bytes(self) -> int:
        """The size of a key as a kernel takes it, with its values and weights."""
        elements = sum(source.shape[3] for source in self.keys.sources.values())
        return elements * np.dtype(self.keys.dtype).itemsize + self._weight_bytes

    def _held_bytes(self, *, spills: bool) -> int:
        bias_and_mask_bytes = self._weight_bytes * len(self.queries.heads) * self.keys.tokens
        copy_bytes = sum(copy.size_bytes for copy in self.copies if copy.is_points or not spills)
        table_bytes = 0 if self.keys.tables is None else self.keys.tables.table_bytes
        return self.order_bytes + bias_and_mask_bytes + copy_bytes + table_bytes + self._segment_bytes

    def _peak_bytes(self, *, spills: bool) -> int:
        """Return the most memory in use while the tokens are arranged and the inputs are copied."""
        tokens = max(self.queries.tokens, self.keys.tokens)
        # Arranging takes an int64 for each token of one head. Copying takes an int32 in each head that is read at once.
        heads_at_once = max(min(copy.source.cell[1], copy.source.shape[1]) for copy in self.copies)
        index_bytes = max(8, 4 * heads_at_once) * tokens
        arranging_bytes = self.order_bytes + max(self.order_bytes, tokens * self.keys.point_bytes) + self._segment_bytes
        return max(self._held_bytes(spills=spills), arranging_bytes) + index_bytes + self.visibility.size_bytes

    @property
    def _spills(self) -> bool:
        return self._peak_bytes(spills=False) > self.room_bytes

    @property
    def spills_points(self) -> bool:
        """Whether all arrays lie in files. The others need at least half of the room to pass through theirs."""
        return self.may_spill and self._spills and self._peak_bytes(spills=True) > self.room_bytes // 2

    @property
    def search_resources(self) -> Resources:
        """The resources of a search in sorted order. Threads with few pages each would mostly wait for each other."""
        if not self.spills_points:
            return self.resources
        all_slices_bytes = self.resources.threads * self.resources.slice_bytes
        threads = max(1, min(self.resources.threads, all_slices_bytes // PAGING_SLICE_BYTES))
        return replace(self.resources, threads=threads, slice_bytes=all_slices_bytes // threads)

    def file_store(self) -> Store:
        """Return a store whose large arrays lie in a file. The pages of a whole tree take half of the spare memory."""
        arrays = ARRAYS_PER_LEVEL * self.keys.tokens.bit_length() * self.search_resources.threads
        return Store(self.scratch, min(self.spare_bytes // 2 // arrays, MAX_CACHE_BYTES))

    def new_store(self) -> Store:
        """Return a store for an array with an entry for each token."""
        return Store(self.scratch, cache_bytes=0) if self.spills_points else Store()

    @property
    def held_bytes(self) -> int:
        """The memory of the orders and of the sorted inputs."""
        if self.spills_points:
            return self._group_bytes + self._segment_bytes
        return self._held_bytes(spills=self._spills)

    @property
    def peak_bytes(self) -> int:
        if not self.spills_points:
            return self._peak_bytes(spills=self._spills)
        readers = 2 * self.queries.points.shape[1] // self.keys.points.shape[1]  # of the bias and of the flags
        return self.held_bytes + self.visibility.streaming_bytes(readers)

    @property
    def spare_bytes(self) -> int:
        return max(0, self.peak_room_bytes - self.peak_bytes)

    @property
    def lacking_bytes(self) -> int:
        """How much more room sorting needs; at most 0 if it fits."""
        mask_bytes = 0 if self.may_spill else MIN_MASK_BYTES * len(self.queries.heads) * self.queries.tokens
        return max(self.held_bytes + mask_bytes - self.room_bytes, self.peak_bytes - self.peak_room_bytes)

    def lies_in_file(self, copy: Copy) -> bool:
        return self.spills_points or (self._spills and not copy.is_points)

    @property
    def disk_bytes(self) -> int:
        """The size of the scratch files that stay while the call computes."""
        size_bytes = sum(copy.size_bytes for copy in self.copies if self.lies_in_file(copy))
        if self.spills_points:
            size_bytes += self.order_bytes + self._weight_bytes * len(self.queries.heads) * self.keys.tokens
        return size_bytes

    @property
    def peak_disk_bytes(self) -> int:
        """The size of the scratch files while they are made."""
        spilled = [copy.source for copy in self.copies if self.lies_in_file(copy)]
        rows = max((min(source.cell[1], source.shape[1]) * source.shape[2] for source in spilled), default=0)
        copying_bytes = self.disk_bytes + PLACE_BYTES * rows
        if not self.spills_points:
            return copying_bytes
        large_sides = [side for side in self.sides if not sorts_in_memory(side, self.spare_bytes)]
        return self.order_bytes + max([copying_bytes, *map(FileSorter.disk_bytes, large_sides)])
