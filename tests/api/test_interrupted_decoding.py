"""Ctrl-C does not wait until a compressed band or slab is decoded, and a partial one never counts as stored."""

import threading
from concurrent.futures import wait
from contextlib import closing, nullcontext

import h5py
import numpy as np
import pytest
from support.simulated_gpu.simulated_cuda import simulated_gpu

import cqsa_arrays as cqsa
from cqsa_arrays.planner import choose, spare
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.storage.base.tiles import key_of
from cqsa_arrays.storage.boxes.copied import TemporaryCopy
from cqsa_arrays.storage.h5.chunked import Hdf5Input
from cqsa_arrays.storage.h5.deflate import ChunkInflater
from cqsa_arrays.storage.sources import chunk_cache
from cqsa_arrays.storage.sources.chunk_cache import ChunkCache
from cqsa_arrays.system import workers

LONG_S = 60  # only ever waited for by a test that fails
THREADS = 3
CHUNKS = 48


@pytest.fixture
def later_decodes(monkeypatch):
    """Interrupt the main thread's wait once another thread decodes. List the decodes that begin after the drop."""
    is_decoding = threading.Event()
    is_dropped = threading.Event()
    later = []

    def observed_wait(futures, timeout=None):
        if timeout is None:  # only ``Batch.drop`` waits without one
            is_dropped.set()
        elif is_decoding.is_set() and threading.current_thread() is threading.main_thread():
            raise KeyboardInterrupt
        return wait(futures, timeout and 0.01)

    def observed(decode):
        def observed_decode(*arguments):
            if is_dropped.is_set():
                later.append(arguments)
            elif threading.current_thread() is not threading.main_thread():
                is_decoding.set()
                assert is_dropped.wait(LONG_S)
            return decode(*arguments)

        return observed_decode

    monkeypatch.setattr(workers, "wait", observed_wait)
    monkeypatch.setattr(ChunkInflater, "copy", observed(ChunkInflater.copy))
    monkeypatch.setattr(Hdf5Input, "_read_slab", observed(Hdf5Input._read_slab))
    monkeypatch.setattr(spare, "MIN_THREADED_BLOCK_BYTES", 0)
    choose.cache_clear()
    yield later
    choose.cache_clear()


def write(path, shape, chunks, compression):
    values = np.random.default_rng(0).integers(0, 4, shape).astype("f4")
    with h5py.File(path, "w") as file:
        file.create_dataset("x", data=values, chunks=chunks, compression=compression)
    return f"{path}:/x"


@pytest.mark.parametrize("device", ["cpu", "cuda"])
@pytest.mark.parametrize("compression", ["gzip", "lzf"])
def test_patches_stop_within_a_band(compression, device, later_decodes, tmp_path):
    volume = write(tmp_path / "x.h5", (128, 512, CHUNKS), (128, 512, 1), compression)
    rows = cqsa.patches(volume, 3)
    settings = {"mask": cqsa.grid_window(rows.grid, 1), "memory": "256MiB"}
    options = cqsa.Options(threads=THREADS)
    with simulated_gpu(0) if device == "cuda" else nullcontext(), pytest.raises(KeyboardInterrupt):
        cqsa.attention(rows, rows, cqsa.patches(volume, 1), device=device, options=options, **settings)
    assert len(later_decodes) <= THREADS  # each may have passed its last check


@pytest.mark.parametrize("compression", ["gzip", "lzf"])
def test_the_readers_of_a_gpu_stop_within_a_slab(compression, later_decodes, tmp_path):
    keys = write(tmp_path / "x.h5", (1 << 16, CHUNKS), (1 << 16, 1), compression)
    with simulated_gpu(0), pytest.raises(KeyboardInterrupt):
        cqsa.attention(
            np.ones((4, CHUNKS), "f4"), keys, keys, device="cuda", memory="4MiB", options=cqsa.Options(threads=THREADS)
        )
    assert len(later_decodes) <= THREADS


class Tiles:
    """Reads tiles of an array of two bands, and fails at the read number ``fails_at``."""

    array = np.arange(2 * 4 * 8192, dtype="f4").reshape(2, 4, 8192)
    shape = array.shape
    box_dtype = array.dtype
    tile = (1, 4, 2048)
    reads = 0
    fails_at = None

    def read_tile(self, box):
        self.reads += 1
        if self.reads == self.fails_at:
            raise KeyboardInterrupt
        return self.array[key_of(box)]


@pytest.mark.parametrize("fails_at", [3, 7], ids=["in a free place", "in the place of another band"])
def test_a_band_that_was_stopped_is_copied_again_and_keeps_its_place(fails_at):
    def read(band):
        box = (Range(band, band + 1), Range(1, 2), Range(0, 8192))
        assert np.array_equal(copy.read(source, box), source.array[key_of(box)])

    source = Tiles()
    source.fails_at = fails_at
    stopped_band = fails_at // 4
    with closing(TemporaryCopy(max_bytes=1)) as copy:  # it has room for one band
        for band in range(stopped_band):
            read(band)
        with pytest.raises(KeyboardInterrupt):
            read(stopped_band)
        read(stopped_band)
        read(stopped_band)
    assert source.reads == fails_at + 4


@pytest.mark.parametrize("fails_at", [3, 7], ids=["in a free slot", "in the slot of another slab"])
def test_a_slab_that_was_stopped_is_decoded_again_and_keeps_its_slot(fails_at, monkeypatch):
    def read(slab):
        tokens = Range(100 * slab, 100 * slab + 10)
        out = np.empty((1, 1, 10, 4), "f4")
        cache.read(Range(0, 1), Range(0, 1), tokens, out)
        assert np.array_equal(out, source.array[:, :, tokens.slice])

    monkeypatch.setattr(chunk_cache, "KEPT_POSITIONS", 1)
    source = Tiles()
    source.array = np.arange(800, dtype="f4").reshape(1, 1, 200, 4)
    source.fails_at = fails_at
    stopped_slab = fails_at // 4
    with closing(ChunkCache(source.array.shape, (1, 1, 100, 1), source.array.dtype, source.read_tile)) as cache:
        assert cache.capacity() == 1
        for slab in range(stopped_slab):
            read(slab)
        with pytest.raises(KeyboardInterrupt):
            read(stopped_slab)
        read(stopped_slab)
        read(stopped_slab)
    assert source.reads == fails_at + 4
