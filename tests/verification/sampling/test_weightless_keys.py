"""A key of the score -inf whose value is not finite gives NaN on the CPU, and is hidden on a GPU. Both pass."""

import h5py
import numpy as np
import pytest

import cqsa_arrays as cqsa

KEY = 20
SCORE = cqsa.gaussian(2.0)


def inputs(number, dtype="f4"):
    """Return q, k and v with one infinitely distant key, and a bias that hides it."""
    q, k, v = np.random.default_rng(0).standard_normal((3, 40, 3)).astype(dtype)
    k[KEY, 0] = np.inf
    v[KEY, 1] = number
    bias = np.zeros((1, 40), dtype)
    bias[0, KEY] = -np.inf
    return q, k, v, bias


@pytest.mark.parametrize("dtype", ["f2", "f4", "f8"])
@pytest.mark.parametrize("number", [np.inf, -np.inf, np.nan])
def test_nan_and_the_result_without_the_key_pass_and_nothing_else(number, dtype):
    q, k, v, bias = inputs(number, dtype)
    with_key = cqsa.attention(q, k, v, score=SCORE, causal=True)
    without_key = cqsa.attention(q, k, v, score=SCORE, causal=True, bias=bias)
    assert np.isnan(with_key[KEY:, 1]).all()
    assert np.isfinite(without_key).all()

    def verdict(out):
        return cqsa.verify(out, q, k, v, score=SCORE, causal=True).verdict

    mixed = np.concatenate([with_key[:30], without_key[30:]])
    assert [verdict(with_key), verdict(without_key), verdict(mixed)] == ["passed"] * 3
    wrong_elements = [(25, 1, without_key[25, 1] + 0.02), (25, 1, np.inf), (25, 0, np.nan), (KEY - 1, 1, np.nan)]
    for row, column, wrong in wrong_elements:
        spoiled = without_key.copy()
        spoiled[row, column] = wrong
        assert verdict(spoiled) == "failed", (row, column, wrong)


@pytest.mark.parametrize("distance", [0.0, 100.0], ids=["large weight", "tiny weight"])
def test_a_key_of_a_finite_score_is_never_hidden(distance):
    q, k, v, bias = inputs(np.inf)
    k[5, 0] = distance
    v[5, 1] = np.inf
    assert cqsa.verify(cqsa.attention(q, k, v, score=SCORE, bias=bias), q, k, v, score=SCORE).passed
    bias[0, 5] = -np.inf
    assert cqsa.verify(cqsa.attention(q, k, v, score=SCORE, bias=bias), q, k, v, score=SCORE).verdict == "failed"


def test_the_delta_of_gradients_may_be_nan_only_where_the_key_is_visible(tmp_path):
    q, k, v, _ = inputs(np.inf)
    with h5py.File(tmp_path / "in.h5", "w") as file:
        file.update(q=q, k=k, v=v, g=q[::-1])
    out = tmp_path / "out.h5"
    cqsa.attention_backward(*(f"{tmp_path / 'in.h5'}:/{name}" for name in "qkvg"), score=SCORE, causal=True, out=out)
    assert cqsa.verify(out).passed
    with h5py.File(out, "r+") as file:
        assert np.isnan(file["delta"][KEY:]).all()
        file["delta"][KEY - 1] = np.nan
    assert cqsa.verify(out).verdict == "failed"
