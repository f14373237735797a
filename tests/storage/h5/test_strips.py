"""Chunks without filters, as tools choose them by default, are read exactly, in few calls and in little memory."""

import math
from collections import Counter
from contextlib import closing
from pathlib import Path

import h5py
import netCDF4
import numpy as np
import pytest
import xarray
from support.cases.storage_files import normal, read
from support.fresh_process import in_fresh_process
from support.peak import added_by

import cqsa_arrays as cqsa
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.storage import describe_argument, full_hash
from cqsa_arrays.storage.base.tiles import intersection, key_of, shape_of
from cqsa_arrays.storage.h5 import chunked, slabs, strips

MIB = 1 << 20
COUNTERS = Path("/proc/self/io")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def random_case(rng):
    """Return a shape, a chunk that may be longer than its axes, and a box."""
    shape = tuple(int(n) for n in rng.integers(1, [400, 30, 9][: rng.integers(1, 4)]))
    shape = tuple(int(n) for n in rng.permutation(shape))
    chunk = tuple(int(rng.integers(1, n + 3)) for n in shape)
    starts = [int(rng.integers(n)) * int(rng.integers(2)) for n in shape]
    stops = [max(int(rng.integers(a + 1, n + 1)), n * int(rng.integers(2))) for a, n in zip(starts, shape, strict=True)]
    return shape, chunk, tuple(map(Range, starts, stops))


def test_strips_hold_each_element_once(monkeypatch):
    monkeypatch.setattr(strips, "STRIP_BYTES", 2000)
    monkeypatch.setattr(strips, "CALL_BYTES", 1000)
    rng = np.random.default_rng(0)
    widened = 0
    for _ in range(300):
        shape, chunk, box = random_case(rng)
        counts = np.zeros(shape, int)
        for strip in strips.PlainChunks(shape, chunk, 4).strips(box):
            assert 4 * math.prod(shape_of(strip)) <= 2000
            assert all(axis.stop <= length for axis, length in zip(strip, shape, strict=True))
            counts[key_of(intersection(strip, box))] += 1
            widened += intersection(strip, box) != strip
        assert (counts[key_of(box)] == 1).all()
    assert widened > 50


