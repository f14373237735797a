"""A kernel that does not compile, load, launch or pass its self-test ends no call, and changes no job silently."""

import json
import os
import re
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock, patch

import h5py
import numpy as np
import pytest
from support import mock_cuda
from support.cases.gpu_cases import assert_close, exact, host, least_bytes, normal, qkv
from support.command_line import run_command

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cuda import failures
from cqsa_arrays.verification import device_check

cupy = pytest.importorskip("cupy")

pytestmark = [pytest.mark.usefixtures("gpu", "folder"), pytest.mark.mock_ci]
ARRAYS = qkv(1, 2, 70, 64, dtype="f2")
FILES = [f"in.h5:/{name}" for name in "qkv"]
on_the_mock = pytest.mark.skipif(not mock_cuda.enabled(), reason="the fault is planted in the mock's driver")
# The texts to replace in a kernel.
WRONG = "call.fresh", "true"
UNCOMPILABLE = "call.fresh", "call.missing"


@pytest.fixture
def specialised(gpu):
    """The source of the usual kernel for ``ARRAYS``."""
    source = cqsa.plan(*ARRAYS, device="cuda:0").kernel.partition(",")[0]
    if source == "forward.cu":
        pytest.skip("this GPU has only the general kernel for these arrays")
    return source


def warnings_in(caplog):
    return [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]


def arithmetic_of(path):
    with h5py.File(path) as file:
        return json.loads(file.attrs["plan"])["arithmetic"]


def break_driver(monkeypatch, name, status, *, lasting=False):
    """Let the mock's function ``name`` fail at its next call. If that is ``lasting``, every wait fails from then on."""
    from support.mock_cuda.abi import CudaError
    from support.mock_cuda.linking import FUNCTIONS

    def always(*_):
        raise CudaError(status)

    def once(*_):
        monkeypatch.setitem(FUNCTIONS, name, original)
        if lasting:
            monkeypatch.setitem(FUNCTIONS, "cudaDeviceSynchronize", always)
            monkeypatch.setitem(FUNCTIONS, "cudaStreamSynchronize", always)
        raise CudaError(status)

    original = FUNCTIONS[name]
    monkeypatch.setitem(FUNCTIONS, name, once)


def assert_general_kernel_takes_over(caplog, reason):
    expected = exact(*ARRAYS)[0]
    assert_close(cqsa.attention(*map(cupy.asarray, ARRAYS)), expected)
    assert_close(cqsa.attention(*ARRAYS, device="cuda:0"), expected)
    assert_close(cqsa.attention(*ARRAYS, out="out.h5")[...], expected)
    assert arithmetic_of("out.h5").endswith(" general-forward.cu")
    [warning] = warnings_in(caplog)
    assert reason in warning
    assert "The general GPU kernel computes instead" in warning
    assert "cqsa doctor --check --json" in warning
    assert f"when you delete {failures.failures_file().folders[0]}" in warning


@pytest.mark.parametrize(
    ("fault", "reason"),
    [(WRONG, "fails its self-test"), (UNCOMPILABLE, 'has no member "missing"')],
    ids=["wrong", "uncompilable"],
)
def test_a_broken_kernel_is_replaced(sabotage, specialised, caplog, fault, reason):
    sabotage(*fault, specialised)
    assert_general_kernel_takes_over(caplog, reason)


@on_the_mock
@pytest.mark.parametrize(
    ("function", "reason"),
    [("cuModuleLoad", "cannot be loaded"), ("cuFuncSetAttribute", "cannot be loaded"), ("cuLaunchKernel", "CUDA rep")],
)
def test_a_kernel_that_the_driver_refuses_is_replaced(sabotage, specialised, monkeypatch, caplog, function, reason):
    break_driver(monkeypatch, function, 1)
    assert_general_kernel_takes_over(caplog, reason)


@on_the_mock
def test_a_lack_of_memory_is_not_the_fault_of_a_kernel(sabotage, monkeypatch):
    break_driver(monkeypatch, "cuLaunchKernel", 2)
    assert_close(cqsa.attention(*map(cupy.asarray, ARRAYS)), exact(*ARRAYS)[0])
    assert failures.failures_on(0) == []


