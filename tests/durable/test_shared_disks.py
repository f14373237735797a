"""On a shared disk, a call that fails may have had its effect, and a name that is not shown may exist."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from glob import glob
from itertools import count
from pathlib import Path

import h5py
import pytest
from support.campaigns.state_writers import log_writes, two_writers, writers
from support.cases.durable_cases import (
    CASES,
    Fault,
    KilledAtCommit,
    command,
    digest,
    folder,
    log,
    make,
    run,
    start,
    unbroken,
)
from support.cases.fault_cases import CASE, broken, goes_on
from support.disks.nfs_like import Habits, mounted, why_not

import cqsa_arrays as cqsa
from cqsa_arrays.durable import running, setup
from cqsa_arrays.durable.ending import remove_other_jobs
from cqsa_arrays.durable.records.folder import JobFolder
from cqsa_arrays.durable.workers import claims, free_lanes
from cqsa_arrays.engine.statefile import StateFile
from cqsa_arrays.storage import OutputFile

NO_LOCKS = ("--locking", "off")
LANE = ["lane", "out.h5", *NO_LOCKS]


def elsewhere(place: Path, argv: list[str], before=lambda: None) -> int:
    """The exit code of another worker, which sees the files at ``place``."""
    with folder(place):
        return os.waitstatus_to_exitcode(os.waitpid(start(argv, before, "other.log"), 0)[1])


@pytest.mark.slow
@pytest.mark.parametrize("call", ["link", "rename"])
def test_any_change_of_a_name_may_succeed_and_report_an_error(here, call) -> None:
    case = CASES[4]
    make(case)
    expected = unbroken(case)

    def reply_lost(usual, *arguments):
        Path("met").touch()
        usual(*arguments)
        broken(usual)

    for at in count(1):
        code = run(command(case), Fault(call, at, reply_lost))
        if not os.path.exists("met"):
            break
        assert code == 0 or run(command(case)) == 0, f"call {at}: {log()}"
        assert digest() == expected
        for name in ("met", "out.h5"):
            os.remove(name)
    assert at > 4


def test_states_stay_if_nobody_knows_whether_their_checkpoint_was_written(here) -> None:
    make(CASE)
    expected = unbroken(CASE)

    def outage(usual, source, target):
        usual(source, target)
        if "lane-0." in target:
            Fault("stat", 1, broken)()
            broken(usual)

    assert run(command(CASE), Fault("replace", 1, outage, always=True)) == 2
    goes_on(expected)


@pytest.mark.parametrize("call", ["lstat", "utime"])
def test_a_job_stays_if_the_disk_cannot_say_whether_it_exists(begun, monkeypatch, call) -> None:
    with monkeypatch.context() as outage:
        outage.setattr(os, "lstat", lambda _: os.stat("a name that is cached as missing"))
        outage.setattr(os, call, broken)
        with pytest.raises(OSError, match="Input/output error"):
            remove_other_jobs(JobFolder("out.h5"))
    goes_on(begun)


def test_a_failed_commit_of_an_heir_does_not_make_the_next_one_copy(begun) -> None:
    """The disk may be full."""
    assert run(command(CASE), Fault("replace", 1, broken)) == 2
    assert run(command(CASE), KilledAtCommit(0)) == -signal.SIGKILL
    assert len({os.stat(path).st_ino for path in glob("out.h5.job/*/*.states")}) == 1
    goes_on(begun)


def test_late_pages_of_a_killed_worker_do_not_reach_the_states_of_the_next(tmp_path) -> None:
    """One machine has two mounts of the disk, each with a cache of its own."""
    never = (1000.0, 1000.0)

    def dies_before_the_third_sync() -> None:
        usual, calls = StateFile.sync, count(1)
        StateFile.sync = lambda file: usual(file) if next(calls) < 3 else os.kill(os.getpid(), signal.SIGKILL)

    with mounted(tmp_path) as nfs, folder(nfs.server):
        make(CASE)
        first = nfs.client(Habits(write_back_s=never, late_after_kill_s=never))
        assert elsewhere(first.path, command(CASE, *NO_LOCKS), dies_before_the_third_sync) == -signal.SIGKILL
        assert run(LANE, KilledAtCommit(12)) == -signal.SIGKILL, log()
        (states,) = map(Path, glob("out.h5.job/*/*-0-2-*.states"))
        committed = digest(states)
        first.stop()  # its pages arrive
        assert digest(states) == committed
        assert run(LANE) == 0, log()


def test_a_heartbeat_goes_on_after_an_error(here, monkeypatch) -> None:
    monkeypatch.setattr(claims, "BEAT_S", 0.001)
    tries = threading.Semaphore(0)
    with claims.Worker(claims.Observer(JobFolder("out.h5"))) as worker:
        monkeypatch.setattr(worker, "write", lambda *_: broken(tries.release()))
        assert all(tries.acquire(timeout=60) for _ in range(3))


def test_a_worker_goes_on_after_others_have_taken_it_for_gone(begun) -> None:
    def forgotten(usual, source, target):
        if ".claim-" in target:
            os.link = usual
            os.remove(source)
        usual(source, target)

    assert run(command(CASE), Fault("link", 1, forgotten, always=True)) == 0, log()
    assert digest() == begun


def test_the_output_may_be_published_while_a_worker_checks_its_name(begun) -> None:
    def overtaken() -> None:
        usual = setup.check_target

        def check_target(*arguments, **named):
            setup.check_target, running.remove_job = usual, lambda *_: None
            assert elsewhere(Path.cwd(), command(CASE)) == 0
            usual(*arguments, **named)

        setup.check_target = check_target

    assert run(command(CASE), overtaken) == 0, log()
    assert digest() == begun


def test_the_output_may_be_finished_while_a_worker_opens_it(here) -> None:
    make(CASE)
    expected = unbroken(CASE)

    def dies_at_the_end() -> None:
        running.publish_output = lambda *_, **__: os.kill(os.getpid(), signal.SIGKILL)

    def overtaken() -> None:
        usual = OutputFile.reopen

        def reopen(*arguments, **named):
            for path in glob("out.h5.job/*/output"):
                os.rename(path, Path(path).with_name("finished"))
            return usual(*arguments, **named)

        OutputFile.reopen = reopen

    assert run(command(CASE), dies_at_the_end) == -signal.SIGKILL
    assert run(command(CASE), overtaken) == 0, log()
    assert digest() == expected


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Path]:
    """A folder with inputs. The working directory is a mount of it that has no locks, and never asks twice."""
    with mounted(tmp_path) as nfs:
        with folder(nfs.server):
            make(CASE)
        with folder(nfs.client(Habits(known_s=(1000.0, 1000.0), stale=True)).path):
            yield nfs.server


def test_a_job_that_has_just_begun_is_not_taken_for_remains(server) -> None:
    assert elsewhere(server, command(CASE, "--prepare")) == 0
    job, record = JobFolder("out.h5"), server / "out.h5.job" / "job"
    record.rename(server / "aside")
    assert job.directories()
    assert not job.exists
    (server / "aside").rename(record)
    assert not remove_other_jobs(job)
    assert elsewhere(server, LANE) == 0


def test_a_worker_that_came_too_early_finds_the_job_the_next_time(server) -> None:
    os.listdir()
    assert not os.path.exists("out.h5.job")
    assert elsewhere(server, command(CASE, "--prepare", *NO_LOCKS)) == 0
    assert cqsa.run_lane("out.h5") == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "name"), [(running, "_done_pairs"), (free_lanes, "ended_attempts")], ids=["job", "lane"]
)
def test_a_listing_may_show_checkpoints_that_are_gone(server, module, name) -> None:
    assert elsewhere(server, command(CASE, *NO_LOCKS), KilledAtCommit(3)) == -signal.SIGKILL

    def newer_checkpoint() -> None:
        usual = getattr(module, name)

        def late(*arguments):
            setattr(module, name, usual)
            (old,) = glob("out.h5.job/*/lane-0.1-*.3")
            (server / old).with_suffix(".4").write_bytes((server / old).read_bytes())
            (server / old).unlink()
            return usual(*arguments)

        setattr(module, name, late)

    assert run(LANE, newer_checkpoint) == 0, log()
    assert cqsa.verify(server / "out.h5").passed


def test_a_finished_job_is_recognized_on_a_disk_without_locks(server) -> None:
    assert run(command(CASE, *NO_LOCKS)) == 0, log()
    assert run(LANE) == 5, log()
    assert cqsa.status("out.h5").finished
    assert cqsa.resume("out.h5")[...].shape == (1, 3, 2000, 16)


def test_a_finished_job_is_recognized_while_the_caller_has_it_open_with_a_lock(here) -> None:
    make(CASE)
    assert run(command(CASE)) == 0, log()
    with h5py.File("out.h5") as file:
        assert cqsa.status("out.h5").finished
        assert (cqsa.resume("out.h5")[...] == file["out"][...]).all()


@pytest.mark.parametrize(("turns", "found"), [("aabb", 0), ("aba", 1)])
def test_the_campaigns_would_see_two_writers_of_a_state_file(here, monkeypatch, turns, found) -> None:
    monkeypatch.setattr(os, "pwrite", os.pwrite)  # restores it
    log_writes(here / "writes.log")
    Path("a.states").touch()
    os.link("a.states", "b.states")
    for name in turns:
        with open(f"{name}.states", "r+b") as file:
            os.pwrite(file.fileno(), b"x", 0)
    assert len(writers(here / "writes.log")) == 1
    assert len(two_writers(here / "writes.log")) == found


@pytest.mark.campaign
def test_a_short_campaign() -> None:
    if reason := why_not():
        pytest.skip(f"FUSE: {reason}")
    argv = [sys.executable, "-m", "support.campaigns.nfs_campaign", "--jobs", "2"]
    done = subprocess.run(argv, cwd=Path(__file__).parents[1], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.count(": right;") == 2
