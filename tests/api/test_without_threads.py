"""Calls under a limit on threads, and inside a callback of h5py, give the usual bits or say what they lack."""

import errno
import os
import subprocess
import sys

import h5py
import numpy as np
import pytest
from support.command_line import run_command
from support.simulated_gpu.simulated_cuda import simulated_gpu
from support.systems import needs_linux, needs_posix
from support.thread_limits import limit_threads

import cqsa_arrays as cqsa
from cqsa_arrays.planner import choose, spare
from cqsa_arrays.system import workers

X = np.random.default_rng(0).standard_normal((6000, 16)).astype("f4")
VOLUME = np.random.default_rng(0).standard_normal((12, 100, 100)).astype("f4")
OPTIONS = cqsa.Options(threads=4)
ADVICE = r"refused a new .*ulimit -u.*threads"


@pytest.fixture(autouse=True)
def compressed_file(tmp_path, monkeypatch):
    """Write x.h5, whose small arrays get new threads as large ones do."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(spare, "MIN_THREADED_BLOCK_BYTES", 0)
    monkeypatch.setattr(workers, "_KEPT", {})
    with h5py.File("x.h5", "w") as file:
        file.create_dataset("gzip", data=X, chunks=(500, 16), compression="gzip")
        file.create_dataset("tall", data=X, chunks=(6000, 1), compression="gzip")
        file.create_dataset("lzf", data=X, chunks=(500, 16), compression="lzf")
        file.create_dataset("grid", data=VOLUME, chunks=(4, 50, 50), compression="gzip")
    choose.cache_clear()
    yield
    choose.cache_clear()


def attend(x, **settings):
    return cqsa.attention(x, x, x, mask=cqsa.window(40, 0), options=OPTIONS, **settings)[...]


def denoise(volume):
    rows = cqsa.patches(volume, 3)
    return cqsa.log_sum_exp(rows, rows, mask=cqsa.grid_window(rows.grid, 1), options=OPTIONS)


def small_budget(x):
    with pytest.raises(cqsa.BudgetError) as caught:
        attend(x, memory=1)
    return attend(x, memory=caught.value.needed_bytes * 5 // 4)


CALLS = {
    "gzip": lambda file: attend(file["gzip"]),
    "tall chunks": lambda file: attend(file["tall"]),
    "lzf in a small budget": lambda file: small_budget(file["lzf"]),
    "patches": lambda file: denoise(file["grid"]),
    "map_rows": lambda file: cqsa.map_rows(np.tanh, file["gzip"], options=OPTIONS),
    "linear attention": lambda file: cqsa.linear_attention(*[file["gzip"]] * 3, options=OPTIONS),
}


@pytest.mark.parametrize("allowed", [0, 1])
@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_refused_threads_change_no_bit(call, allowed, monkeypatch):
    with h5py.File("x.h5") as file:
        with monkeypatch.context() as limited:
            refused = limit_threads(limited, allowed)
            result = call(file)
        assert np.array_equal(result, call(file))
    assert refused or allowed


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_a_call_inside_visititems_ends_with_the_same_bits(call):
    with h5py.File("x.h5") as file:
        assert np.array_equal(file.visititems(lambda *_: call(file)), call(file))


@pytest.mark.parametrize("device", ["cuda:0", "cuda:0,cuda:1"])
@pytest.mark.parametrize("hindrance", ["visititems", "no threads"])
def test_a_gpu_reads_and_writes_datasets_without_other_threads(hindrance, device, monkeypatch):
    with simulated_gpu(0) as simulator, h5py.File("x.h5") as file, h5py.File("out.h5", "w") as outputs:
        simulator.devices = 2

        def call(name):
            return attend(file["gzip"], device=device, out=outputs.create_dataset(name, X.shape, X.dtype))

        if hindrance == "visititems":
            result = file.visititems(lambda *_: call("hindered"))
        else:
            with monkeypatch.context() as limited:
                limit_threads(limited, 0)
                result = call("hindered")
        assert np.array_equal(result, call("usual"))


@pytest.mark.parametrize("allowed", [0, 1])
def test_a_gpu_that_lacks_a_copy_thread_says_so(allowed, monkeypatch):
    with simulated_gpu(0):
        with monkeypatch.context() as limited:
            limit_threads(limited, allowed)
            with pytest.raises(cqsa.CqsaError, match=ADVICE):
                attend(X, device="cuda", memory="1MiB")
        assert np.allclose(attend(X, device="cuda", memory="1MiB"), attend(X, device="cpu"), atol=1e-5)


def test_a_job_without_a_heartbeat_is_refused_and_needs_no_other_thread(capsys, monkeypatch):
    command = ["attend", *(f"--{name}=x.h5:/gzip" for name in "qkv"), "--quiet", "-o"]
    with monkeypatch.context() as limited:
        limit_threads(limited, 0)
        outcome = run_command(capsys, *command, "limited.h5")
    assert outcome.code == 2
    assert all(text in outcome.err for text in ("heartbeat", "ulimit -u", "--threads"))
    assert "memory" not in outcome.err
    assert os.listdir() == ["x.h5"]

    assert run_command(capsys, *command, "usual.h5").code == 0
    monkeypatch.setattr(workers, "_KEPT", {})
    monkeypatch.setattr(workers.Pool, "_start", lambda *_: False)
    assert run_command(capsys, *command, "limited.h5").code == 0
    with h5py.File("limited.h5") as limited_file, h5py.File("usual.h5") as usual_file:
        assert np.array_equal(limited_file["out"], usual_file["out"])


@needs_posix("fork")
def test_a_command_that_cannot_fork_its_trial_names_the_limit(capsys, monkeypatch):
    def refuse():
        raise OSError(errno.EAGAIN, os.strerror(errno.EAGAIN))

    monkeypatch.setattr(os, "fork", refuse)
    outcome = run_command(capsys, "info", "x.h5")
    assert outcome.code == 2
    assert all(text in outcome.err for text in ("a new process", "x.h5", "ulimit -u"))


@pytest.mark.slow
@pytest.mark.parametrize("allowed", [0, 1], ids=["its event loop", "its executor"])
def test_a_thread_that_zarr_lacks_is_no_damage(allowed):
    zarr = pytest.importorskip("zarr")
    zarr.create_array("x.zarr", data=X)
    code = f"""