@on_the_mock
@pytest.mark.parametrize("function", ["cuModuleLoad", "cuLaunchKernel"])
@pytest.mark.parametrize("status", [46, 214, 802, 999], ids=["busy", "ECC", "not ready", "unknown"])
def test_a_sick_gpu_bans_no_kernel(sabotage, specialised, caplog, function, status):
    with pytest.MonkeyPatch.context() as sick:
        break_driver(sick, function, status)
        assert_close(cqsa.attention(*ARRAYS, out="sick.h5")[...], exact(*ARRAYS)[0])
    [warning] = warnings_in(caplog)
    assert warning.endswith("Later calls try again.")
    assert failures.failures_on(0) == []
    cqsa.attention(*ARRAYS, out="out.h5")
    assert arithmetic_of("out.h5").endswith(f" {specialised}")


@on_the_mock
@pytest.mark.parametrize("status", [1, 3])
def test_a_gpu_that_is_too_full_for_cublas_bans_no_layer(sabotage, caplog, status):
    from support.mock_cuda.abi import CudaError
    from support.mock_cuda.linking import FUNCTIONS

    x = np.ones((8, 8), "f4")

    def linear(x):
        with ThreadPoolExecutor(1) as pool:  # each thread makes a handle of its own
            return host(pool.submit(cqsa.linear, x, x).result())

    with patch.dict(FUNCTIONS, cublasCreate_v2=Mock(side_effect=CudaError(status))):
        with pytest.raises(cqsa.DeviceError, match="probably full"):
            linear(cupy.asarray(x))
        assert (linear(x) == 8).all()
    [warning] = warnings_in(caplog)
    assert "The CPU computes instead" in warning
    assert failures.failures_on(0) == []

    # Idle memory of CuPy's pool makes room for the handle.
    create = FUNCTIONS["cublasCreate_v2"]
    cupy.get_default_memory_pool().free_all_blocks()
    with cupy.cuda.Stream():  # arrays of other streams cannot take a piece of this block, and so pin it
        cupy.empty(64 << 20, "u1")

    def create_if_room(*arguments):
        if cupy.get_default_memory_pool().free_bytes() >= 64 << 20:
            raise CudaError(status)
        return create(*arguments)

    with patch.dict(FUNCTIONS, cublasCreate_v2=create_if_room):
        assert (linear(cupy.array(x)) == 8).all()


def test_a_broken_compiler_bans_no_kernel(sabotage, monkeypatch, tmp_path, caplog):
    def without_builtins(*_):
        raise cupy.cuda.nvrtc.NVRTCError(7)

    monkeypatch.setenv("CUPY_CACHE_DIR", str(tmp_path / "empty"))
    with monkeypatch.context() as broken:
        broken.setattr(cupy.cuda.nvrtc, "compileProgram", without_builtins)
        with pytest.raises(cqsa.DeviceError, match=r"the compiler does not work.*BUILTIN.*Reinstall CuPy"):
            cqsa.attention(*ARRAYS, device="cuda:0")
        assert_close(cqsa.attention(*ARRAYS), exact(*ARRAYS)[0])
    assert failures.failures_on(0) == []
    caplog.clear()
    assert_close(cqsa.attention(*ARRAYS, device="cuda:0"), exact(*ARRAYS)[0])
    assert not warnings_in(caplog)


@on_the_mock
def test_a_failure_holds_only_for_its_card_and_for_a_week(sabotage, specialised, two_gpus, monkeypatch):
    def kernel_on(device):
        cqsa.attention(*ARRAYS, device=device, out="out.h5", options=cqsa.Options(overwrite=True))
        return arithmetic_of("out.h5").split()[1]

    break_driver(monkeypatch, "cuLaunchKernel", 719)
    assert kernel_on("cuda:1") == "general-forward.cu"
    assert [len(failures.failures_on(index)) for index in (0, 1)] == [0, 1]
    assert kernel_on("cuda:0") == specialised
    assert kernel_on("cuda:1") == kernel_on(["cuda:0", "cuda:1"]) == "general-forward.cu"

    [failure] = failures.failures_on(1)
    monkeypatch.setattr(failures, "time", SimpleNamespace(time=lambda: failure.recorded_s + 7.01 * 24 * 3600))
    assert kernel_on("cuda:1") == specialised


