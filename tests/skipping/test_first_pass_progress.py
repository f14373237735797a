"""The first pass shows its progress, ends soon after a signal, and does not begin on a disk that is too small."""

import os
import shutil
import signal
import threading
from functools import partial

import h5py
import numpy as np
import pytest
from support.command_line import run_without_trial

import cqsa_arrays as cqsa
from cqsa_arrays.calls import skipping
from cqsa_arrays.calls.request import Request, describe_arguments
from cqsa_arrays.calls.run import work_on
from cqsa_arrays.durable import Share, Stop
from cqsa_arrays.engine import progress
from cqsa_arrays.skipping.point_pass import PointPass
from cqsa_arrays.skipping.search.head_search import HeadSearch
from cqsa_arrays.skipping.sort.restoring import Order
from cqsa_arrays.system.errors import StopReason

pytestmark = pytest.mark.usefixtures("verdicts")
X = np.random.default_rng(0).random((2500, 2), "f")
SCORE = cqsa.gaussian(0.004)
STORED = ("x.h5:/x",) * 3


@pytest.fixture(autouse=True)
def inputs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with h5py.File("x.h5", "w") as file:
        file["x"] = X


def before(monkeypatch, cls, name, action):
    """Call ``action`` with the object before each call of its method."""
    method = getattr(cls, name)

    def patched(self, *arguments):
        action(self)
        return method(self, *arguments)

    monkeypatch.setattr(cls, name, patched)


def begin_job():
    options = cqsa.Options(durable=True, lanes=3, max_time=1e-9)
    with pytest.raises(cqsa.JobStopped, match="time limit"):
        cqsa.attention(*STORED, score=SCORE, out="out.h5", options=options)


@pytest.mark.parametrize(("short_s", "shows_bar"), [(0, True), (1e9, False)])
def test_a_short_pass_shows_no_bar(monkeypatch, capsys, short_s, shows_bar):
    monkeypatch.setattr(progress, "in_notebook", lambda: True)
    monkeypatch.setattr(skipping, "SHORT_PASS_S", short_s)
    cqsa.attention(X, X, X, score=SCORE, options=cqsa.Options(progress=True))
    assert ("first pass" in capsys.readouterr().err) == shows_bar


@pytest.mark.parametrize(("shown", "percents"), [(True, ["40.0%", "80.0%", "100.0%"]), (None, []), (False, [])])
def test_lines_follow_the_option_and_end_at_100_percent(monkeypatch, capsys, shown, percents):
    monkeypatch.setattr(progress, "LINE_S", 0)
    before(monkeypatch, PointPass, "_decide", lambda first: [first.resources.advance(0.4) for _ in range(4)])
    cqsa.attention(X, X, X, score=SCORE, options=cqsa.Options(progress=shown))
    lines = [line for line in capsys.readouterr().err.splitlines() if line.startswith("first pass")]
    assert [line.split()[2] for line in lines] == percents


def test_a_resumed_job_shows_its_pass_until_that_ends(monkeypatch, capsys):
    begin_job()
    monkeypatch.setattr(progress, "LINE_S", 0)
    before(monkeypatch, PointPass, "_repeat", lambda first: first.resources.advance(0.01))
    before(monkeypatch, Order, "restore_file", lambda order: order.resources.advance(0.01))
    cqsa.resume("out.h5", progress=True)
    passing, _, computing = capsys.readouterr().err.partition("attend:")
    assert "first pass: 1.0% done" in passing
    assert computing
    assert "first pass" not in computing


def test_a_time_limit_lets_the_pass_finish():
    begin_job()
    assert cqsa.status("out.h5").pairs < len(X) ** 2 / 4


def test_a_stop_ends_the_pass(monkeypatch, verdicts):
    stop = Stop()
    before(monkeypatch, HeadSearch, "runs", lambda _: stop.ask(StopReason.TERMINATED))
    arguments = describe_arguments(q=X, k=X, v=X)
    request = Request(arguments=arguments, score=SCORE, out="out.h5", options=cqsa.Options(durable=True))
    with pytest.raises(cqsa.JobStopped, match="terminated"):
        work_on(request, Share(), stop)
    assert not verdicts
    assert os.listdir() == ["x.h5"]


@pytest.mark.skipif(os.name == "nt", reason="it sends a signal to a thread")
@pytest.mark.parametrize("durable", [False, True])
def test_ctrl_c_ends_the_long_loops_of_other_threads(monkeypatch, durable):
    survivors = []

    def loop(resources, number):
        for step in range(500):
            if (number, step) == (0, 10):
                signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
            resources.advance(0)
            threading.Event().wait(0.01)
        survivors.append(number)

    before(monkeypatch, PointPass, "_decide", lambda first: first.resources.map(partial(loop, first.resources), (0, 1)))
    with pytest.raises(KeyboardInterrupt):
        cqsa.attention(X, X, X, score=SCORE, out="out.h5", options=cqsa.Options(durable=durable, threads=2))
    assert not survivors
    assert os.listdir() == ["x.h5"]


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
def test_a_signal_ends_a_command_while_it_restores_the_order(monkeypatch, capsys, number, code):
    begin_job()
    with monkeypatch.context() as patch:
        before(patch, Order, "restore_file", lambda order: order.resources.advance(0))
        before(patch, Order, "restore_file", lambda _: signal.raise_signal(number))
        assert run_without_trial(capsys, "resume", "out.h5").code == code
    assert not cqsa.status("out.h5").finished
    np.testing.assert_allclose(cqsa.resume("out.h5")[...], cqsa.attention(X, X, X, score=SCORE), rtol=1e-5)


@pytest.fixture
def small_disk(monkeypatch):
    """The folder "small" has 1 MiB free. The pass needs the returned ``sort_bytes`` there, and room for its outputs."""
    os.mkdir("small")
    usage = shutil.disk_usage(".")
    needs = {"sort_bytes": 1 << 20}
    small = usage._replace(free=1 << 20)
    monkeypatch.setattr(shutil, "disk_usage", lambda folder: small if "small" in os.path.basename(folder) else usage)
    monkeypatch.setattr(PointPass, "scratch_bytes", lambda _, outputs: needs["sort_bytes"] + sum(outputs.values()))
    return needs


@pytest.mark.parametrize("durable", [False, True])
def test_a_small_disk_is_refused_before_the_sort(monkeypatch, small_disk, durable):
    options = cqsa.Options(durable=durable, scratch="small")
    call = partial(cqsa.attention, *STORED, score=SCORE, out="out.h5", options=options)
    with monkeypatch.context() as patch:
        patch.setattr(PointPass, "_decide", None)
        with pytest.raises(cqsa.StorageError, match=r"scratch: .*small has no room for 1\.0\d* MiB"):
            call()
    assert sorted(os.listdir()) == ["small", "x.h5"]

    small_disk["sort_bytes"] -= 3 * X.nbytes // 2  # a job's findings and its ordered copy need no room there
    call()


def test_a_job_needs_no_room_for_outputs_that_another_process_may_restore(monkeypatch, small_disk):
    options = cqsa.Options(durable=True, lanes=3, max_time=1e-9, scratch="small")
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention(*STORED, score=SCORE, out="out.h5", options=options)
    assert cqsa.run_lane("out.h5") is not None

    small_disk["sort_bytes"] += 1
    monkeypatch.setattr(PointPass, "_repeat", None)
    with pytest.raises(cqsa.StorageError, match="small has no room"):
        cqsa.resume("out.h5")
