"""Fill values that xarray does not apply are missing by name. In a variable of xarray, they are refused."""

import re
from types import SimpleNamespace

import dask.array as da
import h5netcdf
import h5py
import netCDF4
import numpy as np
import pandas as pd
import pytest
import xarray as xr
import zarr
from support.cases.dense import stop_job

import cqsa_arrays as cqsa
from cqsa_arrays import ArgumentError
from cqsa_arrays.calls.checks.misread_values import misread_values
from cqsa_arrays.distributed import attend
from cqsa_arrays.storage import describe_argument
from cqsa_arrays.storage.libraries.labelled import _needs_decoding
from cqsa_arrays.system.earlier_releases import Quirks

RNG = np.random.default_rng(0)
X = RNG.standard_normal((20, 2))
COUNTS = RNG.integers(1, 100, (20, 2))
IS_GAP = np.broadcast_to(np.arange(20)[:, None] == 19, (20, 2))
EXPECTED = np.where(IS_GAP, np.nan, COUNTS)
DIMS = ("time", "band")
OWN_KEY = np.eye(20, dtype=bool)


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def assert_read_as(v, expected):
    np.testing.assert_allclose(cqsa.attention(X, X, v, mask=OWN_KEY), expected, rtol=1e-6)


def where_advice(error, array):
    """Return ``array`` with the gaps that the refusal ``error`` advises."""
    condition = re.search(r"array\.where\((.*?)\)[;,] ", str(error))[1]
    return array.where(eval(condition, {"array": array}))


def assert_has_gaps(v, expected):
    """They are NaN. A variable of xarray is refused, until it is given either meaning as advised."""
    if not isinstance(v, xr.DataArray):
        assert_read_as(v, expected)
        return
    with pytest.raises(ArgumentError, match=r"may be data or a missing value.*array\.values") as refusal:
        cqsa.attention(X, X, v)
    assert_read_as(where_advice(refusal.value, v), expected)
    assert_read_as(v.values, v.values)
    deleted = re.search(r"del array\.attrs\['(\w+)'\]", str(refusal.value))
    if deleted:
        as_data = v.copy()
        del as_data.attrs[deleted[1]]
        assert_read_as(as_data, v.values)
    elif not v.max() > 1e36 or v.encoding.get("scale_factor"):  # the default of floats needs no encoding
        assert "array.drop_encoding()" in str(refusal.value)
        assert_read_as(v.drop_encoding(), v.values)
    assert_read_as_without_gap(v[:19])


def assert_read_as_without_gap(v):
    np.testing.assert_allclose(cqsa.attention(X, X[:19], v), cqsa.attention(X, X[:19], v.values), rtol=1e-6)


def on_cluster(v):
    """Run the tasks at once, as a stand-in for Ray."""
    np.savez("x.npz", x=X, mask=OWN_KEY)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("cqsa_arrays.distributed.ray.run_on_ray", lambda *_: lambda task, given, *_: [task(*given)])
        ray = SimpleNamespace(__name__="ray")
        return attend(ray, "x.npz:x", "x.npz:x", v, mask="x.npz:mask", out="out.h5", memory="1GiB", lanes=1)


def write_variable(dtype, values, file_format="NETCDF4", **attributes):
    with netCDF4.Dataset("v.nc", "w", format=file_format) as file:
        file.createDimension("time", 20)
        file.createDimension("band", 2)
        variable = file.createVariable("v", dtype, DIMS)
        variable[: len(values)] = values
        variable.setncatts(attributes)


OPENINGS = {
    "name": lambda: "v.nc:/v",
    "lazy": lambda: xr.open_dataset("v.nc").v,
    "loaded": lambda: xr.load_dataset("v.nc").v,
    "Dask": lambda: xr.open_dataset("v.nc", chunks={"time": 8}).v,
}
PACKINGS = [{}, {"scale_factor": np.float32(0.1), "add_offset": np.float32(3.3)}, {"scale_factor": 0.1}]


