"""Columns of q and k are matched without their case, and refused if their names differ otherwise."""

import dask.array as da
import h5py
import numpy as np
import pandas as pd
import pytest
import xarray as xr
from support.command_line import run_without_trial

import cqsa_arrays as cqsa

X = np.random.default_rng(0).standard_normal((8, 2))
SCORE = cqsa.laplacian(1)
CALLS = {
    "attention": lambda q, k: cqsa.attention(q, k, X),
    "top_k": lambda q, k: cqsa.top_k(q, k, 1, score=SCORE)[0],
    "linear_attention": lambda q, k: cqsa.linear_attention(q, k, X),
    "kernel_matrix": lambda q, k: cqsa.kernel_matrix(q, k, score=SCORE) @ X,
}


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def frame(columns, values=X):
    return pd.DataFrame(values, columns=columns)


def variable(columns, values=X):
    return xr.DataArray(values, {"name": columns}, ("point", "name"), "x")


def in_file(columns, values=X):
    path = "_".join(f"{name}{str(name).islower():d}" for name in columns) + ".nc"  # some disks ignore case
    variable(columns, values).to_netcdf(path, engine="h5netcdf")
    return f"{path}:/x"


def in_parts(columns):
    for number, rows in enumerate(np.split(X, 2)):
        variable(columns, rows).to_netcdf(f"part-{number}.nc", engine="h5netcdf")
    return "part-*.nc:/x"


def in_zarr(columns):
    variable(np.array(columns, object)).to_zarr("x.zarr", consolidated=False)
    return "x.zarr/x"


def in_h5py(columns):
    return h5py.File(in_file(columns).removesuffix(":/x"))["x"]


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize(("kind", "names"), [(frame, ["longitude", "latitude"]), (variable, ["lat", "height"])])
def test_other_names_are_refused(kind, names, call):
    q = kind(["lat", "lon"])
    k = kind(names)
    with pytest.raises(cqsa.ArgumentError, match=r"have other names .* its \.values"):
        CALLS[call](q, k)
    assert np.asarray(CALLS[call](q, k.values)) == pytest.approx(CALLS[call](X, X))


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize(
    ("query_kind", "key_kind"),
    [(in_file, in_file), (frame, in_file), (in_file, variable), (in_file, in_parts), (in_h5py, in_zarr)],
)
def test_other_names_in_files_are_refused(query_kind, key_kind, call):
    with pytest.raises(cqsa.ArgumentError, match=r"have other names .* cqsa\.open\(name\)"):
        CALLS[call](query_kind(["lon", "lat"]), key_kind(["latitude", "longitude"]))


def test_the_advice_for_files_pairs_columns_by_position():
    q = in_file(["lon", "lat"])
    k = cqsa.open(in_file(["longitude", "latitude"]))
    for plain in (k[...], da.from_array(k, "1MiB")):
        assert cqsa.attention(q, plain, X) == pytest.approx(cqsa.attention(X, X, X))


@pytest.mark.parametrize("way", ["command", "resume", "repeated call"])
def test_as_matched_gets_through_and_its_job_goes_on(way, capsys):
    q = in_file(["lon", "lat"])
    k = in_file(["longitude", "latitude"])
    command = ["attend", "--q", q, "--k", k, "--v", k, "-o", "out.h5"]
    refused = run_without_trial(capsys, *command)
    assert (refused.code, "pass --as-matched" in refused.err) == (2, True)
    assert run_without_trial(capsys, *command, "--as-matched", "--prepare").code == 0
    if way == "command":
        assert run_without_trial(capsys, *command, "--as-matched").code == 0
    elif way == "resume":
        cqsa.resume("out.h5")
    else:
        cqsa.attention(q, k, k, out="out.h5", options=cqsa.Options(durable=True))
    assert cqsa.open("out.h5").out[...] == pytest.approx(cqsa.attention(X, X, X))
    assert cqsa.verify("out.h5").passed


