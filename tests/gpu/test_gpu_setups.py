"""Processes as users have them: small calls, forks, missing libraries, read-only homes, and other array libraries."""

import importlib.util
import os
import subprocess
import sys
import textwrap

import pytest

pytestmark = pytest.mark.usefixtures("gpu", "folder")
START = """
import sys
import numpy as np
import cqsa_arrays as cqsa
x = np.random.default_rng(0).standard_normal((2, 64, 16), "f4")
large = np.broadcast_to(x[0, 0], (1 << 14, 16))
"""


def printed(code: str, **environment: str) -> str:
    """Run ``code`` in a new process, and return all that it prints."""
    command = [sys.executable, "-c", START + textwrap.dedent(code)]
    ended = subprocess.run(command, env=os.environ | environment, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
    return ended.stdout + ended.stderr


@pytest.mark.mock_ci
def test_small_calls_and_those_bound_by_copies_stay_on_the_cpu_and_do_not_start_cuda():
    text = printed("""
        from cqsa_arrays.system import devices
        usual, devices.cupy_obstacle = devices.cupy_obstacle, None  # the first step of every search for a GPU
        keys = np.broadcast_to(x[0, 0], (1 << 26, 16))
        for operation, arrays, keywords in (
            (cqsa.attention, (x, x, x), {}), (cqsa.attention, (x, x, x), {"options": cqsa.Options(chunks=3)}),
            (cqsa.attention, (large,) * 3, {"mask": cqsa.window(8, 0)}), (cqsa.attention_backward, (x, x, x, x), {}),
            (cqsa.column_sums, (x, x), {}), (cqsa.top_k, (x, x, 3), {}), (cqsa.layer_norm, (x,), {}),
            (cqsa.linear_attention, (x, x, x), {"causal": True}),
        ):
            np.testing.assert_equal(operation(*arrays, **keywords), operation(*arrays, **keywords, device="cpu"))
        print(cqsa.plan(x, x, x), cqsa.plan(x[0, :1], keys, keys))
        lanes = cqsa.Options(durable=True, lanes=2)
        print(cqsa.plan(x[0, :48, :3], keys[:, :3], keys[:, :3], out="lanes.h5", options=lanes))
        devices.cupy_obstacle = usual
        print(cqsa.plan(large, large, large))
    """)
    assert "the CPU: a GPU pays from 2e+09 operations on, and this call has 5.2e+05" in text
    assert "the CPU: a GPU pays from 32 operations for each copied byte on, and this call has 0.62" in text
    assert "the CPU: the workers of this job may have no GPU" in text
    assert text.count(" on cuda:0") == 1


@pytest.mark.mock_ci
def test_a_stored_job_keeps_its_device_and_a_budget_for_the_gpu_gets_it():
    text = printed("""
        import h5py
        with h5py.File("in.h5", "w") as file:
            file["x"], file["large"] = np.tile(x, (1, 8, 1)), large[:6000]
        for name, device in ("x", "cuda:0"), ("large", "cpu"):
            arrays, options = [f"in.h5:/{name}"] * 3, {"durable": True, "chunks": 3}
            stopping = cqsa.Options(**options, max_time=1e-9)
            try:
                cqsa.attention(*arrays, out=f"{name}.h5", device=device, options=stopping)
            except cqsa.JobStopped:
                print(repr(cqsa.plan(*arrays, out=f"{name}.h5", options=cqsa.Options(**options))))
            cqsa.attention(*arrays, out=f"{name}.h5", options=cqsa.Options(**options))
        try:
            cqsa.plan(x, x, x, memory=1, device="cuda:0")
        except cqsa.BudgetError as error:
            print(repr(cqsa.plan(x, x, x, memory=error.needed_bytes)))
    """)
    assert [line.split(" on ")[1].split(",")[0] for line in text.splitlines()] == ["cuda:0", "cpu", "cuda:0"]


@pytest.mark.mock_ci
def test_a_forked_child_takes_the_cpu_and_is_told_to_spawn():
    text = printed("""
        import os
        cqsa.attention(x, x, x, device="cuda:0")
        if not os.fork():
            print(cqsa.attention(large[:6000], large[:6000], large[:6000]).shape)
            try:
                cqsa.attention(x, x, x, device="cuda:0")
            except cqsa.DeviceError as error:
                print(error, flush=True)
            os._exit(0)
        os.wait()
    """)
    assert "(6000, 16)" in text
    assert text.count("get_context('spawn')") == 2


@pytest.mark.mock_ci
def test_without_cublas_only_its_operations_leave_the_gpu():
    text = printed("""
        sys.modules["cupy_backends.cuda.libs.cublas"] = None
        square = np.ones((1024, 1024), "f4")
        print(cqsa.linear(square, square)[0, 0], repr(cqsa.plan(large, large, large)))
        try:
            cqsa.linear(x, x[0], device="cuda:0")
        except cqsa.DeviceError as error:
            print(error)
    """)
    assert "1024.0 <Plan" in text
    assert " on cuda:0" in text
    assert text.count("cuBLAS, which this operation needs, cannot be loaded") == text.count("[ctk]") == 2


@pytest.mark.slow
@pytest.mark.mock_ci
def test_a_cache_that_cannot_be_written_is_named():
    text = printed("""
        import os, shutil
        import cupy
        shutil.rmtree("cache")
        open("cache", "w").close()  # root writes into read-only folders, but not into a file
        try:
            cqsa.map_rows(lambda rows: 2 * rows, x, device="cuda:0")  # by a kernel of CuPy
        except cqsa.DeviceError as error:
            print(error, flush=True)
        os.system(f"{sys.executable} -m cqsa_arrays doctor")
    """, CUPY_CACHE_DIR=os.path.abspath("cache"))  # fmt: skip
    assert text.count("set CUPY_CACHE_DIR to one that you can write") >= 2
    assert "Reinstall" not in text


@pytest.mark.hardware("PyTorch has its own runtime of CUDA")
@pytest.mark.usefixtures("torch")
@pytest.mark.parametrize("per_thread", ["0", "1"])
def test_a_call_waits_for_a_side_stream_of_pytorch(per_thread):
    printed("""
        import torch
        q, values = torch.from_numpy(x).cuda(), torch.zeros(x.shape, device="cuda")
        expected = cqsa.attention(q, q, q).cpu()
        with torch.cuda.stream(torch.cuda.Stream()):
            torch.cuda._sleep(10**9)
            values.copy_(q)
            assert torch.equal(cqsa.attention(q, q, values).cpu(), expected)
    """, CUPY_CUDA_PER_THREAD_DEFAULT_STREAM=per_thread)  # fmt: skip


@pytest.mark.hardware("JAX has its own runtime of CUDA")
@pytest.mark.skipif(not importlib.util.find_spec("jax"), reason="JAX is not installed")
def test_arrays_of_jax_come_back_as_such(monkeypatch):
    monkeypatch.setenv("XLA_PYTHON_CLIENT_PREALLOCATE", "false")
    if "backend gpu" not in printed("import jax; print('backend', jax.default_backend())"):
        pytest.skip("this build of JAX cannot use the GPU")
    printed("""
        import jax
        for dtype, tolerance in ("float32", 1e-5), ("float16", 1e-2), ("bfloat16", 5e-2):
            on_gpu = jax.numpy.asarray(x, dtype) * 1
            for operation, count in (cqsa.attention, 3), (cqsa.attention_backward, 4), (cqsa.layer_norm, 1):
                result, expected = operation(*[on_gpu] * count), operation(*[np.asarray(on_gpu, "f8")] * count)
                for own, exact in zip(*((a if count == 4 else [a]) for a in (result, expected))):
                    assert isinstance(own, jax.Array) and own.dtype == dtype and own.device.platform == "gpu"
                    assert np.linalg.norm(np.asarray(own, "f8") - exact) < tolerance * np.linalg.norm(exact)
    """)
