"""Norms, linear and feed-forward layers and rotary embedding."""

import os
from contextlib import suppress
from functools import partial

import h5py
import numpy as np
import pytest
from support.cases.layer_cases import DOWN, LAYERS, UP, WIDTH, A, B, C, W, assert_close, in_files, rows, split, turned
from support.fresh_process import in_fresh_process
from support.peak import added_by, cache_kernels
from support.systems import IS_WINDOWS

import cqsa_arrays as cqsa
from cqsa_arrays.engine import pace
from cqsa_arrays.operations.layers.activations import ACTIVATIONS
from cqsa_arrays.operations.layers.reduction import Linear
from cqsa_arrays.system.platforms import host

X, R = rows(2, 2, 300, WIDTH)
WIDE = X.astype("f8")
each_layer = pytest.mark.parametrize(("layer", "arguments", "formula"), LAYERS.values(), ids=LAYERS)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@each_layer
def test_shapes_layouts_and_types(layer, arguments, formula):
    layer, expected = partial(layer, **arguments), formula(WIDE)
    assert_close(layer(WIDE), expected, 1e-13)
    assert_close(layer(X[0, :1]), expected[0, :1])
    assert_close(layer(X[:, None, None]), expected[:, None, None])
    assert_close(layer(X, residual=R[0]), expected + R[0])
    assert_close(layer(X.swapaxes(0, 1), layout="nhd"), expected.swapaxes(0, 1))
    assert_close(layer(X.astype("f2"), dtype="f4"), formula(X.astype("f2").astype("f8")))
    out = np.empty(X.shape, "f4", order="F")
    assert layer(X, out=out) is out
    assert_close(out, expected)


@each_layer
@pytest.mark.parametrize("batch", [0, slice(None)], ids=["one", "batch"])
def test_heads_are_split_and_joined(layer, arguments, formula, batch):
    x, r = X[batch], R[batch]
    heads = formula(split(WIDE[batch], 3)) if layer is cqsa.rotary else split(formula(WIDE[batch]), 3)
    tokens_first = heads.swapaxes(-2, -3)
    for call, expected in [
        ({"x": x, "split_heads": 3, "residual": split(r, 3)}, heads + split(r, 3)),
        ({"x": x, "split_heads": 3, "layout": "bnhd"[-heads.ndim :]}, tokens_first),
        ({"x": split(x, 3), "join_heads": True, "residual": r}, tokens_first.reshape(x.shape) + r),
        ({"x": split(x, 2), "join_heads": True, "split_heads": 3}, heads),
    ]:
        assert_close(layer(**call, **arguments), expected)
        assert_close(layer(**in_files(**call, **arguments), out="o.h5", options=cqsa.Options(overwrite=True)), expected)
        assert cqsa.verify("o.h5", rows=9).passed


@pytest.mark.parametrize("options", [{"chunks": 3}, {"chunks": 3, "lanes": 2}, {"lanes": 3}, {"threads": 5}], ids=str)
def test_covers_and_lanes(options):
    assert_close(cqsa.linear(X, W, split_heads=2, options=cqsa.Options(**options)), split(WIDE @ W.T, 2))


@each_layer
@pytest.mark.parametrize(("dtype", "error"), [("f4", 1e-4), ("f8", 1e-12)])
def test_verify_finds_a_wrong_row_and_nan_stays_in_its_row(layer, arguments, formula, dtype, error):
    x = X.astype(dtype)
    x[0, 7, 3] = np.nan
    out = layer(**in_files(x=x, **arguments), out="out.h5")
    assert np.argwhere(np.isnan(out).any(axis=-1)).tolist() == [[0, 7]]
    assert cqsa.verify("out.h5", rows=None).passed
    with h5py.File("out.h5", "r+") as file:
        file["out"][1, 299] *= 1 + error
    assert [(one.failed, one.worst) for one in cqsa.verify("out.h5").outputs] == [(1, (0, 1, 299))]


@pytest.mark.parametrize("name", ACTIVATIONS)
@pytest.mark.parametrize("dtype", ["f4", "f8"])
def test_activations_are_exact_to_rounding(name, dtype):
    sizes = np.concatenate([np.linspace(0, 45, 9001), np.logspace(-30, 30, 61)])
    x, one = np.concatenate([sizes, -sizes]).astype(dtype)[:, None], np.ones((1, 1), dtype)
    errors = cqsa.feed_forward(x, one, one, activation=name) - ACTIVATIONS[name].exact(x.astype("f8"))
    assert (np.abs(errors) <= 8 * np.finfo(dtype).eps * np.abs(x)).all()


