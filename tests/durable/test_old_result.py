"""A command that starts a job of one lane does not exit with 0 while the old result is in place."""

import os
import shutil
import signal
from contextlib import contextmanager
from functools import partial
from glob import glob
from itertools import count
from pathlib import Path

import pytest
from support.cases.durable_cases import CASES, AtCommit, command, die, digest, log, make, run, run_and_read, unbroken
from support.cases.durable_steps import at_commit, held

import cqsa_arrays as cqsa
from cqsa_arrays.cli import old_result
from cqsa_arrays.durable.workers import claims
from cqsa_arrays.storage import describe

pytestmark = pytest.mark.usefixtures("here")
CASE = CASES[0]
OVERWRITE = command(CASE, "--overwrite")
NOTICE = "still holds an old result, and lane 0 is computed by process"


@pytest.fixture
def expected(here):
    """The hash of the new result. An old one is in its place."""
    make(CASE)
    new = unbroken(CASE)
    assert run(command(CASE, "--scale", "2")) == 0, log()
    return new


def in_wait(action):
    """Call ``action`` when the waiting process first looks for workers. Their claims never expire."""
    actions = [action]

    def clock():
        while actions:
            actions.pop()()
        return 0.0

    old_result.POLL_S = 0.01
    old_result.Observer = partial(claims.Observer, clock=clock)


def in_wait_without_work(action):
    in_wait(action)
    AtCommit(0, die)()


@contextmanager
def first_and_second(argv, second_argv=None, install=in_wait_without_work):
    """Hold one process at its first commit, and another in its wait."""
    loud = [word for word in second_argv or argv if word != "--quiet"]
    with held(argv, at_commit(0), "first.log") as first, held(loud, install, "second.log") as second:
        yield first, second


def said():
    return Path("second.log").read_text()


@pytest.mark.parametrize("second_argv", [OVERWRITE, command(CASE)], ids=["with overwrite", "without"])
def test_the_second_waits_as_no_worker_and_computes_nothing(expected, second_argv):
    with first_and_second(OVERWRITE, second_argv) as (first, second):
        assert len(glob("out.h5.job/worker-*")) == 1
        assert first.release() == 0
        assert second.release() == 0, said()
    assert digest() == expected
    assert said().count(f"{NOTICE} {first.pid} on") == 1
    assert "finished by the other process" in said()


def test_a_process_that_only_seemed_dead_is_waited_for_again_in_silence(expected):
    def install(hold):
        def impatient(folder):
            in_wait_without_work(hold)  # for the next wait
            return claims.Observer(folder, clock=count(0.0, claims.STALE_S).__next__)

        old_result.POLL_S = 0.001
        old_result.Observer = impatient

    with first_and_second(OVERWRITE, install=install) as (first, second):
        assert first.release() == 0
        assert second.release() == 0, said()
    assert digest() == expected
    assert said().count(NOTICE) == 1


def test_the_job_of_a_dead_process_is_taken_over(expected):
    with first_and_second(OVERWRITE, install=in_wait) as (first, second):
        first.kill()
        assert second.release() == 0, said()
    assert digest() == expected
    assert "GFLOP/s" in said()
    assert not os.path.exists("out.h5.job")


@pytest.mark.parametrize("is_same_job", [False, True])
def test_a_dropped_job_does_not_pass_for_a_finished_one(expected, is_same_job):
    if is_same_job:  # the old file has the mark of the job, but its input may have changed since
        assert run(OVERWRITE) == 0, log()
        os.utime("qkv.h5")
    with first_and_second(OVERWRITE) as (first, second):
        first.kill()
        shutil.rmtree("out.h5.job")
        assert second.release() == 2, said()
    assert "already exists" in said()


def test_an_input_behind_a_link_is_no_obstacle(expected):
    os.rename("qkv.h5", "data.h5")
    os.symlink("data.h5", "qkv.h5")
    with first_and_second(OVERWRITE) as (first, second):
        assert first.release() == 0
        assert second.release() == 0, said()


@pytest.mark.parametrize("out", ["sums.h5", "sums.zarr"])
@pytest.mark.parametrize("dies", [False, True])
def test_the_last_of_several_passes_is_waited_for(out, dies):
    make(CASE)
    argv = ["column-sums", "qkv.h5", "-o", out, "--threads", "1", "--device", "cpu", "--overwrite"]
    assert run([*argv, "--causal"]) == 0, log()
    assert run([*argv, "--prepare"]) == 0, log()
    assert run(["lane", out]) == 0, log()  # the first pass
    with first_and_second(argv, install=in_wait if dies else in_wait_without_work) as (first, second):
        if dies:
            first.kill()
        else:
            assert first.release() == 0
        assert second.release() == 0, said()
    assert cqsa.status(out).finished
    assert cqsa.verify(out).passed
    assert "causal" not in describe(out).attributes["mask"]


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
def test_a_signal_ends_the_wait(expected, number, code):
    with held(OVERWRITE, at_commit(0), "first.log") as first:
        assert run(OVERWRITE, lambda: in_wait(lambda: signal.raise_signal(number))) == code, log()
        assert "committed work is kept" in log()
        assert first.release() == 0
    assert digest() == expected


def test_the_time_limit_ends_the_wait(expected):
    with held(OVERWRITE, at_commit(0), "first.log"):
        assert run([*OVERWRITE, "--max-time", "0.001s"]) == 3, log()
        assert NOTICE in log()


def test_resume_lane_and_python_do_not_wait(expected):
    with held(OVERWRITE, at_commit(0), "first.log"):
        assert "has done its share" in run_and_read(["resume", "out.h5"])
        assert run(["lane", "out.h5"]) == 5, log()
        with pytest.raises(cqsa.JobBusyError):
            cqsa.resume("out.h5")


def test_no_one_waits_without_an_old_file():
    make(CASE)
    with held(OVERWRITE, at_commit(0), "first.log"):
        assert "has done its share" in run_and_read(OVERWRITE)


def test_no_one_waits_for_a_job_of_several_lanes(expected):
    with held([*OVERWRITE, "--lanes", "2"], at_commit(0), "first.log"):
        assert "has done its share" in run_and_read(OVERWRITE)
