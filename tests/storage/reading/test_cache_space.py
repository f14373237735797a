"""The temporary files of decoded chunks take only the disk space that a call does not need for its own files."""

import shutil
from contextlib import ExitStack, closing

import h5py
import numpy as np
import pytest
import zarr
from support.cases.storage_files import normal, read

import cqsa_arrays as cqsa
from cqsa_arrays.cli import conversion
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.storage.parts.cache_space import MARGIN_BYTES, leave_disk_space
from cqsa_arrays.storage.reading.chunk_cache import ChunkCache, DiskAllowance

X = normal((8192, 64))
CHUNK = 2048, 64
CHUNK_BYTES = X.nbytes // 4


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def stored_slabs(monkeypatch):
    """Lists the slabs that were written to a temporary file."""
    slabs = []
    store = ChunkCache._store

    def listed_store(cache, slab):
        is_stored = store(cache, slab)
        if is_stored:
            slabs.append(slab)
        return is_stored

    monkeypatch.setattr(ChunkCache, "_store", listed_store)
    return slabs


def report_free(monkeypatch, free_bytes):
    usage = shutil.disk_usage(".")._replace(free=free_bytes)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage)


def read_in_blocks(source):
    blocks = [(Range(0, 1), Range(0, 1), tokens) for tokens in Range(0, source.shape[2]).split(512)]
    return np.concatenate([read(source, "f4", block)[0, 0] for block in blocks])


def test_all_caches_together_stay_within_their_allowance():
    allowance = DiskAllowance(1050)
    assert [allowance.take(8, 100) for _ in range(5)] == [5, 3, 1, 1, 0]
    allowance.give_back(300)
    assert allowance.take(1, 100) == 1
    assert DiskAllowance(-5).take(8, 100) == 0


@pytest.mark.parametrize("spare_chunks", [0, 1, 3])
def test_inputs_and_parts_share_the_spare_space(spare_chunks, monkeypatch):
    zarr.create_array("x.zarr", data=X, chunks=CHUNK)
    for number, part in enumerate(np.split(X, 4)):
        with h5py.File(f"part-{number}.h5", "w") as file:
            file.create_dataset("x", data=part, chunks=CHUNK, compression="lzf")
    report_free(monkeypatch, 1 << 30)
    caches = []
    create = ChunkCache.__init__
    monkeypatch.setattr(ChunkCache, "__init__", lambda cache, *given: caches.append(cache) or create(cache, *given))
    with ExitStack() as stack:
        sources = [stack.enter_context(closing(cqsa.open(name).source())) for name in ("part-*.h5:/x", "x.zarr")]
        leave_disk_space(sources, ".", (1 << 30) - MARGIN_BYTES - spare_chunks * CHUNK_BYTES)
        for source in sources:
            assert np.array_equal(read_in_blocks(source), X)
        assert sum(len(cache._slots) for cache in caches) == spare_chunks


@pytest.mark.parametrize("has_room", [False, True])
def test_convert_leaves_room_for_its_copy(has_room, stored_slabs, monkeypatch):
    zarr.create_array("x.zarr", data=X, chunks=(8192, 8))
    report_free(monkeypatch, (9 if has_room else 1) * X.nbytes + X.nbytes // 2 + MARGIN_BYTES)
    with closing(cqsa.open("x.zarr").source()) as source:
        conversion.convert({"x": source}, "copy.npy")
    assert bool(stored_slabs) is has_room
    assert np.array_equal(np.load("copy.npy"), X)


@pytest.mark.parametrize(
    ("out", "free_copies", "is_cached"),
    [("out.h5", 1, False), ("out.h5", 2, True), ("out.zarr", 2, False), ("out.zarr", 3, True)],
)
def test_a_call_leaves_room_for_its_output(out, free_copies, is_cached, stored_slabs, monkeypatch):
    """A Zarr output is copied from a file while the inputs are still open."""
    zarr.create_array("x.zarr", data=X, chunks=(8192, 8))
    report_free(monkeypatch, free_copies * X.nbytes + X.nbytes // 2 + MARGIN_BYTES)
    window = cqsa.window(8, 0)
    result = cqsa.attention(X, "x.zarr", "x.zarr", mask=window, out=out, memory="10MiB", device="cpu")
    assert bool(stored_slabs) is is_cached
    assert np.allclose(result[...], cqsa.attention(X, X, X, mask=window, device="cpu"), atol=1e-5)
