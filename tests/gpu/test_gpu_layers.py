"""The layers with CuPy."""

from functools import partial

import numpy as np
import pytest
from support.cases.layer_cases import LAYERS, WIDTH, W, assert_close, in_files, rows, split, turned

import cqsa_arrays as cqsa
from cqsa_arrays.proof import device_check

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
    assert pool.total_bytes() == 0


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
        call(out="out.h5", options=cqsa.Options(durable=True, max_time_s=1e-9))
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
