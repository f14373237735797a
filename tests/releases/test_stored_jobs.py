"""The outputs and unfinished jobs of every release open whole, and continue from their last commit."""

import errno
import json
import os
import signal
import sqlite3
import zlib
from contextlib import closing
from itertools import count
from pathlib import Path

import h5py
import numpy as np
import pytest
from store_release import INPUTS, JOBS, RELEASES_WITH_JOBS
from support.cases.durable_cases import Killed, log, run, start, wait
from support.command_line import run_command
from support.systems import needs_posix

import cqsa_arrays as cqsa
from cqsa_arrays.calls import placement
from cqsa_arrays.durable import JobFolder, format1, require_job
from cqsa_arrays.kernels.cpu.processor import this_instruction_set
from cqsa_arrays.system.platforms import host
from cqsa_arrays.verification.partial import verify_partial

FORMAT_1 = "dc534db"
# Releases whose attention has today's bits on the CPU. A change of bits removes them here, and needs a new version.
SAME_BITS = {
    "68f75de",
    "e334379",
    "9495188",
    "07f6aac",
    "52b292f",
    "d7eaeb2",
    "389a88d",
    "299b0d4",
    "ccb3ea6",
    "ebf2623",
    "07c8cddf",
    "28958d4d",
    "f8de3c24",
    "6cca8afd",
}
RESUME = ["resume", "out.h5", "--quiet"]
every_job = pytest.mark.parametrize(
    ("release", "name"), [(release, name) for release in RELEASES_WITH_JOBS for name in JOBS]
)


def files():
    return {path: path.read_bytes() for path in Path().rglob("*") if path.is_file() and path.suffix != ".lock"}


def repeat_call():
    return cqsa.attention(*INPUTS, causal=True, device="cpu", out="out.h5", options=cqsa.Options(durable=True))


def assert_finished():
    with h5py.File("out.h5") as out, h5py.File("finished.h5") as expected:
        for name in ("out", "lse"):
            np.testing.assert_allclose(out[name], expected[name], rtol=0, atol=3e-6, equal_nan=False)
    assert {name for name in os.listdir() if not name.endswith(".log")} == {"finished.h5", "out.h5", "qkv.h5"}


@every_job
def test_outputs_open_and_verify(unpack, release, name):
    unpack(release, name)
    assert cqsa.status("finished.h5").finished
    assert cqsa.verify("finished.h5", **dict(zip("qkv", INPUTS, strict=True))).passed


@every_job
def test_jobs_are_inspected_without_a_change(unpack, release, name):
    unpack(release, name)
    before, status = files(), cqsa.status("out.h5")
    assert 0.4 < status.share < 0.8
    assert [lane.done for lane in status.lanes] == ([False] if JOBS[name]["lanes"] == 1 else [True, False, False])
    assert verify_partial("out.h5").passed
    assert files() == before


@every_job
def test_jobs_continue_from_their_last_commit(unpack, capsys, release, name):
    unpack(release, name)
    status = cqsa.status("out.h5")
    with h5py.File("out.h5.part") as part:
        committed = {array: part[array][...] for array in ("out", "lse")}
    moves = require_job(JobFolder("out.h5")).arithmetic not in ("", this_instruction_set())
    outcome = run_command(capsys, *RESUME, "--json", *["--device", "cpu"] * moves)
    assert outcome.code == 0, outcome.err
    assert json.loads(outcome.out)["computed_pairs"] == status.pairs - status.done_pairs
    assert_finished()
    assert cqsa.verify("out.h5").passed
    with h5py.File("out.h5") as out, h5py.File("finished.h5") as expected:
        creator = f"cqsa_arrays {cqsa.__version__}"
        assert ("versions" in out.attrs) == (expected.attrs["creator"] != creator)
        for array in ("out", "lse"):
            is_kept = committed[array] != 0  # rows that are not written yet are zeros
            np.testing.assert_array_equal(out[array][...][is_kept], expected[array][...][is_kept])
            if release in SAME_BITS and not moves:
                np.testing.assert_array_equal(out[array], expected[array])