def test_layer_norm_of_rows_with_a_large_mean():
    x = (rows(4, 1500) * np.array([[1], [1], [0], [0]]) + [[1e6], [-3e4], [1234.567], [0]]).astype("f4")
    centered = x - x.mean(axis=1, keepdims=True, dtype="f8")
    assert_close(cqsa.layer_norm(x), centered / np.sqrt(centered.var(axis=1, keepdims=True) + 1e-5))


@pytest.mark.parametrize("dtype", ["f4", "f8"])
@pytest.mark.parametrize("width", [3, 1000, 5120, 70_001])
def test_layer_norm_of_constant_rows_is_zero(width, dtype):
    x = np.repeat(np.array([[101325], [-9999], [1e9], [0.1], [3e38], [1e-30], [0], [101325]], dtype), width, axis=1)
    x[-1, 1] = np.nextafter(x[-1, 1], np.inf)
    assert not cqsa.layer_norm(**in_files(x=x), eps=1e-12, out="out.h5")[:-1].any()
    assert cqsa.verify("out.h5").passed
    assert not cqsa.linear(x[:-1], x[:1], norm="layer").any()


@pytest.mark.parametrize("width", [256, 257, 600, 1024])
def test_small_squares_after_a_large_one_are_not_lost(width):
    rng = np.random.default_rng(0)
    x = np.repeat(10 ** rng.uniform(-4, -2.5, (500, 1)), width, axis=1).astype("f4")
    x[:, 0] = rng.uniform(1, 1.4, 500)
    expected = x / np.sqrt(np.mean(x.astype("f8") ** 2, axis=1, keepdims=True))
    result = cqsa.rms_norm(x, eps=0, device="cpu")
    np.testing.assert_allclose(result, expected, rtol=20 * np.finfo("f4").eps)


@pytest.mark.parametrize("norm", [cqsa.layer_norm, cqsa.rms_norm])
@pytest.mark.parametrize(("dtype", "power"), [("f4", 100), ("f8", 900)])
def test_norms_do_not_depend_on_the_unit(norm, dtype, power):
    x = X[0, :3].astype(dtype)
    scaled = x * np.exp2([[-power], [0], [power]]).astype(dtype)
    assert_close(norm(**in_files(x=scaled), eps=0, out="out.h5"), norm(x, eps=0), 4 * np.finfo(dtype).eps)
    assert cqsa.verify("out.h5").passed
    assert_close(norm(scaled)[1:], np.vstack([norm(x)[1], norm(x, eps=0)[2]]))


@pytest.mark.parametrize(
    ("call", "advice"),
    [
        (partial(cqsa.feed_forward, X, UP, DOWN, activation="gelu_new"), "Pass 'gelu_tanh'"),
        (partial(cqsa.feed_forward, X, UP, DOWN, activation="SiLU"), "Pass 'silu'"),
        (partial(cqsa.feed_forward, X, UP, DOWN, activation="mish"), "expected one of 'gelu'"),
        (partial(cqsa.linear, X, W, norm="RMSNorm"), "Pass 'rms'"),
        (partial(cqsa.linear, X, W, split_heads=2, rotary={"rope_theta": 5e5}), "rope_theta as {'base'"),
    ],
)
def test_names_from_configurations_of_models_are_translated(call, advice):
    with pytest.raises(cqsa.ArgumentError, match=advice):
        call()


def test_weights_and_residuals_are_matched_by_their_labels():
    import pandas as pd

    features, hidden = [f"f{i}" for i in range(WIDTH)], [f"h{i}" for i in range(len(UP))]
    x, a, c = pd.DataFrame(X[0], columns=features), pd.Series(A, features), pd.Series(C, hidden)
    up, down = pd.DataFrame(UP, hidden, features), pd.DataFrame(DOWN, features, hidden)
    assert (cqsa.layer_norm(x, a[::-1], a[::-1]) == cqsa.layer_norm(X[0], A, A)).all()
    assert (cqsa.linear(x, up.iloc[:, ::-1], c[::-1]) == cqsa.linear(X[0], UP, C)).all()
    got = cqsa.feed_forward(x, up, down.iloc[:, ::-1], gate=up[::-1], residual=x.iloc[:, ::-1])
    assert (got == cqsa.feed_forward(X[0], UP, DOWN, gate=UP, residual=X[0])).all()


