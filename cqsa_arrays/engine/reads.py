"""Reads large blocks on the threads of the CPU kernel. Python's threads would mostly wait for the GIL."""

from __future__ import annotations

import numpy as np

from ..planner import Plan
from ..scoring.ranges import Range
from ..storage import TokenSource
from ..storage.halves import load_conversions
from ..storage.source import PlainRuns
from ..system.forks import preload

MIN_BLOCK_BYTES, MIN_RUN_BYTES = 1 << 20, 16 << 10
_READER = "cqsa_arrays.kernels.cpu.reader"


def load_reader(plan: Plan) -> None:
    """Compile or load the code, if ``plan`` has large blocks."""
    buffers = map(plan.chosen.buffer, plan.problem.named)
    if any(buffer.size_bytes and buffer.slot_bytes >= MIN_BLOCK_BYTES for buffer in buffers):
        preload(_READER).load()


def read_compiled(source: TokenSource, where: tuple[Range, Range, Range], out: np.ndarray, threads: int) -> bool:
    """Do what ``source.read`` does, or return False; also after any failure, which ``read`` then explains."""
    if out.nbytes < MIN_BLOCK_BYTES or not hasattr(source, "plain_runs") or source.dtype.itemsize > out.itemsize:
        return False
    plain: PlainRuns | None = source.plain_runs(*where, out)
    widen = load_conversions().get((source.dtype, out.dtype))
    if plain is None or (widen is None and (source.dtype != out.dtype or plain.descriptor < 0)):
        return False
    if not all(target.flags.c_contiguous and target.nbytes >= MIN_RUN_BYTES for _, target in plain.runs):
        return False
    if not preload(_READER).read_runs(plain.descriptor, plain.runs, source.dtype.itemsize, widen, threads):
        return False
    plain.count_read(out.size * source.dtype.itemsize)
    return True
