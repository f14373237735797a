"""Compute the items of a stream on several threads, and take the results in order."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from itertools import count, islice

from .limits import machine_bytes, processors, room_bytes
from .platforms import host
from .waits import result_of
from .workers import Pool

MAX_BYTES = 512 << 20
"""Memory for the items in flight."""

# Address space that a thread reserves for its stack and its heap.
_THREAD_BYTES = 160 << 20


def threads_for(item_bytes: int) -> int:
    """Return one thread for each processor, or fewer if their items would take too much memory."""
    budget_bytes = min(MAX_BYTES, machine_bytes() // 8)
    threads = min(processors(), budget_bytes // (2 * max(1, item_bytes)))  # two items in flight for each thread
    room = room_bytes()
    if room is not None:
        threads = min(threads, room // 2 // (_THREAD_BYTES + 2 * item_bytes))
    return max(1, threads)


def in_order[Item, Result](
    items: Iterable[Item], compute: Callable[[Item], Result], take: Callable[[Item, Result], None], threads: int
) -> None:
    """Call ``take(item, compute(item))`` for each item. Only ``compute`` runs in other threads.

    At most ``2 * threads`` items are in flight. No thread outlives the call, also after an error.
    """
    if threads == 1:
        for item in items:
            take(item, compute(item))
        return
    thread_numbers = count()
    this_thread = threading.local()

    def run(item: Item) -> tuple[Item, Result]:
        if not hasattr(this_thread, "number"):  # this is the thread's first item
            this_thread.number = next(thread_numbers)
            host.move_to_processor(this_thread.number)  # Linux may leave new threads on one processor for seconds
        return item, compute(item)

    pool = Pool(threads, "stream")
    try:
        futures = (pool.submit(run, item) for item in items)
        for item, result in results_in_order(futures, ahead=2 * threads - 1):
            take(item, result)
    finally:
        pool.close(cancel=True)


def results_in_order[Result](futures: Iterator[Future[Result]], ahead: int) -> Iterator[Result]:
    """Yield the result of each future in order, while at most ``ahead`` later ones have been started.

    ``futures`` must be lazy: taking a future from it starts the work.
    """
    started = deque(islice(futures, ahead))
    while started:
        started.extend(islice(futures, 1))
        yield result_of(started.popleft())
