"""Copies the inputs in the order of their arrangement: into memory, or into scratch files."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, cast

import numpy as np

from ..scoring.ranges import Range
from ..storage import Layout, TokenSource, describe_argument
from ..storage.base.layout import Shape4
from ..storage.sources.inputs import MASKS, Inputs
from ..system.caches import lazy_attribute
from ..system.maps import allocate
from .arrangement import GROUPS, slot_count, sorts_in_memory
from .arrays import Array, FileArray, Store, Vector, flat
from .file_sort import FileSorter
from .order import Order, Scores
from .permutation import PLACE_BYTES, PlacedRows, permuted, scatter
from .reading import COPY_SHARE, Head, Resources, Side, each_block, identity, key_head_of, read_heads, stored_together
from .scratch import ScratchFile, ScratchSource
from .segments import ID_BYTES, Segments
from .token_tables import with_tokens
from .visibility import Visibility

MAX_TOKENS = 2**31 - 1
# The memory for each query that must be left for the mask. With less, thousands of queries would share their keys.
MIN_MASK_BYTES = 1
# The memory of each sorted id that kernels compare: its table, their copies, and the arrays from which these are made.
COMPARED_ID_BYTES = 32
# A level of a tree has at most this many arrays, each of which needs pages if it lies in a file.
ARRAYS_PER_LEVEL = 7
MAX_CACHE_BYTES = 2 << 20
# Returns for some heads of a batch entry the sorted place of each token.
type Places = Callable[[int, Range], Sequence[Array]]


class _Copy(NamedTuple):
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


class _Part(NamedTuple):
    """The rows of some ``heads`` of a ``batch`` entry. Head i's places begin at ``i * tokens``."""

    batch: int
    heads: Range
    blocks: Iterator[PlacedRows]