@pytest.mark.parametrize("cache_bytes", [0, 4000, MIB])
def test_random_boxes_are_read_as_h5py_reads_them(cache_bytes, monkeypatch):
    """The file is open for writing, and some chunks are unwritten or only in HDF5's cache."""
    reached = Counter()
    usual = slabs._SlabReader._from_whole_chunk
    monkeypatch.setattr(slabs._SlabReader, "_from_whole_chunk", lambda *given: reached.update("w") or usual(*given))
    monkeypatch.setattr(strips, "CALL_BYTES", 4000)
    rng = np.random.default_rng(cache_bytes)
    with h5py.File("x.h5", "w", rdcc_nbytes=cache_bytes) as file:
        for number in range(60):
            shape, chunk, box = random_case(rng)
            dtype = np.dtype(rng.choice(["f2", "f4", ">f4", "i1"]))
            unlimited = (None,) * len(shape)
            stored = file.create_dataset(str(number), shape, dtype, chunks=chunk, maxshape=unlimited, fillvalue=7)
            written = int(rng.integers(shape[0] // 2, shape[0] + 1))
            stored[:written] = (9 * normal(shape)[:written]).astype(dtype)
            out = np.empty(shape_of(box), rng.choice([dtype, np.dtype("f8")]), order=rng.choice(["C", "F"]))
            slabs.read_slab(stored, [axis.start for axis in box], out, dtype=dtype)
            assert np.array_equal(out, stored[key_of(box)])
    assert (reached["w"] > 10) is (cache_bytes < MIB)


def told_the_shape(x):
    with h5py.File("x.h5", "w") as file:
        file.create_dataset("x", data=x, chunks=True)


def appended(x):
    with h5py.File("x.h5", "w") as file:
        stored = file.create_dataset("x", (0, *x.shape[1:]), x.dtype, maxshape=(None, *x.shape[1:]))
        stored.resize(len(x), axis=0)
        stored[...] = x


def by_xarray(x):
    xarray.DataArray(x, name="x").to_netcdf("x.h5", engine="h5netcdf", unlimited_dims=["dim_0"])


def by_netcdf4(x):
    with netCDF4.Dataset("x.h5", "w") as file:
        names = [file.createDimension(f"dim_{axis}", length).name for axis, length in enumerate(x.shape)]
        file.createVariable("x", x.dtype, names, chunksizes=[-(-n // 2) for n in x.shape])[...] = x


def read_calls():
    return int(COUNTERS.read_text(encoding="utf-8").partition("syscr:")[2].split()[0])


def read_all(x):
    with closing(cqsa.open("x.h5:/x").source()) as source:
        assert np.array_equal(read(source).reshape(x.shape), x)


def hash_all(x):
    with closing(cqsa.open("x.h5:/x").source()) as source:
        assert full_hash(source) == full_hash(describe_argument(x, "x").tokens())


def compare(x):
    assert cqsa.compare(cqsa.open("x.h5:/x"), x, tolerance=0.0).passed


@pytest.mark.skipif(not COUNTERS.exists(), reason="needs /proc to count system calls")
@pytest.mark.parametrize("shape", [(8000, 64), (8000, 50), (4, 2, 1000, 64)], ids=str)
@pytest.mark.parametrize("write", [told_the_shape, appended, by_xarray, by_netcdf4])
def test_default_chunks_take_few_system_calls(write, shape):
    """HDF5 by itself makes one for each row of each chunk. With 50 columns, the array ends inside the last chunks."""
    x = normal(shape)
    write(x)
    for job in (read_all, hash_all, compare):
        job(x)  # imports read files, too
        before = read_calls()
        job(x)
        assert read_calls() - before < x.nbytes // 1000


@pytest.mark.parametrize(
    ("layout", "shape", "chunk"),
    [
        ("nd", (40_000, 64), (8192, 64)),
        ("nd", (40_000, 64), (40_000, 64)),
        ("hnd", (4, 10_000, 64), (4, 1024, 64)),
        ("hnd", (4, 10_000, 64), (4, 9000, 64)),
        ("nhd", (20_000, 4, 64), (20_000, 2, 64)),
    ],
)
def test_chunks_of_whole_rows_need_neither_strips_nor_new_pages(layout, shape, chunk, monkeypatch):
    """Both would only add time, even if the elements are converted."""
    x = normal(shape).astype("f2")
    with h5py.File("x.h5", "w") as file:
        file.create_dataset("x", data=x, chunks=chunk)
    monkeypatch.delattr(slabs._SlabReader, "read_strips")
    monkeypatch.delattr(chunked, "allocate")
    with closing(cqsa.open("x.h5:/x", layout=layout).source()) as source:
        assert np.array_equal(source.layout.physical(read(source, "f4")), x)
        assert source.staging_bytes(np.dtype("f4")) <= 2 * MIB + strips.STRIP_BYTES


def test_a_large_chunk_is_converted_in_few_reads(monkeypatch):
    """Each call of HDF5 takes as long as reading several hundred KiB."""
    x = normal((65_536, 64)).astype("f2")
    with h5py.File("x.h5", "w") as file:
        file.create_dataset("x", data=x, chunks=x.shape)
    sizes = []
    original = slabs._SlabReader.read
    with closing(cqsa.open("x.h5:/x").source()) as source:
        monkeypatch.setattr(slabs._SlabReader, "read", lambda *args: sizes.append(args[-1].nbytes) or original(*args))
        assert np.array_equal(read(source, "f4")[0, 0], x)
    assert sizes == [2 * MIB] * 4


def test_large_chunks_with_the_tokens_last_are_read_in_little_memory():
    x = normal((64, 40_000)).astype("f2")
    with h5py.File("x.h5", "w") as file:
        file.create_dataset("x", data=x, chunks=x.shape)
    with closing(cqsa.open("x.h5:/x").T.source()) as source:
        assert np.array_equal(read(source, "f4")[0, 0], x.T)
        assert source.staging_bytes(np.dtype("f4")) < 2 * MIB


def test_the_budget_does_not_grow_with_chunks_without_filters():
    with h5py.File("x.h5", "w") as file:
        file.create_dataset("dask", (40_000_000, 64), "f4", chunks=(524_288, 64))
        file.create_dataset("h5py", (40_000_000, 64), "f4", chunks=True)
        file.create_dataset("rows", (40_000_000, 64), "f4", chunks=(1, 64))
    queries = normal((16, 64))
    for name in ("x.h5:/dask", "x.h5:/h5py"):
        assert cqsa.plan(queries, name, name, memory="8MiB", device="cpu").memory_bytes <= 8 * MIB
    with h5py.File("x.h5") as file:
        assert cqsa.plan(queries, file["rows"], file["rows"], memory="40MiB", device="cpu").memory_bytes <= 40 * MIB


def _peak_and_charge_of_scattered_reads(path):
    with h5py.File(path) as file, closing(describe_argument(file["x"], "k").tokens()) as source:
        out = np.empty((1, 1, 1, 2), "f4")

        def read_rows(rows):
            for row in rows:
                source.read(Range(0, 1), Range(0, 1), Range(row, row + 1), out)

        rows = np.random.default_rng(0).integers(source.shape[2], size=40_000).tolist()
        read_rows(rows[:1])
        return added_by(read_rows, rows), source.held_bytes


@pytest.mark.campaign
@pytest.mark.skipif(not Path("/proc/self/clear_refs").exists(), reason="needs /proc to measure peaks")
def test_the_index_of_an_open_data_set_stays_within_its_charge(tmp_path):
    """Scattered reads miss HDF5's metadata cache, which would grow to hold the whole index."""
    with h5py.File("x.h5", "w") as file:
        stored = file.create_dataset("x", (300_000, 2), "f4", chunks=(1, 2))
        for rows in Range(0, len(stored)).split(100):
            stored[rows.slice] = 1
    peak_bytes, held_bytes = in_fresh_process(_peak_and_charge_of_scattered_reads, tmp_path / "x.h5")
    assert 10 * MIB < peak_bytes <= held_bytes < 30 * MIB
