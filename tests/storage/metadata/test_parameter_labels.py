"""The labels of ids, bandwidths and tables are compared with those of the inputs, also if they are in files."""

import pickle
from contextlib import contextmanager
from unittest import mock

import h5py
import netCDF4
import numpy as np
import pytest
import xarray
import zarr

import cqsa_arrays as cqsa
from cqsa_arrays.calls import run
from cqsa_arrays.cli.main import main
from cqsa_arrays.scoring.recipes import recipe_of
from cqsa_arrays.storage.arguments import parameter_labels

COORDINATES = {"run": [3, 5], "head": [10, 30], "time": np.arange(6) * 10, "column": ["a", "b", "c"]}
X = xarray.DataArray(np.random.default_rng(0).standard_normal((2, 2, 6, 3)), COORDINATES, name="x")
REFUSAL = r"its labels .* do not match those of [qk].*reindex"
pytestmark = pytest.mark.filterwarnings("ignore::UserWarning:zarr", "ignore:Consolidated metadata")


def along(dimension, values):
    return xarray.DataArray(values, {dimension: COORDINATES[dimension]}, name="p")


def table_score(values):
    table = cqsa.table(values)
    return {"score": lambda product, key: product + table[key]}


def table_condition(values):
    table = cqsa.table(values)
    return lambda query, key: table[query] <= key


IDS = along("time", [0, 0, 0, 0, 1, 1])
USES = {
    "ids": (IDS, lambda p: {"mask": cqsa.segments(p)}),
    "key ids": (IDS, lambda p: {"mask": cqsa.segments(IDS, p) & cqsa.causal()}),
    "lengths": (along("run", [2, 5]), lambda p: {"mask": cqsa.lengths(p)}),
    "offsets": (along("run", [0, 2]), lambda p: {"mask": cqsa.causal(p)}),
    "bandwidths": (along("column", [1.0, 2.0, 4.0]), lambda p: {"score": cqsa.gaussian(p)}),
    "slopes": (along("head", [0.5, 2.0]), lambda p: {"bias": cqsa.alibi(p)}),
    "score table": (IDS, table_score),
    "condition": (IDS, lambda p: {"mask": table_condition(p)}),
    "mask table": (IDS, lambda p: {"mask": cqsa.visible(table_condition(p)) & cqsa.causal()}),
}


@contextmanager
def given_as(form, array, stem):
    if form == "zarr":
        array.to_zarr(f"{stem}.zarr", zarr_format=2)
        yield zarr.open(f"{stem}.zarr", mode="r")["p"]
        return
    array.to_netcdf(f"{stem}.nc")
    if form in ("h5py", "netCDF4"):
        with {"h5py": h5py.File, "netCDF4": netCDF4.Dataset}[form](f"{stem}.nc") as file:
            yield file["p"]
    else:
        yield f"{stem}.nc:/p" if form == "name" else cqsa.open(f"{stem}.nc:/p")


@pytest.mark.parametrize("form", ["name", "open", "h5py", "netCDF4", "zarr"])
@pytest.mark.parametrize("use", USES)
def test_a_parameter_in_a_file_needs_the_order_of_the_inputs(use, form, tmp_path):
    array, settings_of = USES[use]
    expected = cqsa.attention(X.values, X.values, X.values, **settings_of(array.values))
    with given_as(form, array, tmp_path / "same") as given:
        settings = settings_of(given)
    np.testing.assert_allclose(cqsa.attention(X, X, X, **settings), expected)
    mirrored = X.isel({array.dims[0]: slice(None, None, -1)})
    with pytest.raises(cqsa.ArgumentError, match=REFUSAL):
        cqsa.attention(mirrored, mirrored, mirrored, **settings)


@pytest.mark.parametrize("use", ["score table", "condition", "mask table"])
@pytest.mark.parametrize("convert", [xarray.DataArray.copy, xarray.DataArray.to_series])
def test_a_table_in_memory_needs_the_order_of_the_inputs(use, convert):
    settings_of = USES[use][1]
    mirrored = convert(IDS[::-1])
    reindexed = convert(IDS[::-1].reindex(time=X.time))
    for function in (cqsa.log_sum_exp, cqsa.column_sums):
        with pytest.raises(cqsa.ArgumentError, match=REFUSAL):
            function(X, X, **settings_of(mirrored))
        expected = function(X.values, X.values, **settings_of(IDS.values))
        np.testing.assert_allclose(function(X, X, **settings_of(reindexed)), expected)


@pytest.mark.parametrize("shift", [10, 1001], ids=["lag", "unrelated"])
def test_a_lag_and_unrelated_labels_pass(shift, tmp_path):
    IDS.assign_coords(time=IDS.time + shift).to_netcdf(tmp_path / "p.nc")
    expected = cqsa.log_sum_exp(X, X, mask=cqsa.segments(IDS.values))
    np.testing.assert_allclose(cqsa.log_sum_exp(X, X, mask=cqsa.segments(f"{tmp_path}/p.nc:/p")), expected)


def test_a_file_without_labels_leaves_no_recipe(tmp_path):
    IDS.drop_vars("time").to_netcdf(tmp_path / "p.nc")
    assert recipe_of(cqsa.segments(f"{tmp_path}/p.nc:/p")) is None


