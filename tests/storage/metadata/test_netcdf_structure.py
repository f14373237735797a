"""Short variables, missing values that no attribute names, and the places and forms of coordinates."""

import os
import pickle

import dask.array
import h5netcdf
import h5py
import netCDF4
import numpy as np
import pytest
import xarray
import zarr

import cqsa_arrays as cqsa
from cqsa_arrays.storage.arguments.coordinates import coordinates_of
from cqsa_arrays.storage.metadata.times import time_unit

X = np.random.default_rng(0).standard_normal((6, 3))
DEFAULT = netCDF4.default_fillvals["f8"]

pytestmark = pytest.mark.filterwarnings("ignore:Consolidated metadata")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def as_read(x, shape, **arguments):
    """Each row sees only itself, so the result is ``x`` as a call reads it."""
    points = np.zeros((shape[0], 1))
    return cqsa.attention(points, points, x, mask=cqsa.window(0, 0), device="cpu", **arguments)


def coordinates_of_output(x):
    cqsa.attention(x, x, x, out="out.nc", device="cpu", options=cqsa.Options(overwrite=True))
    return xarray.load_dataset("out.nc")["out"].coords


def short_file(values, shape, path="x.nc", dtype="f8", **settings):
    """A variable in another group gives two unlimited dimensions their lengths, and x has only ``values``."""
    with netCDF4.Dataset(path, "w") as file:
        dimensions = file.createDimension("time", None), file.createDimension("level", None)
        file.createGroup("other").createVariable("y", "i1", ("time", "level"))[: shape[0], : shape[1]] = 0
        x = file.createVariable("x", dtype, dimensions, **settings)
        if values.size:
            x[: values.shape[0], : values.shape[1]] = values
    expected = np.full(shape, np.nan)
    expected[: values.shape[0], : values.shape[1]] = values
    return expected


@pytest.mark.parametrize("written", [(2500, 4), (3000, 3), (1100, 1), (0, 0)])
@pytest.mark.parametrize("chunks", [(1024, 4), (3000, 1), (16, 2)], ids=["inflated", "tall", "small"])
def test_unwritten_records_are_missing_whatever_the_chunks_hold(written, chunks):
    values = np.random.default_rng(0).standard_normal(written)
    expected = short_file(values, (3000, 4), zlib=True, chunksizes=chunks, fill_value=False)
    array = cqsa.open("x.nc:/x")
    np.testing.assert_array_equal(as_read("x.nc:/x", expected.shape, memory="40MiB"), expected)
    np.testing.assert_array_equal(array[[2999, 5, 2499, 2500], ::3], expected[[2999, 5, 2499, 2500], ::3])
    np.testing.assert_array_equal(pickle.loads(pickle.dumps(array.T))[:, 7::13], expected.T[:, 7::13])
    np.testing.assert_array_equal(as_read(array.T, expected.T.shape), expected.T)


@pytest.mark.parametrize("check_inputs", ["sampled", "full"])
def test_a_job_over_short_parts_verifies(check_inputs):
    expected = np.concatenate([short_file(X[:4], X.shape, "x-0.nc"), short_file(X, X.shape, "x-1.nc")])
    np.save("points.npy", np.zeros((12, 1)))
    options = cqsa.Options(durable=True, check_inputs=check_inputs)
    result = cqsa.attention(
        "points.npy", "points.npy", "x-*.nc:/x", mask=cqsa.window(0, 0), out="o.h5", options=options
    )
    np.testing.assert_array_equal(result[...], expected)
    os.utime("x-0.nc", (1, 1))
    assert cqsa.verify("o.h5", check_inputs=check_inputs).passed


def test_short_ids_and_a_short_view_are_refused():
    short_file(np.ones((4, 3)), X.shape, dtype="i4")
    with pytest.raises(cqsa.ArgumentError, match="missing integers"):
        cqsa.segments("x.nc:/x")
    with h5py.File("x.nc") as file:
        with pytest.raises(cqsa.ArgumentError, match="lacks the last records"):
            as_read(file["x"].astype("f8"), (4, 3))
        with pytest.raises(cqsa.ArgumentError, match="lacks the last records"):
            np.asarray(cqsa.patches(file["x"].astype("f8"), 1))


def test_a_virtual_data_set_maps_the_written_records():
    short_file(X[:4], X.shape)
    layout = h5py.VirtualLayout((4, 3), "f8")
    layout[...] = h5py.VirtualSource("x.nc", "x", (4, 3))
    with h5py.File("all.h5", "w") as file:
        file.create_virtual_dataset("x", layout)
    np.testing.assert_array_equal(as_read("all.h5:/x", (4, 3)), X[:4])


