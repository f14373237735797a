"""A scale_factor of floats in plain HDF5 or Zarr may be the expansion of the universe, so it is refused."""

import h5netcdf
import h5py
import netCDF4
import numpy as np
import pytest
import zarr
from support.cases.dense import stop_job

import cqsa_arrays as cqsa
from cqsa_arrays.cli.main import main

X = np.random.default_rng(0).integers(1, 40, (20, 3)).astype("f8")
OWN_KEY = np.eye(20, dtype=bool)
REFUSAL = r"floats in .* with the attribute scale_factor = 0\.5.*dataset\[\.\.\.\].*nodata"


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(dtype="f8", scale_factor=0.5, **attributes):
    with h5py.File("snap.h5", "w") as file:
        file.create_dataset("x", data=X.astype(dtype)).attrs.update(scale_factor=scale_factor, **attributes)
    return "snap.h5:/x"


def assert_read_as(v, expected):
    np.testing.assert_allclose(cqsa.attention(X, X, v, mask=OWN_KEY), expected)


USES = {
    "values": lambda x: cqsa.attention(X, X, x),
    "points": lambda x: cqsa.log_sum_exp(x, x, score=cqsa.gaussian(1)),
    "bias": lambda x: cqsa.log_sum_exp(X, X[:3], bias=x),
    "patches": lambda x: cqsa.log_sum_exp(cqsa.patches(x, 1, axes=0), X),
    "layer": cqsa.rms_norm,
}


@pytest.mark.parametrize("dtype", ["f2", "f4", ">f8"])
@pytest.mark.parametrize("use", USES.values(), ids=USES)
def test_each_route_refuses_it(use, dtype):
    name = write(dtype)
    with h5py.File("snap.h5") as file, h5netcdf.File("snap.h5", phony_dims="sort") as variables:
        for x in (name, "sna*.h5:/x", file["x"], variables["x"]):
            with pytest.raises(cqsa.ArgumentError, match=REFUSAL):
                use(x)


@pytest.mark.parametrize("zarr_format", [2, 3])
@pytest.mark.parametrize("use", USES.values(), ids=USES)
def test_zarr_follows_the_same_rule(use, zarr_format):
    array = zarr.create_array("x.zarr", data=X, attributes={"scale_factor": 0.5}, zarr_format=zarr_format)
    for x in ("x.zarr", array):
        with pytest.raises(cqsa.ArgumentError, match=REFUSAL):
            use(x)
    array.attrs["nodata"] = np.nan
    assert_read_as("x.zarr", X / 2)


def test_convert_refuses_it(capsys):
    assert main(["convert", write(), "-o", "out.h5"]) != 0
    assert "scale_factor = 0.5" in capsys.readouterr().err


def test_the_advice_gives_either_meaning():
    write()
    with h5py.File("snap.h5") as file:
        assert_read_as(file["x"][...], X)
    with netCDF4.Dataset("snap.h5") as file:
        assert_read_as(file["x"], X / 2)
    assert_read_as(write(nodata=np.nan), X / 2)


def test_integers_and_floats_with_a_fill_value_are_unpacked():
    assert_read_as(write("i2"), X / 2)
    assert_read_as(write(_FillValue=np.nan), X / 2)
    assert_read_as(write(missing_value=-99.0), X / 2)
    assert_read_as(write(scale_factor=1.0, add_offset=3.0), X + 3)


def test_floats_with_dimensions_are_unpacked():
    with netCDF4.Dataset("x.nc", "w") as file:
        file.createDimension("n", 20)
        file.createDimension("d", 3)
        file.createVariable("x", "f8", ("n", "d"))[:] = X
        file["x"].scale_factor = 0.5
    zarr.create_array("x.zarr", data=X, attributes={"scale_factor": 0.5}, dimension_names=["n", "d"])
    attributes = {"scale_factor": 0.5, "_ARRAY_DIMENSIONS": ["n", "d"]}
    zarr.create_array("x2.zarr", data=X, attributes=attributes, zarr_format=2, fill_value=None)
    name = write()
    with h5py.File("snap.h5", "r+") as file:  # as old releases of netCDF write them
        for axis, length in enumerate(X.shape):
            scale = file.create_dataset(f"axis{axis}", data=np.arange(length))
            scale.make_scale()
            file["x"].dims[axis].attach_scale(scale)
    for v in ("x.nc:/x", "x.zarr", "x2.zarr", name):
        assert_read_as(v, X / 2)


RESUMES = {
    "function": lambda: cqsa.resume("out.h5", check_inputs="trust"),
    "lane": lambda: cqsa.run_lane("out.h5", check_inputs="trust"),
    "command": lambda: main(["resume", "out.h5", "--check-inputs", "trust"]),
}


@pytest.mark.parametrize("resume", RESUMES.values(), ids=RESUMES)
def test_an_earlier_job_that_has_unpacked_them_continues_only_on_trust(resume, monkeypatch):
    name = write("f4")
    np.save("x.npy", X)
    with monkeypatch.context() as earlier:
        earlier.setattr("cqsa_arrays.storage.metadata.encoding.refuse_lone_scale_factor", lambda *_: None)
        stop_job("x.npy", "x.npy", name)
    with pytest.raises(cqsa.ArgumentError, match=REFUSAL):
        cqsa.resume("out.h5")
    resume()
    np.testing.assert_allclose(cqsa.open("out.h5:/out")[...], cqsa.attention(X, X, X / 2))
    with pytest.raises(cqsa.ArgumentError, match=REFUSAL):
        cqsa.verify("out.h5")
    assert cqsa.verify("out.h5", check_inputs="trust").passed