def unpacked(packing):
    return EXPECTED * packing.get("scale_factor", 1) + packing.get("add_offset", 0)


@pytest.mark.parametrize("opening", OPENINGS.values(), ids=OPENINGS)
@pytest.mark.parametrize("packing", PACKINGS)
@pytest.mark.parametrize("dtype", ["i2", "f4"])
def test_unwritten_records_are_missing(dtype, packing, opening):
    write_variable(dtype, COUNTS[:19], **packing)
    assert_has_gaps(opening(), unpacked(packing))


@pytest.mark.parametrize("dtype", ["i2", "f8"])
@pytest.mark.parametrize("engine", ["netcdf4", "scipy"])
def test_unwritten_records_of_a_classic_file_are_missing(engine, dtype):
    write_variable(dtype, COUNTS[:19], "NETCDF3_CLASSIC")
    assert_has_gaps(xr.load_dataset("v.nc", engine=engine).v, EXPECTED)


CHANGES = {
    "astype": lambda v: v.astype("float32"),
    "bfloat16": lambda v: v.astype("bfloat16"),
    "minus": lambda v: v - 0.0,
    "stacked": lambda v: v.to_dataset().to_dataarray()[0],
    "with NaN": lambda v: v.where(v.time != 3),
    "stated fill": lambda v: v.assign_attrs(_FillValue=-99.0).drop_encoding(),
}


@pytest.mark.parametrize("opening", ["loaded", "Dask"])
@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_the_default_fill_value_of_floats_is_refused_without_an_encoding(change, opening):
    write_variable("f8", COUNTS[:19])
    v = change(OPENINGS[opening]())
    with pytest.raises(ArgumentError, match=r"netCDF's default _FillValue.*a mask hides them") as refusal:
        cqsa.attention(X, X, v)
    values = v.values.astype("f8")
    assert_read_as(where_advice(refusal.value, v.astype("f8")), np.where(IS_GAP, np.nan, values))
    assert_read_as(v.values, values)
    assert_read_as_without_gap(v[:19])


def test_the_default_fill_value_of_floats_is_refused_after_saving_and_only_behind_xarray():
    write_variable("f8", COUNTS[:19])
    celsius = xr.load_dataset("v.nc").v - 273.15
    celsius.to_netcdf("saved.nc")
    celsius.to_zarr("saved.zarr", consolidated=False)
    for saved in (xr.load_dataset("saved.nc"), xr.open_zarr("saved.zarr", consolidated=False, chunks=None)):
        with pytest.raises(ArgumentError, match="netCDF's default _FillValue"):
            cqsa.attention(X, X, saved.v)
    assert_read_as(pd.DataFrame(celsius.values), celsius.values)
    assert_read_as(celsius * 2, celsius.values * 2)
    assert_read_as(celsius.assign_attrs(_FillValue=celsius.values[19, 0]), EXPECTED - 273.15)


@pytest.mark.parametrize("step", [1, -1])
def test_a_signaling_nan_hides_no_doubtful_number(step):
    values = np.ones(21, "f4")
    values[5] = 15 * 2.0**119
    values.view("u4")[[1, 19]] = 0x7F800001
    with pytest.raises(ArgumentError, match="netCDF's default _FillValue"):
        cqsa.attention(X[:, 0], np.arange(21.0), xr.DataArray(values[::step]))


def test_a_saturated_pixel_of_a_geotiff_is_data():
    image = xr.DataArray(np.where(IS_GAP, 65535, COUNTS).astype("f4"), dims=DIMS)
    image.encoding = {"dtype": "uint16", "source": "intensity.tif", "rasterio_dtype": "uint16"}  # as in rioxarray
    assert_read_as(image, image.values)


def test_a_saturated_pixel_is_data_if_the_variable_was_not_filled():
    saturated = np.where(IS_GAP, 65535, COUNTS)
    with h5netcdf.File("v.nc", "w") as file:
        file.dimensions = {"time": 20, "band": 2}
        file.create_variable("v", DIMS, "u2", data=saturated)
    assert_read_as("v.nc:/v", saturated)
    assert_has_gaps(xr.load_dataset("v.nc").v, EXPECTED)


