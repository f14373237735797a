"""Small calls of every operation run as a whole, whatever their options, with the bits of the executor."""

from unittest import mock

import numpy as np
import pytest
from support.whole_calls import (
    PlannedError,
    as_whole,
    assert_same_both_ways,
    assert_whole_plan_fits,
    by_executor,
    described,
    least_whole_budget,
    operation_calls,
    random_call,
)

import cqsa_arrays as cqsa
from cqsa_arrays.calls import run
from cqsa_arrays.calls.cached import call_cache
from cqsa_arrays.engine import whole_step
from cqsa_arrays.system.maps import heap_bytes


@pytest.fixture(autouse=True)
def used_scratch(monkeypatch):
    """The heap returns memory as it was left."""

    def filled(count):
        (memory := heap_bytes(count)).fill(255)
        return memory

    monkeypatch.setattr(whole_step, "heap_bytes", filled)


@pytest.mark.parametrize("dtype", ["f4", "f2"])
@pytest.mark.parametrize("name", operation_calls())
def test_each_operation_has_the_bits_of_the_executor(name, dtype) -> None:
    function, arguments, keywords = operation_calls(dtype)[name]
    assert_same_both_ways(function, *arguments, device="cpu", **keywords)


@pytest.mark.parametrize("name", ["backward", "sums, one mask", "top_k", "linear"])
def test_the_least_budget_of_a_whole_call_holds_its_plan(name) -> None:
    function, arguments, keywords = operation_calls("f2")[name]
    assert_whole_plan_fits(function, arguments, {**keywords, "device": "cpu"})


@pytest.mark.campaign
@pytest.mark.parametrize("seed", range(1, 200))
def test_any_call_on_pairs_has_the_bits_of_the_executor(seed) -> None:
    _, (q, k, *v), keywords = random_call(seed, 3000)
    keywords = {name: value for name, value in keywords.items() if name not in ("out", "dtype")} | {"device": "cpu"}
    if v:
        grad = np.random.default_rng(seed).standard_normal((*q.shape[:-1], v[0].shape[-1])).astype(k.dtype)
        assert_same_both_ways(cqsa.attention_backward, q, k, *v, grad, **keywords)
    assert_same_both_ways(cqsa.top_k, q, k, 3, **keywords)
    assert_same_both_ways(cqsa.column_sums, q, k, **keywords)


def test_options_that_change_nothing_need_no_executor(tmp_path) -> None:
    x = np.random.default_rng(0).standard_normal((2, 40, 8))
    options = cqsa.Options(
        sync=False, host_memory="1GiB", scratch=tmp_path, overwrite=True, follow_links=True, locking=False, lanes=1,
        checkpoint=60, check_inputs="full", reads="positioned", kernel="vector", threads=np.int64(2),
    )  # fmt: skip
    with as_whole():
        for function in (cqsa.log_sum_exp, cqsa.column_sums):
            assert described(function(x, x, options=options, memory="64MiB")) == described(function(x, x, device="cpu"))


@pytest.mark.parametrize(
    "keywords", [{"options": cqsa.Options(kernel="numba")}, {"mask": lambda query, key: (query * key) % 3 == 0}]
)
def test_attention_without_a_stateless_kernel_is_one_step_too(keywords) -> None:
    x = np.random.default_rng(0).standard_normal((2, 40, 8))
    assert_same_both_ways(cqsa.attention, x, x, x, device="cpu", **keywords)


@pytest.mark.parametrize("layout", ["hnd", "nhd"])
def test_decoding_is_checked_once_for_each_doubling_of_its_keys(layout, monkeypatch) -> None:
    monkeypatch.setattr(call_cache, "_CALLS", {})
    x, seen = np.random.default_rng(0).standard_normal((2, 70, 16), "f4"), np.arange(70) % 3 > 0

    def step(keys, values=None):
        arrays = [x[:, :count].swapaxes(0, layout == "nhd") for count in (1, keys, values or keys)]
        return cqsa.attention(*arrays, mask=seen[:keys], layout=layout, device="cpu")

    with mock.patch.object(run, "check_call", wraps=run.check_call) as checks:
        results = [step(keys) for keys in range(20, 70)]
    assert checks.call_count == 3
    with by_executor():
        assert np.array_equal(results[::7], [step(keys) for keys in range(20, 70, 7)])
    with pytest.raises(cqsa.ArgumentError, match="41 tokens"):
        step(40, 41)


class Exported:
    """An array of another library. Unlike one of NumPy, it is read in place if it has one element for all keys."""

    def __init__(self, array):
        self.shape, self._array = array.shape, array

    def __dlpack_device__(self):
        return self._array.__dlpack_device__()

    def __dlpack__(self, **asked):
        return self._array.__dlpack__(**asked)