@pytest.mark.parametrize("form", ["name", "h5py", "netCDF4", "zarr"])
@pytest.mark.parametrize("limit", [2, 100], ids=["left in the file", "loaded"])
def test_the_labels_outlast_a_closed_file_and_a_pickle(form, limit, tmp_path, monkeypatch):
    monkeypatch.setattr(parameter_labels, "MAX_LOADED_LABELS", limit)
    with given_as(form, IDS, tmp_path / "p") as given:
        mask = cqsa.segments(given)
    mirrored = X[:, :, ::-1]
    for each in (pickle.loads(pickle.dumps(mask)), mask):
        np.testing.assert_allclose(cqsa.log_sum_exp(X, X, mask=each), cqsa.log_sum_exp(X, X, mask=cqsa.segments(IDS)))
        with pytest.raises(cqsa.ArgumentError, match=REFUSAL):
            cqsa.log_sum_exp(X, mirrored, mask=each)


def test_a_transposed_mask_compares_its_query_ids_with_the_keys(tmp_path):
    IDS[::-1].to_netcdf(tmp_path / "p.nc")
    mask = cqsa.segments(f"{tmp_path}/p.nc:/p", IDS.values).transposed()
    cqsa.log_sum_exp(X, X[:, :, ::-1], mask=mask)
    with pytest.raises(cqsa.ArgumentError, match=REFUSAL):
        cqsa.log_sum_exp(X[:, :, ::-1], X, mask=mask)


def test_decays_in_a_file_need_the_order_of_the_heads(tmp_path):
    along("head", [0.5, 0.9])[::-1].to_netcdf(tmp_path / "p.nc")
    with pytest.raises(cqsa.ArgumentError, match=REFUSAL):
        cqsa.linear_attention(X, X, X, causal=True, decay=f"{tmp_path}/p.nc:/p")


def test_a_command_refuses_ids_in_another_order(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    X.to_netcdf("x.nc")
    IDS[::-1].to_netcdf("mirrored.nc")
    IDS.to_netcdf("same.nc")
    command = ["attend", "--q", "x.nc:/x", "--k", "x.nc:/x", "--v", "x.nc:/x", "--out", "out.h5", "--segments"]
    assert main([*command, "mirrored.nc:/p"]) != 0
    assert "Save it in the order of the input" in " ".join(capsys.readouterr().err.split())
    assert main([*command, "same.nc:/p"]) == 0
    np.testing.assert_allclose(cqsa.open("out.h5:/out")[...], cqsa.attention(X, X, X, mask=cqsa.segments(IDS)))


@pytest.mark.parametrize("use", ["ids", "key ids", "lengths", "offsets", "bandwidths", "slopes"])
def test_a_loop_over_plain_arrays_is_checked_once_and_spares_no_labelled_call(use, tmp_path):
    array, settings_of = USES[use]
    array.to_netcdf(tmp_path / "p.nc")
    settings = settings_of(f"{tmp_path}/p.nc:/p")
    x = X.values
    expected = cqsa.attention(x, x, x, **settings_of(array.values))
    np.testing.assert_allclose(cqsa.attention(x, x, x, **settings), expected)
    with mock.patch.object(run, "check_call", wraps=run.check_call) as checks:
        np.testing.assert_allclose(cqsa.attention(x, x, x, **settings), expected)
    assert not checks.called
    mirrored = X.isel({array.dims[0]: slice(None, None, -1)})
    with pytest.raises(cqsa.ArgumentError, match=REFUSAL):
        cqsa.attention(mirrored, mirrored, mirrored, **settings)


def test_shifted_names_of_bandwidths_in_a_file_are_no_lag(tmp_path):
    USES["bandwidths"][0].assign_coords(column=["b", "c", "d"]).to_netcdf(tmp_path / "p.nc")
    with pytest.raises(cqsa.ArgumentError, match=REFUSAL):
        cqsa.log_sum_exp(X, X, score=cqsa.gaussian(f"{tmp_path}/p.nc:/p"))


OF_THE_KEYS = {
    "bias": lambda numbers: {"bias": numbers},
    "mask": lambda numbers: {"mask": numbers > 1},
    "ids": lambda numbers: {"mask": cqsa.segments(numbers)},
    "key ids": lambda numbers: {"mask": cqsa.segments(np.arange(6) // 2, numbers)},
    "table": lambda numbers: {"score": lambda product, key: product + cqsa.table(numbers)[key]},
}


@pytest.mark.parametrize("role", OF_THE_KEYS)
def test_keys_without_labels_have_those_of_the_values(role):
    v = X[0, 0]
    points = v.values
    numbers = xarray.DataArray([0, 0, 1, 2, 2, 2], {"time": v["time"]})
    expected = cqsa.attention(points, points, points, **OF_THE_KEYS[role](numbers.values))
    with pytest.raises(cqsa.ArgumentError, match=r"do not match those of v.*reindex"):
        cqsa.attention(points, points, v, **OF_THE_KEYS[role](numbers[::-1]))
    for accepted in (numbers[::-1].reindex(time=v["time"]), numbers.to_series().reset_index(drop=True)):
        np.testing.assert_allclose(cqsa.attention(points, points, v, **OF_THE_KEYS[role](accepted)), expected)
