"""One call on two GPUs gives the bits of one GPU that computes the same lanes."""

import subprocess
import sys
import threading

import h5py
import pytest
from support import mock_cuda
from support.cases.gpu_cases import assert_close, by_cover, exact, least_bytes, qkv, sized
from support.command_line import environment

import cqsa_arrays as cqsa
from cqsa_arrays import Options

pytestmark = [pytest.mark.usefixtures("two_gpus", "no_thread_is_left"), pytest.mark.mock_ci]
BOTH = ["cuda:0", "cuda:1"]


@pytest.fixture
def arrays():
    return qkv(1, 2, sized(5000, 700), 64, dtype="f2")


@pytest.fixture
def files(folder, arrays):
    with h5py.File("in.h5", "w") as file:
        file.update(zip("qkv", arrays, strict=True))
    return [f"in.h5:/{name}" for name in "qkv"]


def start_together(monkeypatch):
    """Hold each GPU at its first launch until the other has one, or it might take all lanes. Return the GPUs seen."""
    import cupy

    from cqsa_arrays.kernels.cuda.kernel import CudaKernel

    barrier, devices, accumulate = threading.Barrier(2), set(), CudaKernel.accumulate

    def wait_and_accumulate(*arguments, **options):
        if (device := cupy.cuda.Device().id) not in devices:
            devices.add(device)
            barrier.wait(300)
        return accumulate(*arguments, **options)

    monkeypatch.setattr(CudaKernel, "accumulate", wait_and_accumulate)
    return devices


@pytest.mark.mock_ci(80, 86)
@by_cover
@pytest.mark.parametrize("durable", [False, True], ids=["arrays", "durable job of files"])
def test_the_bits_of_one_gpu(arrays, files, cover, durable, monkeypatch):
    options = Options(cover=cover, chunks=3 if cover == "cqs" else None, lanes=4, durable=durable, overwrite=True)
    inputs, call = files if durable else arrays, {"causal": True, "options": options}
    call["out"] = "out.h5" if durable else None
    alone = cqsa.attention(*inputs, device="cuda:0", **call)[...]
    devices = start_together(monkeypatch)
    both = cqsa.attention(*inputs, device=BOTH, **call)[...]
    assert devices == {0, 1}
    assert both.tobytes() == alone.tobytes()
    assert_close(both, exact(*arrays, offset=0)[0])


def test_a_job_on_the_second_gpu_launches_nothing_on_the_first(arrays, files):
    call = {"causal": True, "device": "cuda:1", "out": "out.h5", "options": Options(chunks=7, durable=True)}
    mock_cuda.launches.clear()
    out = cqsa.attention(*files, memory=least_bytes(*files, **call), **call)
    assert_close(out[...], exact(*arrays, offset=0)[0])
    if mock_cuda.enabled():
        assert {device for device, _ in mock_cuda.launches} == {1}


def test_the_command_resumes_a_job_of_one_gpu_on_both(arrays, files):
    options = Options(chunks=3, lanes=2, durable=True, max_time=1e-6)
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention(*files, causal=True, device="cuda:1", out="out.h5", options=options)
    command = [sys.executable, "-m", "cqsa_arrays", "resume", "out.h5", "--device", ",".join(BOTH)]
    subprocess.run(command, env=environment(), check=True)
    assert_close(cqsa.open("out.h5:/out")[...], exact(*arrays, offset=0)[0])
