"""Arrays that are read by slicing: of zarr, dask, xarray and netCDF4, in memory and in their own files."""

from __future__ import annotations

import re
from pathlib import Path

import dask.array
import netCDF4
import numpy as np
import pytest
import xarray
import zarr
from support.cases.input_formats import xarray_of
from support.cases.storage_files import normal
from support.command_line import run_command

import cqsa_arrays as cqsa
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.storage import describe, describe_argument

SHAPE, CHUNKS = (3, 200, 16), (1, 64, 16)
DIMS = ("head", "time", "feature")


def _zarr(array: np.ndarray, form: int = 3) -> zarr.Array:
    made = zarr.create_array(f"v{form}.zarr", shape=SHAPE, chunks=CHUNKS, dtype="f4", zarr_format=form, overwrite=True)
    made[:] = array
    return made


def _dask(array: np.ndarray) -> dask.array.Array:
    return dask.array.from_array(array, chunks=CHUNKS) * 1


def _netcdf(array: np.ndarray) -> Path:
    dataset = xarray.Dataset({"x": (DIMS, array)})
    dataset.to_netcdf("x.nc", encoding={"x": {"chunksizes": CHUNKS}})
    return Path("x.nc")


LIBRARIES = {
    "zarr 3": _zarr,
    "zarr 2": lambda array: _zarr(array, 2),
    "dask": _dask,
    "xarray": xarray_of,
    "xarray over dask": lambda array: xarray.DataArray(_dask(array), dims=DIMS),
    "xarray over netCDF4": lambda array: xarray.open_dataset(_netcdf(array))["x"],
    "xarray over h5netcdf": lambda array: xarray.open_dataset(_netcdf(array), engine="h5netcdf")["x"],
    "netCDF4": lambda array: netCDF4.Dataset(_netcdf(array)).variables["x"],
}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("library", LIBRARIES)
@pytest.mark.parametrize("layout", ["hnd", "nhd"])
def test_results_are_those_of_numpy_arrays(library, layout) -> None:
    array = normal(SHAPE)
    given = LIBRARIES[library](array)
    out = cqsa.attention(given, given, given, layout=layout)
    assert np.array_equal(out, cqsa.attention(array, array, array, layout=layout))
    assert isinstance(out, xarray.DataArray) == library.startswith("xarray")


@pytest.mark.parametrize("library", [name for name in LIBRARIES if name != "xarray"])
def test_chunks_are_read_once_and_no_more_than_needed(library) -> None:
    source = describe_argument(LIBRARIES[library](normal(SHAPE)), "q").tokens()
    assert source.cell == (1, *CHUNKS)
    out = np.empty((1, 1, 100, 16), "f4")
    source.read(Range(0, 1), Range(1, 2), Range(50, 150), out)
    assert source.bytes_read == out.nbytes


def test_a_dask_array_is_computed_block_by_block() -> None:
    computed = []

    def counted(block: np.ndarray) -> np.ndarray:
        computed.append(block.shape)
        return block

    array = normal((1, 4096, 64))
    lazy = dask.array.from_array(array, chunks=(1, 256, 64)).map_blocks(counted, dtype="f4", meta=np.empty((0, 0, 0)))
    out = cqsa.attention(lazy, array, array)
    assert np.array_equal(out, cqsa.attention(array, array, array))
    assert computed == [(1, 256, 64)] * (16 + 2 * 2)  # the first and the last chunk are compared first


def test_scaled_values_and_missing_ones_are_decoded() -> None:
    array = np.round(normal(SHAPE), 2)
    encoding = {"x": {"dtype": "i2", "scale_factor": 0.01, "_FillValue": -32768}}
    array[0, 5, 3] = np.nan
    xarray.Dataset({"x": (DIMS, array)}).to_netcdf("x.nc", encoding=encoding)
    for given in (netCDF4.Dataset("x.nc").variables["x"], xarray.open_dataset("x.nc")["x"]):
        source = describe_argument(given, "q").tokens()
        out = np.empty((1, *SHAPE))
        source.read(*(Range(0, length) for length in (1, 3, 200)), out)
        np.testing.assert_allclose(out[0], array, atol=1e-6)


def test_dimensions_and_coordinates_are_kept() -> None:
    coords = {"time": np.arange(200.0), "head": list("abc"), "feature": np.arange(16), "run": 7}
    q = xarray.DataArray(normal(SHAPE), dims=DIMS, coords=coords)
    out = cqsa.attention(q, q, q)
    assert (out.dims, set(out.coords)) == (DIMS, set(coords))
    v = xarray.DataArray(normal((3, 200, 4)), dims=("head", "time", "color"), coords={"color": list("rgba")})
    out = cqsa.attention(q, q, v)
    assert (out.dims, list(out.color.values)) == (("head", "time", "color"), list("rgba"))
    assert cqsa.attention(q, q, v.values).dims == ("head", "time", "value_dim")
    assert isinstance(cqsa.attention(q.values, q, v), np.ndarray)