import threading, cqsa_arrays as cqsa
start = threading.Thread.start
def limited_start(thread):
    if threading.active_count() > {allowed}:
        raise RuntimeError("can't start new thread")
    start(thread)
threading.Thread.start = limited_start
try:
    cqsa.attention("x.zarr", "x.zarr", "x.zarr")
except cqsa.CqsaError as error:
    print(error)
threading.Thread.start = start
print(cqsa.attention("x.zarr", "x.zarr", "x.zarr").shape)
"""
    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=600)
    message, shape = ended.stdout.splitlines()
    assert "ulimit -u" in message
    assert "damaged" not in message
    assert shape == str(X.shape)


def test_a_thread_that_a_library_lacks_for_a_slice_is_no_damage():
    class Lazy:
        shape = X.shape
        dtype = X.dtype

        def __getitem__(self, key):
            raise RuntimeError("can't start new thread")

    with pytest.raises(cqsa.CqsaError, match=ADVICE):
        attend(Lazy())


UNDER_THE_REAL_LIMIT = """
import os, resource, numpy as np, cqsa_arrays as cqsa

volume = np.random.default_rng(0).normal(size=(16, 64, 64)).astype("f4")
def denoise(threads):
    rows = cqsa.patches(volume, 3)
    return cqsa.log_sum_exp(rows, rows, mask=cqsa.grid_window(rows.grid, 1), options=cqsa.Options(threads=threads))

expected = denoise(1)  # loads all modules and kernels
if os.getuid() == 0:  # the limit does not bind root
    os.setuid(54321)
resource.setrlimit(resource.RLIMIT_NPROC, (1, 1))
print(np.array_equal(denoise(8), expected))
"""


@pytest.mark.slow
@needs_linux("a limit that counts threads")
def test_a_call_under_the_real_limit():
    ended = subprocess.run([sys.executable, "-c", UNDER_THE_REAL_LIMIT], capture_output=True, text=True, check=False)
    assert ended.stdout == "True\n", ended.stderr
