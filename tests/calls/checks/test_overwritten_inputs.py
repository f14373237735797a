"""``out=`` is refused exactly if it has bytes of an input, whatever views or tables wrap the two."""

import mmap
import os
from collections import Counter

import h5py
import netCDF4
import numpy as np
import pandas as pd
import pytest
import scipy.sparse
import xarray
from support.cases.storage_files import normal
from support.systems import needs_linux

import cqsa_arrays as cqsa
from cqsa_arrays.system.platforms import host

X = normal((60, 4))
REFUSAL = "inputs are never overwritten"
asks_the_system = needs_linux("the list of mapped files")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.save("x.npy", X)


class Sliced:
    def __init__(self, array):
        self._array, self.shape, self.dtype = array, array.shape, array.dtype

    def __getitem__(self, key):
        return self._array[key]


def sparse(array):
    columns = np.tile(np.arange(4, dtype="i4"), 60)
    return scipy.sparse.csr_array((array.ravel(), columns, np.arange(0, 241, 4, dtype="i4")), copy=False)


def last_column(array, wrap=lambda column: column):
    """Only the last column of this table is a view of ``array``."""
    return pd.DataFrame({**{name: X[:, name].copy() for name in range(3)}, 3: wrap(array[:, 3])}, copy=False)


WRAPPERS = {
    "plain": np.asarray,
    "frame": lambda array: pd.DataFrame(array, copy=False),
    "last column": last_column,
    "nullable": lambda array: last_column(array, lambda x: pd.arrays.FloatingArray(x, np.zeros(60, bool))),
    "DataArray": xarray.DataArray,
    "masked": np.ma.masked_array,
    "DataArray of a frame": lambda array: xarray.DataArray(pd.DataFrame(array, copy=False)),
    "sparse": sparse,
    "strided": np.lib.stride_tricks.as_strided,
    "buffer": lambda array: np.asarray(array.data),
    "another library": Sliced,
}
VIEWS = {"itself": lambda array: array, "plain": np.asarray, "strided": np.lib.stride_tricks.as_strided}


def assert_refused(x, out):
    with pytest.raises(cqsa.ArgumentError, match=REFUSAL):
        cqsa.attention(x, x, x, out=out)
    assert np.array_equal(out, X)


@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.parametrize("system_tells", [True, False])
def test_an_input_is_recognised_behind_any_wrapper(wrapper, system_tells, monkeypatch):
    if not system_tells:
        monkeypatch.setattr(host, "mapped_file", lambda address: None)
    in_memory = X.copy()
    assert_refused(WRAPPERS[wrapper](in_memory), in_memory)
    x = WRAPPERS[wrapper](np.load("x.npy", mmap_mode="r"))
    for view in VIEWS.values():
        cqsa.attention(x, x, x, out=np.empty_like(X))  # a call that is remembered must not skip the check
        assert_refused(x, view(np.load("x.npy", mmap_mode="r+")))
    other = np.lib.format.open_memmap("other.npy", "w+", X.dtype, X.shape)
    np.testing.assert_allclose(cqsa.attention(x, x, x, out=other), cqsa.attention(X, X, X), atol=1e-5)


def test_a_view_of_a_map_is_recognised_as_a_named_input():
    for view in VIEWS.values():
        assert_refused("x.npy", view(np.load("x.npy", mmap_mode="r+")))


def test_a_private_map_changes_no_file():
    out = np.asarray(np.load("x.npy", mmap_mode="c"))
    np.testing.assert_allclose(cqsa.attention(*["x.npy"] * 3, out=out), cqsa.attention(X, X, X), atol=1e-5)
    assert np.array_equal(np.load("x.npy"), X)


@asks_the_system
def test_maps_that_numpy_has_not_made_or_whose_file_was_renamed():
    def mapped():
        with open("x.npy", "r+b") as file:
            return np.frombuffer(mmap.mmap(file.fileno(), 0), "f4", offset=128).reshape(X.shape)

    assert_refused(mapped(), mapped())
    assert_refused(np.from_dlpack(mapped()), np.load("x.npy", mmap_mode="r+"))
    x = np.load("x.npy", mmap_mode="r")
    os.rename("x.npy", "new name.npy")
    assert_refused(x, np.load("new name.npy", mmap_mode="r+"))


