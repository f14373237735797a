"""Keep BLAS on the thread that calls it. Its own threads would compete with ours, and their number changes the bits."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from .forks import once, preload

# BLAS packs the operands of a product into a buffer for each caller. A block touches this much of it.
BLAS_THREAD_BYTES = 2 << 20

# Most libraries have one limit for the process, so the last of several runs restores it.
_lock, _runs, _restore = threading.RLock(), set[object](), ExitStack()
os.register_at_fork(before=_lock.acquire, after_in_parent=_lock.release, after_in_child=_lock.release)
os.register_at_fork(after_in_child=_runs.clear)


@once
def _libraries() -> Any:
    preload("numpy")
    return preload("threadpoolctl").ThreadpoolController().select(user_api="blas")


@contextmanager
def single_threaded_blas() -> Iterator[Callable[[], None]]:
    """Limit BLAS to one thread. Other threads call what this yields, because OpenMP has a limit for each thread."""
    libraries, run = _libraries(), object()

    def limit_thread() -> None:
        for library in libraries.lib_controllers:
            if library.get_num_threads() != 1:
                library.set_num_threads(1)

    try:
        with _lock:
            if not _runs:
                _restore.enter_context(libraries.limit(limits=1))
            _runs.add(run)
        yield limit_thread
    finally:
        with _lock:
            _runs.discard(run)
            if not _runs:
                _restore.close()
