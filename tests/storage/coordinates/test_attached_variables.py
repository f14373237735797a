"""Outputs keep the grid mappings and the cell bounds of their coordinates. xarray and netCDF4 read them."""

import os
from collections import Counter
from contextlib import ExitStack

import cftime
import h5netcdf
import h5py
import netCDF4
import numpy as np
import pytest
import xarray

import cqsa_arrays as cqsa

pytestmark = pytest.mark.filterwarnings("ignore:.*Zarr (V3|format 3) specification")
POLE = {"grid_mapping_name": "rotated_latitude_longitude", "grid_north_pole_latitude": 40.0, "north": [1.5, 2.5]}
CHOICES = {
    "source": ["name", "name", "parts", "parts", "zarr", "h5py", "h5netcdf", "netCDF4"],
    "out": ["out.nc", "out.nc", "out.h5", "out.zarr"],
    "container": ["i4", "S1", "f8"],
    "is_listed": [False, False, True],
    "is_extended": [False, False, True],
    "calendar": ["standard", "noleap", "360_day"],
    "time_attribute": ["bounds", "bounds", "climatology"],
    "is_durable": [False, True],
}
SEEDS = range(16)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def random_case(seed):
    rng = np.random.default_rng(seed)
    return {name: options[rng.integers(len(options))] for name, options in CHOICES.items()}


def write(path, year=2000, container="i4", is_listed=False, is_extended=False, calendar="standard",
          time_attribute="bounds", pole=POLE, **_):  # fmt: skip
    """Write t(time, rlat, rlon) on a rotated grid. The cells of lat(rlat, rlon) have four vertices, the others two."""
    with netCDF4.Dataset(path, "w") as file:
        for name, length in {"time": None, "rlat": 4, "rlon": 5, "bnds": 2, "vertices": 4}.items():
            file.createDimension(name, length)

        def add(name, dimensions, values, **attributes):
            file.createVariable(name, "f8", dimensions)[...] = values
            file[name].setncatts(attributes)

        days = np.arange(3.0)
        add("time", ["time"], days + 0.5, units=f"days since {year}-01-01", calendar=calendar)
        file["time"].setncattr(time_attribute, "time_bnds")
        add("time_bnds", ["time", "bnds"], days[:, None] + [0, 1])
        add("rlat", ["rlat"], np.arange(4), standard_name="grid_latitude", bounds="rlat_bnds")
        add("rlat_bnds", ["rlat", "bnds"], np.arange(4)[:, None] + [-0.5, 0.5])
        add("rlon", ["rlon"], np.arange(5), standard_name="grid_longitude")
        add("lat", ["rlat", "rlon"], np.arange(20).reshape(4, 5), units="degrees_north", bounds="lat_vertices")
        add("lat_vertices", ["rlat", "rlon", "vertices"], np.arange(80).reshape(4, 5, 4))
        add("height", [], 2, bounds="height_bnds")
        add("height_bnds", ["bnds"], [1, 3])
        file.createVariable("pole", container).setncatts(pole)
        file.createVariable("sphere", "i4").grid_mapping_name = "latitude_longitude"
        add(
            "t", ["time", "rlat", "rlon"], np.random.default_rng(year).normal(size=(3, 4, 5)),
            coordinates="height lat pole" if is_listed else "height lat",
            grid_mapping="pole: rlat rlon sphere: lat" if is_extended else "pole",
        )  # fmt: skip


def load(path, **options):
    return xarray.load_dataset(path, engine="zarr" if path.endswith(".zarr") else "netcdf4", **options)


def smooth(x, out, axes=None, **options):
    rows = cqsa.patches(x, 1, axes=axes)
    return cqsa.attention(rows, rows, rows, out=out, device="cpu", options=cqsa.Options(**options))


def test_random_cases_reach_every_choice():
    reached = Counter(item for seed in SEEDS for item in random_case(seed).items())
    assert [(name, choice) for name in CHOICES for choice in CHOICES[name] if not reached[name, choice]] == []


