"""A field of (time, lat, lon) is refused as ``v``, with advice that gives the right result if it is followed."""

import re
from contextlib import ExitStack

import dask.array
import h5netcdf
import h5py
import netCDF4
import numpy as np
import pytest
import tables
import xarray as xr
import zarr
from support.cases.dense import assert_close, dense
from support.command_line import run_command

import cqsa_arrays as cqsa

DAYS = np.arange(20.0)
SCORE = cqsa.gaussian(5)
DIMENSIONS = ("time", "lat", "lon", "level", "member")
LENGTHS = (20, 6, 9, 2, 3)
JOINING = re.compile(r"pass (\S*\.reshape\(.*?\)|v\.stack\(.*?\))\.(?: |$)")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def field_of(shape=LENGTHS[:3]):
    values = np.random.default_rng(0).standard_normal(shape)
    return xr.DataArray(values, {"time": DAYS}, DIMENSIONS[: len(shape)], name="t")


def smoothed(field):
    """Return the smoothed field in float64, with a column for each cell."""
    weights = np.exp(-((DAYS[:, None] - DAYS) ** 2) / 50)
    weights /= weights.sum(1, keepdims=True)
    return weights @ np.asarray(field, "f8").reshape(len(DAYS), -1)


def refusal(function, *arguments, **keywords):
    with pytest.raises(cqsa.ArgumentError) as caught:
        function(*arguments, **keywords)
    assert caught.value.argument == "v"
    return str(caught.value)


def followed(message, v):
    """Return what the first code in ``message`` that joins axes makes of ``v``."""
    return eval(JOINING.search(message)[1], {"np": np, "cqsa": cqsa, "v": v})


def in_pytables(field, stack):
    file = stack.enter_context(tables.open_file("tables.h5", "w"))
    return file.create_array("/", "t", field.values)


def in_h5py(field, stack):
    file = stack.enter_context(h5py.File("plain.h5", "w"))
    return file.create_dataset("t", data=field.values)


KINDS = {
    "numpy": lambda field, stack: field.values,
    "list": lambda field, stack: field.values.tolist(),
    "dask": lambda field, stack: dask.array.from_array(field.values, 5),
    "xarray": lambda field, stack: field,
    "lazy xarray": lambda field, stack: stack.enter_context(xr.open_dataarray("field.nc")),
    "xarray in chunks": lambda field, stack: stack.enter_context(xr.open_dataarray("field.nc", chunks={"time": 5})),
    "name": lambda field, stack: "field.nc:/t",
    "cqsa.open": lambda field, stack: cqsa.open("field.nc:/t"),
    "h5py": in_h5py,
    "netCDF4": lambda field, stack: stack.enter_context(netCDF4.Dataset("field.nc"))["t"],
    "zarr": lambda field, stack: zarr.create_array("field.zarr", data=field.values),
    "PyTables": in_pytables,
}


@pytest.mark.parametrize("rank", [3, 4, 5])
@pytest.mark.parametrize("kind", KINDS)
def test_joining_the_axes_as_advised_smooths_along_time(kind, rank):
    field = field_of(LENGTHS[:rank])
    field.to_netcdf("field.nc")
    with ExitStack() as stack:
        v = KINDS[kind](field, stack)
        message = refusal(cqsa.attention, field.time, field.time, v, score=SCORE)
        assert "broadcast_to" not in message
        assert_close(cqsa.attention(field.time, field.time, followed(message, v), score=SCORE), smoothed(field))


@pytest.mark.parametrize("order", [("time", "lat", "lon"), ("lat", "time", "lon"), ("lat", "lon", "time")], ids=str)
def test_names_tell_time_from_an_axis_of_the_same_length(order):
    field = field_of((20, 20, 9)).assign_coords(cell=1)
    v = field.transpose(*order)
    message = refusal(cqsa.attention, field.time, field.time, v, score=SCORE)
    result = cqsa.attention(field.time, field.time, followed(message, v), score=SCORE).unstack()
    assert result.dims == field.dims
    assert_close(result, smoothed(field).reshape(field.shape))

    broadcasts = re.findall(r"np\.broadcast_to\(.*?\)\)", message)
    assert len(broadcasts) == (2 if order[1] == "time" else 0)
    if broadcasts:
        q, k = (eval(code, {"np": np, "q": field.time, "k": field.time}) for code in broadcasts)
        result = np.swapaxes(np.asarray(cqsa.attention(q, k, v, score=SCORE)), 0, 1)
        assert_close(result, smoothed(field).reshape(field.shape))


