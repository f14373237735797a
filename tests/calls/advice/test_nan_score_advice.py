"""The warning about a score that is NaN or +inf gives advice that works, even if the cause is unknown."""

import numpy as np
import pytest
import scipy.special

import cqsa_arrays as cqsa

X = np.random.default_rng(0).standard_normal((20, 3))
PRODUCTS = X @ X.T / np.sqrt(3)
QUERY, KEY = np.indices(PRODUCTS.shape)
HIDE = "np.where(is_hidden, -np.inf, score)"

# Each is +inf or NaN where query == key, and nowhere else.
SCORES = {
    "abs": lambda product, query, key: product - np.log(abs(query - key)),
    "square": lambda product, query, key: product - np.log((query - key) ** 2),
    "root": lambda product, query, key: product - np.log(np.sqrt(abs(query - key))),
    "clipped": lambda product, query, key: product - np.log(np.maximum(abs(query - key) - 0.5, 0)),
    "division": lambda product, query, key: product + 1 / abs(query - key),
}


def attend(**keywords):
    return cqsa.attention(X, X, X, device="cpu", **keywords)


def hidden(message, is_hidden, score):
    assert HIDE in message
    return eval(HIDE, {"np": np, "is_hidden": is_hidden, "score": score})


def without_diagonal(score):
    with np.errstate(all="ignore"):
        scores = np.where(QUERY == KEY, -np.inf, score(PRODUCTS, QUERY, KEY))
    return scipy.special.softmax(scores, axis=1) @ X


@pytest.mark.parametrize("score", SCORES.values(), ids=SCORES)
def test_no_negative_number_is_blamed_if_there_is_none(score, caplog):
    cqsa.statistics(X, X, X, score=score, device="cpu")
    [message] = caplog.messages
    assert "negative" not in message
    assert "the logarithm of 0" in message


def test_both_ways_to_hide_the_pairs_work(caplog):
    score = SCORES["abs"]
    assert np.isnan(attend(score=score)).all()
    [message] = caplog.messages

    def advised(product, query, key):
        return hidden(message, query == key, score(product, query, key))

    np.testing.assert_allclose(attend(score=advised), without_diagonal(score), atol=1e-12)
    assert "hide them with a mask" in message
    np.testing.assert_allclose(attend(score=score, mask=QUERY != KEY), without_diagonal(score), atol=1e-12)
    assert len(caplog.messages) == 1


def test_a_possible_cause_is_named_beside_the_ways_to_hide_pairs(caplog):
    attend(score=lambda product: np.log(product))
    [message] = caplog.messages
    assert "np.maximum(x, 0)" in message
    weights = np.maximum(PRODUCTS, 0)
    expected = weights @ X / weights.sum(axis=1, keepdims=True)
    for advised in (
        lambda product: np.log(np.maximum(product, 0)),
        lambda product: hidden(message, product < 0, np.log(product)),
    ):
        np.testing.assert_allclose(attend(score=advised), expected, atol=1e-12)


def test_a_kernel_matrix_is_not_advised_a_mask_which_it_does_not_take(caplog):
    points = np.arange(8.0)[:, None]

    def score(squared_distance):
        return -np.log(abs(squared_distance - 1))

    cqsa.kernel_matrix(points, score=score, device="cpu") @ np.zeros(8)
    [message] = caplog.messages
    assert "mask" not in message

    def advised(squared_distance):
        return hidden(message, abs(squared_distance - 1) < 0.5, score(squared_distance))

    gaps = abs((points - points.T) ** 2 - 1)
    expected = 1 / np.where(gaps == 0, np.inf, gaps) @ X[:8, 0]
    np.testing.assert_allclose(cqsa.kernel_matrix(points, score=advised, device="cpu") @ X[:8, 0], expected)
