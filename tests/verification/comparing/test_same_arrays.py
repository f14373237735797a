"""Two open objects of one array are not compared with each other."""

import h5py
import numpy as np
import pytest
import xarray as xr
import zarr

import cqsa_arrays as cqsa

X = np.random.default_rng(0).standard_normal((6, 4))


def assert_only_other_arrays_are_compared(array_named):
    with pytest.raises(cqsa.ArgumentError, match="compared with itself"):
        cqsa.compare(array_named("a"), array_named("a"))
    assert cqsa.compare(array_named("a"), array_named("b")).passed


def test_datasets_of_h5py(tmp_path):
    with h5py.File(tmp_path / "two.h5", "w") as file:
        file["a"] = file["b"] = X
        assert_only_other_arrays_are_compared(file.get)


def test_arrays_of_zarr(tmp_path):
    for name in "ab":
        zarr.create_array(tmp_path / name, data=X)
    assert_only_other_arrays_are_compared(lambda name: zarr.open_array(tmp_path / name))


def test_arrays_of_zarr_in_memory():
    arrays = {name: zarr.create_array({}, data=X) for name in "ab"}
    assert_only_other_arrays_are_compared(arrays.get)


def test_variables_of_xarray():
    dataset = xr.Dataset({name: (("token", "feature"), X.copy()) for name in "ab"})
    assert_only_other_arrays_are_compared(dataset.get)
