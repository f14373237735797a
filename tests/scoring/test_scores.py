"""Scores by distance and softcaps, against the formulas in float64."""

from __future__ import annotations

import json
from pathlib import Path

import h5py
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.cases.storage_files import peak_bytes, reset_peak, resident_bytes
from support.command_line import run_command
from support.effort import examples
from support.fresh_process import in_fresh_process
from support.peak import cache_kernels

import cqsa_arrays as cqsa
from cqsa_arrays.scoring.attention import Attention
from cqsa_arrays.scoring.masking.intervals import Full
from cqsa_arrays.scoring.scores.score import Distance

KINDS = {"gaussian": cqsa.gaussian, "laplacian": cqsa.laplacian}
ERRORS = {"float32": 1e-6, "float64": 1e-14}


def exact(q: np.ndarray, k: np.ndarray, v: np.ndarray, score: Distance, seen: np.ndarray) -> tuple:
    """Output and log-sum-exp of float64 copies, from the differences of all points at once."""
    q, k, v = (array.astype("f8") for array in (q, k, v))
    squares = np.square((q[..., :, None, :] - k[..., None, :, :]) / np.array(score.bandwidth)).sum(-1)
    scores = np.where(seen, -squares / 2 if score.kind == "gaussian" else -np.sqrt(squares), -np.inf)
    largest = scores.max(-1, keepdims=True)
    weights = np.exp(scores - largest)
    return weights @ v / weights.sum(-1, keepdims=True), (largest + np.log(weights.sum(-1, keepdims=True)))[..., 0]


def relative(out: np.ndarray, wanted: np.ndarray) -> float:
    return float(np.linalg.norm(out - wanted) / np.linalg.norm(wanted))


@examples(100)
@given(data=st.data())
def test_any_problem(data) -> None:
    kind, dtype = data.draw(st.sampled_from(sorted(KINDS))), data.draw(st.sampled_from(sorted(ERRORS)))
    heads, queries, keys = (data.draw(st.integers(1, most)) for most in (3, 90, 400))
    dim, width = data.draw(st.sampled_from([1, 2, 3, 4, 17, 64, 257])), data.draw(st.integers(1, 9))
    rng = np.random.default_rng(data.draw(st.integers(0, 999)))
    where = data.draw(st.sampled_from([0.0, 1e4]))  # far from the origin differences are exact
    q, k = ((rng.uniform(0, 1, (heads, n, dim)) + where).astype(dtype) for n in (queries, keys))
    v = rng.standard_normal((heads, keys, width)).astype(dtype)
    each = data.draw(st.booleans())
    score = KINDS[kind](rng.uniform(0.1, 1, dim if each else None) * dim**0.5)
    causal = data.draw(st.booleans())
    seen = np.tri(queries, keys, dtype=bool) if causal else np.ones((queries, keys), bool)
    out, lse = exact(q, k, v, score, seen)
    found = cqsa.log_sum_exp(q, k, score=score, causal=causal)
    assert found.dtype == dtype
    assert (np.abs(found - lse) <= ERRORS[dtype] * np.maximum(1, np.abs(lse))).all()
    # The weights have the error of their scores, in units of the last digit.
    assert relative(cqsa.attention(q, k, v, score=score, causal=causal), out) <= ERRORS[dtype] * max(
        1, np.abs(lse).max()
    )


@pytest.mark.parametrize("dim", [3, 16, 64])
@pytest.mark.parametrize("offset", [0.0, 1e4])
def test_log_densities_of_narrow_bandwidths(dim, offset) -> None:
    """Products of the points would be wrong by up to more than 1 here."""
    rng = np.random.default_rng(dim)
    samples = (rng.uniform(0, 1, (1500, dim)) + offset).astype("f4")
    points = samples[:100] + rng.normal(0, 1e-3, (100, dim)).astype("f4")
    score = cqsa.gaussian(1e-3)
    _, wanted = exact(points, samples, samples, score, np.True_)
    found = cqsa.log_sum_exp(points, samples, score=score)
    assert (np.abs(found - wanted) <= 1e-6 * np.maximum(1, np.abs(wanted))).all()


@pytest.mark.parametrize("kind", KINDS)
def test_the_fast_kernel_agrees_with_the_simple_one(kind) -> None:
    rng = np.random.default_rng(0)
    q, k, v = (rng.standard_normal((1, 2, n, 20)).astype("f4") for n in (50, 300, 300))
    simple = cqsa.statistics(q, k, v, score=KINDS[kind](0.9), options=cqsa.Options(kernel="numba"))
    found = cqsa.statistics(q, k, v, score=KINDS[kind](0.9))
    np.testing.assert_allclose(found.output(), simple.output(), rtol=1e-4, atol=1e-6)
    np.testing.assert_allclose(found.lse(), simple.lse(), rtol=1e-6, atol=1e-6)


