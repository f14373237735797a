"""Files on which HDF5 itself crashes or never comes back: met in a child process, named, and left alone."""

from __future__ import annotations

import ctypes
import os
import signal
import sys
import time
from types import SimpleNamespace
from unittest import mock

import h5py
import numpy as np
import pytest
from support.command_line import run_command
from support.systems import needs_posix

from cqsa_arrays import StorageError
from cqsa_arrays.cli import trial


def crash() -> None:
    ctypes.string_at(0)


def compute_for_ever() -> None:
    while True:
        pass


def complain() -> None:
    os.write(1, b"in a child")
    raise KeyError("for the caller to meet again")


@needs_posix("fork")
def test_a_crash_is_named():
    with pytest.raises(StorageError, match=r"x\.h5:/q is damaged: HDF5 crashes \(SIGSEGV\) while reading its"):
        trial.run_in_child("x.h5:/q", crash)


@needs_posix("fork")
def test_a_loop_is_ended(monkeypatch):
    monkeypatch.setattr(trial, "CPU_SECONDS", 1)
    with pytest.raises(StorageError, match=r"x\.h5 is damaged: HDF5 hangs while reading its structure"):
        trial.run_in_child("x.h5", compute_for_ever)


@needs_posix("fork")
def test_sound_inputs_share_one_child():
    with mock.patch.object(os, "fork", wraps=os.fork) as fork:
        trial.try_each(["x.h5:/q", "x.h5:/k", "x.h5:/v"], str)
    assert fork.call_count == 1


@needs_posix("fork")
def test_the_input_that_crashes_is_named_even_after_one_that_raises():
    looks = {"x.h5:/q": complain, "x.h5:/k": crash, "x.h5:/v": list}
    with pytest.raises(StorageError, match=r"x\.h5:/k is damaged"):
        trial.try_each(list(looks), lambda place: looks[place]())


@pytest.mark.parametrize("look", [complain, lambda: sys.exit(3), lambda: None])
def test_errors_of_a_trial_read_are_left_to_the_caller(look, capfd):
    trial.run_in_child("x.h5", look)
    assert capfd.readouterr() == ("", "")


@pytest.mark.slow
def test_a_slow_disk_is_waited_for(monkeypatch, tmp_path):
    monkeypatch.setattr(trial, "CPU_SECONDS", 1)
    trial.run_in_child("x.h5", lambda: (time.sleep(1.5), (tmp_path / "read").touch()))
    assert (tmp_path / "read").exists()


@needs_posix("fork")
def test_an_interruption_ends_the_child_too(monkeypatch):
    """Ctrl-C while HDF5 is in a loop, and the command waits for it."""
    waitpid, children, codes = os.waitpid, [], []

    def interrupted_once(child: int, options: int) -> None:
        if not children:
            children.append(child)
            signal.raise_signal(signal.SIGINT)
        codes.append(os.waitstatus_to_exitcode(waitpid(child, options)[1]))

    monkeypatch.setattr(
        "cqsa_arrays.system.platforms.posix.os", SimpleNamespace(**vars(os) | {"waitpid": interrupted_once})
    )
    with pytest.raises(KeyboardInterrupt):
        trial.run_in_child("x.h5", compute_for_ever)
    assert codes == [-signal.SIGKILL]
    with pytest.raises(ProcessLookupError):
        os.kill(children[0], 0)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["info in.h5", "plan in.h5", "verify in.h5", "compare in.h5:/q in.h5:/k"])
def test_zeros_in_the_heap_of_attributes_do_not_stop_the_command(command, tmp_path, monkeypatch, capsys):
    """HDF5 2.0 reads an object of no size there, again and again."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(trial, "CPU_SECONDS", 1)
    with h5py.File("in.h5", "w") as file:
        for name in "qkv":
            file[name] = np.zeros((20, 8), "f4")
            file[name].attrs["layout"] = "nd"
    content = bytearray((tmp_path / "in.h5").read_bytes())
    heap = content.index(b"GCOL") + 16
    content[heap : heap + 1024] = bytes(1024)
    (tmp_path / "in.h5").write_bytes(content)
    done = run_command(capsys, *command.split())
    assert done.code == 2
    assert done.err.startswith(f"cqsa {command.split()[0]}: ")
    assert done.err.count("\n") == 1
    assert (tmp_path / "in.h5").read_bytes() == content
