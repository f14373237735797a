"""How many launches and copies an operation takes. Only the mock counts them."""

from collections import Counter
from functools import partial

import numpy as np
import pytest
from support import mock_cuda
from support.cases.gpu_cases import normal
from support.ptx.ptx_machine import Machine

import cqsa_arrays as cqsa
from cqsa_arrays.storage import DeviceSource

cupy = pytest.importorskip("cupy")
pytestmark = [pytest.mark.usefixtures("gpu"), pytest.mark.skipif(not mock_cuda.enabled(), reason="needs the mock")]


def launches(call):
    """Return the launches of ``call`` by the name of their kernel, without those of its self-tests."""
    call()
    mock_cuda.launches.clear()
    call()
    return Counter({name: count for (_, name), count in mock_cuda.launches.items()})


@pytest.mark.mock_ci
def test_each_pass_of_the_gradients_is_one_launch_for_all_heads_of_a_group():
    q, k = (cupy.asarray(normal(1, heads, 40, 24, dtype="f2")) for heads in (8, 2))
    assert launches(lambda: cqsa.attention_backward(q, k, k, q))["attend"] == 3


@pytest.mark.mock_ci(cases="bnhd")
@pytest.mark.parametrize("layout", ["bhnd", "bnhd"])
def test_grouped_keys_of_column_sums_stay_on_the_gpu(monkeypatch, layout):
    q, k = (normal(2, heads, 40, 24, dtype="f2", seed=heads) for heads in (6, 2))
    q, k = (x.swapaxes(1, 2).copy() if layout == "bnhd" else x for x in (q, k))
    expected = cqsa.column_sums(q, k, layout=layout, device="cpu")
    monkeypatch.delattr(DeviceSource, "read")
    np.testing.assert_allclose(cqsa.column_sums(*map(cupy.asarray, (q, k)), layout=layout).get(), expected, rtol=2e-3)


@pytest.mark.mock_ci
def test_copies_of_grouped_keys_do_not_grow_with_the_key_heads():
    def copies(key_heads):
        q, k = (normal(2, heads, 8, 8, dtype="f2", seed=heads) for heads in (3 * key_heads, key_heads))
        call = partial(cqsa.column_sums, cupy.asarray(q), cupy.asarray(k), options=cqsa.Options(chunks=1))
        np.testing.assert_allclose(call().get(), cqsa.column_sums(q, k, device="cpu"), rtol=2e-3)
        mock_cuda.calls.clear()
        call()
        return sum(count for name, count in mock_cuda.calls.items() if "Memcpy" in name)

    assert copies(3) == copies(2)


LAYERS = {
    "linear": (lambda x, w: cqsa.linear(x, w), {"gemm": 1}),
    "bias and residual": (lambda x, w: cqsa.linear(x, w, w[0], residual=x), {"gemm": 1, "attend": 1}),
    "heads": (lambda x, w: cqsa.linear(x, w, w[0], split_heads=2, rotary={}), {"gemm": 1, "attend": 1}),
    "gelu": (lambda x, w: cqsa.feed_forward(x, w, w, up_bias=w[0]), {"gemm": 2, "attend": 1}),
    "swiglu": (
        lambda x, w: cqsa.feed_forward(x, w, w, gate=w, activation="silu", norm="rms"),
        {"gemm": 3, "attend": 2},
    ),
    "layer norm": (lambda x, w: cqsa.layer_norm(x, w[0], w[1], residual=x), {"attend": 1}),
    "rotary": (lambda x, w: cqsa.rotary(x), {"attend": 1}),
}


@pytest.mark.mock_ci(cases="gelu|layer norm")
@pytest.mark.parametrize("name", LAYERS)
def test_a_layer_is_its_products_and_one_launch_for_each_step_between_them(name):
    x, weight = (cupy.asarray(normal(*shape, 32, dtype="bfloat16")) for shape in ((2, 300), (32,)))
    call, expected = LAYERS[name]
    assert launches(lambda: call(x, weight)) == expected


def test_16_bit_weights_are_not_widened():
    x, weight = np.zeros((1, 2048), "f2"), np.zeros((2048, 2048), "f2")
    assert cqsa.linear.plan(x, weight, device="cuda:0")[0].memory_bytes < 1.01 * weight.nbytes


@pytest.mark.mock_ci
def test_linear_attention_is_one_launch_for_each_pass(monkeypatch):
    monkeypatch.setattr("cqsa_arrays.operations.linear_attention.api.chunk_tokens", lambda *_: 32)
    q, k = (cupy.asarray(normal(2, heads, 160, 8, dtype="f2")) for heads in (4, 2))
    assert launches(lambda: cqsa.linear_attention(q, k, k, causal=True, decay=0.9)) == {"attend": 3}


@pytest.mark.parametrize("xp", [np, cupy], ids=["streamed", "resident"])
def test_the_launches_of_linear_attention_at_full_size(monkeypatch, xp):
    x = xp.empty((16, 8192, 128), "f2")
    monkeypatch.setattr("cqsa_arrays.operations.linear_attention.cuda_probe.require_self_test", lambda *_: None)
    monkeypatch.setattr("support.mock_cuda.kernels.Machine.run", lambda _: None)  # count without computing
    counts = launches(lambda: cqsa.linear_attention(x, x, x, causal=True, device="cuda:0"))
    assert counts.total() <= (3 if xp is cupy else 24)


def test_rows_on_the_gpu_are_sliced_only_for_scratch_and_the_call_does_not_wait(monkeypatch):
    monkeypatch.setattr("cqsa_arrays.operations.layers.layer.RESIDENT_SCRATCH_BYTES", 0)
    x, weight = normal(3, 2000, 8), normal(8, 8)
    on_gpu = cupy.asarray(x), cupy.asarray(weight)
    assert launches(lambda: cqsa.linear(*on_gpu)) == {"gemm": 1}
    call = partial(cqsa.linear, split_heads=2, rotary={})
    assert launches(lambda: call(*on_gpu, residual=call(*on_gpu))) == {"gemm": 8, "attend": 8}
    mock_cuda.calls.clear()
    out = call(*on_gpu, residual=call(*on_gpu))
    assert not [name for name in mock_cuda.calls if name.endswith("Synchronize")]
    np.testing.assert_allclose(out.get(), 2 * call(x, weight, device="cpu"), atol=2e-5)


PADDED = {
    "gradients": lambda q, k, mask: cqsa.attention_backward(q, k, k, q, mask=mask),
    "column sums": lambda q, k, mask: cqsa.column_sums(q, k, mask=mask),
    "top_k": lambda q, k, mask: cqsa.top_k(q, k, 4, mask=mask),
    "linear attention": lambda q, k, mask: cqsa.linear_attention(q, k, k, mask=mask),
}


@pytest.mark.mock_ci(cases="gradients")
@pytest.mark.parametrize("name", PADDED)
def test_nan_in_padding_hardly_costs_instructions(monkeypatch, name):
    """All rows and columns lie in thread blocks and tiles that have some padding."""
    counts, run = [], Machine.run
    monkeypatch.setattr(Machine, "run", lambda machine: counts.append(run(machine)))

    def instructions(q, k):
        counts.clear()
        PADDED[name](cupy.asarray(q), cupy.asarray(k), cqsa.lengths(20, 20))
        cupy.cuda.Device().synchronize()
        return np.array(counts)

    q, k = (normal(64, 64, dtype="f2", seed=seed) for seed in range(2))
    instructions(q, k)  # with the self-tests
    finite = instructions(q, k)
    q[20:] = k[20:] = np.nan
    assert (instructions(q, k) <= 1.2 * finite).all()