@pytest.mark.parametrize("opening", [*OPENINGS.values(), lambda: netCDF4.Dataset("v.nc")["v"]], ids=[*OPENINGS, "nc"])
@pytest.mark.parametrize("packing", PACKINGS)
def test_nodata_in_a_file_is_missing(packing, opening):
    write_variable("i2", np.where(IS_GAP, -99, COUNTS), nodata=-99, **packing)
    assert_has_gaps(opening(), unpacked(packing))


@pytest.mark.parametrize(("dtype", "number"), [("u1", 255), ("u2", 0), ("f4", -9999.9)])
def test_nodata_of_any_library_is_missing(dtype, number):
    band = np.where(IS_GAP, number, COUNTS).astype(dtype)
    labelled = xr.DataArray(band, dims=DIMS, attrs={"nodata": number})
    with h5py.File("v.h5", "w") as file:
        file.create_dataset("v", data=band).attrs["nodata"] = number
        opened = zarr.create_array("v.zarr", data=band, attributes={"nodata": number})
        for v in (labelled, labelled.chunk(), file["v"], opened, "v.zarr"):
            assert_has_gaps(v, EXPECTED)
        assert_read_as(cqsa.patches(file["v"], 1, axes=0), EXPECTED)


@pytest.mark.parametrize("value", [None, np.nan, "none"])
def test_nodata_without_a_number_changes_nothing(value):
    assert_read_as(xr.DataArray(COUNTS, dims=DIMS, attrs={"nodata": value}), COUNTS)


def test_the_advice_for_a_mask_with_nodata_hides_its_gaps():
    flags = xr.DataArray(np.array([1, 0, 255, 1] * 5, "u1"), attrs={"nodata": 255})
    with pytest.raises(ArgumentError, match="pass variable == 1"):
        cqsa.attention(X, X, X, mask=flags)
    keep = np.array([True, False, False, True] * 5)
    np.testing.assert_allclose(cqsa.attention(X, X, X, mask=flags == 1), cqsa.attention(X, X[keep], X[keep]))


def test_another_spelling_of_a_fill_value_is_refused_through_xarray():
    write_variable("f4", np.where(IS_GAP, -99, COUNTS), MissingValue=np.float32(-99))
    v = xr.load_dataset("v.nc").v
    assert_has_gaps(v, EXPECTED)
    with pytest.raises(ArgumentError, match="MissingValue"):
        misread_values(describe_argument(v, "v"), "v", Quirks.of_version("0.10.9"))


@pytest.mark.parametrize("chunks", [None, {}])
@pytest.mark.parametrize("attributes", [{}, {"nodata": -99}, {"valid_min": 0}])
def test_the_copy_for_a_cluster_refuses_doubtful_numbers(attributes, chunks):
    write_variable("f4", np.where(IS_GAP, -99, COUNTS) if attributes else COUNTS[:19], **attributes)
    with xr.open_dataset("v.nc", chunks=chunks) as file:
        with pytest.raises(ArgumentError, match="may be data or a missing value") as refusal:
            on_cluster(file.v)
        np.testing.assert_allclose(on_cluster(where_advice(refusal.value, file.v)), EXPECTED)


RANGES = {
    "floats": ("f4", {"valid_range": [1.0, 99.0]}),
    "upper": ("i4", {"valid_max": np.int32(99)}),
    "ISTP": ("f8", {"VALIDMAX": 99.0}),
    "packed": ("i2", {"valid_range": np.int16([1, 99]), **PACKINGS[1]}),
    "reversed": ("i2", {"valid_range": np.int16([1, 99]), "scale_factor": -0.1}),
    "unpacked limits": ("i2", {"valid_range": [0.1, 9.9], "scale_factor": 0.1}),
}


