"""The layers on a GPU."""

from functools import partial

import numpy as np
import pytest
from support.cases.gpu_cases import host, normal
from support.cases.layer_cases import LAYERS, WIDTH, W, assert_close, in_files, rows, split, turned

import cqsa_arrays as cqsa
from cqsa_arrays.verification import device_check

pytestmark = pytest.mark.usefixtures("gpu", "folder")
X = rows(2, 300, WIDTH)


@pytest.mark.mock_ci(cases="rms_norm-f4")
@pytest.mark.parametrize("dtype", ["f4", "f8"])
@pytest.mark.parametrize("name", LAYERS)
def test_a_layer_allocates_only_its_plan(name, dtype):
    import cupy

    layer, arguments, formula = LAYERS[name]
    x, out, pool = cupy.asarray(X.astype(dtype)), cupy.empty(X.shape, dtype), cupy.cuda.MemoryPool()
    with cupy.cuda.using_allocator(pool.malloc):
        layer(x, **arguments, residual=x, out=out)
    assert_close(out.get(), formula(X.astype("f8")) + X, 2e-6 if dtype == "f4" else 1e-13)
    assert pool.total_bytes() <= layer.plan(x, **arguments, residual=x, out=out)[0].memory_bytes


@pytest.mark.mock_ci(cases="bfloat16")
@pytest.mark.parametrize("dtype", ["float16", "bfloat16", "float32"])
def test_heads_are_joined_and_split_in_a_streamed_job_that_is_resumed(dtype):
    from safetensors.numpy import save_file

    x, weight = X.astype(dtype), W.astype(dtype)
    save_file({"x": split(x, 3).copy(), "w": weight, "r": split(x, 2).copy()}, "in.safetensors")
    call = partial(
        cqsa.linear, "in.safetensors:x", "in.safetensors:w", residual="in.safetensors:r", join_heads=True,
        split_heads=2, dtype="f4", device="cuda:0",
    )  # fmt: skip
    with pytest.raises(cqsa.BudgetError) as refused:
        call(memory=1, out="out.h5")
    call = partial(call, memory=refused.value.needed_bytes)
    with pytest.raises(cqsa.JobStopped):
        call(out="out.h5", options=cqsa.Options(durable=True, max_time=1e-9))
    assert_close(out := cqsa.resume("out.h5"), split(x.astype("f8") @ weight.astype("f8").T + x.astype("f8"), 2))
    assert out[...].tobytes() == call().tobytes()
    assert cqsa.verify("out.h5").passed


def test_two_gpus_share_the_rows(two_gpus):
    out = cqsa.linear(**in_files(x=X, weight=W), split_heads=2, rotary={}, device="cuda:0,cuda:1", dtype="bfloat16")
    assert_close(out, turned(split(X.astype("f8") @ W.T, 2)), 4e-3)


@pytest.mark.mock_ci
def test_a_function_gets_the_arrays_of_its_device():
    import cupy

    for x, device, kind in ((X, "auto", np), (X, "cuda:0", cupy), (cupy.asarray(X), "auto", cupy)):
        kinds = set()
        out = cqsa.map_rows(lambda a, kinds=kinds: kinds.add(type(a)) or a[:, 1], x, device=device)
        assert (kinds, type(out)) == ({kind.ndarray}, type(x))
        assert (cupy.asnumpy(out) == X[..., 1]).all()


def test_booleans_and_unsigned_integers_keep_their_values():
    import cupy

    for x in X, cupy.asarray(X):
        assert (got := cqsa.map_rows(lambda a: a > 0, x, device="cuda:0")).dtype == bool
        assert (cupy.asnumpy(got) == (X > 0)).all()
        got = cqsa.map_rows(lambda a: ~(a[:, 0] > 0).astype("u8"), x, dtype="u8", device="cuda:0")
        assert (cupy.asnumpy(got) == ~(X[..., 0] > 0).astype("u8")).all()


