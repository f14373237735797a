"""Columns of q and k with other names are refused, and a default index gets advice that keeps the rows."""

import numpy as np
import pandas as pd
import pytest
import xarray as xr

import cqsa_arrays as cqsa

X = np.random.default_rng(0).standard_normal((8, 2))
SCORE = cqsa.laplacian(1)
CALLS = {
    "attention": lambda q, k: cqsa.attention(q, k, X),
    "top_k": lambda q, k: cqsa.top_k(q, k, 1, score=SCORE)[0],
    "linear_attention": lambda q, k: cqsa.linear_attention(q, k, X),
    "kernel_matrix": lambda q, k: cqsa.kernel_matrix(q, k, score=SCORE) @ X,
}


def frame(columns):
    return pd.DataFrame(X, columns=columns)


def variable(columns):
    return xr.DataArray(X, {"name": columns}, ("point", "name"), "x")


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize(("kind", "names"), [(frame, ["longitude", "latitude"]), (variable, ["lat", "height"])])
def test_other_names_are_refused(kind, names, call):
    q = kind(["lat", "lon"])
    k = kind(names)
    with pytest.raises(cqsa.ArgumentError, match=r"have other names .* its \.values"):
        CALLS[call](q, k)
    assert np.asarray(CALLS[call](q, k.values)) == pytest.approx(CALLS[call](X, X))


def test_other_names_of_channels_are_refused():
    q, k = (cqsa.patches(variable(names), 3, axes=0) for names in (["red", "blue"], ["B4", "B2"]))
    with pytest.raises(cqsa.ArgumentError, match="have other names"):
        cqsa.log_sum_exp(q, k)


def test_numbers_and_files_and_values_may_have_other_labels(tmp_path):
    variable(["a", "b"]).to_netcdf(tmp_path / "k.nc", engine="h5netcdf")
    q = frame(["lat", "lon"])
    for k in (frame(None), frame([400.0, 500.0]), f"{tmp_path}/k.nc:/x"):
        assert cqsa.attention(q, k, frame(["u", "v"])) == pytest.approx(cqsa.attention(X, X, X))


@pytest.mark.parametrize(
    "call",
    [lambda x, v: cqsa.attention(x, x, v), lambda x, v: cqsa.kernel_matrix(x, score=SCORE) @ v],
    ids=["attention", "kernel_matrix"],
)
def test_the_advice_beside_a_default_index_is_values(call):
    filtered = pd.DataFrame(X, index=[0, 1, 3, 4, 6, 7, 8, 9])
    vector = pd.Series(X[:, 0])
    with pytest.raises(cqsa.ArgumentError, match=r"\.values of the one that has the default index") as refusal:
        call(filtered, vector)
    assert "reindex" not in str(refusal.value)
    assert call(filtered, vector.values) == pytest.approx(call(X, X[:, 0]))