@pytest.mark.parametrize("kind", [variable, in_file])
def test_channels_need_the_same_names_in_one_order(kind):
    def call(key_names):
        arrays = [kind(["red", "blue"]), kind(key_names)]
        q, k = (cqsa.patches(array, 3, axes=0) for array in arrays)
        return np.asarray(cqsa.log_sum_exp(q, k))

    with pytest.raises(cqsa.ArgumentError, match="have other names"):
        call(["B4", "B2"])
    with pytest.raises(cqsa.ArgumentError, match="in another order"):
        call(["Blue", "Red"])
    np.testing.assert_array_equal(call(["Red", "Blue"]), call(["red", "blue"]))


def test_numbers_and_values_may_have_other_labels():
    for q in (frame(["lat", "lon"]), in_file(["lat", "lon"])):
        for k in (frame(None), frame([400.0, 500.0]), in_file([400.0, 500.0])):
            assert np.asarray(cqsa.attention(q, k, frame(["u", "v"]))) == pytest.approx(cqsa.attention(X, X, X))


@pytest.mark.parametrize("kind", [frame, variable, in_file])
def test_one_column_may_have_another_name(kind):
    column = X[:, :1]
    result = cqsa.attention(kind(["t_new"], column), kind(["t"], column), X)
    assert np.asarray(result) == pytest.approx(cqsa.attention(column, column, X))


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("kind", [frame, variable])
def test_names_are_matched_without_their_case(kind, call):
    q = kind(["Lon", "Lat"])
    for k in (kind(["lon", "lat"]), kind(["lat", "lon"], X[:, ::-1]), kind(["Lat", "LON"], X[:, ::-1])):
        assert np.asarray(CALLS[call](q, k)) == pytest.approx(CALLS[call](X, X))


def test_gradients_keep_the_order_of_their_columns():
    gradients = cqsa.attention_backward(frame(["Lon", "Lat"]), frame(["lat", "lon"], X[:, ::-1]), X, X)
    expected = cqsa.attention_backward(X, X, X, X)
    assert np.asarray(gradients[1]) == pytest.approx(expected[1][:, ::-1])


def test_files_are_not_reordered_for_their_case():
    q = in_file(["Lon", "Lat"])
    assert cqsa.attention(q, in_file(["lon", "lat"]), X) == pytest.approx(cqsa.attention(X, X, X))
    with pytest.raises(cqsa.ArgumentError, match="in another order"):
        cqsa.attention(q, in_file(["lat", "lon"]), X)


def test_names_that_collide_without_their_case_must_be_exact():
    q = frame(["t", "T"])
    assert cqsa.attention(q, frame(["T", "t"], X[:, ::-1]), X) == pytest.approx(cqsa.attention(X, X, X))
    with pytest.raises(cqsa.ArgumentError, match="have other names"):
        cqsa.attention(frame(["ab", "AB"]), frame(["Ab", "aB"]), X)


def test_bandwidths_follow_names_in_any_case():
    q = frame(["Lon", "Lat"])
    k = frame(["lat", "lon"], X[:, ::-1])
    expected = cqsa.attention(X, X, X, score=cqsa.gaussian([0.5, 2]))
    for bandwidths in ({"Lon": 0.5, "Lat": 2}, {"lat": 2, "lon": 0.5}, {"LAT": 2, "LON": 0.5}):
        assert cqsa.attention(q, k, X, score=cqsa.gaussian(pd.Series(bandwidths))) == pytest.approx(expected)
    with pytest.raises(cqsa.ArgumentError, match="no names of columns"):
        cqsa.attention(q, k, X, score=cqsa.gaussian([0.5, 2]))
    xr.DataArray([2, 0.5], {"name": ["lat", "lon"]}, "name", "h").to_netcdf("h.nc", engine="h5netcdf")
    with pytest.raises(cqsa.ArgumentError, match="in another order"):
        cqsa.attention(q, k, X, score=cqsa.gaussian("h.nc:/h"))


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
