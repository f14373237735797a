"""Copies the inputs in the order of their arrangement: into memory, or into scratch files."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import NamedTuple, cast

import numpy as np

from ...scoring.ranges import Range
from ...storage import Layout, TokenSource, describe_argument
from ...storage.base.layout import Shape4
from ...storage.sources.inputs import MASKS, PAIRS, Inputs
from ...system.maps import allocate
from ..inputs.file_arrays import Array, FileArray, Store, Vector, each_piece, flat
from ..inputs.reading import COPY_SHARE, Head, Resources, each_block, key_head_of, read_heads, stored_together
from ..inputs.scratch import ScratchFile, ScratchSource
from .memory_table import ORDERS, WEIGHTS, MemoryTable
from .permutation import PlacedRows, permuted, scatter
from .restoring import Order
from .sort_inputs import Copy, SortInputs

# Returns for some heads of a batch entry the sorted place of each token.
type Places = Callable[[int, Range], Sequence[Array]]


class _Part(NamedTuple):
    """The rows of some ``heads`` of a ``batch`` entry. Head i's places begin at ``i * tokens``."""

    batch: int
    heads: Range
    blocks: Iterator[PlacedRows]


@dataclass(frozen=True)
class Copier:
    """Makes the sorted inputs where the ``table`` has room for them."""

    inputs: SortInputs
    table: MemoryTable
    resources: Resources

    def copy(
        self, orders: Sequence[Array], outputs: Mapping[str, bool], points: Sequence[FileArray | None] = (None,)
    ) -> Order:
        """Sort the inputs by the ``orders`` of the ``sides``, besides any ``points`` of a side that are sorted already.

        Raises StorageError if ``scratch`` has no room.
        """
        query_order, key_order = orders[0], orders[-1]
        places = [self._places(order) for order in orders]
        arrays: dict[str, Array] = {}
        for copy in self.inputs.copies:
            side = -1 if copy.like_keys else 0
            sorted_points = points[side]
            if copy.is_points and sorted_points is not None:
                array: Array = replace(sorted_points, cache_bytes=self.table.key_cache_bytes)
            else:
                array = self._sorted_copy(copy, places[side])
            arrays |= dict.fromkeys(copy.names, array)
        arrays |= self._sorted_bias_and_mask(places[-1])
        inputs = self._as_inputs(arrays)
        return Order(inputs, arrays, query_order, key_order, outputs, self.resources, self.table.scratch)

    def moved(self, order: Order) -> Order:
        """Return an ``order`` of another table, with those of its arrays in files that this table puts there."""
        arrays = {name: self._moved(array, WEIGHTS) for name, array in order.arrays.items() if name in PAIRS}
        for copy in self.inputs.copies:
            arrays |= dict.fromkeys(copy.names, self._moved(order.arrays[copy.names[0]], copy.name))
        keys = self._moved(order.keys, ORDERS)
        queries = keys if self.inputs.is_square else self._moved(order.queries, ORDERS)
        return replace(order, inputs=self._as_inputs(arrays), arrays=arrays, queries=queries, keys=keys)

    def _moved(self, array: Array, term: str) -> Array:
        if isinstance(array, FileArray) or not self.table.in_file(term):
            return array
        in_file = Store(self.table.scratch, cache_bytes=0).array(array.shape, array.dtype)
        elements = flat(array)
        for piece in each_piece(elements):
            flat(in_file)[piece] = elements[piece]
            self.resources.advance(0)
        return in_file

    def _as_inputs(self, arrays: Mapping[str, Array]) -> Inputs:
        sources: dict[str, TokenSource] = {}
        for copy in self.inputs.copies:
            array = arrays[copy.names[0]]
            sources |= dict.fromkeys(copy.names, _as_source(array, array.shape, copy.name, ScratchSource))
        for name, array in arrays.items():
            if name in PAIRS:
                batch, heads, keys, _ = array.shape
                sources[name] = _as_source(array, (batch, heads, 1, keys), name, _WeightsInFile)
        return Inputs(**sources)

    def _places(self, order: Array) -> Places:
        """Return the inverse of an ``order``. In memory, it is made again for the few heads that are read together."""
        if not self.table.spills_points:
            return partial(_inverse, cast(np.ndarray, order), self.resources)
        inverse = cache(partial(self._inverse_in_file, order))  # sorted points alone need none
        return lambda entry, heads: [flat(inverse()[entry, head]) for head in range(heads.start, heads.stop)]

    def _inverse_in_file(self, order: Array) -> Array:
        batch, heads, tokens = order.shape

        def numbers(of_head: Array) -> Iterator[PlacedRows]:
            for some in self.resources.slices(tokens, 8):
                yield PlacedRows(of_head[some.slice], np.arange(some.start, some.stop, dtype=np.int32)[:, None])

        parts = (
            _Part(entry, Range(head, head + 1), numbers(order[entry, head])) for entry, head in np.ndindex(batch, heads)
        )
        return self._placed((batch, heads, tokens, 1), np.dtype(np.int32), parts, in_file=True)

    def _sorted_copy(self, copy: Copy, places: Places) -> Array:
        """Return the elements of a ``copy`` with the tokens of each head at their ``places``."""
        source = copy.source
        in_file = self.table.in_file(copy.name)
        # Half of the spare memory is for the rows that are put in order through a file.
        reading_bytes = self.table.sorting_bytes // 2 if in_file else self.table.sorting_bytes
        resources = self.resources.scaled(COPY_SHARE / len(self.inputs.copies) / math.prod(source.shape[:3]))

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
        batch, heads, _, _ = self.inputs.queries.points.shape
        readers: dict[str, tuple[Callable[[Head], Vector], str]] = {}
        if self.inputs.visibility.bias is not None:
            readers["bias"] = self.inputs.visibility.key_bias, self.inputs.keys.dtype
        if self.inputs.needs_booleans:
            readers[MASKS[0]] = self.inputs.visibility.visible_keys, "bool"

        def blocks(read: Callable[[Head], Vector], head: Head) -> Iterator[PlacedRows]:
            entry, key_head = key_head_of(head, self.inputs.queries.points, self.inputs.keys.points)
            [of_head] = places(entry, Range(key_head, key_head + 1))
            vector = read(head)
            for some in self.resources.slices(self.inputs.keys.tokens, 8):
                yield PlacedRows(of_head[some.slice], vector[some.slice][:, None])

        arrays = {}
        for name, (read, dtype) in readers.items():
            parts = [
                _Part(entry, Range(head, head + 1), blocks(read, (entry, head)))
                for entry, head in self.inputs.queries.heads
            ]
            shape = batch, heads, self.inputs.keys.tokens, 1
            arrays[name] = self._placed(shape, np.dtype(dtype), parts, in_file=self.table.in_file(WEIGHTS))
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
        file = ScratchFile(self.table.scratch)
        file.require_space(math.prod(shape) * dtype.itemsize)
        room_bytes = max(self.table.sorting_bytes // 2, self.resources.slice_bytes)
        for batch, heads, blocks in parts:
            start_byte = (batch * head_count + heads.start) * tokens * row_bytes
            for places, vectors in permuted(blocks, len(heads) * tokens, row_bytes, room_bytes, file, start_byte):
                file.write(vectors, start_byte + places.start * row_bytes)
                self.resources.advance(0)
        file.resize(math.prod(shape) * dtype.itemsize)
        return FileArray(file, 0, shape, dtype, self.table.key_cache_bytes)


class _WeightsInFile(ScratchSource):
    """A bias or booleans, as one row of all keys. Strips read pieces of it straight into their buffers."""

    def staging_bytes(self, compute_dtype: np.dtype) -> int:
        return 0


def _as_source(array: Array, shape: tuple[int, ...], name: str, file_source: type[ScratchSource]) -> TokenSource:
    label = f"{name}, sorted in space"
    if isinstance(array, FileArray):
        return file_source(array.file, cast(Shape4, shape), array.dtype, label)
    return describe_argument(array.reshape(shape), label).tokens(Layout("bhnd"))


def _inverse(order: np.ndarray, resources: Resources, batch: int, heads: Range) -> Sequence[Array]:
    places = allocate((len(heads), order.shape[2]), np.int32)
    for head_places, head_order in zip(places, order[batch, heads.slice], strict=True):
        for some in resources.slices(len(head_order), 8):
            head_places[head_order[some.slice]] = np.arange(some.start, some.stop)
    return list(places)
