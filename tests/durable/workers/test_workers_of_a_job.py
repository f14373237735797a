"""Several processes of one job: claims, those that die, or stand still and wake up late, and those that look."""

from __future__ import annotations

import json
import os
import random
import re
import shutil
import signal
import time
from dataclasses import replace
from glob import glob
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from support.campaigns.campaign import LOOKS, WRITES, together
from support.campaigns.state_writers import log_writes, two_writers
from support.cases.durable_cases import (
    CASES,
    AtCommit,
    Fault,
    KilledAtCommit,
    command,
    die,
    digest,
    log,
    make,
    run,
    run_and_read,
    unbroken,
)
from support.cases.durable_steps import at_commit, expire_claims, held

import cqsa_arrays as cqsa
from cqsa_arrays import ArgumentError
from cqsa_arrays.durable import ending, opening, running
from cqsa_arrays.durable.ending import require_idle
from cqsa_arrays.durable.records.folder import JobFolder, list_files
from cqsa_arrays.durable.workers import claims, waiting
from cqsa_arrays.durable.workers.claims import STALE_S, Observer, Worker, this_process
from cqsa_arrays.durable.workers.stop import Stop

LANES = CASES[4:]
DURABLE = cqsa.Options(durable=True)


@pytest.fixture
def folder(here) -> JobFolder:
    return JobFolder("out.h5")


def another(folder: JobFolder, name: str = "0000abcd", **facts) -> Path:
    """The file of a worker of another machine."""
    folder.make()
    path = Path(folder.path) / f"worker-{name}"
    who = {"name": name, "host": "elsewhere", "machine": "its", "pid": 1, "started": 1, "since": 1.0, "beats": "0"}
    path.write_text(json.dumps({**who, **facts}))
    return path


def test_a_claim_is_taken_once_and_free_when_its_worker_ends(folder) -> None:
    def take(worker: Worker, what: str) -> int:
        return worker.claim(folder.path, what, list_files(folder.path))

    with Worker(Observer(folder)) as one:
        assert take(one, "lane-0") == 1
        with Worker(Observer(folder)) as two:
            assert not take(two, "lane-0")
            assert take(two, "lane-1") == 1
            assert list_files(folder.path).claims["lane-0"] == 1
        assert take(one, "lane-1") == 2
        assert claims.read_claim(folder.path, "lane-1", 2).name == one.name


def test_a_worker_is_gone_when_its_counter_stands_still_by_the_clock_of_who_looks(folder) -> None:
    now = [0.0]
    path, watch = another(folder), Observer(folder, lambda: now[0])
    assert not watch.is_gone("0000abcd")
    now[0] = STALE_S - 1
    assert not watch.is_gone("0000abcd")
    assert not watch.is_known_alive("0000abcd")
    path.write_text(path.read_text().replace('"0"', '"1"'))
    assert not watch.is_gone("0000abcd")
    assert watch.is_known_alive("0000abcd")
    now[0] += STALE_S - 1
    assert not watch.is_gone("0000abcd")
    now[0] += 2
    assert watch.is_gone("0000abcd")
    path.unlink()
    assert Observer(folder).is_gone("0000abcd")


def test_a_process_of_this_machine_that_is_no_more_is_gone_at_once(folder) -> None:
    me = this_process()
    another(folder, machine=me.machine, pid=me.pid, started=me.started)
    assert not Observer(folder).is_gone("0000abcd")
    another(folder, machine=me.machine, pid=me.pid, started=me.started + 1)  # its number was used again
    assert Observer(folder).is_gone("0000abcd")


def test_a_worker_that_could_not_read_its_own_start_is_dead_only_once_its_process_is(folder) -> None:
    me = this_process()
    another(folder, machine=me.machine, pid=me.pid, started=claims.host.UNKNOWN_START)
    assert not Observer(folder).is_gone("0000abcd")
    another(folder, machine=me.machine, pid=2**22 + 1, started=claims.host.UNKNOWN_START)  # above any pid
    assert Observer(folder).is_gone("0000abcd")


def test_a_job_finishes_where_the_start_of_a_process_is_unknown(here, monkeypatch) -> None:
    """Systems without /proc do not tell it. The checkpoints that such a process writes must be readable."""
    monkeypatch.setattr(claims.host, "process_start", lambda pid: claims.host.UNKNOWN_START)
    x = np.ones((40, 4), "float32")
    out = cqsa.attention(x, x, x, out="out.h5", device="cpu", options=cqsa.Options(durable=True))
    assert np.allclose(out[...], 1)


@pytest.mark.parametrize("text", ["", "{", "[]", '{"pid": []}', "\x00" * 50, "9" * 5000])
def test_observer_takes_an_invalid_worker_file_as_gone_once_it_is_stale(folder, text) -> None:
    now = [0.0]
    another(folder).write_text(text)
    watch = Observer(folder, lambda: now[0])
    assert not watch.is_gone("0000abcd")
    now[0] = STALE_S + 1
    assert watch.is_gone("0000abcd")