@pytest.mark.parametrize(("name", "dtype"), [("bias", "f4"), ("mask", "?")])
def test_pairs_that_broadcast_along_the_keys_do_not_grow_with_them(name, dtype, monkeypatch) -> None:
    monkeypatch.setattr(call_cache, "_CALLS", {})
    x = np.random.default_rng(0).standard_normal((2, 30, 16), "f4")

    def step(keys, length):
        pairs = {name: Exported(np.ones((3, length), dtype))}
        return cqsa.attention(x[:, :3], x[:, :keys], x[:, :keys], device="cpu", **pairs)

    step(20, 1)
    with pytest.raises(cqsa.ArgumentError, match=r"does not broadcast"):
        step(30, 11)
    cached = step(30, 1)
    assert len(call_cache._CALLS) == 1
    with by_executor():
        assert np.array_equal(cached, step(30, 1))


def test_a_check_of_values_is_made_in_each_call() -> None:
    x = np.random.default_rng(0).random((9, 3), "f4")
    dtypes = [cqsa.top_k(x * size, x * size, 2, device="cpu")[0].dtype for size in (1, 1e-30, 1)]
    assert dtypes == ["f4", "f8", "f4"]


def converted_calls():
    """Calls by name whose inputs the kernels cannot read in place, as functions of three arrays of float64."""
    return {
        "float16": lambda q, k, v: cqsa.attention(q.astype("f2"), k.astype("f2"), v.astype("f2"), device="cpu"),
        "promoted": lambda q, k, v: cqsa.attention(q.astype("f4"), k, (9 * v).astype("i2"), device="cpu"),
        "gaps": lambda q, k, v: cqsa.attention(q[..., ::2], k[..., ::2], v, device="cpu"),
        "wide bias": lambda q, k, v: cqsa.log_sum_exp(q.astype("f4"), k.astype("f4"), bias=v[0, :, :9], device="cpu"),
        "integer mask": lambda q, k, v: cqsa.log_sum_exp(q, k, mask=(v[0, :, :9] > -1).astype(int), device="cpu"),
        "repeated heads": lambda q, k, v: cqsa.column_sums(q, k[:1], device="cpu"),
        "top_k": lambda q, k, v: cqsa.top_k(q.astype("f4"), k.astype("f2"), 2, device="cpu"),
    }


@pytest.mark.parametrize("name", converted_calls())
def test_a_loop_that_copies_its_inputs_is_checked_once(name, monkeypatch) -> None:
    monkeypatch.setattr(call_cache, "_CALLS", {})
    call, steps = converted_calls()[name], np.random.default_rng(0).standard_normal((3, 3, 2, 9, 16))
    with mock.patch.object(run, "check_call", wraps=run.check_call) as checks:
        results = [described(call(*arrays)) for arrays in steps]
    assert checks.call_count == 1
    with by_executor():
        assert results == [described(call(*arrays)) for arrays in steps]


def test_inputs_that_were_one_array_may_differ_in_the_next_call() -> None:
    q, k, v = np.random.default_rng(0).standard_normal((3, 2, 11, 8)).astype("f2")
    cqsa.attention(q, q, q, device="cpu")
    assert_same_both_ways(cqsa.attention, q, k, v, device="cpu")


def test_a_cached_call_still_refuses_the_elements_of_a_mask() -> None:
    x = np.ones((5, 8))
    cqsa.attention(x, x, x, mask=np.ones((5, 5), int), device="cpu")
    with pytest.raises(cqsa.ArgumentError, match="only 0 and 1"):
        cqsa.attention(x, x, x, mask=np.full((5, 5), 2), device="cpu")


def test_copies_of_growing_keys_stay_within_the_budget(monkeypatch) -> None:
    monkeypatch.setattr(call_cache, "_CALLS", {})
    x = np.ones((8000, 16), "f2")
    memory = least_whole_budget(cqsa.attention, x[:1], x[:4100], x[:4100], device="cpu")
    cqsa.attention(x[:1], x[:4100], x[:4100], device="cpu", memory=memory)
    with as_whole(), pytest.raises(PlannedError):
        cqsa.attention(x[:1], x, x, device="cpu", memory=memory)


@pytest.mark.parametrize(("rows", "keys"), [(1, 1), (130, 97), (50, 1536), (50, 1537)])
def test_column_sums_of_kept_scores_have_the_bits_of_two_passes(rows, keys) -> None:
    rng = np.random.default_rng(0)
    q, k = (5 * rng.standard_normal((2, count, 8), "f4") for count in (rows, keys))
    q[1, rows // 2] = np.nan
    for mask in None, cqsa.window(40, 0) | cqsa.global_tokens(2), cqsa.causal(-(rows // 3)):
        sums = cqsa.column_sums(q, k, mask=mask, device="cpu")
        with by_executor():
            np.testing.assert_array_equal(sums, cqsa.column_sums(q, k, mask=mask, device="cpu"))
