"""Fill values that xarray does not apply mean the same through xarray as by name."""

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

import cqsa_arrays as cqsa
from cqsa_arrays import ArgumentError
from cqsa_arrays.calls.checks.misread_values import misread_values
from cqsa_arrays.distributed import attend
from cqsa_arrays.storage import describe_argument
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
    assert_read_as(opening(), unpacked(packing))


@pytest.mark.parametrize("engine", ["netcdf4", "scipy"])
def test_unwritten_records_of_a_classic_file_are_missing(engine):
    write_variable("f8", COUNTS[:19], "NETCDF3_CLASSIC")
    assert_read_as(xr.load_dataset("v.nc", engine=engine).v, EXPECTED)


@pytest.mark.parametrize("opening", OPENINGS.values(), ids=OPENINGS)
def test_a_saturated_pixel_is_data_if_the_variable_was_not_filled(opening):
    saturated = np.where(IS_GAP, 65535, COUNTS)
    with h5netcdf.File("v.nc", "w") as file:
        file.dimensions = {"time": 20, "band": 2}
        file.create_variable("v", DIMS, "u2", data=saturated)
    assert_read_as(opening(), saturated)


@pytest.mark.parametrize("opening", [*OPENINGS.values(), lambda: netCDF4.Dataset("v.nc")["v"]], ids=[*OPENINGS, "nc"])
@pytest.mark.parametrize("packing", PACKINGS)
def test_nodata_in_a_file_is_missing(packing, opening):
    write_variable("i2", np.where(IS_GAP, -99, COUNTS), nodata=-99, **packing)
    assert_read_as(opening(), unpacked(packing))


@pytest.mark.parametrize(("dtype", "number"), [("u1", 255), ("u2", 0), ("f4", -9999.9)])
def test_nodata_of_any_library_is_missing(dtype, number):
    band = np.where(IS_GAP, number, COUNTS).astype(dtype)
    labelled = xr.DataArray(band, dims=DIMS, attrs={"nodata": number})
    with h5py.File("v.h5", "w") as file:
        file.create_dataset("v", data=band).attrs["nodata"] = number
        opened = zarr.create_array("v.zarr", data=band, attributes={"nodata": number})
        for v in (labelled, labelled.chunk(), file["v"], opened, "v.zarr"):
            assert_read_as(v, EXPECTED)
    patches = cqsa.patches(labelled, 1, axes=0)
    assert_read_as(patches, EXPECTED)


@pytest.mark.parametrize("value", [None, np.nan, "none"])
def test_nodata_without_a_number_changes_nothing(value):
    assert_read_as(xr.DataArray(COUNTS, dims=DIMS, attrs={"nodata": value}), COUNTS)


def test_the_advice_for_a_mask_with_nodata_hides_its_gaps():
    flags = xr.DataArray(np.array([1, 0, 255, 1] * 5, "u1"), attrs={"nodata": 255})
    with pytest.raises(ArgumentError, match="pass variable == 1"):
        cqsa.attention(X, X, X, mask=flags)
    keep = np.array([True, False, False, True] * 5)
    np.testing.assert_allclose(cqsa.attention(X, X, X, mask=flags == 1), cqsa.attention(X, X[keep], X[keep]))


def test_another_spelling_of_a_fill_value_is_missing_but_was_data_through_xarray():
    write_variable("f4", np.where(IS_GAP, -99, COUNTS), MissingValue=np.float32(-99))
    v = xr.load_dataset("v.nc").v
    assert_read_as(v, EXPECTED)
    assert "were read as data" in misread_values(describe_argument(v, "v"), "v", Quirks.of_version("0.10.9"))


@pytest.mark.parametrize("attributes", [{}, {"nodata": -99}])
def test_the_copy_for_a_cluster_keeps_the_gaps(attributes):
    write_variable("f4", np.where(IS_GAP, -99, COUNTS) if attributes else COUNTS[:19], **attributes)
    np.testing.assert_allclose(on_cluster(xr.load_dataset("v.nc").v), EXPECTED)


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
def test_each_call_refuses_zeros_that_may_be_data(call):
    with pytest.raises(ArgumentError, match="zeros may be data"):
        call(xr.DataArray(WITH_ZEROS, dims=DIMS, attrs={"_FillValue": 0}))


@pytest.mark.parametrize("attribute", ["_FillValue", "missing_value", "nodata"])
@pytest.mark.parametrize(
    "make", [xr.DataArray, lambda values: xr.DataArray(da.from_array(values)), pd.DataFrame], ids=["", "Dask", "table"]
)
def test_the_advice_gives_these_zeros_either_meaning(make, attribute):
    array = make(WITH_ZEROS)
    array.attrs[attribute] = 0.0
    with pytest.raises(ArgumentError, match=rf"del array.attrs\['{attribute}'\].* array.where\(array != 0\)"):
        cqsa.attention(X, X, array)
    assert_read_as(array.where(array != 0), EXPECTED)
    del array.attrs[attribute]
    assert_read_as(array, WITH_ZEROS)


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
    for mask in (flags, "flags.nc:/flags"):
        np.testing.assert_allclose(cqsa.attention(X, X, X, mask=mask), cqsa.attention(X, X[keep], X[keep]))
