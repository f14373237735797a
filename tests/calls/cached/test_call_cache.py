"""The cache of calls changes no result and no error, spares loops their checks, and keeps nothing of the caller's."""

import gc
import weakref
from dataclasses import fields, replace
from unittest import mock

import numpy as np
import pytest
from support.call_sequences import OPERATIONS, Loop, assert_cache_changes_nothing, empty_caches
from support.requests import attention_request
from support.whole_calls import by_executor, described

import cqsa_arrays as cqsa
from cqsa_arrays.calls import run, whole_call
from cqsa_arrays.calls.cached import call_cache
from cqsa_arrays.calls.cached.call_key import describe_call
from cqsa_arrays.calls.request import NO_STATE, Request
from cqsa_arrays.scoring.masking.head_masks import HeadMasks

X = np.random.default_rng(0).standard_normal((2, 2, 60, 16), "f4")


@pytest.fixture(autouse=True)
def empty_cache():
    with empty_caches():
        yield


@pytest.fixture
def checks():
    with mock.patch.object(run, "check_call", wraps=run.check_call) as counted:
        yield counted


@pytest.mark.slow
@pytest.mark.parametrize("operation", OPERATIONS)
def test_sequences_of_calls_have_the_results_and_errors_of_an_empty_cache(operation) -> None:
    reached = assert_cache_changes_nothing(Loop(operation, OPERATIONS.index(operation), np), steps=250)
    assert reached["cached"] > 150
    assert reached["checked"] > 10
    assert reached["errors"]


@pytest.mark.campaign
@pytest.mark.parametrize("seed", range(100, 210))
def test_many_more_sequences(seed) -> None:
    loop = Loop(OPERATIONS[seed % len(OPERATIONS)], seed, np, dtypes=("f4", "f2", "f8"))
    assert assert_cache_changes_nothing(loop, steps=200)["cached"]


def test_every_field_of_a_request_and_its_options_is_in_the_key() -> None:
    request = attention_request(q=X, k=X, v=X)
    arrays = dict.fromkeys(["mask", "out"], X[1:].copy())
    special = arrays | {
        "reduction": cqsa.statistics.request(X, X, X).reduction,
        "arguments": {},
        "distance_bias": cqsa.alibi([1.0]),
        "options": cqsa.Options(threads=1),
        "state": replace(NO_STATE, expected_runs=2),
    }
    for_errors = "batch_axes", "given_shapes", "files_read_earlier", "scoring_note"
    names = [field.name for field in fields(Request) if field.name not in for_errors]
    changed = [replace(request, **{name: special.get(name, 7)}) for name in names]
    changed += [request.with_arrays({name: arrays["out"]}) for name in ("q", "k", "v", "bias", "grad_output", "mask1")]
    changed += [replace(request, options=cqsa.Options(**{field.name: 7})) for field in fields(cqsa.Options)]
    keys = [(each.loop, each.step) for each in map(describe_call, [request, *changed]) if each is not None]
    assert len(set(keys)) == len(keys) >= len(changed) - 2


