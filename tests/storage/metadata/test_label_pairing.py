"""Functions that pair labelled arrays by position keep doing so, but warn when the labels differ."""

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
from cqsa_arrays.storage.metadata.labels import WINDOW

N = 6
X = xarray.DataArray(
    normal((N, N), "f8"), dims=("lat", "band"), coords={"lat": np.arange(N) / 10, "band": list("abcdef")}
)
SOUTHWARD = X.assign_coords(lat=X["lat"].values[::-1])
FRAME = X.to_pandas()

DIFFERENT = {
    "reversed": (X, SOUTHWARD),
    "shifted": (X, X.assign_coords(lat=X["lat"] + 1)),
    "last axis": (X, X.assign_coords(band=list("abcdfe"))),
    "dates and numbers": (X, X.assign_coords(lat=pd.date_range("2020-01-01", periods=N))),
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
ALIKE = {
    "equal": (X, X.copy()),
    "one without labels": (X, X.values),
    "names only": (X, X.drop_vars(X.coords)),
    "float32 latitudes": (X, X.assign_coords(lat=X["lat"].astype("f4"))),
    "frame and xarray": (FRAME, X),
    "default index": (pd.DataFrame(X.values), X),
    "generated names": (xarray.DataArray(X.values), xarray.DataArray(X.values, dims=("dim_1", "dim_0"))),
}


def warnings_in(caplog):
    return [message for message in caplog.messages if "paired by position" in message]


@pytest.mark.parametrize("case", DIFFERENT)
def test_compare_warns_once_and_pairs_by_position(case, caplog):
    for pair in (DIFFERENT[case], DIFFERENT[case][::-1]):
        caplog.clear()
        assert cqsa.compare(*pair).passed
        assert len(warnings_in(caplog)) == 1


@pytest.mark.parametrize("case", ALIKE)
def test_compare_is_silent_if_no_labels_differ(case, caplog):
    assert cqsa.compare(*ALIKE[case]).passed
    assert cqsa.compare(*ALIKE[case][::-1]).passed
    assert not caplog.messages


def test_the_warning_shows_where_long_axes_differ(caplog):
    labels = np.arange(WINDOW + 10)
    series = pd.Series(1.0, labels)
    cqsa.compare(series, pd.Series(1.0, np.where(labels == WINDOW, -1, labels)))
    [message] = warnings_in(caplog)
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
            assert cqsa.compare(stored, SOUTHWARD).passed
            assert len(warnings_in(caplog)) == 1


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
def test_small_arguments_are_used_by_position_with_a_warning(name, caplog):
    dimension, keywords_of = SMALL_ARGUMENTS[name]
    operation = cqsa.linear_attention if name == "decay" else cqsa.attention
    values = xarray.DataArray([1, 2], {dimension: HEADS[dimension]})
    expected = operation(HEADS, HEADS, HEADS, **keywords_of(values.values))
    assert operation(HEADS, HEADS, HEADS, **keywords_of(values)).equals(expected)
    assert not caplog.messages
    keywords = keywords_of(values.assign_coords({dimension: HEADS[dimension].values[::-1]}))
    assert operation(HEADS, HEADS, HEADS, **keywords).equals(expected)
    assert len(warnings_in(caplog)) == 1
    assert operation(HEADS, HEADS, HEADS, **pickle.loads(pickle.dumps(keywords))).equals(expected)


def test_a_mask_with_labels_can_be_pickled():
    mask = cqsa.lengths(pd.Series([2, 5], ["b", "a"]))
    unpickled = pickle.loads(pickle.dumps(mask))
    assert cqsa.attention(HEADS, HEADS, HEADS, mask=unpickled).equals(cqsa.attention(HEADS, HEADS, HEADS, mask=mask))


@pytest.mark.parametrize("operation", [cqsa.column_sums, cqsa.attention])
def test_verify_warns_of_a_result_with_other_labels(operation, caplog):
    arguments = (X, X, X) if operation is cqsa.attention else (X, X)
    result = operation(*arguments)
    assert cqsa.verify(result, operation, *arguments).passed
    assert not caplog.messages
    assert cqsa.verify(result.assign_coords(lat=SOUTHWARD["lat"]), operation, *arguments).passed
    assert len(warnings_in(caplog)) == 1


def test_a_variable_given_as_out_is_filled_by_position(tmp_path, caplog):
    for number, stored in enumerate((X, SOUTHWARD, X.T)):
        stored.to_dataset(name="x").to_netcdf(tmp_path / f"{number}.nc")
        with netCDF4.Dataset(tmp_path / f"{number}.nc", "a") as file:
            cqsa.attention(X, X, X, out=file["x"])
            np.testing.assert_allclose(file["x"][...], cqsa.attention(X, X, X), atol=1e-12)
        assert len(warnings_in(caplog)) == number
