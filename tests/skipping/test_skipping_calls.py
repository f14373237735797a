"""Calls that skip give the results of those that compute every pair."""

import gc
import weakref
from dataclasses import replace
from functools import partial
from itertools import product

import h5py
import numpy as np
import pytest
from support.cases.skipping_cases import CLOUDS, cloud, epanechnikov, matern, skipped
from support.fresh_process import in_fresh_process
from support.nan_keys import allow_nan_keys
from support.peak import added_by

import cqsa_arrays as cqsa
from cqsa_arrays.calls.prepare import prepared
from cqsa_arrays.calls.skipping import skipping
from cqsa_arrays.scoring.masking import patterns
from cqsa_arrays.skipping import first_pass, point_pass, point_verdict, window_pass
from cqsa_arrays.skipping.accounting import Account, Spill
from cqsa_arrays.skipping.inputs.reading import Resources
from cqsa_arrays.skipping.sort import restoring
from cqsa_arrays.skipping.sort.sorted_copies import Copier

ALL_PAIRS, NARROW = cqsa.Options(skip=False), cqsa.gaussian(0.004)
rng = np.random.default_rng(0)
X, OTHERS, VALUES = cloud("uniform", rng, 3000, 2), cloud("uniform", rng, 2000, 2), cloud("uniform", rng, 3000, 3)


def assert_same(function, *arrays, tolerance=2e-5, **keywords):
    """Return the results. Even the smallest have the same digits, unless terms of both signs make them."""
    results, expected = function(*arrays, **keywords), function(*arrays, **keywords | {"options": ALL_PAIRS})
    for result, wanted in zip(*((x if isinstance(x, tuple) else (x,)) for x in (results, expected)), strict=True):
        noise = tolerance * {cqsa.attention_backward: np.abs(wanted).max(), cqsa.log_sum_exp: 1}.get(function, 0)
        np.testing.assert_allclose(result, wanted, tolerance, noise + 1e-29 * bool(tolerance), strict=True)
    return results


@pytest.mark.parametrize("kind", CLOUDS)
def test_neighbours_and_their_ties_are_the_same(verdicts, kind):
    rng = np.random.default_rng(3)
    q, k = cloud(kind, rng, 1500, 2), cloud(kind, rng, 3000, 2)
    for queries, count, mask in ((q, 1, None), (k, 13, None), (k, 5, ~cqsa.window(0, 0))):
        assert_same(cqsa.top_k, queries, k, count, score=cqsa.laplacian(1.0), mask=mask, tolerance=0)
        assert skipped(verdicts, "sorted", share=0.8)


@pytest.mark.parametrize("dtype", ["float16", "float32", "float64"])
def test_every_operation_sorts_and_restores_batches_and_grouped_heads(verdicts, dtype):
    rng = np.random.default_rng(4)
    q, k, v, g = (
        rng.random((2, n, h, d)).astype(dtype) for n, h, d in ((700, 4, 2), (900, 2, 2), (900, 2, 3), (700, 4, 3))
    )
    same = partial(
        assert_same, score=cqsa.gaussian([0.002, 0.003]), layout="bnhd", tolerance=2e-3 if dtype == "float16" else 2e-5
    )
    for function, arrays, passes in (
        (cqsa.attention, (q, k, v), 1), (cqsa.log_sum_exp, (q, k), 1), (cqsa.top_k, (q, k, 3), 1),
        (cqsa.column_sums, (q, k), 2), (cqsa.attention_backward, (q, k, v, g), 2),
        (lambda *x, **keywords: cqsa.statistics(*x, **keywords).output(), (q, k, v), 1),
    ):  # fmt: skip
        same(function, *arrays)
        assert skipped(verdicts, "sorted", passes, 0.9)


def test_every_operation_takes_the_window_of_each_head(verdicts):
    q, k, v, g = np.random.default_rng(5).random((4, 2, 3, 1200, 8), "f")
    keywords = {"bias": cqsa.alibi([2, 0.5, 0.001]), "causal": True, "mask": cqsa.lengths([1200, 1100])}
    for function, arrays, passes in (
        (cqsa.attention, (q, k, v), 1), (cqsa.log_sum_exp, (q, k), 1), (cqsa.top_k, (q, k, 3), 1),
        (cqsa.column_sums, (q, k), 2), (cqsa.attention_backward, (q, k, v, g), 2),
    ):  # fmt: skip
        assert_same(function, *arrays, **keywords)
        assert skipped(verdicts, "window", passes)


