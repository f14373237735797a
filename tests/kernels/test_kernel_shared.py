"""Small calls that threads share: the same bits, whoever comes, and none of them keeps the process from ending."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time

import numba as nb
import numpy as np
import pytest

from cqsa_arrays.kernels.cpu import board, small, team
from cqsa_arrays.kernels.cpu.small import SmallKernel
from cqsa_arrays.scoring.masking.intervals import Causal
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.scoring.scores.score import DotProduct

ROWS, KEYS, DIM = 150, 170, 16
HANG_S = 120


def kernel_of(heads: int, shared: int, threads: int, dtype: str = "float64") -> SmallKernel:
    bounds = Causal(3).bounds(Range(0, ROWS))
    shape = {"heads": heads, "shared": shared, "threads": threads}
    return SmallKernel(dtype, (DIM, DIM), KEYS, bounds, DotProduct(0.3), **shape)


def inputs_of(heads: int, shared: int, dtype: str = "float64") -> list[np.ndarray]:
    rng, sizes = np.random.default_rng(heads), (heads * ROWS, heads // shared * KEYS, heads // shared * KEYS)
    return [rng.standard_normal(size * DIM).astype(dtype) for size in sizes]


def result(kernel: SmallKernel, inputs: list[np.ndarray]) -> np.ndarray:
    out = np.full_like(inputs[0], np.nan)
    kernel.attend(*inputs, out)
    return out


# Threads that divide the heads take whole heads, others take groups of rows; 20 are more than the parts of a board.
@pytest.mark.parametrize(
    ("heads", "shared", "threads"),
    [(1, 1, 2), (1, 1, 20), (8, 1, 2), (8, 1, 20), (6, 3, 3), (6, 3, 20), (5, 5, 2), (7, 1, 3)],
)
@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_any_number_of_threads(heads, shared, threads, dtype) -> None:
    inputs = inputs_of(heads, shared, dtype)
    alone = result(kernel_of(heads, shared, 1, dtype), inputs)
    assert np.isfinite(alone).all()
    kernel = kernel_of(heads, shared, threads, dtype)
    for _ in range(50):
        assert np.array_equal(result(kernel, inputs), alone)


@pytest.fixture
def desk(monkeypatch):
    """The only desk, which no earlier call has used."""
    desk = team.Desk(helped=True)
    monkeypatch.setattr(team, "_FREE", team.deque([desk]))
    yield desk
    desk.end()
    assert not any(thread.is_alive() for thread in desk._threads)


def test_helpers_take_a_part(desk) -> None:
    """Each of them writes its own working memory. No call waits for a helper, so calls go on until one is scheduled."""
    kernel, inputs = kernel_of(8, 1, 2), inputs_of(8, 1)
    desk.rooms(2 * kernel._room_bytes)
    desk._rooms[:] = 0
    deadline = time.monotonic() + HANG_S
    while not desk._rooms[kernel._room_bytes + small.ALIGNMENT :].any():  # it writes the header even without an item
        assert time.monotonic() < deadline, "no other thread has computed anything"
        result(kernel, inputs)


def test_calls_at_the_same_time(desk) -> None:
    kernels = [kernel_of(heads, 1, 2) for heads in (1, 4, 7)]
    inputs = [inputs_of(heads, 1) for heads in (1, 4, 7)]
    expected, wrong = [result(*each) for each in zip(kernels, inputs, strict=True)], []

    def call(number: int) -> None:
        for i in range(number, number + 200):
            if not np.array_equal(result(kernels[i % 3], inputs[i % 3]), expected[i % 3]):
                wrong.append(i)

    callers = [threading.Thread(target=call, args=(number,)) for number in range(6)]
    for caller in callers:
        caller.start()
    for caller in callers:
        caller.join()
    assert not wrong
    assert len(team._FREE) <= team.MOST_DESKS
    assert [free for free in team._FREE if free.helped] == [desk]


def test_without_new_threads_the_caller_computes_alone(monkeypatch) -> None:
    """As in an exit handler, from Python 3.12 on."""

    def refuse(thread) -> None:
        raise RuntimeError("can't create new thread at interpreter shutdown")

    kernel, inputs = kernel_of(8, 1, 4), inputs_of(8, 1)
    expected = result(kernel, inputs)
    monkeypatch.setattr(team, "_FREE", team.deque([team.Desk(helped=True)]))
    monkeypatch.setattr(threading.Thread, "start", refuse)
    for _ in range(3):
        assert np.array_equal(result(kernel, inputs), expected)


@nb.njit
def _refuse(board, calls, worker):
    raise MemoryError


def test_an_error_in_any_thread_reaches_the_caller() -> None:
    kernel, inputs = kernel_of(8, 1, 2), inputs_of(8, 1)
    expected, address = result(kernel, inputs), int(kernel._call["work_at"][0])
    signature = nb.void(nb.int64[::1], nb.types.Array(nb.from_dtype(board.CALL), 1, "C"), nb.int64)
    _refuse.compile(signature)
    for _ in range(20):
        kernel._call["work_at"] = small.address_of(_refuse, signature)
        with pytest.raises(MemoryError, match="small call"):
            result(kernel, inputs)
        kernel._call["work_at"] = address
        assert np.array_equal(result(kernel, inputs), expected)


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


def test_threads_sleep_when_no_call_comes(desk) -> None:
    result(kernel_of(8, 1, 2), inputs_of(8, 1))
    (helper,) = desk._threads
    deadline = time.monotonic() + HANG_S
    while not desk.board[board.SLEEPERS + 2]:
        assert helper.is_alive()
        assert time.monotonic() < deadline, "the thread still looks for calls"
        time.sleep(0.001)
