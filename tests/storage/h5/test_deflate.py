"""Gzip chunks are decoded outside h5py, on several threads; everything unusual is left to HDF5."""

import threading
import zlib
from contextlib import closing
from unittest import mock

import h5py
import numpy as np
import pytest
from deflate import zlib_decompress
from support.cases.dense import assert_close, dense
from support.cases.storage_files import BFLOAT16, normal, peak_bytes, qkv, read, reset_peak, resident_bytes, whole
from support.fresh_process import in_fresh_process

import cqsa_arrays as cqsa
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.storage.h5.deflate import ChunkInflater

X = normal((2048, 16))
GZIP = {"chunks": (1024, 16), "compression": "gzip"}


@pytest.mark.parametrize(
    ("dtype", "shuffle", "threads"),
    [("f4", False, 1), ("f4", True, 2), (BFLOAT16, True, 2), (">f8", True, 2), ("i1", True, 1)],
    ids=str,
)
def test_blocks_that_cut_chunks_on_every_axis(dtype, shuffle, threads, tmp_path):
    array = (9 * normal((1500, 3, 12))).astype(dtype)
    path = qkv(tmp_path / "x.h5", array, chunks=(1000, 2, 9), compression="gzip", shuffle=shuffle)
    with (
        closing(cqsa.open(path, layout="nhd").q.source()) as source,
        mock.patch("cqsa_arrays.storage.h5.chunked.read_slab"),
    ):
        source.use_threads(threads, 1 << 30)
        assert np.array_equal(read(source, dtype)[0], array.swapaxes(0, 1))
        block = read(source, "f8", (Range(0, 1), Range(1, 3), Range(7, 1400)))
    assert np.array_equal(block[0], array[7:1400, 1:].swapaxes(0, 1))
    assert source.bytes_read == (array.size + block.size) * array.itemsize


def test_a_job_decodes_two_chunks_at_the_same_time(tmp_path):
    k, meeting, decompress = cqsa.open(qkv(tmp_path / "x.h5", X, **GZIP)).k, threading.Barrier(2), zlib_decompress

    def together(data, size):
        meeting.wait(60)
        return decompress(data, size)

    calls = mock.Mock(side_effect=together)
    with mock.patch("deflate.zlib_decompress", calls):
        out = cqsa.attention(X[:4], k, X, memory="1GiB", options=cqsa.Options(threads=2, chunks=1))
    assert (calls.call_count, meeting.broken) == (2, False)
    assert_close(out, dense(X[:4], X, X))


def test_chunks_are_fetched_under_the_lock_of_h5py():
    def fetch(start):
        assert h5py._objects.phil._is_owned()
        return 0, zlib.compress(X.tobytes())

    dataset, out = mock.Mock(id=mock.Mock(read_direct_chunk=fetch), chunks=X.shape), np.empty_like(X)
    assert ChunkInflater(dataset, X.dtype, shuffled=False).copy((0, 0), (Range(0, 2048), Range(0, 16)), out)
    assert np.array_equal(out, X)


def test_unusual_chunks_are_left_to_hdf5(tmp_path):
    with h5py.File(path := tmp_path / "x.h5", "w") as file:
        file.create_dataset("unwritten", X.shape, "f4", fillvalue=3, **GZIP)[:1024] = X[:1024]
        file.create_dataset("checksum", data=X, fletcher32=True, **GZIP)
        skipped = file.create_dataset("skipped", X.shape, "f4", shuffle=True, **GZIP)
        for start in (0, 1024):
            skipped.id.write_direct_chunk((start, 0), zlib.compress(X[start : start + 1024].tobytes()), filter_mask=1)
        file.create_dataset("damaged", data=X, **GZIP).id.write_direct_chunk((0, 0), b"no gzip")
    filled = np.concatenate([X[:1024], np.full((1024, 16), 3)])
    for name, expected in {"unwritten": filled, "checksum": X, "skipped": X}.items():
        with closing(cqsa.open(path)[name].source()) as source:
            assert np.array_equal(read(source)[0, 0], expected)
    with pytest.raises(cqsa.StorageError, match=r"damaged: tokens .* cannot be read"):
        cqsa.attention(X, f"{path}:/damaged", X)


def _peak_and_bound(path):
    source = cqsa.open(path).x.source()
    source.use_threads(4, 1 << 30)
    out = np.ones(source.shape, "f4")
    reset_peak()
    before = resident_bytes()
    for _ in range(3):
        source.read(*whole(source), out)
    return peak_bytes() - before, source.staging_bytes(out.dtype) + source.held_bytes + source.touched_bytes


def test_threads_stay_within_the_declared_memory(tmp_path):
    with h5py.File(tmp_path / "x.h5", "w") as file:
        file.create_dataset("x", data=normal((1 << 16, 64)), chunks=(8192, 64), compression=1, shuffle=True)
    peak, bound = in_fresh_process(_peak_and_bound, tmp_path / "x.h5")
    assert peak <= bound
