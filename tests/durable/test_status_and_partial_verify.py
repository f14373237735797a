"""Those who only look: status and partial verification, of jobs that run and of dead ones."""

from __future__ import annotations

import json
import os
import shutil
import signal
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from support.cases.durable_cases import (
    CASES,
    KilledAtCommit,
    command,
    digest,
    log,
    make,
    run,
    run_and_read,
    unbroken,
)
from support.cases.durable_steps import at_commit, held

import cqsa_arrays as cqsa
from cqsa_arrays.durable import Stop, saved, status
from cqsa_arrays.durable.workers import checkpoint
from cqsa_arrays.engine import executor
from cqsa_arrays.system.errors import StopReason
from cqsa_arrays.verification.partial import verify_partial
from cqsa_arrays.verification.unfinished import attention_partial, lane_sampler

# Every kind of job with several commits; a single commit for both covers; a job that died halfway.
DEAD = [*((case, 5) for case in CASES), (CASES[0], 1), (CASES[2], 1), (CASES[3], 3)]


@pytest.mark.parametrize(("case", "commits"), DEAD, ids=lambda value: getattr(value, "name", value))
def test_a_dead_job_is_verified_as_far_as_it_is(here, case, commits) -> None:
    make(case)
    expected = unbroken(case)
    assert run(command(case), KilledAtCommit(commits)) == -signal.SIGKILL
    before = {path: path.read_bytes() for path in Path("out.h5.job").rglob("*") if path.is_file()}
    found, report = status("out.h5"), verify_partial("out.h5", rows=64)
    assert 0 < found.done_pairs < found.pairs
    assert not found.running
    assert report.passed, report
    assert all(0 < place.keys <= case.spec.tokens for place in report.places)
    assert json.loads(report.to_json())["passed"]
    now = {path: path.read_bytes() for path in Path("out.h5.job").rglob("*") if path.is_file()}
    assert now == before  # they only look
    assert run(command(case)) == 0, log()
    assert digest() == expected


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["float16", "float32"])
def test_large_scores_and_rows_that_are_not_determined(here, monkeypatch, dtype) -> None:
    """What verify allows for large scores, verify --partial allows; undetermined rows are no pass here."""
    case = CASES[0]
    make(replace(case, spec=replace(case.spec, dtype=dtype, scale=16.0)))
    assert run(command(case), KilledAtCommit(6)) == -signal.SIGKILL
    report = verify_partial("out.h5")
    assert report.passed, report
    assert not verify_partial("out.h5", tolerance=1e-9).passed
    usual = attention_partial.reference_rows

    def unknown(*arguments, **options):
        """Every row as if its scores were too large."""
        rows = usual(*arguments, **options)
        return replace(rows, rounding=replace(rows.rounding, out=np.full(rows.lse.shape, np.inf)))

    monkeypatch.setattr(attention_partial, "reference_rows", unknown)
    report = verify_partial("out.h5")
    assert (report.verdict, report.passed) == ("undetermined", False)
    assert json.loads(report.to_json())["verdict"] == "undetermined"
    assert run(["verify", "out.h5", "--partial"]) == 4
    assert "undetermined in float32" in log()


def test_a_wrong_state_fails(here, monkeypatch) -> None:
    """A state that is intact, and of other keys than those that were seen."""
    case = CASES[0]
    make(case)
    assert run(command(case), KilledAtCommit(6)) == -signal.SIGKILL
    assert verify_partial("out.h5").passed
    usual = saved.SavedLane.state_of

    def other(self, place, rows):
        state = usual(self, place, rows)
        state["acc"][...] *= 1.0001
        return state

    monkeypatch.setattr(saved.SavedLane, "state_of", other)
    assert not verify_partial("out.h5").passed


