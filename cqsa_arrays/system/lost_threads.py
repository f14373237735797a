"""Warn of a long call that runs without its threads, because the caller holds h5py's lock."""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import wraps
from time import monotonic

from .library_internals import holds_h5py_lock
from .warn_once import warn_once

# A shorter call loses too little time to be worth a warning.
QUIET_S = 1.0


class _Call(threading.local):
    """The outermost call that this thread has begun under the lock."""

    began: float | None = None
    has_lost_threads = False


_call = _Call()


def warns_of_lost_threads[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Return ``function`` as a call that warns if it has lost its threads and runs for more than QUIET_S."""

    @wraps(function)
    def timed(*args: P.args, **kwargs: P.kwargs) -> T:
        if not holds_h5py_lock() or _call.began is not None:
            return function(*args, **kwargs)
        _call.has_lost_threads = False
        try:
            _call.began = monotonic()
            result = function(*args, **kwargs)
            _warn_if_slow()
        finally:
            _call.began = None
        return result

    return timed


def note_lost_threads() -> None:
    """Record that the lock makes the caller do the work of several threads. A long call warns before it ends."""
    _call.has_lost_threads = True
    _warn_if_slow()


def _warn_if_slow() -> None:
    if _call.began is not None and _call.has_lost_threads and monotonic() - _call.began > QUIET_S:
        warn_once(
            "this call does some of its work on one thread, because h5py holds its lock inside visititems and in loops"
            " over items() or values(). To use all threads, collect the datasets first, as in list(file.items())"
        )
