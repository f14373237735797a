"""Gradients and column sums, against complex-step derivatives of the formula."""

import os
import re
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import h5py
import ml_dtypes
import numpy as np
import pytest
from support.fresh_process import in_fresh_process
from support.peak import added_by, cache_kernels

import cqsa_arrays as cqsa
from cqsa_arrays.engine.pace import Pace
from cqsa_arrays.scoring.expressions.derivative import derivative
from cqsa_arrays.scoring.expressions.formula import OPERATIONS, evaluate
from cqsa_arrays.scoring.expressions.tree import FUNCTIONS

RNG = np.random.default_rng(0)
NQ, NK = 130, 150
QUERY, KEY, HEAD = np.arange(NQ)[:, None], np.arange(NK), np.arange(4)[:, None, None]
SHOWN, BIAS = RNG.random((2, 4, NQ, NK)) < 0.5, RNG.standard_normal((4, NQ, NK))
BLOCKS, WIDTHS, SLOPES = RNG.random((13, 15)) < 0.3, RNG.uniform(1, 3, 11), np.array([0.5, 0.2, 0.1, 0.05])
FILES, RESULTS = ("q.npy", "k.npy", "v.npy", "g.npy"), ("dq", "dk", "dv")
TWO_PASSES = {"lanes": 2}
routes = pytest.mark.parametrize("route", [{}, TWO_PASSES], ids=["fused", "two passes"])


def inputs(dtype="f8", queries=NQ, keys=NK, dim=11, value_dim=19, batch=2, heads=(4, 2)):
    shapes = (
        (heads[0], queries, dim),
        (heads[1], keys, dim),
        (heads[1], keys, value_dim),
        (heads[0], queries, value_dim),
    )
    return [np.random.default_rng(i).standard_normal((batch, *shape)).astype(dtype) for i, shape in enumerate(shapes)]


def saved(arrays):
    for name, array in zip(FILES, arrays, strict=True):
        np.save(name, array)
    return arrays


def products(q, k):
    return q @ k.swapaxes(-1, -2) / np.sqrt(q.shape[-1])


def squares(q, k):
    return (q * q).sum(-1)[..., None] + (k * k).sum(-1)[..., None, :] - 2 * q @ k.swapaxes(-1, -2)


