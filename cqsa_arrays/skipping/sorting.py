"""Copies the inputs in the order of their arrangement: into memory, or into scratch files."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from ..scoring.ranges import Range
from ..storage import Layout, TokenSource, describe_argument
from ..storage.sources.inputs import MASKS, Inputs
from ..system.caches import lazy_attribute
from ..system.maps import allocate
from .arrangement import GROUPS, slot_count
from .order import Order, Scores
from .permutation import PLACE_BYTES, PlacedRows, permuted, scatter
from .reading import Resources, Side, each_block, identity, read_heads, stored_together
from .scratch import ScratchFile, ScratchSource
from .segments import Segments
from .token_tables import with_tokens
from .visibility import Visibility

MAX_TOKENS = 2**31 - 1
# The memory for each query that must be left for the mask. With less, thousands of queries would share their keys.
MIN_MASK_BYTES = 1
# The memory of each sorted id that kernels compare: its table, their copies, and the arrays from which these are made.
COMPARED_ID_BYTES = 32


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


@dataclass(frozen=True)
class Sorting:
    """Sorts the inputs in memory. If they do not fit, all but q and k *spill* to scratch files.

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
        size_bytes = 0 if self.segments is None else 8 * GROUPS * slot_count(self.segments)
        return sum(len(side.heads) * (4 * side.tokens + size_bytes) for side in self.sides)

    @property
    def _segment_bytes(self) -> int:
        if self.segments is None:
            return 0
        size_bytes = self.segments.held_bytes
        if self.segments.are_inverse:
            size_bytes += COMPARED_ID_BYTES * len(self.queries.heads) * (self.queries.tokens + self.keys.tokens)
        return size_bytes

    def _held_bytes(self, *, spills: bool) -> int:
        bytes_per_key = 0
        if self.visibility.bias is not None:
            bytes_per_key += np.dtype(self.keys.dtype).itemsize
        if self.needs_booleans:
            bytes_per_key += 1
        bias_and_mask_bytes = bytes_per_key * len(self.queries.heads) * self.keys.tokens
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
    def held_bytes(self) -> int:
        """The memory of the orders and of the sorted inputs."""
        return self._held_bytes(spills=self._spills)

    @property
    def peak_bytes(self) -> int:
        return self._peak_bytes(spills=self._spills)

    @property
    def spare_bytes(self) -> int:
        return max(0, self.peak_room_bytes - self.peak_bytes)

    @property
    def lacking_bytes(self) -> int:
        """How much more room sorting needs; at most 0 if it fits."""
        mask_bytes = MIN_MASK_BYTES * len(self.queries.heads) * self.queries.tokens
        return max(self.held_bytes + mask_bytes - self.room_bytes, self.peak_bytes - self.peak_room_bytes)

    @property
    def disk_bytes(self) -> int:
        """The size of the scratch files."""
        spilled = [copy for copy in self._copies if self._spills and not copy.is_points]
        return sum(copy.size_bytes + PLACE_BYTES * math.prod(copy.source.shape[:3]) for copy in spilled)

    def run(self, orders: Sequence[np.ndarray], outputs: Mapping[str, bool]) -> Order:
        """Sort the inputs by the ``orders`` of the ``sides``. Raises StorageError if ``scratch`` has no room."""
        query_order, key_order = orders[0], orders[-1]
        sources: dict[str, TokenSource] = {}
        for copy in self._copies:
            order = key_order if copy.like_keys else query_order
            name = " and ".join(copy.names)
            source: TokenSource
            if self._spills and not copy.is_points:
                file = self._sorted_file(copy.source, order)
                source = ScratchSource(file, copy.source.shape, copy.source.dtype, f"{name}, sorted in space")
            else:
                source = _as_source(sorted_copy(copy.source, order, self.resources, self.spare_bytes), name)
            sources |= dict.fromkeys(copy.names, source)
        sources |= self._sorted_bias_and_mask(key_order)
        scores = self._scores(query_order, key_order)
        return Order(Inputs(**sources), query_order, key_order, outputs, self.resources, self.scratch, scores=scores)

    def _scores(self, query_order: np.ndarray, key_order: np.ndarray) -> Scores | None:
        """Return the score in both orders, if it has tables of the tokens. All heads then share one order."""
        if self.keys.tables is None:
            return None
        asked = self.keys.tables.score
        keys = key_order[0, 0]
        queries = keys if query_order is key_order else query_order[0, 0]
        return Scores(asked, with_tokens(asked, queries, keys))

    def _sorted_bias_and_mask(self, order: np.ndarray) -> dict[str, TokenSource]:
        """Return the bias and the booleans of the keys of each query head, if there are any."""
        batch, heads, _, _ = self.queries.points.shape
        readers = {}
        if self.visibility.bias is not None:
            readers["bias"] = self.visibility.key_bias, self.keys.dtype
        if self.needs_booleans:
            readers[MASKS[0]] = self.visibility.visible_keys, "bool"
        sources = {}
        for name, (read, dtype) in readers.items():
            array = allocate((batch, heads, 1, self.keys.tokens), dtype)
            for entry, head in self.queries.heads:
                vector = read((entry, head))
                places = order[entry, head * order.shape[1] // heads]
                for some in self.resources.slices(len(places), 8):
                    array[entry, head, 0, some.slice] = vector[places[some.slice]]
            sources[name] = _as_source(array, name)
        return sources

    def _sorted_file(self, source: TokenSource, order: np.ndarray) -> ScratchFile:
        """Return a scratch file with the bytes of ``sorted_copy(source, order)``, without holding them in memory."""
        file = ScratchFile(self.scratch)
        file.require_space(math.prod(source.shape) * source.dtype.itemsize)
        for batch, heads in stored_together(source):
            self._write_sorted_heads(file, source, order, batch, heads)
        return file

    def _write_sorted_heads(
        self, file: ScratchFile, source: TokenSource, order: np.ndarray, batch: int, heads: Range
    ) -> None:
        """Write the sorted vectors of some ``heads`` to their part of ``file``.

        If they do not fit in memory, ``permuted`` first uses the file from there on as its own scratch space. The heads
        must therefore be written in ascending order.
        """
        _, head_count, tokens, dim = source.shape
        row_bytes = dim * source.dtype.itemsize
        start_byte = (batch * head_count + heads.start) * tokens * row_bytes
        # Half of the spare memory is for reading the source, and half for the rows that are being put in order.
        reading_bytes = self.spare_bytes // 2
        ordering_bytes = max(self.spare_bytes // 2, self.resources.slice_bytes)
        unsorted = _blocks(source, batch, heads, order, self.resources, reading_bytes)
        for rows, vectors in permuted(unsorted, len(heads) * tokens, row_bytes, ordering_bytes, file, start_byte):
            file.write(vectors, start_byte + rows.start * row_bytes)


def _as_source(array: np.ndarray, name: str) -> TokenSource:
    return describe_argument(array, f"{name}, sorted in space").tokens(Layout("bhnd"))


def sorted_copy(source: TokenSource, order: np.ndarray, resources: Resources, spare_bytes: int) -> np.ndarray:
    """Return the elements of ``source`` with the tokens of each head in its ``order``, (batch, heads, tokens)."""
    copy = allocate(source.shape, source.dtype)
    for batch, heads in stored_together(source):
        for rows in _blocks(source, batch, heads, order, resources, spare_bytes):
            scatter(copy[batch, heads.slice], rows)
    return copy


def _blocks(
    source: TokenSource, batch: int, heads: Range, order: np.ndarray, resources: Resources, spare_bytes: int
) -> Iterator[PlacedRows]:
    """Yield all vectors of some ``heads`` with their sorted places. Head i's places begin at ``i * tokens``."""
    _, _, tokens, dim = source.shape
    places = allocate((len(heads), tokens), np.int32)  # the inverse of the order
    for head_places, head_order in zip(places, order[batch, heads.slice], strict=True):
        for some in resources.slices(tokens, 8):
            head_places[head_order[some.slice]] = np.arange(some.start, some.stop)
    first_places = np.arange(len(heads))[:, None] * tokens
    token_bytes = len(heads) * max(8, dim * source.dtype.itemsize)
    # A block is still in use while the next is read.
    for some in each_block(Range(0, tokens), resources.block_tokens(source, token_bytes, spare_bytes // 2)):
        yield PlacedRows(places[:, some.slice] + first_places, read_heads(source, batch, heads, some, source.dtype))