@examples(60)
@given(data=st.data())
def test_any_softcap(data) -> None:
    dtype = data.draw(st.sampled_from(sorted(ERRORS)))
    queries, keys, dim = (data.draw(st.integers(1, most)) for most in (60, 400, 300))
    rng = np.random.default_rng(data.draw(st.integers(0, 999)))
    q, k, v = (rng.standard_normal((n, dim)).astype(dtype) for n in (queries, keys, keys))
    scale, cap = data.draw(st.sampled_from([0.01, 1.0, -3.0])), data.draw(st.sampled_from([0.1, 1.0, 30.0, 1e6]))
    bias = rng.standard_normal(keys).astype(dtype)
    wide = q.astype("f8") @ k.astype("f8").T * (scale / dim**0.5)
    scores = cap * np.tanh(wide / cap) + bias
    weights = np.exp(scores - scores.max(1, keepdims=True))
    out = weights @ v / weights.sum(1, keepdims=True)
    found = cqsa.attention(q, k, v, scale=scale / dim**0.5, softcap=cap, bias=bias)
    assert relative(found, out) <= ERRORS[dtype] * max(1, np.abs(scores).max())


def test_a_softcap_keeps_what_is_not_a_number_in_its_row() -> None:
    q, k, v = np.random.default_rng(0).standard_normal((3, 50, 8))
    q[3, 2], k[40] = np.nan, np.inf
    found, plain = (cqsa.attention(q, k, v, softcap=cap, causal=True) for cap in (5, None))
    assert np.isnan(found[3]).all()
    assert np.isfinite(np.delete(found, 3, 0)[:39]).all()
    assert np.isfinite(found[41:]).sum() >= np.isfinite(plain[41:]).sum()  # an infinite score is the cap


def test_sums_without_values_are_those_with_values() -> None:
    q, k, v = np.random.default_rng(0).standard_normal((3, 2, 3, 200, 16)).astype("f4")
    for options in (
        {},
        {"scale": 0.3},
        {"softcap": 2},
        {"score": cqsa.gaussian(2)},
        {"bias": cqsa.alibi(0.1), "causal": True},
    ):
        assert np.array_equal(cqsa.log_sum_exp(q, k, **options), cqsa.statistics(q, k, v, **options).lse())
    assert (cqsa.log_sum_exp(q, k, mask=cqsa.lengths([0, 200]))[0] == -np.inf).all()


@pytest.mark.slow
@pytest.mark.parametrize("score", [{"score": cqsa.gaussian([0.5, 1, 1, 1, 2])}, {"softcap": 1.5}], ids=str)
def test_a_job_goes_on_and_is_verified(score, tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.chdir(tmp_path)
    x = np.random.default_rng(0).standard_normal((2, 900, 5)).astype("f4")
    np.save("x.npy", x)
    call = {**score, "causal": True, "out": "out.h5"}
    options = {"durable": True, "chunks": 7}
    expected = np.array(cqsa.attention("x.npy", "x.npy", "x.npy", **call, options=cqsa.Options(**options)))
    Path("out.h5").unlink()
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention("x.npy", "x.npy", "x.npy", **call, options=cqsa.Options(**options, max_time=1e-6))
    assert run_command(capsys, "verify", "out.h5", "--partial").code == 0
    assert np.array_equal(cqsa.resume("out.h5"), expected)
    said = str(cqsa.plan("x.npy", "x.npy", "x.npy", **score))
    assert "gaussian of bandwidth 5 coordinates" in said or "softcap 1.5" in said
    assert cqsa.verify("out.h5", rows=900).passed
    assert run_command(capsys, "compare", "out.h5", "--against", "cpu").code == 0
    with h5py.File("out.h5", "r+") as file:
        file["out"][1, 5] += 1e-3
    assert not cqsa.verify("out.h5", rows=900).passed


def test_records_of_other_scores_are_refused() -> None:
    stored = Attention(Full(), cqsa.gaussian([1, 2])).to_dict()
    assert Attention.from_dict(json.loads(json.dumps(stored))).score == cqsa.gaussian([1, 2])
    for wrong in ({"kind": "cauchy"}, {"bandwidth": [1.0, 0.0]}, {"bandwidth": []}, {"bandwidth": ["1"]}, {"more": 1}):
        with pytest.raises(ValueError, match="not a score"):
            Attention.from_dict({**stored, "score": {**stored["score"], **wrong}})


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda x: cqsa.gaussian(0), r"bandwidth: found 0; expected a positive number"),
        (lambda x: cqsa.gaussian([1, -1]), r"bandwidth: found -1"),
        (lambda x: cqsa.laplacian(np.nan), "bandwidth: it contains NaN"),
        (lambda x: cqsa.gaussian([[1.0]]), r"bandwidth: found an array of shape \(1, 1\)"),
        (lambda x: cqsa.gaussian("wide"), r"bandwidth: found"),
        (lambda x: cqsa.attention(x, x, x, score="gaussian"), r"score: found 'gaussian'; expected cqsa\.gaussian"),
        (
            lambda x: cqsa.attention(x, x, x, score=cqsa.gaussian([1, 2])),
            "score: it has 2 bandwidths, but the points have 4 coordinates",
        ),
        (
            lambda x: cqsa.attention(x, x, x, score=cqsa.gaussian(1), scale=1),
            "scale: a score by distance takes no scale",
        ),
        (
            lambda x: cqsa.attention(x, x, x, score=cqsa.gaussian(1), softcap=1),
            "softcap: a score by distance takes no softcap",
        ),
        (lambda x: cqsa.attention(x, x, x, softcap=0), r"softcap: found 0; expected a positive number"),
        (lambda x: cqsa.attention(x, x, x, softcap=True), r"softcap: found True"),
        (lambda x: cqsa.attention(x, x, None), r"v: found"),
    ],
)
def test_calls_refuse_invalid_scores(call, message) -> None:
    with pytest.raises(cqsa.ArgumentError, match=message):
        call(np.ones((30, 4)))


