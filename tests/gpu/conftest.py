"""Fixtures of the tests that run on a GPU: without CuPy or a GPU they are skipped, and say why."""

from __future__ import annotations

import gc
import importlib.util
import os
from pathlib import Path

import numpy as np
import pytest
from support import mock_cuda
from support.mock_cuda.devices import device_at
from support.mock_cuda.streams import recorded_races
from support.our_threads import ours_alive
from support.random_calls.launches import coverage_lines

from cqsa_arrays.kernels.cuda import failures
from cqsa_arrays.system import devices
from cqsa_arrays.system.codefiles import CodeFile
from cqsa_arrays.system.devices import MIN_CAPABILITY, Gpu, gpus
from cqsa_arrays.system.warn_once import forget_warnings


def pytest_terminal_summary(terminalreporter) -> None:
    """Report which variants the random calls of all processes have not launched."""
    reports = terminalreporter.getreports("passed")
    records = [value for report in reports for name, value in report.user_properties if name == "launched"]
    if records:
        capability, _ = records[0]
        launched = {variant for _, variants in records for variant in variants}
        terminalreporter.section("kernels of the random calls")
        terminalreporter.line("\n".join(coverage_lines(tuple(capability), launched)))


@pytest.fixture(scope="session")
def gpu() -> Gpu:
    """The GPU that computes; skips where there is none. A mock that does not work is an error."""
    if mock_cuda.enabled():
        return gpus()[0]
    if importlib.util.find_spec("cupy") is None:
        pytest.skip("CuPy is not installed")
    import cupy

    try:
        cupy.cuda.runtime.getDeviceCount()
    except cupy.cuda.runtime.CUDARuntimeError as error:
        pytest.skip(f"no CUDA device: {error}")
    found = [one for one in gpus()[:1] if one.capability >= MIN_CAPABILITY]
    if not found:
        pytest.skip("no CUDA device: none of compute capability 7.5 or newer")
    return found[0]


@pytest.fixture(scope="session")
def two_gpus(gpu) -> tuple[Gpu, ...]:
    """Two GPUs of the same model."""
    if len(gpus()) < 2 or gpus()[1].model != gpu.model:
        pytest.skip("needs two GPUs of the same model")
    return tuple(gpus()[:2])


@pytest.fixture(scope="session")
def torch(gpu):
    """PyTorch, if it is installed and can use the GPU."""
    module = pytest.importorskip("torch", reason="PyTorch is not installed")
    if not module.cuda.is_available():
        pytest.skip("this build of PyTorch cannot use the GPU")
    return module


@pytest.fixture(autouse=True)
def small_calls_on_the_gpu(monkeypatch) -> None:
    """With "auto", the small problems of these tests would stay on the CPU."""
    monkeypatch.setattr(devices, "MIN_GPU_FLOPS", 0)
    monkeypatch.setattr(devices, "MIN_GPU_FLOPS_PER_BYTE", 0)


@pytest.fixture(autouse=True)
def no_kernel_fails(request, monkeypatch, tmp_path_factory):
    """Each test has its own record of failed kernels. Unless it plants faults, no fallback may hide a failure."""
    file = CodeFile([tmp_path_factory.mktemp("failures")], "failures", b"", "")
    monkeypatch.setattr(failures, "failures_file", lambda: file)
    monkeypatch.setattr(failures, "_UNSAVED", {})
    forget_warnings()
    yield
    if "sabotage" not in request.fixturenames:
        assert file.load() is None, file.load()
        assert not failures.has_used_substitute(), "a kernel was replaced: see the logged warning"


@pytest.fixture(autouse=True)
def share_of_the_gpu(request):
    """Tests that run side by side spoil no other: each has its share of the memory, and gives it back."""
    worker = getattr(request.config, "workerinput", None)
    if worker is None or "gpu" not in request.fixturenames or mock_cuda.enabled():  # a mock GPU is not shared
        yield
        return
    total_bytes = request.getfixturevalue("gpu").total_bytes
    import cupy

    pool = cupy.get_default_memory_pool()
    if worker["workercount"] > 1:  # the other half is for contexts, and for the buffers of plans
        pool.set_limit(total_bytes // (2 * worker["workercount"]))
    yield
    try:
        cupy.cuda.Device().synchronize()
    except cupy.cuda.runtime.CUDARuntimeError:
        os._exit(1)  # after the crash of a kernel every call fails, so let xdist start a new process
    pool.free_all_blocks()


@pytest.fixture
def sabotage(gpu, monkeypatch, tmp_path_factory):
    """A function that breaks kernels for this test; see ``Sabotage``."""
    from support.sabotage import Sabotage

    planted = Sabotage(monkeypatch, tmp_path_factory.mktemp("verdicts"))
    yield planted
    planted.undo()


@pytest.fixture
def large_device(request, gpu, monkeypatch):
    """A mock GPU has 32 GiB during the test. Only what is used takes RAM. A real one needs ``require_free_bytes``."""
    assert request.node.get_closest_marker("whole_gpu"), "it would take the memory of the tests beside it"
    if mock_cuda.enabled():
        monkeypatch.setattr(device_at(0), "total_bytes", 32 << 30)
    yield
    import cupy

    gc.collect()
    cupy.get_default_memory_pool().free_all_blocks()  # else the pool would hold more than the usual device has


@pytest.fixture(params=["numpy", "cupy"])
def xp(request):
    """The module whose arrays go in: NumPy's are computed on the CPU, CuPy's on the GPU."""
    if request.param == "numpy":
        return np
    request.getfixturevalue("gpu")
    import cupy

    return cupy


@pytest.fixture
def no_thread_is_left():
    """This library's threads have ended when the test has."""
    yield
    assert not ours_alive()


@pytest.fixture
def no_race():
    """On the mock, each copy of this test is ordered with the launches that use its bytes. Yields the races."""
    with recorded_races() as races:
        yield races
    assert not races


@pytest.fixture
def folder(tmp_path, monkeypatch) -> Path:
    """An empty folder, the current one."""
    monkeypatch.chdir(tmp_path)
    return tmp_path
