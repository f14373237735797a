"""Data as people have it: any real type, either byte order, Fortran order, vectors and lists."""

from contextlib import closing

import dask.array
import h5py
import numpy as np
import pytest
import xarray
import zarr
from support.cases.box_arrays import zarr_format_for
from support.cases.dense import assert_close, assert_job, dense
from support.cases.storage_files import BFLOAT16, normal, peak_bytes, read, reset_peak, resident_bytes
from support.command_line import run_command
from support.fresh_process import in_fresh_process

import cqsa_arrays as cqsa
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.storage import converted, describe_argument

Q, K, V = 2 * normal((3, 24, 4))


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def in_npy(name, array):
    np.save(name, array)
    return f"{name}.npy"


def in_hdf5(name, array, **options):
    with h5py.File(f"{name}.h5", "w") as file:
        file.create_dataset("x", data=array, **options)
    return f"{name}.h5:/x"


def in_zarr(name, array):
    zarr.create_array(f"{name}.zarr", data=array, zarr_format=zarr_format_for(array))
    return f"{name}.zarr"


FORMATS = {
    "npy": in_npy,
    "Fortran": lambda name, array: in_npy(name, np.asfortranarray(array)),
    "HDF5": in_hdf5,
    "gzip": lambda name, array: in_hdf5(name, array, compression="gzip", shuffle=True),
    "Zarr": in_zarr,
}


@pytest.mark.parametrize(
    ("dtypes", "common", "tolerance"),
    [
        (("f4", "f8", "f4"), "f8", 1e-13),
        (("f2", BFLOAT16, "f2"), "f4", 2e-5),
        ((">f4", ">f4", ">f4"), "f4", 2e-5),
        (("i1", "i2", "i1"), "f8", 1e-13),
        (("f4", "f4", "i8"), "f8", 1e-13),
        (("i1", "f2", "f2"), "f2", 1e-3),
        ((BFLOAT16, "i1", "i1"), BFLOAT16, 1e-2),
    ],
    ids=str,
)
def test_types_are_promoted(dtypes, common, tolerance):
    arrays = [array.astype(dtype) for array, dtype in zip((Q, K, V), dtypes, strict=True)]
    for _ in range(3):  # repeated calls take a shorter path
        out = cqsa.attention(*arrays)
        assert out.dtype == common
        assert_close(out, dense(*arrays), tolerance)
    assert f"read as {out.dtype}" in str(cqsa.plan(*arrays))


@pytest.mark.parametrize("form", FORMATS)
def test_mixed_files_are_resumed_verified_and_converted(form, capsys):
    arrays = {"q": Q.astype("f2"), "k": K.astype(">f4"), "v": V.astype(">i2"), "bias": normal((24, 24), "f8")}
    q, k, v, bias = (FORMATS[form](*item) for item in arrays.items())
    assert np.array_equal(cqsa.open(k)[3:, 1], K[3:, 1])
    assert_job(dense(**arrays), q, k, v, bias=bias)
    assert run_command(capsys, "convert", "--q", q, "--k", k, "--v", v, "-o", "copy.h5").code == 0
    for name, dtype in zip("qkv", ("f2", "f4", "f4"), strict=True):
        np.testing.assert_array_equal(cqsa.open("copy.h5")[name][...], arrays[name].astype(dtype), strict=True)


@pytest.mark.parametrize("hidden", [-np.inf, np.finfo("f8").min, -(10**9)])
def test_a_wider_bias_is_rounded_to_the_scores(hidden):
    seen = np.tri(24, dtype=bool)
    inputs = [in_npy(*item) for item in zip("qkv", (Q, K, V), strict=True)]
    assert_job(dense(Q, K, V, seen), *inputs, bias=in_npy("bias", np.where(seen, 0, hidden)))
    assert cqsa.open("out.h5").out.dtype == "f4"


@pytest.mark.parametrize(
    "wrap",
    [np.asarray, list, xarray.DataArray, dask.array.from_array, zarr.array, lambda y: cqsa.open(in_npy("y", y))],
)
def test_a_vector_has_one_number_for_each_token(wrap):
    column = V[:, :1]
    y = wrap(column.flatten())
    assert_close(cqsa.attention(Q, K, y, bias=y), dense(Q, K, column, bias=column.T))
    for _ in range(3):
        assert_close(cqsa.attention(y, y, V), dense(column, column, V))


def test_uint16_holds_integers_unless_it_is_marked():
    pixels = (9000 * abs(V) % 65536).astype("u2")
    pixels.tofile("v.bin")
    for v in (pixels, "v.bin:24x4:uint16", *(write(name, pixels) for name, write in FORMATS.items())):
        assert_close(cqsa.attention(Q, K, v), dense(Q, K, pixels))
    with pytest.raises(cqsa.ArgumentError, match=r"view\(ml_dtypes.bfloat16\)"):
        cqsa.attention(Q, K, xarray.DataArray(pixels, attrs={"dtype": "bfloat16"}))


def test_a_job_of_vectors():
    y = np.arange(24) % 5
    assert_job(dense(*[y[:, None]] * 3), *[in_npy("y", y)] * 3)


@pytest.mark.parametrize("unit", [1, 2**30])
def test_integer_times_keep_their_digits(unit):
    times = 1_700_000_000 + np.random.default_rng(0).integers(0, 60_000, 50)
    expected = np.log(np.exp(-(((times[:, None] - times) / 3600) ** 2) / 2).sum(1))
    assert_close(cqsa.log_sum_exp(times * unit, times * unit, score=cqsa.gaussian(3600 * unit)), expected, 1e-9)


def test_extreme_bandwidths_need_float64():
    with pytest.raises(cqsa.ArgumentError, match="Pass float64 points"):
        cqsa.log_sum_exp(Q, K, score=cqsa.gaussian(1e30))


@pytest.mark.parametrize("layout", ["bhnd", "bnhd"])
def test_any_block_of_a_fortran_array(layout):
    array = normal((2, 3, 50_000, 2))
    in_npy("x", np.asfortranarray(array if layout == "bhnd" else array.swapaxes(1, 2)))
    for given in (cqsa.open("x.npy"), np.load("x.npy", mmap_mode="r"), np.load("x.npy")):
        with closing(describe_argument(given, "k").tokens(layout)) as source:
            assert np.array_equal(read(source), array)
            block = Range(1, 2), Range(1, 3), Range(77, 9000)
            assert np.array_equal(read(source, "f8", block), array[1:, 1:, 77:9000])


def _excess_bytes(references):
    """Return by how much reading each float64 array as float32 exceeds the memory that its source declares."""
    excess = []
    for array in (*map(cqsa.open, references), np.load(references[0], mmap_mode="r")):
        source = converted(describe_argument(array, "bias").tokens(), np.dtype("f4"), "bias")
        out = np.ones(source.shape, "f4")
        reset_peak()
        before = resident_bytes()
        source.read(*(Range(0, length) for length in source.shape[:3]), out)
        excess.append(peak_bytes() - before - source.staging_bytes(out.dtype) - source.held_bytes)
        assert not out.any()
    return excess


def test_nothing_is_converted_whole():
    zeros = np.zeros((1 << 18, 8), ">f8", order="F")
    np.savez_compressed("x", x=zeros)
    assert max(in_fresh_process(_excess_bytes, [in_npy("x", zeros), "x.npz:x"])) < 1 << 20
