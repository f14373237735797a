"""Coordinates keep their meaning: times with any word before their origin, missing times, and wrong valid ranges."""

import cftime
import netCDF4
import numpy as np
import pytest
import xarray

import cqsa_arrays as cqsa

pytestmark = pytest.mark.filterwarnings("ignore:.*Zarr (V3|format 3) specification")
WORDS = [" since ", " Since ", " after ", " FROM ", " ref ", " @ ", "@"]
OUTS = ["out.nc", "out.h5", "out.zarr"]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(path, times, units, calendar="standard", dtype="i4", records=None):
    """Write x(time, site). It may have more ``records`` than there are ``times``."""
    with netCDF4.Dataset(path, "w") as file:
        dimensions = file.createDimension("time", None), file.createDimension("site", 2)
        file.createVariable("x", "f4", dimensions)[: records or len(times)] = np.ones((records or len(times), 2))
        file.createVariable("time", dtype, dimensions[:1])[: len(times)] = times
        file["time"].setncatts({"units": units, "calendar": calendar})


def load(path, **options):
    return xarray.load_dataset(path, engine="zarr" if path.endswith(".zarr") else "netcdf4", **options)


def smooth(x, out):
    cqsa.attention(x, x, x, out=out, device="cpu")


@pytest.mark.parametrize("word", WORDS)
def test_parts_are_rebased_whatever_word_precedes_the_origin(word, caplog):
    write("day-1.nc", [0, 8], f"hours{word}2024-02-28", "noleap")
    write("day-2.nc", [0, 8], f"hours{word}2024-03-01 00:00:00", "noleap")
    write("day-3.nc", [2], "days since 2024-03-01", "noleap")
    smooth("day-*.nc:/x", "out.nc")
    dates = [(2, 28, 0), (2, 28, 8), (3, 1, 0), (3, 1, 8), (3, 3, 0)]
    assert list(load("out.nc").time.values) == [cftime.DatetimeNoLeap(2024, *date) for date in dates]
    assert not caplog.text


@pytest.mark.parametrize("units", ["months after 202{}-01-01", "hours past 202{}-01-01", "days from sowing {}"])
def test_origins_that_cannot_be_converted_are_not_joined(units, caplog):
    for part in (1, 2):
        write(f"part-{part}.nc", [0, 1], units.format(part))
    smooth("part-*.nc:/x", "out.nc")
    assert "time" not in load("out.nc").coords
    assert "lacks the coordinate 'time': its parts have the units" in caplog.text


@pytest.mark.parametrize("word", WORDS[2:])
def test_labels_and_distances_count_from_the_origin(word, caplog):
    write("a.nc", [0, 24, 48], f"hours{word}2024-05-01")
    write("b.nc", [0, 24, 48], f"hours{word}2024-05-02")
    caplog.set_level("INFO", "cqsa_arrays")
    cqsa.plan("a.nc:/x", "a.nc:/x", "b.nc:/x")
    assert "the labels of v are those of k, shifted" in caplog.text
    with pytest.raises(cqsa.ArgumentError, match="Count both from one origin"):
        cqsa.plan("a.nc:/time", "b.nc:/time", "b.nc:/x", score=cqsa.gaussian(1))


@pytest.mark.parametrize("out", OUTS)
@pytest.mark.parametrize(
    ("units", "calendar", "has_nat"),
    [
        ("days since 2000-01-01", "standard", True), ("days since 2000-01-01", "noleap", False),
        ("days since 2000-01-01", "julian", False), ("months since 2000-01-01", "360_day", False),
        ("days since 0001-01-01", "proleptic_gregorian", False), ("days since 2500-01-01", "standard", False),
        ("hr since 2000-01-01", "standard", False),
    ],
)  # fmt: skip
@pytest.mark.filterwarnings("ignore::xarray.SerializationWarning")  # it says that it uses cftime
def test_xarray_opens_an_output_with_an_unwritten_time(units, calendar, has_nat, out, caplog):
    write("in.nc", [10, 11, 12], units, calendar, records=4)
    smooth("in.nc:/x", out)
    result = load(out)
    assert ("time" in result.coords) == has_nat
    assert ("lacks the coordinate 'time': it has missing dates" in caplog.text) != has_nat
    if has_nat:
        times = xarray.Dataset({"t": ("t", [10, 11, 12, np.nan], {"units": units, "calendar": calendar})})
        np.testing.assert_array_equal(result.time, xarray.decode_cf(times).t)


@pytest.mark.parametrize("units", ["hours after 2000-01-01", "hours"])
def test_a_missing_time_that_xarray_does_not_decode_is_nan(units):
    write("in.nc", [10, 11], units, records=3)
    smooth("in.nc:/x", "out.zarr")
    np.testing.assert_array_equal(load("out.zarr", decode_timedelta=False).time, [10, 11, np.nan])


def test_an_unwritten_time_of_a_model_does_not_become_a_date_when_parts_are_rebased(caplog):
    write("part-1.nc", [0, 1], "days since 2000-01-01", "360_day", "i8", records=3)
    write("part-2.nc", [0, 1], "days since 2001-01-01", "360_day", "i8")
    smooth("part-*.nc:/x", "out.nc")
    assert "time" not in load("out.nc").coords
    assert "it has missing dates" in caplog.text


@pytest.mark.parametrize("dtype", ["f4", "i2"])
@pytest.mark.parametrize("limits", [{"valid_range": [-180, 180]}, {"valid_max": 180}, {"VALIDMIN": 100}], ids=str)
def test_labels_outside_their_valid_range_are_kept_and_fill_values_are_not(limits, dtype):
    write("in.nc", [0, 1, 2], "days since 2000-01-01")
    with netCDF4.Dataset("in.nc", "r+") as file:
        file.createVariable("lon", dtype, ("time",), fill_value=-999)[:] = [10, 350, -999]
        file["lon"].setncatts({name: np.array(value, dtype) for name, value in limits.items()})
        file["x"].coordinates = "lon"
    smooth("in.nc:/x", "out.nc")
    np.testing.assert_array_equal(load("out.nc").lon, [10, 350, np.nan])
    with netCDF4.Dataset("in.nc") as original, netCDF4.Dataset("out.nc") as file:  # netCDF4 applies the range to both
        assert file["lon"][:].tolist() == original["lon"][:].tolist()