@pytest.mark.parametrize("opening", ["lazy", "loaded", "Dask"])
@pytest.mark.parametrize(("dtype", "attributes"), RANGES.values(), ids=RANGES)
def test_a_number_outside_the_range_is_refused_and_its_limits_are_data(dtype, attributes, opening):
    counts = np.where(IS_GAP, 100, COUNTS)
    counts[0] = 1, 99
    write_variable(dtype, counts, **attributes)
    values = np.where(IS_GAP, np.nan, counts) * attributes.get("scale_factor", 1) + attributes.get("add_offset", 0)
    assert_has_gaps(OPENINGS[opening](), values)


def test_files_that_are_packed_one_by_one_are_joined_if_their_range_leaves_out_only_the_fill_value():
    for part, offset in enumerate([270.0, 290.0, 250.0]):
        with netCDF4.Dataset(f"part{part}.nc", "w") as file:
            file.createDimension("time", 20 - 19 * (part > 0))
            file.createDimension("band", 2)
            variable = file.createVariable("v", "i2", DIMS, fill_value=-32768)
            variable[:] = [-32767, 32767]
            variable.setncatts({"scale_factor": 0.001, "add_offset": offset, "valid_range": np.int16([-32767, 32767])})
    with xr.open_mfdataset("part?.nc", combine="nested", concat_dim="time") as file:
        v = file.v[2:]
        assert_read_as(v, v.values)
        v.attrs["valid_range"] = np.int16([-32766, 32767])
        with pytest.raises(ArgumentError, match="outside its attribute valid_range"):
            cqsa.attention(X, X, v)


def packed_by_xarray(values, valid_range, dtype="i2", **packing):
    array = xr.DataArray(values, dims=DIMS, name="v", attrs={"valid_range": valid_range})
    array.to_netcdf("v.nc", encoding={"v": {"dtype": dtype, "_FillValue": -9999, **packing}})
    return xr.load_dataset("v.nc").v


@pytest.mark.parametrize("dtype", ["i2", "f4"])
@pytest.mark.parametrize("packing", [{"scale_factor": 0.01}, {"scale_factor": -0.03, "add_offset": 7.0}])
def test_a_range_of_another_type_may_be_in_unpacked_numbers(packing, dtype):
    percent = COUNTS.astype("f8")
    percent[0] = 0, 100
    v = packed_by_xarray(percent, [0, 100], dtype, **packing)
    assert_read_as(v, v.values)
    with pytest.raises(ArgumentError, match="outside its attribute valid_range"):
        cqsa.attention(X, X, packed_by_xarray(percent, np.array([0, 100], dtype), dtype, **packing))
    v = packed_by_xarray(np.where(IS_GAP, 101, percent), [0, 100], dtype, **packing)
    assert_has_gaps(v, np.where(IS_GAP, np.nan, v.values))


@pytest.mark.parametrize("valid_range", [[200, 300], [200.0, 300.0]])
def test_a_number_between_the_two_readings_of_a_range_is_refused(valid_range):
    for inside in (2 + COUNTS / 100, 200 + COUNTS):
        v = packed_by_xarray(np.where(IS_GAP, 99.0, inside), valid_range, scale_factor=0.01)
        assert_has_gaps(v, np.where(IS_GAP, np.nan, inside))


def test_floats_that_the_stored_type_cannot_hold_are_only_unpacked_limits():
    write_variable("u1", np.where(IS_GAP, 255, COUNTS), valid_range=[0.0, 400.0], scale_factor=2.0)
    assert_has_gaps(xr.load_dataset("v.nc").v, EXPECTED * 2)


def test_numbers_inside_their_range_are_not_compared_one_by_one(monkeypatch):
    write_variable("f4", COUNTS, valid_range=[0.0, 100.0])
    monkeypatch.setattr("cqsa_arrays.storage.metadata.doubts.Doubt.flags", lambda *_: pytest.fail("compared"))
    for opening in OPENINGS.values():
        assert_read_as(opening(), COUNTS)


