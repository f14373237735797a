"""Which threads of the library still run."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager

from cqsa_arrays.system import workers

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
    """Names of this library's threads that still run, but for those that it keeps for the next call."""
    kept = ("cqsa-kernel", *(f"cqsa-{name}" for _, name in workers._KEPT))
    return [name for name in running(("cqsa-",)) if not name.startswith(kept)]
