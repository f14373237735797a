"""Find and compute Dask's arrays, also while the caller holds h5py's lock, for which Dask's threads would wait."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from ...system.library_internals import (
    dask_has_futures,
    dask_has_worker_here,
    dask_scheduler,
    dask_with_kept_locks,
    holds_h5py_lock,
    xarray_contents,
)
from ...system.lost_threads import note_lost_threads
from ..metadata.conventions import library_of

_MAX_THREADS: ContextVar[int | None] = ContextVar("dask_threads", default=None)
_COMPUTE: ContextVar[Callable[[Any], Any] | None] = ContextVar("dask_compute", default=None)


def dask_array_in(array: Any) -> Any:
    """Return the Dask array that ``array`` is, or that xarray has wrapped; None if there is none."""
    inner = xarray_contents(array) if library_of(array) == "xarray" else array
    return inner if library_of(inner) == "dask" and hasattr(type(inner), "numblocks") else None


def loaded(array: Any) -> Any:
    """Return ``array`` computed if it is or wraps a Dask array, and otherwise as it is."""
    return array if dask_array_in(array) is None else computed(array)


def computed(collection: Any) -> Any:
    """Return ``collection.compute()``. Under h5py's lock, the caller does the work of this process's other threads."""
    collection = with_kept_locks(collection)
    compute = _COMPUTE.get()
    if compute is not None:
        return compute(collection)
    if holds_h5py_lock() and _can_replace_threads(collection):
        note_lost_threads()
        return computed_in_caller(collection)
    max_threads = _MAX_THREADS.get()
    if max_threads is not None and max_threads < _local_threads(collection):
        return computed_in_caller(collection) if max_threads == 1 else collection.compute(num_workers=max_threads)
    return collection.compute()


@contextmanager
def limiting_threads(max_threads: int | None) -> Iterator[None]:
    """Let ``computed`` use at most this many of Dask's local threads. None sets no limit."""
    token = _MAX_THREADS.set(max_threads)
    try:
        yield
    finally:
        _MAX_THREADS.reset(token)


def _local_threads(collection: Any) -> int:
    """Return the size of Dask's own pool of threads; 0 if it would not compute ``collection``."""
    import dask.system
    import dask.threaded

    if dask_scheduler(collection) is not dask.threaded.get or dask.config.get("pool", None) is not None:
        return 0
    return int(dask.config.get("num_workers", None) or dask.system.CPU_COUNT)


def with_kept_locks(collection: Any) -> Any:
    """Return ``collection`` with a graph that takes the locks of ``from_array``, which Dask would drop from slices.

    Without its lock, a variable of netCDF4 is read by several threads at once, and its library crashes.
    """
    lazy = dask_array_in(collection)
    if lazy is None:
        return collection
    locked = dask_with_kept_locks(lazy)
    if locked is lazy:
        return collection
    if lazy is collection:
        return locked
    return collection.copy(deep=False, data=locked)  # xarray wraps it


@contextmanager
def computing_with(compute: Callable[[Any], Any]) -> Iterator[None]:
    """Let ``computed`` use this function on the calling thread. The cluster of a call need not be Dask's default."""
    token = _COMPUTE.set(compute)
    try:
        yield
    finally:
        _COMPUTE.reset(token)


def computed_in_caller(collection: Any) -> Any:
    """Return the value of ``collection``, whose tasks all run on the calling thread."""
    return collection.compute(scheduler="synchronous")


def _can_replace_threads(collection: Any) -> bool:
    """Whether Dask would compute ``collection`` on threads of this process, and the caller can do it instead."""
    import dask.local
    import dask.threaded

    scheduler = dask_scheduler(collection)
    if library_of(scheduler) == "distributed":  # only a client can get the values of futures
        return dask_has_worker_here(scheduler) and not dask_has_futures(collection)
    return scheduler in (dask.threaded.get, dask.local.get_async)
