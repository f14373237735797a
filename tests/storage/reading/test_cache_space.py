"""The temporary files of decoded chunks take only the disk space that a call does not need for its own files."""

import os
import shutil
import tempfile
from contextlib import ExitStack, closing

import h5py
import numpy as np
import pytest
import zarr
from support.cases.skipping_cases import verdicts  # noqa: F401
from support.cases.storage_files import normal, read

import cqsa_arrays as cqsa
from cqsa_arrays.calls import passes
from cqsa_arrays.calls.outputs import disk_space
from cqsa_arrays.cli import conversion
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.skipping.point_pass import PointPass
from cqsa_arrays.storage.sources.chunk_cache import ChunkCache
from cqsa_arrays.storage.sources.disk_allowance import DiskAllowance
from cqsa_arrays.storage.writing.cache_space import MARGIN_BYTES, leave_disk_space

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
    assert [DiskAllowance(size).take(8, 100, prefers_all=True) for size in (800, 799)] == [8, 4]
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


def limit_disk(monkeypatch, size_bytes):
    """Report a disk of this size, on which only the files of caches take space. Return all caches."""
    caches = []
    create = ChunkCache.__init__
    monkeypatch.setattr(ChunkCache, "__init__", lambda cache, *given: caches.append(cache) or create(cache, *given))
    usage = shutil.disk_usage(".")

    def disk_usage(path):
        files = [cache._file for cache in caches if cache._file is not None and not cache._file.closed]
        return usage._replace(free=size_bytes - sum(os.fstat(file.descriptor).st_size for file in files))

    monkeypatch.setattr(shutil, "disk_usage", disk_usage)
    monkeypatch.setattr(tempfile, "tempdir", os.getcwd())
    return caches


@pytest.mark.parametrize("name", ["x.zarr", "part-*.h5:/x"])
@pytest.mark.parametrize("spare_chunks", [0, 2, 8])
def test_a_cache_that_was_filled_earlier_keeps_its_chunks_only_if_they_fit(name, spare_chunks, monkeypatch):
    zarr.create_array("x.zarr", data=X, chunks=CHUNK)
    for number, part in enumerate(np.split(X, 4)):
        with h5py.File(f"part-{number}.h5", "w") as file:
            file.create_dataset("x", data=part, chunks=CHUNK, compression="lzf")
    caches = limit_disk(monkeypatch, 1 << 30)
    with closing(cqsa.open(name).source()) as source:
        read_in_blocks(source)
        filled = sum(len(cache._slots) for cache in caches)
        assert filled
        leave_disk_space([source], ".", (1 << 30) - MARGIN_BYTES - spare_chunks * CHUNK_BYTES)
        assert sum(len(cache._slots) for cache in caches) == (filled if spare_chunks == 8 else 0)
        assert np.array_equal(read_in_blocks(source), X)
        assert min(spare_chunks, 1) <= sum(len(cache._slots) for cache in caches) <= spare_chunks


def test_samples_that_are_read_before_the_plan_leave_room_for_the_output(stored_slabs, monkeypatch):
    """Points of 64-bit integers are sampled, to see whether they would be rounded."""
    points = zarr.create_array("points.zarr", data=np.arange(8192).reshape(-1, 1), chunks=(4096, 1))
    keywords = {"score": cqsa.gaussian(2.0), "mask": cqsa.window(4, 4), "dtype": "f4", "device": "cpu"}
    limit_disk(monkeypatch, X.nbytes + (96 << 10))
    cqsa.attention(points, points, X, **keywords, out="out.h5")
    assert stored_slabs


@pytest.mark.parametrize(("copies", "is_cached"), [(1, False), (2, True)])
def test_a_call_leaves_room_for_the_callers_array_once(copies, is_cached, stored_slabs, monkeypatch):
    zarr.create_array("x.zarr", data=X, chunks=(8192, 8))
    out = zarr.create_array("out.zarr", shape=X.shape, dtype=X.dtype)
    report_free(monkeypatch, copies * X.nbytes + X.nbytes // 2 + MARGIN_BYTES)
    cqsa.attention(X, "x.zarr", "x.zarr", mask=cqsa.window(8, 0), out=out, memory="14MiB", device="cpu")
    assert bool(stored_slabs) is is_cached


def test_caches_leave_room_for_sorting_before_it_begins(verdicts, monkeypatch):  # noqa: F811
    points = zarr.create_array("points.zarr", data=X[:3000, :2], chunks=(1500, 2))
    steps = []
    run = PointPass.run
    monkeypatch.setattr(PointPass, "disk_bytes", lambda *_, durable: 12345)
    monkeypatch.setattr(PointPass, "run", lambda first: steps.append("sort") or run(first))
    monkeypatch.setattr(disk_space, "leave_disk_space", lambda sources, folder, needed, _: steps.append(needed))
    cqsa.attention(points, points, points, score=cqsa.gaussian(0.01), device="cpu")
    assert steps == [0, 12345, "sort", 12345]


@pytest.mark.parametrize(
    ("is_elsewhere", "chunk_heads", "copies"), [(False, 1, 1), (False, 2, 1), (True, 1, 0), (True, 2, 1)]
)
def test_an_array_on_another_disk_needs_room_only_for_its_unfinished_chunks(
    is_elsewhere, chunk_heads, copies, monkeypatch
):
    x = zarr.create_array("x.zarr", data=X.reshape(2, -1, 64), chunks=(1, 4096, 8))
    os.mkdir("other")
    out = zarr.create_array("other/out.zarr", shape=x.shape, dtype=x.dtype, chunks=(chunk_heads, 512, 64))
    stat = os.stat

    def stat_with_other_disk(path, **keywords):
        status = stat(path, **keywords)
        if is_elsewhere and str(path).endswith("other"):
            return os.stat_result((*status[:2], status.st_dev + 1, *status[3:]))
        return status

    monkeypatch.setattr(os, "stat", stat_with_other_disk)
    needed = []
    monkeypatch.setattr(disk_space, "leave_disk_space", lambda sources, folder, size, _: needed.append(size))
    cqsa.plan(x, x, x, out=out, device="cpu", options=cqsa.Options(scratch="."))
    assert sum(needed) == copies * X.nbytes


def test_inputs_that_planning_abandons_give_back_the_space_of_their_samples(stored_slabs, monkeypatch):
    """The results of the first pass do not fit in memory, so the call is checked again with them in files."""
    points = zarr.create_array("points.zarr", data=np.arange(32768).reshape(-1, 1), chunks=(4096, 1))
    values = np.tile(X, (4, 1))
    out = tuple(np.empty(array.shape, "f4") for array in (points, points, values))
    caches = limit_disk(monkeypatch, 1 << 30)
    held_bytes = []
    check_again = passes._with_earlier_in_files

    def listed(*arguments):
        assert stored_slabs
        held_bytes.append(sum(cache.max_growth_bytes for cache in caches))
        return check_again(*arguments)

    monkeypatch.setattr(passes, "_with_earlier_in_files", listed)
    keywords = {"score": cqsa.gaussian(2.0), "mask": cqsa.window(4, 4), "memory": "8MiB", "device": "cpu"}
    cqsa.attention_backward(points, points, values, values, out=out, **keywords)
    assert held_bytes == [0]
