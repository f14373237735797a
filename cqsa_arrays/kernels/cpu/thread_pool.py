"""The persistent threads of the CPU kernels, which pick up their share of a call within a microsecond.

Between calls they poll for a while, as OpenMP's threads do, and then sleep. A thread that Python wakes starts 50 to 100
microseconds later, which is as long as a whole call for a hundred tokens takes.

This module runs in Python; ``work_queue`` emits the code that the threads run.
"""

from __future__ import annotations

import atexit
import ctypes
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Any

import numpy as np

from ...system import trace
from ...system.lazy_loading import once
from ...system.maps import allocate
from ...system.platforms import host
from .addresses import bytes_address
from .code import address_of
from .codegen.work_queue import (
    CLOSED,
    HELP,
    LINE_BYTES,
    MAX_PARTS,
    MAX_THREADS,
    RUN,
    STOP,
    THREADS_OFFSET,
    Launch,
    Queue,
    ThreadState,
    use_queue,
)

# The number of concurrent calls whose threads and memory are kept for later calls.
MAX_POOLS = 8
# After the system has refused a thread, wait this long before asking again.
RETRY_S = 1.0
# The caller returns to Python this often, for signals and progress.
SLICE_NS = 50_000_000
# One sleeping thread is woken for each WAKING_FLOPS operations, which take it 5 microseconds. Concurrent short calls
# keep the processors busy by themselves, so all pools but the first use the higher threshold.
WAKING_FLOPS = 250_000
CONCURRENT_WAKING_FLOPS = 50_000_000


@once
def load_queue() -> Any:
    """Return the compiled ``work_queue.use_queue`` as a function that releases the GIL."""
    return ctypes.CFUNCTYPE(ctypes.c_int64, ctypes.c_void_p, ctypes.c_char_p)(address_of(use_queue, "float32"))


def _command(command: int, thread: int = 0) -> bytes:
    return Launch.layout.pack(command, 0, 0, 0, thread, *[0] * 8)


_STOP = _command(STOP)


def _help(use: Any, queue: np.ndarray, number: int, semaphore: host.Semaphore) -> None:
    """Run as helper ``number`` until the queue ends. The arguments keep the queue and the semaphore alive."""
    use(queue.ctypes.data, _command(HELP, number))