@pytest.mark.parametrize("number", [500, np.nan])
def test_one_large_key_leaves_most_of_its_head_narrow(verdicts, monkeypatch, number):
    monkeypatch.setattr(window_pass, "MIN_BLOCK_TOKENS", 100)
    q, k, v, g = (np.random.default_rng(n).random((2, heads, 3000, 2)) for n, heads in enumerate((2, 1, 1, 2)))
    q, k, v, g = (x.astype("f") for x in (q, k, v, g))
    k[1, 0, 2750] = number
    same = partial(assert_same, bias=cqsa.alibi([2, 1]), causal=True, tolerance=2e-4)
    for function, arrays, passes in ((cqsa.attention, (q, k, v), 1), (cqsa.column_sums, (q, k), 2)):
        same(function, *arrays)
        assert skipped(verdicts, "window", passes, 0.25), passes


def test_blocks_grow_until_the_mask_can_be_transposed(verdicts, monkeypatch):
    monkeypatch.setattr(patterns, "_MAX_RECTANGLES", 500)
    assert_same(cqsa.column_sums, X, X, score=NARROW)
    assert verdicts[0][1] < verdicts[1][1] < 0.6


def test_small_outputs_keep_their_digits(verdicts):
    x = np.random.default_rng(6).permutation(np.linspace(0, 1, 3000, dtype="f"))[:, None]
    out = assert_same(cqsa.attention, x, x, (x == 0).astype("f"), score=NARROW)
    sums = assert_same(cqsa.column_sums, x[:1500] / 2, x, score=NARROW)
    assert ((out > 1e-27) & (out < 1e-23)).any()
    assert ((sums > 1e-27) & (sums < 1e-23)).any()
    assert skipped(verdicts, "sorted", 3)


@pytest.mark.parametrize(("name", "number"), [*product("qkv", [np.nan, np.inf]), *product("qk", [-3e38, 1e6])])
def test_special_numbers_reach_the_same_rows(verdicts, name, number, monkeypatch):
    allow_nan_keys(monkeypatch)
    arrays = {"q": OTHERS.copy(), "k": X.copy(), "v": VALUES.copy()}
    arrays[name][[5, 1234], 1] = number
    q, k, v = arrays.values()
    assert_same(cqsa.attention, q, k, v, score=NARROW)
    assert_same(cqsa.top_k, q, k, 2, score=NARROW, tolerance=0)
    assert skipped(verdicts, "sorted", 1 if (name, number) == ("v", np.inf) else 2)
    assert_same(cqsa.attention, q, k, v, bias=cqsa.alibi([1.0]))


@pytest.mark.parametrize(("key", "mask"), [(0, None), (1500, None), (1500, ~cqsa.window(0, 0))])
def test_an_infinite_value_of_negligible_weight_gives_what_all_pairs_give(verdicts, key, mask):
    (v := VALUES.copy())[key, 1] = -np.inf
    out = assert_same(cqsa.attention, X, X, v, score=NARROW, mask=mask)
    assert np.isnan(out[:, 1]).any()
    assert np.isinf(out[:, 1]).any()


def test_a_nan_in_the_gradient_of_one_query_reaches_all_keys(verdicts):
    (grad_output := VALUES.copy())[7, 0] = np.nan
    dv = cqsa.attention_backward(X, X, VALUES, grad_output, score=NARROW)[2]
    expected = cqsa.attention_backward(X, X, VALUES, grad_output, score=NARROW, options=ALL_PAIRS)[2]
    np.testing.assert_allclose(dv, expected, 2e-5)
    assert skipped(verdicts, "sorted", 2)


