"""Tables hold float64, which rounds integers beyond 2^53."""

import numpy as np
import pandas as pd
import pytest

import cqsa_arrays as cqsa

TIMES = 1_700_000_000 * 10**9 + 10**9 * np.arange(20)  # each second, in nanoseconds


@pytest.mark.parametrize("form", [np.array, list, np.uint64, lambda ids: pd.Series(ids, dtype="Int64")])
def test_a_table_warns_if_different_integers_become_equal(form, caplog):
    table = cqsa.table(form([2**53, 2**53 + 1]))
    assert table[0] == table[1] == 2**53
    [message] = caplog.messages
    assert "np.unique(..., return_inverse=True)[1] over all ids" in message
    assert "subtract one reference" in message


def test_drawn_tables_warn_exactly_if_integers_merge(caplog):
    random = np.random.default_rng(0)
    outcomes = []
    for _ in range(200):
        start = int(random.choice([-1, 1])) * 2 ** int(random.integers(51, 63))
        ids = (start + random.integers(-4, 4, 6) * 2 ** int(random.integers(0, 8))).tolist()
        caplog.clear()
        cqsa.table(ids)
        outcomes.append(len(set(map(float, ids))) < len(set(ids)))
        assert len(caplog.messages) == outcomes[-1], ids
    assert 40 < sum(outcomes) < 160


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
