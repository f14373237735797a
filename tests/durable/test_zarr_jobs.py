"""Jobs with a Zarr output: kills, late workers, full disks and power loss while the store is copied and published."""

from __future__ import annotations

import errno
import os
import random
import shutil
import signal
from functools import partial
from glob import glob
from itertools import count
from pathlib import Path

import pytest
from support.cases.durable_cases import Case, Fault, Killed, command, die, log, make, run
from support.cases.durable_steps import expire_claims, held
from support.disks.power_loss import ToFile, lay_out

from cqsa_arrays.cli import main
from cqsa_arrays.durable import running
from cqsa_arrays.durable.workers import claims
from cqsa_arrays.storage import InputSpec
from cqsa_arrays.storage.writing import zarr_output

CASE = Case("zarr", InputSpec(tokens=301, heads=1, head_dim=16, dtype="float32"), ("--chunks", "3", "--lanes", "2"))
ATTEND = command(CASE, "-o", "out.zarr")
OVERWRITE = [*ATTEND, "--overwrite"]


def content(store="out.zarr"):
    return {path.relative_to(store): path.read_bytes() for path in Path(store).rglob("*") if path.is_file()}


@pytest.fixture
def expected(here, monkeypatch):
    """The files of an uninterrupted run, with two chunks in each array."""
    monkeypatch.setattr(zarr_output, "MAX_CHUNK_BYTES", 10_000)
    make(CASE)
    assert main(ATTEND) == 0
    files = content()
    assert len(files) == 7
    shutil.rmtree("out.zarr")
    return files


def old_store():
    os.makedirs("out.zarr/out")
    Path("out.zarr/zarr.json").write_text(
        '{"zarr_format": 3, "node_type": "group", "attributes": {"creator": "cqsa_arrays 0.1.0"}}'
    )
    Path("out.zarr/out/c.9").write_text("old")
    return content()


def before_call(module, name, action):
    """Make this process run ``action`` before its first call of a function."""
    usual = getattr(module, name)

    def call(*arguments, **named):
        setattr(module, name, usual)
        action()
        return usual(*arguments, **named)

    setattr(module, name, call)


def ends_with(expected, argv=("resume", "out.zarr")):
    assert main(list(argv)) == 0
    assert content() == expected
    assert set(os.listdir()) - {"run.log", "late.log"} == {"out.zarr", "qkv.h5"}
    shutil.rmtree("out.zarr")


@pytest.mark.slow
def test_killed_at_each_step_of_the_copy_and_of_replacing_a_store(expected, monkeypatch):
    monkeypatch.setattr(Killed, "NAMES", ("mkdir", "fsync", "rename", "rmdir"))
    visible = []
    for step in count(1):
        old = old_store()
        code = run(OVERWRITE, partial(before_call, zarr_output, "write_store", Killed(step, "before")))
        if code == 0:
            break
        assert code == -signal.SIGKILL, log()
        visible.append([old, {}, expected].index(content()))
        ends_with(expected)
    assert visible == sorted(visible)
    assert set(visible) == {0, 1, 2}


@pytest.mark.parametrize("step", ["_copy_chunk", "publish_store"])
@pytest.mark.parametrize("has_old_store", [False, True])
def test_a_late_worker_leaves_the_published_store(expected, step, has_old_store, monkeypatch):
    def overtake():
        expire_claims()
        before_call(running, "remove_job", die)

    monkeypatch.setattr(claims.Worker, "_beat", lambda worker: None)  # a heartbeat would keep the claim alive
    if has_old_store:
        old_store()
    with held(OVERWRITE, partial(before_call, zarr_output, step), "late.log") as late:
        assert run(OVERWRITE, overtake) == -signal.SIGKILL, log()
        assert late.release() == 0, Path("late.log").read_text()
    ends_with(expected)


def test_the_copy_continues_after_a_full_disk(expected):
    def full(usual, *arguments):
        raise OSError(errno.ENOSPC, "No space left on device")

    assert run(ATTEND, partial(before_call, zarr_output, "write_store", Fault("pwrite", 4, full))) == 2
    assert "No space left on device" in log()
    assert not os.path.exists("out.zarr")
    (chunk,) = glob("out.zarr.job/*/store/out/*")
    with open(chunk, "rb") as copied:
        assert main(ATTEND) == 0
        assert os.path.samestat(os.fstat(copied.fileno()), os.stat("out.zarr/out/c.0.0.0.0"))
    ends_with(expected)


def test_renames_may_succeed_and_report_an_error(expected):
    def reply_lost(usual, *arguments):
        usual(*arguments)
        raise FileNotFoundError(errno.ENOENT, "No such file or directory")

    def lose_replies():
        for name in ("rename", "replace"):
            Fault(name, 1, reply_lost, always=True)()

    old_store()
    assert run(OVERWRITE, partial(before_call, zarr_output, "write_store", lose_replies)) == 0, log()
    ends_with(expected)


def test_a_folder_that_appears_meanwhile_is_kept(expected):
    assert run(OVERWRITE, partial(before_call, zarr_output, "write_store", lambda: os.makedirs("out.zarr/mine"))) == 2
    assert "Move it away, and resume" in log()
    os.removedirs("out.zarr/mine")
    ends_with(expected)


@pytest.mark.parametrize("step", [(zarr_output, "_write_metadata"), (running, "remove_job")])
def test_restart_drops_a_job_whose_store_is_incomplete_or_removed(expected, step):
    assert run([*ATTEND, "--causal"], partial(before_call, *step, die)) == -signal.SIGKILL
    shutil.rmtree("out.zarr", ignore_errors=True)
    ends_with(expected, [*ATTEND, "--restart"])


@pytest.mark.slow
def test_power_loss_leaves_the_whole_store_or_none(expected, tmp_path_factory):
    recorder = ToFile(tmp_path_factory.mktemp("recording") / "events")
    assert run(ATTEND, recorder) == 0, log()
    recording = recorder.read()
    renames = [i for i, event in enumerate(recording.events) if event[0] == "rename"]
    for cut in renames[-11:]:  # seven files, F3, F4, E1 and E2
        for seed in range(2):
            lay_out(recording.at(cut + 1, random.Random(2 * cut + seed)), {"qkv.h5"})
            assert not os.path.exists("out.zarr") or content() == expected
            assert main(ATTEND) == 0
            assert content() == expected
