"""Functions that pair labelled arrays by position refuse labels that contradict that."""

import copy
import logging
import pickle

import h5py
import netCDF4
import numpy as np
import pandas as pd
import pytest
import xarray
import zarr
from support.cases.storage_files import normal

import cqsa_arrays as cqsa
from cqsa_arrays.storage.coordinates.labels import WINDOW

N = 6
X = xarray.DataArray(
    normal((N, N), "f8"), dims=("lat", "band"), coords={"lat": np.arange(N) / 10, "band": list("abcdef")}
)
SOUTHWARD = X.assign_coords(lat=X["lat"].values[::-1])
FRAME = X.to_pandas()

DIFFERENT = {
    "reversed": (X, SOUTHWARD),
    "last axis": (X, X.assign_coords(band=list("abcdfe"))),
    "renamed dimension": (X, SOUTHWARD.rename(lat="latitude")),
    "transposed": (X.drop_vars(X.coords), xarray.DataArray(X.values, dims=("band", "lat"))),
    "frames": (FRAME, SOUTHWARD.to_pandas()),
    "series": (FRAME["a"], SOUTHWARD.to_pandas()["a"]),
    "frame and xarray": (FRAME, SOUTHWARD),
    "default index and shuffled one": (pd.DataFrame(X.values), pd.DataFrame(X.values, index=[1, 0, 2, 3, 4, 5])),
    "levels": (FRAME.stack(), SOUTHWARD.to_pandas().stack()),
    "second of a tuple": ((X, X), (X, SOUTHWARD)),
    "both of a tuple": ((X, X), (SOUTHWARD, SOUTHWARD)),
}
UNRELATED = {
    "shifted": (X, X.assign_coords(lat=X["lat"] + 1)),
    "lagged": (X, X.assign_coords(band=list("bcdefg"))),
    "dates and numbers": (X, X.assign_coords(lat=pd.date_range("2020-01-01", periods=N))),
}
ALIKE = {
    "equal": (X, X.copy()),
    "one without labels": (X, X.values),
    "names only": (X, X.drop_vars(X.coords).copy()),
    "float32 latitudes": (X, X.assign_coords(lat=X["lat"].astype("f4"))),
    "frame and xarray": (FRAME, X),
    "default index": (pd.DataFrame(X.values), X),
    "generated names": (xarray.DataArray(X.values), xarray.DataArray(X.values, dims=("dim_1", "dim_0"))),
}


def values_of(result):
    return tuple(map(values_of, result)) if isinstance(result, tuple) else result.values


@pytest.mark.parametrize("case", DIFFERENT)
def test_compare_refuses_labels_in_other_places(case):
    for out, reference in (DIFFERENT[case], DIFFERENT[case][::-1]):
        with pytest.raises(cqsa.ArgumentError, match=r"out: .*reference.*\.values"):
            cqsa.compare(out, copy.deepcopy(reference))
        assert cqsa.compare(values_of(out), copy.deepcopy(reference)).passed


@pytest.mark.parametrize("case", UNRELATED)
def test_compare_only_remarks_on_a_lag_or_on_unrelated_labels(case, caplog):
    caplog.set_level(logging.INFO, "cqsa_arrays")
    assert cqsa.compare(*copy.deepcopy(UNRELATED[case][:1]), UNRELATED[case][1]).passed
    [record] = caplog.records
    assert record.levelno == logging.INFO
    assert "paired by position" in record.message


@pytest.mark.parametrize("case", ALIKE)
def test_compare_is_silent_if_no_labels_differ(case, caplog):
    assert cqsa.compare(*ALIKE[case]).passed
    assert cqsa.compare(*ALIKE[case][::-1]).passed
    assert not caplog.messages


