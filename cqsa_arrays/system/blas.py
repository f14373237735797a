"""Keep BLAS on the thread that calls it. Its own threads would compete with ours, and their number changes the bits.

The limit belongs to the user. It is put back afterwards, unless they have set another one meanwhile.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from .lazy_loading import LazyModule, once, preload
from .library_internals import blas_thread_setter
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


_lock = threading.RLock()
# There are several holds only if the user has changed a limit during a run. The last one has their current choice.
_holds: list[_Hold] = []


def _forget_runs() -> None:
    """In the child of a fork, forget the runs of the parent, and release the lock that the fork has taken."""
    for hold in _holds:
        hold.runs.clear()
    _lock.release()


host.at_fork(before=_lock.acquire, after_in_parent=_lock.release, after_in_child=_forget_runs)


@once
def _libraries() -> list[Any]:
    preload("numpy")  # only libraries that are loaded can be found
    return threadpoolctl.ThreadpoolController().select(user_api="blas").lib_controllers


def _has_limit_per_thread(library: Any) -> bool:
    """Whether each calling thread has its own limit, as in MKL and in OpenBLAS with OpenMP."""
    if library.internal_api == "openblas":
        return getattr(library, "threading_layer", "") == "openmp"
    return library.internal_api == "mkl"


def _lower_limits(*, per_thread: bool) -> dict[Any, int]:
    """Limit libraries to one thread, and return their old limits if these were above 1.

    ``per_thread`` selects the libraries with a limit for each thread, or else those with one for the process.
    """
    limits = {}
    for library in _libraries():
        if _has_limit_per_thread(library) == per_thread and (library.num_threads or 1) > 1:
            limits[library] = library.num_threads
            blas_thread_setter(library)(1)
    return limits


def _restore(limits: dict[Any, int]) -> None:
    for library, threads in limits.items():
        if library.num_threads == 1:  # else the user has set another limit meanwhile
            blas_thread_setter(library)(threads)


@contextmanager
def single_threaded_blas() -> Iterator[None]:
    """Limit BLAS to one thread in this process. Threads that call it also need ``single_threaded_blas_here``.

    Runs may overlap. They share a ``_Hold``, which remembers the user's limits until its last run ends.
    """
    _libraries()  # no import while the lock is held
    run = object()  # stands for this run in ``hold.runs``
    hold = _Hold({})
    try:
        with _lock:
            hold.limits = _lower_limits(per_thread=False)
            if hold.limits or not _holds:  # the user has raised a limit, or no other run is active
                _holds.append(hold)
            hold = _holds[-1]  # if the limits were 1 already, share the newest hold
            hold.runs.add(run)
        yield
    finally:
        with _lock:
            hold.runs.discard(run)
            # The last run of a hold removes it. Only the newest hold restores its limits: older ones are out of date.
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


@contextmanager
def without_blas_threads() -> Iterator[None]:
    """Apply both limits, for code that calls BLAS in this thread.

    The threads of OpenBLAS spin while they wait for each other. On a busy machine, that takes longer than the product.
    """
    with single_threaded_blas(), single_threaded_blas_here():
        yield
