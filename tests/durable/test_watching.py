"""``cqsa status`` of a job with several workers: who computes what, who is slow, what was left."""

from __future__ import annotations

import json
import os
import re
import signal
import time

import pytest
from support.cases.durable_cases import CASES, command, kill_after, make, run, run_and_read, start, stuck

import cqsa_arrays as cqsa
from cqsa_arrays.durable.status import JobStatus, LaneStatus

CASE = CASES[4]


def test_who_computes_and_what_was_left(here) -> None:
    make(CASE)
    assert run(command(CASE, "--prepare")) == 0
    busy = start(["lane", "out.h5", "--quiet", "--lane", "0"], stuck, "busy.log")
    dead = start(["lane", "out.h5", "--quiet", "--lane", "1"], lambda: None, "dead.log")
    try:
        while cqsa.status("out.h5").lanes[1].pairs == 0:
            assert os.waitpid(dead, os.WNOHANG) == (0, 0)
        os.kill(dead, signal.SIGSTOP)
        while not cqsa.status("out.h5").lanes[0].running:
            time.sleep(0.01)
        kill_after(dead, 0)
        found = cqsa.status("out.h5")
        first, second, third = found.lanes
        assert f"process {busy} on" in first.running
        assert second.running is None
        assert f"process {dead} on" in second.left_by
        assert (third.running, third.left_by) == (None, None)
        said = str(found)
        assert "3 lanes: 0 done, 1 running, 1 left by processes that have ended" in said
        assert re.search(rf"lane 1: .* left by process {dead} on .*, which has ended", said)
    finally:
        kill_after(busy, 0)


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

    def impatient() -> None:
        from cqsa_arrays.cli import watching

        watching.EVERY_S = 0.05

    watcher = start(["status", "out.h5", "--watch", *more], impatient, "watch.log")
    time.sleep(0.3)
    assert run(command(CASE)) == 0
    _, status = os.waitpid(watcher, 0)
    assert status == 0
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
