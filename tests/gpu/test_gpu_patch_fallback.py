"""If CuPy's copy cannot make patches, the host makes them, with the same bits and one warning."""

import errno
import os
import subprocess
import sys
import threading
from functools import partial

import numpy as np
import pytest
from support import mock_cuda
from support.cases.device_patch_cases import StopAt, boxes_of_at_most, output_bytes, random_job
from support.command_line import run_command
from support.mock_cuda.linking import FUNCTIONS
from support.requests import attention_request

import cqsa_arrays as cqsa
from cqsa_arrays.calls.prepare import prepared
from cqsa_arrays.calls.resumable.share import run_share
from cqsa_arrays.durable import Share
from cqsa_arrays.kernels.cuda.failures import COMPUTES_INSTEAD, failures_on, has_used_substitute
from cqsa_arrays.verification import device_check

pytest.importorskip("cupy")
from support.sabotage import as_in_a_new_process

from cqsa_arrays.engine.cuda import patch_self_test
from cqsa_arrays.engine.cuda.patches import DevicePatches

pytestmark = [pytest.mark.usefixtures("gpu", "no_race", "folder", "no_thread_is_left"), pytest.mark.mock_ci]
BOX_BYTES = 4096
SEND = DevicePatches._send


def fail_to_compile(*_):
    raise OSError(errno.EROFS, "Read-only file system", "kernel.cubin")


def send_other_cells(maker, padded, *arguments):
    SEND(maker, np.roll(padded, 1), *arguments)
    maker._upload.copy_stream.synchronize()  # before those cells are freed


@pytest.mark.usefixtures("sabotage")
@pytest.mark.parametrize("faulty_send", [fail_to_compile, send_other_cells])
def test_a_job_is_resumed_with_the_patches_of_the_host(monkeypatch, caplog, faulty_send):
    job = random_job(np.random.default_rng(1), (30, 33))
    with boxes_of_at_most(BOX_BYTES) as early_blocks:
        expected = output_bytes(job)
        with prepared(attention_request(**job)) as begun, pytest.raises(cqsa.JobStopped):
            run_share(begun, Share(), StopAt(3))
    assert early_blocks
    assert not has_used_substitute()

    as_in_a_new_process()
    monkeypatch.setattr(DevicePatches, "_send", faulty_send)
    with boxes_of_at_most(BOX_BYTES) as late_blocks:
        assert output_bytes(job) == expected
        assert output_bytes(job) == expected  # a new job
    assert not late_blocks
    assert caplog.text.count(COMPUTES_INSTEAD) == 1
    assert has_used_substitute()
    assert bool(failures_on(0)) == (faulty_send is send_other_cells)


@pytest.mark.usefixtures("sabotage")
def test_the_doctor_reports_wrong_patches(monkeypatch, capsys):
    monkeypatch.setattr(device_check, "CASES", [device_check.SLIDING_CASE])
    monkeypatch.setattr(DevicePatches, "_send", send_other_cells)
    outcome = run_command(capsys, "doctor", "--check", "--quick")
    assert outcome.code == 1
    assert "CuPy's copy of patches fails its self-test" in outcome.out


@pytest.mark.skipif(not mock_cuda.enabled(), reason="needs the mock")
def test_readers_launch_no_copy_that_has_had_no_trial(monkeypatch):
    """CuPy would compile that copy in the reader, where a failure ends the call."""
    kernels = {"trial": set(), "reader": set()}

    def send(maker, padded, *arguments):
        launched = kernels["trial" if padded.dtype.kind == "u" else "reader"]
        with lock, monkeypatch.context() as scope:
            scope.setitem(FUNCTIONS, "cuLaunchKernel", partial(note_launch, launched, threading.get_ident()))
            SEND(maker, padded, *arguments)

    def note_launch(launched, sender, function, *arguments):
        if threading.get_ident() == sender:
            launched.add(function)
        return launch(function, *arguments)

    launch = FUNCTIONS["cuLaunchKernel"]
    lock = threading.Lock()
    monkeypatch.setattr(patch_self_test, "_PASSED", set())
    monkeypatch.setattr(DevicePatches, "_send", send)
    with boxes_of_at_most(BOX_BYTES):
        output_bytes(random_job(np.random.default_rng(1), (30, 33)))
    assert len(kernels["reader"]) > 1
    assert kernels["reader"] <= kernels["trial"]


# CuPy keeps its kernels in memory, so only a new process has to compile them.
WITHOUT_COMPILER = """
import errno, os, sys
import cuda.pathfinder
import numpy as np
from support.cases.device_patch_cases import boxes_of_at_most, output_bytes, random_job

def open_read_only(path, flags, *arguments, usual=os.open, **keywords):
    if str(path).startswith(os.environ["CUPY_CACHE_DIR"]) and flags & os.O_CREAT:
        raise OSError(errno.EROFS, "Read-only file system", str(path))
    return usual(path, flags, *arguments, **keywords)

if sys.argv[1] == "headers":
    cuda.pathfinder.find_nvidia_header_directory = lambda *_, **__: None
else:
    os.open = open_read_only
job = random_job(np.random.default_rng(1), (30, 33))
with boxes_of_at_most(0):
    expected = output_bytes(job)
with boxes_of_at_most(4096) as blocks:
    assert output_bytes(job) == expected
assert not blocks
"""


@pytest.mark.skipif(not mock_cuda.enabled(), reason="a real machine may have headers in other places")
@pytest.mark.parametrize(("lack", "remedy"), [("headers", "pip install 'cupy"), ("cache", "set CUPY_CACHE_DIR")])
def test_cupy_may_lack_its_headers_or_its_cache(folder, lack, remedy):
    cache = folder / "cache"
    cache.mkdir()
    environment = os.environ | {"CUPY_CACHE_DIR": str(cache)}
    command = [sys.executable, "-c", WITHOUT_COMPILER, lack]
    ended = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
    assert ended.stderr.count(COMPUTES_INSTEAD) == 1
    assert remedy in ended.stderr