def test_plain_hdf5_with_scales_keeps_its_shape_and_its_values():
    values = np.where(X > 1, DEFAULT, X)
    with h5py.File("x.h5", "w") as file:
        x = file.create_dataset("x", data=values, maxshape=(None, 3))
        for axis, (name, length) in enumerate({"time": 9, "station": 3}.items()):
            file.create_dataset(name, data=np.arange(length), maxshape=(None,)).make_scale(name)
            x.dims[axis].attach_scale(file[name])
    np.testing.assert_array_equal(cqsa.open("x.h5:/x")[...], values)


def test_without_prefilling_only_floats_have_the_default_fill_value():
    with netCDF4.Dataset("x.nc", "w") as file:
        file.set_fill_off()
        dimensions = (file.createDimension("time", 2),)
        file.createVariable("time", "f8", dimensions)[:] = [1, DEFAULT]
        file.createVariable("height", "f8", ())[...] = DEFAULT
        file["time"].coordinates = "height"
        file.createVariable("pixels", "u2", dimensions)[:] = [1, 65535]
        file.createVariable("stated", "f8", dimensions, fill_value=np.nan)[:] = [1, DEFAULT]
    np.testing.assert_array_equal(cqsa.open("x.nc:/time")[...], [1, np.nan])
    assert np.isnan(coordinates_of_output("x.nc:/time")["height"])
    np.testing.assert_array_equal(cqsa.open("x.nc:/pixels")[...], np.uint16([1, 65535]), strict=True)
    np.testing.assert_array_equal(cqsa.open("x.nc:/stated")[...], [1, DEFAULT])


@pytest.mark.parametrize("kind", ["M8", "m8"])
def test_the_missing_times_of_xarray_are_missing_in_open_variables_too(kind):
    data = xarray.Dataset({"x": ("obs", np.array([0, "NaT", 2], f"{kind}[D]").astype(f"{kind}[ns]"))})
    data.to_netcdf("x.nc", engine="h5netcdf")
    data.to_zarr("x.zarr")
    undecoded = xarray.load_dataset("x.nc", decode_cf=False)["x"]
    with h5py.File("x.nc") as first, h5netcdf.File("x.nc") as second, netCDF4.Dataset("x.nc") as third:
        for x in ("x.nc:/x", "x.zarr/x", zarr.open_array("x.zarr/x"), first["x"], second["x"], third["x"], undecoded):
            np.testing.assert_array_equal(as_read(x, (3,)).ravel(), [0, np.nan, 2])
    np.testing.assert_array_equal(cqsa.open("x.zarr/x")[...], [0, np.nan, 2])
    smallest = np.iinfo("i8").min
    zarr.create_array("ids.zarr", data=np.array([smallest, 0]))
    assert cqsa.open("ids.zarr")[0] == smallest


def test_missing_times_in_other_places_do_not_contradict_each_other(caplog):
    times = np.arange(6).astype("M8[D]").astype("M8[ns]")
    for name, gaps in (("k", [1]), ("v", [3, 4])):
        labels = times.copy()
        labels[gaps] = "NaT"
        xarray.DataArray(X, {"time": labels}, ("time", "d"), "x").to_netcdf(f"{name}.nc", engine="h5netcdf")
    caplog.set_level("INFO", "cqsa_arrays")
    cqsa.plan(X, "k.nc:/x", "v.nc:/x")
    assert "NaT" in caplog.text
    assert "shifted" not in caplog.text


@pytest.mark.parametrize("format_name", ["NETCDF3_CLASSIC", "NETCDF4_CLASSIC"])
@pytest.mark.parametrize("decodes", [True, False])
def test_a_variable_of_mfdataset_is_read_with_the_coordinates_of_all_files(format_name, decodes):
    for day, rows in enumerate((X[:2], X[2:]), 1):
        with netCDF4.Dataset(f"x-{day}.nc", "w", format=format_name) as file:
            dimensions = file.createDimension("time", None), file.createDimension("station", 3)
            file.createVariable("station", "i4", dimensions[1:])[:] = [4, 5, 6]
            file.createVariable("time", "i4", dimensions[:1])[:] = np.arange(len(rows))
            file["time"].units = f"hours since 2024-01-0{day}"
            file.createVariable("x", "f8", dimensions, fill_value=-9.0)[:] = np.ma.masked_greater(rows, 1)
    with netCDF4.MFDataset("x-*.nc") as series:
        series["x"].set_auto_maskandscale(decodes)
        np.testing.assert_array_equal(as_read(series["x"], X.shape), np.where(X > 1, np.nan, X))
        coordinates = coordinates_of_output(series["x"])
        variable = series["x"]
        with pytest.raises(cqsa.ArgumentError, match="one of its variables"):
            as_read(series, X.shape)
    with pytest.raises(cqsa.ArgumentError, match="its file is closed"):
        as_read(variable, X.shape)
    hours = np.array([0, 1, 24, 25, 26, 27], "m8[h]")
    np.testing.assert_array_equal(coordinates["time"], np.datetime64("2024-01-01") + hours)
    np.testing.assert_array_equal(coordinates["station"], [4, 5, 6])


