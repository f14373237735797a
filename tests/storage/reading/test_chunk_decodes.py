"""Chunks that must be decoded whole are decoded about once, however blocks cut them, and changes are still noticed."""

import shutil
from collections import Counter
from contextlib import closing
from itertools import product
from pathlib import Path
from unittest import mock

import dask.array
import deflate
import h5py
import numpy as np
import pytest
import xarray
import zarr
from support.cases.storage_files import normal, read

import cqsa_arrays as cqsa
from cqsa_arrays import StorageError
from cqsa_arrays.cli import conversion
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.storage import describe_argument, sampled_hash
from cqsa_arrays.storage.arguments import changes
from cqsa_arrays.verification.comparing import block_stream

ROWS = normal((24_000, 16))
BATCHES = normal((16, 4, 256, 32))
WINDOW = {"mask": cqsa.window(8, 0), "device": "cpu"}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def decodes(monkeypatch):
    """Counts how often each chunk of Zarr or of gzip in HDF5 is decoded."""
    counts = Counter()
    get = zarr.storage.LocalStore.get
    decompress = deflate.zlib_decompress

    async def counted_get(store, key, *arguments, **keywords):
        if "c/" in key:
            counts[key] += 1
        return await get(store, key, *arguments, **keywords)

    def counted_decompress(data, size):
        counts[bytes(data)] += 1
        return decompress(data, size)

    monkeypatch.setattr(zarr.storage.LocalStore, "get", counted_get)
    monkeypatch.setattr(deflate, "zlib_decompress", counted_decompress)
    return counts


def by_h5py(x):
    with h5py.File("x.h5", "w") as file:
        file.create_dataset("x", data=x, compression="gzip")
    return cqsa.open("x.h5:/x")


def by_netcdf4(x):
    xarray.DataArray(x, name="x").to_netcdf("x.nc", engine="netcdf4", encoding={"x": {"zlib": True}})
    return cqsa.open("x.nc:/x")


def by_zarr(x):
    zarr.create_array("x.zarr", data=x)
    return cqsa.open("x.zarr")


def by_dask(x):
    dask.array.from_array(x).to_zarr("x.zarr")
    return cqsa.open("x.zarr")


def open_in_zarr(x):
    return zarr.create_array("x.zarr", data=x)


def open_in_dask(x):
    return dask.array.from_zarr(open_in_zarr(x))


def open_in_xarray(x):
    xarray.DataArray(x, name="x").to_zarr("x.zarr", consolidated=False)
    return xarray.open_zarr("x.zarr", chunks=None, consolidated=False)["x"]


WRITERS = [by_h5py, by_netcdf4, by_zarr, by_dask, open_in_zarr, open_in_dask, open_in_xarray]


def read_in_blocks(source, block_tokens):
    """Read head by head, as a job with a small budget does."""
    batch, heads, tokens, _ = source.shape
    out = np.empty(source.shape, "f4")
    for block in product(Range(0, batch).split(1), Range(0, heads).split(1), Range(0, tokens).split(block_tokens)):
        source.read(*block, out[tuple(axis.slice for axis in block)])
    return out


@pytest.mark.parametrize("x", [ROWS, BATCHES], ids=["rows", "batches"])
@pytest.mark.parametrize("write", WRITERS)
def test_default_chunks_are_decoded_once_for_small_blocks(write, x, decodes):
    stored = write(x)
    with closing(describe_argument(stored, "k").tokens()) as source:
        decodes.clear()
        assert np.array_equal(read_in_blocks(source, 256).reshape(x.shape), x)
        assert source.bytes_read == x.nbytes
    assert set(decodes.values()) == {1}


@pytest.mark.parametrize("write", [by_zarr, open_in_zarr, open_in_dask, open_in_xarray])
def test_one_array_as_keys_and_values_is_decoded_once(write, decodes):
    stored = write(ROWS)
    decodes.clear()
    out = cqsa.attention(ROWS[:4], stored, stored, device="cpu")
    assert np.allclose(out, cqsa.attention(ROWS[:4], ROWS, ROWS, device="cpu"), atol=1e-6)
    assert sorted(decodes.values())[-2:] in ([1, 1], [1, 2])  # a call may look at the first element


def test_two_arrays_of_one_form_are_not_taken_for_each_other():
    k, v = (dask.array.from_array(x, 5000) + 0 for x in (ROWS, -ROWS))
    assert np.allclose(cqsa.attention(ROWS[:4], k, v), cqsa.attention(ROWS[:4], ROWS, -ROWS), atol=1e-6)


