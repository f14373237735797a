"""Masks and biases of the keys that are paged to the GPU with the blocks of keys."""

import numpy as np
import pytest
from support.cases.dense import dense, stop_job
from support.cases.gpu_cases import sized
from support.cases.key_vector_calls import (
    assert_close,
    choose_paging,
    denoise_with_gaps,
    draw_call,
    run_in_small_budget,
)
from support.mock_cuda import streams

import cqsa_arrays as cqsa
from cqsa_arrays.planner import enumeration, streaming
from cqsa_arrays.planner.buffers import keys_of_block

pytest.importorskip("cupy")
from cqsa_arrays.engine.cuda.resident import DeviceResident
from cqsa_arrays.kernels.cuda import call as cuda_call
from cqsa_arrays.kernels.cuda import window

pytestmark = pytest.mark.usefixtures("gpu", "no_race", "no_thread_is_left", "folder")


@pytest.fixture(autouse=True)
def races_of_shifted_addresses(monkeypatch):
    """The mock takes each address in a launch for bytes that it reads. Tell it where the shifted ones lead."""
    true_addresses = {}
    counted_from_key_0 = cuda_call.counted_from_key_0
    races_of = streams._races_of
    launch = DeviceResident._launch

    def noted(array, first_key):
        address, keys = counted_from_key_0(array, first_key)
        true_addresses[address] = array.data.ptr
        return address, keys

    def races_of_true_addresses(work):
        work.pointers = frozenset(true_addresses.get(pointer, pointer) for pointer in work.pointers)
        return races_of(work)

    def launch_and_forget(*arguments):
        finished = launch(*arguments)
        true_addresses.clear()
        return finished

    monkeypatch.setattr(cuda_call, "counted_from_key_0", noted)
    monkeypatch.setattr(window, "counted_from_key_0", noted)
    monkeypatch.setattr(streams, "_races_of", races_of_true_addresses)
    monkeypatch.setattr(DeviceResident, "_launch", launch_and_forget)


@pytest.mark.mock_ci(cases="^(1|3|5|12)$")
@pytest.mark.parametrize("seed", range(50))
def test_drawn_calls_agree_with_their_formulas_paged_and_whole(monkeypatch, seed):
    call = draw_call(seed, device="cuda", max_tokens=sized(3000, 600))
    exact = call.exact()
    for is_paged in (True, False):
        plans = choose_paging(monkeypatch, is_paged=is_paged)
        assert_close(run_in_small_budget(call, "cuda"), exact, call.q.dtype)
        assert {bool(plan.problem.paged_names) for plan in plans} == {is_paged}


@pytest.mark.mock_ci(cases="wrap")
@pytest.mark.parametrize("edges", ["reflect", "wrap"])
def test_a_window_slides_over_the_paged_mask_of_a_fill(monkeypatch, edges):
    monkeypatch.setattr(streaming, "DEVICE_SLIDING_TOKENS", (128,))
    shape = 14, 8, 10
    on_cpu = denoise_with_gaps(shape, edges, "cpu")
    plans = choose_paging(monkeypatch, is_paged=True)
    on_gpu = denoise_with_gaps(shape, edges, "cuda", cover="rectangular")
    [plan] = plans
    assert plan.arithmetic.endswith("window.cu")
    assert plan.chosen.residency.slides
    assert plan.problem.paged_names == ("bias", "mask1")
    np.testing.assert_allclose(on_gpu, on_cpu, rtol=0, atol=1e-5)


@pytest.mark.mock_ci
def test_keys_on_the_gpu_stay_divided_beside_a_paged_bias(monkeypatch):
    import cupy

    rng = np.random.default_rng(0)
    k = rng.standard_normal((sized(3 << 20, 5000), 8), "f4")
    bias = rng.standard_normal(len(k), "f4")
    plans = choose_paging(monkeypatch, is_paged=True)
    monkeypatch.setattr(enumeration, "KEY_BLOCK_TOKENS", len(k) // 2)
    on_gpu = cupy.asarray(k)
    out = cqsa.attention(on_gpu[:2], on_gpu, on_gpu, bias=bias, options=cqsa.Options(cover="rectangular"))
    [plan] = plans
    assert plan.problem.paged_names == ("bias",)
    assert keys_of_block(plan.problem, plan.chosen.residency)
    np.testing.assert_allclose(out.get(), dense(k[:2], k, k, bias=bias), atol=1e-5)


@pytest.mark.mock_ci
def test_a_paged_job_continues_on_the_cpu(monkeypatch):
    rng = np.random.default_rng(0)
    x = rng.standard_normal((900, 8), "f4")
    bias = rng.standard_normal(len(x))
    np.save("x.npy", x)
    np.save("bias.npy", bias)
    plans = choose_paging(monkeypatch, is_paged=True)
    stop_job("x.npy", "x.npy", "x.npy", bias="bias.npy", device="cuda")
    out = cqsa.resume("out.h5", device="cpu")
    assert [(plan.device[:3], plan.problem.paged_names) for plan in plans] == [("cud", ("bias",)), ("cpu", ("bias",))]
    np.testing.assert_allclose(out[...], dense(x, x, x, bias=bias), atol=1e-5)
