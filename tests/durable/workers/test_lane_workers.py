"""``cqsa lane``: workers that take one lane at a time give the bits of one process that runs all lanes."""

from __future__ import annotations

import json
import signal
from dataclasses import replace
from types import SimpleNamespace

import pytest
from support.cases.durable_cases import (
    CASES,
    Case,
    KilledAtCommit,
    _spec,
    command,
    digest,
    log,
    make,
    run,
    run_and_read,
    start,
    unbroken,
    wait,
)
from support.cases.durable_steps import at_commit, held

import cqsa_arrays as cqsa
from cqsa_arrays.calls.resumable import control as lanes_module
from cqsa_arrays.durable.workers import free_lanes as running_lanes
from cqsa_arrays.system.errors import DeviceMemoryError

NO_LANE = 5
LANE = ["lane", "out.h5", "--quiet"]


def lanes_case(lanes: int) -> Case:
    options = ("--causal", "--chunks", "7", "--lanes", str(lanes))
    return Case(f"{lanes} lanes", _spec(1500, 3, 16), options)


def worker() -> int:
    """A process that takes lanes until there is none."""

    def go_on() -> None:
        from cqsa_arrays.cli import main

        while (code := main(LANE)) == 0:
            pass
        raise SystemExit(code)

    return start(LANE, go_on)


def begin(case: Case) -> str:
    """Prepare the job of a case; the hash of what it should become."""
    make(case)
    expected = unbroken(case)
    assert run(command(case, "--prepare")) == 0
    assert cqsa.status("out.h5").share == 0
    return expected


@pytest.mark.parametrize("lanes", [2, *(pytest.param(lanes, marks=pytest.mark.slow) for lanes in (1, 3, 7, 16))])
def test_any_workers_give_the_bits_of_one(here, lanes) -> None:
    expected = begin(lanes_case(lanes))
    workers = [worker() for _ in range(3)]
    assert [wait(process) for process in workers] == [NO_LANE] * 3
    assert run(LANE) == NO_LANE
    assert digest() == expected


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES[4:], ids=lambda case: case.name)
def test_workers_that_are_killed(here, case) -> None:
    expected = begin(case)
    for first, second in ((0, 2), (2, 0), (1, 1)):
        with held(LANE, at_commit(first)):
            assert run(LANE, KilledAtCommit(second)) == -signal.SIGKILL, log()
    assert all(lane.pairs and lane.left_by for lane in cqsa.status("out.h5").lanes[:2])
    while run(LANE) == 0:
        pass
    assert digest() == expected


def test_a_lane_by_its_number(here) -> None:
    expected = begin(lanes_case(3))
    for lane in (2, 0, 2):
        found = json.loads(run_and_read([*LANE, "--lane", str(lane), "--json"]))
        assert found["lane"] == lane
    assert found["left"] == 1
    assert run([*LANE, "--lane", "3"]) == 2
    assert "found 3; expected a number from 0 to 2" in log()
    assert cqsa.run_lane("out.h5") == 1
    assert digest() == expected
    assert cqsa.run_lane("out.h5") is None
    assert cqsa.run_lane("out.h5", 1) == 1


def test_the_same_command_without_the_number_of_lanes_goes_on(here) -> None:
    case = lanes_case(3)
    expected = begin(case)
    other = Case(case.name, case.spec, ("--causal", "--chunks", "7"))
    assert run(command(other, "--lanes", "2")) == 2
    assert "--lanes: it is 2, but the unfinished job has 3. Leave it out to continue the job" in log()
    assert run(command(other)) == 0
    assert digest() == expected


def test_a_lane_that_another_process_computes(here) -> None:
    begin(lanes_case(2))
    with held([*LANE, "--lane", "0"], at_commit(0)):
        with pytest.raises(cqsa.JobBusyError, match="lane 0 is computed by process"):
            cqsa.run_lane("out.h5", 0)
        assert run([*LANE, "--lane", "0"]) == NO_LANE
        assert cqsa.run_lane("out.h5") == 1
        assert cqsa.run_lane("out.h5") is None


def test_a_lane_without_memory_fails_alone(here, monkeypatch) -> None:
    """The job is not planned anew: other workers may be about to begin."""
    begin(lanes_case(2))

    def without_memory(*_arguments) -> None:
        raise DeviceMemoryError("cuda:0 is full", 0)

    with monkeypatch.context() as full:
        full.setattr(running_lanes, "run", without_memory)
        with pytest.raises(cqsa.DeviceError, match="full"):
            cqsa.run_lane("out.h5")
    assert cqsa.run_lane("out.h5") == 0


def test_a_lane_of_no_job(here) -> None:
    with pytest.raises(cqsa.ArgumentError, match="no unfinished job"):
        cqsa.run_lane("out.h5")


def test_a_job_that_ends_while_a_worker_begins(here, monkeypatch) -> None:
    begin(lanes_case(2))
    usual = lanes_module.resumed

    def late(*arguments, **named):
        request = usual(*arguments, **named)
        monkeypatch.setattr(lanes_module, "resumed", usual)  # the others are copies of this process
        while run(LANE) == 0:
            pass
        return request

    monkeypatch.setattr(lanes_module, "resumed", late)
    assert cqsa.run_lane("out.h5") is None


@pytest.mark.parametrize(("there", "same"), [("cuda:3", True), ("cpu", False)])
def test_equal_gpus_may_share_a_job(there, same) -> None:
    from cqsa_arrays.durable.records.job_record import JobRecord

    job = JobRecord(*[""] * 4, "cuda:0", "sm_90 hopper.cu", 7, {}, {}, {}, {}, "", False, 0, 0, 0.0)
    plan = SimpleNamespace(device=there, arithmetic="sm_90 hopper.cu")
    assert job.uses_device_of(plan) is same
    helped = replace(job, cpu_lanes=2, cpu_arithmetic="avx2")
    assert list(helped.lanes_for(SimpleNamespace(device="cpu", arithmetic="avx2"))) == [5, 6]
    assert list(helped.lanes_for(SimpleNamespace(device="cpu", arithmetic="avx512f"))) == []


@pytest.mark.parametrize(
    ("package", "arithmetic", "continues"),
    [("0.2.0", "sm_90 half.cu", True), ("0.2.0", "sm_80 half.cu", False), (cqsa.__version__, "sm_90 half.cu", False)],
)
def test_a_gpu_job_of_another_release_may_have_had_another_kernel(package, arithmetic, continues) -> None:
    from cqsa_arrays.durable.records.job_record import JobRecord

    job = JobRecord(*[""] * 4, "cuda:0", arithmetic, 7, {}, {}, {}, {}, "", False, 0, 0, 0.0)
    plan = SimpleNamespace(device="cuda:0", arithmetic="sm_90 hopper.cu")
    assert replace(job, package=package).uses_device_of(plan) is continues
