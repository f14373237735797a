"""``cqsa status`` of a job with several workers: who computes what, who is slow, what was left."""

from __future__ import annotations

import json
import re
import signal
import time
from types import SimpleNamespace

import pytest
from support.cases.durable_cases import (
    CASES,
    KilledAtCommit,
    command,
    make,
    run,
    run_and_read,
    start,
    wait,
)
from support.cases.durable_steps import at_commit, held

import cqsa_arrays as cqsa
from cqsa_arrays.cli import commands
from cqsa_arrays.durable.status import JobStatus, LaneStatus

CASE = CASES[4]


def test_status_names_the_workers_of_running_and_abandoned_lanes(here) -> None:
    make(CASE)
    assert run(command(CASE, "--prepare")) == 0
    with held(["lane", "out.h5", "--quiet", "--lane", "0"], at_commit(0)) as busy:
        dead = start(["lane", "out.h5", "--quiet", "--lane", "1"], KilledAtCommit(1))
        assert wait(dead) == -signal.SIGKILL
        found = cqsa.status("out.h5")
        first, second, third = found.lanes
        assert f"process {busy.pid} on" in first.running
        assert second.running is None
        assert f"process {dead} on" in second.left_by
        assert (third.running, third.left_by) == (None, None)
        said = str(found)
        assert "3 lanes: 0 done, 1 running, 1 left by processes that have ended" in said
        assert re.search(rf"lane 1: .* left by process {dead} on .*, which has ended", said)


def lane(number: int, rate: float | None, running: str | None = "process 1 on a") -> LaneStatus:
    return LaneStatus(number, 5, 1.0, False, running, time.time(), time.time(), rate)


def test_a_lane_is_slow_beside_the_others() -> None:
    lanes = (lane(0, 100.0), lane(1, 90.0), lane(2, 30.0), lane(3, None), lane(4, 1.0, None))
    found = JobStatus("o.h5", "running", 50, 25, 99, 221.0, 1.0, 5.0, 0.0, "cpu", lanes)
    assert found.slow == (2,)
    assert "5 lanes: 0 done, 4 running, 1 slow" in str(found)
    assert json.loads(found.to_json())["slow"] == [2]


@pytest.mark.parametrize("more", [[], ["--json"]])
def test_watching_ends_with_the_job(here, more) -> None:
    make(CASE)
    assert run(command(CASE, "--prepare")) == 0

    def between_looks(hold) -> None:
        commands.time = SimpleNamespace(sleep=lambda _: hold())

    with held(["status", "out.h5", "--watch", *more], between_looks, "watch.log") as watcher:
        assert run(command(CASE)) == 0
        assert watcher.release() == 0
    with open("watch.log") as file:
        said = file.read()
    if more:
        states = [json.loads(line)["state"] for line in said.splitlines()]
        assert (states[0], states[-1]) == ("stopped", "finished")
    else:
        assert said.startswith("out.h5: 0.00% done, not running")
        assert "out.h5: finished" in said
    assert "\x1b" not in said  # of a terminal only


def test_a_finished_job(here) -> None:
    make(CASE)
    assert run(command(CASE)) == 0
    assert "finished" in run_and_read(["status", "out.h5", "--watch"])