@pytest.mark.parametrize("form", [2, 3])
def test_zarr_arrays_are_named_by_path(form) -> None:
    arrays = {name: normal(SHAPE, seed=seed) for seed, name in enumerate("qkv")}
    group = zarr.open_group("in.zarr", mode="w", zarr_format=form)
    for name, array in arrays.items():
        group.create_array(name, shape=SHAPE, chunks=CHUNKS, dtype="f4")[:] = array
    expected = cqsa.attention(*arrays.values())
    opened = cqsa.open("in.zarr")
    assert np.array_equal(opened.k[1, 20:30], arrays["k"][1, 20:30])
    assert np.array_equal(cqsa.attention("in.zarr/q", "in.zarr:k", opened.v), expected)
    assert [one.name for one in describe("in.zarr").datasets] == ["k", "q", "v"]
    out = cqsa.attention("in.zarr/q", "in.zarr/k", "in.zarr/v", out="out.h5", options=cqsa.Options(durable=True))
    assert np.array_equal(out, expected)
    assert cqsa.verify("out.h5").passed
    with pytest.raises(cqsa.ArgumentError, match=r"q: in\.zarr has no array x\. It has k, q and v"):
        cqsa.attention("in.zarr:x", "in.zarr/k", "in.zarr/v")
    with pytest.raises(cqsa.ArgumentError, match=r"q: in\.zarr needs the name of an array"):
        cqsa.attention("in.zarr", "in.zarr/k", "in.zarr/v")


def test_a_damaged_zarr_array_is_an_error() -> None:
    _zarr(normal(SHAPE))
    Path("v3.zarr/zarr.json").write_text('{"node_type": "array", "zarr_format": 3}')
    with pytest.raises(cqsa.StorageError, match=r"v3\.zarr is damaged"):
        cqsa.open("v3.zarr")


def test_damaged_chunks_are_an_error(capsys) -> None:
    _zarr(normal(SHAPE))
    next(path for path in Path("v3.zarr/c").rglob("*") if path.is_file()).write_bytes(b"xx")
    done = run_command(capsys, "attend", "--q", "v3.zarr", "--k", "v3.zarr", "--v", "v3.zarr", "-o", "out.h5")
    assert (done.code, done.err.count("\n")) == (2, 1)
    assert re.search(r"v3\.zarr: its slice .* cannot be read", done.err)


@pytest.mark.parametrize("out", ["v3.zarr/c/0/0/0", "v3.zarr/out.h5"])
def test_nothing_is_written_into_a_store(out, capsys) -> None:
    _zarr(normal(SHAPE))
    before = {path: path.read_bytes() for path in Path("v3.zarr").rglob("*") if path.is_file()}
    for command in (["attend", "--q", "v3.zarr", "--k", "v3.zarr", "--v", "v3.zarr"], ["convert", "v3.zarr"]):
        done = run_command(capsys, *command, "-o", out, "--overwrite")
        assert (done.code, "is inside the Zarr store" in done.err) == (2, True)
    assert {path: path.read_bytes() for path in Path("v3.zarr").rglob("*") if path.is_file()} == before


def test_numbers_of_masks_come_from_zarr_arrays_too() -> None:
    x, ids = normal((1, 60, 8)), np.repeat([0, 1], 30)
    zarr.create_array("ids.zarr", shape=(60,), dtype="i8")[:] = ids
    expected = cqsa.attention(x, x, x, mask=cqsa.segments(ids))
    assert np.array_equal(cqsa.attention(x, x, x, mask=cqsa.segments("ids.zarr")), expected)


def test_a_slice_of_another_shape_is_an_error() -> None:
    class Odd:
        shape, dtype = (50, 8), np.dtype("f4")

        def __getitem__(self, key):
            return np.zeros((3, 8), "f4")

    with pytest.raises(cqsa.StorageError, match=r"q: its slice .* has the shape \(3, 8\)"):
        cqsa.attention(Odd(), normal((50, 8)), normal((50, 8)))


@pytest.mark.parametrize("array", [zarr.zeros((5, 8), dtype="?"), dask.array.zeros((5, 8), dtype="c8")])
def test_other_elements_are_refused(array) -> None:
    with pytest.raises(cqsa.ArgumentError, match="q: found dtype"):
        cqsa.attention(array, array, array)


def test_an_output_that_shares_memory_with_an_input_is_refused() -> None:
    array = normal(SHAPE)
    given = xarray_of(array)
    with pytest.raises(
        cqsa.ArgumentError, match="out: it shares memory with an input, and inputs are never overwritten"
    ):
        cqsa.attention(given, given, given, out=array)
    assert cqsa.attention(given, given, given, out=np.empty_like(array)).shape == SHAPE


def test_unequal_chunks_are_read_in_whole_ones() -> None:
    lazy = dask.array.zeros((2, 900, 8), chunks=(1, (100, 400, 400), 8), dtype="f4")
    assert describe_argument(lazy, "q").tokens().cell == (1, 1, 400, 8)


def test_unknown_lengths_are_an_error() -> None:
    rows = dask.array.ones((50, 8), chunks=(10, 8), dtype="f4")
    some = rows[rows[:, 0] > 0]
    with pytest.raises(cqsa.ArgumentError, match=r"q: some of its lengths are unknown \(shape \(nan, 8\)\)"):
        cqsa.attention(some, rows, rows)


def test_lazy_arrays_may_call_attention_themselves() -> None:
    k = dask.array.from_array(normal((1, 64, 8)), chunks=(1, 16, 8)) * 1
    q = dask.array.map_blocks(lambda block: cqsa.attention(block, k, k), k, dtype="f4", meta=np.empty((0, 0, 0), "f4"))
    assert cqsa.attention(q, k, k).shape == (1, 64, 8)


@pytest.mark.parametrize("dtype", [object, np.dtypes.StringDType()], ids=str)
def test_slices_of_text_are_refused(dtype):
    class Texts:
        shape = (6, 3)
        dtype = np.dtype("float32")

        def __getitem__(self, key):
            return np.full(self.shape, "1", dtype)[key]

    with pytest.raises(cqsa.StorageError, match="instead of float32"):
        cqsa.layer_norm(Texts())
