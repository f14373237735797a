"""Small calls that threads share: the same bits, whoever comes, and none of them keeps the process from ending."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time

import numpy as np
import pytest
from support.cases.kernel_cases import attend

from cqsa_arrays.kernels.cpu import driver, thread_pool
from cqsa_arrays.kernels.cpu.codegen import work_queue
from cqsa_arrays.kernels.cpu.descriptor import Descriptor
from cqsa_arrays.scoring.attention import Attention
from cqsa_arrays.scoring.masking.intervals import Causal
from cqsa_arrays.scoring.scores.score import DotProduct

ROWS, KEYS, DIM = 150, 170, 16
HANG_S = 120
ATTENTION = Attention(Causal(3), DotProduct(0.3))


def inputs_of(heads: int, shared: int, dtype: str = "float64") -> list[np.ndarray]:
    rng, shapes = np.random.default_rng(heads), ((heads, ROWS), (heads // shared, KEYS), (heads // shared, KEYS))
    return [rng.standard_normal((1, *shape, DIM)).astype(dtype) for shape in shapes]


def result(threads: int, inputs: list[np.ndarray]) -> np.ndarray:
    out = np.full_like(inputs[0], np.nan)
    attend(*inputs, ATTENTION, out, threads=threads)
    return out


def with_progress(threads: int, inputs: list[np.ndarray], out: np.ndarray, done) -> None:
    q, k, v = inputs
    driver.compute(Descriptor(q, 0, [(0, k, v)], ATTENTION), (out, None, None), threads, (ROWS, KEYS), done)


# Threads that divide the heads take whole heads, others take groups of rows; 20 are more than the parts of a queue.
@pytest.mark.parametrize(
    ("heads", "shared", "threads"),
    [(1, 1, 2), (1, 1, 20), (8, 1, 2), (8, 1, 20), (6, 3, 3), (6, 3, 20), (5, 5, 2), (7, 1, 3)],
)
@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_any_number_of_threads(heads, shared, threads, dtype) -> None:
    inputs = inputs_of(heads, shared, dtype)
    alone = result(1, inputs)
    assert np.isfinite(alone).all()
    for _ in range(50):
        assert np.array_equal(result(threads, inputs), alone)


@pytest.fixture
def own_pool(monkeypatch):
    """The only pool, which no earlier call has used."""
    own_pool = thread_pool.ThreadPool()
    monkeypatch.setattr(thread_pool, "_IDLE", thread_pool.deque([own_pool]))
    yield own_pool
    own_pool.end()
    assert not any(thread.is_alive() for thread in own_pool.helpers)


def test_helpers_take_a_part(own_pool) -> None:
    """Each of them writes its own working memory. No call waits for a helper, so calls go on until one is scheduled."""
    threads, inputs, deadline = 2, inputs_of(8, 1), time.monotonic() + HANG_S
    while not own_pool.memory[len(own_pool.memory) // 2 :].any():
        assert time.monotonic() < deadline, "no other thread has computed anything"
        result(threads, inputs)


def test_calls_at_the_same_time(own_pool) -> None:
    inputs = [inputs_of(heads, 1) for heads in (1, 4, 7)]
    expected, wrong = [result(2, each) for each in inputs], []

    def call(number: int) -> None:
        for i in range(number, number + 200):
            if not np.array_equal(result(2, inputs[i % 3]), expected[i % 3]):
                wrong.append(i)

    callers = [threading.Thread(target=call, args=(number,)) for number in range(6)]
    for caller in callers:
        caller.start()
    for caller in callers:
        caller.join()
    assert not wrong
    assert len(thread_pool._IDLE) <= thread_pool.MAX_POOLS
    assert [free for free in thread_pool._IDLE if free.helpers] == [own_pool]


def test_a_call_of_one_thread_leaves_the_helpers_to_others(own_pool, monkeypatch) -> None:
    """Many threads finalize rows behind the kernel, which would otherwise start its helpers in each pool."""
    monkeypatch.setattr(thread_pool, "SLICE_NS", 0)
    inputs, is_idle = inputs_of(4, 1), []
    with_progress(1, inputs, np.empty_like(inputs[0]), lambda *_: is_idle.append(own_pool in thread_pool._IDLE))
    assert set(is_idle) == {True}


def test_without_new_threads_the_caller_computes_alone(monkeypatch) -> None:
    """As in an exit handler, from Python 3.12 on."""

    def refuse(thread) -> None:
        raise RuntimeError("can't create new thread at interpreter shutdown")

    threads, inputs = 4, inputs_of(8, 1)
    expected = result(threads, inputs)
    monkeypatch.setattr(thread_pool, "_IDLE", thread_pool.deque([thread_pool.ThreadPool()]))
    monkeypatch.setattr(threading.Thread, "start", refuse)
    for _ in range(3):
        assert np.array_equal(result(threads, inputs), expected)


@pytest.mark.parametrize("threads", [1, 3])
def test_after_an_interrupt_nothing_is_written(own_pool, threads, monkeypatch) -> None:
    def interrupt(rows, heads) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(thread_pool, "SLICE_NS", 0)
    inputs = inputs_of(24, 1)
    expected, out = result(threads, inputs), np.full_like(inputs[0], np.nan)
    with pytest.raises(KeyboardInterrupt):
        with_progress(threads, inputs, out, interrupt)
    assert threads > 1 or np.isnan(out).any()
    out[:] = 0
    assert np.array_equal(result(threads, inputs), expected)
    assert not out.any()


PROGRAM = """
import atexit, os, sys, threading
import numpy as np, cqsa_arrays as cqsa
q = np.random.default_rng(0).standard_normal((8, 100, 16))
first = cqsa.attention(q, q, q, device="cpu")
same = lambda: np.array_equal(cqsa.attention(q, q, q, device="cpu"), first)
atexit.register(lambda: print("at exit", same(), flush=True))
assert all(same() for _ in range(100))
{}
"""
IN_CHILD = """
child = os.fork()
if child == 0:
    print("in a child", all(same() for _ in range(100)), flush=True)
    os._exit(0)
assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
"""


needs_fork = pytest.mark.skipif(not hasattr(os, "fork"), reason="the system has no fork")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("last", "said"),
    [
        ("", ["at exit True"]),
        pytest.param(
            IN_CHILD, ["in a child True", "at exit True"], marks=pytest.mark.skipif(os.name != "posix", reason="fork")
        ),
        ("threading.Thread(target=lambda: [same() for _ in range(500)], daemon=True).start()", ["at exit True"]),
    ],
    ids=["exit", "fork", "call that goes on"],
)
def test_a_process_ends_and_forks(last, said) -> None:
    program = [sys.executable, "-W", "ignore", "-c", PROGRAM.format(last)]
    done = subprocess.run(program, capture_output=True, text=True, check=False)
    assert done.stdout.splitlines() == said, done.stderr
    assert done.returncode == 0
    assert not done.stderr


def test_threads_sleep_when_no_call_comes(own_pool) -> None:
    result(2, inputs_of(8, 1))
    (helper,) = own_pool.helpers
    deadline = time.monotonic() + HANG_S
    while not own_pool.states[1, work_queue.ThreadState.is_asleep.offset // 8]:
        assert helper.is_alive()
        assert time.monotonic() < deadline, "the thread still looks for calls"
        time.sleep(0.001)