def weights(q, k, shown=True, score=products):
    unscaled = np.exp(score(q, k.repeat(q.shape[1] // k.shape[1], 1))) * shown
    return unscaled / np.where((total := unscaled.sum(-1, keepdims=True)) == 0, 1, total)


def backward(arrays, route=(), **keywords):
    return cqsa.attention_backward(*arrays, **keywords, options=cqsa.Options(**dict(route)))


def assert_close(results, expected, tolerance=1e-12):
    for got, wanted in zip(results, expected, strict=True):
        np.testing.assert_allclose(
            np.asarray(got, float), wanted, 0, tolerance * np.nanmax(np.abs(wanted)), strict=True
        )


def bits(results):
    return [np.asarray(one).tobytes() for one in results]


def wave(product, query, key, head):
    return np.tanh(product) * (head + 1) + product * (key - query) / 100


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


# The keywords of a call, the pairs that it shows, and its scores.
CASES = {
    "full": ({}, True, products),
    "rows without keys": ({"mask": cqsa.causal(-30)}, KEY <= QUERY - 30, products),
    "layers": (
        {"mask": cqsa.window(9, 9) | cqsa.global_tokens(3)},
        (abs(KEY - QUERY) <= 9) | (KEY < 3) | (QUERY < 3),
        products,
    ),
    "segments": ({"mask": cqsa.segments(QUERY[:, 0] // 17, KEY // 20)}, QUERY // 17 == KEY // 20, products),
    "blocks": ({"mask": cqsa.block_sparse(BLOCKS, 10)}, BLOCKS[QUERY // 10, KEY // 10], products),
    "lengths": ({"mask": cqsa.lengths([40, 141])}, np.reshape([40, 141], (2, 1, 1, 1)) > KEY, products),
    "masks of heads": (
        {"mask": lambda query, key, head: abs(key - query - 30 * head) < 9},
        abs(KEY - QUERY - 30 * HEAD) < 9,
        products,
    ),
    "array": ({"mask": SHOWN, "causal": True}, SHOWN & (KEY <= QUERY), products),
    "computed": ({"mask": cqsa.window(5, 5) | SHOWN}, SHOWN | (abs(KEY - QUERY) <= 5), products),
    "biases": (
        {"bias": cqsa.alibi(SLOPES) + BIAS},
        True,
        lambda q, k: products(q, k) + BIAS - SLOPES[HEAD] * abs(KEY - QUERY),
    ),
    "softcap": (
        {"softcap": 1.5, "bias": BIAS[0, 0]},
        True,
        lambda q, k: 1.5 * np.tanh(products(q, k) / 1.5) + BIAS[0, 0],
    ),
    "scales": ({"scale": SLOPES}, True, lambda q, k: q @ k.swapaxes(-1, -2) * SLOPES[HEAD]),
    "formula": ({"score": wave, "causal": True}, KEY <= QUERY, lambda q, k: wave(products(q, k), QUERY, KEY, HEAD)),
    "gaussian": ({"score": cqsa.gaussian(WIDTHS)}, True, lambda q, k: -squares(q / WIDTHS, k / WIDTHS) / 2),
    "laplacian": (
        {"score": cqsa.laplacian(2.0), "causal": True},
        KEY <= QUERY,
        lambda q, k: -np.sqrt(squares(q, k)) / 2,
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_gradients_and_column_sums_are_those_of_the_formula(case):
    (keywords, *formula), arrays = CASES[case], inputs()
    gradients = backward(arrays, **keywords)
    for i, gradient in enumerate(gradients):
        direction = np.random.default_rng(9).standard_normal(gradient.shape)
        q, k, v, grad = (x + 1e-30j * direction if x is arrays[i] else x for x in arrays)
        slope = (weights(q, k, *formula) @ v.repeat(2, 1) * grad).sum().imag * 1e30
        assert abs((gradient * direction).sum() - slope) < 1e-13 * np.linalg.norm(gradient)
    assert_close(backward(arrays, TWO_PASSES | {"chunks": 2}, **keywords), gradients)
    assert_close([cqsa.column_sums(*arrays[:2], **keywords)], [weights(*arrays[:2], *formula).sum(-2)])


@pytest.mark.parametrize("case", ["rows without keys", "masks of heads", "formula", "gaussian", "laplacian"])
@pytest.mark.parametrize("dtype", ["f4", "f8"])
def test_verify_passes_right_results(case, dtype):
    saved(inputs(dtype, batch=1))
    backward(FILES, **CASES[case][0], out="out.h5")
    cqsa.column_sums(*FILES[:2], **CASES[case][0], out="sums.h5")
    for path in ("out.h5", "sums.h5"):
        assert (report := cqsa.verify(path, rows=None)), str(report)


@pytest.mark.parametrize("name", [*RESULTS, "delta", "l", "sums"])
def test_verify_fails_wrong_results(name):
    saved(inputs("f4", batch=1))
    cqsa.column_sums(*FILES[:2], out="out.h5") if name == "sums" else backward(FILES, out="out.h5")
    with h5py.File("out.h5", "r+") as file:
        file[name][0, 1, -1] *= 1.001
    assert name in [one.name for one in cqsa.verify("out.h5", rows=4).outputs if one.failed]


@pytest.mark.parametrize("name", sorted(OPERATIONS))
def test_the_derivative_of_each_operation(name):
    arguments = ("multiply", "x", "x"), ("subtract", 1.0, "x"), ("less", "x", 0.5)
    node = (name, *(arguments[::-1] if name == "where" else arguments[: FUNCTIONS[name].nin]))
    x = np.array([-1.3, 0.2, 0.7, 1.9])
    above, below = (evaluate(node, {"x": x + step}, {})[0] for step in (1e-6, -1e-6))
    np.testing.assert_allclose(evaluate(derivative(node, "x"), {"x": x}, {})[0], (above - below) / 2e-6, 1e-7)


@pytest.mark.parametrize("shape", [(1, 1, 1, 1), (1, 4000, 64, 64), (700, 3, 300, 2), (50, 97, 24, 130)], ids=str)
def test_sizes_in_float32(shape):
    q, k, v, grad = arrays = inputs("f4", *shape, batch=1, heads=(1, 1))
    p, dp = weights(q.astype(float), k), grad.astype(float) @ v.swapaxes(2, 3)
    ds = p * (dp - (p * dp).sum(-1, keepdims=True)) / np.sqrt(shape[2])
    for route in ({}, TWO_PASSES):
        assert_close(backward(arrays, route), (ds @ k, ds.swapaxes(2, 3) @ q, p.swapaxes(2, 3) @ grad), 3e-6)


@routes
def test_types(route):
    narrow = inputs(ml_dtypes.bfloat16)
    expected = backward([x.astype(float) for x in narrow])
    assert {one.dtype.name for one in backward(narrow, route)} == {"bfloat16"}
    assert_close(backward(narrow, route, dtype="f4"), expected, 2e-6)
    assert_close(backward([*narrow[:3], narrow[3].astype(float)], route), expected)


@routes
@pytest.mark.parametrize("score", [None, cqsa.laplacian(2.0)], ids=["product", "distance"])
def test_nan_reaches_only_what_sees_it(route, score):
    q, k, v, grad = arrays = inputs()
    keywords = {"mask": cqsa.window(3, 0, offset=-5), "score": score}
    dq, dk, dv = backward(arrays, **keywords)
    assert not any(map(np.any, (dq[:, :, :5], dk[:, :, 125:], dv[:, :, 125:])))
    q[:, :, :5], grad[:, :, :5], k[:, :, 125:], v[:, :, 125:] = np.nan, np.inf, np.inf, np.nan
    grad[0, 0, 50, 1] = dq[0, 0, 50] = dk[0, 0, 42:46] = dv[0, 0, 42:46] = np.nan
    k[1, 1, 70, 0] = dq[1, 2:, 75:79] = dk[1, 1, 67:74] = dv[1, 1, 67:74] = np.nan
    saved(arrays)
    assert_close(backward(FILES, route, **keywords, out="out.h5"), (dq, dk, dv))
    assert (report := cqsa.verify("out.h5", rows=None)), str(report)


def test_distances_at_zero_and_far_from_the_origin():
    x, v, grad = np.random.default_rng(0).integers(-200, 200, (3, 60, 2)) / 64
    score = cqsa.laplacian(1.0)
    dq, dk, _ = exact = backward((x, x, v, grad), score=score)
    above, below = ((cqsa.attention(y, y, v, score=score) * grad).sum() for y in (x + 1e-6 * v, x - 1e-6 * v))
    assert ((dq + dk) * v).sum() == pytest.approx((above - below) / 2e-6, 1e-7)
    assert_close(backward(np.float32([x + 1e5, x + 1e5, v, grad]), score=score), exact, 2e-6)


def test_a_huge_bias_does_not_swallow_the_normalizer(caplog):
    q, k, v, grad = arrays = inputs("f4", heads=(1, 1))
    bias, mean = np.full(NK, -1e30, "f4"), grad.sum(2, float, keepdims=True).repeat(NK, 2) / NK
    for forward in (None, cqsa.statistics(q, k, v, bias=bias), cqsa.attention(q, k, v, bias=bias, out="out.h5")):
        assert_close(backward(arrays, bias=bias, forward=forward)[2:], [mean], 1e-6)
    assert caplog.text.count("runs again") == 1
    np.testing.assert_allclose(cqsa.column_sums(q, k, bias=bias), NQ / NK, 1e-6)


@routes
def test_long_sums_of_equal_terms(route):
    q, k = np.full((1 << 20, 1), 0.7, "f4"), np.ones((3, 1), "f4")
    np.testing.assert_allclose(backward((q, k, k, q), route)[2], 0.7 * len(q) / 3, 1e-6)
    np.testing.assert_allclose(cqsa.column_sums(q, k, options=cqsa.Options(**route)), len(q) / 3, 1e-6)


@routes
@pytest.mark.parametrize("case", ["window", "segments", "computed"])
def test_bits_depend_on_neither_threads_nor_parts(route, case, monkeypatch):
    arrays, token = inputs("f4", 1000, 1000, batch=1, heads=(2, 1)), np.arange(1000)
    masks = (
        cqsa.window(300, 20) | cqsa.global_tokens(2),
        cqsa.segments(token // 35 % 3),
        cqsa.causal() | (token % 3 == 0),
    )
    mask, route = masks[["window", "segments", "computed"].index(case)], route | {"chunks": 1}
    expected = bits(backward(arrays, route | {"threads": 1}, mask=mask))
    if route.get("lanes"):
        monkeypatch.setattr(Pace, "rows", lambda *_: 144)
    monkeypatch.setattr("cqsa_arrays.engine.pace.HOST_PART_S", 1e-9)
    assert bits(backward(arrays, route | {"threads": 5}, mask=mask)) == expected


@pytest.mark.parametrize("kind", ["backward", "with forward", "column sums"])
def test_a_job_that_is_stopped_after_each_part_gives_the_same_bits(kind):
    saved(inputs("f4", batch=1))
    keywords = {"forward": cqsa.attention(*FILES[:3], causal=True, out="forward.h5")} if kind == "with forward" else {}
    call, files = (cqsa.column_sums, FILES[:2]) if kind == "column sums" else (cqsa.attention_backward, FILES)
    whole = call(*files, **keywords, causal=True, out="whole.h5", options=cqsa.Options(durable=True, chunks=2))
    with pytest.raises(cqsa.JobStopped):
        call(*files, **keywords, causal=True, out="out.h5", options=cqsa.Options(durable=True, chunks=2, max_time=1e-9))
    while not cqsa.status("out.h5").finished:
        with suppress(cqsa.JobStopped):
            cqsa.resume("out.h5", max_time=1e-9)
    assert bits(cqsa.resume("out.h5")) == bits(whole)
    assert cqsa.verify("out.h5", rows=8)


@pytest.mark.parametrize(
    ("out", "route"),
    [
        (None, {}), ("arrays", {}), ("arrays", TWO_PASSES), ("out.h5", {"cover": "cqs"}),
        ("out.npy", {"cover": "rectangular"}), ("out.safetensors", TWO_PASSES), ("out.zarr", {}),
    ],
    ids=str,
)  # fmt: skip
def test_the_smallest_budget_works(out, route):
    arrays, keywords = saved(inputs(queries=600, keys=700, batch=1)), CASES["masks of heads"][0]
    out = tuple(np.full_like(x, np.nan) for x in arrays[:3]) if out == "arrays" else out
    with pytest.raises(cqsa.BudgetError) as refused:
        backward(FILES, route, **keywords, out=out, memory=1)
    results = backward(FILES, route, **keywords, out=out, memory=refused.value.needed_bytes)
    assert_close(out if isinstance(out, tuple) else results, backward(arrays, **keywords))
    assert set(os.listdir()) <= {*FILES, str(out)}


def test_the_plan_shows_the_fusion_and_its_memory():
    arrays = inputs()
    _, plan = cqsa.attention_backward.plan(*arrays, out="out.h5", options=cqsa.Options(chunks=2))
    assert "backward.fused" in str(plan)
    assert "chunks of dk and dv" in str(plan)
    assert len(cqsa.attention_backward.plan(*arrays, out="out.h5", options=cqsa.Options(durable=True))) == 3


@routes
@pytest.mark.parametrize("layout", ["bnhd", None])
def test_forward_saves_a_pass_in_any_layout(route, layout):
    def arranged(arrays):
        return [x.swapaxes(1, 2) if layout else x[:, None] for x in arrays]

    arrays, expected, keywords = (
        arranged(inputs()),
        arranged(backward(inputs(), causal=True)),
        {"causal": True, "layout": layout},
    )
    cqsa.attention(*arrays[:3], **keywords, out="out.h5")
    for forward in (
        None,
        "out.h5",
        cqsa.attention(*arrays[:3], **keywords, out="out.zarr"),
        cqsa.statistics(*arrays[:3], **keywords),
    ):
        assert_close(backward(arrays, route, **keywords, forward=forward), expected)
        assert len(cqsa.attention_backward.plan(*arrays, **keywords, forward=forward)) == 1 + (forward is None)


def test_a_forward_file_of_16_bits_is_computed_again(caplog):
    arrays = inputs("f2")
    assert bits(backward(arrays, forward=cqsa.attention(*arrays[:3], out="out.h5"))) == bits(backward(arrays))
    assert "float16" in caplog.text


def test_bad_input_is_refused_before_any_work(monkeypatch):
    q, k, v, grad = inputs()
    cqsa.attention(q, k, v, out="forward.h5")
    cqsa.log_sum_exp(q, k, out="lse.h5")
    cases = {
        "grad_output.*shape": {"grad_output": grad[..., :1]},
        "grad_output": {"grad_output": None},
        "forward.*shape": {"forward": cqsa.statistics(q[:, :, 1:], k, v)},
        "forward.*ndarray": {"forward": grad},
        r"lse\.h5 is not an output of attention": {"forward": "lse.h5"},
        "another k": {"forward": "forward.h5", "k": -k},
        "another mask": {"forward": "forward.h5", "causal": True},
        "another scale": {"forward": "forward.h5", "scale": 1},
        "another bias": {"forward": "forward.h5", "bias": BIAS},
        "found 1 array; expected 3, for dq, dk and dv": {"out": np.empty_like(q)},
        "out.*shape": {"out": tuple(map(np.empty_like, (q, k, k)))},
        "input": {"forward": "forward.h5", "out": "forward.h5"},
    }
    monkeypatch.delattr("cqsa_arrays.calls.run.run_lanes")
    for message, change in cases.items():
        for route in ({}, TWO_PASSES):
            with pytest.raises(cqsa.ArgumentError, match=message):
                backward((), route | {"overwrite": True}, **{"q": q, "k": k, "v": v, "grad_output": grad} | change)


@routes
def test_labels(route):
    xarray = pytest.importorskip("xarray")
    arrays = [x[0] for x in inputs()]
    names = ("head", "query", "x"), ("group", "key", "x"), ("group", "key", "y"), ("head", "query", "y")
    q, k, v, grad = (
        xarray.DataArray(x, list(map(np.arange, x.shape)), dims) for x, dims in zip(arrays, names, strict=True)
    )
    for got, given, expected in zip(
        backward((q, k, v, grad[:, ::-1].T), route), (q, k, v), backward(arrays), strict=True
    ):
        xarray.testing.assert_allclose(got, given.copy(data=expected))
    assert cqsa.column_sums(q, k).sel(key=7).shape == (4,)
    rolled = q, k.roll(x=1, roll_coords=True), v.roll(key=3, group=1, roll_coords=True).T
    for got, given, expected in zip(backward((*rolled, grad), route), rolled, backward((q, k, v, grad)), strict=True):
        xarray.testing.assert_allclose(got, expected.reindex_like(given))
    sums = cqsa.column_sums(q, q.roll(head=1, roll_coords=True))
    xarray.testing.assert_allclose(sums, cqsa.column_sums(q, q).reindex_like(sums))
    with pytest.raises(cqsa.ArgumentError, match="reindex"):
        cqsa.attention_backward(*rolled, grad, out="out.h5")


def test_pieces_of_the_keys_take_the_merged_statistics():
    q, k, v, grad = arrays = inputs()
    pieces = [(q, k[:, :, at], v[:, :, at]) for at in (slice(40), slice(40, None))]
    forward = cqsa.merge(*(cqsa.statistics(*piece) for piece in pieces))
    dq, dk, dv = zip(*(backward((*piece, grad), forward=forward) for piece in pieces), strict=True)
    assert_close((sum(dq), np.concatenate(dk, 2), np.concatenate(dv, 2)), backward(arrays))


@routes
def test_progress_counts_each_pair_once(route, monkeypatch):
    counts, keywords = [], {**CASES["masks of heads"][0], "options": cqsa.Options(**route, chunks=2)}
    monkeypatch.setattr("cqsa_arrays.engine.Silent.advance", lambda _, pairs: counts.append(pairs))
    cqsa.attention_backward(*inputs(), **keywords)
    assert sum(counts) == sum(plan.problem.pairs for plan in cqsa.attention_backward.plan(*inputs(), **keywords))


def peak_bytes(memory):
    peaks = []
    for call, count, durable in (
        (cqsa.attention_backward, 4, False),
        (cqsa.attention_backward, 4, True),
        (cqsa.column_sums, 2, False),
    ):
        keywords = {
            "mask": cqsa.window(50, 0),
            "out": "out.h5",
            "options": cqsa.Options(durable=durable, overwrite=True),
        }
        call(*inputs("f4")[:count], **keywords)
        peaks.append(added_by(call, *["x.npy"] * count, **keywords, memory=memory))
    return peaks


@pytest.mark.slow
def test_peaks_stay_within_the_budget():
    np.save("x.npy", np.ones((70_000, 64), "f4"))
    cache_kernels()
    assert max(in_fresh_process(peak_bytes, 12 << 20, steady_heap=False)) <= 12 << 20


def wrapper_of_the_guide(library):
    pytest.importorskip(library)
    guide, names = Path(__file__).parents[2].joinpath("docs/guide/gradients.md").read_text(encoding="utf-8"), {}
    exec(re.search(rf"```py\n(import {library}.*?)```", guide, re.DOTALL)[1], names)
    return SimpleNamespace(**names)


@pytest.mark.slow
def test_the_wrapper_for_pytorch():
    run = wrapper_of_the_guide("torch")
    out = run.torch.nn.functional.scaled_dot_product_attention(*(arrays := (run.q, run.k, run.v)), is_causal=True)
    expected = [x.double().numpy() for x in run.torch.autograd.grad(out.sum(), arrays)]
    assert_close([x.grad.numpy() for x in arrays], expected, 1e-5)
    narrow = run.Attention.apply(*(x.bfloat16() for x in arrays), {"causal": True})
    assert_close([x.numpy() for x in run.torch.autograd.grad(narrow.sum(), arrays)], expected, 0.05)


@pytest.mark.slow
def test_the_wrapper_for_jax():
    run = wrapper_of_the_guide("jax")
    arrays = run.q, run.k, run.v
    expected = backward([*np.float64(arrays), np.ones(run.v.shape)], causal=True)
    assert_close((run.dq, run.dk, run.dv), expected, 1e-5)
    assert_close(run.jax.vmap(run.jax.grad(lambda *x: run.attention(*x).sum(), (0, 1, 2)))(*arrays), expected, 1e-5)


@pytest.mark.parametrize(("queries", "keys"), [(1, 200), (50, 20)])
@pytest.mark.parametrize("has_bias", [False, True])
def test_weights_of_few_rows_or_keys_add_up_beside_huge_scores(queries, keys, has_bias):
    q, k, v, grad = inputs("f4", queries, keys, 64, 16, heads=(4, 4))
    call = {"scale": 1e6, "bias": np.zeros(keys, "f4") if has_bias else None, "device": "cpu"}
    np.testing.assert_allclose(cqsa.column_sums(q, k, **call).sum(-1), queries, rtol=1e-6)
    np.testing.assert_allclose(cqsa.attention_backward(q, k, v, grad, **call)[2].sum(2), grad.sum(2), atol=1e-5)
