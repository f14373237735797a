"""Wait for other threads in a way that Ctrl-C can end.

On Windows no signal interrupts a wait for a lock, so its handler runs only once the wait returns. On other systems the
same holds for a signal that arrives just before the thread blocks. Each wait here therefore returns to Python often.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from concurrent.futures import FIRST_EXCEPTION, Future, wait
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Any

WAKE_S = 0.2


def wait_until(timed_wait: Callable[..., object]) -> None:
    """Call ``timed_wait(timeout=...)``, such as ``Event.wait`` or ``Semaphore.acquire``, until it succeeds."""
    while not timed_wait(timeout=WAKE_S):
        pass


def wait_for_all(futures: Collection[Future[Any]]) -> None:
    """Return once all ``futures`` are done, or one has failed."""
    while True:
        done, running = wait(futures, WAKE_S, FIRST_EXCEPTION)
        if not running or any(not future.cancelled() and future.exception() for future in done):
            return


def result_of[T](future: Future[T]) -> T:
    """Like ``future.result()``."""
    while not future.done():
        # Only the wait can time out here. An error of the work is returned, and ``result`` raises it below.
        with suppress(TimeoutError):
            future.exception(WAKE_S)
    return future.result()


def next_of[T](queue: SimpleQueue[T]) -> T:
    """Like ``queue.get()``."""
    while True:
        with suppress(Empty):
            return queue.get(timeout=WAKE_S)
