"""The chunk cache of a variable of netCDF4 holds one chunk while a call reads it, and is the caller's afterwards."""

import netCDF4
import numpy as np
import pytest
import xarray
from support.cases.storage_files import normal

import cqsa_arrays as cqsa
from cqsa_arrays.storage.libraries import netcdf_cache, sliced
from cqsa_arrays.system.library_internals import xarray_wrapped

X = normal((2, 1000, 16))
CHUNK_BYTES = 100 * 16 * 4
OWN_CACHE = (5 << 20, 101, 0.5)


@pytest.fixture
def path(tmp_path):
    with netCDF4.Dataset(tmp_path / "x.nc", "w") as file:
        for name, length in zip(("head", "token", "feature"), X.shape, strict=True):
            file.createDimension(name, length)
        for name in ("x", "feature"):
            file.createVariable(name, "f4", ("head", "token", "feature"), zlib=True, chunksizes=(1, 100, 16))[:] = X
    return tmp_path / "x.nc"


def cache_sizes(monkeypatch, variable, fails=False):
    """Return a set that collects the size of the cache of ``variable`` during each slice."""
    sizes = set()
    stored_slice = sliced._stored_slice

    def recorded(*arguments):
        sizes.add(variable.get_var_chunk_cache()[0])
        if fails:
            raise OSError("damaged")
        return stored_slice(*arguments)

    monkeypatch.setattr(sliced, "_stored_slice", recorded)
    return sizes


def attend(x):
    return np.asarray(cqsa.attention(x, x, x, mask=cqsa.window(4, 0), device="cpu"))


@pytest.mark.parametrize("mode", ["r", "a"])
def test_the_cache_holds_one_chunk_during_each_slice(path, mode, monkeypatch):
    with netCDF4.Dataset(path, mode) as file:
        file["x"].set_var_chunk_cache(*OWN_CACHE)
        sizes = cache_sizes(monkeypatch, file["x"])
        assert np.allclose(attend(file["x"]), attend(X), atol=1e-5)
        assert sizes == {CHUNK_BYTES}
        assert file["x"].get_var_chunk_cache() == OWN_CACHE


@pytest.mark.parametrize("is_renamed", [False, True])
def test_a_variable_that_is_or_was_named_like_a_dimension_stays_usable(path, is_renamed):
    if is_renamed:
        with netCDF4.Dataset(path, "a") as file:
            file.renameDimension("feature", "channel")
    with netCDF4.Dataset(path, "a") as file:
        result = attend(file["feature"])
        assert np.allclose(result, attend(X), atol=1e-5)
        assert np.array_equal(file["feature"][...], X)
        cqsa.attention(X, X, X, mask=cqsa.window(4, 0), device="cpu", out=file["feature"])
        assert np.allclose(file["feature"][...], result, atol=1e-5)


def test_the_cache_is_restored_after_an_error(path, monkeypatch):
    with netCDF4.Dataset(path) as file:
        file["x"].set_var_chunk_cache(*OWN_CACHE)
        sizes = cache_sizes(monkeypatch, file["x"], fails=True)
        with pytest.raises(cqsa.StorageError, match="damaged"):
            attend(file["x"])
        assert sizes == {CHUNK_BYTES}
        assert file["x"].get_var_chunk_cache() == OWN_CACHE


def test_the_heap_gives_dropped_chunks_back_now_and_then(path, monkeypatch):
    releases = []
    monkeypatch.setattr(netcdf_cache, "MAX_DROPPED_BYTES", 4 * CHUNK_BYTES)
    monkeypatch.setattr(netcdf_cache.host, "release_free_memory", lambda: releases.append(1))
    with netCDF4.Dataset(path) as file:
        cache = netcdf_cache.input_cache(file["x"])
        for _ in range(12):
            with cache.limited():
                file["x"][0, :100]
    assert len(releases) == 2


SELECTIONS = {
    "whole": (lambda x: x, CHUNK_BYTES),
    "one head": (lambda x: x[1, 50:], CHUNK_BYTES),
    "transposed": (lambda x: x.transpose().transpose(), CHUNK_BYTES),
    "uneven": (lambda x: x[:, [0, 1, 500, 999]], OWN_CACHE[0]),
    "unknown chunks": (lambda x: x if x is X else x.drop_encoding(), OWN_CACHE[0]),
}


@pytest.mark.parametrize("selection", SELECTIONS)
def test_the_cache_behind_xarray_is_limited_only_if_slices_have_whole_chunks(path, selection, monkeypatch):
    select, size_bytes = SELECTIONS[selection]
    with xarray.open_dataset(path, drop_variables="feature") as dataset:
        variable = dataset["x"]
        while not isinstance(variable, netCDF4.Variable):
            variable = xarray_wrapped(variable)
        variable.set_var_chunk_cache(*OWN_CACHE)
        sizes = cache_sizes(monkeypatch, variable)
        assert np.allclose(attend(select(dataset["x"])), attend(select(X)), atol=1e-5)
        assert sizes == {size_bytes}
        assert variable.get_var_chunk_cache() == OWN_CACHE


def test_a_file_that_xarray_closes_after_each_slice_is_read(path):
    store = xarray.backends.NetCDF4DataStore.open(path, autoclose=True)
    with xarray.open_dataset(store, drop_variables="feature") as dataset:
        assert np.allclose(attend(dataset["x"]), attend(X), atol=1e-5)


@pytest.mark.parametrize("argument", ["mask", "bias"])
def test_verify_keeps_the_cache_for_single_rows_of_pairs(tmp_path, argument, monkeypatch):
    x = X[0, :200]
    pairs = normal((200, 200)) if argument == "bias" else normal((200, 200)) > -1
    xarray.Dataset({"pairs": (("query", "key"), pairs)}).to_netcdf(
        tmp_path / "pairs.nc", encoding={"pairs": {"zlib": True, "chunksizes": (100, 50)}}
    )
    out = cqsa.attention(x, x, x, device="cpu", **{argument: pairs})
    with xarray.open_dataset(tmp_path / "pairs.nc") as dataset:
        variable = dataset["pairs"]
        while not isinstance(variable, netCDF4.Variable):
            variable = xarray_wrapped(variable)
        variable.set_var_chunk_cache(*OWN_CACHE)
        sizes = cache_sizes(monkeypatch, variable)
        assert cqsa.verify(out, x, x, x, **{argument: dataset["pairs"]}).passed
        assert sizes == {OWN_CACHE[0]}
