"""What the disk and the system do to a job; each is done for real to a process of its own."""

from __future__ import annotations

import os
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest
from support.cases.durable_cases import (
    AtCommit,
    Fault,
    command,
    digest,
    log,
    make,
    run,
    unbroken,
)
from support.cases.durable_steps import first_and_middle, system_calls
from support.cases.fault_cases import CASE, broken, goes_on, refused
from support.systems import require_linux

from cqsa_arrays.storage.integrity.content import BLOCKS

# The reads before a job begins: samples of q, k and v and of the file's bytes, a full hash of each head, and the file's
# bytes again.
BYTE_SAMPLES = 3 * 6
SAMPLED = 3 * BLOCKS + BYTE_SAMPLES
BEGUN = SAMPLED + 3 * CASE.spec.heads + BYTE_SAMPLES
# Faults are planted in positioned reads. A copy from a map that fails is repeated by one; see test_mapped.py.
POSITIONED = [*command(CASE), "--reads", "positioned"]

# ---- reads and writes


@pytest.mark.parametrize("at", [1, 20, 60])
def test_a_read_that_fails(here, at) -> None:
    make(CASE)
    expected = unbroken(CASE)
    assert run(POSITIONED, Fault("preadv", at + BEGUN, broken, always=True)) == 2  # reading ahead is no matter
    assert "Input/output error" in log()
    assert "committed work is kept, so continue with: cqsa resume out.h5" in log()
    goes_on(expected)


