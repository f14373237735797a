"""A process warns once of a long call that has lost its threads to h5py's lock."""

from contextlib import closing
from itertools import count
from types import SimpleNamespace

import dask.array as da
import h5py
import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.system import lost_threads
from cqsa_arrays.system.library_internals import h5py_lock
from cqsa_arrays.system.warn_once import forget_warnings
from cqsa_arrays.system.workers import Pool

X = np.random.default_rng(0).standard_normal((40, 4))


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(lost_threads, "monotonic", lambda: clock.now)
    forget_warnings()
    return clock


@lost_threads.warns_of_lost_threads
def call(clock, duration_s, threads=2, then=lambda pool: None):
    with closing(Pool(threads, "test")) as pool:
        pool.submit(setattr, clock, "now", clock.now + duration_s).result()
        then(pool)


def test_a_long_call_warns_once_in_a_process(clock, caplog):
    with h5py_lock():
        call(clock, 1.1)
        call(clock, 1.1)
    [warning] = caplog.messages
    assert "list(file.items())" in warning


def test_the_warning_does_not_wait_for_the_end_of_the_call(clock, caplog):
    def go_on(pool):
        assert pool.submit(lambda: len(caplog.messages)).result() == 1

    with h5py_lock():
        call(clock, 1.1, then=go_on)


def test_short_calls_and_calls_that_lose_nothing_are_quiet(clock, caplog):
    call(clock, 5)
    with h5py_lock():
        call(clock, 0.9)
        call(clock, 0.9)
        call(clock, 5, threads=1)
    assert caplog.messages == []


CALLS = {
    "layer": lambda: cqsa.map_rows(np.tanh, np.ones((60_000, 64)), options=cqsa.Options(threads=2)),
    "Dask": lambda: cqsa.attention(X, X, da.from_array(X)),
    "verify": lambda: cqsa.verify(X, X, X, da.from_array(X)),
    "compare": lambda: cqsa.compare(X, da.from_array(X)),
    "kernel matrix": lambda: cqsa.kernel_matrix(da.from_array(X), score=cqsa.gaussian(1)),
}


@pytest.mark.parametrize("public_call", CALLS.values(), ids=CALLS)
def test_public_calls_warn_in_a_loop_unless_it_is_over_a_list(public_call, monkeypatch, caplog, tmp_path):
    monkeypatch.setattr(lost_threads, "monotonic", count(step=2).__next__)
    with h5py.File(tmp_path / "x.h5", "w") as file:
        file["x"] = X
        for _ in list(file.items()):
            public_call()
        assert caplog.messages == []
        for _ in file.items():
            public_call()
    [warning] = caplog.messages
    assert "h5py holds its lock" in warning
