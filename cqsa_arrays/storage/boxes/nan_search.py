"""Search an array for NaN. A job with a narrow window takes only a few times as long as one pass over its result."""

from __future__ import annotations

import math
from contextlib import closing
from itertools import islice

import numpy as np

from ...system.workers import Workers
from ..reading.contiguous_boxes import ContiguousBoxes
from ..sources.box_source import BoxSource
from .memory import HostBoxes

# Further threads would mostly wait for the interpreter.
MAX_THREADS = 4
MIN_BYTES_PER_THREAD = 16 << 20


def has_more_nan(source: BoxSource, allowed_count: int, max_threads: int) -> bool:
    """Whether more than ``allowed_count`` elements of ``source`` are NaN."""
    threads = _thread_count(source, max_threads)
    counts = [0] * threads

    def search(thread: int) -> None:
        for box in islice(source.small_boxes(), thread, None, threads):
            with np.errstate(invalid="ignore"):  # signaling NaN
                counts[thread] += int(np.count_nonzero(np.isnan(source.read(box))))
            if sum(counts) > allowed_count:
                return

    if threads == 1:
        search(0)
    else:
        with closing(Workers(threads, "search")) as workers:
            workers.run(range(threads), search)
    return sum(counts) > allowed_count


def _thread_count(source: BoxSource, max_threads: int) -> int:
    if not isinstance(source, (HostBoxes, ContiguousBoxes)):  # libraries have locks, and a GPU has streams
        return 1
    size_bytes = math.prod(source.shape) * source.dtype.itemsize
    return max(1, min(max_threads, MAX_THREADS, size_bytes // MIN_BYTES_PER_THREAD))
