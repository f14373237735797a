"""Keep decoded chunks that are much larger than a block in a temporary file, so that each is decoded once.

A chunk for each column spans all tokens. Memory that held such chunks would have to hold the whole array.
"""

from __future__ import annotations

import itertools
import math
import os
import shutil
import tempfile
import threading
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress

import numpy as np

from ...scoring.ranges import Range
from ...system.arithmetic import ceil_div
from ...system.errors import StorageError
from ...system.workers import raise_if_dropped, reusable_workers
from ..base.chunk_grid import ChunkGrid
from ..base.dtypes import SLICE_BYTES
from ..base.layout import Shape4
from ..base.rawfile import RawFile
from ..base.strides import MAX_GAP_BYTES, compact_slices, copy_rows
from ..base.tiles import enclosing, intersection, within
from .disk_allowance import DISK_SHARE, DiskAllowance

# Blocks are rarely shorter than this, so shorter chunks are decoded for few of them.
MIN_TOKENS = 1024
# The file has room for the chunks of this many places on the token axis, in all heads.
KEPT_POSITIONS = 4
# It holds at most this many rows of chunks, whose list takes 0.6 MiB of memory.
MAX_SLABS = 4096
# Chunks are written and read in pieces of at most this size, and this many tokens, which stay in the processor's cache.
PIECE_BYTES = 256 << 10
PIECE_TOKENS = 8192

Box = tuple[Range, Range, Range, Range]
"""A range of each logical axis."""

Slab = tuple[Range, Range, Range]
"""The batch entries, heads and tokens of the chunks that hold the same vectors."""


def is_tall(grid: ChunkGrid, shape: Shape4) -> bool:
    """Whether the chunks of ``grid`` span all tokens, or so many that a block holds a small share of each."""
    _, _, tokens, width = grid.cell
    is_column_strip = width < shape[3] and grid.box_bytes > SLICE_BYTES
    return tokens > MIN_TOKENS and (tokens == shape[2] or is_column_strip)


def temporary_file(folder: str | None, disk_share: float = DISK_SHARE) -> tuple[RawFile | None, int]:
    """Create a file without a name for decoded chunks. Return it with the bytes that it may take, or None and 0."""
    with suppress(OSError), tempfile.TemporaryFile(dir=folder) as opened:
        room_bytes = int(shutil.disk_usage(folder or tempfile.gettempdir()).free * disk_share)
        file = RawFile.of_descriptor(os.dup(opened.fileno()), "the temporary file of decoded chunks")
        file.is_temporary = True
        return file, room_bytes
    return None, 0


def for_each_chunk[T](chunks: Iterable[T], decode: Callable[[T], None], threads: int) -> None:
    """Call ``decode`` for each of the ``chunks``, on this many ``threads``. One thread is the caller itself."""
    if threads == 1:
        for chunk in chunks:
            raise_if_dropped()
            decode(chunk)
    else:
        with reusable_workers(threads, "inflate") as workers:
            workers.run(chunks, decode)