@on_the_mock
def test_after_a_crash_the_cpu_computes_and_the_next_process_takes_the_general_kernel(sabotage, specialised, caplog):
    with pytest.MonkeyPatch.context() as crashing:
        break_driver(crashing, "cuLaunchKernel", 719, lasting=True)
        for _ in range(2):
            assert_close(cqsa.attention(*ARRAYS), exact(*ARRAYS)[0])
    [warning] = warnings_in(caplog)
    assert "can no longer use the GPU, but a new one may. The CPU computes instead" in warning
    assert len(failures.failures_on(0)) == 1
    caplog.clear()
    assert_general_kernel_takes_over(caplog, "CUDA reports")


@pytest.mark.parametrize(
    ("source", "shape", "keywords"),
    [
        ("few.cu", {"queries": 2, "dim": 64, "keys": 1600, "dtype": "f2"}, {}),
        ("few_plain.cu", {"queries": 2, "dim": 16, "keys": 90}, {}),
        ("rows.cu", {"queries": 70, "dim": 3}, {"score": cqsa.gaussian(1.0)}),
        ("split.cu", {"queries": 200, "dim": 16, "value_dim": 24}, {"causal": True, "softcap": 20.0}),
        ("split_wide.cu", {"queries": 70, "dim": 160}, {"causal": True}),
        ("double.cu", {"queries": 70, "dim": 16, "dtype": "f8"}, {"mask": cqsa.window(9, 3)}),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_the_general_kernel_fits_the_smallest_budget_of_each_family(sabotage, caplog, source, shape, keywords):
    arrays = qkv(1, 2, **shape)
    keywords = {**keywords, "device": "cuda:0"}
    memory = least_bytes(*arrays, **keywords)
    if not cqsa.plan(*arrays, **keywords, memory=memory).kernel.startswith(source):
        pytest.skip(f"this GPU does not use {source} in that budget")
    sabotage(*UNCOMPILABLE, source)
    out = cqsa.attention(*arrays, **keywords, memory=memory)
    assert_close(out, cqsa.attention(*(array.astype("f8") for array in arrays), **keywords | {"device": "cpu"}))
    assert len(warnings_in(caplog)) == 1


@pytest.mark.parametrize(
    ("name", "source", "macro", "dtype"),
    [
        ("attention_backward", "gradients.cu", "WARP_GROUPS", "f2"),
        ("top_k", "top_k.cu", "SCREENS", "f4"),
        ("linear_attention", "chunks.cu", "TENSOR", "f2"),
    ],
)
def test_other_operations_have_a_general_kernel(sabotage, gpu, caplog, name, source, macro, dtype):
    if macro == "WARP_GROUPS" and gpu.capability != (9, 0):
        pytest.skip("only Hopper has groups of warps")
    q, k, v = qkv(1, 1, 70, 32, dtype=dtype)
    arguments = {"attention_backward": (q, k, v, v), "top_k": (q, k, 3), "linear_attention": (q, k, v)}[name]
    first_line = f'#line 1 "{source}"'
    sabotage(first_line, f"#if {macro}\n#error planted\n#endif\n{first_line}", source)
    operation = getattr(cqsa, name)
    results = operation(*arguments, causal=True, device="cuda:0")
    assert cqsa.verify(results, operation, *arguments, causal=True).passed
    assert warnings_in(caplog)
    assert all(source in warning and "The general GPU kernel" in warning for warning in warnings_in(caplog))


def test_a_kernel_that_only_a_launch_chooses_is_replaced(sabotage, specialised, caplog):
    sabotage(*WRONG, "half.cu")
    unaligned = [cupy.asarray(array)[..., 1:] for array in qkv(1, 1, 2, 65, keys=70, dtype="f2")]
    assert_close(cqsa.attention(*unaligned), exact(*unaligned)[0])
    [warning] = warnings_in(caplog)
    assert "half.cu for float16 fails" in warning


@pytest.mark.slow
def test_without_any_kernel_only_auto_with_data_on_the_host_takes_the_cpu(sabotage, caplog):
    sabotage(*WRONG)
    for out, options in ((None, {}), ("out.h5", {}), ("job.h5", {"durable": True})):
        assert_close(cqsa.attention(*ARRAYS, out=out, options=cqsa.Options(**options))[...], exact(*ARRAYS)[0])
    assert not arithmetic_of("job.h5").startswith("sm_")
    [warning] = warnings_in(caplog)
    assert "forward.cu for float16 fails its self-test" in warning
    assert "The CPU computes instead" in warning

    q, k, v = ARRAYS
    for arrays, keywords in (
        (ARRAYS, {"device": "cuda:0"}),
        ((q, cupy.asarray(k), v), {}),
        (ARRAYS, {"out": cupy.empty(q.shape, q.dtype)}),
        (ARRAYS, {"bias": cupy.zeros(70, "f4")}),
    ):
        with pytest.raises(cqsa.DeviceError, match=r"forward\.cu for float16 fails.*device='cpu'"):
            cqsa.attention(*arrays, **keywords)


def test_a_call_of_several_passes_moves_before_its_first(sabotage, caplog):
    sabotage('#line 1 "gradients.cu"', "#error planted", "gradients.cu")
    q, k, v = ARRAYS
    gradients = cqsa.attention_backward(q, k, v, v, out="out.h5", options=cqsa.Options(durable=True))
    assert not arithmetic_of("out.h5").startswith("sm_")
    assert cqsa.verify(tuple(array[...] for array in gradients), cqsa.attention_backward, q, k, v, v).passed
    assert len(warnings_in(caplog)) == 1


def test_a_layer_has_only_the_cpu_to_fall_back_on(sabotage, caplog):
    sabotage('#line 1 "step.cu"', "#error planted", "step.cu")
    x = normal(9, 64)
    np.testing.assert_array_equal(cqsa.rms_norm(x), cqsa.rms_norm(x, device="cpu"))
    [warning] = warnings_in(caplog)
    assert warning.count("step.cu for float32 does not compile") == 1


def attend_as_job(out, **options):
    if not os.path.exists("in.h5"):
        with h5py.File("in.h5", "w") as file:
            file.update(zip("qkv", qkv(1, 1, 400, 64, dtype="f2"), strict=True))
    return cqsa.attention(*FILES, out=out, options=cqsa.Options(durable=True, chunks=3, lanes=3, **options))


def test_a_job_of_the_general_kernel_keeps_it_on_a_sound_machine(sabotage, specialised, caplog):
    sabotage(*WRONG, specialised)
    unbroken = attend_as_job("unbroken.h5")[...]
    with pytest.raises(cqsa.JobStopped):
        attend_as_job("out.h5", max_time=1e-9)
    sabotage.undo()
    caplog.clear()
    cqsa.run_lane("out.h5")
    np.testing.assert_array_equal(cqsa.resume("out.h5", device="cuda:0")[...], unbroken)
    assert not warnings_in(caplog)
    assert (attend_as_job("specialised.h5")[...] != unbroken).any()


def test_a_worker_that_cannot_run_the_kernel_of_its_job_takes_no_lane(sabotage, specialised, capsys):
    with pytest.raises(cqsa.JobStopped):
        attend_as_job("out.h5", max_time=1e-9)
    before = sorted(os.walk("out.h5.job"))
    sabotage(*WRONG, specialised)
    for go_on in (cqsa.run_lane, cqsa.resume, attend_as_job):
        with pytest.raises(cqsa.DeviceError, match=r"takes no lane.*resume\('.*out\.h5', device='cuda:0'\)"):
            go_on("out.h5")
    outcome = run_command(capsys, "lane", "out.h5")
    assert outcome.code != 0
    assert sorted(os.walk("out.h5.job")) == before

    advice = re.search("use cqsa (.*) here", outcome.err)[1]
    assert run_command(capsys, *advice.split()).code == 0
    assert cqsa.verify("out.h5").passed


def test_the_doctor_fails_for_a_kernel_that_calls_avoid(sabotage, specialised, monkeypatch, capsys, gpu):
    sabotage(*UNCOMPILABLE, specialised)
    assert_close(host(cqsa.attention(*ARRAYS)), exact(*ARRAYS)[0])
    cases = {case.name: replace(case, dtypes=("float16",)) for case in device_check.CASES}
    for name, meets_kernel in (("causal", True), ("distances, 3-D", False)):
        monkeypatch.setattr(device_check, "CASES", [cases[name]])
        outcome = run_command(capsys, "doctor", "--check", "--quick", "--json")
        report = json.loads(outcome.out)
        assert (outcome.code, report["passed"]) == (1, False)
        assert (f"{specialised} for float16 does not compile" in report["results"][0]["gpu"]["failure"]) == meets_kernel
        [failure] = report["kernel_failures"]
        assert gpu.model in failure["machine"]
        assert "NVRTC 1" in failure["machine"]
        assert "-DHEAD_DIM=64" in failure["options"]
        assert "call.missing" in failure["log"]
    assert specialised in run_command(capsys, "doctor", "--check", "--quick").out
