"""Writes the calls that compiled code makes to the operating system. ``calls`` is the object for this system."""

from __future__ import annotations

import time

from ..ir_builder import I32, I64, Builder, Value
from . import host

# Bits of the set of processors that a thread may use.
_MASK_BITS = 1024


class PosixCalls:
    """Only functions that the C libraries of macOS and Linux both have. The two classes below override some."""

    def post(self, e: Builder, semaphore: Value) -> None:
        """Wake one waiter of a ``host.Semaphore``, given by its handle."""
        e.call("sem_post", semaphore)

    def wait(self, e: Builder, semaphore: Value) -> None:
        """Sleep until the semaphore is posted, or a signal arrives."""
        e.call("sem_wait", semaphore)

    def sleep_briefly(self, e: Builder) -> None:
        e.call("usleep", e.value(50, I32))

    def yield_processor(self, e: Builder) -> None:
        e.call("sched_yield")

    def now_ns(self, e: Builder) -> Value:
        """The clock of ``host.now_ns``."""
        timespec = e.stack(I64, 2)
        e.call("clock_gettime", e.value(time.CLOCK_MONOTONIC, I32), timespec)
        return timespec.load(I64) * 10**9 + (timespec + 8).load(I64)

    def read_at(self, e: Builder, file: Value, buffer: Value, size_bytes: Value, position: Value) -> Value:
        """Read from a ``host.native_file``. Return the number of bytes, which is less after any failure."""
        return e.call("pread", file.astype(I32), buffer, size_bytes, position, returns=I64)

    def processor(self, e: Builder) -> Value:
        """The number of this thread's processor; -1 if the system does not say."""
        return e.value(-1)

    def leave_processor(self, e: Builder, processor: Value) -> None:
        """Move this thread off ``processor`` if it runs there, on systems that would not move it soon."""


class LinuxCalls(PosixCalls):
    """Linux treats descheduled virtual CPUs as busy, and may leave two threads on one processor for 100 ms."""

    def processor(self, e: Builder) -> Value:
        return e.call("sched_getcpu", returns=I32).astype(I64)

    def leave_processor(self, e: Builder, processor: Value) -> None:
        """Remove ``processor`` from this thread's affinity mask, which moves the thread, and restore the mask."""
        allowed = e.stack(I64, _MASK_BITS // 64)
        arguments = e.value(0, I32), _MASK_BITS // 8, allowed
        with (
            e.when((self.processor(e) == processor) & (processor // _MASK_BITS == 0)),
            e.when(e.call("sched_getaffinity", *arguments, returns=I32) == 0),
        ):
            word = allowed + processor // 64 * 8
            before = word.load(I64)
            word.store(before & ~(1 << processor % 64))
            with e.when(e.call("sched_setaffinity", *arguments, returns=I32) == 0):  # it fails if there is no other
                word.store(before)
                e.call("sched_setaffinity", *arguments)


class WindowsCalls(PosixCalls):
    """The same calls, with functions of kernel32.dll."""

    def post(self, e: Builder, semaphore: Value) -> None:
        e.call("ReleaseSemaphore", semaphore, e.value(1, I32), 0)

    def wait(self, e: Builder, semaphore: Value) -> None:
        for_ever = e.value(-1, I32)
        e.call("WaitForSingleObject", semaphore, for_ever)

    def sleep_briefly(self, e: Builder) -> None:
        """The shortest sleep lasts until the next tick, up to 16 ms. Instead, any thread that is ready may run."""
        e.call("Sleep", e.value(0, I32))

    def yield_processor(self, e: Builder) -> None:
        e.call("SwitchToThread")

    def now_ns(self, e: Builder) -> Value:
        counter = e.stack(I64)
        frequency = e.stack(I64)
        e.call("QueryPerformanceCounter", counter)
        e.call("QueryPerformanceFrequency", frequency)
        ticks = counter.load(I64)
        per_second = frequency.load(I64)
        return ticks // per_second * 10**9 + ticks % per_second * 10**9 // per_second

    def read_at(self, e: Builder, file: Value, buffer: Value, size_bytes: Value, position: Value) -> Value:
        overlapped = e.stack(I64, 4)
        zero = e.value(0)
        for index, word in enumerate((zero, zero, position, zero)):  # see win32.Overlapped
            (overlapped + 8 * index).store(word)
        count = e.stack(I32)
        is_read = e.call("ReadFile", file, buffer, size_bytes.astype(I32), count, overlapped, returns=I32) != 0
        return e.where(is_read, count.load(I32).astype(I64), e.value(-1))


calls = {"linux": LinuxCalls, "posix": PosixCalls, "windows": WindowsCalls}[host.NAME]()