@dataclass(frozen=True)
class Sorting:
    """Sorts the inputs in memory. If they do not fit, all but q and k *spill* to scratch files.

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
    def _copies(self) -> list[_Copy]:
        copies: dict[object, _Copy] = {}
        for side, like_keys in ((self.queries, self.is_square), (self.keys, True)):
            for name, source in side.sources.items():
                copies.setdefault((like_keys, identity(source)), _Copy(source, like_keys, [])).names.append(name)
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
        size_bytes = ID_BYTES * (self.segments.queries.size + self.segments.keys.size)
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
        copy_bytes = sum(copy.size_bytes for copy in self._copies if copy.is_points or not spills)
        table_bytes = 0 if self.keys.tables is None else self.keys.tables.table_bytes
        return self.order_bytes + bias_and_mask_bytes + copy_bytes + table_bytes + self._segment_bytes

    def _peak_bytes(self, *, spills: bool) -> int:
        """Return the most memory in use while the tokens are arranged and the inputs are copied."""
        tokens = max(self.queries.tokens, self.keys.tokens)
        # Arranging takes an int64 for each token of one head. Copying takes an int32 in each head that is read at once.
        heads_at_once = max(min(copy.source.cell[1], copy.source.shape[1]) for copy in self._copies)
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

    def file_store(self) -> Store:
        """Return a store whose large arrays lie in a file. The pages of a whole tree take half of the spare memory."""
        arrays = ARRAYS_PER_LEVEL * self.keys.tokens.bit_length() * self.resources.threads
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
        return self.held_bytes if self.spills_points else self._peak_bytes(spills=self._spills)

    @property
    def spare_bytes(self) -> int:
        return max(0, self.peak_room_bytes - self.peak_bytes)

    @property
    def lacking_bytes(self) -> int:
        """How much more room sorting needs; at most 0 if it fits."""
        mask_bytes = 0 if self.may_spill else MIN_MASK_BYTES * len(self.queries.heads) * self.queries.tokens
        return max(self.held_bytes + mask_bytes - self.room_bytes, self.peak_bytes - self.peak_room_bytes)

    def _lies_in_file(self, copy: _Copy) -> bool:
        return self.spills_points or (self._spills and not copy.is_points)

    @property
    def disk_bytes(self) -> int:
        """The size of the scratch files that stay while the call computes."""
        size_bytes = sum(copy.size_bytes for copy in self._copies if self._lies_in_file(copy))
        if self.spills_points:
            size_bytes += self.order_bytes + self._weight_bytes * len(self.queries.heads) * self.keys.tokens
        return size_bytes

    @property
    def peak_disk_bytes(self) -> int:
        """The size of the scratch files while they are made."""
        spilled = [copy.source for copy in self._copies if self._lies_in_file(copy)]
        rows = max((min(source.cell[1], source.shape[1]) * source.shape[2] for source in spilled), default=0)
        copying_bytes = self.disk_bytes + PLACE_BYTES * rows
        if not self.spills_points:
            return copying_bytes
        large_sides = [side for side in self.sides if not sorts_in_memory(side, self.spare_bytes)]
        return self.order_bytes + max([copying_bytes, *map(FileSorter.disk_bytes, large_sides)])

    def run(self, orders: Sequence[Array], outputs: Mapping[str, bool]) -> Order:
        """Sort the inputs by the ``orders`` of the ``sides``. Raises StorageError if ``scratch`` has no room."""
        query_order, key_order = orders[0], orders[-1]
        places = [self._places(order) for order in orders]
        sources: dict[str, TokenSource] = {}
        arrays: dict[str, Array] = {}
        for copy in self._copies:
            array = self._sorted_copy(copy, places[-1] if copy.like_keys else places[0])
            arrays |= dict.fromkeys(copy.names, array)
            sources |= dict.fromkeys(copy.names, self._as_source(array, array.shape, " and ".join(copy.names)))
        for name, array in self._sorted_bias_and_mask(places[-1]).items():
            batch, heads, keys, _ = array.shape
            arrays[name] = array
            sources[name] = self._as_source(array, (batch, heads, 1, keys), name)
        scores = self._scores(query_order, key_order)
        return Order(Inputs(**sources), arrays, query_order, key_order, outputs, self.resources, self.scratch, scores)

    def _scores(self, query_order: Array, key_order: Array) -> Scores | None:
        """Return the score in both orders, if it has tables of the tokens. All heads then share one order."""
        if self.keys.tables is None:
            return None
        asked = self.keys.tables.score
        keys = key_order[0, 0]
        queries = keys if query_order is key_order else query_order[0, 0]
        return Scores(asked, with_tokens(asked, queries, keys))

    def _places(self, order: Array) -> Places:
        """Return the inverse of an ``order``. In memory, it is made again for the few heads that are read together."""
        if not self.spills_points:
            return partial(_inverse, cast(np.ndarray, order), self.resources)
        batch, heads, tokens = order.shape

        def numbers(of_head: Array) -> Iterator[PlacedRows]:
            for some in self.resources.slices(tokens, 8):
                yield PlacedRows(of_head[some.slice], np.arange(some.start, some.stop, dtype=np.int32)[:, None])

        parts = (
            _Part(entry, Range(head, head + 1), numbers(order[entry, head])) for entry, head in np.ndindex(batch, heads)
        )
        inverse = self._placed((batch, heads, tokens, 1), np.dtype(np.int32), parts, in_file=True)
        return lambda entry, some_heads: [
            flat(inverse[entry, head]) for head in range(some_heads.start, some_heads.stop)
        ]

    def _sorted_copy(self, copy: _Copy, places: Places) -> Array:
        """Return the elements of a ``copy`` with the tokens of each head at their ``places``."""
        source = copy.source
        in_file = self._lies_in_file(copy)
        # Half of the spare memory is for the rows that are put in order through a file.
        reading_bytes = self.spare_bytes // 2 if in_file else self.spare_bytes
        resources = self.resources.scaled(COPY_SHARE / len(self._copies) / math.prod(source.shape[:3]))

        def blocks(batch: int, heads: Range) -> Iterator[PlacedRows]:
            _, _, tokens, dim = source.shape
            of_heads = places(batch, heads)
            first_places = np.arange(len(heads))[:, None] * tokens
            token_bytes = len(heads) * max(8, dim * source.dtype.itemsize)
            # A block is still in use while the next is read.
            for some in each_block(Range(0, tokens), resources.block_tokens(source, token_bytes, reading_bytes // 2)):
                block_places = np.stack([of_head[some.slice] for of_head in of_heads]) + first_places
                yield PlacedRows(block_places, read_heads(source, batch, heads, some, source.dtype))
                resources.advance(block_places.size)

        parts = (_Part(batch, heads, blocks(batch, heads)) for batch, heads in stored_together(source))
        return self._placed(source.shape, source.dtype, parts, in_file=in_file)

    def _sorted_bias_and_mask(self, places: Places) -> dict[str, Array]:
        """Return any bias and booleans of the keys of each query head, as (batch, heads, keys, 1)."""
        batch, heads, _, _ = self.queries.points.shape
        readers: dict[str, tuple[Callable[[Head], Vector], str]] = {}
        if self.visibility.bias is not None:
            readers["bias"] = self.visibility.key_bias, self.keys.dtype
        if self.needs_booleans:
            readers[MASKS[0]] = self.visibility.visible_keys, "bool"

        def blocks(read: Callable[[Head], Vector], head: Head) -> Iterator[PlacedRows]:
            entry, key_head = key_head_of(head, self.queries.points, self.keys.points)
            [of_head] = places(entry, Range(key_head, key_head + 1))
            vector = read(head)
            for some in self.resources.slices(self.keys.tokens, 8):
                yield PlacedRows(of_head[some.slice], vector[some.slice][:, None])

        arrays = {}
        for name, (read, dtype) in readers.items():
            parts = [
                _Part(entry, Range(head, head + 1), blocks(read, (entry, head))) for entry, head in self.queries.heads
            ]
            shape = batch, heads, self.keys.tokens, 1
            arrays[name] = self._placed(shape, np.dtype(dtype), parts, in_file=self.spills_points)
        return arrays

    def _placed(self, shape: Shape4, dtype: np.dtype, parts: Iterable[_Part], *, in_file: bool) -> Array:
        """Return an array with the rows of the ``parts`` at their places.

        ``permuted`` first uses the file from a part's place on as its own scratch space, so the parts must ascend.
        """
        if not in_file:
            array = allocate(shape, dtype)
            for batch, heads, blocks in parts:
                for rows in blocks:
                    scatter(array[batch, heads.slice], rows)
            return array
        _, head_count, tokens, dim = shape
        row_bytes = dim * dtype.itemsize
        file = ScratchFile(self.scratch)
        file.require_space(math.prod(shape) * dtype.itemsize)
        room_bytes = max(self.spare_bytes // 2, self.resources.slice_bytes)
        for batch, heads, blocks in parts:
            start_byte = (batch * head_count + heads.start) * tokens * row_bytes
            for places, vectors in permuted(blocks, len(heads) * tokens, row_bytes, room_bytes, file, start_byte):
                file.write(vectors, start_byte + places.start * row_bytes)
                self.resources.advance(0)
        file.resize(math.prod(shape) * dtype.itemsize)
        # Two arrays of a head are probed, the keys and their weights. They share a quarter of the spare memory.
        cache_bytes = min(self.spare_bytes // 8 // self.resources.threads, MAX_CACHE_BYTES)
        return FileArray(file, 0, shape, dtype, cache_bytes)

    @staticmethod
    def _as_source(array: Array, shape: tuple[int, ...], name: str) -> TokenSource:
        label = f"{name}, sorted in space"
        if isinstance(array, FileArray):
            return ScratchSource(array.file, cast(Shape4, shape), array.dtype, label)
        return describe_argument(array.reshape(shape), label).tokens(Layout("bhnd"))


def _inverse(order: np.ndarray, resources: Resources, batch: int, heads: Range) -> Sequence[Array]:
    places = allocate((len(heads), order.shape[2]), np.int32)
    for head_places, head_order in zip(places, order[batch, heads.slice], strict=True):
        for some in resources.slices(len(head_order), 8):
            head_places[head_order[some.slice]] = np.arange(some.start, some.stop)
    return list(places)
