"""``cqsa resume`` is advised only if it can continue the job. The tests follow the advice that is given."""

import errno
import json
import os
import pickle
import shlex
from unittest import mock

import h5py
import numpy as np
import pytest
import scipy.special
from support.command_line import run_without_trial

import cqsa_arrays as cqsa
from cqsa_arrays.storage.writing.creation import no_room_error
from cqsa_arrays.system.errors import DeviceMemoryError, JobStopped, KernelError, StopReason

X = np.random.default_rng(0).standard_normal((20, 3))
EXPECTED = scipy.special.softmax(X @ X.T / np.sqrt(3), axis=1) @ X
HINT = "; committed work is kept, so continue with: cqsa resume out.h5\n"
REPEAT = "; committed work is kept, so repeat this command to continue\n"
CALL = "the call that started it"


@pytest.fixture
def command(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    with h5py.File("x.h5", "w") as file:
        file["x"] = X
    return lambda line: run_without_trial(capsys, *shlex.split(line))


def attend(x="x.h5:/x", **options):
    return cqsa.attention(x, x, x, out="out.h5", device="cpu", options=cqsa.Options(durable=True, **options))


def doubled(row):
    return 2 * row


def map_rows(**options):
    return cqsa.map_rows(doubled, "x.h5:/x", out="out.h5", device="cpu", options=cqsa.Options(durable=True, **options))


def begin(call=attend):
    with pytest.raises(cqsa.JobStopped):
        call(max_time=0)


def check(expected=EXPECTED):
    np.testing.assert_allclose(cqsa.open("out.h5:/out")[...], expected, atol=1e-12)


def fails_without_hint(command, line):
    done = command(line)
    assert done.code == 2
    assert "committed work is kept" not in done.err
    return done.err


def caused(error, cause):
    error.__cause__ = cause
    return error


def system_error(number):
    return OSError(number, os.strerror(number))


@pytest.mark.parametrize(
    ("call", "expected"),
    [(lambda **options: attend(X, **options), EXPECTED), (map_rows, 2 * X)],
    ids=["arrays in memory", "function"],
)
def test_a_job_that_only_its_call_can_continue(call, expected, command):
    begin(call)
    for line in ("resume out.h5", "lane out.h5"):
        assert f"Repeat {CALL}" in fails_without_hint(command, line)
    fails_without_hint(command, "attend missing.h5 -o out.h5")
    assert command("status out.h5").out.endswith(f"resume it: repeat {CALL}\n")
    assert str(pickle.loads(pickle.dumps(cqsa.status("out.h5")))).endswith(CALL)
    assert not [name for name in json.loads(command("status out.h5 --json").out) if name.startswith("_")]
    assert command("verify out.h5").err.endswith(f"finish it by repeating {CALL}.\n")
    call()
    check(expected)


def test_a_status_that_an_earlier_release_has_pickled(command):
    begin()
    status = cqsa.status("out.h5")
    earlier = object.__new__(cqsa.JobStatus)
    earlier.__setstate__(status.__getstate__()[:12])
    assert str(earlier).endswith("resume it: cqsa resume out.h5")


@pytest.mark.parametrize(
    ("x", "ending"), [(X, "repeat the call"), ("x.h5:/x", "cqsa.resume('out.h5')")], ids=["X", "file"]
)
def test_an_interrupted_call(x, ending, command):
    begin(lambda **options: attend(x, **options))
    interrupted = mock.patch("cqsa_arrays.durable.run_durable", side_effect=JobStopped(StopReason.INTERRUPTED))
    with interrupted, pytest.raises(KeyboardInterrupt) as caught:
        attend(x)
    assert str(caught.value).endswith(ending)


@pytest.mark.parametrize("name", ["resume", "lane"])
def test_inputs_that_have_moved(name, command):
    begin()
    os.rename("x.h5", "moved.h5")
    assert "Name where it is now" in fails_without_hint(command, f"{name} out.h5")
    line = f"{name} out.h5 --q moved.h5 --k moved.h5 --v moved.h5"
    stopped = command(f"{line} --max-time 0")
    assert stopped.code == 3
    assert stopped.err.endswith(REPEAT)
    fails_without_hint(command, f"{name} out.h5")  # the job has not recorded the new places
    assert command(line).code == 0
    check()


def test_inputs_that_have_changed_or_are_damaged(command):
    begin()
    with h5py.File("x.h5", "r+") as file:
        file["x"][...] = X + 1
    assert "has changed" in fails_without_hint(command, "resume out.h5")
    os.truncate("x.h5", 1000)
    assert "truncated" in fails_without_hint(command, "resume out.h5")


@pytest.mark.parametrize("line", ["lane out.h5 --lane 7", "resume out.h5 --device abacus"])
def test_an_option_that_is_refused(line, command):
    begin()
    assert "unrecognized" not in fails_without_hint(command, line)


@pytest.mark.parametrize(
    "error",
    [
        cqsa.BudgetError("the job's budget is too small on this machine"),
        cqsa.DeviceError("no driver"),
        caused(KernelError("it does not compile"), RuntimeError()),
        caused(cqsa.StorageError("cannot open it"), system_error(errno.EACCES)),
        system_error(errno.EROFS),
    ],
    ids=str,
)
def test_a_failure_that_lasts(error, command):
    begin()
    with mock.patch("cqsa_arrays.durable.run_durable", side_effect=error):
        fails_without_hint(command, "resume out.h5")


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (no_room_error("out.h5.part", 100, RuntimeError("a full disk without a number")), 2),
        (caused(cqsa.StorageError("cannot write"), system_error(errno.ENOSPC)), 2),
        (system_error(errno.EIO), 2),
        (MemoryError(), 2),
        (DeviceMemoryError("the GPU is full", 0), 2),
        (caused(cqsa.DeviceError("the GPU has failed"), RuntimeError()), 2),
        (KeyboardInterrupt(), 130),
        (JobStopped(StopReason.TIME_LIMIT), 3),
    ],
    ids=["no room", "full disk", "read", "memory", "GPU memory", "GPU", "interrupt", "time limit"],
)
def test_a_failure_that_can_pass(error, code, command):
    begin()
    with mock.patch("cqsa_arrays.durable.run_durable", side_effect=error):
        outcomes = [command("resume out.h5"), command("lane out.h5")]
    assert [(done.code, done.err[-len(HINT) :]) for done in outcomes] == [(code, HINT)] * 2
    assert command("resume out.h5").code == 0
    check()


@pytest.mark.parametrize("line", ["attend missing.h5 -o out.h5", "resume out.h5 --memory 1K"])
def test_a_fault_that_a_plain_resume_avoids(line, command):
    begin()
    assert command(line).err.endswith(HINT)
    assert command("resume out.h5").code == 0
    check()