def test_random_slices_of_two_maps_are_refused_exactly_if_they_share_an_element():
    rng = np.random.default_rng(0)
    whole = normal((30, 12))
    reached = Counter()

    def random_slice(length, count):
        step = int(rng.integers(1, 3))
        start = int(rng.integers(length - step * (count - 1)))
        return slice(start, start + step * (count - 1) + 1, step)

    for case in range(40):
        np.save(f"{case}.npy", whole)
        read, written = ((random_slice(30, 10), random_slice(12, 3)) for _ in range(2))
        x = np.load(f"{case}.npy", mmap_mode="r")[read][:: rng.choice([1, -1])]
        expected = cqsa.map_rows(np.negative, np.array(x))
        x = WRAPPERS[rng.choice(["plain", "frame", "DataArray", "masked"])](x)
        out = np.load(f"{case}.npy", mmap_mode="r+")[written]
        shares = np.shares_memory(whole[read], whole[written])
        reached[shares, np.may_share_memory(whole[read], whole[written])] += 1
        if shares:
            with pytest.raises(cqsa.ArgumentError, match=REFUSAL):
                cqsa.map_rows(np.negative, x, out=out)
        else:
            assert np.array_equal(cqsa.map_rows(np.negative, x, out=out), expected)
        assert np.array_equal(np.load(f"{case}.npy")[read], whole[read])
    assert min(reached[True, True], reached[False, True]) >= 8


def test_two_results_in_two_maps_of_one_file():
    out = np.asarray(np.load("x.npy", mmap_mode="r+")), np.empty_like(X), np.asarray(np.load("x.npy", mmap_mode="r+"))
    with pytest.raises(cqsa.ArgumentError, match="its arrays share memory"):
        cqsa.attention_backward(X, X, X, X, out=out)


def mapped_dataset(file):
    return np.memmap("run.h5", "f4", "r", file["x"].id.get_offset(), X.shape)


def lazy(array):
    return pytest.importorskip("dask.array").from_array(array, chunks=25, name=False)


WAYS_TO_READ = {
    "frame over a map": lambda file: pd.DataFrame(mapped_dataset(file), copy=False),
    "view of a virtual dataset": lambda file: file["virtual"].astype("f4"),
    "dask over a virtual dataset": lambda file: lazy(file["virtual"]),
    "dask over an opened array": lambda file: lazy(cqsa.open("run.h5:/x")),
}


@pytest.fixture
def run_file():
    with h5py.File("run.h5", "w") as file:
        file["x"] = X
        file["y"] = 0 * X
        layout = h5py.VirtualLayout(X.shape, "f4")
        layout[:] = h5py.VirtualSource(".", "x", X.shape)
        file.create_virtual_dataset("virtual", layout)
    with h5py.File("run.h5", "r+") as file:
        yield file


@pytest.mark.parametrize("way", WAYS_TO_READ)
def test_a_data_set_is_recognised_behind_other_libraries(way, run_file):
    x = WAYS_TO_READ[way](run_file)
    assert_refused(x, run_file["x"])
    np.testing.assert_allclose(cqsa.attention(x, x, x, out=run_file["y"]), cqsa.attention(X, X, X), atol=1e-5)


def test_a_data_set_is_recognised_behind_pytables():
    tables = pytest.importorskip("tables")
    with h5py.File("run.h5", "w") as file:
        file["x"] = X
        offset = file["x"].id.get_offset()
    with tables.open_file("run.h5") as file:
        assert_refused(file.root.x, np.memmap("run.h5", "f4", "r+", offset, X.shape))


@pytest.mark.parametrize("reader", ["MFDataset", "scipy"])
def test_a_classic_netcdf_file_may_be_open_twice(reader):
    for number in range(2):
        data = xarray.Dataset(dict.fromkeys("xy", (("time", "site"), X)))
        data.to_netcdf(f"x-{number}.nc", format="NETCDF3_CLASSIC", unlimited_dims=["time"])
    opened = netCDF4.MFDataset("x-*.nc") if reader == "MFDataset" else xarray.open_dataset("x-1.nc", engine="scipy")
    with opened, netCDF4.Dataset("x-1.nc", "a") as file:
        with pytest.raises(cqsa.ArgumentError, match=REFUSAL):
            cqsa.attention(X, opened["x"], opened["x"], out=file["x"])
        cqsa.attention(X, opened["x"], opened["x"], out=file["y"])
        np.testing.assert_array_equal(file["x"][:], X)
        np.testing.assert_allclose(file["y"][:], cqsa.attention(X, X, X), atol=1e-5)
