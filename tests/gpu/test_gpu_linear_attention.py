"""Linear attention on a GPU, against the same call in float64 on the CPU."""

from functools import partial

import numpy as np
import pytest
from support.cases.gpu_cases import by_cover, host, normal, sized

import cqsa_arrays as cqsa
from cqsa_arrays.engine.pace import Pace
from cqsa_arrays.operations.linear_attention import api

cupy = pytest.importorskip("cupy")
pytestmark = pytest.mark.usefixtures("gpu", "folder")
TOLERANCE = {"float16": 6e-4, "bfloat16": 5e-3, "float32": 6e-7, "float64": 1e-14}
CALLS = {
    "causal": {"causal": True},
    "full": {},
    "segments": {"mask": cqsa.segments(np.repeat([0, 1, 2, 3], [5, 123, 142, 30]))},
    "causal segments": {"mask": cqsa.segments(np.arange(300) // [[7], [190]]), "causal": True, "decay": 0.9},
    "lengths": {"mask": cqsa.lengths([0, 257]) & cqsa.causal(offset=-20), "decay": [0.5, 0.5, 1.0, 1.0]},
    "decay": {"mask": cqsa.causal(offset=9), "decay": [1e-3, 0.5, 0.99, 1 - 1e-7], "normalize": False},
}


@pytest.fixture(autouse=True)
def chunks_of_128_tokens(monkeypatch):
    monkeypatch.setattr(api, "chunk_tokens", lambda *_: 128)


def inputs(dtype, dim=8, value_dim=8, *, batch=2, heads=(4, 2), tokens=300):
    shapes = zip((heads[0], heads[1], heads[1]), (dim, dim, value_dim), strict=True)
    return [normal(batch, count, tokens, width, dtype=dtype, seed=seed) for seed, (count, width) in enumerate(shapes)]


def assert_right(out, arrays, factor=1, **call):
    expected, out = cqsa.linear_attention(*(x.astype("f8") for x in arrays), **call, device="cpu"), host(out[...])
    assert (np.isnan(out.astype("f8")) == np.isnan(expected)).all()
    error = np.linalg.norm(np.nan_to_num(out.astype("f8") - expected)) / np.linalg.norm(np.nan_to_num(expected))
    assert error <= factor * TOLERANCE[arrays[0].dtype.name]


@pytest.mark.mock_ci(cases="decay-float16")
@pytest.mark.parametrize("dtype", ["float16", "float32"])
@pytest.mark.parametrize("name", CALLS)
def test_masks_and_decays_on_the_gpu_and_streamed(name, dtype):
    arrays, call = inputs(dtype), CALLS[name]
    arrays[2][1, 0, 200, 0], arrays[1][1, 1, 290, 3], arrays[0][1, 0, 17, 1] = np.inf, np.nan, np.inf
    out = cupy.full(arrays[0].shape, 7, dtype)
    assert_right(cqsa.linear_attention(*map(cupy.asarray, arrays), **call, out=out), arrays, **call)
    options = cqsa.Options(cover="cqs", chunks=3)
    assert_right(cqsa.linear_attention(*arrays, **call, device="cuda:0", options=options), arrays, **call)


@pytest.mark.parametrize(
    ("dtype", "dim", "value_dim", "feature_map", "normalize"),
    [
        ("bfloat16", 64, 64, "identity", False), ("float16", 128, 128, "elu", True), ("bfloat16", 1, 3, "elu", True),
        ("float16", 264, 136, "relu", True), ("float32", 131, 70, "elu", True), ("float64", 40, 36, "identity", False),
    ],
)  # fmt: skip
def test_types_and_dimensions_with_tokens_outside_heads(dtype, dim, value_dim, feature_map, normalize):
    arrays = [x.swapaxes(1, 2).copy() for x in inputs(dtype, dim, value_dim, batch=1, heads=(2, 2), tokens=170)]
    call = {"causal": True, "decay": 0.97, "feature_map": feature_map, "normalize": normalize, "layout": "bnhd"}
    assert_right(cqsa.linear_attention(*map(cupy.asarray, arrays), **call), arrays, **call)
    assert_right(cqsa.linear_attention(*arrays, **call, device="cuda:0"), arrays, **call)


def test_sums_beyond_the_range_of_float16():
    arrays = [abs(x) * np.float16(2000) for x in inputs("float16", batch=1, heads=(1, 1))]
    assert_right(cqsa.linear_attention(*arrays, causal=True, device="cuda:0"), arrays, causal=True)


@pytest.mark.parametrize("dtype", ["float16", "float32"])
def test_earlier_rows_keep_their_bits_beside_a_nan(dtype):
    arrays = inputs(dtype, batch=1, heads=(1, 1))
    expected = cqsa.linear_attention(*arrays, causal=True, device="cuda:0")
    arrays[2][0, 0, 200, 1], arrays[1][0, 0, 210] = np.nan, np.inf
    expected[0, 0, 200:, 1] = expected[0, 0, 210:] = np.nan
    np.testing.assert_array_equal(cqsa.linear_attention(*arrays, causal=True, device="cuda:0"), expected)


@pytest.mark.parametrize("decay", [1.0, 1 - 2e-5])
@pytest.mark.parametrize("dtype", ["float16", "float32"])
def test_equal_terms_in_long_chunks(monkeypatch, dtype, decay):
    monkeypatch.setattr(api, "chunk_tokens", lambda *_: sized(1 << 15, 1 << 13))
    arrays = [np.tile(x, (sized(1 << 20, 20000), 1)) for x in inputs(dtype, batch=1, heads=(1, 1), tokens=1)]
    call = {"causal": True, "decay": decay, "normalize": False}
    assert_right(cqsa.linear_attention(*arrays, **call, dtype="f4", device="cuda:0"), arrays, 2, **call)


@by_cover
@pytest.mark.parametrize("dtype", ["bfloat16", "float32"])
def test_a_streamed_job_is_resumed_with_the_same_bits_and_verified(monkeypatch, dtype, cover):
    from safetensors.numpy import save_file

    save_file(dict(zip("qkv", inputs(dtype, batch=1, tokens=600), strict=True)), "in.safetensors")
    names, options = (f"in.safetensors:{x}" for x in "qkv"), partial(cqsa.Options, cover=cover, durable=True)
    call = partial(cqsa.linear_attention, *names, mask=cqsa.causal(offset=-5), dtype="f4", device="cuda:0")
    with pytest.raises(cqsa.BudgetError) as refused:
        call(memory=1, out="out.h5", options=options())
    call = partial(call, memory=refused.value.needed_bytes * 3 // 2)
    expected = call(out="whole.h5", options=options())[...]
    monkeypatch.setattr(Pace, "rows", lambda *_: 128)
    with pytest.raises(cqsa.JobStopped):
        call(out="out.h5", options=options(max_time=1e-9))
    assert cqsa.resume("out.h5")[...].tobytes() == expected.tobytes()
    assert cqsa.verify("out.h5", rows=64).passed


@pytest.mark.parametrize("feature_map", ["elu", "identity"])
@pytest.mark.parametrize("dtype", ["float16", "bfloat16"])
def test_verify_allows_for_16_bits_but_finds_a_wrong_row(dtype, feature_map):
    arrays = inputs(dtype, 64, 64, batch=1, heads=(1, 1), tokens=sized(4096, 1000))
    arrays, call = list(map(cupy.asarray, arrays)), {"causal": True, "feature_map": feature_map}
    check = partial(cqsa.verify, **call, normalize=feature_map == "elu", rows=None)
    out = cqsa.linear_attention(*arrays, **call, normalize=feature_map == "elu")
    assert check(out, cqsa.linear_attention, *arrays).passed
    out[0, 0, 900] = out[0, 0, 900].astype("f4") * 1.05
    assert not check(out, cqsa.linear_attention, *arrays).passed


@pytest.mark.mock_ci(cases="bfloat16-elu-1.0")
@pytest.mark.parametrize("decay", [1.0, 0.9999])
@pytest.mark.parametrize("feature_map", ["elu", "relu", "identity"])
@pytest.mark.parametrize("dtype", ["float16", "bfloat16"])
def test_verify_accepts_a_tile_that_cancels_the_earlier_keys(dtype, feature_map, decay):
    """Equal keys and a square wave of values: the roundings of a tile all have one sign, and the result is near 0."""
    rng = np.random.default_rng(0)
    wave = np.where(np.arange(128) // 32 % 2, -1, 1)[:, None]
    call = {"causal": True, "feature_map": feature_map, "normalize": False, "decay": decay}
    for _ in range(4):
        q, k = np.ones((2, 128, 1)) * rng.uniform(1, 2, (2, 1, 2))
        arrays = [cupy.asarray(array.astype(dtype)) for array in (q, k, wave * rng.uniform(1, 2, 8))]
        report = cqsa.verify(cqsa.linear_attention(*arrays, **call), cqsa.linear_attention, *arrays, **call, rows=None)
        assert report.passed, report


def test_verify_allows_for_small_sums_beside_a_large_one_in_float16():
    q, k = np.zeros((2, 128, 16))
    q[:, 1], k[:, 0], k[:, 1] = 1000, 3e4, 1e-6
    v = np.random.default_rng(0).uniform(1, 2, (128, 16))
    arrays = [cupy.asarray(array.astype("f2")) for array in (q, k, v)]
    call = {"causal": True, "feature_map": "relu", "normalize": False}
    report = cqsa.verify(cqsa.linear_attention(*arrays, **call), cqsa.linear_attention, *arrays, **call, rows=None)
    assert report.verdict != "failed", report


def test_a_kernel_that_fails_its_self_test_is_not_used(sabotage, monkeypatch):
    monkeypatch.setattr("cqsa_arrays.operations.linear_attention.cuda.PassLauncher.prefix_sums", lambda *_, adds: None)
    with pytest.raises(cqsa.DeviceError, match="linear attention fails its self-test"):
        cqsa.linear_attention(*inputs("float16", 5, 7), device="cuda:0")