def test_the_remark_shows_where_long_axes_differ(caplog):
    caplog.set_level(logging.INFO, "cqsa_arrays")
    labels = np.arange(WINDOW + 10)
    series = pd.Series(1.0, labels)
    cqsa.compare(series, pd.Series(1.0, np.where(labels == WINDOW, -1, labels)))
    [message] = caplog.messages
    assert message.startswith(f"out has the labels [..., {WINDOW}, {WINDOW + 1}")
    assert f"reference has [..., -1, {WINDOW + 1}" in message


def test_compare_reads_the_coordinates_of_files(tmp_path, caplog):
    path = str(tmp_path / "x.nc")
    store = str(tmp_path / "x.zarr")
    X.to_dataset(name="x").to_netcdf(path)
    X.drop_vars("band").to_dataset(name="x").to_zarr(store, consolidated=False)
    with netCDF4.Dataset(path) as netcdf, h5py.File(path) as hdf5:
        for stored in (f"{path}:/x", f"{store}:/x", netcdf["x"], hdf5["x"], zarr.open_group(store)["x"]):
            caplog.clear()
            assert cqsa.compare(stored, X).passed
            assert not caplog.messages
            with pytest.raises(cqsa.ArgumentError, match="out: its labels"):
                cqsa.compare(stored, SOUTHWARD)


HEADS = xarray.DataArray(
    normal((2, 2, N, 4)), dims=("run", "head", "time", "feature"), coords={"run": ["a", "b"], "head": ["x", "y"]}
)
SMALL_ARGUMENTS = {
    "causal": ("run", lambda values: {"mask": cqsa.causal(values) & cqsa.window(3, 3)}),
    "window": ("run", lambda values: {"mask": cqsa.window(1, 1, offset=values)}),
    "global_tokens": ("run", lambda values: {"mask": cqsa.global_tokens(1, offset=values)}),
    "alibi": ("head", lambda values: {"bias": cqsa.alibi(values) + cqsa.alibi(0.5) + np.zeros((N, N))}),
    "relative_bias": ("head", lambda values: {"bias": cqsa.relative_bias(with_last_axes(values, 3))}),
    "block_sparse": ("head", lambda values: {"mask": cqsa.block_sparse(with_last_axes(values, 1, 1) > 1, N)}),
    "decay": ("head", lambda values: {"decay": values / 2, "causal": True}),
}


def with_last_axes(values, *lengths):
    if isinstance(values, np.ndarray):
        return np.multiply.outer(values, np.ones(lengths))
    return values * xarray.DataArray(np.ones(lengths))


@pytest.mark.parametrize("name", SMALL_ARGUMENTS)
def test_small_arguments_in_another_order_are_refused(name, caplog):
    dimension, keywords_of = SMALL_ARGUMENTS[name]
    operation = cqsa.linear_attention if name == "decay" else cqsa.attention
    values = xarray.DataArray([1, 2], {dimension: HEADS[dimension]})
    expected = operation(HEADS, HEADS, HEADS, **keywords_of(values.values))
    assert operation(HEADS, HEADS, HEADS, **keywords_of(values)).equals(expected)
    assert not caplog.messages
    keywords = keywords_of(values[::-1])
    for given in (keywords, pickle.loads(pickle.dumps(keywords))):
        with pytest.raises(cqsa.ArgumentError, match=r"its labels .* do not match those of q.*reindex"):
            operation(HEADS, HEADS, HEADS, **given)
    aligned = values[::-1].reindex({dimension: HEADS[dimension]})
    assert operation(HEADS, HEADS, HEADS, **keywords_of(aligned)).equals(expected)


def test_a_mask_with_labels_can_be_pickled():
    mask = cqsa.lengths(pd.Series([2, 5], ["b", "a"]))
    unpickled = pickle.loads(pickle.dumps(mask))
    assert cqsa.attention(HEADS, HEADS, HEADS, mask=unpickled).equals(cqsa.attention(HEADS, HEADS, HEADS, mask=mask))