def test_a_valid_range_of_istp_is_checked_like_that_of_cf():
    with h5py.File("x.h5", "w") as file:
        for name, high in (("x", [9, 0, 0]), ("beyond", 0)):
            file[name] = X
            file[name].attrs.update(VALIDMIN=[0, 0, -9], VALIDMAX=high)
    np.testing.assert_array_equal(as_read("x.h5:/x", X.shape), X)
    with pytest.raises(cqsa.ArgumentError, match="outside its attribute VALIDMAX"):
        as_read("x.h5:/beyond", X.shape)


@pytest.mark.parametrize(
    ("origin", "hours"),
    [("00:00:00 0:00", 0), ("00:00:00.0 00:00", 0), ("00:00 0", 0), ("00:00:00 5:30", -5.5), ("6:00", 6), ("6", 6)],
)
def test_a_zone_without_a_sign_is_east_and_follows_a_time(origin, hours):
    assert time_unit({"units": f"seconds since 1970-01-01 {origin}"}).origin_ns == hours * 3600e9


def test_characters_equal_the_bytes_that_xarray_makes_of_them(caplog):
    xarray.DataArray(X, {"station": [b"aa", b"b", b"ccc"]}, ("time", "station"), "x").to_netcdf("x.nc")
    cqsa.plan(xarray.load_dataarray("x.nc"), "x.nc:/x", X)
    assert not caplog.text


@pytest.mark.parametrize("way", [str, h5py.File, netCDF4.Dataset])
def test_the_nearest_coordinate_of_the_same_dimension_counts(way, caplog):
    with netCDF4.Dataset("x.nc", "w") as file:
        for name, length in (("time", 6), ("station", 3)):
            file.createVariable(name, "f8", (file.createDimension(name, length),))[:] = np.arange(length)
        file["station"].valid_max = 1.0  # a wrong range hides no label of a dimension
        file.createVariable("depth", "f8", ("time",))[:] = 1
        group = file.createGroup("run")
        group.createDimension("time", 6)  # another dimension, without a coordinate
        group.createVariable("x", "f8", ("time", "station"))[:] = X
        group.createDimension("height", 2)
        group.createVariable("height", "f8", ("time",))[:] = 2
        group["x"].coordinates = "depth height lost ../../depth"
        inner = file.createGroup("inner")
        inner.createVariable("time", "f8", ("time",))[:] = 10 + np.arange(6)
        inner.createVariable("x", "f8", ("time", "station"))[:] = X
    file = None if way is str else way("x.nc")
    run, inner = (
        coordinates_of_output(f"x.nc:{name}" if file is None else file[name]) for name in ("/run/x", "/inner/x")
    )
    if file is not None:
        file.close()
    assert {name: run[name].values.tolist() for name in run} == {"station": [0, 1, 2], "height": [2] * 6}
    assert inner["time"].values.tolist() == list(range(10, 16))
    assert not caplog.text


def test_a_coordinate_of_two_axes_may_have_the_name_of_one():
    with netCDF4.Dataset("x.nc", "w") as file:
        dimensions = file.createDimension("time", 6), file.createDimension("station", 3)
        file.createVariable("time", "f8", dimensions)[:] = 2 * X
        file.createVariable("x", "f8", dimensions)[:] = X
    time = coordinates_of(cqsa.open("x.nc:/x"), {"time": 6, "station": 3})["time"]
    assert time.dimensions == ("time", "station")


def test_a_variable_may_have_the_name_of_another_dimension():
    with netCDF4.Dataset("x.nc", "w") as file:
        dimensions = file.createDimension("time", 6), file.createDimension("station", 3)
        file.createDimension("x", 2)
        file.createVariable("x", "f8", dimensions)[:] = X
    np.testing.assert_array_equal(cqsa.open("x.nc:/x")[...], X)


