"""Threads for work that releases the GIL."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from contextvars import Context
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from .errors import is_refused_thread, thread_error
from .gpu_scope import stay_on_next_gpu
from .library_internals import holds_h5py_lock
from .lost_threads import note_lost_threads
from .platforms import host
from .trace import span

# Stack size of a thread in glibc, unless ``ulimit -s`` changes it.
DEFAULT_STACK_BYTES = 8 << 20


def stack_bytes() -> int:
    """Bytes that the stack of a new thread reserves."""
    size_bytes = threading.stack_size()  # this also resets it to the default
    threading.stack_size(size_bytes)
    return size_bytes or DEFAULT_STACK_BYTES


class BatchDropped(BaseException):
    """Ends the work on a batch that nobody needs any more. Like an interrupt, it passes handlers of errors."""


@dataclass(slots=True)
class _DropFlag:
    """Shared by batches that are dropped together."""

    is_set: bool = False


class _Thread(threading.local):
    drop_flags: tuple[_DropFlag, ...] = ()  # those of the batch on which it works


_thread = _Thread()


def raise_if_dropped() -> None:
    """Raise BatchDropped if this thread works for a batch that has been dropped. A long item calls this often."""
    for flag in _thread.drop_flags:
        if flag.is_set:
            raise BatchDropped


@dataclass(slots=True)
class Batch:
    """Items that several threads process. ``left`` counts the unfinished ones; ``then`` is called after the last.

    ``drop_flag`` is that of its ``Workers``. If an item of another batch has started it, it also stops for the
    ``outer_flags`` of that batch.
    """

    waiting: deque[Any]
    then: Callable[[], None]
    left: int
    name: str
    drop_flag: _DropFlag
    outer_flags: tuple[_DropFlag, ...]
    futures: list[Future[None]] = field(default_factory=list)
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def work_through(self, work: Callable[[Any], None]) -> None:
        """Process items until none is waiting, or the batch is dropped. Each of the threads calls this."""
        previous_flags = _thread.drop_flags  # the caller may do this within an item of another batch
        try:
            _thread.drop_flags = (self.drop_flag, *self.outer_flags)
            self._process_items(work)
        except BatchDropped:  # no error, so that it cannot hide one
            pass
        finally:
            self.waiting.clear()
            _thread.drop_flags = previous_flags

    def _process_items(self, work: Callable[[Any], None]) -> None:
        while self.waiting:
            try:
                item = self.waiting.popleft()
            except IndexError:  # another thread took the last one
                return
            raise_if_dropped()
            with span(self.name):
                work(item)
            with self._lock:
                self.left -= 1
                is_last = self.left == 0
            if is_last:
                self.then()

    @property
    def over(self) -> bool:
        """Whether all threads have finished with this batch."""
        return all(future.done() for future in self.futures)

    def drop(self) -> None:
        """Stop this batch, and return when its running items have ended, with or without an error.

        The other batches that its ``Workers`` have started stop too: they may hold a lock or a thread that it awaits.
        """
        self.drop_flag.is_set = True
        self.waiting.clear()
        try:
            wait(self.futures)
        finally:  # an interrupt does not end the threads
            wait(self.futures)

    def wait(self) -> None:
        """Return when all items are done. Raises BatchDropped if it was dropped before that.

        After an error, no further item is started, and an interrupt drops the batch. Either is raised once all threads
        have stopped.
        """
        try:
            # Wait with a timeout: a signal that arrives just before a thread blocks does not wake it.
            while wait(self.futures, timeout=1.0).not_done:
                pass
        except BaseException:
            self.drop()
            raise
        for future in self.futures:
            future.result()
        if self.left:
            raise BatchDropped


class Pool:
    """At most ``threads`` threads. If the system refuses one, the others do the work, or else the caller does.

    The caller also does it while it holds h5py's lock, for which a thread that reads a file would wait forever.

    Once the main thread has ended, an executor accepts no more work, although other threads go on and exit handlers are
    called. Each call then gets a thread of its own, if Python can still start one.
    """

    def __init__(self, threads: int, name: str) -> None:
        self.was_refused = False  # whether the system has refused a thread
        self._executor = ThreadPoolExecutor(threads, thread_name_prefix=f"cqsa-{name}", initializer=stay_on_next_gpu)
        self._threads = threads
        self._name = f"cqsa-{name}"
        self._has_thread = False
        self._closed = False

    def submit[T](self, work: Callable[..., T], *arguments: Any, by_caller: bool = True) -> Future[T]:
        """Run ``work(*arguments)`` once, in one of the threads or in the caller.

        If ``by_caller`` is false, a refused thread raises ThreadError instead, and the work does not run. Raises
        RuntimeError after ``close``.
        """
        if self._closed:
            raise RuntimeError(f"{self._name} takes no work after shutdown")
        call = partial(work, *arguments)
        # Each further refusal would leave an entry in the executor's queue, which no thread empties.
        has_given_up = self.was_refused and not self._has_thread
        if by_caller and (has_given_up or holds_h5py_lock()):
            if self._threads > 1 and not has_given_up:  # a single thread only overlaps its work with the caller's
                note_lost_threads()
            return _run_in_caller(call)

        future: Future[T] = Future()  # an executor that fails to start a thread does not return its own
        if self._start(partial(_run, call, future)):
            return future
        self.was_refused = True
        if by_caller and self._has_thread:  # an executor queues the work before it starts a thread
            return future
        if not future.cancel():  # a thread has begun it meanwhile
            return future
        if not by_caller:
            raise thread_error()
        return _run_in_caller(call)

    def _start(self, run: Callable[[], None]) -> bool:
        """Give ``run`` to a thread. Return False if that took a new thread, which the system has refused."""
        try:
            self._executor.submit(run)
        except RuntimeError as error:
            if is_refused_thread(error):
                return False
            if str(error).startswith("cannot schedule new futures"):  # only its message tells that Python is ending
                return self._start_at_exit(run)
            raise
        self._has_thread = True
        return True

    def _start_at_exit(self, run: Callable[[], None]) -> bool:
        self._has_thread = False  # those of the executor take no more work
        try:
            threading.Thread(target=run, name=self._name).start()
        except RuntimeError:
            return False
        return True

    def close(self, *, cancel: bool = False) -> None:
        """Stop the threads. With ``cancel``, work that has not started is dropped, and must not be waited for."""
        self._closed = True
        self._executor.shutdown(cancel_futures=cancel)


def _run[T](call: Callable[[], T], future: Future[T]) -> None:
    """Give ``future`` the result or the error of ``call``, unless it has been cancelled."""
    if not future.set_running_or_notify_cancel():
        return
    try:
        future.set_result(call())
    except BaseException as error:  # noqa: BLE001 - raised by ``future.result()``
        future.set_exception(error)
        del future  # the error refers to this frame, and a cycle would keep its arrays until it is collected


def _run_in_caller[T](call: Callable[[], T]) -> Future[T]:
    """Return a future with the result or the error of ``call``. An interrupt is raised at once."""
    future: Future[T] = Future()
    try:
        future.set_result(Context().run(call))  # a new context drops the caller's np.errstate, as a thread would
    except Exception as error:  # noqa: BLE001 - raised by ``future.result()``
        future.set_exception(error)
    return future


class Workers:
    """``threads`` threads that process items in order. Several instances may work at the same time."""

    def __init__(self, threads: int, name: str) -> None:
        self.threads = threads
        self._name = name
        self.pool = Pool(threads, name)
        self._drop_flag = _DropFlag()

    def run[T](self, items: Iterable[T], work: Callable[[T], None]) -> None:
        """Call ``work(item)`` for every item. Returns when all are done, or raises, as ``Batch.wait`` does."""
        self.start(items, work).wait()

    def start[T](self, items: Iterable[T], work: Callable[[T], None], then: Callable[[], None] = lambda: None) -> Batch:
        """Start ``work(item)`` for every item, after those of earlier calls. The last thread then calls ``then()``."""
        waiting = deque(items)
        if self._drop_flag.is_set:  # it stays set for the earlier batches
            self._drop_flag = _DropFlag()
        batch = Batch(waiting, then, len(waiting), self._name, self._drop_flag, _thread.drop_flags)
        try:
            for _ in range(min(self.threads, len(waiting))):
                batch.futures.append(self.pool.submit(batch.work_through, work))
        except BaseException:  # also an interrupt: no work goes on in the background
            batch.drop()
            raise
        return batch

    def submit(self, work: Callable[..., None], *arguments: Any, by_caller: bool = False) -> Future[None]:
        """Do what ``Pool.submit`` does, by default never in the caller."""
        return self.pool.submit(work, *arguments, by_caller=by_caller)

    def close(self) -> None:
        """Stop the threads."""
        self.pool.close()


# Idle workers for reuse, by number of threads and name. To start and end a thread takes half a millisecond, as long as
# reading 4 MB.
_KEPT: dict[tuple[int, str], Workers] = {}
host.at_fork(after_in_child=_KEPT.clear)


@contextmanager
def reusable_workers(threads: int, name: str) -> Iterator[Workers]:
    """Workers that are kept for reuse afterwards, unless there is an error or the system is short of threads.

    After an error, or an interrupt anywhere, the threads end first, once they have finished the work still running.
    """
    workers = _KEPT.pop((threads, name), None) or Workers(threads, name)
    try:
        yield workers
    except BaseException:
        workers.close()
        raise
    if workers.pool.was_refused or _KEPT.setdefault((threads, name), workers) is not workers:
        workers.close()