def test_an_infinite_limit_includes_infinity():
    write_variable("f4", np.where(IS_GAP, -np.inf, 0), valid_range=np.float32([-np.inf, 0]))
    bias = xr.load_dataset("v.nc").v
    np.testing.assert_allclose(cqsa.log_sum_exp(X, X[:2], bias=bias), cqsa.log_sum_exp(X, X[:2], bias=bias.values))


def test_only_nodata_counts_without_the_encoding_of_a_file():
    write_variable("f4", COUNTS + 270, valid_range=[271.0, 370.0])
    sst = xr.load_dataset("v.nc").v
    with xr.set_options(keep_attrs=True):
        anomaly = sst - sst.mean()
        is_forest = (xr.DataArray(COUNTS, dims=DIMS, attrs={"nodata": 0}) > 50).astype("int16")
    assert_read_as(anomaly, anomaly.values)
    anomaly.encoding = {"dtype": "float32", "zlib": True}  # to write it
    assert_read_as(anomaly, anomaly.values)
    assert_read_as(xr.DataArray(np.full((20, 2), 65535, "u2")), np.full((20, 2), 65535))
    with pytest.raises(ArgumentError, match="the number 0, which equals its attribute nodata"):
        cqsa.attention(X, X, is_forest)


@pytest.mark.parametrize("is_decoded", [True, False])
def test_a_stated_fill_value_is_missing_beside_nodata_and_a_range(is_decoded):
    marks = {"missing_value": np.int16(-99), "nodata": -99, "valid_min": np.int16(0)}
    write_variable("i2", np.where(IS_GAP, -99, COUNTS), **marks)
    assert_read_as(xr.load_dataset("v.nc", mask_and_scale=is_decoded).v, EXPECTED)


def test_a_coordinate_keeps_the_labels_that_xarray_shows():
    labels = np.arange(65516, 65536).astype("u2")
    xr.DataArray(X, {"time": labels}, DIMS, "x").to_netcdf("x.nc")
    cqsa.attention(xr.load_dataarray("x.nc"), X, X, out="out.nc")
    np.testing.assert_array_equal(xr.load_dataset("out.nc", mask_and_scale=False).time, labels)


@pytest.mark.parametrize("marker", ["_FillValue", "nodata"])
def test_a_gain_beside_a_fill_value_is_refused(marker):
    attributes = {"gain": 0.5, marker: 255}
    counts = COUNTS.astype("u1")
    opened = zarr.create_array("v.zarr", data=counts, attributes=attributes)
    with h5py.File("v.h5", "w") as file:
        file.create_dataset("v", data=counts).attrs.update(attributes)
    inputs = ["v.h5:/v", "v.zarr", opened]
    if marker == "nodata":
        write_variable("u1", counts, **attributes)
        inputs += [xr.load_dataset("v.nc").v, netCDF4.Dataset("v.nc")["v"]]
    for v in inputs:
        with pytest.raises(ArgumentError, match=r"gain = 0\.5"):
            cqsa.attention(X, X, v)


def test_a_gain_that_is_applied_neutral_or_alone_is_not_refused():
    assert_read_as(xr.DataArray(COUNTS / 2, attrs={"gain": 0.5, "nodata": 255}), COUNTS / 2)
    for attributes in ({"gain": 0.5}, {"nodata": 255, "gain": 1, "offset": 0, "scale": "1:24000"}):
        assert_read_as(zarr.create_array({}, data=COUNTS, attributes=attributes), COUNTS)


@pytest.mark.parametrize("geometry", [{"offset": [100, 200]}, {"scale": [0.5, 0.5]}])
def test_the_position_and_the_size_of_cells_are_no_packing(geometry):
    write_variable("i2", COUNTS, nodata=-99, **geometry)
    opened = zarr.create_array({}, data=COUNTS, attributes={"_FillValue": -99, **geometry})
    for v in ("v.nc:/v", xr.load_dataset("v.nc").v, opened):
        assert_read_as(v, COUNTS)


