"""What happens between a look and what is done because of it, and in the last moments of a job."""

from __future__ import annotations

import ctypes
import errno
import os
import shutil
import signal
import threading
import time
from glob import glob
from importlib import import_module
from pathlib import Path

import pytest
from support.cases.durable_cases import CASES, Fault, KilledAtCommit, command, digest, log, make, run, start, unbroken
from support.cases.durable_steps import expire_claims
from support.systems import needs_posix

from cqsa_arrays.calls.resumable import share as resumable
from cqsa_arrays.durable.records.folder import JobFolder
from cqsa_arrays.durable.records.job_record import read_job_record
from cqsa_arrays.durable.workers import attempt, claims
from cqsa_arrays.durable.workers.claims import ProcessInfo, this_process

CASE = CASES[0]


def of_machine(name: str) -> None:
    """This process is one of a machine of which others know nothing; whose processes are soon taken for gone."""
    claims.host.machine_id = lambda: name
    expire_claims()


@pytest.mark.slow
@pytest.mark.parametrize("case", [CASES[4], CASES[5]], ids=lambda case: case.name)
def test_a_lane_is_done_by_the_record_that_was_looked_at(here, case) -> None:
    """A checkpoint goes between the list and the look, and another one is at the end of the lane by then."""
    make(case)
    expected = unbroken(case)

    def first() -> None:
        of_machine("one")
        KilledAtCommit(1)()

    def second() -> None:
        of_machine("another")
        take, link = claims.Worker.claim, attempt.link_once
        claims.Worker.claim = lambda *arguments: arguments[2] in ("lane-0", "begin") and take(*arguments)

        def killed(source, target):
            if target.endswith("lane-0.done"):
                os.kill(os.getpid(), signal.SIGKILL)
            return link(source, target)

        attempt.link_once = killed

    assert run(command(case), first) == -signal.SIGKILL
    assert run(command(case), second) == -signal.SIGKILL
    (old,) = glob("out.h5.job/*/lane-0.1-*.*")
    *_, last = sorted(glob("out.h5.job/*/lane-0.2-*.*"), key=lambda path: int(path.rpartition(".")[2]))
    os.rename(last, "aside")

    def third() -> None:
        of_machine("a third")
        lanes = import_module("cqsa_arrays.durable.workers.free_lanes")
        usual, left = lanes.newest_checkpoint, [1]

        def newest(paths, plan, lane, picture):
            if lane == 0 and left and glob("out.h5.job/*/lane-0.claim-3"):
                left.clear()
                os.rename("aside", last)
                os.remove(old)
            return usual(paths, plan, lane, picture)

        lanes.newest_checkpoint = attempt.newest_checkpoint = newest

    assert run(command(case), third) == 0, log()
    assert digest() == expected


@pytest.mark.parametrize("more", [["--overwrite"], ["--overwrite", "--restart"]])
def test_an_error_is_not_hidden_by_the_output_that_was_to_be_written_over(here, more) -> None:
    make(CASE)
    assert run(command(CASE)) == 0

    def full(usual, *arguments):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    assert run([*command(CASE), *more], Fault("posix_fallocate", 1, full, always=True)) == 2
    assert "No space left on device" in log()


def test_resuming_what_is_finished_meanwhile_computes_nothing(here) -> None:
    """The job was begun with --overwrite, which another run must not do once more."""
    make(CASE)
    assert run([*command(CASE), "--overwrite"], KilledAtCommit(3)) == -signal.SIGKILL

    def others_finish() -> None:
        usual = resumable.durable.run_durable

        def late(setup, stop):
            resumable.durable.run_durable = usual
            assert run([*command(CASE), "--overwrite"]) == 0
            Path("written").write_text(str(os.stat("out.h5").st_mtime_ns))
            return usual(setup, stop)

        resumable.durable.run_durable = late

    assert run(["resume", "out.h5"], others_finish) == 0, log()
    assert str(os.stat("out.h5").st_mtime_ns) == Path("written").read_text()