def test_short_reads_and_writes(here) -> None:
    make(CASE)
    expected = unbroken(CASE)

    def short() -> None:
        read, write = os.preadv, os.pwrite
        os.preadv = lambda fd, buffers, at: read(fd, [buffers[0][: max(1, len(buffers[0]) // 3)]], at)
        os.pwrite = lambda fd, data, at: write(fd, data[: max(1, len(data) // 2)], at)

    assert run(POSITIONED, short) == 0, log()
    assert digest() == expected


@pytest.mark.parametrize("call", ["pwrite", "fsync"])
def test_a_write_that_fails(here, call) -> None:
    make(CASE)
    expected = unbroken(CASE)
    assert run(command(CASE), Fault(call, 12, broken, always=True)) == 2
    assert "Input/output error" in log()
    goes_on(expected)


def broken_and_told(usual, *arguments, **named):
    with open("met", "w"):
        raise OSError(5, "Input/output error")


@pytest.mark.slow
@pytest.mark.parametrize(
    "call",
    [
        "fsync",
        "link",
        "listdir",
        "mkdir",
        "open",
        "posix_fallocate",
        "pwrite",
        "remove",
        "rename",
        "replace",
        "rmdir",
        "write",
    ],
)
def test_a_call_that_fails_once_anywhere_costs_one_line_and_no_work(here, call) -> None:
    """Making the job, committing, giving the output its name, removing what is left."""
    make(CASE)
    expected = unbroken(CASE)
    calls = first_and_middle(system_calls(command(CASE), [call]))
    assert calls
    for failing in calls:
        print(failing)
        code = run(command(CASE), failing.replaced_by(broken_and_told))
        os.remove("met")
        if code != 0:
            assert code == 2
            assert "Input/output error" in log()
            assert "Traceback" not in log(), log()
            assert run([*command(CASE), *(["--overwrite"] if os.path.exists("out.h5") else [])]) == 0, log()
        assert digest() == expected
        os.remove("out.h5")
        if os.listdir() != ["qkv.h5"]:  # a removal has failed: the next job clears the rest away
            goes_on(expected)
            os.remove("out.h5")


# ---- inputs


def test_an_input_that_is_cut_short_while_it_is_read(here) -> None:
    make(CASE)
    expected = unbroken(CASE)
    shutil.copy2("qkv.h5", "kept.h5")

    def cut(usual, *arguments):
        os.truncate("qkv.h5", 8192)
        return usual(*arguments)

    assert run(command(CASE), Fault("preadv", 120, cut)) == 2
    assert "qkv.h5" in log()
    assert "Traceback" not in log()
    refused("truncated")
    shutil.copy2("kept.h5", "qkv.h5")
    goes_on(expected)


def edit_input(usual, *arguments):
    with open("qkv.h5", "r+b") as file:
        file.seek(200_000)
        file.write(b"other" * 10_000)
    return usual(*arguments)


def test_an_input_that_changes_while_it_is_read(here) -> None:
    make(CASE)
    expected = unbroken(CASE)
    shutil.copy2("qkv.h5", "kept.h5")
    assert run(POSITIONED, Fault("preadv", BEGUN + 2, edit_input)) == 2
    assert "changed while it was being read" in log()
    refused("not the input that the unfinished job of out.h5 began with")
    shutil.copy2("kept.h5", "qkv.h5")
    goes_on(expected)


@pytest.mark.parametrize(
    ("fault", "message"), [(edit_input, "changed while it was being read"), (broken, "output error")]
)
def test_no_job_begins_with_a_hash_that_is_in_doubt(here, fault, message) -> None:
    """It might match neither the old input nor the new one."""
    make(CASE)
    expected = unbroken(CASE)
    shutil.copy2("qkv.h5", "kept.h5")
    assert run(POSITIONED, Fault("preadv", SAMPLED + 2, fault)) == 2
    assert message in log()
    shutil.copy2("kept.h5", "qkv.h5")
    goes_on(expected)


def test_another_input_of_the_same_size_and_time(begun) -> None:
    before = os.stat("qkv.h5")
    data = bytearray(Path("qkv.h5").read_bytes())
    half = len(data) // 2
    data[half:] = np.random.default_rng(3).permutation(np.frombuffer(data[half:], "u1")).tobytes()
    Path("qkv.h5").write_bytes(data)
    os.utime("qkv.h5", ns=(before.st_atime_ns, before.st_mtime_ns))
    refused("(differences: sampled values)")


@pytest.mark.parametrize(
    ("more", "says"),
    [
        (["--scale", "0.5"], "scale: the unfinished job of out.h5 has another one (this call: 0.5; the job: 0.25)"),
        (["--dtype", "float64"], "(this call: float64; the job: float32)"),
        (["--offset", "3"], "(this call: causal, offset 3; the job: causal, offset 0)"),
        (["--lanes", "2"], "lanes: it is 2, but the unfinished job has 1"),
    ],
)
def test_another_problem_is_refused(begun, more, says) -> None:
    refused(says, *command(CASE), *more)
    goes_on(begun)


def test_another_budget_goes_on_with_the_plan_that_was_begun(begun) -> None:
    assert run([*command(CASE)[:-3], "--chunks", "3", "--causal", "--memory", "64MiB"]) == 0, log()
    assert digest() == begun


def test_a_budget_that_is_too_small_to_go_on(begun) -> None:
    refused("memory: ", "resume", "out.h5", "--memory", "100KiB")
    goes_on(begun)


# ---- the disk


@pytest.fixture
def small_disk(here):
    """Mounts a file system of so many KiB at ``disk``; skips where that is not allowed."""
    require_linux("tmpfs")
    place = here / "disk"
    place.mkdir()

    def mount(kib: int) -> Path:
        done = subprocess.run(
            ["mount", "-t", "tmpfs", "-o", f"size={kib}k", "tmpfs", place], capture_output=True, text=True
        )
        if done.returncode:
            pytest.skip(f"cannot mount a file system: {done.stderr.strip()}")
        return place

    yield mount
    subprocess.run(["umount", "-l", place], capture_output=True)


@pytest.mark.parametrize("kib", [64, 450, 800])
def test_a_disk_that_is_full_at_the_start(small_disk, kib) -> None:
    """No room for the output, for the states, for the record."""
    small_disk(kib)
    make(CASE)
    argv = ["disk/out.h5" if word == "out.h5" else word for word in command(CASE)]
    assert run(argv) == 2
    assert "No space left on device" in log() or "disk is full" in log(), log()
    assert os.listdir("disk") == []


def test_a_disk_that_becomes_full(small_disk) -> None:
    small_disk(4000)
    make(CASE)
    argv = ["disk/out.h5" if word == "out.h5" else word for word in command(CASE)]
    assert run(argv) == 0, log()
    expected = digest("disk/out.h5")
    os.remove("disk/out.h5")

    def fill() -> None:
        with open("disk/filler", "wb", buffering=0) as file, suppress(OSError):
            while True:
                file.write(bytes(4096))

    assert run(argv, AtCommit(2, fill)) == 2
    assert "full" in log() or "No space left on device" in log(), log()
    os.remove("disk/filler")
    assert run(argv) == 0, log()
    assert digest("disk/out.h5") == expected


def test_a_folder_that_is_removed_while_it_is_written(here) -> None:
    make(CASE)
    os.mkdir("sub")
    argv = ["sub/out.h5" if word == "out.h5" else word for word in command(CASE)]
    assert run(argv, AtCommit(2, lambda: shutil.rmtree("sub"))) == 2
    assert "Traceback" not in log()
    assert "out.h5" in log()
    os.mkdir("sub")
    assert run(argv) == 0, log()
