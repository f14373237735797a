"""Reads runs of elements from a file or from memory, and widens them while they are in a core's cache."""

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from typing import Any

import numpy as np

from .board import Work
from .builder import I8, I32, I64, POINTER, Field, Record
from .code import address_of
from .emitter import Emitter
from .team import load_board, run_items

# Stored bytes of a work item. They fit in the memory that plans count for each thread.
ITEM_BYTES = 128 << 10
# The last item of a run takes a shorter rest, too: conversions need a whole vector.
MIN_ELEMENTS = 64
# Reading an element takes as long as this many operations of a product.
ELEMENT_FLOPS = 32


class ReadCall(Record):
    """``runs`` has the source and the target of each run of ``length`` elements, which is ``pieces`` work items."""

    descriptor, items, pieces, length, itemsize, out_itemsize = (Field() for _ in range(6))
    runs, widen, failed = (Field(POINTER) for _ in range(3))


def load() -> int:
    """Compile or load the code, and return its address."""
    load_board()
    return address_of(read_piece, "float32")


def read_runs(descriptor: int, runs: Sequence[tuple[int, np.ndarray]], itemsize: int, widen: Any, threads: int) -> bool:
    """Fill contiguous arrays of one size from positions in a file, or from addresses if ``descriptor`` is -1.

    ``widen`` is a loop of ``storage.half_loops``, or None. Returns False if it raised its flag, or a read was short.
    """
    table, out = np.array([(position, target.ctypes.data) for position, target in runs], np.int64), runs[0][1]
    pieces, failed = -(-(out.size - MIN_ELEMENTS) * itemsize // ITEM_BYTES), np.zeros(1, np.int64)
    call = ReadCall.layout.pack(
        descriptor, len(runs) * pieces, pieces, out.size, itemsize, out.itemsize, table.ctypes.data,
        ctypes.cast(widen, ctypes.c_void_p).value or 0, failed.ctypes.data,
    )  # fmt: skip
    flops, stage_bytes = ELEMENT_FLOPS * len(runs) * out.size, ITEM_BYTES + MIN_ELEMENTS * itemsize
    # One after the other, not in parts: a disk then sees a single sequential reader.
    run_items(load(), call, len(runs) * pieces, threads, flops, scratch=stage_bytes, in_parts=False)
    return not failed[0]


def read_piece(e: Emitter, call: ReadCall, work: Work) -> None:
    """Read one work item. They are taken from the last to the first."""
    item, step = call.items - 1 - work.item, e.value(ITEM_BYTES) // call.itemsize
    run, piece = call.runs + item // call.pieces * 16, item % call.pieces
    count = e.where(piece == call.pieces - 1, call.length - piece * step, step)
    source = e.variable(run.load(I64) + piece * ITEM_BYTES)
    target = (run + 8).load(I64) + piece * step * call.out_itemsize
    with e.when(call.descriptor >= 0):
        stage, size = e.where(call.widen.is_set, work.scratch.astype(I64), target), count * call.itemsize
        with e.when(e.call("pread", call.descriptor.astype(I32), stage, size, source.value, returns=I64) != size):
            call.failed.store(e.value(1))
        source.value = stage
    with e.when(call.widen.is_set), e.when(e.call(call.widen, source.value, target, 1, count, 0, 0, returns=I8) != 0):
        call.failed.store(e.value(1))
