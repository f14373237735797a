"""BLAS runs on one thread during a call, and has the user's limit afterwards."""

import ast
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import cache
from pathlib import Path

import numpy as np
import pytest
from support.cases import operation_calls
from threadpoolctl import threadpool_info, threadpool_limits

import cqsa_arrays as cqsa
from cqsa_arrays.cover.difference import difference_set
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


@pytest.fixture
def limit_for_the_process():
    if all(map(blas._has_limit_per_thread, blas._libraries())):
        pytest.skip("this BLAS has a limit for each thread, so runs share none")


def test_a_call_in_another_thread_lowers_the_limit_and_leaves_it_to_the_user():
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(threads_during_a_call).result() == {1}
        assert threads() == 2
        with threadpool_limits(3):
            assert threads() == 3


@pytest.mark.usefixtures("limit_for_the_process")
def test_the_last_of_overlapping_runs_restores_the_limit_in_any_thread():
    first = begun()
    with ThreadPoolExecutor(1) as pool:
        second = pool.submit(begun).result()
        end(first)
        assert threads() == 1
        pool.submit(end, second).result()
        assert threads() == 2


@pytest.mark.usefixtures("limit_for_the_process")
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


@cache
def lines_with_products(path):
    """Return the lines of a source file that multiply matrices."""
    nodes = ast.walk(ast.parse(Path(path).read_text(encoding="utf-8")))
    return {
        node.lineno
        for node in nodes
        if isinstance(getattr(node, "op", None), ast.MatMult) or getattr(node, "attr", "") in ("dot", "matmul")
    }


@contextmanager
def limits_at_products():
    """Yield a set. It gets each function of the package that multiplies matrices, with the limit at its call."""
    package = str(Path(cqsa.__file__).parent)
    libraries = blas._libraries()
    limits = set()

    @cache
    def multiplies(code):
        if not code.co_filename.startswith(package) or code.co_name == "<module>":
            return False
        if code.co_filename.endswith("edges.py"):  # products of integers do not go to BLAS
            return False
        return any(line in lines_with_products(code.co_filename) for _, _, line in code.co_lines())

    def watch(frame, event, _argument):
        if event == "call" and multiplies(frame.f_code):
            limits.add((frame.f_code.co_qualname, max(library.num_threads for library in libraries)))

    threading.setprofile(watch)
    sys.setprofile(watch)
    try:
        yield limits
    finally:
        sys.setprofile(None)
        threading.setprofile(None)


def test_operations_and_their_checks_multiply_with_one_thread(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    operation_calls.make_files(tokens=40, rows=20)
    names = ["formula", "backward", "top_k", "decay", "feed_forward"]
    for name in names:
        operation_calls.call(name, out=f"{name}.h5")
    cqsa.verify("formula.h5")  # a compiler is slow while it is watched
    with limits_at_products() as limits:
        for name in names:
            operation_calls.call(name)
            assert cqsa.verify(f"{name}.h5", rows=4).passed
        assert cqsa.verify("formula.h5", rows=4, tolerance=0).verdict == "failed"  # with the error bounds
    assert {"base_of", "Steps.sizes"} < {function for function, _ in limits}
    assert {function for function, threads in limits if threads > 1} == set()


def test_covers_are_constructed_with_one_thread():
    with limits_at_products() as limits:
        difference_set(57)
    assert {threads for _, threads in limits} == {1}
