"""Measures the serial time of a job with processor clocks, so that a machine with few cores can judge one with many."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from typing import NamedTuple
from unittest import mock

from cqsa_arrays.kernels.cpu import thread_pool
from cqsa_arrays.kernels.cpu.codegen.work_queue import Launch


class Times(NamedTuple):
    """Processor seconds of the calling thread outside shared launches, of background threads, and of all threads."""

    serial_s: float
    background_s: float
    total_s: float


def kernel_threads_s() -> float:
    """Return the processor seconds of the threads that help in launches. They outlive a job."""
    threads = [thread for thread in threading.enumerate() if thread.name.startswith("cqsa-kernel")]
    return sum(time.clock_gettime(time.pthread_getcpuclockid(thread.ident)) for thread in threads)


def is_shared(launch: bytes) -> bool:
    """Whether a launch of compiled code wakes other threads."""
    return Launch.layout.unpack(launch)[Launch.woken.offset // 8] > 1


def times_of(job: Callable[[], object], threads: int) -> Times:
    """Run ``job``, which has a plan for this many ``threads``, in this thread."""
    caller = threading.current_thread()
    run_command = thread_pool.load_queue()
    shared_s = 0.0
    began_s = None  # of the launch that is running. Between its time slices, the other threads go on.

    def timed_command(queue: int, launch: bytes) -> int:
        nonlocal shared_s, began_s
        if threading.current_thread() is not caller or not is_shared(launch):
            return run_command(queue, launch)
        if began_s is None:
            began_s = time.thread_time()
        is_unfinished = run_command(queue, launch)
        if not is_unfinished:
            shared_s += time.thread_time() - began_s
            began_s = None
        return is_unfinished

    kernel_before_s = kernel_threads_s()
    process_before_s = time.process_time()
    caller_before_s = time.thread_time()
    # A launch reports its progress after each time slice. On fewer cores it is slower, but should report as often.
    slice_ns = thread_pool.SLICE_NS * max(1, threads // len(os.sched_getaffinity(0)))
    with mock.patch.multiple(thread_pool, load_queue=lambda: timed_command, SLICE_NS=slice_ns):
        job()
    caller_s = time.thread_time() - caller_before_s
    total_s = time.process_time() - process_before_s
    kernel_s = kernel_threads_s() - kernel_before_s
    return Times(caller_s - shared_s, total_s - caller_s - kernel_s, total_s)