def test_the_packing_of_hdf_eos_is_refused_through_xarray_until_it_is_applied():
    write_variable("i2", COUNTS, ScaleFactor=0.5)
    v = xr.load_dataset("v.nc").v
    with pytest.raises(ArgumentError, match="Decode it as the documentation"):
        cqsa.attention(X, X, v)
    with xr.set_options(keep_attrs=True):
        assert_read_as(v * v.ScaleFactor, COUNTS / 2)


# ---- a fill value of 0 that arithmetic has kept

WITH_ZEROS = np.nan_to_num(EXPECTED)
CALLS = {
    "attention": lambda x: cqsa.attention(X, X, x),
    "several passes": lambda x: cqsa.attention_backward(X, X, X, x),
    "patches": lambda x: cqsa.log_sum_exp(cqsa.patches(x, 1, axes=0), X),
    "bias": lambda x: cqsa.log_sum_exp(X, X[:2], bias=x),
    "layer": cqsa.rms_norm,
    "kernel matrix": lambda x: cqsa.kernel_matrix(x, score=cqsa.gaussian(1)),
    "product": lambda x: cqsa.kernel_matrix(X, score=cqsa.gaussian(1)) @ x,
    "cluster": on_cluster,
}


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
@pytest.mark.parametrize("kind", ["NumPy", "Dask", "table"])
def test_each_call_refuses_zeros_that_may_be_data(kind, call):
    if kind == "table" and call is on_cluster:
        pytest.skip("a cluster takes no tables")
    array = pd.DataFrame(WITH_ZEROS) if kind == "table" else xr.DataArray(WITH_ZEROS, dims=DIMS)
    array.attrs["_FillValue"] = 0
    with pytest.raises(ArgumentError, match="the number 0, which equals its attribute _FillValue"):
        call(array.chunk(time=8) if kind == "Dask" else array)


USES = {
    **CALLS,
    "variable": lambda x: cqsa.attention(X, X, x.variable),
    "durable": lambda x: cqsa.attention(X, X, x, out="out.h5", options=cqsa.Options(durable=True, restart=True)),
    "ids": lambda x: cqsa.attention(X, X, X, mask=cqsa.segments(x[:, 0])),
    "table": lambda x: cqsa.table(x[:, 0]),
    "verify": lambda x: cqsa.verify(cqsa.attention(X, X, x.values), X, X, x, rows=20),
}


@pytest.mark.parametrize("is_lazy", [False, True])
@pytest.mark.parametrize("use", USES.values(), ids=USES)
def test_each_call_refuses_nodata_if_it_occurs(use, is_lazy):
    array = xr.DataArray(np.where(IS_GAP, -99, COUNTS), dims=DIMS, attrs={"nodata": -99})
    array = array.chunk(time=8) if is_lazy else array
    with pytest.raises(ArgumentError, match="-99, which equals its attribute nodata"):
        use(array)
    use(array.where(array != -99, 1))


@pytest.mark.parametrize("is_lazy", [False, True])
@pytest.mark.parametrize("use", USES.values(), ids=USES)
def test_each_call_refuses_the_default_fill_value_of_floats(use, is_lazy):
    array = xr.DataArray(np.where(IS_GAP, 15 * 2.0**119, COUNTS), dims=DIMS)
    with pytest.raises(ArgumentError, match="netCDF's default _FillValue"):
        use(array.chunk(time=8) if is_lazy else array)


@pytest.mark.parametrize("attribute", ["_FillValue", "missing_value", "nodata"])
@pytest.mark.parametrize(
    "make", [xr.DataArray, lambda values: xr.DataArray(da.from_array(values)), pd.DataFrame], ids=["", "Dask", "table"]
)
def test_the_advice_gives_these_zeros_either_meaning(make, attribute):
    array = make(WITH_ZEROS)
    array.attrs[attribute] = 0.0
    with pytest.raises(ArgumentError, match=rf"array.where\(array != 0(\.0)?\).* del array.attrs\['{attribute}'\]"):
        cqsa.attention(X, X, array)
    assert_read_as(array.where(array != 0), EXPECTED)
    del array.attrs[attribute]
    assert_read_as(array, WITH_ZEROS)


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_the_advice_deletes_each_attribute_that_marks_the_zeros(dtype):
    array = xr.DataArray(WITH_ZEROS.astype(dtype), attrs={"_FillValue": 0, "missing_value": 0, "nodata": 0})
    with pytest.raises(ArgumentError) as refusal:
        cqsa.attention(X, X, array)
    exec(re.search(r"(del .*)\.", str(refusal.value))[1], {"array": array})
    assert_read_as(array, WITH_ZEROS)


