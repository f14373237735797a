"""Times in parts may each have their own origin. They count from that of the first part."""

import ast
import os
import pickle
import re
from collections import Counter

import cftime
import h5py
import netCDF4
import numpy as np
import pandas as pd
import pytest
import xarray as xr
from support.cases.dense import assert_close, assert_job, distances, stop_job
from support.cases.part_files import save, save_virtual

import cqsa_arrays as cqsa
from cqsa_arrays import ArgumentError, StorageError
from cqsa_arrays.cli import main

pytestmark = pytest.mark.filterwarnings("ignore:.*Zarr (V3|format 3) specification", "ignore:Consolidated metadata")
HOURS = pd.date_range("2024-01-30", "2024-03-02", freq="h")
VALUES = np.random.default_rng(0).standard_normal((len(HOURS), 2))
TIME = "month-*.nc:/time"
CALENDARS = ("standard", "proleptic_gregorian", "noleap", "360_day", "julian")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    caplog.set_level("WARNING", "cqsa_arrays")  # an earlier command may have enabled notices of compiling


def write_months():
    series = xr.DataArray(VALUES, {"time": HOURS}, ("time", "site"), "v")
    for month, part in series.groupby("time.month"):
        part.to_netcdf(f"month-{month}.nc")
        part.to_zarr(f"month-{month}.zarr")


def smoothed(bandwidth):
    weights = np.exp(-0.5 * (distances(VALUES, VALUES) / bandwidth) ** 2)
    return weights / weights.sum(axis=1, keepdims=True) @ VALUES


def write(path, numbers, units, calendar="standard", dtype="i4", **attributes):
    with netCDF4.Dataset(path, "w") as file:
        file.createDimension("time", len(numbers))
        time = file.createVariable("time", dtype, ("time",), fill_value=attributes.pop("fill", None))
        time.setncatts({"units": units, "calendar": calendar, **attributes})
        time[:] = numbers


@pytest.mark.parametrize("pattern", ["month-*.nc:/", "month-*.zarr/"])
def test_the_months_of_xarray_are_positions(pattern, caplog):
    write_months()
    time = f"{pattern}time"
    np.testing.assert_array_equal(cqsa.open(time)[...], np.arange(len(HOURS)), strict=True)
    assert_job(smoothed(6), time, time, f"{pattern}v", score=cqsa.gaussian(6))
    assert not caplog.text


def test_drawn_times_are_those_of_cftime():
    reached = Counter()
    for seed in range(60):
        rng = np.random.default_rng([185, seed])
        step = rng.choice(["days", "hours", "seconds"])
        calendar = rng.choice(CALENDARS)
        year = rng.choice([1499, 2023])
        hour_count = rng.choice([1, 24])
        dtypes = rng.choice(["i2", "u2", "i4", "i8", "f4", "f8"], rng.integers(1, 3))
        units = [
            f"{step} since {year + number}-{rng.integers(1, 13)}-{rng.integers(1, 29)} {rng.integers(hour_count)}:00:00"
            for number in range(rng.integers(2, 5))
        ]
        expected = []
        for number, unit in enumerate(units):
            numbers = np.sort(rng.choice(20, rng.integers(1, 5), replace=False))
            write(f"{seed}-{number}.nc", numbers, unit, calendar, rng.choice(dtypes))
            expected.extend(cftime.date2num(cftime.num2date(numbers, unit, calendar), units[0], calendar))
        array = pickle.loads(pickle.dumps(cqsa.open(f"{seed}-*.nc:/time")))
        np.testing.assert_allclose(array[...], expected, rtol=1e-15, atol=0, err_msg=f"seed {seed}")
        as_values = cqsa.attention(*np.ones((2, len(array), 1)), array, mask=cqsa.window(0, 0), dtype="f8")
        np.testing.assert_allclose(np.ravel(as_values), expected, rtol=1e-15, atol=0, err_msg=f"seed {seed}")
        reached.update([calendar, array.dtype.name, "fractions" if any(np.mod(expected, 1)) else "whole"])
    assert set(reached) == {*CALENDARS, "int64", "float64", "fractions", "whole"}
    assert min(reached.values()) >= 5