@pytest.mark.parametrize("seed", SEEDS)
def test_random_inputs_keep_their_grid_mappings_and_bounds(seed, caplog):
    case = random_case(seed)
    years = [2000, 2001] if case["source"] == "parts" else [2000]
    for year in years:
        write(f"in-{year}.nc", year, **case)
    original = load("in-2000.nc", decode_cf=False)
    with ExitStack() as stack:
        x = "in-*.nc:/t" if case["source"] == "parts" else "in-2000.nc:/t"
        if case["source"] == "zarr":
            original.assign(pole=((), 0, POLE)).to_zarr("in.zarr")
            x = "in.zarr/t"
        opener = {"h5py": h5py.File, "h5netcdf": h5netcdf.File, "netCDF4": netCDF4.Dataset}.get(case["source"])
        if opener:
            x = stack.enter_context(opener("in-2000.nc", "r"))["t"]
        smooth(x, case["out"], durable=case["is_durable"], check_inputs="full")
    assert opener or cqsa.verify(case["out"], check_inputs="full").passed
    assert not caplog.text
    assert not os.path.exists(f"{case['out']}.job")

    result = load(case["out"], decode_cf=False)
    for name in ("out", "lse"):
        assert result[name].attrs["grid_mapping"] == original.t.attrs["grid_mapping"]
        assert result[name].attrs["coordinates"] == original.t.attrs["coordinates"]
    np.testing.assert_equal({name: result.pole.attrs[name] for name in POLE}, POLE)
    assert ("sphere" in result) == case["is_extended"]
    for name in ("rlat", "lat", "height"):
        bounds = original[name].attrs["bounds"]
        assert result[name].attrs["bounds"] == bounds
        xarray.testing.assert_equal(result[bounds].variable, original[bounds].variable)
    time = result.time.attrs
    assert time[case["time_attribute"]] == "time_bnds"
    assert result.time_bnds.attrs == {"units": time["units"], "calendar": time["calendar"]}
    dates = cftime.num2date(result.time_bnds.values, time["units"], time["calendar"])
    assert [[(date.year, date.dayofyr) for date in cell] for cell in dates] == [
        [(year, day), (year, day + 1)] for year in years for day in (1, 2, 3)
    ]
    assert {"pole", "time_bnds", "lat_vertices"} <= set(load(case["out"], decode_coords="all").coords)
    assert set(load(case["out"]).data_vars) == {"out", "lse"}


@pytest.mark.parametrize("out", ["out.nc", "out.h5", "out.zarr"])
def test_xarray_takes_them_for_coordinates_and_can_store_them_again(out):
    write("in.nc")
    cqsa.rms_norm("in.nc:/t", out=out)
    engine = "zarr" if out.endswith(".zarr") else "netcdf4"
    assert xarray.load_dataarray(out, engine=engine).pole.attrs["grid_north_pole_latitude"] == 40
    celsius = load(out) - 273.15
    xarray.testing.assert_equal(celsius.time_bnds.variable, load("in.nc").time_bnds.variable)
    celsius.to_netcdf("celsius.nc")
    assert set(load("celsius.nc").data_vars) == {"out"}


def test_an_output_passes_them_on_and_netcdf_can_extend_it():
    write("in.nc")
    smooth("in.nc:/t", "once.nc")
    smooth("once.nc:/out", "twice.nc")
    with netCDF4.Dataset("twice.nc", "r+") as file:
        assert file[file["out"].grid_mapping].grid_north_pole_latitude == 40
        assert file[file["lat"].bounds].dimensions == ("rlat", "rlon", "vertices")
        file.createVariable("other", "f4", ("bnds", file.createDimension("new", 3)))[:] = 1
    assert load("twice.nc").other.dims == ("bnds", "new")


def test_a_store_with_them_is_replaced_and_stands_for_its_only_result():
    write("in.nc")
    for _ in range(2):
        cqsa.rms_norm("in.nc:/t", out="out.zarr", options=cqsa.Options(overwrite=True))
    assert load("out.zarr").out.attrs["grid_mapping"] == "pole"
    assert cqsa.rms_norm("out.zarr").shape == (3, 4, 5)


def test_results_without_horizontal_axes_have_no_grid_mapping():
    write("in.nc")
    smooth("in.nc:/t", "maps.nc", axes="time")
    assert load("maps.nc").out.attrs["grid_mapping"] == "pole"
    assert "grid_mapping" not in load("maps.nc").lse.attrs
    maps = cqsa.patches("in.nc:/t", 1, axes="time")
    cqsa.top_k(maps, maps, 2, out="best.nc")
    assert set(load("best.nc").variables) == {"scores", "indices", "time", "time_bnds", "height", "height_bnds"}