class ChunkCache:
    """Reads blocks of an array of logical ``shape`` in chunks of ``chunk``. ``decode`` returns the box of one chunk.

    If the temporary file cannot be written, chunks are decoded for each block. Threads take turns to read.
    """

    def __init__(
        self, shape: Shape4, chunk: Shape4, dtype: np.dtype, decode: Callable[[Box], np.ndarray],
        disk_share: float = DISK_SHARE,
    ) -> None:  # fmt: skip
        self.folder: str | None = None
        self.allowance: DiskAllowance | None = None  # None until a call has a plan
        self.expected_bytes = 0  # the size of the file when it has all tokens of the heads that were begun
        self.threads = 1
        self._shape = shape
        self._chunk = chunk
        self._dtype = dtype
        self._decode = decode
        self._disk_share = disk_share
        self._slab_counts = tuple(map(ceil_div, shape[:3], chunk))
        self._columns = Range(0, shape[3]).split(chunk[3])
        self._chunk_bytes = math.prod(chunk) * dtype.itemsize
        self._slot_bytes = len(self._columns) * self._chunk_bytes
        self._piece_tokens = max(1, min(PIECE_TOKENS, PIECE_BYTES // (chunk[3] * dtype.itemsize)))
        self._lock = threading.Lock()
        self._file: RawFile | None = None
        self._slots: OrderedDict[int, int] = OrderedDict()  # by the number of each slab
        self._free_slots: list[int] | None = None  # a stack, with used ones on top; None until the file is needed
        self._taken_bytes = 0  # the size of the file when all slots are full

    def read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        """Do what ``TokenSource.read`` does."""
        block = batch, heads, tokens
        with self._lock:
            for slab in self._slabs(block):
                wanted = intersection(slab, block)
                target = out[within(wanted, block)]
                is_needed_again = wanted != slab
                number = self._number(slab)
                if number in self._slots or (is_needed_again and self._store(slab)):
                    self._slots.move_to_end(number)
                    self._read_stored(slab, wanted, target)
                else:
                    self._read_decoded(slab, wanted, target)

    def holds(self, block: Slab) -> bool:
        """Whether all chunks of ``block`` are in the file."""
        return bool(self._slots) and all(self._number(slab) in self._slots for slab in self._slabs(block))

    def capacity(self) -> int:
        """Return for how many slabs the file has room."""
        with self._lock:
            return len(self._available_slots()) + len(self._slots)

    @property
    def sweep_slabs(self) -> int:
        """The slabs that may be read before another head of the same slab is, if heads are read in C order."""
        batch_step, head_step, _, _ = self._chunk
        _, head_slabs, token_slabs = self._slab_counts
        if batch_step > 1:
            return head_slabs * token_slabs
        if head_step > 1:  # a group of heads may end in one slab, and begin in another
            return min(head_slabs, 2) * token_slabs
        return 1

    @property
    def max_growth_bytes(self) -> int:
        """The most space that the file may still take. That is all of it, because any slot may have holes."""
        return self._taken_bytes

    def release_heads_before(self, batch: Range, first_head: int) -> None:
        """Free the slots of all entries before ``batch``, and of the heads before ``first_head`` in ``batch``."""
        batch_step, head_step, _, _ = self._chunk
        _, head_slabs, token_slabs = self._slab_counts
        with self._lock:
            for number in list(self._slots):
                batch_slab, head_slab = divmod(number // token_slabs, head_slabs)
                batch_stop = min((batch_slab + 1) * batch_step, self._shape[0])
                head_stop = (head_slab + 1) * head_step
                if batch_stop <= batch.start or (batch_stop <= batch.stop and head_stop <= first_head):
                    self._available_slots().append(self._slots.pop(number))

    def clear(self) -> None:
        """Remove the file. The next one is sized for the space that is then left."""
        with self._lock:
            self.close()
            self._file = None
            self._slots.clear()
            self._free_slots = None

    def swap_chunks(self, other: ChunkCache) -> None:
        """Exchange the files and their chunks with ``other``, a cache of the same array."""
        self._file, other._file = other._file, self._file
        self._slots, other._slots = other._slots, self._slots
        self._free_slots, other._free_slots = other._free_slots, self._free_slots
        self._taken_bytes, other._taken_bytes = other._taken_bytes, self._taken_bytes
        self.expected_bytes, other.expected_bytes = other.expected_bytes, self.expected_bytes

    def detached(self) -> ChunkCache:
        """Move the decoded chunks to a new cache, which only keeps them, so that this one can be closed."""
        keeper = ChunkCache(self._shape, self._chunk, self._dtype, self._decode, self._disk_share)
        keeper.allowance = self.allowance
        keeper.swap_chunks(self)
        return keeper

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
        if self.allowance is not None:
            self.allowance.give_back(self._taken_bytes, self.expected_bytes)
        self._taken_bytes = 0
        self.expected_bytes = 0

    def _slabs(self, block: Slab) -> Iterator[Slab]:
        batch, heads, tokens = map(Range.split, enclosing(block, self._chunk, self._shape), self._chunk)
        return itertools.product(batch, heads, tokens)

    def _number(self, slab: Slab) -> int:
        number = 0
        for indices, step, count in zip(slab, self._chunk, self._slab_counts, strict=False):
            number = number * count + indices.start // step
        return number

    def _read_decoded(self, slab: Slab, wanted: tuple[Range, ...], out: np.ndarray) -> None:
        def copy_chunk(columns: Range) -> None:
            chunk = self._decode((*slab, columns))
            copy_rows(out[..., columns.slice], chunk[within(wanted, slab)])

        for_each_chunk(self._columns, copy_chunk, self.threads)

    def _store(self, slab: Slab) -> bool:
        """Decode the chunks of ``slab`` into the file; return False if it has no room."""
        free_slots = self._available_slots()
        if not free_slots:
            if not self._slots:
                return False
            _, evicted = self._slots.popitem(last=False)
            free_slots.append(evicted)
        slot = free_slots[-1]  # it stays free if the decoding fails or is stopped
        if slot * self._slot_bytes >= self.expected_bytes:
            self._expect_more_heads()
        file = self._file
        assert file is not None
        has_failed = threading.Event()

        def write_chunk(columns: Range) -> None:
            chunk = self._decode((*slab, columns))
            if not np.can_cast(chunk.dtype, self._dtype):  # a lazy array may have wider slices than it declares
                has_failed.set()
                return
            try:
                for piece in self._pieces(chunk.shape[:3], max_gap_bytes=0):
                    position = self._position(slot, columns, self._row(axis.start for axis in piece))
                    file.write_from(np.ascontiguousarray(chunk[piece], self._dtype), position)
            except StorageError:  # the disk is full
                has_failed.set()

        for_each_chunk(self._columns, write_chunk, self.threads)
        if has_failed.is_set():  # give the space back, and do without
            free_slots.clear()
            self._slots.clear()
            self.close()
            return False
        self._slots[self._number(slab)] = free_slots.pop()
        return True

    def _expect_more_heads(self) -> None:
        """Tell the allowance that the file will grow by the slabs of all tokens, as far as it has room for them."""
        _, _, token_slabs = self._slab_counts
        more_bytes = min(token_slabs * self._slot_bytes, self._taken_bytes - self.expected_bytes)
        self.expected_bytes += more_bytes
        if self.allowance is not None:
            self.allowance.expect(more_bytes)

    def _available_slots(self) -> list[int]:
        """Return the free slots of the file, which the first call creates."""
        if self._free_slots is None:
            batch_slabs, head_slabs, token_slabs = self._slab_counts
            slots = min(batch_slabs * head_slabs * min(token_slabs, KEPT_POSITIONS), MAX_SLABS)
            if self.sweep_slabs <= MAX_SLABS:
                slots = max(slots, self.sweep_slabs)
            self._file, room_bytes = temporary_file(self.folder, self._disk_share)
            slots = min(slots, room_bytes // self._slot_bytes)
            if self.allowance is not None:
                slots = self.allowance.take(slots, self._slot_bytes)
            self._taken_bytes = slots * self._slot_bytes
            self._free_slots = list(range(slots))[::-1]
        return self._free_slots

    def _read_stored(self, slab: Slab, wanted: tuple[Range, ...], out: np.ndarray) -> None:
        assert self._file is not None
        slot = self._slots[self._number(slab)]
        corner = self._row(axis.start - whole.start for axis, whole in zip(wanted, slab, strict=True))
        for piece in self._pieces(out.shape[:3], MAX_GAP_BYTES):
            first = corner + self._row(axis.start for axis in piece)
            last = corner + self._row(axis.stop - 1 for axis in piece)
            for columns in self._columns:
                rows = np.empty((last - first + 1, len(columns)), self._dtype)
                self._file.read_into(rows, self._position(slot, columns, first))
                target = out[*piece, columns.slice]
                strides = (*self._strides(len(columns)), rows.itemsize)
                copy_rows(target, np.ndarray(target.shape, self._dtype, rows, strides=strides))

    def _pieces(self, shape: Sequence[int], max_gap_bytes: int) -> Iterator[tuple[slice, ...]]:
        """Divide some batch entries, heads and tokens of a chunk into pieces that are close together in the file."""
        strides = self._strides(self._chunk[3])
        row_bytes = strides[2]
        return compact_slices(shape, strides, row_bytes, max_gap_bytes, self._piece_tokens * row_bytes)

    def _strides(self, width: int) -> tuple[int, int, int]:
        """Return the strides of the batch entries, heads and tokens of a stored chunk of ``width`` columns."""
        _, heads, tokens, _ = self._chunk
        row_bytes = width * self._dtype.itemsize
        return heads * tokens * row_bytes, tokens * row_bytes, row_bytes

    def _row(self, index: Iterable[int]) -> int:
        """Return the number of the row in a chunk that has this batch entry, head and token."""
        entry, head, token = index
        _, heads, tokens, _ = self._chunk
        return (entry * heads + head) * tokens + token

    def _position(self, slot: int, columns: Range, row: int) -> int:
        """Return the byte offset of a row of one chunk."""
        chunk = slot * len(self._columns) + columns.start // self._chunk[3]
        return chunk * self._chunk_bytes + row * len(columns) * self._dtype.itemsize
