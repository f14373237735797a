"""The float64 references do not drift when many of their terms are equal, so correct results pass ``verify``."""

import math

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.operations import exact
from cqsa_arrays.operations.attention.reference import block_values
from cqsa_arrays.operations.summation import CompensatedLogSum, CompensatedSum, pairwise_product, row_sums
from cqsa_arrays.verification.sampling.checks import Computation

ROUNDING = 2.0**-53


def roundings(result, operation, *arguments, **keywords):
    """The error that ``verify`` reports for the arrays of ``result``, in roundings. It must pass."""
    report = cqsa.verify(result, operation, *arguments, rows=4, **keywords)
    assert report.passed, report
    return {output.name: output.frobenius / ROUNDING for output in report.outputs}


def repeated_queries(count, seed):
    """Equal queries, five keys, and the weights of one query."""
    rng = np.random.default_rng(seed)
    q = np.full((count, 1), rng.random())
    k = rng.standard_normal((5, 1))
    weights = np.exp(q[0] * k[:, 0])
    return q, k, weights / math.fsum(weights)


def test_column_sums_of_repeated_queries_pass():
    rng = np.random.default_rng(0)
    q = np.round(rng.standard_normal((2000, 1)))
    k = rng.standard_normal((600, 1))
    assert cqsa.verify(cqsa.column_sums(q, k), cqsa.column_sums, q, k).passed


@pytest.mark.parametrize("seed", range(3))
def test_the_reference_of_column_sums_does_not_drift(seed):
    q, k, weights = repeated_queries(150_000, seed)
    assert roundings(len(q) * weights, cqsa.column_sums, q, k)["sums"] < 8
    assert not cqsa.verify(len(q) * weights * (1 + 2e-14), cqsa.column_sums, q, k, rows=4).passed


def test_the_reference_of_gradients_does_not_drift():
    q, k, weights = repeated_queries(60_000, seed=0)
    v = np.arange(5.0)[:, None]
    grad = np.full(q.shape, 0.3)
    dq, _, _ = cqsa.attention_backward(q, k, v, grad)
    dk = len(q) * 0.3 * q[0] * weights[:, None] * (v - weights @ v)
    dv = len(q) * 0.3 * weights[:, None]
    errors = roundings((dq, dk, dv), cqsa.attention_backward, q, k, v, grad)
    assert max(errors["dk"], errors["dv"]) < 10


@pytest.mark.parametrize("causal", [False, True])
def test_the_reference_of_linear_attention_does_not_drift(causal):
    x = np.full((40_000, 2), 0.7)
    v = np.full(x.shape, 0.1)
    assert roundings(v, cqsa.linear_attention, x, x, v, causal=causal)["out"] < 10


@pytest.mark.parametrize("with_bounds", [False, True])
def test_the_reference_of_the_log_sum_exp_keeps_small_terms(with_bounds, monkeypatch):
    """Each tile after the first adds less than a rounding."""
    monkeypatch.setattr(exact, "TILE_PAIRS", 16)  # one key in a tile
    monkeypatch.setattr(block_values, "_MAX_BLOCK_ELEMENTS", 1)
    if with_bounds:
        monkeypatch.setattr(Computation, "expected_without_bounds", lambda *_: None)
    k = np.full((400, 1), -36.0)
    k[0] = 1.0
    lse = np.array([1 + 399 * math.exp(-37)])
    assert roundings(lse, cqsa.log_sum_exp, np.ones((1, 1)), k)["lse"] < 4


@pytest.mark.parametrize("count", [1, 16, 17, 33, 1000, 4097])
def test_sums_of_equal_terms(count):
    terms = np.full((count, 3), 0.1).T
    expected = math.fsum(terms[0])
    np.testing.assert_allclose(row_sums(terms), expected, rtol=8 * ROUNDING)
    np.testing.assert_allclose(pairwise_product(terms, np.ones((count, 2))), expected, rtol=8 * ROUNDING)


def test_nan_and_infinities_add_up_as_usual():
    sums = CompensatedSum((4,))
    sums.add(..., np.array([np.inf, np.inf, np.nan, 1e308]))
    sums.add(..., np.array([1.0, -np.inf, 1.0, 1e308]))
    np.testing.assert_array_equal(sums.values, [np.inf, np.nan, np.nan, np.inf])
    logarithms = CompensatedLogSum((2,))
    for terms in ([-np.inf, 1e300], [-1e300, -np.inf]):
        logarithms.add(..., np.array(terms))
    np.testing.assert_array_equal(logarithms.values, [-1e300, 1e300])