def test_the_command_has_them(tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.chdir(tmp_path)
    x = np.random.default_rng(0).standard_normal((300, 2)).astype("f4")
    np.save("x.npy", x)
    for line, options in (
        ("--gaussian 0.5,1", {"score": cqsa.gaussian([0.5, 1])}),
        ("--laplacian 2", {"score": cqsa.laplacian(2)}),
        ("--softcap 3 --scale 2", {"softcap": 3, "scale": 2}),
    ):
        given = ("--q", "x.npy", "--k", "x.npy", "--v", "x.npy", "-o", "out.npy", "--overwrite", "--quiet")
        assert run_command(capsys, "attend", *given, *line.split()).code == 0
        assert np.array_equal(np.load("out.npy"), cqsa.attention(x, x, x, **options))
    both = run_command(capsys, "plan", "x.npy", "--gaussian", "1", "--laplacian", "1")
    assert (both.code, "--gaussian: it cannot be combined with --laplacian" in both.err) == (2, True)


def test_a_large_softcap_is_verified_as_strictly(tmp_path) -> None:
    x = np.random.default_rng(0).standard_normal((2, 600, 16)).astype("f4")
    allowed = []
    for softcap in (None, 50, 1e6):
        np.save(tmp_path / "x.npy", x)
        place, out = str(tmp_path / "x.npy"), tmp_path / f"{softcap}.h5"
        cqsa.attention(place, place, place, softcap=softcap, out=out)
        report = cqsa.verify(out)
        assert report.passed
        with h5py.File(out, "r+") as file:  # only a result that needs them gets the error bounds
            file["out"][0, 0] *= 1.001
        report = cqsa.verify(out)
        assert report.verdict == "failed"
        allowed.append(json.loads(report.to_json())["inherent"])
    assert max(allowed) < 2 * min(allowed)


def _peak_of_many_sums() -> int:
    q, k = np.ones((3_000_000, 1), "f4"), np.ones((2, 1), "f4")
    cqsa.log_sum_exp(q[:100], k)
    reset_peak()
    before = resident_bytes()
    cqsa.log_sum_exp(q, k, memory="60MiB")
    return peak_bytes() - before


@pytest.mark.slow
def test_sums_of_many_rows_take_little_memory() -> None:
    cache_kernels()
    assert in_fresh_process(_peak_of_many_sums) < 60 << 20


def test_short_vectors_are_priced_by_their_exponentials() -> None:
    times = []
    for dim in (1, 16):
        x = np.zeros((200_000, dim), "f4")
        times.append(cqsa.plan(x, x, x, device="cpu").chosen.estimated_s)
    assert times[0] > times[1] / 4  # by operations alone, a sixteenth


def test_plans_price_scores_by_their_operations() -> None:
    x = np.ones((2, 3000, 64), "f4")
    options = [{}, {"score": lambda product: product * 2 + 1}, {"softcap": 9}, {"score": cqsa.gaussian(1)}]
    plans = [cqsa.plan(x, x, x, device="cpu", **one) for one in options]
    costs = [plan.problem.flops_per_pair for plan in plans]
    assert costs == sorted(set(costs))
    assert costs[0] == 2 * (64 + 64)
    assert [plan.chosen.estimated_s for plan in plans] == sorted(plan.chosen.estimated_s for plan in plans)
