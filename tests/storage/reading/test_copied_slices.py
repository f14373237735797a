"""A slice of an opened array is a copy, so it survives its file. Only a very large one is a view."""

import tracemalloc
from pathlib import Path

import dask.array as da
import h5py
import numpy as np
import pytest
import zarr
from support.cases.storage_files import normal

import cqsa_arrays as cqsa
from cqsa_arrays.storage import describe_argument
from cqsa_arrays.storage.opening import disk_array

X = normal((40, 6))
KEYS = [..., (), 3, None, True, slice(5), slice(None, None, -2), (..., 2), (1, 2, ...), [4, 1], X > 0, slice(0)]


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def in_hdf5(attributes=(), **settings):
    with h5py.File("x.h5", "w") as file:
        file.create_dataset("x", data=X, **settings).attrs.update(attributes)
    return "x.h5:/x"


FORMS = {
    "npy": lambda: np.save("x.npy", X) or "x.npy",
    "fortran": lambda: np.save("x.npy", np.asfortranarray(X)) or "x.npy",
    "reversed": lambda: np.save("x.npy", X.T.copy()) or "x.npy.T",
    "npz": lambda: np.savez("x.npz", x=X) or "x.npz:x",
    "compressed npz": lambda: np.savez_compressed("x.npz", x=X) or "x.npz:x",
    "raw": lambda: X.tofile("x.bin") or f"x.bin:40x6:{X.dtype}",
    "parts": lambda: np.save("x-0.npy", X) or "x-*.npy",
    "hdf5": in_hdf5,
    "fill value": lambda: in_hdf5({"_FillValue": X.dtype.type(-999)}),
    "chunks": lambda: in_hdf5(chunks=(8, 6)),
}


@pytest.mark.parametrize("form", FORMS)
def test_slices_keep_their_values_when_the_file_is_written(form):
    opened = cqsa.open(FORMS[form]())
    slices = [opened[key] for key in KEYS]
    rows = list(opened)
    for path in Path().iterdir():
        with path.open("r+b") as file:
            file.write(bytes(path.stat().st_size))
    for key, values in zip(KEYS, slices, strict=True):
        np.testing.assert_array_equal(values, X[key], strict=True)
        assert values.flags.writeable
    np.testing.assert_array_equal(rows, X)


@pytest.mark.parametrize(
    "stored",
    [
        FORMS["chunks"],
        FORMS["parts"],
        lambda: in_hdf5({"_FillValue": X[3, 3]}),
        lambda: in_hdf5({"add_offset": 1.0}),
        lambda: zarr.create_array("x.zarr", data=X) and "x.zarr",
    ],
    ids=["chunks", "parts", "missing value", "packed", "zarr"],
)
def test_a_view_is_refused_before_anything_is_copied(stored, monkeypatch):
    opened = cqsa.open(stored())
    monkeypatch.setattr(cqsa.DiskArray, "read_without_copy", None)
    with pytest.raises(ValueError, match="cannot be viewed without a copy"):
        np.asarray(opened, copy=False)


def test_an_empty_dataset_needs_no_copy():
    with h5py.File("empty.h5", "w") as file:
        file["x"] = X[:0]
    assert np.asarray(cqsa.open("empty.h5:/x"), copy=False).shape == X[:0].shape


def test_a_slice_of_zarr_can_be_changed():
    zarr.create_array("x.zarr", data=X)
    opened = cqsa.open("x.zarr")
    opened[:5][...] = 0
    np.testing.assert_array_equal(opened[...], X)


def test_a_slice_trims_its_own_file():
    np.save("x.npy", X)
    values = cqsa.open("x.npy")[:25]
    assert values.flags.owndata  # else the next line may crash the process
    np.save("x.npy", values)
    np.testing.assert_array_equal(np.load("x.npy"), X[:25])


def test_only_a_slice_of_more_than_a_quarter_of_the_memory_is_a_view(monkeypatch):
    monkeypatch.setattr(disk_array, "machine_bytes", lambda: 4 * X[:10].nbytes)
    opened = cqsa.open(FORMS["npy"]())
    view = opened[:11]
    assert not view.flags.writeable
    assert np.shares_memory(view, opened[...])
    for copy in (opened[:10], opened[::4], np.asarray(opened)):
        assert not np.shares_memory(copy, view)


@pytest.mark.parametrize(
    "call",
    [
        lambda x: cqsa.log_sum_exp(x[:2], x, memory="4MiB"),
        lambda x: cqsa.log_sum_exp(x[:2], np.asarray(x, copy=False)[1:], memory="8MiB"),
        lambda x: cqsa.log_sum_exp(x[:2], da.from_array(x, "1MiB")[1:], memory="32MiB"),
        lambda x: x == 0,
        lambda _: describe_argument(np.load("x.npy", mmap_mode="r"), "k").shared_name(),
    ],
    ids=["opened", "view", "dask", "equality", "map on a cluster"],
)
def test_calls_and_lazy_slices_do_not_copy_the_array(call):
    np.save("x.npy", np.ones((1 << 16, 64)))
    opened = cqsa.open("x.npy")
    call(opened)  # compiles
    tracemalloc.start()
    try:
        call(opened)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < opened.nbytes / 2
