"""A result file with one element for each token can be passed as a mask or a bias."""

import re

import h5py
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
def test_with_heads_it_is_refused_and_the_advice_works(argument, name, tmp_path):
    rows = cqsa.map_rows(ROWS[argument], X, out=tmp_path / name.partition(":")[0])[...]
    name = str(tmp_path / name)
    assert_advice_works(argument, name, name, rows)


def test_an_open_dataset_without_heads_is_refused_too(argument, tmp_path):
    rows = cqsa.map_rows(ROWS[argument], X[0], out=tmp_path / "rows.h5")[...]
    with h5py.File(tmp_path / "rows.h5") as file:
        assert_advice_works(argument, file["out"], f"{file.filename}:/out", rows)


def assert_advice_works(argument, given, name, rows):
    with pytest.raises(cqsa.ArgumentError, match="would apply to the queries") as caught:
        cqsa.attention(X, X, X, **{argument: given})
    codes = re.search(r"per key, pass (.*?)\. If you mean the queries, pass (.*)\. For", str(caught.value)).groups()
    for code, view in zip(codes, (rows[..., None, :], rows[..., None]), strict=True):
        advised = eval(code, {"np": np, "cqsa": cqsa, "name": name})
        expected = cqsa.attention(X, X, X, **{argument: np.broadcast_to(view, (2, 5, 5))})
        assert cqsa.attention(X, X, X, **{argument: advised}) == pytest.approx(expected)


def test_it_applies_to_the_queries_where_that_can_be_meant(argument, tmp_path, caplog):
    stored = cqsa.map_rows(ROWS[argument], X, out=tmp_path / "rows.h5")
    keys = X if argument == "bias" else X[:, :4]
    expected = cqsa.log_sum_exp(X, keys, **{argument: stored[...][..., None]})
    assert cqsa.log_sum_exp(X, keys, **{argument: stored}) == pytest.approx(expected)
    assert not caplog.records
