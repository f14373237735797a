"""Dask computes the reduction in an array such as ``x - x.mean(0)`` again for every slice.

So a call keeps what it can of its Dask arrays, and warns if it has to take many slices of such an array.
"""

from __future__ import annotations

import logging
import math
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from ...system.caches import lazy_attribute
from ...system.library_internals import (
    dask_largest_chunk_bytes,
    dask_shared_elements,
    dask_shares_unsized_tasks,
    dask_waiting_bytes,
)
from ...system.units import parse_bytes
from .dask_arrays import dask_array_in, limiting_threads

logger = logging.getLogger("cqsa_arrays")

# The graph of an array is examined after this many slices. Fewer slices repeat too little work to be worth a warning.
SLICES_BEFORE_CHECK = 5
# With fewer chunks along an axis, distant ones may have a common neighbour, which ``map_overlap`` reads for each.
MIN_CHUNKS = 5
# Chunks that one of Dask's threads holds: a task's input and its result, and the copy in which a chunk is decoded.
THREAD_CHUNKS = 3


@dataclass  # no slots: lazy attributes live in the instance's dictionary
class KeptResults:
    """What one call has computed of the Dask array ``lazy``: the type of its slices, and perhaps all its ``values``."""

    lazy: Any
    slice_dtype: np.dtype | None = None
    values: np.ndarray | None = None
    lock: threading.Lock = field(default_factory=threading.Lock)  # held while the values are computed
    is_repeatable: bool = False  # whether it has passed ``refuse_changing_rows``
    _repeats_work: bool | None = None

    def repeats_work(self, axis: int) -> bool:
        """Whether slices along ``axis`` would each compute much of the source again, as for a reduction."""
        if self._repeats_work is None:
            self._repeats_work = _shares_much(self.lazy, axis)
        return self._repeats_work

    @lazy_attribute
    def thread_bytes(self) -> int:
        """The memory of each thread that computes it. The chunks of its source may be much wider than its own."""
        return max(1, THREAD_CHUNKS * dask_largest_chunk_bytes(self.lazy))

    @lazy_attribute
    def waiting_bytes(self) -> int:
        """The chunks of its source that Dask holds until a reduction ends, if it computes all values at once."""
        try:
            axis = _longest_axis(self.lazy)
            return int(dask_waiting_bytes(self.lazy, axis, _distant_chunks(self.lazy, axis)))
        except Exception:  # a graph may hold layers of any library
            logger.debug("the graph of a Dask array cannot be examined", exc_info=True)
            return 0


class RecomputationWatch:
    """Holds what one call keeps of its Dask arrays, and counts their slices, from any thread. It warns at most once."""

    def __init__(self, memory: float | str | None) -> None:
        self.spare_memory = memory  # the call's budget, and later what its plan leaves of it
        self._lock = threading.Lock()
        self._slices: Counter[str] = Counter()
        self._has_warned = False
        self._kept: dict[int, KeptResults] = {}

    def kept_results(self, lazy: Any) -> KeptResults:
        """Return the record of a Dask array, which is the same whenever the call opens that array."""
        return self._kept.setdefault(id(lazy), KeptResults(lazy))  # users may give two arrays one name

    def within_spare_memory(self, array: Any) -> AbstractContextManager[None]:
        """Let Dask compute a mask or bias on as many threads as have room for the chunks of its source."""
        lazy = dask_array_in(array)
        if lazy is None or self.spare_memory is None:
            return nullcontext()
        spare_bytes = parse_bytes(self.spare_memory, "memory")
        return limiting_threads(max(1, spare_bytes // self.kept_results(lazy).thread_bytes))

    def release(self) -> None:
        """Free the values, even if an error's traceback still refers to their sources."""
        for kept in self._kept.values():
            kept.values = None

    def count_slice(self, array: Any, label: str, axis: int | None) -> None:
        """Count a slice of a watched ``array``. Slices advance along ``axis``; None stands for all axes."""
        lazy = dask_array_in(array)
        if lazy is None:  # xarray has loaded it since the call began
            return
        with self._lock:
            self._slices[lazy.name] += 1
            if self._has_warned or self._slices[lazy.name] != SLICES_BEFORE_CHECK:
                return
            if not _is_recomputed(lazy, axis):
                return
            self._has_warned = True
        logger.warning(
            "%s is slow to read, because Dask computes much of its source again for each slice. If it contains a"
            " reduction, compute that first, as in x - x.mean(0).compute(). Or store the array, and pass its file",
            label,
        )


_WATCH: ContextVar[RecomputationWatch | None] = ContextVar("recomputation_watch", default=None)


@contextmanager
def watching_recomputation(memory: float | str | None = None) -> Iterator[None]:
    """Give the inputs that are opened in this block one watch, which all passes of a call with this budget share."""
    watch = RecomputationWatch(memory)
    token = _WATCH.set(watch)
    try:
        yield
    finally:
        watch.release()
        _WATCH.reset(token)


def watch_for(array: Any) -> RecomputationWatch | None:
    """Return the watch of the current call; None outside a call, or if Dask does not compute ``array``."""
    return None if dask_array_in(array) is None else _WATCH.get()


def kept_results_of(array: Any) -> KeptResults | None:
    """Return what the current call keeps of ``array``; None if ``watch_for`` has no watch for it."""
    watch = watch_for(array)
    return None if watch is None else watch.kept_results(dask_array_in(array))


def note_spare_memory(spare_bytes: int) -> None:
    """Tell the watch of the current call, if there is one, how much of the host's budget its plan leaves."""
    watch = _WATCH.get()
    if watch is not None:
        watch.spare_memory = max(1, spare_bytes)


def within_spare_memory(array: Any) -> AbstractContextManager[None]:
    """Like the method of the current call's watch; it does nothing if ``watch_for`` has none for ``array``."""
    watch = watch_for(array)
    return nullcontext() if watch is None else watch.within_spare_memory(array)


def _shares_much(array: Any, axis: int) -> bool:
    """Whether the middle chunk shares much work with the first or with the last, as in a cumulative sum."""
    try:
        last = array.numblocks[axis] - 1
        for pair in ((0, (last + 1) // 2), (last // 2, last)):
            if 4 * dask_shared_elements(array, axis, pair) >= array.size or dask_shares_unsized_tasks(
                array, axis, pair
            ):
                return True
    except Exception:  # a graph may hold layers of any library
        logger.debug("the graph of a Dask array cannot be examined", exc_info=True)
        return True
    return False


def _is_recomputed(array: Any, axis: int | None) -> bool:
    """Whether the tasks that distant chunks share produce at least half as many elements as ``array`` has.

    The number of these tasks would not tell: all chunks of ``x @ weights`` share many, but small ones.
    """
    try:
        if axis is None:
            axis = _longest_axis(array)
        if array.numblocks[axis] < MIN_CHUNKS:
            return False
        return bool(2 * dask_shared_elements(array, axis, _distant_chunks(array, axis)) >= math.prod(array.shape))
    except Exception:  # a graph may hold layers of any library, and advice must not end the call
        logger.debug("the graph of a Dask array cannot be examined", exc_info=True)
        return False


def _longest_axis(array: Any) -> int:
    """Return the axis with the most chunks."""
    return array.numblocks.index(max(array.numblocks))


def _distant_chunks(array: Any, axis: int) -> tuple[int, ...]:
    chunks = array.numblocks[axis]
    return 0, chunks // 2, chunks - 1  # the ends alone are neighbours if the array wraps around
