"""Vectors of more than 1024 numbers, in every operation on pairs."""

import re
from fractions import Fraction

import h5py
import ml_dtypes
import numpy as np
import pytest
from support.cases.dense import assert_close, dense
from support.fresh_process import in_fresh_process
from support.peak import added_by

import cqsa_arrays as cqsa

MAX_DIM = 1 << 15


def arrays(dim, value_dim, dtype="f4", queries=13, keys=101):
    """Return q, k, v and grad_output."""
    rng, shapes = np.random.default_rng(dim), ((queries, dim), (keys, dim), (keys, value_dim), (queries, value_dim))
    return [rng.standard_normal(shape, "f8" if dtype == "f8" else "f4").astype(dtype) for shape in shapes]


def stored(path, given):
    with h5py.File(path, "w") as file:
        file.update(zip("qkvg", given, strict=True))
    return [f"{path}:/{name}" for name in "qkvg"]


def calls(q, k, v, grad):
    """Return the positional arguments of each operation."""
    of_scores = {cqsa.log_sum_exp: (q, k), cqsa.column_sums: (q, k), cqsa.top_k: (q, k, 5)}
    return {cqsa.attention: (q, k, v), cqsa.attention_backward: (q, k, v, grad), **of_scores}


@pytest.mark.parametrize(("dim", "value_dim", "queries"), [(1537, 3, 53), (5, 2051, 53), (MAX_DIM, MAX_DIM, 2)])
def test_results_follow_the_formulas(dim, value_dim, queries):
    given = arrays(dim, value_dim, queries=queries)
    q, k, v, grad = (array.astype("f8") for array in given)
    scores = q @ k.T / dim**0.5
    weights = np.exp(scores) / np.exp(scores).sum(axis=1, keepdims=True)
    of_scores = weights * (grad @ v.T - (grad * (weights @ v)).sum(axis=1, keepdims=True)) / dim**0.5
    assert_close(cqsa.attention(*given[:3]), weights @ v, 2e-6)
    assert_close(cqsa.statistics(*given[:3]).output(), weights @ v, 2e-6)
    assert_close(cqsa.log_sum_exp(*given[:2]), np.log(np.exp(scores).sum(axis=1)), 1e-6)
    assert_close(cqsa.column_sums(*given[:2]), weights.sum(axis=0), 2e-6)
    assert (cqsa.top_k(*given[:2], 3)[1] == np.argsort(-scores)[:, :3]).all()
    expected = of_scores @ k, of_scores.T @ q, weights.T @ grad
    for gradient, exact in zip(cqsa.attention_backward(*given), expected, strict=True):
        assert np.linalg.norm(gradient - exact) < 2e-6 * np.linalg.norm(exact)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dim", "value_dim", "dtype", "keywords"),
    [
        (MAX_DIM, MAX_DIM, "f4", {"score": cqsa.laplacian(1)}),
        (MAX_DIM, 1300, "f8", {"score": cqsa.laplacian(np.linspace(0.5, 1.5, MAX_DIM))}),
        (2048, 1536, "f2", {"softcap": 2.0, "mask": cqsa.causal(90)}),
    ],
)
def test_files_pass_verify(dim, value_dim, dtype, keywords, tmp_path):
    inputs = stored(tmp_path / "in.h5", arrays(dim, value_dim, dtype))
    for function, arguments in calls(*inputs).items():
        function(*arguments, **keywords, out=(path := tmp_path / f"{function.__name__}.h5"))
        report = cqsa.verify(path, rows=4)
        assert report.passed, report


@pytest.mark.parametrize("dtype", ["f8", ml_dtypes.bfloat16])
def test_distances_of_the_numba_kernel_and_the_reference_keep_their_digits(dtype):
    q, k, v, _ = arrays(MAX_DIM, 1100, dtype, queries=9, keys=40)
    for kernel in ("numba", "vector"):
        keywords = {"score": cqsa.gaussian(9), "options": cqsa.Options(kernel=kernel)}
        assert cqsa.verify(cqsa.attention(q, k, v, **keywords), q, k, v, **keywords).passed
    if dtype == "f8":
        exact = sum((Fraction(a) - Fraction(b)) ** 2 for a, b in zip(q[0], k[0], strict=True)) / -162
        lse = cqsa.log_sum_exp(q[:1], k[:1], score=cqsa.gaussian(9), options=cqsa.Options(kernel="numba"))
        assert abs(Fraction(lse[0]) / exact - 1) < 5e-16


@pytest.mark.parametrize("offset", [0, 300])
def test_the_screen_of_top_k_keeps_near_ties(offset):
    """Equal terms all round in the same direction, which is the worst case of its bound."""
    rng = np.random.default_rng(0)
    q, k = (np.repeat(rng.uniform(1, 1.00001, (n, 1)), 8200, axis=1).astype("f4") + offset for n in (16, 400))
    q[[0, 8, 15]] -= 0.7  # these choose the centre
    exact = -8200 * np.square(q[:, :1].astype("f8") - k[:, 0]) / 2
    scores = cqsa.top_k(q, k, 3, score=cqsa.gaussian(1))[0]
    np.testing.assert_allclose(scores, -np.sort(-exact)[:, :3], rtol=2e-6)


def least_bytes(function, *arguments, **keywords):
    with pytest.raises(cqsa.BudgetError) as error:
        function(*arguments, **keywords, memory="4MiB")
    return int(re.search(r"Pass memory=(\d+)", str(error.value))[1])


def peaks(folder):
    """Return the smallest budget of each operation, and the memory that it then takes."""
    inputs, small = stored(folder / "in.h5", arrays(8192, 8192, "f2", 200, 200)), calls(*arrays(8192, 8192))
    keywords, results = {"out": folder / "out.h5", "options": cqsa.Options(overwrite=True)}, {}
    for function, arguments in calls(*inputs).items():
        function(*small[function], **keywords)
        budget = least_bytes(function, *arguments, **keywords)
        results[function.__name__] = budget, added_by(function, *arguments, **keywords, memory=budget)
        if function is cqsa.attention:
            assert_close(cqsa.open(folder / "out.h5").out[...], dense(*arrays(8192, 8192, "f2", 200, 200)[:3]), 1e-3)
    return results


@pytest.mark.slow
def test_the_smallest_budget_holds(tmp_path):
    results = in_fresh_process(peaks, tmp_path, steady_heap=False)
    for name, (budget, peak) in results.items():
        assert budget - (12 << 20) < peak <= budget, name
    assert results["column_sums"][0] < 1.5 * results["log_sum_exp"][0]  # they need no scratch of gradients


def test_longer_vectors_are_refused_before_any_work(tmp_path):
    for function, arguments in calls(*arrays(MAX_DIM + 1, 1, queries=2, keys=5)).items():
        with pytest.raises(
            cqsa.ArgumentError, match=r"q: its vectors have length 32769, but the limit is 32768 \(shape \(2, 32769\)\)"
        ):
            function(*arguments, out=tmp_path / "out.h5")
    assert not list(tmp_path.iterdir())
    with pytest.raises(
        cqsa.ArgumentError, match=r"v: its vectors have length 1025, but the limit is 1024 \(shape \(5, 1025\)\)"
    ):
        cqsa.linear_attention(*arrays(4, 1025, queries=5, keys=5)[:3])


@pytest.mark.parametrize("dims", [(32768, 8), (8, 32768)], ids=str)
def test_a_gpu_plans_the_widest_vectors(dims):
    assert cqsa.plan(*arrays(*dims)[:3], device="cuda:t4").kernel.startswith("forward.cu")
