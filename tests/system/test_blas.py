"""BLAS runs on one thread during a call, and has the user's limit afterwards."""

from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from threadpoolctl import threadpool_info, threadpool_limits

import cqsa_arrays as cqsa
from cqsa_arrays.system import blas
from cqsa_arrays.system.blas import single_threaded_blas, single_threaded_blas_here


def threads():
    return min(one["num_threads"] for one in threadpool_info() if one["user_api"] == "blas")


def threads_during_a_call():
    return set(cqsa.map_rows(lambda rows: np.full(len(rows), threads()), np.ones((9, 2))))


def begun():
    (run := single_threaded_blas()).__enter__()
    return run


def end(run):
    run.__exit__(None, None, None)


@pytest.fixture(autouse=True)
def limit_of_the_user():
    with threadpool_limits(2):
        yield


def test_a_call_in_another_thread_lowers_the_limit_and_leaves_it_to_the_user():
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(threads_during_a_call).result() == {1}
        assert threads() == 2
        with threadpool_limits(3):
            assert threads() == 3


def test_the_last_of_overlapping_runs_restores_the_limit_in_any_thread():
    first = begun()
    with ThreadPoolExecutor(1) as pool:
        second = pool.submit(begun).result()
        end(first)
        assert threads() == 1
        pool.submit(end, second).result()
        assert threads() == 2


@pytest.mark.parametrize("order", [1, -1])
def test_a_limit_that_the_user_sets_during_a_run_stays(order):
    runs = [begun()]
    threadpool_limits(3)
    runs.append(begun())
    assert threads() == 1
    for run in runs[::order]:
        end(run)
    assert threads() == 3


def test_a_limit_that_the_user_takes_back_during_a_run_does_not_stay():
    with single_threaded_blas(), threadpool_limits(3):
        assert threads_during_a_call() == {1}
        assert threads() == 3
    assert threads() == 2


def test_a_limit_of_one_thread_is_restored_in_that_thread(monkeypatch):
    class Mkl:
        internal_api, num_threads = "mkl", 5

        def set_num_threads(self, threads):
            self.num_threads = threads

    mkl = Mkl()
    monkeypatch.setattr(blas, "_libraries", lambda: [mkl])
    with single_threaded_blas():
        with single_threaded_blas_here():
            assert mkl.num_threads == 1
        assert mkl.num_threads == 5