@pytest.mark.parametrize("operation", [cqsa.column_sums, cqsa.attention])
def test_verify_refuses_a_result_with_other_labels(operation, caplog):
    arguments = (X, X, X) if operation is cqsa.attention else (X, X)
    result = operation(*arguments)
    assert cqsa.verify(result, operation, *arguments).passed
    assert not caplog.messages
    mislabelled = result.assign_coords(lat=SOUTHWARD["lat"])
    with pytest.raises(cqsa.ArgumentError, match=r"the result: its labels .*\.values"):
        cqsa.verify(mislabelled, operation, *arguments)
    assert cqsa.verify(mislabelled, operation, *values_of(arguments)).passed


@pytest.mark.parametrize("stored", [SOUTHWARD, X.T], ids=["reversed", "transposed"])
def test_a_variable_in_another_order_is_refused_as_out(stored, tmp_path):
    stored.to_dataset(name="x").to_netcdf(tmp_path / "out.nc")
    with netCDF4.Dataset(tmp_path / "out.nc", "a") as file:
        with pytest.raises(cqsa.ArgumentError, match=r"out: .*the input.*reindex"):
            cqsa.attention(X, X, X, out=file["x"])
        np.testing.assert_array_equal(file["x"][...], stored)
        x = X.reindex_like(stored).transpose(*stored.dims)
        cqsa.attention(x, x, x, out=file["x"])
        np.testing.assert_allclose(file["x"][...], cqsa.attention(x, x, x), atol=1e-12)


def test_unreadable_labels_of_a_part_are_refused_only_beside_others(tmp_path):
    X[:2].to_dataset(name="x").to_netcdf(tmp_path / "x-1.nc")
    X[2:].to_dataset(name="x").to_netcdf(tmp_path / "x-2.nc")
    with h5py.File(tmp_path / "x-2.nc", "a") as file:
        file["lat"].attrs["scale_factor"] = "broken"
    name = f"{tmp_path}/x-*.nc:/x"
    expected = cqsa.attention(X.values, X.values, X.values)
    for v in (name, X.values):
        np.testing.assert_allclose(cqsa.attention(X, name, v), expected)
    with pytest.raises(cqsa.ArgumentError, match=r"v: its labels cannot be compared.*x-2.nc:/lat cannot be read"):
        cqsa.attention(X, name, X)


def test_a_pattern_with_unreadable_labels_of_its_columns_is_refused(tmp_path):
    X.T[:2].to_dataset(name="x").to_netcdf(tmp_path / "x-1.nc")
    X.T[2:].to_dataset(name="x").to_netcdf(tmp_path / "x-2.nc")
    with h5py.File(tmp_path / "x-2.nc", "a") as file:
        file["lat"].attrs["scale_factor"] = "broken"
    with pytest.raises(cqsa.ArgumentError, match=r"parts cannot be compared.*x-2.nc:/lat cannot be read.*a list"):
        cqsa.log_sum_exp(X.values, f"{tmp_path}/x-*.nc:/x")
    listed = cqsa.open([f"{tmp_path}/x-{number}.nc:/x" for number in (1, 2)])
    np.testing.assert_allclose(cqsa.log_sum_exp(X.values, listed), cqsa.log_sum_exp(X.values, X.values.T))


def test_unreadable_labels_are_refused_only_beside_others(tmp_path):
    path = str(tmp_path / "x.nc")
    X.to_dataset(name="x").to_netcdf(path)
    with h5py.File(path, "a") as file:
        file["lat"].attrs["scale_factor"] = "broken"
    name = f"{path}:/x"
    expected = cqsa.attention(X.values, X.values, X.values)
    for v in (name, X.values):
        np.testing.assert_allclose(cqsa.attention(X, name, v), expected)
    matrix = cqsa.kernel_matrix(name, score=cqsa.gaussian(1))
    matrix @ X.values
    for call in (lambda: cqsa.attention(X, name, X), lambda: matrix @ X):
        with pytest.raises(cqsa.ArgumentError, match=r"v: its labels cannot be compared.*lat cannot be read.*\.values"):
            call()
