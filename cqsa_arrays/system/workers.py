"""Threads for work that releases the GIL."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, TypeVar

from .gpu_scope import stay_on_next_gpu
from .platforms import host
from .trace import span

T = TypeVar("T")
# Stack size of a thread in glibc, unless ``ulimit -s`` changes it.
DEFAULT_STACK_BYTES = 8 << 20


def stack_bytes() -> int:
    """Bytes that the stack of a new thread reserves."""
    size_bytes = threading.stack_size()  # this also resets it to the default
    threading.stack_size(size_bytes)
    return size_bytes or DEFAULT_STACK_BYTES


@dataclass(slots=True)
class Batch:
    """Items that several threads process. ``left`` counts the unfinished ones; ``then`` is called after the last."""

    waiting: deque[Any]
    then: Callable[[], None]
    left: int
    name: str = "work"
    futures: list[Future[None]] = field(default_factory=list)
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def work_through(self, work: Callable[[Any], None]) -> None:
        """Process items until none is waiting. Each of the threads calls this."""
        while self.waiting:
            try:
                item = self.waiting.popleft()
            except IndexError:  # another thread took the last one
                return
            try:
                with span(self.name):
                    work(item)
                with self._lock:
                    self.left -= 1
                    is_last = self.left == 0
                if is_last:
                    self.then()
            except BaseException:
                self.waiting.clear()
                raise

    @property
    def over(self) -> bool:
        """Whether all threads have finished with this batch."""
        return all(future.done() for future in self.futures)

    def drop(self) -> None:
        """Start no further items, and return when the running ones have ended, with or without an error."""
        self.waiting.clear()
        try:
            wait(self.futures)
        finally:  # an interrupt does not end the threads
            wait(self.futures)

    def wait(self) -> None:
        """Return when all items are done.

        After an error or an interrupt, no further item is started. The error is raised once all threads have stopped.
        """
        try:
            # Wait with a timeout: a signal that arrives just before a thread blocks does not wake it.
            while wait(self.futures, timeout=1.0).not_done:
                pass
        finally:
            self.waiting.clear()
            wait(self.futures)
        for future in self.futures:
            future.result()


class Pool:
    """At most ``threads`` threads, which also accept work while the interpreter shuts down.

    Once the main thread has ended, an executor accepts no more work, although other threads go on and exit handlers are
    called. Each call then gets a thread of its own or, if Python cannot start one, runs in the caller.
    """

    def __init__(self, threads: int, name: str) -> None:
        self._executor = ThreadPoolExecutor(threads, thread_name_prefix=f"cqsa-{name}", initializer=stay_on_next_gpu)
        self._name = f"cqsa-{name}"
        self._closed = False

    def submit(self, work: Callable[..., T], *arguments: Any, by_caller: bool = True) -> Future[T]:
        """Run ``work(*arguments)`` in one of the threads.

        If no thread can be started, the caller runs it, unless ``by_caller`` is false. Raises RuntimeError if it cannot
        run, or after ``close``.
        """
        try:
            return self._executor.submit(work, *arguments)
        except RuntimeError as error:
            # Only its message tells a pool that has been shut down from other causes of RuntimeError.
            if self._closed or not str(error).startswith("cannot schedule new futures"):
                raise
        return _run_in_new_thread(self._name, by_caller, work, *arguments)

    def close(self, *, cancel: bool = False) -> None:
        """Stop the threads. With ``cancel``, work that has not started is dropped."""
        self._closed = True
        self._executor.shutdown(cancel_futures=cancel)


def _run_in_new_thread(name: str, by_caller: bool, work: Callable[..., T], *arguments: Any) -> Future[T]:
    """Like ``Pool.submit``, without an executor."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(work(*arguments))
        except BaseException as error:  # noqa: BLE001 - raised by ``future.result()``
            future.set_exception(error)

    try:
        threading.Thread(target=run, name=name).start()
    except RuntimeError:
        if not by_caller:
            raise
        run()
    return future


class Workers:
    """``threads`` threads that process items in order. Several instances may work at the same time."""

    def __init__(self, threads: int, name: str) -> None:
        self.threads = threads
        self._name = name
        self._pool = Pool(threads, name)

    def run(self, items: Iterable[T], work: Callable[[T], None]) -> None:
        """Call ``work(item)`` for every item. Returns when all are done, or raises, as ``Batch.wait`` does."""
        self.start(items, work).wait()

    def start(self, items: Iterable[T], work: Callable[[T], None], then: Callable[[], None] = lambda: None) -> Batch:
        """Start ``work(item)`` for every item, after those of earlier calls. The last thread then calls ``then()``."""
        waiting = deque(items)
        batch = Batch(waiting, then, len(waiting), self._name)
        try:
            for _ in range(min(self.threads, len(waiting))):
                batch.futures.append(self._pool.submit(batch.work_through, work))
        except BaseException:  # also an interrupt: no work goes on in the background
            batch.drop()
            raise
        return batch

    def submit(self, work: Callable[..., None], *arguments: Any) -> Future[None]:
        """Run ``work(*arguments)`` in one of the threads, never in the caller."""
        return self._pool.submit(work, *arguments, by_caller=False)

    def close(self) -> None:
        """Stop the threads."""
        self._pool.close()


# Idle workers for reuse, by number of threads and name. To start and end a thread takes half a millisecond, as long as
# reading 4 MB.
_KEPT: dict[tuple[int, str], Workers] = {}
host.at_fork(after_in_child=_KEPT.clear)


@contextmanager
def reusable_workers(threads: int, name: str) -> Iterator[Workers]:
    """Workers that are kept for reuse afterwards, unless there is an error.

    After an error, or an interrupt anywhere, the threads end first, once they have finished the work still running.
    """
    workers = _KEPT.pop((threads, name), None) or Workers(threads, name)
    try:
        yield workers
    except BaseException:
        workers.close()
        raise
    if _KEPT.setdefault((threads, name), workers) is not workers:  # several runs at the same time
        workers.close()
