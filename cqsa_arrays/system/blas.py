"""Keep BLAS on the thread that calls it. Its own threads would compete with ours, and their number changes the bits.

The limit belongs to the user. It is put back afterwards, unless they have set another one meanwhile.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from .forks import LazyModule, once, preload
from .platforms import host

if TYPE_CHECKING:
    import threadpoolctl
else:
    threadpoolctl = LazyModule("threadpoolctl")

# BLAS packs the operands of a product into a buffer for each caller. A block touches this much of it.
BLAS_THREAD_BYTES = 2 << 20


@dataclass(eq=False)
class _Hold:
    """The ``limits`` that the user had set for the process, by library, and the ``runs`` that have replaced them."""

    limits: dict[Any, int]
    runs: set[object] = field(default_factory=set)


# Several only if the user has changed a limit during a run. The last one has their current choice.
_lock, _holds = threading.RLock(), list[_Hold]()


def _forget_runs() -> None:
    for hold in _holds:
        hold.runs.clear()
    _lock.release()


host.at_fork(before=_lock.acquire, after_in_parent=_lock.release, after_in_child=_forget_runs)


@once
def _libraries() -> list[Any]:
    preload("numpy")  # only libraries that are loaded can be found
    return threadpoolctl.ThreadpoolController().select(user_api="blas").lib_controllers


def _set_limit(library: Any, threads: int) -> None:
    """The public setter of OpenBLAS obeys only the first thread that calls it, which must be one of the user's."""
    getattr(library, "_real_set_num_threads", library.set_num_threads)(threads)


def _lower_limits(*, per_thread: bool) -> dict[Any, int]:
    """Limit the libraries that have a limit for each thread, or the others. Return the limits that were above 1."""
    limits = {}
    for library in _libraries():
        is_per_thread = (library.internal_api, getattr(library, "threading_layer", "")) == ("openblas", "openmp")
        if per_thread == (is_per_thread or library.internal_api == "mkl") and (library.num_threads or 1) > 1:
            limits[library] = library.num_threads
            _set_limit(library, 1)
    return limits


def _restore(limits: dict[Any, int]) -> None:
    for library, threads in limits.items():
        if library.num_threads == 1:
            _set_limit(library, threads)


@contextmanager
def single_threaded_blas() -> Iterator[None]:
    """Limit BLAS to one thread in this process. Threads that call it also need ``single_threaded_blas_here``."""
    _libraries()  # no import while the lock is held
    run, hold = object(), _Hold({})
    try:
        with _lock:
            hold.limits = _lower_limits(per_thread=False)
            if hold.limits or not _holds:
                _holds.append(hold)
            (hold := _holds[-1]).runs.add(run)
        yield
    finally:
        with _lock:
            hold.runs.discard(run)
            if not hold.runs and hold in _holds:
                if hold is _holds[-1]:
                    _restore(hold.limits)
                _holds.remove(hold)


@contextmanager
def single_threaded_blas_here() -> Iterator[None]:
    """Limit MKL, and OpenBLAS with OpenMP, to one thread. They have a limit for each thread that calls them."""
    limits = _lower_limits(per_thread=True)
    try:
        yield
    finally:
        _restore(limits)
