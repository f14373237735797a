"""A pool does its work once if the system refuses threads, or if they would wait for h5py's lock."""

import threading
from collections import Counter
from contextlib import closing

import h5py
import numpy as np
import pytest
from support.thread_limits import limit_threads

from cqsa_arrays.system.errors import ThreadError
from cqsa_arrays.system.workers import Pool, Workers, reusable_workers

LONG_S = 120  # only ever waited for by a test that fails


def thread_name() -> str:
    return threading.current_thread().name


@pytest.mark.parametrize("allowed", [0, 1, 2])
def test_work_runs_once_on_the_threads_that_exist(allowed, monkeypatch) -> None:
    refused = limit_threads(monkeypatch, allowed)
    submitted = threading.Event()
    runs = []

    def work(number: int) -> int:
        if allowed:  # no thread is idle, so each submission asks for another
            submitted.wait(LONG_S)
        runs.append((number, thread_name()))
        return -number

    with closing(Pool(4, "short")) as pool:
        futures = [pool.submit(work, number) for number in range(20)]
        submitted.set()
        assert [future.result(LONG_S) for future in futures] == [-number for number in range(20)]
    assert refused
    assert Counter(number for number, _ in runs) == Counter(range(20))
    assert {name.startswith("cqsa-short") for _, name in runs} == {allowed > 0}


def test_a_later_thread_does_not_repeat_the_work_of_the_caller(monkeypatch) -> None:
    runs = []
    with closing(Pool(1, "late")) as pool:
        with monkeypatch.context() as limited:
            limit_threads(limited, 0)
            pool.submit(runs.append, "by the caller")
        pool.submit(runs.append, "by a thread", by_caller=False).result(LONG_S)
    assert runs == ["by the caller", "by a thread"]


def test_a_pool_without_any_thread_asks_only_once(monkeypatch) -> None:
    """Each refusal leaves an entry in the executor's queue."""
    refused = limit_threads(monkeypatch, 0)
    with closing(Workers(4, "once")) as workers:
        for _ in range(5):
            workers.run(range(10), abs)
    assert len(refused) == 1


@pytest.mark.parametrize("allowed", [0, 1])
def test_work_that_needs_its_own_thread_is_refused_and_never_runs(allowed, monkeypatch) -> None:
    limit_threads(monkeypatch, allowed)
    refusal_seen = threading.Event()
    runs = []
    with closing(Workers(2, "needed")) as workers:
        for _ in range(allowed):
            workers.submit(refusal_seen.wait, LONG_S)
        with pytest.raises(ThreadError, match=rf"process: {threading.active_count()}\).*ulimit -u.*Options\(threads="):
            workers.submit(runs.append, 1)
        refusal_seen.set()
    assert runs == []


def test_the_caller_keeps_an_error_for_the_future_but_raises_an_interrupt(monkeypatch) -> None:
    def interrupted() -> None:
        raise KeyboardInterrupt

    limit_threads(monkeypatch, 0)
    with closing(Pool(1, "errors")) as pool:
        assert isinstance(pool.submit(divmod, 1, 0).exception(), ZeroDivisionError)
        with pytest.raises(KeyboardInterrupt):
            pool.submit(interrupted)


@pytest.mark.skipif(np.lib.NumpyVersion(np.__version__) < "2.0.0", reason="NumPy 1 keeps its error state by thread")
def test_work_in_the_caller_does_not_get_its_error_state(monkeypatch) -> None:
    limit_threads(monkeypatch, 0)
    with closing(Pool(1, "state")) as pool, np.errstate(under="raise"):
        assert pool.submit(np.geterr).result()["under"] == "ignore"


def test_a_later_call_gets_threads_again(monkeypatch) -> None:
    names = []
    with monkeypatch.context() as limited:
        limit_threads(limited, 0)
        with reusable_workers(1, "again") as workers:
            workers.run([0], lambda _: names.append(thread_name()))
    with reusable_workers(1, "again") as workers:
        workers.run([0], lambda _: names.append(thread_name()))
    assert names == [thread_name(), "cqsa-again_0"]


def test_a_caller_that_holds_the_lock_of_h5py_does_the_work(tmp_path) -> None:
    def submit_both(_name: str) -> list[str]:
        return [pool.submit(thread_name, by_caller=by_caller).result(LONG_S) for by_caller in (True, False)]

    with h5py.File(tmp_path / "a.h5", "w") as file, closing(Pool(1, "locked")) as pool:
        file["x"] = 1
        assert file.visit(submit_both) == [thread_name(), "cqsa-locked_0"]
        assert submit_both("x") == ["cqsa-locked_0", "cqsa-locked_0"]