def test_a_job_that_is_computed_elsewhere_is_not_dropped(folder, monkeypatch) -> None:
    path, beats = another(folder), iter(range(1, 1000))

    def beat(seconds: float) -> None:
        path.write_text(path.read_text().replace('"host": "elsewhere"', f'"host": "elsewhere{next(beats)}"'))

    monkeypatch.setattr(waiting, "time", SimpleNamespace(sleep=beat, monotonic=lambda: 0.0))
    with pytest.raises(ArgumentError, match=r"restart: the job of out\.h5 .* computed by process 1 on elsewhere"):
        require_idle(folder, Stop(), "restart", "True")


@pytest.mark.campaign
@pytest.mark.parametrize("case", LANES, ids=lambda case: case.name)
@pytest.mark.parametrize("workers", [2, 3])
def test_killed_and_paused_and_looked_at(here, case, workers, monkeypatch) -> None:
    """As ``campaign.py`` does, a few times."""
    monkeypatch.setattr(claims, "STALE_S", 0.5)
    monkeypatch.setattr(running, "Observer", Observer)  # on the real clock
    make(case)
    expected = unbroken(case)
    done = together(case, expected, workers, random.Random(f"{case.name} {workers}"), jobs=2)
    assert done.wrong == [], done
    assert done.kills + done.pauses > 0


def pause_at_commit(number: int, hold) -> None:
    """This worker has no heartbeat. When it wakes, its clock has advanced by the lifetime of a claim."""
    now = [0.0]
    Worker._beat = lambda worker: None
    claims.time = SimpleNamespace(monotonic=lambda: now[0], time=time.time)

    def pause() -> None:
        hold()
        now[0] += STALE_S

    AtCommit(number, pause)()


@pytest.mark.parametrize("case", LANES, ids=lambda case: case.name)
@pytest.mark.parametrize("commit", [0, 2], ids=["before its first commit", "after a commit"])
def test_a_paused_worker_wakes_while_another_computes_its_lane(here, case, commit) -> None:
    """Between them, a third one has taken the lane and was killed."""
    make(case)
    expected = unbroken(case)

    def pauses(hold) -> None:
        log_writes(WRITES)
        pause_at_commit(commit, hold)

    def takes_over(action) -> None:
        log_writes(WRITES)
        expire_claims()
        AtCommit(2, action)()

    with held(command(case), pauses, "first.log") as first:
        assert run(command(case), lambda: takes_over(die)) == -signal.SIGKILL, log()
        with held(command(case), takes_over, "last.log") as last:
            assert first.release() == 0, Path("first.log").read_text()
            assert f"lane 0 is computed by process {last.pid} on" in Path("first.log").read_text()
            for argv in LOOKS:
                assert run(argv) == 0, log()
            assert last.release() == 0, Path("last.log").read_text()
    assert digest() == expected
    assert two_writers(WRITES) == []
    assert not os.path.exists("out.h5.job")


def blind() -> None:
    """For a while this worker does not see that the output has its name, as a client of a network file system."""
    usual, looks = ending.was_finished, iter(range(5))
    ending.was_finished = lambda *arguments: next(looks, None) is None and usual(*arguments)
    running.is_result_of = waiting.is_local = lambda _: False


@pytest.mark.parametrize("how", [lambda: None, blind], ids=["seeing", "blind"])
def test_one_that_stands_still_loses_its_lane_and_does_no_harm_when_it_wakes(here, how) -> None:
    case = CASES[0]
    make(case)
    expected = unbroken(case)

    def pauses(hold) -> None:
        how()
        pause_at_commit(1, hold)

    with held(command(case), pauses, "first.log") as first:
        assert run(command(case), expire_claims) == 0, log()
        assert digest() == expected
        assert first.release() == 0, Path("first.log").read_text()
    assert digest() == expected
    assert sorted(set(os.listdir()) - {"run.log", "first.log"}) == ["out.h5", "qkv.h5"]


def test_one_with_nothing_to_do_says_who_computes_and_ends_well(here) -> None:
    case = CASES[0]
    make(case)
    expected = unbroken(case)
    with held(command(case), at_commit(0)) as first:
        assert f"lane 0 is computed by process {first.pid} on" in run_and_read(command(case))
    assert run(command(case)) == 0, log()
    assert digest() == expected