@pytest.mark.parametrize("name", JOBS)
def test_the_call_that_began_a_job_migrates_it_and_then_finds_it_finished(unpack, caplog, name):
    unpack(FORMAT_1, name)
    caplog.set_level("INFO", "cqsa_arrays")
    os.utime("qkv.h5", (1, 1))
    for _ in range(2):
        repeat_call()
        assert_finished()
        later_ns = host.change_time_ns("qkv.h5") + 10**9  # whatever the resolution of the disk's times
        os.utime("out.h5", ns=(later_ns, later_ns))
    assert caplog.text.count("the last bits may differ") == 1
    assert caplog.text.count("q, k, v: the job began with other files") == 1


@pytest.mark.parametrize("release", RELEASES_WITH_JOBS)
def test_a_job_of_the_cpu_stays_there_beside_a_gpu(unpack, monkeypatch, release):
    unpack(release, "cqs-1")
    monkeypatch.setattr(placement, "_has_cupy", lambda _: True)
    plan = cqsa.plan(*INPUTS, causal=True, out="out.h5", options=cqsa.Options(durable=True))
    assert (plan.device, plan.device_reason) == ("cpu", "the job was begun there")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["cqs-3", "rectangular-3"])
def test_a_migration_is_killed_at_every_step(unpack, name):
    unpack(FORMAT_1, name)
    committed = cqsa.status("out.h5").done_pairs
    expected = repeat_call()[...]
    for step in count(1):
        unpack(FORMAT_1, name)
        assert run(RESUME, Killed(step, "half")) == -signal.SIGKILL, log()
        if any(Path().glob("out.h5.job/*/lane-1.claim-2")):  # it has begun to compute
            break
        assert cqsa.status("out.h5").done_pairs == committed, step
        np.testing.assert_array_equal(repeat_call()[...], expected)
        assert_finished()
    assert step > 30


def test_several_workers_meet_a_job_of_format_1(unpack):
    unpack(FORMAT_1, "cqs-3")
    workers = [start(["lane", "out.h5", "--lane", str(lane)], said=f"{lane}.log") for lane in (1, 2)]
    codes = [wait(worker) for worker in workers]
    printed = "".join(path.read_text() for path in Path().glob("*.log"))
    assert codes == [0, 0], printed
    assert printed.count("the last bits may differ") == 1
    cqsa.resume("out.h5")
    assert_finished()


def test_a_disk_without_hard_links(unpack, monkeypatch):
    def link(*paths):
        raise OSError(errno.EPERM, "no links")

    unpack(FORMAT_1, "rectangular-3")
    monkeypatch.setattr(os, "link", link)
    cqsa.resume("out.h5")
    assert_finished()


@pytest.mark.parametrize(
    ("damage", "message"),
    [("input", "is not the input"), ("rows", "differ from what"), ("states", "damaged"), ("ledger", "checksum")],
)
def test_a_refused_migration_changes_nothing(unpack, damage, message):
    unpack(FORMAT_1, "cqs-1")
    if damage == "states":
        [states] = Path().glob("out.h5.job/*-states-0")
        states.write_bytes(bytes(states.stat().st_size))
    elif damage == "ledger":
        with closing(sqlite3.connect("out.h5.job/ledger.sqlite", isolation_level=None)) as ledger:
            ledger.execute("UPDATE facts SET value = replace(value, '1', '2') WHERE name = 'lane/0'")
    else:
        with h5py.File("qkv.h5" if damage == "input" else "out.h5.part", "r+") as file:
            file["k" if damage == "input" else "out"][0, 0] = 7
    before = files()
    with pytest.raises(cqsa.StorageError, match=message):
        cqsa.resume("out.h5")
    assert files() == before
    cqsa.attention(*INPUTS, out="out.h5", options=cqsa.Options(durable=True, restart=True))
    assert not os.path.exists("out.h5.job")


def test_another_problem_does_not_take_the_job(unpack):
    unpack(FORMAT_1, "cqs-1")
    before = files()
    with pytest.raises(cqsa.ArgumentError, match=r"mask: .*this call: full"):
        cqsa.attention(*INPUTS, device="cpu", out="out.h5", options=cqsa.Options(durable=True))
    assert files() == before


