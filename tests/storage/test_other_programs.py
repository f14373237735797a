"""Files and arrays of other programs, written by those programs; and outputs that they read."""

from __future__ import annotations

import itertools
import json
import os

import anndata
import h5py
import numpy as np
import pytest
import tables
import tensorstore
import xarray
import zarr
from support.cases.storage_files import normal
from support.command_line import run_command

import cqsa_arrays as cqsa
from cqsa_arrays.storage import describe_argument

SHAPE, CHUNKS = (3, 200, 16), (1, 64, 16)
DIMS = ("head", "time", "feature")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("driver", ["zarr", "zarr3", "n5"])
def test_tensorstore(driver) -> None:
    array = normal(SHAPE)
    place = {"driver": driver, "kvstore": {"driver": "file", "path": "x.zarr"}}
    chunks = tensorstore.ChunkLayout(chunk_shape=CHUNKS)
    made = tensorstore.open(place, create=True, dtype="float32", shape=SHAPE, chunk_layout=chunks).result()
    made[:] = array
    assert describe_argument(made, "q").tokens().cell == (1, *CHUNKS)
    for given in (made, "x.zarr")[: 1 if driver == "n5" else 2]:
        assert np.array_equal(cqsa.attention(given, given, given), cqsa.attention(array, array, array))


def test_pytables(capsys) -> None:
    arrays = {name: normal(SHAPE, seed=seed) for seed, name in enumerate("qkv")}
    with tables.open_file("in.h5", "w") as file:
        file.create_array("/", "q", arrays["q"])
        file.create_carray("/", "k", obj=arrays["k"], filters=tables.Filters(5, "zlib", shuffle=True))
        rows = file.create_earray("/", "v", tables.Float32Atom(), (3, 0, 16))
        rows.append(arrays["v"])
    expected = cqsa.attention(*arrays.values())
    assert run_command(capsys, "attend", "in.h5", "-o", "out.h5").code == 0
    with tables.open_file("out.h5") as file:
        assert np.array_equal(file.root.out[...], expected)
    with tables.open_file("in.h5") as file:
        assert np.array_equal(cqsa.attention(file.root.q, file.root.k, file.root.v), expected)


def test_anndata() -> None:
    cells, reduced = normal((200, 16)), normal((200, 5))
    made = anndata.AnnData(X=cells, obsm={"X_pca": reduced})
    made.write_h5ad("cells.h5ad")
    expected = cqsa.attention(cells, cells, reduced)
    assert np.array_equal(cqsa.attention("cells.h5ad:/X", "cells.h5ad:/X", "cells.h5ad:/obsm/X_pca"), expected)
    opened = anndata.read_h5ad("cells.h5ad", backed="r")
    assert np.array_equal(cqsa.attention(opened.X, opened.X, opened.obsm["X_pca"]), expected)
    opened.file.close()


@pytest.mark.parametrize("engine", ["h5netcdf", "netcdf4"])
@pytest.mark.parametrize("durable", [False, True])
def test_outputs_keep_the_names_of_dimensions(engine, durable) -> None:
    """All lengths are equal: where they differ, libraries find the names without being told which axis has which."""
    array = normal((4, 4, 4))
    q = xarray.DataArray(array, dims=DIMS, name="x")
    v = xarray.DataArray(normal((4, 4, 4), seed=1), dims=("head", "time", "color"))
    q.to_netcdf("in.nc", engine=engine)
    for given in (q, "in.nc:/x"):
        options = cqsa.Options(durable=durable, overwrite=True)
        cqsa.attention(given, array, v, out="out.h5", options=options)
        with xarray.open_dataset("out.h5", engine=engine) as found:
            assert (found["out"].dims, found["lse"].dims) == ((*DIMS[:2], "color"), DIMS[:2])
            assert np.array_equal(found["out"], cqsa.attention(array, array, v))


@pytest.mark.parametrize(
    "dims",
    [
        ("out", "t", "d"),
        ("a/b", "a_b", "d"),
        ("q", "t", "d"),
        ("", "t", "d"),
        (".", "t", "d"),
        ("a\0b", "t", "d"),
        (0, 1, 2),
    ],
)
def test_names_that_no_data_set_can_have_are_left_out(dims) -> None:
    q = xarray.DataArray(normal(SHAPE), dims=dims)
    assert cqsa.attention(q, q, q).dims == dims
    cqsa.attention(q, q, q, out="out.h5")
    assert cqsa.open("out.h5")["out"].shape == SHAPE
    assert list(xarray.open_dataset("out.h5", engine="h5netcdf", phony_dims="sort")) == ["lse", "out"]


def test_dimensions_of_open_files_are_known(capsys) -> None:
    array = xarray.DataArray(normal(SHAPE), dims=DIMS, name="q")
    array.to_netcdf("in.nc", engine="h5netcdf")
    stored = zarr.create_array("in.zarr", shape=SHAPE, dtype="f4", dimension_names=DIMS)
    with h5py.File("in.nc") as file:
        for given in (file["q"], stored, "in.zarr"):
            cqsa.attention(given, array.values, array.values, out="out.h5", options=cqsa.Options(overwrite=True))
            with xarray.open_dataset("out.h5", engine="h5netcdf") as found:
                assert found["out"].dims == DIMS
    listed = json.loads(run_command(capsys, "info", "out.h5", "--json").out)["datasets"]
    assert [one["name"] for one in listed] == ["/lse", "/out"]


@pytest.mark.parametrize("remove", [False, True])
def test_data_sets_whose_scales_are_missing_are_read(remove) -> None:
    """As after copying one out of a netCDF file."""
    array = xarray.DataArray(normal(SHAPE), dims=DIMS, name="q")
    array.to_netcdf("in.nc", engine="h5netcdf")
    with h5py.File("in.nc", "r+") as file, h5py.File("copy.h5", "w") as copy:
        if remove:
            del file["time"]
        file.copy("q", copy)
    for path in ("in.nc", "copy.h5"):
        assert np.array_equal(cqsa.open(path).q, array)


def test_a_change_of_a_tensorstore_with_a_relative_path_is_noticed() -> None:
    place = {"driver": "zarr", "kvstore": {"driver": "file", "path": "x.zarr"}}
    stored = tensorstore.open(place, create=True, dtype="float32", shape=(40, 8)).result()
    stored[:] = 1
    times = itertools.count(1)

    def touching(rows):
        os.utime("x.zarr/.zarray", (1, next(times)))
        return rows

    with pytest.raises(cqsa.StorageError, match="during the call"):
        cqsa.map_rows(touching, stored)