def test_equal_limits_are_decoded_by_the_packing_of_each_variable():
    for scale in (1.0, 0.1, 10.0):
        write_variable("i2", np.where(IS_GAP, 100, COUNTS), valid_range=np.int16([1, 99]), scale_factor=scale)
        assert_has_gaps(xr.load_dataset("v.nc").v, EXPECTED * scale)


@pytest.mark.parametrize("chunks", [None, {}])
def test_the_zeros_of_a_variable_that_is_read_as_stored_are_missing(chunks):
    write_variable("f4", WITH_ZEROS, missing_value=np.float32(0))
    with xr.open_dataset("v.nc", mask_and_scale=False, chunks=chunks) as file:
        assert_read_as(file.v, EXPECTED)
        assert_read_as(file.v.load(), EXPECTED)


def test_floats_without_zeros_and_integers_are_not_refused(caplog):
    assert_read_as(xr.DataArray(COUNTS / 2, dims=DIMS, attrs={"_FillValue": 0}), COUNTS / 2)
    assert not caplog.messages
    assert_read_as(xr.DataArray(WITH_ZEROS.astype("u2"), dims=DIMS, attrs={"_FillValue": 0}), EXPECTED)


def test_a_mask_whose_nodata_is_zero_has_no_doubtful_flags():
    keep = np.array([True, False, False, True] * 5)
    flags = xr.DataArray(keep.astype("u1"), name="flags", attrs={"nodata": 0})
    flags.to_netcdf("flags.nc")
    limited = xr.load_dataarray("flags.nc").assign_attrs(valid_min=1)
    for mask in (flags, limited, "flags.nc:/flags"):
        np.testing.assert_allclose(cqsa.attention(X, X, X, mask=mask), cqsa.attention(X, X[keep], X[keep]))


@pytest.mark.parametrize("is_lazy", [False, True])
@pytest.mark.parametrize("first", [15 * 2.0**119, 1.0])
def test_an_earlier_job_continues_unless_it_has_read_the_default_fill_value(first, is_lazy, monkeypatch):
    values = COUNTS.astype("f8")
    values[0] = first
    v = xr.DataArray(values, dims=DIMS)
    v = v.chunk(time=8) if is_lazy else v
    with monkeypatch.context() as earlier:
        earlier.setattr("cqsa_arrays.storage.metadata.shown_numbers._holds_unwritten_floats", lambda _: False)
        stop_job(X, X, v)
    monkeypatch.setattr("cqsa_arrays.calls.checks.misread_values.__version__", "a later one")
    if first == 1:
        result = cqsa.attention(X, X, v, out="out.h5", options=cqsa.Options(durable=True))
        np.testing.assert_allclose(result[...], cqsa.attention(X, X, values))
        return
    with pytest.raises(ArgumentError, match="netCDF's default _FillValue"):  # before it reads any block
        stop_job(X, X, v)


@pytest.mark.parametrize("attributes", [{}, {"nodata": -9.0}])
@pytest.mark.parametrize("last", [np.nan, 15 * 2.0**119])
def test_the_search_for_fill_values_reads_a_broadcast_view_once(attributes, last):
    """Reading all elements of this view would take weeks."""
    values = np.broadcast_to(np.array([1.0, 2.0, last]), (1 << 50, 3))
    variable = xr.DataArray(values, dims=DIMS, attrs=attributes)
    assert _needs_decoding(variable, values, "bias") == (last > 0)