def test_nanoseconds_stay_exact_as_values_and_as_ids():
    write("t-1.nc", [1, 1], "nanoseconds since 2000-01-01", dtype="i8")
    write("t-2.nc", [1, 2], "nanoseconds since 2024-01-01", dtype="i8")
    shift = 8766 * 86400 * 10**9
    assert cqsa.open("t-*.nc:/time")[...].tolist() == [1, 1, shift + 1, shift + 2]
    out = cqsa.attention(*np.ones((2, 4, 1)), np.eye(4), mask=cqsa.segments("t-*.nc:/time"))
    assert np.diag(out).tolist() == [0.5, 0.5, 1, 1]


def test_gaps_and_packing_are_decoded_before_the_shift():
    write("t-1.nc", [0, 1], "days since 2024-01-01", dtype="i1")
    write("t-2.nc", np.ma.masked_equal([100, 7], 7), "days since 2024-04-10", dtype="i1", fill=-1)
    write("t-3.nc", [0.5, 1], "days since 2025-01-01", dtype="i2", scale_factor=0.5)
    np.testing.assert_array_equal(cqsa.open("t-*.nc:/time")[...], [0, 1, 200, np.nan, 366.5, 367])


def test_a_copy_has_the_unit_of_the_first_part():
    write_months()
    assert main(["convert", TIME, "-o", "time.h5", "--dtype", "same"]) == 0
    with h5py.File("time.h5") as file:
        assert file["time"].attrs["units"].startswith("hours since 2024-01-30")
        np.testing.assert_array_equal(np.ravel(file["time"]), np.arange(len(HOURS)))


def test_a_job_accepts_a_touched_part_but_not_another_origin():
    write_months()
    stop_job(TIME, TIME, "month-*.nc:/v", score=cqsa.gaussian(6))
    for origin, is_same in (("2024-02-02", False), ("2024-02-01", True)):
        with netCDF4.Dataset("month-2.nc", "a") as file:
            file["time"].units = f"hours since {origin} 00:00:00"
        if is_same:
            assert_close(cqsa.resume("out.h5"), smoothed(6))
        else:
            with pytest.raises(StorageError, match=r"the part month-2\.nc"):
                cqsa.resume("out.h5")


def test_a_part_that_is_touched_during_a_job_keeps_its_shift():
    write_months()
    source = cqsa.open(TIME).source()
    source.files.expect(source.files.contents())
    before = source.files.part(1)
    os.utime("month-2.nc", ns=(0, 10**9))
    assert source.files.unchanged_part(1).encoding == before.encoding
    source.close()


@pytest.mark.parametrize(("units", "calendar"), [("days", "standard"), ("hours", "noleap"), ("days", "360_day")])
def test_other_steps_and_calendars_are_refused_with_advice_that_works(units, calendar):
    write("t-1.nc", [0], "hours since 2024-01-01")
    write("t-2.nc", [0], "hours since 2024-01-02")
    write("t-3.nc", [0], f"{units} since 2024-01-03", calendar)
    with pytest.raises(ArgumentError, match=r"part \S*t-3\.nc") as refusal:
        cqsa.open("t-*.nc:/time")
    part = xr.load_dataset("t-3.nc")
    conversion = re.search(r"convert_calendar\('(\w+)', align_on='(\w+)'\)", str(refusal.value))
    assert bool(conversion) == (calendar != "standard")
    if conversion:
        part = part.convert_calendar(conversion[1], align_on=conversion[2])
    part.to_netcdf("t-3.nc", encoding=ast.literal_eval(re.search(r"encoding=(\{.*\})", str(refusal.value))[1]))
    assert cqsa.open("t-*.nc:/time")[...].tolist() == [0, 24, 48]


