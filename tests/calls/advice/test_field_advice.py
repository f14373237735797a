"""A field of (time, lat, lon) is refused as ``v``, with advice that gives the right result if it is followed."""

import io
import re
from contextlib import ExitStack
from pathlib import Path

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
JOINING = re.compile(r"pass (\S*(?: \d\))?\.reshape\(.*?\)|v\.stack\(.*?\))\.(?: |$)")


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


def smoothed_as_advised(message, v):
    """Follow ``message`` for the variable ``v`` of field.nc, whose unwritten cells xarray shows as numbers."""
    if "reshape" in message:
        return cqsa.attention(DAYS, DAYS, followed(message, v), score=SCORE)
    with xr.open_dataarray("field.nc") as variable:
        array = followed(message, variable).load()
    code = re.search(r"array\.where\(.*?\)(?=;)", refusal(cqsa.attention, DAYS, DAYS, array, score=SCORE))[0]
    return np.asarray(cqsa.attention(DAYS, DAYS, eval(code, {"array": array}), score=SCORE))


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
        result = smoothed_as_advised(message, file["t"])
    assert np.isnan(result[:, 36:]).all()
    assert_close(result[:, :36], expected[:, :36])


def write_field(name="field.nc", dtype="f8", fill_value=None, **attributes):
    """Write a field with one huge number and unwritten cells. Return the smoothed field, in which both are missing."""
    field = field_of().values.round(2)
    field[3, 1, 2] = 300
    with netCDF4.Dataset(name, "w") as file:
        for dimension, length in zip(DIMENSIONS[:3], LENGTHS[:3], strict=True):
            file.createDimension(dimension, length)
        variable = file.createVariable("t", dtype, DIMENSIONS[:3], fill_value=fill_value)
        variable.setncatts(attributes)
        variable[:, :4] = field[:, :4]
    field[3, 1, 2] = field[:, 4:] = np.nan
    return smoothed(field)


def assert_smoothed(v, expected):
    result = cqsa.attention(DAYS, DAYS, v, score=SCORE)
    np.testing.assert_allclose(result, expected, atol=1e-6)


def in_file_object(library=h5py.File):
    return library(io.BytesIO(Path("field.nc").read_bytes()), "r")


OPENERS = {
    "name": lambda stack: "field.nc:/t",
    "pattern": lambda stack: "fiel*.nc:/t",
    "cqsa.open": lambda stack: cqsa.open("field.nc:/t"),
    "h5py": lambda stack: stack.enter_context(h5py.File("field.nc"))["t"],
    "h5netcdf": lambda stack: stack.enter_context(h5netcdf.File("field.nc", "r"))["t"],
    "file object": lambda stack: stack.enter_context(in_file_object())["t"],
    "netCDF4": lambda stack: stack.enter_context(netCDF4.Dataset("field.nc"))["t"],
    "DataArray": lambda stack: stack.enter_context(xr.open_dataset("field.nc"))["t"],
}
RANGES = {
    "valid_range": {"valid_range": [-5.0, 50.0]},
    "valid_max and a fill value": {"valid_max": 50.0, "fill_value": -999.0},
    "packed": {"dtype": "i2", "scale_factor": 0.01, "valid_range": np.int16([-500, 5000]), "fill_value": -999},
    "limits of another type": {"dtype": "f4", "valid_range": [-5.1, 50.1]},
    "ISTP": {"VALIDMAX": 50.0, "fill_value": -999.0},
    "unpacked limits": {"dtype": "i2", "scale_factor": 0.01, "valid_range": [-5.0, 50.0], "fill_value": -999},
}


@pytest.mark.parametrize("attributes", RANGES.values(), ids=RANGES)
@pytest.mark.parametrize("opener", OPENERS)
def test_no_advice_passes_a_number_outside_the_range_as_data(opener, attributes):
    write_field(**attributes)
    with ExitStack() as stack:
        v = OPENERS[opener](stack)
        message = refusal(cqsa.attention, DAYS, DAYS, v, score=SCORE)
        assert "netCDF4" not in message
        if "open it with xarray" in message:
            stacked = followed(message.partition("open it with xarray")[2], OPENERS["DataArray"](stack))
            assert "may be data or a missing value" in refusal(cqsa.attention, DAYS, DAYS, stacked, score=SCORE)
        if "open it with cqsa.open" in message:
            v = cqsa.open(v)
        if opener == "DataArray":  # it keeps its encoding, so the call finds the huge number
            with pytest.raises(cqsa.ArgumentError, match="may be data or a missing value"):
                cqsa.attention(DAYS, DAYS, followed(message, v), score=SCORE)
        elif opener == "cqsa.open" or "cqsa.open" in message:
            with pytest.raises(cqsa.ArgumentError, match="outside its attribute"):  # our reader finds the huge number
                followed(message, v)
        else:
            assert "NaN outside its valid range" in message