def test_a_linear_layer_between_a_norm_and_a_rotation():
    call = partial(cqsa.linear, **in_files(x=X, weight=UP, bias=C, norm_weight=A), norm="rms", eps=1, split_heads=5)
    call = partial(call, rotary={"frequencies": [1, 0.01], "offset": 3}, out="out.h5")
    with pytest.raises(cqsa.JobStopped):
        call(options=cqsa.Options(durable=True, max_time=1e-9, chunks=3))
    assert_close(cqsa.resume("out.h5"), turned(split(LAYERS["rms_norm"][2](WIDE) @ UP.T + C, 5), 3))
    assert cqsa.verify("out.h5").passed


def test_variants_of_rotary():
    assert_close(cqsa.rotary(X, offset=10**9), turned(WIDE, 10**9))
    assert_close(cqsa.rotary(long := rows(70_000, 2)), turned(long))
    order = np.arange(WIDTH).reshape(2, -1).T.ravel()
    assert_close(cqsa.rotary(X[..., order], interleaved=True), turned(WIDE)[..., order])
    assert_close(cqsa.rotary(X, frequencies=[1, 0.01]), np.concatenate([turned(WIDE[..., :4]), X[..., 4:]], axis=-1))
    rounded = cqsa.rotary(np.array([[1.0, 0.0]]), frequencies=[0.3], offset=10**6 + 1, angle_dtype="float32")
    assert rounded[0, 0] == pytest.approx(np.cos(float(np.float32(0.3) * (10**6 + 1))), abs=1e-12)


@pytest.mark.parametrize("out", ["out.h5", "out.npy", "out.safetensors", "out.zarr"])
def test_wide_bfloat16_weights_in_the_smallest_budget(out):
    from safetensors.numpy import save_file

    x, weight = rows(2, 200, 1100), rows(1030, 1100).astype("bfloat16")
    save_file({"x": split(x, 2).copy(), "a.weight": weight}, "in.safetensors")
    call = partial(cqsa.linear, "in.safetensors:x", "in.safetensors:a.weight", join_heads=True, out=out)
    with pytest.raises(cqsa.BudgetError, match=r"4\.322 MiB, is for the weight") as refused:
        call(memory="4MiB")
    assert os.listdir() == ["in.safetensors"]
    assert_close(call(memory=refused.value.needed_bytes), x @ weight.astype("f8").T, 3e-6)
    assert cqsa.verify(out, rows=5).passed


def test_a_stopped_job_computes_the_same_blocks_and_a_finished_one_none(monkeypatch):
    blocks, transform = [], Linear.transform
    monkeypatch.setattr(Linear, "transform", lambda *given: blocks.append(given[3]) or transform(*given))
    call = partial(cqsa.linear, **in_files(x=rows(1, 5001, 300), weight=rows(20, 300), bias=C), split_heads=2)
    whole = call(out="whole.h5", options=cqsa.Options(threads=3))
    expected, stops = sorted(blocks), 0
    blocks.clear()
    monkeypatch.setattr(pace, "HOST_PART_S", 1e-12)
    with pytest.raises(cqsa.JobStopped):
        call(out="out.h5", options=cqsa.Options(durable=True, max_time=1e-9, threads=2))
    while not cqsa.status("out.h5").finished:
        stops += 1
        with suppress(cqsa.JobStopped):
            cqsa.resume("out.h5", max_time=1e-9)
    assert stops >= 3
    assert call(out="out.h5", options=cqsa.Options(durable=True))[...].tobytes() == whole[...].tobytes()
    assert sorted(blocks) == expected


