"""Times in parts may each have their own origin. They count from that of the first part."""

import ast
import json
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


def test_origins_are_dates_of_their_own_calendar(caplog):
    for day in (28, 29, 30):
        write(f"t-{day}.nc", [0], f"days since 2001-02-{day}", "360_day")
    assert cqsa.open("t-*.nc:/time")[...].tolist() == [0, 1, 2]
    for number, calendar in enumerate(["proleptic_gregorian", "standard"]):
        write(f"old-{number}.nc", [0], "days since 1500-01-01", calendar)
    assert cqsa.open("old-*.nc:/time")[...].tolist() == [0, 9]
    assert not caplog.text


@pytest.mark.parametrize("attributes", [{}, {"_FillValue": np.uint64(7)}], ids=["plain", "with a fill value"])
def test_unsigned_nanoseconds_stay_exact(attributes):
    shift = 365 * 86400 * 10**9
    for year in (2001, 2002):
        save(f"t-{year}", np.array([0, 1], "u8"), units=f"nanoseconds since {year}-01-01", **attributes)
    assert cqsa.open("t-*.h5:/x").read_parameter().tolist() == [0, 1, shift, shift + 1]
    if not attributes:
        assert cqsa.open("t-*.h5:/x")[...].tolist() == [0, 1, shift, shift + 1]
    assert_close(cqsa.attention(*np.ones((2, 4, 1)), np.eye(4), mask=cqsa.segments("t-*.h5:/x")), np.eye(4))
    as_values = cqsa.attention(*np.ones((2, 4, 1)), "t-*.h5:/x", mask=cqsa.window(0, 0))
    assert as_values.ravel().tolist() == [0, 1, shift, float(shift + 1)]


@pytest.mark.parametrize("times", [(2**63, 0), (0, 2**63 - 1)])
def test_times_that_int64_cannot_hold_do_not_wrap(times):
    for year, time in zip((2001, 2002), times, strict=True):
        save(f"t-{year}", np.array([time], "u8"), units=f"nanoseconds since {year}-01-01")
    with pytest.raises(ArgumentError, match="do not fit in int64"):
        cqsa.open("t-*.h5:/x")[...]


def write_bounds(dimension="time"):
    """Write three months of daily cells, each file with its own origin. Return the bounds in days of the year."""
    days = pd.date_range("2020-01-01", "2020-03-31")
    bounds = np.stack([days, days + pd.Timedelta(days=1)], 1)
    data = xr.Dataset(
        {"time_bnds": ((dimension, "side"), bounds)}, {"time": (dimension, days, {"bounds": "time_bnds"})}
    )
    for month, part in data.groupby("time.month"):
        encoding = {"time": {"units": f"days since 2020-{month}-01"}}
        part.to_netcdf(f"b-{month}.nc", encoding=encoding)
        part.to_zarr(f"b-{month}.zarr", encoding=encoding)
    return np.arange(91)[:, None] + [0, 1]


@pytest.mark.parametrize("dimension", ["time", "sample"])
def test_bounds_count_from_the_origin_of_the_first_part(dimension):
    expected = write_bounds(dimension)
    for name in ("b-*.nc:/time_bnds", "b-*.zarr/time_bnds", [f"b-{month}.nc:/time_bnds" for month in (1, 2, 3)]):
        np.testing.assert_array_equal(cqsa.open(name)[...], expected)
    with pytest.raises(ArgumentError, match="Count both from one origin"):
        cqsa.log_sum_exp("b-1.nc:/time_bnds", "b-2.nc:/time_bnds", score=cqsa.gaussian(1))


def test_a_job_keeps_the_shift_of_bounds():
    bounds = write_bounds()
    source = cqsa.open("b-*.nc:/time_bnds").source()
    source.files.expect(source.files.contents())
    os.utime("b-2.nc", ns=(0, 10**9))
    assert source.files.unchanged_part(1).encoding.time_shift == 31
    source.close()
    assert_job(bounds.astype(float), *["b-*.nc:/time_bnds"] * 3, score=cqsa.gaussian(0.1))


def test_the_refusal_names_the_part_with_the_rarer_step():
    for number, step in enumerate(["days", "hours", "hours"]):
        write(f"t-{number}.nc", [0], f"{step} since 2024-01-0{number + 1}")
    with pytest.raises(ArgumentError, match=r"part \S*t-0\.nc.*'units': 'hours since"):
        cqsa.open("t-*.nc:/time")


def write_days():
    """Write the days 3 to 5 of a month as queries, and its days 1 to 6 as keys. Return the keys that are seen."""
    write("q.nc", np.arange(3), "days since 2024-01-03")
    write("k.nc", np.arange(6), "days since 2024-01-01")
    return np.eye(6)[2:5]


