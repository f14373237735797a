"""``name in file`` tells whether a file from ``cqsa.open`` has such an array."""

import os

import h5py
import netCDF4
import numpy as np
import pytest
import zarr
from support.cases.part_files import save_parts
from support.systems import needs_posix

import cqsa_arrays as cqsa

X = np.random.default_rng(0).standard_normal((40, 4), "f4")


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def present(file, *names):
    return [name for name in names if name in file]


@pytest.mark.parametrize("path", ["out.h5", "out.nc", "out.safetensors", "out.zarr"])
def test_the_arrays_of_an_output_are_in_it_before_they_are_used(path):
    cqsa.attention(X, X, X, out=path)
    file = cqsa.open(path)
    os.mkdir("empty")
    os.chdir("empty")
    assert present(file, "out", "lse", "/lse", "q", "absent", "lse/0", "", "/", 0, None) == ["out", "lse", "/lse"]
    assert list(file) == []


def test_other_spellings_and_other_types_count():
    np.savez("in.npz", query=X, key=X, value=X, labels=np.array(["a", "b"]))
    file = cqsa.open("in.npz")
    assert present(file, "q", "query", "labels", "Q") == ["q", "query", "labels"]
    assert list(file) == ["q", "k", "v"]


def test_links_of_hdf5_are_followed_and_groups_do_not_count():
    with h5py.File("other.h5", "w") as file:
        file["group/x"] = X
    with h5py.File("in.h5", "w") as file:
        file["group/x"] = X
        file["soft"] = h5py.SoftLink("/group/x")
        file["dangling"] = h5py.SoftLink("/gone")
        file["far"] = h5py.ExternalLink("other.h5", "/group")
    names = ("group/x", "soft", "far/x", "group", "dangling", "far", "far/y")
    assert present(cqsa.open("in.h5"), *names) == ["group/x", "soft", "far/x"]


def test_a_dimension_of_netcdf_counts_only_with_a_variable():
    with netCDF4.Dataset("in.nc", "w") as file:
        file.createDimension("time", 40)
        file.createDimension("feature", 4)
        file.createVariable("time", "f4", ("time",))[:] = X[:, 0]
    assert present(cqsa.open("in.nc"), "time", "feature") == ["time"]


@needs_posix("symbolic links")
def test_an_array_of_zarr_may_be_a_link():
    zarr.open_group("in.zarr", mode="w").create_group("group")
    zarr.save_array("x.zarr", X)
    os.symlink("../x.zarr", "in.zarr/x")
    assert present(cqsa.open("in.zarr"), "x", "group") == ["x"]


@pytest.mark.parametrize("path", ["*.h5", ["part-0.h5", "part-1.h5"]], ids=["pattern", "list"])
def test_each_part_must_have_the_array(path):
    x = save_parts(X, (15, 25))
    with h5py.File("part-0.h5", "a") as file:
        file["first"] = X
    cqsa.attention(x, x, x, out="out.h5")  # the pattern matches it, but it is no part
    file = cqsa.open(path)
    assert present(file, "x", "first", "lse") == ["x"]
    assert np.array_equal(file.x, X)


def test_an_array_that_cannot_be_reached_is_neither_present_nor_absent():
    with h5py.File("in.h5", "w") as file:
        file["x"] = X
        file["far"] = h5py.ExternalLink("missing.h5", "/x")
    file = cqsa.open("in.h5")
    assert "x" in file
    with pytest.raises(cqsa.StorageError, match=r"missing\.h5"):
        present(file, "far")
    os.remove("in.h5")
    with pytest.raises(cqsa.StorageError, match=r"in\.h5"):
        present(file, "x")
