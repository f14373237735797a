"""Reads runs of elements from a file or from memory, and widens them while they are in a core's cache."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from ...system.ir_builder import POINTER, Field, Record
from ..base import StoredBlock
from .code import address_of
from .emitter import Emitter
from .stream import Source, read_elements
from .thread_pool import load_queue, run_items
from .work_queue import Work

# Stored bytes of a work item. They fit in the memory that plans count for each thread.
ITEM_BYTES = 128 << 10
# The last item of a run takes a shorter rest, too: conversions need a whole vector.
MIN_ELEMENTS = 64
# Reading an element takes as long as this many operations of a product.
ELEMENT_FLOPS = 32


class ReadCall(Record):
    """``targets`` has an address for each run of ``length`` elements, which is ``pieces`` work items."""

    items, pieces, length, out_itemsize = (Field() for _ in range(4))
    targets, failed, source = Field(POINTER), Field(POINTER), Field(Source)


def load() -> int:
    """Compile or load the code, and return its address."""
    load_queue()
    return address_of(read_piece, "float32")


def read_runs(stored: StoredBlock, targets: Sequence[np.ndarray], threads: int) -> bool:
    """Fill a contiguous array for each run, all of one size. Returns False if a conversion or a read failed."""
    table, out = np.array([target.ctypes.data for target in targets], np.int64), targets[0]
    pieces, failed = -(-(out.size - MIN_ELEMENTS) * stored.itemsize // ITEM_BYTES), np.zeros(1, np.int64)
    call = ReadCall.layout.pack(
        len(targets) * pieces, pieces, out.size, out.itemsize, table.ctypes.data, failed.ctypes.data, *stored.fields
    )
    flops, stage_bytes = ELEMENT_FLOPS * len(targets) * out.size, ITEM_BYTES + MIN_ELEMENTS * stored.itemsize
    # One after the other, not in parts: a disk then sees a single sequential reader.
    run_items(load(), call, len(targets) * pieces, threads, flops, scratch=stage_bytes, in_parts=False)
    return not failed[0]


def read_piece(e: Emitter, call: ReadCall, work: Work) -> None:
    """Read one work item. They are taken from the last to the first."""
    item, step = call.items - 1 - work.item, e.value(ITEM_BYTES) // call.source.itemsize
    run, piece = item // call.pieces, item % call.pieces
    count = e.where(piece == call.pieces - 1, call.length - piece * step, step)
    target = (call.targets + run * 8).load(POINTER) + piece * step * call.out_itemsize
    read_elements(e, call.source, run, piece * step, count, target, work.scratch, call.failed)
