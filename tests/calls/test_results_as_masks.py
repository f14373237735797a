"""A result file with one element for each token can be passed as a mask or a bias."""

import numpy as np
import pytest

import cqsa_arrays as cqsa

X = np.random.default_rng(0).standard_normal((2, 5, 3))
ROWS = {"mask": lambda rows: rows[:, 0] > 0, "bias": lambda rows: rows[:, 0]}
pytestmark = pytest.mark.parametrize("argument", ROWS)


def test_without_heads_it_applies_to_the_keys(argument, tmp_path, caplog):
    stored = cqsa.map_rows(ROWS[argument], X[0], out=tmp_path / "rows.npy")
    result = cqsa.attention(X, X, X, **{argument: str(tmp_path / "rows.npy")})
    assert result == pytest.approx(cqsa.attention(X, X, X, **{argument: stored[...][None, :]}))
    assert not caplog.records


@pytest.mark.parametrize("name", ["rows.npy", "rows.h5:/out"])
def test_with_heads_a_warning_says_that_it_applies_to_the_queries(argument, name, tmp_path, caplog):
    stored = cqsa.map_rows(ROWS[argument], X, out=tmp_path / name.partition(":")[0])
    result = cqsa.attention(X, X, X, **{argument: str(tmp_path / name)})
    assert result == pytest.approx(cqsa.attention(X, X, X, **{argument: stored[...][..., None]}))
    assert "apply to the queries" in caplog.text