def test_random_blocks_of_random_chunks():
    rng = np.random.default_rng(0)
    cached = 0
    for number in range(25):
        x = normal((3, 5, 1300, 6), seed=number)
        layout = rng.choice(["bhnd", "bnhd"])
        in_file = x if layout == "bhnd" else x.swapaxes(1, 2)
        chunks = tuple(int(rng.integers(n // 4 + 1, n + 1)) for n in in_file.shape)
        with h5py.File(f"{number}.h5", "w") as file:
            file.create_dataset("x", data=in_file, chunks=chunks, compression="lzf")
        with closing(cqsa.open(f"{number}.h5:/x", layout=layout).source()) as source:
            for _ in range(8):
                block = tuple(Range(*sorted(rng.choice(n + 1, 2, replace=False).tolist())) for n in x.shape[:3])
                assert np.array_equal(read(source, "f8", block), x[tuple(axis.slice for axis in block)])
                cached += source.chunk_cache is not None and source.chunk_cache.holds(block)
    assert cached > 100


def test_a_disk_without_room_only_makes_it_slower(decodes, monkeypatch):
    stored = by_zarr(BATCHES)
    monkeypatch.setattr(shutil, "disk_usage", lambda path, usual=shutil.disk_usage: usual(path)._replace(free=0))
    with closing(stored.source()) as source:
        assert np.array_equal(read_in_blocks(source, 256), BATCHES)
    assert min(decodes.values()) > 1


def test_slices_that_are_wider_than_declared_keep_their_digits():
    x = normal((4000, 4), "f8")
    lazy = dask.array.from_array(x).map_blocks(np.copy, dtype="f4")
    with closing(describe_argument(lazy, "k").tokens()) as source:
        assert np.array_equal(read(source, "f8", (Range(0, 1), Range(0, 1), Range(5, 50)))[0, 0], x[5:50])


def test_a_dask_array_in_memory_is_not_copied_to_a_file():
    with closing(describe_argument(dask.array.from_array(ROWS), "k").tokens()) as source:
        assert source.chunk_cache is None


def test_samples_see_a_change_to_cached_chunks():
    with h5py.File("x.h5", "w") as file:
        stored = file.create_dataset("x", data=ROWS, chunks=(24_000, 4), compression="gzip")
        with closing(describe_argument(stored, "k").tokens()) as source:
            before = sampled_hash(source)
            read_in_blocks(source, 2000)
            assert source.chunk_cache.holds((Range(0, 1), Range(0, 1), Range(0, 24_000)))
            stored[0, 0] = 5
            assert sampled_hash(source) != before


def test_a_writable_array_is_sampled_once_before_a_call_and_once_after(monkeypatch):
    hashed = []

    def hash_and_change(source):
        hashed.append(sampled_hash(source))
        stored[0, 0] += is_changed
        return hashed[-1]

    monkeypatch.setattr(changes, "sampled_hash", hash_and_change)
    with h5py.File("x.h5", "w") as file:
        stored = file.create_dataset("x", data=ROWS[:2000])
        other = file.create_dataset("y", data=ROWS[:2000])
        is_changed = False
        cqsa.attention(stored, stored, stored, **WINDOW)
        assert len(hashed) == 2
        is_changed = True
        with pytest.raises(StorageError, match=r"k: .* written to during the call"):
            cqsa.attention(other, stored, stored, **WINDOW)


@pytest.mark.parametrize("x", [ROWS, BATCHES], ids=["rows", "batches"])
@pytest.mark.parametrize("write", [by_dask, open_in_zarr, open_in_dask])
def test_compare_decodes_each_chunk_once(write, x, decodes, monkeypatch):
    monkeypatch.setattr(block_stream, "BLOCK_ELEMENTS", 10_000)
    stored = write(x)
    reference = x.copy()
    reference.flat[-100] += 1
    decodes.clear()
    assert cqsa.compare(stored, reference) == cqsa.compare(x, reference)
    assert decodes.total() == len(decodes) + 1  # the first element is read for its type


def test_compare_decodes_chunks_of_integers_once(decodes, monkeypatch):
    monkeypatch.setattr(block_stream, "BLOCK_ELEMENTS", 10_000)
    x = (100 * ROWS).astype("i2")
    stored = by_dask(x)
    decodes.clear()
    assert cqsa.compare(stored, x + (x == 7)) == cqsa.compare(x, x + (x == 7))
    assert decodes.total() == len(decodes) + 1


def test_compare_keeps_the_digits_of_chunks_that_are_wider_than_the_first(monkeypatch):
    monkeypatch.setattr(block_stream, "BLOCK_ELEMENTS", 10_000)
    x = normal((40_000, 16), "f8")
    x[:20_000] = x[:20_000].astype("f4")

    def narrow_first(chunk, block_id=None):
        return chunk if block_id[0] else chunk.astype("f4")

    lazy = dask.array.from_array(x, (20_000, 16)).map_blocks(narrow_first, dtype="f4")
    assert cqsa.compare(lazy, x, tolerance=0.0).passed


@pytest.mark.parametrize("write", [by_h5py, by_zarr])
def test_convert_decodes_each_chunk_once_without_a_temporary_file(write, decodes, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda path, usual=shutil.disk_usage: usual(path)._replace(free=5 << 20))
    with closing(write(BATCHES).source()) as source:
        known = conversion.describe_input(source)  # its samples decode chunks, too
        monkeypatch.setattr(conversion, "describe_input", lambda source: known)
        decodes.clear()
        conversion.convert({"x": source}, "copy.npy")
    assert np.array_equal(np.load("copy.npy"), BATCHES)
    assert set(decodes.values()) == {1}


@pytest.mark.parametrize("entries", [1, 2], ids=["begun entry by entry", "begun with whole chunks"])
def test_an_interrupted_copy_keeps_its_blocks(entries, monkeypatch):
    """Releases before 0.10.0 copied one batch entry at a time."""
    zarr.create_array("x.zarr", data=BATCHES, chunks=(2, 2, 256, 32))
    monkeypatch.setattr(conversion, "COMMIT_S", 0.0)
    written = []
    write = conversion.OutputFile.write
    monkeypatch.setattr(conversion.OutputFile, "write", lambda *given: written.append(given[-1].size) or write(*given))

    def stop(done, total):
        if done > total / 2:
            raise KeyboardInterrupt

    with closing(cqsa.open("x.zarr").source()) as source:
        with mock.patch.object(conversion, "_block_entries", return_value=entries), pytest.raises(KeyboardInterrupt):
            conversion.convert({"x": source}, "copy.npy", progress=stop)
        written.clear()
        conversion.convert({"x": source}, "copy.npy")
    assert sum(written) == BATCHES.size // 2
    assert np.array_equal(np.load("copy.npy"), BATCHES)
    assert not Path("copy.npy.part").exists()