@pytest.mark.parametrize("norm", [cqsa.layer_norm, cqsa.rms_norm])
def test_norms_of_constant_rows_and_extreme_units(norm):
    x = np.vstack([np.full((1, 1000), 101325), rows(3, 1000) * np.exp2([[-100], [0], [100]])]).astype("f4")
    assert_close(norm(x, eps=1e-12, device="cuda:0"), norm(x.astype("f8"), eps=1e-12, device="cpu"))
    assert_close(norm(x[1:], eps=0, device="cuda:0"), norm(x[1:].astype("f8"), eps=0, device="cpu"))


def test_the_doctor_checks_a_layer(monkeypatch):
    monkeypatch.setattr(device_check, "CASES", [case for case in device_check.CASES if case.name == "feed-forward"])
    assert [one.gpu.failure + one.cpu.failure for one in device_check.check_devices(measure=False).results] == ["", ""]


@pytest.mark.mock_ci
def test_the_callers_tf32_is_neither_used_nor_changed():
    from cupy._core import get_compute_type, set_compute_type

    tf32, before, heads = 7, get_compute_type("f4"), X[..., :4]
    set_compute_type("f4", tf32)  # as CUPY_TF32=1 does
    try:
        assert_close(cqsa.linear(X, W, device="cuda:0"), X.astype("f8") @ W.T)
        assert_close(*(cqsa.linear_attention(heads, heads, heads, device=one) for one in ("cuda:0", "cpu")))
        assert get_compute_type("f4") == tf32
    finally:
        set_compute_type("f4", before)


def weights(dtype, **shapes):
    return {name: (normal(*shape, seed=len(name)) / shape[-1] ** 0.5).astype(dtype) for name, shape in shapes.items()}