@pytest.mark.parametrize("again", [["resume", "out.h5"], command(CASE)], ids=["resume", "attend"])
@pytest.mark.parametrize("machine", ["", "another"])
def test_next_run_removes_the_leftovers_of_an_ended_job(here, again, machine) -> None:
    """States in a scratch directory, too; of a process of another machine only its own file stays."""
    make(CASE)
    os.mkdir("scratch")

    def dies(usual, source, target, *more, **named):
        if target.endswith("ended"):
            usual(source, target, *more, **named)
            os.kill(os.getpid(), signal.SIGKILL)
        return usual(source, target, *more, **named)

    def before() -> None:
        if machine:
            claims.host.machine_id = lambda: machine
        Fault("rename", 1, dies, always=True)()

    assert run([*command(CASE), "--scratch", "scratch"], before) == -signal.SIGKILL
    assert run(again) == 0, log()
    assert os.listdir("scratch") == []
    assert [name for name in glob("out.h5.job/*") if "worker" not in name and "claim" not in name] == []
    assert os.path.exists("out.h5.job") == bool(machine)


@needs_posix("fork and zombies")
def test_a_zombie_that_still_has_threads_is_not_dead_for_certain() -> None:
    """Its main thread is over, another one may be amid a write."""
    process = os.fork()
    if not process:
        try:
            threading.Thread(target=threading.Event().wait).start()
            os.kill(os.getpid(), signal.SIGSTOP)  # the start time of a zombie cannot be read
            ctypes.CDLL(None).pthread_exit(None)
        finally:
            os._exit(1)
    try:
        assert os.WIFSTOPPED(os.waitpid(process, os.WUNTRACED)[1])
        me = this_process()
        who = ProcessInfo(me.host, me.machine, process, claims.host.process_start(process), 0.0)
        os.kill(process, signal.SIGCONT)
        while b") Z " not in Path(f"/proc/{process}/stat").read_bytes():
            time.sleep(0.01)
        assert not who.is_dead
    finally:
        os.kill(process, signal.SIGKILL)
        os.waitpid(process, 0)
    assert who.is_dead


@pytest.mark.parametrize("which", [1, 2])
def test_a_lost_reply_of_an_heirs_links_costs_nothing(here, which) -> None:
    case = CASES[1]
    make(case)
    expected = unbroken(case)
    assert run(command(case), KilledAtCommit(4)) == -signal.SIGKILL
    count = []

    def lost(usual, source, target, *more, **named):
        usual(source, target, *more, **named)
        if ".states" in target:
            count.append(target)
            if len(count) == which:
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), target)

    assert run(command(case), Fault("link", 1, lost, always=True)) == 0, log()
    assert digest() == expected


@pytest.mark.parametrize(
    "argv", [["resume", "out.h5"], ["verify", "out.h5", "--partial"], ["status", "out.h5"]], ids=" ".join
)
def test_a_job_that_ends_when_its_record_was_just_read_is_called_finished(here, argv) -> None:
    make(CASE)
    assert run(command(CASE), KilledAtCommit(3)) == -signal.SIGKILL

    def others_finish() -> None:
        modules = [import_module(f"cqsa_arrays.durable.{name}") for name in ("opening", "saved", "status")]
        usual = modules[0].require_job

        def require_job(folder):
            for module in modules:
                module.require_job = usual
            job = usual(folder)
            assert os.waitpid(start(command(CASE), said="others.log"), 0)[1] == 0
            return job

        for module in modules:
            module.require_job = require_job

    code = run(argv, others_finish)
    assert code == (2 if argv[0] == "verify" else 0), log()
    assert code == 0 or "It is finished: cqsa verify checks it." in log()


def test_the_directory_of_a_job_may_go_when_it_has_been_read(here) -> None:
    """Only a scratch directory that is gone is to be put back."""
    make(CASE)
    assert run(command(CASE), KilledAtCommit(3)) == -signal.SIGKILL
    folder = JobFolder("out.h5")
    job = read_job_record(folder)
    shutil.rmtree(folder.job_directory(job.key))
    job.require_scratch()
