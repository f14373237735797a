"""Reads runs of elements from a file or from memory, and widens them while they are in a core's cache.

There are two modes. In ``read_runs``, the threads read a whole block. With a ``Stream``, each work item reads its own
keys and values piece by piece. That suits few rows, which use a key so briefly that writing a widened block to memory
and fetching it again would take as long.

``read_piece`` and ``read_elements`` emit code; the rest runs in Python.
"""

from __future__ import annotations

import numpy as np

from ...system.arithmetic import ceil_div
from ...system.ir_builder import I8, I64, POINTER, Builder, Field, Record, Value, subroutine
from ...system.platforms.compiled_calls import calls
from ..base import StoredBlock, run_starts
from .code import address_of
from .codegen.emitter import Emitter
from .codegen.work_queue import Work
from .thread_pool import load_queue, run_items
from .tiles import BLOCK_KEYS

# Stored bytes of a work item. They fit in the memory that plans count for each thread.
ITEM_BYTES = 128 << 10
# A conversion needs a whole vector, so the last item of a run also takes any remainder shorter than this.
MIN_ELEMENTS = 64
# Reading an element takes as long as this many operations of a product.
ELEMENT_FLOPS = 32
# The widened keys and values of a piece. With their stored form, they fit in the memory that plans count for a thread.
PIECE_BYTES = 192 << 10
# The shortest vectors that can be streamed: a conversion needs a whole vector, and a piece may have a single key.
MIN_DIM = 8


class Source(Record):
    """A ``StoredBlock``."""

    descriptor = Field()
    itemsize = Field()
    widen = Field(POINTER)
    positions = Field(POINTER)


class Stream(Record):
    """The sources of a call's only key block. If ``piece_keys`` is 0, there is no stream and the keys are in memory.

    Offsets count from the workspace. If the values have the offset of the keys, they are the same elements, or there
    are no values.
    """

    piece_keys = Field()
    keys_offset, values_offset, stage_offset = Field(), Field(), Field()
    items = Field()
    failed = Field(POINTER)
    keys = Field(Source)
    values = Field(Source)


NO_STREAM = (0,) * (Stream.layout.size // 8)


class KeyStream:
    """Packs a ``Stream``. After a call, ``failed[0]`` says whether a read was short or a conversion was flagged."""

    def __init__(self, keys: StoredBlock, values: StoredBlock, head_dim: int, value_dim: int, itemsize: int) -> None:
        self._blocks = (keys, values)
        self.failed = np.zeros(1, np.int64)
        dims = (head_dim,) if values is keys else (head_dim, value_dim)
        self._piece_keys = PIECE_BYTES // (sum(dims) * itemsize) // BLOCK_KEYS * BLOCK_KEYS
        self._values_offset = 0 if values is keys else self._piece_keys * head_dim * itemsize
        self.is_possible = self._piece_keys > 0 and min(dims) >= MIN_DIM
        self.size_bytes = PIECE_BYTES + PIECE_BYTES // 2

    def fields(self, offset: int, items: int) -> tuple[int, ...]:
        """Return the fields of a stream that uses ``size_bytes`` of the workspace from ``offset`` on."""
        keys, values = self._blocks
        offsets = offset, offset + self._values_offset, offset + PIECE_BYTES
        return self._piece_keys, *offsets, items, self.failed.ctypes.data, *keys.fields, *values.fields


class ReadCall(Record):
    """The descriptor for ``read_piece``.

    ``targets`` has an address for each run. A run has ``length`` elements, and is divided into ``pieces`` work items.
    """

    items = Field()
    pieces = Field()
    length = Field()
    out_itemsize = Field()
    targets = Field(POINTER)
    failed = Field(POINTER)
    source = Field(Source)


def load() -> int:
    """Compile or load the code, and return its address."""
    load_queue()
    return address_of(read_piece, "float32")


def read_runs(stored: StoredBlock, targets: np.ndarray, threads: int) -> bool:
    """Fill ``targets``, whose first two axes number contiguous runs. Returns False if a conversion or read failed."""
    table = run_starts(targets.ctypes.data, targets.shape, targets.strides)
    out = targets[0, 0]
    pieces = ceil_div((out.size - MIN_ELEMENTS) * stored.itemsize, ITEM_BYTES)
    failed = np.zeros(1, np.int64)
    call = ReadCall.layout.pack(
        len(table) * pieces, pieces, out.size, out.itemsize, table.ctypes.data, failed.ctypes.data, *stored.fields
    )
    flops = ELEMENT_FLOPS * len(table) * out.size
    stage_bytes = ITEM_BYTES + MIN_ELEMENTS * stored.itemsize
    # Items are taken in order, not in parts, so that the disk sees a single sequential reader.
    run_items(load(), call, len(table) * pieces, threads, flops, scratch=stage_bytes, in_parts=False)
    return not failed[0]


def read_piece(e: Emitter, call: ReadCall, work: Work) -> None:
    """Emit the function that reads one work item. Threads take items from last to first, so it reverses them."""
    item = call.items - 1 - work.item
    step = e.value(ITEM_BYTES) // call.source.itemsize
    run, piece = item // call.pieces, item % call.pieces
    count = e.where(piece == call.pieces - 1, call.length - piece * step, step)
    target = (call.targets + run * 8).load(POINTER) + piece * step * call.out_itemsize
    read_elements(e, call.source, run, piece * step, count, target, work.scratch, call.failed)


@subroutine
def read_elements(
    e: Builder, source: Source, run: Value, first: Value, count: Value, target: Value, stage: Value, failed: Value
) -> None:
    """Emit code that reads ``count`` elements of a run, from ``first`` on, into ``target``.

    Elements of a file that need widening are first read into ``stage``. A failure sets ``failed``.
    """
    position = e.variable((source.positions + run * 8).load(I64) + first * source.itemsize)
    with e.when(source.descriptor >= 0):
        buffer = e.where(source.widen.is_set, stage, target)
        size = count * source.itemsize
        with e.when(calls.read_at(e, source.descriptor, buffer, size, position.value) != size):
            failed.store(e.value(1))
        position.value = buffer.astype(I64)
    with e.when(source.widen.is_set):
        is_flagged = e.call(source.widen, position.value, target, 1, count, 0, 0, returns=I8) != 0
        with e.when(is_flagged):
            failed.store(e.value(1))
