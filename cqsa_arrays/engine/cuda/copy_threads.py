"""Threads that copy host arrays to a GPU; they run compiled code from the start of a run to its end."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterator
from concurrent.futures import Future, wait
from contextlib import ExitStack, contextmanager

import cupy
import numpy as np

from ...system.errors import CopyThreadError, ThreadError
from ...system.platforms import host
from ...system.workers import Workers, reusable_workers
from .arena import StagingPool
from .transfer import CopyRequest, Transfers

# Slots of the request ring. At most two requests are in flight, unless a thread gets no processor for a while.
_RING_SLOTS = 64
_SLEEP_S = 1e-4
# How often a thread polls for its first request, which comes within a millisecond or two, before it sleeps.
_FIRST_POLLS = 200_000
# How often a caller polls until the copy threads are done, a millisecond or two in all, before it sleeps.
_WAIT_POLLS = 1_000_000


class CopyThreads:
    """``size`` threads that wait for copy requests in compiled code, where they do not need Python's lock.

    If Python woke them, they would start one after the other, 0.1 ms apart, and delay the thread that launches kernels.
    A caller that waits for a request helps to copy it.
    """

    def __init__(self, transfers: Transfers, staging: StagingPool, copy_stream: cupy.cuda.Stream, size: int) -> None:
        self._transfers = transfers
        self._staging = staging
        self._copy_stream = copy_stream
        self._ring = np.zeros(1 + _RING_SLOTS, np.int64)
        self._semaphores = [host.Semaphore() for _ in range(size)]
        self._handles = np.array([semaphore.handle for semaphore in self._semaphores], np.int64)
        self._threads: list[Future[None]] = []
        self._loans = ExitStack()
        self._in_flight: deque[CopyRequest] = deque()
        self._ended = False

    @property
    def size(self) -> int:
        return len(self._semaphores)

    def start(self, workers: Workers) -> None:
        """Have threads of ``workers`` serve requests until ``end``. Raises CopyThreadError or PageLockError."""
        for semaphore in self._semaphores:
            buffer = self._loans.enter_context(self._staging.lent())
            try:
                self._threads.append(workers.submit(self._serve, buffer.send_descriptor, semaphore.handle))
            except ThreadError as error:
                raise CopyThreadError(error.phrase) from None

    def _serve(self, staging: np.ndarray, semaphore: int) -> None:
        """Serve requests until ``end``. This is a method so that each thread keeps the semaphores alive."""
        transfers = self._transfers
        transfers.serve(transfers.functions, staging, self._ring, semaphore, self._copy_stream.ptr, _FIRST_POLLS)

    def send(self, request: CopyRequest) -> None:
        """Start to copy the blocks of ``request``; wait only if the ring is full."""
        while self._in_flight:
            if self._is_done(self._in_flight[0]):
                self._in_flight.popleft()
            elif len(self._in_flight) >= _RING_SLOTS:
                self._sleep()
            else:
                break
        self._in_flight.append(request)  # before it is posted: threads use its memory
        self._post(request.address)

    def _post(self, address: int) -> None:
        transfers = self._transfers
        transfers.post(transfers.functions, self._ring, self._handles, address)

    def _is_done(self, request: CopyRequest) -> bool:
        return request.threads_done == len(self._threads)

    def wait(self, request: CopyRequest) -> None:
        """Wait until all copies of ``request`` are on the stream, and help to copy. Raises CUDADriverError."""
        if not request.enqueued:
            with self._staging.lent() as buffer:
                request.send(self._transfers, buffer, self._copy_stream.ptr, _WAIT_POLLS)
        while not request.enqueued:
            request.check()
            self._sleep()

    def _sleep(self) -> None:
        """Yield the processor briefly. Raise the error of a copy thread that has failed."""
        assert not self._ended, "the copy threads have ended"
        for thread in self._threads:
            if thread.done():
                thread.result()
        time.sleep(_SLEEP_S)

    def end(self) -> None:
        """Start no further slice, and tell the threads to end after the slices that they are copying."""
        for request in self._in_flight:
            request.stop()
        if not self._ended:
            self._post(0)
            self._ended = True

    def close(self) -> None:
        """End the threads and wait for them."""
        self.end()
        try:
            wait(self._threads)
        finally:  # also after an interruption, which ends no thread
            wait(self._threads)
        self._loans.close()


@contextmanager
def started(threads: CopyThreads) -> Iterator[CopyThreads]:
    """Run ``threads`` inside the context; on exit they are told to end before anything waits for them.

    This holds wherever an interruption comes, and also if the context is dropped without being left.
    """
    with reusable_workers(threads.size, "copy") as workers:
        try:
            threads.start(workers)
            yield threads
        finally:
            threads.end()