def test_a_job_that_its_release_still_computes_is_left_alone(unpack, monkeypatch):
    unpack(FORMAT_1, "cqs-1")
    monkeypatch.setattr(format1, "LOCK_WAIT_S", 0)
    before = files()
    with closing(sqlite3.connect(*Path().glob("out.h5.job/*-0.lock"), isolation_level=None)) as lock:
        lock.execute("BEGIN EXCLUSIVE")
        with pytest.raises(cqsa.JobBusyError, match="an earlier version"):
            cqsa.resume("out.h5")
        with pytest.raises(cqsa.ArgumentError, match="Stop that process"):
            cqsa.attention(*INPUTS, out="out.h5", options=cqsa.Options(durable=True, restart=True))
    assert files() == before


def test_a_job_that_was_killed_after_it_named_its_output(unpack):
    unpack(FORMAT_1, "cqs-1")
    os.remove("out.h5.part")
    os.link("finished.h5", "out.h5")
    assert cqsa.status("out.h5").finished
    cqsa.resume("out.h5")
    assert_finished()


def test_a_commit_that_is_made_while_the_migration_waits_is_kept(unpack, monkeypatch, capsys):
    unpack(FORMAT_1, "cqs-1")
    path, status, lock = Path("out.h5.job/ledger.sqlite"), cqsa.status("out.h5"), format1._lock
    committed = path.read_bytes()
    with closing(sqlite3.connect(path, isolation_level=None)) as ledger:
        ledger.execute("DELETE FROM facts WHERE name != 'job'")

    def commit_and_release(name, locks):
        if name.endswith("-0.lock"):
            path.write_bytes(committed)
        return lock(name, locks)

    monkeypatch.setattr(format1, "_lock", commit_and_release)
    assert json.loads(run_command(capsys, *RESUME, "--json").out)["computed_pairs"] == status.pairs - status.done_pairs


@needs_posix("jobs of format 1 that began on it")
def test_an_input_that_was_written_in_its_place_is_refused_until_it_is_trusted(unpack):
    unpack(FORMAT_1, "cqs-1")
    old_path = require_job(JobFolder("out.h5")).inputs["q"]["path"]
    with closing(sqlite3.connect("out.h5.job/ledger.sqlite", isolation_level=None)) as ledger:
        [text] = ledger.execute("SELECT value FROM facts WHERE name = 'job'").fetchone()
        text = text.replace(old_path, os.path.abspath("qkv.h5"))
        checksum = zlib.crc32(f"job\0{text}".encode())
        ledger.execute("UPDATE facts SET value = ?, checksum = ? WHERE name = 'job'", (text, checksum))
    os.utime("qkv.h5", (1, 1))
    with pytest.raises(cqsa.StorageError, match=r"was written since.*check_inputs='trust'"):
        cqsa.resume("out.h5")
    cqsa.resume("out.h5", check_inputs="trust")
    assert_finished()


@pytest.mark.parametrize("name", ["out.npy", "out.nc"])
def test_a_job_with_the_extension_of_another_format_continues_under_a_new_name(unpack, name):
    unpack(FORMAT_1, "cqs-1")
    for suffix in (".part", ".job"):
        os.rename(f"out.h5{suffix}", name + suffix)
    with pytest.raises(cqsa.ArgumentError, match=f"Rename {name}.part to {name}.h5.part"):
        cqsa.resume(name)
    for suffix in (".part", ".job"):
        os.rename(name + suffix, f"{name}.h5{suffix}")
    cqsa.resume(f"{name}.h5")
    os.rename(f"{name}.h5", "out.h5")
    assert_finished()


def test_a_lost_output_is_named(unpack):
    unpack(FORMAT_1, "rectangular-1")
    os.remove("out.h5.part")
    for function in (verify_partial, cqsa.resume):
        with pytest.raises(cqsa.StorageError, match=r"out\.h5\.part"):
            function("out.h5")
