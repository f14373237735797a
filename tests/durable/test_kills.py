"""Killed at any instant, a job goes on and ends with the bytes of an unbroken run. ``campaign.py`` does much more."""

from __future__ import annotations

import os
import random
import signal
import time
from dataclasses import replace

import pytest
from support.campaigns.campaign import kill_until_done
from support.campaigns.operations_campaign import survived_kills
from support.cases.durable_cases import (
    CASES,
    KilledAtCommit,
    command,
    die,
    digest,
    log,
    make,
    run,
    unbroken,
)
from support.cases.durable_steps import first_and_middle, system_calls
from support.cases.fault_cases import goes_on, killed_after
from support.cases.operation_calls import CALLS

from cqsa_arrays.durable import status
from cqsa_arrays.durable.workers.attempt import Attempt
from cqsa_arrays.durable.workers.checkpoint import LaneCheckpoint

by_case = pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)


@by_case
def test_killed_before_and_after_commits(here, case) -> None:
    make(case)
    expected, committed = unbroken(case), []
    for commits in (0, 1, 3):
        assert run(command(case), KilledAtCommit(commits)) == -signal.SIGKILL, log()
        committed.append(status("out.h5").done_pairs)
    assert 0 == committed[0] < committed[1] < committed[2]
    goes_on(expected, case)


@pytest.mark.campaign
@by_case
def test_killed_at_random_instants(here, case) -> None:
    make(case)
    begun = time.monotonic()
    assert run(command(case)) == 0, log()
    elapsed_s, expected = time.monotonic() - begun, digest()
    os.remove("out.h5")
    kills, _, right = kill_until_done(case, expected, elapsed_s, random.Random(case.name), 6)
    assert right, log()
    assert kills >= 1


@pytest.mark.campaign
@pytest.mark.parametrize("lanes", [1, 3])
@pytest.mark.parametrize("name", CALLS)
def test_every_operation_is_killed_at_random(here, name, lanes) -> None:
    assert survived_kills(name, lanes, random.Random(f"{name} {lanes}")) >= 1


def killed_halfway(usual, descriptor, data, *position) -> None:
    usual(descriptor, data[: len(data) // 2], *position)
    die()


WRITES = ("pwrite", "write", "replace")
CHANGES = (*WRITES, "open", "rename", "link", "remove", "unlink", "mkdir", "rmdir", "posix_fallocate")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "names"),
    # All jobs create and remove files alike, and one with a merge has every kind. They differ in what they write.
    [(CASES[4], CHANGES), (CASES[0], WRITES), (CASES[1], WRITES), (CASES[5], WRITES)],
    ids=["lanes of cqs", "cqs in memory", "cqs on disk", "lanes of tiles"],
)
def test_killed_at_steps_that_change_the_disk(here, case, names) -> None:
    """At every call site. A kill after one call leaves the same files as a kill before the next."""
    make(case)
    expected, calls = unbroken(case), system_calls(command(case), names)
    assert len(calls) > 50
    for call in first_and_middle(calls):
        print(call)
        kill = killed_halfway if call.name.endswith("write") else killed_after
        assert run(command(case), call.replaced_by(kill)) == -signal.SIGKILL
        goes_on(expected, case)
        os.remove("out.h5")


def test_a_checkpoint_with_a_wrong_position_would_be_seen(here) -> None:
    """The comparison of bytes can fail: the resumed run succeeds, but has added one step twice."""
    case = CASES[0]
    make(case)
    expected = unbroken(case)

    def position_lags() -> None:
        usual, positions = Attempt.commit, []

        def commit(self, record, **named) -> None:
            positions.append(record.position)
            usual(self, replace(record, position=positions[0]), **named)

        Attempt.commit = commit
        KilledAtCommit(2)()

    assert run(command(case), position_lags) == -signal.SIGKILL, log()
    assert run(command(case)) == 0, log()
    assert digest() != expected


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 143), (signal.SIGINT, 130)])
def test_asked_to_stop_a_job_commits_and_goes_on(here, number, code) -> None:
    case = CASES[0]
    make(case)
    expected = unbroken(case)
    committed = [0]

    def signal_after_a_part() -> None:
        usual = LaneCheckpoint.done

        def done(self, work) -> None:
            usual(self, work)
            signal.raise_signal(number)

        LaneCheckpoint.done = done

    for _ in range(2):
        assert run(command(case), signal_after_a_part) == code, log()
        assert "committed work is kept, so continue with: cqsa resume out.h5" in log()
        assert "Traceback" not in log()
        committed.append(status("out.h5").done_pairs)
        assert committed[-1] > committed[-2]
    assert run(command(case)) == 0
    assert digest() == expected
