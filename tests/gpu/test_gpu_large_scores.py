"""Large scores by the public functions. tests/kernels/cuda/test_emulated_magnitudes.py sweeps each kernel."""

import numpy as np
import pytest
from support.cases.gpu_cases import assert_close, exact, qkv

import cqsa_arrays as cqsa

pytest.importorskip("cupy", reason="CuPy is not installed")
pytestmark = pytest.mark.usefixtures("gpu")
SIZES = [1e5, 1e7, 1e9]
LARGE = {
    "ALiBi": {"bias": cqsa.alibi(SIZES)},
    "scales": {"scale": SIZES},
    "softcap": {"scale": 1e20, "softcap": 1e9},
    "formula": {"score": lambda product, query, key: np.where(key > query + 140, product, -3e38)},
    "gaussian": {"score": cqsa.gaussian(1e-6)},
    "laplacian": {"score": cqsa.laplacian(1e-9)},
}


@pytest.mark.mock_ci
@pytest.mark.parametrize("dtype", ["float16", "float32"])
@pytest.mark.parametrize("hidden", [-1e9, np.finfo("f4").min])
def test_an_additive_mask_hides_keys(hidden, dtype) -> None:
    """A row that is masked as a whole has equal scores, and so the mean of all values."""
    (q, k, v), bias = qkv(1, 1, 390, 64, dtype=dtype), np.zeros((390, 390), "f4")
    bias[:, :140] = bias[:9] = hidden
    expected = exact(q, k[:, :, 140:], v[:, :, 140:])[0]
    expected[:, :, :9] = v.astype("f8").mean(2, keepdims=True)
    for chunks in (None, 3):
        assert_close(cqsa.attention(q, k, v, bias=bias, device="cuda", options=cqsa.Options(chunks=chunks)), expected)


@pytest.mark.parametrize("dtype", ["float16", "float32", "float64"])
@pytest.mark.parametrize("name", LARGE)
def test_large_scores_of_each_kind(name, dtype) -> None:
    arrays = qkv(1, 3, 390, 40, dtype=dtype)
    expected = cqsa.attention(*(one.astype("f8") for one in arrays), device="cpu", **LARGE[name])
    assert_close(cqsa.attention(*arrays, device="cuda", options=cqsa.Options(chunks=3), **LARGE[name]), expected)