@pytest.mark.parametrize("way", ["name", "folder", "zip", "memory"])
def test_a_zarr_array_has_the_packed_labels_of_the_groups_around_it(way):
    stores = {"zip": lambda: zarr.storage.ZipStore("x.zip", mode="w"), "memory": zarr.storage.MemoryStore}
    store = stores.get(way, lambda: "x.zarr")()
    zarr.create_group(store).create_group("run")
    packing = {"scale_factor": 0.5}
    zarr.create_array(store, name="station", data=np.int16([2, 4, 8]), dimension_names=["station"], attributes=packing)
    x = zarr.create_array(store, name="run/x", data=X, dimension_names=["time", "station"])
    if way == "zip":
        store.close()
    x = {"name": "x.zarr/run/x", "zip": "x.zip:run/x"}.get(way, x)
    assert coordinates_of_output(x)["station"].values.tolist() == [1, 2, 4]
    with pytest.raises(cqsa.ArgumentError, match="one order of 'station'"):
        cqsa.plan(xarray.DataArray(X, {"station": [4, 2, 1]}, ("time", "station")), x, X)


def test_labels_that_pass_the_check_of_parts_are_kept_in_the_output(caplog):
    latitudes = np.array([50.123456, 51.123456, 52.123456])
    for number, labels in enumerate((latitudes, latitudes.round(3))):
        coordinates = {"time": 6 * number + np.arange(6), "lat": labels}
        xarray.DataArray(X, coordinates, name="x").to_netcdf(f"x-{number}.nc")
    np.testing.assert_array_equal(coordinates_of_output("x-*.nc:/x")["lat"], latitudes)
    assert not caplog.text


def test_times_that_differ_by_nanoseconds_are_different_labels():
    times = np.datetime64("2024-01-01", "ns") + np.arange(6)
    for name, labels in (("k", times), ("v", times[[0, 2, 1, 3, 4, 5]])):
        xarray.DataArray(X, {"time": labels}, ("time", "d"), "x").to_netcdf(f"{name}.nc")
    with pytest.raises(cqsa.ArgumentError, match="one order of 'time'"):
        cqsa.plan(X, "k.nc:/x", "v.nc:/x")


def test_a_range_that_is_text_does_not_hide_the_labels(caplog):
    time = "time", np.arange(6.0), {"units": "Days Since 2024-01-01", "ValidMin": "2024-01-01", "missing_value": 5.0}
    xarray.DataArray(X, {"time": time}, ("time", "d"), "x").to_netcdf("x.nc")
    dates = np.datetime64("2024-01-01", "ns") + np.array([0, 1, 2, 3, 4, "NaT"], "m8[D]")
    cqsa.plan(X, "x.nc:/x", xarray.DataArray(X, {"time": dates}, ("time", "d")))
    assert not caplog.text


def test_dask_is_refused_if_it_sees_only_the_written_records_of_h5py():
    short_file(X[:4], X.shape, fill_value=-9.0)
    with xarray.open_dataset("x.nc", engine="h5netcdf", chunks={}) as data:
        assert as_read(data["x"].data, X.shape).shape == X.shape
    with h5py.File("x.nc") as file:
        with pytest.raises(cqsa.ArgumentError, match=r"lacks the last records.* Pass the dataset itself"):
            as_read(2 * dask.array.from_array(file["x"]), (4, 3))
        np.testing.assert_array_equal(as_read(file["x"], X.shape)[:4], X[:4])
        np.testing.assert_array_equal(as_read(file["x"][...], (4, 3)), X[:4])


def test_the_files_of_mfdataset_must_have_one_order_of_stations():
    for number, stations in enumerate(([4, 5, 6], [6, 5, 4])):
        part = xarray.DataArray(X, {"station": np.int32(stations)}, ("time", "station"), "x")
        part.to_netcdf(f"x-{number}.nc", format="NETCDF4_CLASSIC", unlimited_dims=["time"])
    with netCDF4.MFDataset("x-*.nc") as series, pytest.raises(cqsa.ArgumentError, match=r"x-1\.nc.*order of 'station'"):
        as_read(series["x"], (12, 3))


def test_a_result_in_memory_has_the_coordinates_of_an_output_file():
    cell = ("time", "station"), X
    x = xarray.DataArray(X, {"time": np.arange(6), "station": [4, 5, 6], "cell": cell}, ("time", "station"))
    assert cqsa.attention(x, x, x).coords.equals(coordinates_of_output(x))
    assert "cell" in cqsa.attention(x, x, x).coords
    assert "cell" not in cqsa.attention(x, x, x.drop_vars("cell").assign_coords(station=[7, 8, 9])).coords
    assert "cell" not in cqsa.attention(x, x, x[:, :2].drop_vars("cell")).coords