def test_queries_and_keys_need_one_origin():
    write_months()
    with pytest.raises(ArgumentError, match="Count both from one origin"):
        cqsa.attention("month-[23].nc:/time", TIME, "month-*.nc:/v", score=cqsa.gaussian(6))


@pytest.mark.parametrize("units", ["months since 202{}-01-01", "nanoseconds since 1{}00-01-01"])
def test_origins_without_an_exact_shift_stay_refused(units):
    names = [save(f"t-{digit}", np.arange(2), units=units.format(digit)) for digit in (7, 9)]
    with pytest.raises(ArgumentError, match="has the unit"):
        cqsa.open(names)


def test_the_sources_of_a_virtual_dataset_stay_refused():
    for day in (1, 2):
        save(f"t-{day}", np.arange(2), units=f"hours since 2024-01-0{day}")
    mappings = [(slice(2 * day - 2, 2 * day), h5py.VirtualSource(f"t-{day}.h5", "x", (2,))) for day in (1, 2)]
    with pytest.raises(ArgumentError, match="has the unit"):
        cqsa.open(save_virtual("all.h5", (4,), "i8", mappings))


def test_a_part_that_differs_from_another_only_in_its_calendar_is_refused():
    for number, (day, calendar) in enumerate([(1, "noleap"), (2, "noleap"), (2, "360_day")]):
        save(f"t-{number}", np.arange(2), units=f"days since 2024-03-0{day}", calendar=calendar)
    with pytest.raises(ArgumentError, match=r"part \S*t-2\.h5"):
        cqsa.open("t-*.h5:/x")


def test_origins_that_earlier_releases_took_for_the_same_keep_their_values(caplog):
    for day in (28, 29):
        write(f"t-{day}.nc", [0], f"days since 2001-02-{day}", "360_day")
    assert cqsa.open("t-*.nc:/time")[...].tolist() == [0, 0]
    assert "assumed to be the same" in caplog.text


def test_the_refusal_names_the_part_with_the_rarer_step():
    for number, step in enumerate(["days", "hours", "hours"]):
        write(f"t-{number}.nc", [0], f"{step} since 2024-01-0{number + 1}")
    with pytest.raises(ArgumentError, match=r"part \S*t-0\.nc.*'units': 'hours since"):
        cqsa.open("t-*.nc:/time")


def test_ids_of_queries_and_keys_with_different_origins_get_a_warning(caplog):
    write_months()
    cqsa.segments("month-[12].nc:/time", TIME)
    assert not caplog.text
    cqsa.segments("month-[23].nc:/time", cqsa.open(TIME))
    [warning] = caplog.messages
    assert "equal ids are different times" in warning
    with h5py.File("month-1.nc") as file:
        cqsa.segments(file["time"], "month-2.nc:/time")
    assert len(caplog.messages) == 2


def test_ids_in_a_raw_file_have_no_unit():
    np.arange(3, dtype="i8").tofile("ids.bin")
    mask = cqsa.segments("ids.bin:3:int64", save("ids", np.arange(3), units="days since 2024-01-01"))
    assert_close(cqsa.attention(*[np.eye(3)] * 3, mask=mask), np.eye(3))


def test_a_copy_keeps_the_calendar():
    for month in (2, 3):
        write(f"t-{month}.nc", [0, 1], f"days since 2024-0{month}-01", "noleap")
    assert main(["convert", "t-*.nc:/time", "-o", "copy.h5", "--dtype", "same"]) == 0
    with h5py.File("copy.h5") as file:
        time = file["time"]
        dates = cftime.num2date(np.ravel(time), time.attrs["units"], time.attrs["calendar"])
    assert list(dates) == [cftime.DatetimeNoLeap(2024, month, day) for month in (2, 3) for day in (1, 2)]