def heads_of(width):
    """Calls on four heads of this ``width``: the function, its keywords, and the shapes of its weights."""
    joined, hidden = 4 * width, 3 * width
    gated = {"up": (hidden, width), "gate": (hidden, width), "down": (width, hidden), "up_bias": (hidden,)}
    return {
        "linear": (cqsa.linear, {}, {"weight": (width, width), "bias": (width,)}),
        "joined": (cqsa.linear, {"join_heads": True}, {"weight": (width, joined)}),
        "turned": (
            cqsa.linear, {"join_heads": True, "split_heads": 2, "rotary": {"offset": 10**9}, "norm": "rms"},
            {"weight": (4 * width, joined), "bias": (4 * width,), "norm_weight": (joined,)},
        ),
        "gelu": (cqsa.feed_forward, {}, {"up": (hidden, width), "down": (width, hidden), "down_bias": (width,)}),
        "gated": (cqsa.feed_forward, {"activation": "gelu_tanh", "norm": "layer"}, gated),
        "relu": (cqsa.feed_forward, {"activation": "relu"}, gated),
        "norm": (cqsa.layer_norm, {"join_heads": True, "split_heads": 8}, {"weight": (joined,), "bias": (joined,)}),
        "interleaved": (cqsa.rotary, {"interleaved": True, "angle_dtype": "float32", "offset": 10**5}, {}),
        "partial": (cqsa.rotary, {"frequencies": np.linspace(0, 1, width // 6), "join_heads": True}, {}),
    }  # fmt: skip


@pytest.mark.mock_ci(cases="turned-bfloat16-48-bhnd")
@pytest.mark.parametrize(
    ("dtype", "width", "layout"),
    [("bfloat16", 48, "bhnd"), ("float16", 48, "bnhd"), ("float16", 14, "bhnd"), ("float32", 14, "bnhd")],
)
@pytest.mark.parametrize("name", heads_of(8))
def test_types_and_layouts_on_the_gpu_streamed_and_in_a_file(name, dtype, width, layout):
    import cupy

    layer, keywords, shapes = heads_of(width)[name]
    arrays = {"x": normal(*((2, 4, 140) if layout == "bhnd" else (2, 140, 4)), width, dtype=dtype)}
    arrays |= weights(dtype, **shapes)
    call = partial(layer, **keywords, layout=layout)
    arrays["residual"] = normal(1, *call(**arrays, device="cpu").shape[1:], dtype=dtype, seed=1)
    expected = call(**{key: array.astype("f8") for key, array in arrays.items()}, device="cpu")
    on_gpu = {key: cupy.asarray(array) for key, array in arrays.items()}
    on_gpu["x"] = cupy.asarray(np.concatenate([arrays["x"]] * 2, axis=2))[:, :, : arrays["x"].shape[2]]  # with gaps
    file = call(**in_files(**arrays), device="cuda:0", out="out.h5") if dtype != "bfloat16" else None
    for out in call(**on_gpu), call(**arrays, device="cuda:0"), *([] if file is None else [file[...]]):
        tolerance = {"bfloat16": 5e-3, "float16": 7e-4, "float32": 3e-7}[out.dtype.name]
        assert np.linalg.norm(host(out).astype("f8") - expected) <= tolerance * np.linalg.norm(expected)
    assert file is None or cqsa.verify("out.h5", rows=140).passed


@pytest.mark.parametrize("dtype", ["float16", "float32"])
@pytest.mark.parametrize("name", ["gelu", "gelu_tanh", "relu", "silu"])
def test_activations_over_their_whole_range(name, dtype):
    x = np.append(np.linspace(-30, 30, 1201), [-6e4, 6e4, np.inf, np.nan])[:, None].astype(dtype)
    out, expected = (
        cqsa.feed_forward(x.astype(own), *[np.ones((1, 1), own)] * 2, activation=name, device=device)
        for own, device in ((dtype, "cuda:0"), ("f8", "cpu"))
    )
    np.testing.assert_allclose(out, expected, *{"float16": (5e-4, 4e-7), "float32": (1e-6, 1e-8)}[dtype])


@pytest.mark.parametrize("width", [2, 3, 1024, 4104, 33001])
def test_norms_of_any_width_and_a_large_mean(width):
    x = rows(5, width) + 1e4
    assert_close(cqsa.layer_norm(x, device="cuda:0"), cqsa.layer_norm(x.astype("f8"), device="cpu"))


def test_verify_finds_a_wrong_row_of_a_16_bit_layer():
    import h5py

    arrays = weights("f2", x=(40, 64), up=(256, 64), down=(64, 256))
    cqsa.feed_forward(**in_files(**arrays), device="cuda:0", out="out.h5")
    with h5py.File("out.h5", "r+") as file:
        file["out"][7] *= 1.02
    assert cqsa.verify("out.h5", rows=40).verdict == "failed"


def test_a_layer_that_fails_its_self_test_is_not_used(sabotage, monkeypatch):
    # No weight is passed.
    monkeypatch.setattr("cqsa_arrays.operations.layers.cuda.LayerLauncher._address", lambda *_: 0)
    with pytest.raises(cqsa.DeviceError, match="norm fails its self-test"):
        cqsa.rms_norm(X, W[0], eps=0.123, device="cuda:0")


def test_products_that_lose_digits_are_noticed_before_a_file_is_made(sabotage, monkeypatch, folder):
    def as_tf32(self, x, name, out, **keywords):
        self._whole[name][...] = self._whole[name].astype("f2")
        return multiply(self, x, name, out, **keywords)

    from cqsa_arrays.operations.layers.cuda import LayerLauncher

    multiply = LayerLauncher._multiply
    monkeypatch.setattr(LayerLauncher, "_multiply", as_tf32)
    with pytest.raises(cqsa.DeviceError, match=r"fails its self-test.*device='cpu'"):
        cqsa.linear(X, W, norm="rms", eps=0.123, device="cuda:0", out="out.h5")
    assert not any(folder.iterdir())