@pytest.mark.parametrize("attributes", RANGES.values(), ids=RANGES)
@pytest.mark.parametrize("order", [("time", "lat", "lon"), ("lat", "time", "lon")], ids="-".join)
@pytest.mark.parametrize("latitudes", [6, 4])
def test_the_advice_for_a_data_array_with_a_range_is_about_that_array_and_not_its_file(attributes, order, latitudes):
    expected = write_field(**attributes)[:, : 9 * latitudes]
    days = xr.DataArray(DAYS, dims="time")
    with xr.open_dataset("field.nc") as file:
        v = file["t"].isel(lat=slice(latitudes)).transpose(*order)
        message = refusal(cqsa.attention, days, days, v, score=SCORE)
        decoded = v.where(v <= 50).load()
    assert not re.search("xarray|netCDF4", message)
    assert_smoothed(followed(message, decoded), expected)


def test_a_range_counts_beside_attributes_that_our_reader_refuses():
    write_field(dtype="i2", scale_factor=0.01, VALIDMAX=5000)
    with netCDF4.Dataset("field.nc") as file:
        assert "NaN outside its valid range" in refusal(cqsa.attention, DAYS, DAYS, file["t"], score=SCORE)


def without_unpacking(stack):
    variable = OPENERS["netCDF4"](stack)
    variable.set_auto_scale(False)
    return variable


UNDECODED = {
    "h5py view": lambda stack: OPENERS["h5py"](stack).astype("f4"),
    "netCDF4": without_unpacking,
    "DataArray": lambda stack: stack.enter_context(xr.open_dataset("field.nc", mask_and_scale=False))["t"],
}


@pytest.mark.parametrize("limits", [{}, {"valid_max": np.int16(5000)}], ids=["no range", "range"])
@pytest.mark.parametrize("opener", UNDECODED)
def test_the_refusal_of_a_packed_array_advises_other_libraries_only_without_a_range(opener, limits):
    write_field(dtype="i2", scale_factor=0.01, fill_value=-999, **limits)
    points = np.ones((20, 6, 2))
    with ExitStack() as stack:
        message = refusal(cqsa.attention, points, points, UNDECODED[opener](stack))
    assert "which is not applied here" in message
    assert ("NaN outside its valid range" in message) == bool(limits)
    assert bool(re.search("xarray|netCDF4", message)) != bool(limits)


@pytest.mark.parametrize("by_name", [False, True])
def test_netcdf4_is_not_advised_for_zarr(by_name):
    attributes = {"valid_max": 50.0}
    array = zarr.create_array("t.zarr", data=field_of().values, dimension_names=DIMENSIONS[:3], attributes=attributes)
    message = refusal(cqsa.attention, DAYS, DAYS, "t.zarr" if by_name else array, score=SCORE)
    assert "netCDF4" not in message
    assert ("cqsa.open(v)" if by_name else "NaN outside its valid range") in message


def test_a_range_without_effect_leaves_the_advice_as_it_is():
    write_field(valid_max=np.inf)
    assert "open it with xarray" in refusal(cqsa.attention, DAYS, DAYS, "field.nc:/t", score=SCORE)


@pytest.mark.parametrize("library", [h5py.File, h5netcdf.File], ids=lambda kind: kind.__module__)
def test_no_file_is_named_for_a_file_object(library):
    write_field()
    with in_file_object(library) as file:
        message = refusal(cqsa.attention, DAYS, DAYS, file["t"], score=SCORE)
    assert not re.search(r"cqsa\.open|BytesIO", message)
    with netCDF4.Dataset("field.nc") as file:
        expected = smoothed(file["t"][...].filled(np.nan))
    np.testing.assert_allclose(smoothed_as_advised(message, None), expected, atol=1e-6)
