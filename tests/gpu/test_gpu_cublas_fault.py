"""Layers multiply their matrices one by one where cuBLAS has a fault in batches that share a factor, and only there."""

import json
import os
import subprocess
import sys

import numpy as np
import pytest
from support import mock_cuda
from support.cases.gpu_cases import normal

import cqsa_arrays as cqsa

cupy = pytest.importorskip("cupy")
pytestmark = [
    pytest.mark.usefixtures("gpu"),
    pytest.mark.skipif(not mock_cuda.enabled(), reason="needs the mock"),
    pytest.mark.mock_ci,
]

# The gaps between the two sequences make them a batch of two matrices.
PRINT_VERSIONS_WITHOUT_BATCHES = """
import json
import cupy
import numpy as np
from support import mock_cuda
from support.mock_cuda import cublas
import cqsa_arrays as cqsa

rng = np.random.default_rng(0)
x = rng.standard_normal((2, 256, 16), "f4")
weight = rng.standard_normal((8, 16), "f4")
expected = x[:, :128].astype("f8") @ weight.T
found = {}
for index in range(cupy.cuda.runtime.getDeviceCount()):
    with cupy.cuda.Device(index) as device:
        arrays = cupy.asarray(x)[:, :128], cupy.asarray(weight)
    versions = found[device.compute_capability] = []
    for version in 120901, 130099, 130100, 130600, 130601, 131100:
        cublas.VERSION = version
        mock_cuda.calls.clear()
        np.testing.assert_allclose(cqsa.linear(*arrays).get(), expected, atol=1e-5)
        if not mock_cuda.calls["cublasGemmStridedBatchedEx"]:
            versions.append(version)
print(json.dumps(found))
"""


def test_only_the_faulty_versions_on_the_faulty_gpus_get_no_batch():
    """The GPUs of a process are fixed, so this needs a new one."""
    command = [sys.executable, "-c", PRINT_VERSIONS_WITHOUT_BATCHES]
    ended = subprocess.run(command, env=os.environ | {"MOCK_GPUS": "100,120,121"}, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
    assert json.loads(ended.stdout) == {"100": [], "120": [130100, 130600], "121": [130100, 130600]}


@pytest.mark.parametrize(
    ("dtype", "out_dtype", "has_bias"),
    [("float16", "float32", False), ("bfloat16", "bfloat16", False), ("float64", "float64", True)],
)
def test_products_one_by_one_are_exact_also_in_a_replay(monkeypatch, dtype, out_dtype, has_bias):
    monkeypatch.setattr("cqsa_arrays.system.cupy_internals._has_stride_fault", lambda: True)
    for seed in range(3):
        # Every type holds the sums of these small integers.
        x = normal(3, 200, 16, seed=seed).round()
        weight = normal(8, 16, seed=seed).round()
        bias = weight[:, 0].copy()
        with_gaps = cupy.asarray(x.astype(dtype))[:, :128]
        keywords = {"bias": cupy.asarray(bias.astype(dtype))} if has_bias else {}
        mock_cuda.calls.clear()
        out = cqsa.linear(with_gaps, cupy.asarray(weight.astype(dtype)), dtype=out_dtype, **keywords)
        expected = x[:, :128].astype("f8") @ weight.T + (bias if has_bias else 0)
        assert np.array_equal(out.get().astype("f8"), expected)
        assert not mock_cuda.calls["cublasGemmStridedBatchedEx"]
    assert mock_cuda.calls["cublasGemmEx"] == 3  # the last call has no self-test
