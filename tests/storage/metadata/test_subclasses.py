"""A subclass of a library's array is read and protected like that array."""

import dask.array as da
import h5py
import netCDF4
import numpy as np
import pandas as pd
import pytest
import xarray as xr
import zarr

import cqsa_arrays as cqsa
from cqsa_arrays.storage.metadata.conventions import library_of

X = np.random.default_rng(0).standard_normal((20, 2))


class Field(xr.DataArray):
    __slots__ = ()


class Table(pd.DataFrame):
    pass


class Lazy(da.Array):
    __slots__ = ()


class Dataset(h5py.Dataset):
    pass


class Store(zarr.Array):
    pass


@pytest.fixture(autouse=True)
def short_variable(tmp_path, monkeypatch):
    """Write a variable whose last row has netCDF's default fill value."""
    monkeypatch.chdir(tmp_path)
    with netCDF4.Dataset("in.nc", "w") as file:
        file.createDimension("time", 20)
        file.createDimension("d", 2)
        file.createVariable("x", "f4", ("time", "d"))[:19] = X[:19]
        file.createVariable("other", "f4", ("time", "d"))[:] = X


def as_field(array):
    return Field(array.variable, name="x", fastpath=True, coords={}, indexes={})


def as_lazy(array):
    return Lazy(array.dask, array.name, array.chunks, array.dtype)


def test_the_default_fill_value_is_no_data():
    with xr.open_dataset("in.nc") as file, pytest.raises(cqsa.ArgumentError, match="default _FillValue"):
        cqsa.attention(X, X, as_field(file.x))
    with h5py.File("in.nc") as file:
        assert np.isnan(cqsa.attention(X, X, Dataset(file["x"].id))).all()


def test_its_file_is_not_overwritten():
    with xr.open_dataset("in.nc") as file, pytest.raises(cqsa.ArgumentError, match="also holds /other"):
        cqsa.attention(X, X[:19], as_field(file.x[:19]), out="in.nc", options=cqsa.Options(overwrite=True))


@pytest.mark.parametrize("wrap", [Field, as_lazy])
def test_new_draws_in_each_slice_are_refused(wrap):
    # Unseeded on purpose: two computes must differ.
    draws = da.ones((20, 2), chunks=10).map_blocks(
        lambda block: np.random.default_rng().random(block.shape), dtype="f8"
    )
    with pytest.raises(cqsa.ArgumentError):
        cqsa.attention(X, X, wrap(draws))


def test_a_zarr_array_is_unpacked():
    packed = zarr.create_array("x.zarr", data=np.full((20, 2), 4, "i2"), attributes={"scale_factor": 0.5})
    store = Store(zarr.AsyncArray(packed.metadata, packed.store_path))
    np.testing.assert_allclose(cqsa.attention(X, X, store), 2)


def test_one_with_its_own_slices_is_not_unpacked_twice():
    class Unpacking(zarr.Array):
        def __getitem__(self, key):
            return super().__getitem__(key) * self.attrs["scale_factor"]

    packed = zarr.create_array("x.zarr", data=X, attributes={"scale_factor": 0.5})
    with pytest.raises(cqsa.ArgumentError, match="not applied here"):
        cqsa.attention(X, X, Unpacking(zarr.AsyncArray(packed.metadata, packed.store_path)))


def test_its_values_are_those_of_its_base():
    for v in (Field(X), Table(X), as_lazy(da.from_array(X, 10))):
        np.testing.assert_allclose(cqsa.attention(X, X, v), cqsa.attention(X, X, X))


def test_a_backend_of_xarray_keeps_its_own_library():
    class Backend(xr.backends.BackendArray):
        __slots__ = ()

    assert library_of(Table(X)) == "pandas"
    assert library_of(Backend()) != "xarray"