def test_a_grid_mapping_without_coordinates_and_in_another_group():
    with netCDF4.Dataset("in.nc", "w") as file:
        file.createGroup("grid").createVariable("crs", "i4").crs_wkt = "PROJCRS[]"
        run = file.createGroup("run")
        run.createVariable("t", "f4", (run.createDimension("y", 3), run.createDimension("x", 4)))[:] = 1
        run["t"].grid_mapping = "../grid/crs"
    smooth("in.nc:/run/t", "out.nc")
    assert load("out.nc").out.attrs["grid_mapping"] == "crs"
    assert load("out.nc").crs.attrs == {"crs_wkt": "PROJCRS[]"}


@pytest.mark.parametrize("has_attribute", [True, False])
def test_a_data_array_gives_the_grid_mapping_among_its_coordinates(has_attribute, caplog):
    write("in.nc", container="S1")
    field = load("in.nc", decode_coords="all").t
    smooth(field if has_attribute else field.drop_encoding(), "out.nc")
    assert load("out.nc").out.attrs["grid_mapping"] == "pole"
    assert load("out.nc").out.pole.attrs["grid_north_pole_latitude"] == 40
    assert not caplog.text


def test_a_data_array_without_its_grid_mapping_gets_a_warning(caplog):
    write("in.nc")
    smooth(load("in.nc").t, "out.nc")
    assert "grid_mapping" not in load("out.nc").out.attrs
    [message] = caplog.messages
    assert "lacks the grid mapping 'pole'" in message
    assert 'decode_coords="all"' in message


@pytest.mark.parametrize("out", ["out.nc", "out.zarr"])
def test_parts_that_disagree_leave_no_dangling_attribute(out, caplog):
    write("in-0.nc", 2000)
    write("in-1.nc", 2001, pole=POLE | {"grid_north_pole_latitude": 41.0})
    with netCDF4.Dataset("in-1.nc", "r+") as file:
        file["time"].delncattr("bounds")
        file["rlat_bnds"][0, 0] = -0.25
    smooth("in-*.nc:/t", out)
    result = load(out, decode_cf=False)
    assert not {"pole", "time_bnds", "rlat_bnds"} & set(result.variables)
    assert not {"grid_mapping", "bounds"} & {*result.out.attrs, *result.time.attrs, *result.rlat.attrs}
    for lost in ("grid mapping 'pole'", "cell bounds 'time_bnds'", "cell bounds 'rlat_bnds'"):
        assert f"lacks the {lost}" in caplog.text


def test_bounds_that_are_absent_or_do_not_fit_spare_their_coordinate(caplog):
    write("in.nc")
    with netCDF4.Dataset("in.nc", "r+") as file:
        file["rlat"].bounds = "absent"
        file["rlon"].bounds = "rlat_bnds"
        file["t"].grid_mapping = "absent"
    smooth("in.nc:/t", "out.nc")
    result = load("out.nc", decode_coords="all")  # it warns of a dangling attribute
    assert {"rlat", "rlon"} <= set(result.coords)
    [message] = caplog.messages
    assert "lacks the cell bounds 'rlat_bnds': they need the dimensions of 'rlon'" in message


@pytest.mark.parametrize("out", ["out.nc", "out.zarr"])
def test_bounds_follow_a_renamed_coordinate_and_yield_the_names_of_dimensions(out):
    for path, length, vertices, count in (("q.nc", 3, "lse", 2), ("k.nc", 5, "lse", 3)):
        cells = np.arange(length * count).reshape(length, count)
        variables = {"x": (("time", "site"), np.ones((length, 2))), "cells": (("time", vertices), cells)}
        xarray.Dataset(variables, {"time": ("time", cells[:, 0], {"bounds": "cells"})}).to_netcdf(path)
    cqsa.attention_backward("q.nc:/x", "k.nc:/x", "k.nc:/x", "q.nc:/x", out=out)
    result = load(out)
    assert (result.time.attrs["bounds"], result.time_k.attrs["bounds"]) == ("cells", "cells_k")
    assert (result.cells.dims, result.cells_k.dims) == (("time", "lse_2"), ("time_k", "lse_3"))
    np.testing.assert_array_equal(result.cells_k, np.arange(15).reshape(5, 3))


@pytest.mark.parametrize("name", ["pole", "time_bnds"])
def test_a_full_check_covers_them(name):
    write("in.nc")
    smooth("in.nc:/t", "out.nc", check_inputs="full")
    with netCDF4.Dataset("in.nc", "r+") as file:
        if name == "pole":
            file[name].grid_north_pole_latitude = 41.0
        else:
            file[name][0, 1] = 0.75
    with pytest.raises(cqsa.StorageError, match=f"another coordinate '{name}'"):
        cqsa.verify("out.nc", check_inputs="full")