def test_looking_needs_no_writing(here) -> None:
    """On a disk that cannot be written to, and nothing of a job is changed."""
    case = CASES[0]
    make(case)
    assert run(command(case), KilledAtCommit(5)) == -signal.SIGKILL

    def read_only() -> None:
        usual = os.open

        def opened(path, flags, *more, **named):
            if flags & (os.O_WRONLY | os.O_RDWR | os.O_CREAT):
                raise OSError(30, "Read-only file system", path)
            return usual(path, flags, *more, **named)

        os.open = opened
        for name in ("mkdir", "makedirs", "rename", "replace", "remove", "link", "unlink"):
            setattr(os, name, lambda *_, **__: (_ for _ in ()).throw(OSError(30, "Read-only file system")))

    for argv in (["status", "out.h5"], ["verify", "out.h5", "--partial"]):
        assert run(argv, read_only) == 0, log()


def test_a_late_cleanup_does_not_remove_a_newer_job(here, monkeypatch) -> None:
    """A cleaner that stood still after it saw no job, or another one: the one that is there now stays and goes on."""
    case = CASES[0]
    make(case)
    expected = unbroken(case)
    assert run(command(case), KilledAtCommit(3)) == -signal.SIGKILL
    folder = JobFolder("out.h5")
    ending._remove_record(folder, "0123456789abcdef")
    assert os.path.exists("out.h5.job/job")
    monkeypatch.setattr(JobFolder, "exists", property(lambda self: False))  # as it was when it looked
    ending.remove_remains(folder)
    monkeypatch.undo()
    os.chdir(here)
    assert run(command(case)) == 0, log()
    assert digest() == expected


def test_a_finished_job_of_other_inputs_is_not_the_answer(here) -> None:
    """Its process died when its output had its name; the next call asks for something else."""
    ones, twos = np.ones((2, 60, 8), "f4"), np.full((2, 60, 8), 2, "f4")
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(import_module("cqsa_arrays.durable.running"), "remove_job", lambda *_: None)
        cqsa.attention(ones, ones, ones, out="out.h5", options=DURABLE)
    assert os.path.exists("out.h5.job/job")
    with pytest.raises(ArgumentError, match=r"out\.h5 already exists"):
        cqsa.attention(twos, twos, twos, out="out.h5", options=DURABLE)
    found = cqsa.attention(twos, twos, twos, out="out.h5", options=replace(DURABLE, overwrite=True))
    assert (found[...] == 2).all()
    assert sorted(os.listdir()) == ["out.h5"]


def test_an_output_that_has_both_its_names_is_finished(here, monkeypatch) -> None:
    """Its process died after it had given it the name, and before it could take the other one away."""
    case = CASES[0]
    make(case)
    expected = unbroken(case)

    def dies(usual, path):
        if path.endswith("finished"):
            os.kill(os.getpid(), signal.SIGKILL)
        usual(path)

    assert run(command(case), Fault("remove", 1, dies, always=True)) == -signal.SIGKILL
    assert os.path.exists("out.h5")
    assert run(command(case)) == 0, log()
    assert run(["status", "out.h5"]) == 0, log()
    assert digest() == expected
    assert sorted(set(os.listdir()) - {"run.log"}) == ["out.h5", "qkv.h5"]


def displaced_while_it_makes(directory: str) -> bool:
    """Another process has removed the directory that is being made."""
    return directory.endswith(".new")


def displaced_when_it_has_made(directory: str) -> bool:
    """Another process has made the record void, and is about to begin its own job."""
    return re.fullmatch(r".*/[0-9a-f]{16}", directory) is not None


@pytest.mark.parametrize("which", [displaced_while_it_makes, displaced_when_it_has_made])
def test_a_worker_that_is_presumed_dead_while_it_begins_a_job_begins_again(here, which) -> None:
    case = CASES[0]
    make(case)
    expected = unbroken(case)

    def displace() -> None:
        usual, left = (opening.OutputFile.create, opening.remove_other_jobs), [1]

        def others() -> None:
            for directory in filter(which, glob("out.h5.job/*") if left else []):
                left.clear()
                os.rename(f"{directory}/job", f"{directory}/void") if "new" not in directory else shutil.rmtree(
                    directory
                )

        def create(*arguments, **named):
            others()
            return usual[0](*arguments, **named)

        def remove_other_jobs(*arguments):
            others()
            return usual[1](*arguments)

        opening.OutputFile = SimpleNamespace(create=create, reopen=opening.OutputFile.reopen)
        opening.remove_other_jobs = remove_other_jobs

    assert run(command(case), displace) == 0, log()
    assert digest() == expected
    assert sorted(set(os.listdir()) - {"run.log"}) == ["out.h5", "qkv.h5"]


def test_a_worker_that_pauses_until_the_job_is_removed_ends_without_an_error(here) -> None:
    case = CASES[0]
    make(case)
    expected = unbroken(case)
    assert run(command(case)) == 0
    os.rename("out.h5", "kept.h5")

    def others_finish() -> None:
        usual = opening.list_files

        def list_files(path):
            shutil.rmtree(path)
            os.rename("kept.h5", "out.h5")
            return usual(path)

        opening.list_files = list_files

    assert run(command(case), others_finish) == 0, log()
    assert digest() == expected