class ThreadPool:
    """Computes one call at a time: a queue, working memory, and the threads that help the caller."""

    def __init__(self, waking_flops: int = WAKING_FLOPS) -> None:
        self.waking_flops = waking_flops
        self.queue = allocate((THREADS_OFFSET + MAX_THREADS * LINE_BYTES) // 8, np.int64)
        Queue.layout.pack_into(self.queue.data, 0, CLOSED, 0, 0, -1, False, host.can_move_threads())
        self.states = self.queue[THREADS_OFFSET // 8 :].reshape(MAX_THREADS, -1)
        self.queue_address = self.queue.ctypes.data
        self.memory = np.empty(0, np.uint8)
        self.memory_address = 0
        self.helpers: list[threading.Thread] = []
        self._semaphores: list[host.Semaphore] = []
        self._refused_at = -RETRY_S

    def reserve(self, size_bytes: int) -> None:
        """Replace the working memory. The old memory is released first."""
        self.memory = np.empty(0, np.uint8)
        memory = allocate(size_bytes, np.uint8)
        self.memory, self.memory_address = memory, memory.ctypes.data

    def start_helpers(self, count: int) -> None:
        """Start helpers until there are ``count``, or the system refuses a thread."""
        while len(self.helpers) < count and time.monotonic() - self._refused_at >= RETRY_S:
            try:
                self._start_helper(len(self.helpers) + 1)
            except (RuntimeError, OSError):  # too many threads, or the interpreter is about to end
                self._refused_at = time.monotonic()

    def _start_helper(self, number: int) -> None:
        if len(self._semaphores) < number:
            self._semaphores.append(host.Semaphore())
        semaphore = self._semaphores[number - 1]
        self.states[number, ThreadState.semaphore.offset // 8] = semaphore.handle
        arguments = load_queue(), self.queue, number, semaphore
        thread = threading.Thread(target=_help, args=arguments, name=f"cqsa-kernel_{number}", daemon=True)
        self.helpers.append(thread)  # before it starts: an interrupt may arrive right after that
        try:
            thread.start()
        except RuntimeError:
            self.helpers.pop()
            raise

    def end(self) -> None:
        """Stop the helpers. Callers then compute alone."""
        self.queue[Queue.is_ending.offset // 8] = True
        self._refused_at = np.inf
        for thread, semaphore in zip(self.helpers, self._semaphores, strict=False):
            semaphore.post()
            if thread.is_alive():
                thread.join()


# The idle pools. Single-threaded calls use those in _SOLO, and so leave the pools with helpers to other calls.
_IDLE: deque[ThreadPool] = deque()
_SOLO: deque[ThreadPool] = deque(maxlen=MAX_POOLS)


def _start_again() -> None:
    """Reset the pools. A forked child has none of its parent's threads."""
    _IDLE.clear()
    _SOLO.clear()
    _IDLE.append(ThreadPool())


def _end() -> None:
    """Stop all helpers, which must not outlive the interpreter."""
    for pool in list(_IDLE):
        pool.end()


_start_again()
atexit.register(_end)
host.at_fork(after_in_child=_start_again)


def run_items(
    function: int,
    call: bytes,
    items: int,
    threads: int,
    flops: int,
    workspace_bytes: int = 0,
    scratch: int | np.ndarray = 0,
    in_parts: bool = True,
    report: Callable[[np.ndarray], None] | None = None,
) -> None:
    """Call the machine code ``function(call, Work)`` for each item, on at most ``threads`` threads including this one.

    ``flops`` estimates the total work, and limits how many threads are woken. Each thread gets ``workspace_bytes`` of
    the pool's memory. ``scratch`` is the number of further bytes that each thread needs, or an array with the address
    of each thread's scratch. Threads take items from last to first; with ``in_parts``, each thread begins with its own
    range of items.

    During a long call, ``report`` receives a boolean for each item that says whether it is finished. After an exception
    or an interrupt, this function first waits for the items that have begun.
    """
    run_command = load_queue()
    threads = min(threads, items, MAX_THREADS) or 1
    scratch_bytes = scratch if isinstance(scratch, int) else 0
    scratch_addresses = 0 if isinstance(scratch, int) else scratch.ctypes.data
    # Round up to whole cache lines.
    workspace_bytes += -workspace_bytes % LINE_BYTES
    thread_bytes = workspace_bytes + scratch_bytes + -scratch_bytes % LINE_BYTES
    finished = None if report is None else np.zeros(items, bool)
    try:
        pool = _SOLO.pop() if threads == 1 else _IDLE.popleft()
    except IndexError:  # no pool is idle
        pool = ThreadPool(CONCURRENT_WAKING_FLOPS)
    try:
        if len(pool.memory) < threads * thread_bytes:
            pool.reserve(threads * thread_bytes)
        woken = min(threads, flops // pool.waking_flops)  # including the caller
        if woken > len(pool.helpers) + 1:
            pool.start_helpers(woken - 1)
        item_ranges = min(threads, MAX_PARTS) if in_parts else 1
        finished_address = 0 if finished is None else finished.ctypes.data
        launch = Launch.layout.pack(
            RUN, function, bytes_address(call), items, threads, woken, item_ranges,
            pool.memory_address, thread_bytes, workspace_bytes, scratch_addresses, finished_address, SLICE_NS,
        )  # fmt: skip
        began = trace.now()
        while run_command(pool.queue_address, launch):  # returns after each time slice
            if report is not None and finished is not None:
                report(finished.copy())
        if trace.is_recording():
            for thread, ended in enumerate(pool.states[:threads, ThreadState.ended_ns.offset // 8].tolist()):
                trace.add_span("kernel", began, f"cqsa-kernel_{thread}", max(began, ended))
    except BaseException:
        run_command(pool.queue_address, _STOP)  # must come first, so that Python handles no second signal before it
        raise
    finally:
        give_back(pool, threads)


def give_back(pool: ThreadPool, threads: int) -> None:
    """Keep ``pool`` for later calls, or stop it if there are enough pools. The first pool is reused first."""
    if threads == 1:
        _SOLO.append(pool)
    elif pool.waking_flops == WAKING_FLOPS:
        _IDLE.appendleft(pool)
    elif len(_IDLE) < MAX_POOLS - 1:
        _IDLE.append(pool)
    else:
        pool.end()
