"""Reads large blocks on the threads of the CPU kernel. Python's threads would mostly wait for the GIL."""

from __future__ import annotations

import ctypes
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from ..kernels.base import StoredBlock, run_starts
from ..planner import Plan
from ..scoring.ranges import Range
from ..storage import TokenSource
from ..storage.base.halves import load_conversions
from ..storage.sources.source import PlainRuns
from ..system.errors import KernelError
from ..system.lazy_loading import LazyModule, once
from ..system.platforms import host

if TYPE_CHECKING:
    from ..kernels.cpu import reader
else:
    reader = LazyModule("..kernels.cpu.reader", __package__)

# Compiled code reads only blocks of at least this size, whose contiguous runs have at least the second size.
MIN_BLOCK_BYTES = 1 << 20
MIN_RUN_BYTES = 16 << 10


def load_reader(plan: Plan) -> None:
    """Compile or load the reader, if ``plan`` has large blocks."""
    buffers = map(plan.chosen.buffer, plan.problem.named)
    if any(buffer.size_bytes and buffer.slot_bytes >= MIN_BLOCK_BYTES for buffer in buffers):
        _has_reader()


@once
def _has_reader() -> bool:
    try:
        reader.load()
    except KernelError:  # the vector code is not available, and the Numba kernel computes
        return False
    return True


def locate(
    source: TokenSource, where: tuple[Range, Range, Range], out: np.ndarray
) -> tuple[StoredBlock, np.ndarray] | None:
    """Return where a block is stored, and a view of ``out`` by runs; None if compiled code cannot read it.

    ``where`` has the block's batch entries, heads and tokens. A run is a stretch that is contiguous in the source. The
    first two axes of the view number the runs.
    """
    # Only sources of uncompressed elements have ``plain_runs``, and compiled code never narrows elements.
    if out.nbytes < MIN_BLOCK_BYTES or not hasattr(source, "plain_runs") or source.dtype.itemsize > out.itemsize:
        return None
    targets = out.swapaxes(1, 2)[:, None] if source.token_major else out
    if not targets[0, 0].flags.c_contiguous or targets[0, 0].nbytes < MIN_RUN_BYTES:
        return None
    plain: PlainRuns | None = source.plain_runs(*where)
    widen: Any = load_conversions().get((source.dtype, out.dtype))  # the loop for 16-bit floats, or None
    if plain is None:
        return None
    is_file = plain.descriptor >= 0
    if widen is None and (source.dtype != out.dtype or not is_file):
        return None  # without such a loop, it reads only files whose elements need no conversion
    stored = StoredBlock(
        descriptor=host.native_file(plain.descriptor) if is_file else -1,
        itemsize=source.dtype.itemsize,
        widen=ctypes.cast(widen, ctypes.c_void_p).value or 0,
        positions=run_starts(plain.position, targets.shape, plain.strides),
        count_read=partial(plain.count_read, out.size * source.dtype.itemsize),
    )
    return stored, targets


def read_compiled(source: TokenSource, where: tuple[Range, Range, Range], out: np.ndarray, threads: int) -> bool:
    """Do what ``source.read`` does, and return True.

    Return False if compiled code cannot read the block, or fails. The caller then uses ``source.read``, whose errors
    explain the failure.
    """
    located = locate(source, where, out)
    if located is None or not _has_reader():
        return False
    stored, targets = located
    if not reader.read_runs(stored, targets, threads):
        return False
    stored.count_read()
    return True
