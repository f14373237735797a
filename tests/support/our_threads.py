"""Which threads of the library still run."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager

from cqsa_arrays.system import workers

KEPT = ("cqsa-reader", "cqsa-copy", "cqsa-output", "cqsa-kernel")
"""Those that wait for the next run on a GPU, or for the next call of the CPU kernel."""
_IGNORED: set[threading.Thread] = set()


@contextmanager
def only_new_threads() -> Iterator[None]:
    """End the workers that earlier runs have kept, and hide all other existing threads from the functions below."""
    while workers._KEPT:
        workers._KEPT.popitem()[1].close()
    _IGNORED.update(threading.enumerate())
    try:
        yield
    finally:
        _IGNORED.clear()


def running(names: tuple[str, ...]) -> list[str]:
    """Names of threads that begin with one of ``names``."""
    return [thread.name for thread in threading.enumerate() if thread.name.startswith(names) and thread not in _IGNORED]


def ours_alive() -> list[str]:
    """Names of this library's threads that still run, but for those that are kept."""
    return [name for name in running(("cqsa-",)) if not name.startswith(KEPT)]
