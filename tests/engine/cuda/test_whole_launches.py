"""Whole calls on the simulated GPU, which carries out work late: launches alone, with the bits of the engine."""

import numpy as np
import pytest
from support.simulated_gpu.simulated_cuda import simulated_gpu
from support.whole_calls import PlannedError, as_whole, assert_same_both_ways, assert_whole_plan_fits, random_call

import cqsa_arrays as cqsa
from cqsa_arrays.calls import whole_call
from cqsa_arrays.calls.cached import call_cache


@pytest.fixture
def simulator():
    with simulated_gpu(1) as simulator:
        yield simulator


@pytest.fixture
def cupy(simulator):
    import cupy

    return cupy


@pytest.fixture
def arrays(cupy):
    return list(cupy.asarray(np.random.default_rng(0).standard_normal((3, 2, 40, 32), "f4")))


@pytest.mark.slow
def test_any_call_has_the_bits_of_the_engine(cupy) -> None:
    for seed in range(100):
        function, arrays, keywords = random_call(seed, 2000, cupy.asarray)
        assert_same_both_ways(function, *arrays, **keywords)
        if seed < 12:
            assert_whole_plan_fits(function, arrays, keywords)


def test_a_float64_result_of_narrower_arrays_has_its_digits_and_stays_on_the_gpu(cupy, arrays) -> None:
    result = cqsa.attention(*arrays, dtype="float64")
    assert isinstance(result, cupy.ndarray)
    exact = cqsa.attention(*(array.get().astype("f8") for array in arrays), device="cpu")
    np.testing.assert_allclose(result.get(), exact, rtol=0, atol=1e-13)


def test_a_forward_file_with_full_hashes_serves_arrays_on_the_gpu(cupy, tmp_path, caplog) -> None:
    x = cupy.asarray(np.random.default_rng(0).standard_normal((2, 150, 4, 8), "f4"))
    options = cqsa.Options(check_inputs="full")
    forward = cqsa.attention(x, x, x, layout="bnhd", out=tmp_path / "out.h5", options=options)
    passes = cqsa.attention_backward.plan(x, x, x, x, layout="bnhd", forward=forward)
    assert len(passes) == len(cqsa.attention_backward.plan(x, x, x, x, layout="bnhd")) - 1
    assert "runs again" not in caplog.text


def test_the_engine_computes_if_the_pool_has_no_workspace(arrays, monkeypatch) -> None:
    from cqsa_arrays.operations.attention.cuda_whole import DeviceWhole
    from cqsa_arrays.system.cupy_internals import pool_error

    def refuse(*_):
        raise pool_error()()

    expected = cqsa.attention(*arrays).get()
    monkeypatch.setattr(DeviceWhole, "run", refuse)
    assert np.array_equal(cqsa.attention(*arrays).get(), expected)


def test_a_failed_launch_names_the_device(arrays, simulator) -> None:
    simulator.fail_at = 0
    with as_whole(), pytest.raises(cqsa.DeviceError, match="cuda:0"):
        cqsa.attention(*arrays)


def test_the_result_may_not_be_an_input(arrays) -> None:
    q, k, v = arrays
    for out in (q[:, :9], k[:, 31:], v[::-1, 5:14]):
        with pytest.raises(
            cqsa.ArgumentError, match="it shares memory with an input, and inputs are never overwritten"
        ):
            cqsa.attention(q[:, :9], k, v, out=out)


def test_a_small_mask_or_bias_on_the_host_is_uploaded(arrays) -> None:
    shown = np.random.default_rng(0).random((40, 40)) < 0.5
    for keywords in (
        {"bias": shown[0].astype("f8")},
        {"mask": shown},
        {"mask": shown.astype(int), "bias": shown * 1.0},
    ):
        assert_same_both_ways(cqsa.attention, *arrays, **keywords)
        assert_whole_plan_fits(cqsa.attention, arrays, keywords)


def test_a_mask_on_the_host_may_change_as_soon_as_the_call_returns(arrays) -> None:
    shown = np.eye(40, dtype=bool)
    with as_whole():
        out = cqsa.attention(*arrays, mask=shown)
    shown[:] = True
    np.testing.assert_allclose(out.get(), arrays[2].get(), rtol=1e-6)


def test_host_arrays_and_long_calls_are_left_to_the_engine(arrays, monkeypatch) -> None:
    monkeypatch.setattr(whole_call, "MAX_UPLOADED_ELEMENTS", 40 * 40 - 1)
    with as_whole(), pytest.raises(PlannedError):
        cqsa.attention(*arrays, mask=np.eye(40, dtype=bool))
    with as_whole(), pytest.raises(PlannedError):
        cqsa.attention(*(array.get() for array in arrays))  # "auto" is the GPU
    monkeypatch.setattr(call_cache, "_CALLS", {})
    monkeypatch.setattr(whole_call, "_SHORT_CALLS", {})
    monkeypatch.setattr("cqsa_arrays.planner.launches.DEVICE_PART_S", 1e-12)
    with as_whole(), pytest.raises(PlannedError):
        cqsa.attention(*arrays)