def test_the_rate_of_a_job_leaves_out_the_time_of_compiling(here, monkeypatch) -> None:
    hours = 0

    def compile_for_an_hour(*arguments):
        nonlocal hours
        hours += 1
        return allocate(*arguments)

    def stop_after_a_part(stop, ahead_s):
        return StopReason.TIME_LIMIT if stop.worked else None

    allocate = executor.allocate
    clock = SimpleNamespace(time=time.time, perf_counter=lambda: time.perf_counter() + 3600 * hours)
    monkeypatch.setattr(executor, "allocate", compile_for_an_hour)
    monkeypatch.setattr(checkpoint, "time", clock)
    monkeypatch.setattr(checkpoint, "compile_time_s", lambda: 3600 * hours)
    monkeypatch.setattr(Stop, "reason_within", stop_after_a_part)
    np.save("x.npy", np.ones((2000, 4), "f4"))
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention(*["x.npy"] * 3, out="out.h5", options=cqsa.Options(durable=True, chunks=7))
    assert hours == 1
    assert 0 < status("out.h5").computed_s < 3600


def test_status_of_a_job_that_runs(here) -> None:
    case = CASES[0]
    make(case)
    with held(command(case), at_commit(3)) as worker:
        found = status("out.h5")
        assert found.running
        assert found.lanes[0].running == f"process {worker.pid} on {os.uname().nodename}"
        assert found.rate > 0
        assert found.left_s > 0
        text = str(found)
        assert "running" in text
        assert "left at this rate" in text
        assert run(["verify", "out.h5", "--partial"]) == 0, log()
        assert worker.release() == 0
    with pytest.raises(cqsa.ArgumentError, match=r"out\.h5 has no unfinished job"):
        status("out.h5")


def test_the_command_shows_it(here) -> None:
    case = CASES[4]
    make(case)
    assert run(command(case), KilledAtCommit(6)) == -signal.SIGKILL
    assert run(["status", "out.h5", "--json"]) == 0
    assert run(["verify", "out.h5", "--partial", "--json"]) == 0
    assert run(["status", "none.h5"]) == 2
    assert "has no unfinished job" in log()
    for argv in (["verify", "none.h5", "--partial"], ["resume", "none.h5"]):
        assert run(argv) == 2
        assert "none.h5 does not exist, and has no unfinished job. Check the path." in log()
    assert run(command(case)) == 0
    assert "out.h5: finished" in run_and_read(["resume", "out.h5"])


def test_states_whose_directory_is_gone(here) -> None:
    case = CASES[0]
    make(case)
    os.mkdir("scratch")
    assert run([*command(case), "--scratch", "scratch"], KilledAtCommit(5)) == -signal.SIGKILL
    os.rename("scratch", "elsewhere")
    for argv in (["resume", "out.h5"], ["verify", "out.h5", "--partial"]):
        assert run(argv) == 2
        assert "scratch: the scratch directory with this job's states is gone. Put it back." in log()
    assert not status("out.h5").running
    assert run(["status", "out.h5"]) == 0
    os.rename("elsewhere", "scratch")
    assert run(["resume", "out.h5"]) == 0, log()
    assert os.listdir("scratch") == []


def test_a_job_whose_states_are_gone_is_started_over(here) -> None:
    case = CASES[0]
    make(case)
    os.mkdir("scratch")
    assert run([*command(case), "--scratch", "scratch"], KilledAtCommit(5)) == -signal.SIGKILL
    shutil.rmtree("scratch")
    assert run(command(case)) == 2
    assert "is gone. Put it back. Otherwise, start the job over with --restart" in log()
    assert run([*command(case), "--restart"]) == 0, log()
    assert sorted(os.listdir()) == ["out.h5", "qkv.h5"]


def test_nothing_committed_is_nothing_to_verify(here) -> None:
    case = CASES[0]
    make(case)
    assert run(command(case), KilledAtCommit(0)) == -signal.SIGKILL
    with pytest.raises(cqsa.ArgumentError, match=r"the job of out\.h5 has not committed any work yet"):
        verify_partial("out.h5")


def test_a_partial_check_of_many_lanes_samples_some_and_says_so(here, monkeypatch) -> None:
    monkeypatch.setattr(lane_sampler, "MAX_LANES", 1)
    case = CASES[4]
    make(case)
    assert run(command(case), KilledAtCommit(12)) == -signal.SIGKILL
    report = verify_partial("out.h5", rows=4)
    assert report.lanes == 2
    assert len({place.lane for place in report.places}) == 1
    assert str(report).endswith("1 of 2 lanes were checked")
    assert json.loads(report.to_json())["lanes"] == 2