def test_a_mask_keeps_the_stored_order_and_may_hide_the_nearest_keys(verdicts):
    walk = np.cumsum(VALUES - 0.4, axis=0) / 30
    for mask in (cqsa.causal(), cqsa.causal(offset=-300), cqsa.segments(np.arange(3000) // 1400) & cqsa.causal()):
        assert_same(cqsa.attention, walk, walk, VALUES, score=NARROW, mask=mask)
        assert_same(cqsa.top_k, walk, walk, 4, score=NARROW, mask=mask, tolerance=0)
        assert skipped(verdicts, "stored", 2)
    assert "stored order: the mask depends on it" in str(cqsa.plan(walk, walk, VALUES, score=NARROW, causal=True))


def test_scores_without_a_bound_compute_every_pair(verdicts, monkeypatch):
    monkeypatch.setattr(first_pass, "MAX_LIVE_SHARE", 0.999)
    for keywords in (
        {"score": NARROW, "bias": 1e5 * X[:, :1] * X[:, 1]}, {"score": NARROW, "mask": X[:, :1] < X[:, 1]},
        {"score": lambda squared_distance, key: key - 1e5 * squared_distance},
        {"score": lambda squared_distance: np.sqrt(0.5 - squared_distance) - 1e5 * squared_distance},
        {"score": lambda squared_distance: squared_distance}, {"score": NARROW, "bias": cqsa.alibi([-50.0])},
        {"bias": cqsa.alibi([-1.0])},
    ):  # fmt: skip
        assert_same(cqsa.log_sum_exp, X, X, **keywords, tolerance=0)
    assert not verdicts


def test_by_default_only_a_call_that_gains_makes_the_pass(monkeypatch):
    passes, run = [], first_pass.FirstPass.run
    monkeypatch.setattr(first_pass.FirstPass, "run", lambda self: passes.append(self.queries.tokens) or run(self))
    x = cloud("uniform", np.random.default_rng(7), 16_000, 2)
    cqsa.log_sum_exp(x[:100], x, score=NARROW)
    cqsa.log_sum_exp(x, x, score=cqsa.gaussian(1.0))
    cqsa.log_sum_exp(x, x, score=NARROW, options=ALL_PAIRS)
    plan = cqsa.plan(x, x, x, score=NARROW)
    assert not passes
    assert "sorted in space" in str(plan)
    assert "upper bound" in str(plan)
    without = str(cqsa.plan(x, x, x, score=NARROW, options=ALL_PAIRS))
    assert without.count("skip") == without.count("skipping is turned off") == 1
    cqsa.log_sum_exp(x, x, score=NARROW)
    assert passes == [16_000]


@pytest.mark.parametrize("out", ["out.h5", "out.npy", "out.zarr"])
def test_a_file_gets_the_callers_order_through_a_scratch_file(verdicts, tmp_path, monkeypatch, out):
    monkeypatch.setattr(Resources, "within", lambda *_: Resources(2, 1 << 13))
    monkeypatch.setattr(point_verdict, "replace", order_without_room)
    q, v = (np.stack([x, x[::-1]], axis=1) for x in (X, VALUES))
    expected = cqsa.attention(q, q, v, score=NARROW, layout="nhd", options=ALL_PAIRS)
    found = cqsa.attention(q, q, v, score=NARROW, layout="nhd", out=tmp_path / out)
    np.testing.assert_allclose(found[...], expected, 2e-5)
    assert skipped(verdicts, "sorted")


def order_without_room(one, **new):
    return replace(one, **new | ({"spare_bytes": 0} if isinstance(one, restoring.Order) else {}))


def test_no_cache_keeps_the_sorted_inputs(verdicts, monkeypatch):
    copies, sorted_copy = [], Copier._sorted_copy

    def watched(*arguments):
        copies.append(weakref.ref((copy := sorted_copy(*arguments)).base))
        return copy

    monkeypatch.setattr(Copier, "_sorted_copy", watched)
    cqsa.column_sums(X, OTHERS, score=NARROW)
    gc.collect()
    assert copies
    assert not any(copy() is not None for copy in copies)


def measured_regression(path, memory, cover):
    call = partial(cqsa.attention, score=cqsa.gaussian(0.001), memory=memory, options=cqsa.Options(cover=cover))
    call(*[cloud("uniform", rng, 20_000, 2)] * 3, out=f"{path}.first.h5")
    return added_by(call, f"{path}:/x", f"{path}:/x", f"{path}:/v", out=f"{path}.out.h5")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mebibytes", "width", "method", "tokens", "cover"),
    [
        (32, 48, "sorted", 200_000, "auto"), (7, 1, "stored", 300_000, "cqs"), (7, 1, "sorted", 300_000, "auto"),
        (24, 1, "sorted", 2_000_000, "auto"),
    ],
)  # fmt: skip
def test_the_first_pass_keeps_the_budget(tmp_path, mebibytes, width, method, tokens, cover):
    """The values of the first case are sorted in a file. The points of the others do not fit, and may spill or not."""
    rng = np.random.default_rng(8)
    x = cloud("uniform", rng, tokens, 2)
    with h5py.File(path := tmp_path / "x.h5", "w") as file:
        file["x"] = x if method == "sorted" else x[np.lexsort((x[:, 0], x[:, 1] // 0.02))]
        file["v"] = rng.random((len(x), width), "f")
    assert in_fresh_process(measured_regression, str(path), mebibytes << 20, cover) <= mebibytes << 20
    with h5py.File(f"{path}.out.h5") as file:
        assert f'"method": "{method}"' in file.attrs["plan"]
    assert cqsa.verify(f"{path}.out.h5", rows=8).passed


def test_the_plan_that_skips_still_says_why_the_cpu_computes(verdicts):
    request = cqsa.top_k.request(X, X, 3, score=NARROW, device="cpu").with_state(device_reason="little work")
    with prepared(request) as job, skipping(job) as decided:
        assert decided.plan.problem.skipping is not None
        assert decided.plan.device_reason == job.plan.device_reason == "little work"


@pytest.mark.parametrize("padding", ["lengths", "booleans", "booleans at the start", "a bias"])
def test_alibi_keeps_its_window_whatever_the_padding_holds(verdicts, padding):
    q, k, v = np.random.default_rng(9).random((3, 2, 1, 3000, 4), "f")
    valid = np.arange(3000) < np.array([3000, 1500])[:, None]
    if padding == "booleans at the start":
        valid = valid[:, ::-1]
    for array in (q, k, v):
        array[:, 0][~valid] = np.nan
    keywords = {"bias": cqsa.alibi([1.0]), "mask": valid[:, None, None]}
    if padding == "lengths":
        keywords["mask"] = cqsa.lengths([3000, 1500])
    elif padding == "a bias":
        keywords = {"bias": cqsa.alibi([1.0]) + np.where(valid, 0, -np.inf)[:, None, None]}
    out = assert_same(cqsa.attention, q, k, v, **keywords, causal=True)
    assert np.isfinite(out[:, 0][valid]).all()
    assert skipped(verdicts, "window", share=0.1)


@pytest.mark.parametrize("visible_share", [0.9, 0.3])
def test_points_that_are_hidden_because_they_are_nan_cost_nothing(verdicts, visible_share):
    valid = VALUES[:, 0] < visible_share
    x = np.where(valid[:, None], X, np.float32(np.nan))
    assert_same(cqsa.log_sum_exp, x, x, score=NARROW, mask=valid)
    assert_same(cqsa.top_k, x, x, 5, score=NARROW, mask=~cqsa.window(0, 0) & valid, tolerance=0)
    assert skipped(verdicts, "sorted", 2, share=0.15 * visible_share)


def test_any_head_with_distant_points_lets_a_call_skip(monkeypatch):
    shares = []
    run = first_pass.FirstPass.run

    def recorded(self):
        verdict = run(self)
        shares.append(self._count(verdict.live) / self.pairs)
        return verdict

    monkeypatch.setattr(first_pass.FirstPass, "run", recorded)
    x = np.random.default_rng(10).random((2, 20_000, 2), "f")
    x[1] *= 0.001
    cqsa.log_sum_exp(x, x, score=cqsa.gaussian(0.002))
    assert shares == [pytest.approx(0.51, abs=0.01)]


@pytest.mark.parametrize(
    ("keywords", "reason"),
    [
        ({}, "any key can have a large dot product"),
        ({"bias": cqsa.alibi([1e-6])}, "falls too slowly"),
        ({"score": lambda product: product, "bias": cqsa.alibi([1.0])}, "function of products"),
        ({"score": lambda squared_distance, key: key - squared_distance}, "index has no bound"),
        ({"score": NARROW, "mask": lambda query, key: (query * key) % 7 == 0}, "selects single pairs"),
        (
            {"score": NARROW, "bias": np.broadcast_to(np.zeros((20_000, 1), "f"), (20_000,) * 2)},
            "differs from query to query",
        ),
        ({"score": NARROW, "memory": "4MiB"}, "more of the budget"),
    ],
)
def test_the_plan_of_a_large_call_says_why_it_does_not_skip(keywords, reason):
    x = np.zeros((20_000, 2), "f")
    assert reason in str(cqsa.plan(x, x, x, **keywords))
    assert not cqsa.plan(x[:100], x[:100], x[:100], score=NARROW).why_all_pairs


@pytest.mark.parametrize(("tokens", "columns", "memory"), [(400_000, 18_000, "1GiB"), (5000, 5000, "64MiB")])
def test_wide_values_are_sorted_in_a_file_whose_space_the_plan_counts(tmp_path, tokens, columns, memory):
    x = np.zeros((tokens, 2), "f")
    v = np.broadcast_to(np.ones(columns, "f"), (tokens, columns))
    plan = cqsa.plan(x, x, v, score=NARROW, memory=memory, out=tmp_path / "out.h5")
    assert "sorted in space" in plan.may_skip
    assert plan.skipping_disk_bytes == pytest.approx(2 * v.nbytes, rel=0.01)


def test_the_plan_counts_the_disk_space_of_queries_that_may_be_a_copy_of_the_keys(tmp_path):
    x = np.zeros((20_000, 2), "f")
    leave_one_out = cqsa.visible(lambda query, key: query != key)
    call = {"score": NARROW, "mask": leave_one_out, "out": tmp_path / "out.h5", "options": cqsa.Options(durable=True)}
    same, copied = (cqsa.plan(q, x, x, **call) for q in (x, x.copy()))
    assert "sorted in space" in same.to_dict()["may_skip"]
    assert "sorted in space if q equals k" in copied.may_skip
    assert copied.skipping_disk_bytes == same.skipping_disk_bytes


def test_a_search_lets_go_of_its_inputs_without_the_garbage_collector(verdicts, monkeypatch):
    passes, decide = [], point_pass.PointPass._decide
    monkeypatch.setattr(point_pass.PointPass, "_decide", lambda self: passes.append(weakref.ref(self)) or decide(self))
    x = np.random.default_rng(0).random((3000, 2), "f")
    gc.disable()
    try:
        cqsa.attention(x, x, x, score=NARROW)
        verdicts.clear()
        assert [reference() for reference in passes] == [None]
    finally:
        gc.enable()


@pytest.mark.parametrize("keywords", [{"score": epanechnikov}, {"score": NARROW, "mask": np.zeros(3000, bool)}])
def test_a_call_in_which_no_pair_matters_gives_empty_rows(verdicts, keywords):
    assert np.isnan(assert_same(cqsa.attention, OTHERS + 2, X, VALUES, **keywords)).all()
    assert (assert_same(cqsa.top_k, OTHERS + 2, X, 3, **keywords, tolerance=0)[1] == -1).all()
    assert not assert_same(cqsa.column_sums, OTHERS + 2, X, **keywords).any()
    assert skipped(verdicts, "sorted", 4, share=1e-9)


@pytest.mark.parametrize("dtype", ["float16", "float64"])
def test_values_and_results_that_do_not_fit_are_sorted_through_files(verdicts, monkeypatch, dtype):
    monkeypatch.setattr(Account, "spill", Spill.VALUES, raising=False)
    monkeypatch.setattr(Account, "_spare_bytes", 0, raising=False)
    monkeypatch.setattr(point_verdict, "replace", order_without_room)
    monkeypatch.setattr(Resources, "within", lambda *_: Resources(2, 1 << 13))
    x, v = (np.stack([array, array[::-1]], axis=1).astype(dtype) for array in (X, VALUES))
    same = partial(assert_same, score=NARROW, layout="nhd", tolerance=2e-3 if dtype == "float16" else 1e-12)
    same(cqsa.attention, x, x, v)
    same(cqsa.attention_backward, x, x, v, v)
    assert skipped(verdicts, "sorted", 3)


def measured_weighted_regression(path, memory):
    x = cloud("uniform", rng, 20_000, 2)
    call = partial(cqsa.attention, score=matern, memory=memory)
    call(x, x, x, bias=x[:, 0].copy(), mask=x[:, 0] < 0.9, out=f"{path}.first.h5")
    arrays = f"{path}:/grid", f"{path}:/x", f"{path}:/v"
    return added_by(call, *arrays, bias=f"{path}:/weights", mask=f"{path}:/valid", out=f"{path}.out.h5")


@pytest.mark.slow
def test_a_search_with_weights_and_a_formula_keeps_the_budget(tmp_path):
    rng = np.random.default_rng(11)
    x = 20 * cloud("skewed", rng, 150_000, 2)
    with h5py.File(path := tmp_path / "x.h5", "w") as file:
        file["x"] = x
        file["grid"] = np.stack(np.meshgrid(*np.linspace(x.min(0), x.max(0), 300).T), -1).reshape(-1, 2).astype("f")
        file["v"] = rng.random((len(x), 40), "f")
        file["weights"] = rng.standard_normal(len(x), "f")
        file["valid"] = rng.random(len(x)) < 0.9
    assert in_fresh_process(measured_weighted_regression, str(path), 14 << 20) <= 14 << 20
    with h5py.File(f"{path}.out.h5") as file:
        assert '"method": "sorted"' in file.attrs["plan"]
    assert cqsa.verify(f"{path}.out.h5", rows=8).passed
