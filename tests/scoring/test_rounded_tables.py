"""Tables hold float64, which rounds integers beyond 2^53."""

import numpy as np
import pandas as pd
import pytest

import cqsa_arrays as cqsa

TIMES = 1_700_000_000 * 10**9 + 10**9 * np.arange(20)  # each second, in nanoseconds


@pytest.mark.parametrize("form", [np.array, list, np.uint64, lambda ids: pd.Series(ids, dtype="Int64")])
def test_a_table_is_refused_if_different_integers_become_equal(form):
    with pytest.raises(cqsa.ArgumentError, match=r"return_inverse=True\)\[1\] over all ids.*subtract one reference"):
        cqsa.table(form([2**53, 2**53 + 1]))


def test_drawn_tables_never_merge_integers_and_accept_exact_ones():
    random = np.random.default_rng(0)
    merged = exact = 0
    for _ in range(200):
        start = int(random.choice([-1, 1])) * 2 ** int(random.integers(51, 63))
        ids = (start + random.integers(-4, 4, 6) * 2 ** int(random.integers(0, 8))).tolist()
        if len(set(map(float, ids))) < len(set(ids)):
            merged += 1
            with pytest.raises(cqsa.ArgumentError, match="rounds integers"):
                cqsa.table(ids)
        elif list(map(float, ids)) == ids:
            exact += 1
            assert cqsa.table(ids)[:].tolist() == ids
    assert min(merged, exact) > 40


def test_nanoseconds_that_stay_apart_but_lose_their_differences_are_refused():
    times = TIMES[0] + 1000 * np.arange(20)
    with pytest.raises(cqsa.ArgumentError, match="subtract one reference"):
        cqsa.table(times)
    assert np.diff(cqsa.table(times - times[0])[:]).tolist() == [1000] * 19


def test_a_slice_of_a_table_is_a_copy():
    table = cqsa.table([1.0, 3.0])
    weights = table[:]
    weights /= weights.sum()
    assert table[:].tolist() == [1, 3]


@pytest.mark.parametrize("divisor", [lambda zero, key: zero, lambda zero, key: (key + 1) * zero])
def test_a_formula_tells_the_sign_of_a_zero_divisor(divisor):
    q, k, v = np.random.default_rng(0).standard_normal((3, 12, 4))
    for zero, sign in ((0.0, 1), (-0.0, -1)):
        out = cqsa.attention(q, k, v, score=lambda product, key, zero=zero: np.tanh(product / divisor(zero, key)))
        weights = np.exp(sign * np.sign(q @ k.T))
        np.testing.assert_allclose(out, weights @ v / weights.sum(axis=1, keepdims=True))


def test_rounded_integers_that_stay_apart_and_floats_are_quiet(caplog):
    for values in (TIMES + 1, np.repeat(TIMES, 2), [1e18, 1e18 + 1], [True, True]):
        cqsa.table(values)
    assert not caplog.messages


def test_a_condition_names_the_limit_and_its_advice_works():
    def earlier(times):
        table = cqsa.table(times)
        return cqsa.visible(lambda query, key: table[key] <= table[query])

    with pytest.raises(cqsa.ArgumentError, match=r"between -2\^53 and 2\^53\. For ids, .* subtract one reference"):
        earlier(TIMES)
    x = np.random.default_rng(0).normal(size=(20, 3))
    for advised in (TIMES - TIMES[0], TIMES // 10**9, np.unique(TIMES, return_inverse=True)[1]):
        np.testing.assert_allclose(cqsa.attention(x, x, x, mask=earlier(advised)), cqsa.attention(x, x, x, causal=True))


@pytest.mark.parametrize(("constant", "advice"), [(2**53, "For ids"), (-(2**60), "For ids"), (0.5, "Round the")])
def test_only_a_fraction_is_told_to_be_rounded(constant, advice):
    with pytest.raises(cqsa.ArgumentError, match=advice):
        cqsa.visible(lambda query, key: key - query < constant)
