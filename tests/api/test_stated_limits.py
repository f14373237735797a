"""Limits count what the user has passed, and errors name it."""

from functools import reduce
from operator import or_

import numpy as np
import pytest
from scipy.special import softmax

import cqsa_arrays as cqsa

RNG = np.random.default_rng(0)


def test_only_tables_of_heads_and_differences_have_a_limit():
    def attend(tokens):
        x, y = places = RNG.random((2, tokens))
        tx, ty = map(cqsa.table, places)
        q = np.zeros((tokens, 1))

        def score(query, key):
            return -abs(tx[query] - tx[key]) - abs(ty[query] - ty[key])

        out = cqsa.attention(q, q, x, score=score, mask=cqsa.window(0, 2))
        np.testing.assert_allclose(out[-3], softmax(-abs(x[-3] - x[-3:]) - abs(y[-3] - y[-3:])) @ x[-3:])

    attend(100_000)
    x = np.zeros((3, 1))
    steps = cqsa.table(np.zeros(65_537))
    with pytest.raises(cqsa.ArgumentError, match="key - query hold 65537 numbers, but the limit is 65536"):
        cqsa.attention(x, x, x, score=lambda query, key: steps[key - query])


def test_an_array_of_a_mask_counts_once():
    x = RNG.random((12, 2))
    seen = RNG.random((12, 12)) < 0.7
    mask = reduce(or_, (cqsa.window(0, 0, offset=offset) & seen for offset in range(9)))
    dense = np.triu(np.tril(seen, 8))
    np.testing.assert_allclose(cqsa.attention(x, x, x, mask=mask), cqsa.attention(x, x, x, mask=dense))


@pytest.mark.parametrize("argument", ["bias", "mask"])
@pytest.mark.parametrize(("batch", "shape"), [((), (20, 1)), ((), (3, 30, 1)), ((2, 3, 1), (2, 1, 1, 20, 1))])
def test_a_refusal_names_the_shape_that_was_passed(argument, batch, shape):
    q, k = np.ones((*batch, 30, 2)), np.ones((*batch, 20, 2))
    array = np.ones(shape, bool if argument == "mask" else float)
    with pytest.raises(cqsa.ArgumentError) as caught:
        cqsa.log_sum_exp(q, k, **{argument: array})
    assert str(shape) in str(caught.value)
    assert "20, 20)" not in str(caught.value)


def test_the_remedy_for_a_column_works():
    q, k, column = RNG.random((30, 2)), RNG.random((20, 2)), RNG.random((20, 1))
    with pytest.raises(cqsa.ArgumentError, match=r"pass bias\[\.\.\., None, :, 0\]"):
        cqsa.log_sum_exp(q, k, bias=column)
    expected = cqsa.log_sum_exp(q, k, bias=column.ravel())
    np.testing.assert_allclose(cqsa.log_sum_exp(q, k, bias=column[..., None, :, 0]), expected)