def test_a_packed_dataset_is_not_to_be_read_as_it_is_stored():
    packing = {"dtype": "int16", "scale_factor": 0.01, "_FillValue": -32768}
    field_of().to_netcdf("field.nc", encoding={"t": packing})
    with h5py.File("field.nc") as file:
        message = refusal(cqsa.attention, DAYS, DAYS, file["t"], score=SCORE)
    assert "open it with xarray" in message
    assert "reshape" not in message
    field = xr.load_dataarray("field.nc")
    assert_close(cqsa.attention(DAYS, DAYS, followed(message, field), score=SCORE), smoothed(field))


def test_the_advice_of_a_command_works(capsys):
    field = field_of()
    field.to_netcdf("field.nc")
    words = "attend", "--q", "field.nc:/time", "--k", "field.nc:/time", "--gaussian", "5", "-o", "out.npy", "--v"
    message = run_command(capsys, *words, "field.nc:/t").err
    assert "save that with np.save" in message
    np.save("joined.npy", followed(message, "field.nc:/t"))
    assert run_command(capsys, *words, "joined.npy").code == 0
    assert_close(np.load("out.npy"), smoothed(field))


@pytest.mark.parametrize("rank", [3, 5])
def test_the_other_operations_give_the_advice(rank):
    v = field_of(LENGTHS[:rank]).values
    points = np.ones((20, 2))
    for function in (cqsa.plan, cqsa.statistics, cqsa.linear_attention):
        assert "pass v.reshape(20, -1)." in refusal(function, points, points, v)
    message = refusal(cqsa.attention_backward, DAYS, DAYS, v, v, score=SCORE)
    assert "pass v.reshape(20, -1). Join the same axes of grad_output." in message


def test_too_many_cells_are_to_be_passed_in_slices():
    v = np.broadcast_to(1.0, (20, 180, 360))
    assert "64800 columns, so make a call for each slice of at most 32768" in refusal(cqsa.plan, DAYS, DAYS, v)


@pytest.mark.parametrize(
    ("k_shape", "v_shape"),
    [((20,), (19, 6, 9)), ((20,), (19, 1, 2, 6, 9)), ((2, 20, 4), (20, 6, 9)), ((20, 20, 4), (20, 1, 2, 6, 9))],
)
def test_no_joining_is_advised_where_it_would_not_help(k_shape, v_shape):
    k = np.ones(k_shape)
    assert "join" not in refusal(cqsa.plan, k, k, np.ones(v_shape))


def test_a_field_without_tokens_is_refused_for_its_axes():
    with pytest.raises(cqsa.ArgumentError, match="dimensions"):
        cqsa.attention(np.ones(0), np.ones(0), np.ones((0, 2, 2, 2, 2)))


def test_keys_that_named_heads_share_are_still_to_be_broadcast():
    q = xr.DataArray(np.random.default_rng(0).standard_normal((20, 3, 4)), dims=("time", "head", "d"))
    k = q[:, 0]
    message = refusal(cqsa.attention, q, k, q)
    assert "To share them without a copy, pass np.broadcast_to(k, (3, 20, 4))." in message
    shared = np.broadcast_to(k, (3, 20, 4))
    heads = q.values.swapaxes(0, 1)
    assert_close(np.asarray(cqsa.attention(q, shared, q)).swapaxes(0, 1), dense(heads, shared, heads))


def test_the_refusal_of_a_named_field_keeps_its_released_sentence():
    field = field_of()
    assert "Axes of length 1 are not broadcast." in refusal(cqsa.attention, field.time, field.time, field, score=SCORE)


@pytest.mark.filterwarnings("ignore:.*(missing|NaN|fill)")
@pytest.mark.parametrize("dtype", ["f4", "i2"])
@pytest.mark.parametrize("library", [h5py.File, h5netcdf.File, netCDF4.Dataset], ids=lambda kind: kind.__module__)
def test_cells_that_were_never_written_stay_missing(library, dtype):
    with netCDF4.Dataset("field.nc", "w") as file:
        for name, length in zip(DIMENSIONS[:3], LENGTHS[:3], strict=True):
            file.createDimension(name, length)
        variable = file.createVariable("t", dtype, DIMENSIONS[:3])
        if dtype == "i2":
            variable.scale_factor = 0.01
        variable[:, :4] = field_of()[:, :4]
        expected = smoothed(variable[...].filled(np.nan))
    with library("field.nc", "r") as file:
        message = refusal(cqsa.attention, DAYS, DAYS, file["t"], score=SCORE)
        result = cqsa.attention(DAYS, DAYS, followed(message, file["t"]), score=SCORE)
    assert "Or, if all of it was written, open it with xarray" in message
    assert np.isnan(result[:, 36:]).all()
    assert_close(result[:, :36], expected[:, :36])