def test_labels_are_matched_and_kept():
    import xarray

    x = xarray.DataArray(X, {"time": np.arange(300) * 2, "channel": np.arange(WIDTH)}, ("run", "time", "channel"))
    normed = cqsa.rms_norm(x, residual=x[:, ::-1, ::-1].T)
    xarray.testing.assert_allclose(normed, x.copy(data=cqsa.rms_norm(X) + X))
    heads = cqsa.linear(x, UP, split_heads=2)
    assert heads.dims == cqsa.linear(x, UP, split_heads=2, out="out.h5").stored.dimensions
    assert (heads.dims, list(heads.coords)) == (("run", "head", "time", "feature"), ["time"])
    joined = cqsa.linear(heads.transpose("run", "time", "head", ...), DOWN, join_heads=True, residual=x[:, ::-1])
    assert joined.dims == ("run", "time", "feature")
    assert_close(joined, WIDE @ UP.T @ DOWN.T + X)


BAD = {
    r"weight.*\(12, 20\).*\(out, in\)": partial(cqsa.linear, X, DOWN),
    "weight.*2-D": partial(cqsa.linear, X, A),
    "weight.*None": partial(cqsa.linear, X, None),
    "weight.*1-D": partial(cqsa.rms_norm, X, W),
    r"bias.*\(20,\)": partial(cqsa.linear, X, UP, B),
    "down": partial(cqsa.feed_forward, X, UP, UP),
    "gate": partial(cqsa.feed_forward, X, UP, DOWN, gate=W),
    "gate_bias": partial(cqsa.feed_forward, X, UP, DOWN, gate_bias=C),
    "activation": partial(cqsa.feed_forward, X, UP, DOWN, activation=np.tanh),
    "residual.*300": partial(cqsa.layer_norm, X, residual=X[:, :1]),
    "residual.*20": partial(cqsa.linear, X, UP, residual=X),
    "split_heads.*divisor": partial(cqsa.linear, X, W, split_heads=5),
    "split_heads.*True": partial(cqsa.linear, X, W, split_heads=True),
    "join_heads": partial(cqsa.linear, X, W, join_heads=2),
    "norm.*None": partial(cqsa.linear, X, W, norm_weight=A),
    "norm_weight": partial(cqsa.linear, X, UP, norm="rms", norm_weight=C),
    "rotary.*theta": partial(cqsa.linear, X, W, split_heads=2, rotary={"theta": 5}),
    "split_heads.*rotary": partial(cqsa.linear, X, W, rotary={}),
    "eps": partial(cqsa.layer_norm, X, eps=-1),
    "x.*single row": partial(cqsa.layer_norm, A),
    "x.*empty": partial(cqsa.layer_norm, X[:, :0]),
    "x.*vectors have length 5": partial(cqsa.rotary, X[..., :5]),
    "x.*at most 6": partial(cqsa.rotary, X, frequencies=A),
    "frequencies": partial(cqsa.rotary, X, frequencies=[np.nan]),
    "base": partial(cqsa.rotary, X, base=0),
    "offset": partial(cqsa.rotary, X, offset=0.5),
}


@pytest.mark.parametrize("message", BAD)
def test_bad_input_is_refused_before_anything_is_written(message):
    with pytest.raises(cqsa.ArgumentError, match=f"^{message}"):
        BAD[message](out="out.h5", options=cqsa.Options(durable=True))
    assert not os.listdir()


def peak_bytes(files, memory):
    cqsa.feed_forward(X, UP, DOWN, out="warm.npy")
    return added_by(cqsa.feed_forward, **files, split_heads=2, out="out.npy", memory=memory)


@pytest.mark.slow
def test_the_peak_is_within_a_budget_far_below_the_hidden_activations():
    files = in_files(x=rows(30_000, 256), up=rows(1024, 256), gate=rows(1024, 256), down=rows(256, 1024))
    cache_kernels()
    peak = in_fresh_process(peak_bytes, files, "28MiB", steady_heap=False)
    assert 8 << 20 < peak <= 28 << 20  # at least the weights and two blocks


@pytest.mark.parametrize("out", ["out.h5", "out.npy"])
@pytest.mark.parametrize("options", [{}, {"sync": False}, {"sync": False, "durable": True}], ids=str)
def test_only_a_plain_call_without_sync_flushes_nothing(monkeypatch, out, options):
    is_named = set()
    monkeypatch.setattr(os, "fsync", lambda descriptor: is_named.add(os.path.exists(out)))
    if IS_WINDOWS:  # it syncs directories by another call
        monkeypatch.setattr(host, "sync_directory", os.fsync)
    assert_close(cqsa.linear(X, W, out=out, options=cqsa.Options(**options)), WIDE @ W.T)
    assert is_named == (set() if options == {"sync": False} else {False, True})
