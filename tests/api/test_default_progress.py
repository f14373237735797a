"""Unless ``progress`` is given, a call shows a bar after a delay, and only on a terminal or in a notebook."""

import io
import pickle
import re
import sys
import threading
import time
from types import SimpleNamespace

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.calls import run, whole_call
from cqsa_arrays.calls.cached.call_cache import _CALLS
from cqsa_arrays.distributed import supervision
from cqsa_arrays.engine import progress

X = np.random.default_rng(0).standard_normal((300, 16), "f4")


class Terminal(io.StringIO):
    def isatty(self):
        return True


@pytest.fixture(autouse=True)
def every_call_may_be_long(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(whole_call, "MIN_LONG_FLOPS", 0)
    monkeypatch.setattr(whole_call, "LONG_CALL_S", 0)
    _CALLS.clear()
    yield
    _CALLS.clear()


def shown(monkeypatch, call, stream=Terminal, delay_s=0.0):
    with monkeypatch.context() as patch:
        patch.setattr(progress, "DELAY_S", delay_s)
        patch.setattr(sys, "stderr", stream())
        call()
        return sys.stderr.getvalue()


def stopped_job():
    np.save("x.npy", X)
    options = cqsa.Options(durable=True, restart=True, overwrite=True, chunks=3, max_time=1e-9, progress=False)
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention("x.npy", "x.npy", "x.npy", out="job.h5", options=options)
    return "job.h5"


def finished_job():
    np.save("x.npy", X)
    cqsa.attention("x.npy", "x.npy", "x.npy", out="done.h5", options=cqsa.Options(overwrite=True, progress=False))
    return "done.h5"


def job_options(**given):
    return cqsa.Options(durable=True, overwrite=True, **given)


CALLS = {
    "in memory": lambda **given: cqsa.attention(X, X, X, options=cqsa.Options(**given)),
    "file": lambda **given: cqsa.attention(X, X, X, out="a.h5", options=cqsa.Options(overwrite=True, **given)),
    "durable": lambda **given: cqsa.attention(X, X, X, out="b.h5", options=job_options(**given)),
    "passes": lambda **given: cqsa.column_sums(X, X, out="c.h5", options=cqsa.Options(overwrite=True, **given)),
    "durable passes": lambda **given: cqsa.column_sums(X, X, out="d.h5", options=job_options(**given)),
    "matrix": lambda **given: cqsa.kernel_matrix(X, score=cqsa.gaussian(4), options=cqsa.Options(**given)) @ X,
    "map_rows": lambda **given: cqsa.map_rows(np.exp, X, block_rows=10, options=cqsa.Options(**given)),
    "resume": lambda **given: cqsa.resume(stopped_job(), **given),
    "run_lane": lambda **given: cqsa.run_lane(stopped_job(), **given),
    "verify": lambda **given: cqsa.verify(finished_job(), **given),
}


@pytest.mark.parametrize("name", CALLS)
def test_only_a_long_call_on_a_terminal_shows_a_bar(monkeypatch, name):
    call = CALLS[name]
    monkeypatch.setattr(progress, "LINE_S", 0)
    assert shown(monkeypatch, call, io.StringIO) == ""  # this call is cached, which must not hide later bars
    assert "100%" in shown(monkeypatch, call)
    assert shown(monkeypatch, call, delay_s=1e6) == ""
    assert shown(monkeypatch, lambda: call(progress=False)) == ""


def test_a_notebook_shows_the_bar(monkeypatch):
    monkeypatch.setattr(progress, "in_notebook", lambda: True)
    assert "100%" in shown(monkeypatch, CALLS["in memory"], io.StringIO)


def test_an_unusual_standard_error_is_no_terminal(monkeypatch):
    closed = io.StringIO()
    closed.close()
    for stream in (None, object(), closed):
        monkeypatch.setattr(sys, "stderr", stream)
        assert not progress.is_watched()


@pytest.fixture
def clock(monkeypatch):
    """The clock of the bars, which is ``clock.ahead_s`` ahead of its time at the start of the test."""
    start = time.monotonic()
    clock = SimpleNamespace(ahead_s=0.0, monotonic=lambda: start + clock.ahead_s)
    clock.time = clock.monotonic
    monkeypatch.setattr("tqdm.std.time", clock.time)
    monkeypatch.setattr(progress, "time", clock)
    monkeypatch.setattr(supervision, "time", clock)
    return clock


def test_the_bar_opens_after_five_seconds_with_the_work_done_so_far(monkeypatch, clock):
    monkeypatch.setattr(sys, "stderr", Terminal())
    bars = [progress.progress_of_call(None, clock.monotonic(), 100, 100, 10), progress.ShareBar("verify", None)]
    for clock.ahead_s, expected in (4.9, []), (5.1, ["50", "40"]):
        bars[0].advance(20)
        bars[1].advance(0.2)
        assert re.findall(r"(\d+)%", sys.stderr.getvalue()) == expected
    for bar in bars:
        bar.close()


def test_the_caller_of_a_cluster_gets_the_bar(monkeypatch, clock):
    monkeypatch.setattr(sys, "stderr", Terminal())
    monkeypatch.setattr(supervision, "status", lambda out: SimpleNamespace(pairs=100, flops=100, done_pairs=30))
    supervisor = supervision.Supervisor("out.h5", retries=0)
    supervisor.show_progress(None)
    for clock.ahead_s in 4.9, 5.1:
        supervisor.poll()
        assert ("30%" in sys.stderr.getvalue()) == (clock.ahead_s > 5)
    supervisor.close()


def test_the_delay_counts_for_a_whole_call_and_for_each_product(monkeypatch):
    starts = []
    monkeypatch.setattr(run, "progress_of_call", lambda _, began, *work: starts.append(began) or progress.Silent())
    CALLS["passes"]()
    assert len(starts) == 2
    assert starts[0] == starts[1]
    matrix = cqsa.kernel_matrix(X, score=cqsa.gaussian(4))
    before = time.monotonic()
    matrix @ X
    assert starts[-1] >= before


def test_a_short_call_on_a_terminal_stays_whole_and_a_long_one_keeps_its_bits(monkeypatch):
    executed = []
    execute = run.execute
    monkeypatch.setattr(run, "execute", lambda *arguments: executed.append(1) or execute(*arguments))
    monkeypatch.setattr(sys, "stderr", Terminal())
    long = cqsa.attention(X, X, X)
    assert len(executed) == 1
    _CALLS.clear()
    monkeypatch.setattr(whole_call, "LONG_CALL_S", 0.25)
    np.testing.assert_array_equal(cqsa.attention(X, X, X), long)
    cqsa.map_rows(np.exp, X, block_rows=10)
    assert len(executed) == 1


@pytest.mark.parametrize(("module", "is_shown"), [(run, True), (whole_call, None)], ids=["executor", "whole call"])
@pytest.mark.parametrize("threads", [1, 2])
def test_a_function_of_rows_reports_each_block_once(monkeypatch, threads, module, is_shown):
    steps = []
    counter = SimpleNamespace(advance=steps.append, close=lambda: None)
    monkeypatch.setattr(module, "progress_of_call", lambda *arguments: counter)
    CALLS["map_rows"](progress=is_shown, threads=threads)
    assert sum(steps) == len(X)
    assert max(steps) <= 10


def test_pickled_options_keep_their_progress():
    for value in (None, False, True):
        assert pickle.loads(pickle.dumps(cqsa.Options(progress=value))).progress is value
    assert len({cqsa.Options(), cqsa.Options(progress=False)}) == 1  # some pickles have False as the default
    assert cqsa.Options() != cqsa.Options(progress=True)


def test_a_bar_that_waits_starts_no_thread(monkeypatch):
    monkeypatch.setattr(sys, "stderr", Terminal())
    monkeypatch.setattr(threading.Thread, "start", lambda thread: pytest.fail(thread.name))
    progress._bar_class.cache_clear()
    bar = progress.progress_of_call(None, time.monotonic(), 100, 100)
    bar.advance(1)
    bar.close()
    assert sys.stderr.getvalue() == ""