def seen_keys(**arguments):
    return cqsa.attention(np.zeros((3, 1)), np.zeros((6, 1)), np.eye(6), **arguments)


def test_ids_of_queries_and_keys_count_from_one_origin(caplog):
    expected = write_days()
    with h5py.File("q.nc") as file, netCDF4.Dataset("q.nc") as dataset:
        for query_ids in ("q.nc:/time", "[q].nc:/time", cqsa.open("q.nc:/time"), file["time"], dataset["time"]):
            assert_close(seen_keys(mask=cqsa.segments(query_ids, "k.nc:/time")), expected)
    assert not caplog.text


@pytest.mark.parametrize("units", ["hours since 2024-01-03", "days since 2024-01-03 12:00", "days since 2024-01-03"])
def test_ids_that_cannot_be_shifted_are_refused_with_advice_that_works(units):
    write_days()
    write("q.nc", [0, 24, 48] if "hours" in units else [0, 1, 2], units)
    # The attributes of a DataArray may be left over from arithmetic, so it is not shifted.
    query_ids = xr.load_dataset("q.nc", decode_times=False).time if units == "days since 2024-01-03" else "q.nc:/time"
    with pytest.raises(ArgumentError, match=r"^key_ids: it has the unit .*astype\('datetime64\[ns\]'\)\.astype\(int\)"):
        cqsa.segments(query_ids, "k.nc:/time")
    times = [xr.load_dataset(name).time.values for name in ("q.nc", "k.nc")]
    mask = cqsa.segments(*(values.astype("datetime64[ns]").astype(int) for values in times))
    if "12:00" not in units:
        assert_close(seen_keys(mask=mask), np.eye(6)[2:5])


COMPARISONS = {
    "equal": lambda a, b: a == b,
    "window": lambda a, b: abs(a - b) <= 2,
    "limits": lambda a, b: (b >= a - 2) & (b <= a + 2),
    "weeks": lambda a, b: a // 7 == b // 7,
    "clipped": lambda a, b: np.maximum(a - 1, 0) <= b,
}


@pytest.mark.parametrize("name", COMPARISONS)
def test_a_function_may_not_compare_tables_of_other_origins(name):
    write_days()
    compare = COMPARISONS[name]

    def arguments(query_times, key_times):
        a = cqsa.table(query_times)
        b = cqsa.table(key_times)
        yield {"mask": lambda query, key: compare(a[query], b[key])}
        yield {"score": lambda product, query, key: np.where(compare(a[query], b[key]), product, -np.inf)}

    # A call with the same numbers is cached first.
    for plain, dated in zip(arguments(np.arange(3), np.arange(6)), arguments("q.nc:/time", "k.nc:/time"), strict=True):
        seen_keys(**plain)
        with pytest.raises(ArgumentError, match=r"tables of times in .* \(times.values - origin\)"):
            seen_keys(**dated)
    origin = np.datetime64("2024-01-01")
    days = [(xr.load_dataset(file).time.values - origin) / np.timedelta64(1, "D") for file in ("q.nc", "k.nc")]
    for advised in arguments(*days):
        assert_close(seen_keys(**advised), seen_keys(mask=compare(np.arange(2, 5)[:, None], np.arange(6))))


def test_a_function_may_allow_for_the_units_of_its_tables():
    expected = write_days()
    write("hours.nc", [48, 72, 96], "hours since 2024-1-1 00:00")
    write("same.nc", [2, 3, 4], "day since 2024-1-1 00:00")
    days, hours, same, keys = (cqsa.table(f"{name}.nc:/time") for name in ("q", "hours", "same", "k"))
    for condition in (
        lambda query, key: days[query] + 2 == keys[key],
        lambda query, key: abs(keys[key] - days[query] - 2) < 1,
        lambda query, key: hours[query] == 24 * keys[key],
        lambda query, key: hours[query] // 24 == keys[key],
        lambda query, key: same[query] == keys[key],
        lambda query, key: (days[query] >= 0) & (keys[key] >= 0) & (key == query + 2),
    ):
        assert_close(seen_keys(mask=condition), expected)
    with pytest.raises(ArgumentError, match="tables of times"):
        cqsa.visible(lambda query, key: hours[query] == keys[key])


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


def test_the_record_of_unsigned_times_has_the_type_of_stored_records():
    for year in (2001, 2002):
        save(f"t-{year}", np.arange(9, dtype="u8"), units=f"days since {year}-01-01")
    cqsa.attention(*["t-*.h5:/x"] * 3, score=cqsa.gaussian(3), out="out.h5")
    assert cqsa.verify("out.h5").passed
    with h5py.File("out.h5") as file:
        assert json.loads(file.attrs["inputs"])["q"]["dtype"] == "float64"
