"""The main thread waits for other threads only with a timeout: on Windows, Ctrl-C ends no other wait."""

import sys
import threading
from concurrent.futures import Future
from queue import SimpleQueue

import numpy as np
import pytest
from support.simulated_gpu.simulated_cuda import simulated_gpu

import cqsa_arrays as cqsa
from cqsa_arrays.system import waits
from cqsa_arrays.system.ordered import in_order


@pytest.fixture
def untimed_waits(monkeypatch):
    """The functions in which the main thread has waited without a timeout, except for a thread to start."""
    callers = []

    def wait(condition, timeout=None):
        if timeout is None and threading.current_thread() is threading.main_thread():
            caller = sys._getframe(2).f_code.co_qualname
            if caller != "Thread.start":
                callers.append(caller)
        return usual(condition, timeout)

    usual = threading.Condition.wait
    monkeypatch.setattr(threading.Condition, "wait", wait)
    monkeypatch.setattr(waits, "WAKE_S", 0.001)
    return callers


def soon(function, *arguments):
    threading.Timer(0.02, function, arguments).start()


def test_each_wait_outlasts_its_timeouts(untimed_waits):
    future, event, queue = Future(), threading.Event(), SimpleQueue()
    soon(future.set_result, 7)
    assert waits.result_of(future) == 7
    soon(event.set)
    waits.wait_until(event.wait)
    assert event.is_set()
    soon(queue.put, 8)
    assert waits.next_of(queue) == 8
    assert untimed_waits == []


def test_a_timeout_error_of_the_work_is_raised(untimed_waits):
    future = Future()
    soon(future.set_exception, TimeoutError("of the disk"))
    with pytest.raises(TimeoutError, match="of the disk"):
        waits.result_of(future)


def test_the_wait_for_all_ends_at_the_first_error(untimed_waits):
    first, second, never = Future(), Future(), Future()
    first.set_result(1)
    soon(second.set_exception, OSError())
    waits.wait_for_all([first, second, never])
    assert second.done()
    assert untimed_waits == []


def test_a_stream_is_awaited_with_timeouts(untimed_waits):
    taken = []
    in_order(range(6), lambda item: threading.Event().wait(0.01), lambda item, result: taken.append(item), threads=2)
    assert (taken, untimed_waits) == ([0, 1, 2, 3, 4, 5], [])


@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("device", ["cpu", ["cuda:0", "cuda:1"]], ids=str)
def test_lanes_and_commits_are_awaited_with_timeouts(device, durable, untimed_waits, tmp_path):
    x = np.random.default_rng(0).standard_normal((3, 900, 8), "float32")
    with simulated_gpu(0) as simulator:
        simulator.devices = 2
        cqsa.attention(x, x, x, device=device, out=tmp_path / "out.h5", options=cqsa.Options(durable=durable))
    assert untimed_waits == []