SHOWN = np.arange(60) % 3 > 0
REPEATED = {
    "segments": {"mask": cqsa.segments(np.arange(60) // 9), "causal": True},
    "lengths": {"mask": cqsa.lengths([60, 9])},
    "two layers": {"mask": cqsa.window(4, 0) | cqsa.global_tokens(2)},
    "blocks": {"mask": cqsa.block_sparse(np.eye(6, dtype=bool), 10)},
    "function": {"mask": cqsa.visible(lambda query, key: (query + key) % 3 == 0)},
    "mask with an array": {"mask": cqsa.lengths([60, 9]) & SHOWN},
    "alibi and an array": {"bias": cqsa.alibi([0.5, 0.25]) + X[0, 0, :, :1].repeat(60, 1)},
    "numbers of NumPy": {"scale": np.float32(0.5), "memory": np.int64(1 << 28)},
}


@pytest.mark.parametrize("name", REPEATED)
@pytest.mark.parametrize("function", [cqsa.log_sum_exp, cqsa.column_sums])
def test_an_object_that_is_used_again_is_checked_once(function, name, checks) -> None:
    results = [described(function(x, x, device="cpu", **REPEATED[name])) for x in (X, -X, 2 * X)]
    assert checks.call_count == 1
    with by_executor():
        assert results[2] == described(function(2 * X, 2 * X, device="cpu", **REPEATED[name]))


@pytest.mark.parametrize(
    "call",
    [
        lambda forward: cqsa.attention_backward(X, X, X, X, forward=forward, device="cpu"),
        lambda _: cqsa.attention_backward(X, X, X, X, out=tuple(np.empty((3, *X.shape), "f4")), device="cpu"),
        lambda _: cqsa.linear_attention(X, X, X, causal=True, decay=0.9, device="cpu"),
    ],
    ids=["forward", "out", "linear attention"],
)
def test_a_repeated_call_opens_no_input(call) -> None:
    forward = cqsa.statistics(X, X, X, device="cpu")
    expected = described(call(forward))
    with mock.patch("cqsa_arrays.calls.inputs.open_inputs._open_sources", side_effect=AssertionError):
        assert described(call(forward)) == expected


DECODING = {
    "causal": lambda keys: {"mask": cqsa.causal(keys - 1)},
    "window": lambda keys: {"mask": cqsa.window(9, 0, offset=keys - 1), "memory": "64MiB"},
    "alibi": lambda keys: {"bias": cqsa.alibi([0.5, 0.25], offset=keys - 1)},
    "lengths": lambda keys: {"mask": cqsa.lengths([keys, keys // 2])},
}


@pytest.mark.parametrize("name", DECODING)
def test_offsets_and_lengths_grow_without_checks(name, checks) -> None:
    def step(keys):
        return described(
            cqsa.attention(X[:, :, :1], X[:, :, :keys], X[:, :, :keys], device="cpu", **DECODING[name](keys))
        )

    results = [step(keys) for keys in range(32, 60)]
    assert checks.call_count == 1
    with by_executor():
        assert results[::9] == [step(keys) for keys in range(32, 60, 9)]


def test_the_offset_of_a_rotation_grows_without_checks(checks) -> None:
    def step(offset):
        return described(cqsa.linear(X[:, 0], X[0, 1, :16], rotary={"offset": offset}, split_heads=2, device="cpu"))

    results = [step(offset) for offset in range(4)]
    assert checks.call_count == 1
    with by_executor():
        assert results == [step(offset) for offset in range(4)]


def test_masks_of_the_same_pairs_keep_their_causal_offsets() -> None:
    early, late = (cqsa.segments(np.arange(60) // 9) & cqsa.causal(offset) for offset in (60, 70))
    results = [cqsa.linear_attention(X, X, X, mask=mask, decay=0.99, normalize=False) for mask in (early, late, early)]
    np.testing.assert_allclose(results[1], results[0] * 0.99**10, rtol=1e-4, atol=1e-4)
    assert np.array_equal(results[2], results[0])


@pytest.mark.parametrize("function", [cqsa.log_sum_exp, cqsa.column_sums])
def test_no_array_mask_or_bias_is_kept_alive(function, monkeypatch) -> None:
    monkeypatch.setattr(call_cache, "MAX_SHARED_TABLE_BYTES", 100)
    x = X.copy()
    shown = SHOWN.copy()
    mask = cqsa.segments(np.arange(60) // 9) & shown
    bias = cqsa.alibi([0.5, 0.25])
    for _ in range(3):
        function(x, x, mask=mask, bias=bias, device="cpu")
    references = [weakref.ref(held) for held in (x, shown, mask, mask.intervals.table, bias, bias.numbers)]
    del x, shown, mask, bias
    gc.collect()
    assert [reference() for reference in references] == [None] * len(references)
    assert not any(set(entries) - {call_cache._LOOP, call_cache._FAMILY} for entries in call_cache._CALLS.values())


def test_a_mask_is_combined_with_causal_once_while_the_keys_grow() -> None:
    mask = cqsa.lengths([20, 30])
    lazy = vars(HeadMasks)["with_causal"]
    with mock.patch.object(lazy, "_compute", wraps=lazy._compute) as combine:
        for keys in range(40, 50):
            cqsa.log_sum_exp(X[:, :, :1], X[:, :, :keys], mask=mask, causal=True, device="cpu")
    assert combine.call_count == 1


def test_a_large_bias_has_one_finalizer_for_any_number_of_shapes(monkeypatch) -> None:
    monkeypatch.setattr(call_cache, "MAX_SHARED_TABLE_BYTES", 0)
    bias = cqsa.relative_bias(np.ones((2, 121)))
    with mock.patch.object(call_cache, "clear_plan_caches") as clear:
        for rows in range(1, 9):
            cqsa.log_sum_exp(X[:, :, :rows], X, bias=bias, device="cpu")
        del bias
        gc.collect()
    assert clear.call_count == 1


def test_the_cache_is_bounded(monkeypatch) -> None:
    monkeypatch.setattr(call_cache, "MAX_STEPS", 4)
    monkeypatch.setattr(call_cache, "MAX_CALLS", 20)
    for rows in range(1, 9):
        for offset in range(8):
            cqsa.log_sum_exp(X[:, :, :rows], X, mask=cqsa.causal(offset), device="cpu")
            sizes = list(map(len, call_cache._CALLS.values()))
            assert max(sizes) <= 4
            assert sum(sizes) <= 20


def test_points_that_are_one_array_have_their_own_plan(monkeypatch) -> None:
    monkeypatch.setattr("cqsa_arrays.planner.symmetry.MIN_TOKENS", 1)
    x = X[0, 0, :, :3].copy()
    with mock.patch.object(whole_call, "_step", wraps=whole_call._step) as plans:
        for k in (x.copy(), x):
            cqsa.log_sum_exp(x, k, score=cqsa.gaussian(1), device="cpu")
    assert plans.call_count == 1  # symmetric mode needs a plan
