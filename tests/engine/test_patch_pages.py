"""Threads make the patches of a CPU, also while its kernel runs, and change no bit."""

import threading
from contextlib import closing

import h5py
import numpy as np
import pytest
from support.cases.engine_cases import group

import cqsa_arrays as cqsa
from cqsa_arrays.engine import patch_pages
from cqsa_arrays.engine.host import HostResident
from cqsa_arrays.engine.pace import Pace
from cqsa_arrays.engine.patch_pages import PatchPages
from cqsa_arrays.operations.attention.cpu import DiagonalAttention
from cqsa_arrays.planner import Buffer, choose, spare, streaming
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.storage.grids.source import PatchSource
from cqsa_arrays.system.workers import Workers

IMAGE = np.random.default_rng(0).standard_normal((30, 20)).astype("f4")
ROWS = np.lib.stride_tricks.sliding_window_view(np.pad(IMAGE, 1, "reflect"), (3, 3)).reshape(-1, 9)
BLOCKS = Range(0, IMAGE.size).split(110)
VOLUME = np.random.default_rng(0).integers(0, 1000, (24, 64, 64), "u2")


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    """Tiles of 8192 cells, and threads for any block."""
    monkeypatch.setattr(streaming, "TILE_BYTES", 0)
    monkeypatch.setattr(spare, "MIN_THREADED_BLOCK_BYTES", 0)
    monkeypatch.setattr(patch_pages, "MIN_PIECE_BYTES", 1)
    choose.cache_clear()
    yield
    streaming.short_tiles.cache_clear()
    choose.cache_clear()


@pytest.fixture
def made(monkeypatch):
    """The cells of each read of patches, with the name of its thread."""
    reads = []
    read_rows = PatchSource.read_rows

    def recorded(self, cells, out):
        reads.append((cells, threading.current_thread().name.partition("_")[0]))
        read_rows(self, cells, out)

    monkeypatch.setattr(PatchSource, "read_rows", recorded)
    return reads


@pytest.fixture
def makers():
    with closing(Workers(3, "patches")) as workers:
        yield workers


def pages_of(slots, makers):
    buffer = Buffer("k", "key chunks", "memory", (slots, 1, len(BLOCKS[0]), 9), "float32")
    pages = PatchPages(cqsa.patches(IMAGE, 3, edges="reflect").source(), buffer, "columns", makers)
    pages.begin(group())
    return pages


def denoise(volume, function=cqsa.attention, *, threads, **keywords):
    rows = cqsa.patches(volume, 3, dtype="float32")
    values = cqsa.patches(volume, 1, dtype="float32")
    call = {"mask": cqsa.grid_window(volume.shape, 1), "score": cqsa.gaussian(300), "device": "cpu"}
    return function(rows, rows, values, options=cqsa.Options(threads=threads, cover="rectangular"), **call, **keywords)


@pytest.mark.parametrize("slots", [1, 2, 4])
def test_loading_ahead_leaves_the_blocks_in_use_whole(slots, makers):
    rng = np.random.default_rng(slots)

    def draw_step():
        blocks = (BLOCKS[index] for index in rng.choice(len(BLOCKS), rng.integers(1, slots + 1), replace=False))
        return [(block, Range(*sorted(block.start + rng.choice(len(block) + 1, 2, replace=False)))) for block in blocks]

    pages = pages_of(slots, makers)
    step = draw_step()
    for _ in range(100):
        loaded = [pages.load(block, needed)[0, 0, needed.within(block)] for block, needed in step]
        upcoming = draw_step()
        for block, needed in upcoming:
            pages.load_ahead(block, needed)
        pages.release()
        pages._wait()
        for rows, (_, needed) in zip(loaded, step, strict=True):
            assert np.array_equal(rows, ROWS[needed.slice])
        step = upcoming


def test_an_error_ahead_is_raised_by_the_next_load_and_leaves_nothing_resident(makers, monkeypatch):
    def fail(self, cells, out):
        raise cqsa.StorageError("gone")

    pages = pages_of(3, makers)
    with monkeypatch.context() as patch:
        patch.setattr(PatchSource, "read_rows", fail)
        pages.load_ahead(BLOCKS[0], BLOCKS[0])
        pages.load_ahead(BLOCKS[1], BLOCKS[1])
        with pytest.raises(cqsa.StorageError, match="gone"):
            pages.load(BLOCKS[0])
    for block in BLOCKS[1], BLOCKS[0]:
        assert np.array_equal(pages.load(block)[0, 0], ROWS[block.slice])


def test_a_sliding_window_makes_each_patch_once_and_while_the_kernel_runs(made, monkeypatch):
    accumulate = DiagonalAttention.accumulate
    load_ahead = HostResident._load_ahead
    has_loaded_ahead = threading.Semaphore(0)
    cells_by_step = []

    def loaded_ahead(self, upcoming):
        load_ahead(self, upcoming)
        for pages in self.pages.values():
            pages._wait()
        has_loaded_ahead.release()

    def computed(self, part, state):
        if part.rows.tokens.stop < VOLUME.size:
            assert has_loaded_ahead.acquire(timeout=60)
        cells_by_step.append(sum(len(cells) for cells, _ in made))
        accumulate(self, part, state)

    def loaded(self, work, done, load=HostResident.load):
        part = load(self, work, done)
        assert not cells_by_step or cells_by_step[-1] == sum(len(cells) for cells, _ in made)
        return part

    monkeypatch.setattr(Pace, "rows", lambda _, work: len(work.rows))
    monkeypatch.setattr(HostResident, "_load_ahead", loaded_ahead)
    monkeypatch.setattr(HostResident, "load", loaded)
    monkeypatch.setattr(DiagonalAttention, "accumulate", computed)
    plan = denoise(VOLUME, cqsa.plan, threads=4)
    assert plan.chosen.residency.key_slots < plan.chosen.key_parts
    denoise(VOLUME, threads=4)
    assert {thread for _, thread in made} == {"cqsa-patches"}
    assert len(cells_by_step) == plan.chosen.query_parts
    assert cells_by_step[-1] == 2 * VOLUME.size  # of the rows and of the values


@pytest.mark.parametrize("seed", range(8))
def test_the_bits_do_not_depend_on_the_threads(seed, made):
    rng = np.random.default_rng(seed)
    shape = [(int(rng.integers(150, 250)), 201), (int(rng.integers(12, 30)), 50, 41)][seed % 2]
    volume = rng.integers(0, 1000, shape).astype(rng.choice(["u2", "f4", ">f8"]))
    edges = str(rng.choice(["reflect", "wrap"]))
    keys = cqsa.patches(volume, 3, dtype="float32", edges=edges)
    queries = keys if rng.random() < 0.6 else cqsa.patches(volume[::-1], 3, dtype="float32", edges=edges)
    values = cqsa.patches(volume, int(rng.choice([1, 3])), dtype="float32")
    call = {"mask": cqsa.grid_window(shape, int(rng.integers(1, 3))), "score": cqsa.gaussian(900), "device": "cpu"}
    cover = {"cover": "cqs", "chunks": 7} if seed >= 6 else {"cover": "rectangular"}
    expected = cqsa.attention(queries, keys, values, options=cqsa.Options(threads=1, **cover), **call)
    assert "cqsa-patches" not in {thread for _, thread in made}
    options = cqsa.Options(threads=int(rng.choice([2, 5, 16])), **cover)
    assert np.array_equal(cqsa.attention(queries, keys, values, options=options, **call), expected)
    assert made[-1][1] == "cqsa-patches"


def test_the_threads_take_only_memory_that_the_plan_leaves():
    ample = denoise(VOLUME, cqsa.plan, threads=16)
    [term] = (term for term in ample.chosen.terms if term.name == "threads for patches")
    thread_bytes = term.size_bytes // spare.MAX_PATCH_THREADS
    least_bytes = ample.memory_bytes - term.size_bytes
    for spare_threads, threads in (0, 0), (1, 0), (3, 3), (20, spare.MAX_PATCH_THREADS):
        plan = denoise(VOLUME, cqsa.plan, threads=16, memory=least_bytes + spare_threads * thread_bytes)
        assert plan.identity == ample.identity
        assert plan.chosen.residency.patch_threads == threads
        assert plan.memory_bytes == least_bytes + threads * thread_bytes


def test_a_failed_thread_fails_the_call(monkeypatch, tmp_path):
    read_rows = PatchSource.read_rows

    def fail_late(self, cells, out):
        if cells.start > VOLUME.size // 2:
            raise cqsa.StorageError("gone")
        read_rows(self, cells, out)

    monkeypatch.setattr(PatchSource, "read_rows", fail_late)
    with pytest.raises(cqsa.StorageError, match="gone"):
        denoise(VOLUME, threads=4, out=tmp_path / "out.h5")
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("cqsa-patches")]


def test_a_caller_that_holds_the_lock_of_h5py_makes_the_patches_itself(made, tmp_path):
    """Other threads would wait for that lock forever, if they had to read chunks."""
    with h5py.File(tmp_path / "scan.h5", "w") as file:
        file["volume"] = VOLUME
    results = []
    with h5py.File(tmp_path / "scan.h5") as file:
        file.visititems(lambda _, volume: results.append(denoise(volume, threads=4)))
        assert {thread for _, thread in made} == {threading.current_thread().name}
        assert np.array_equal(denoise(file["volume"], threads=4), *results)
    assert made[-1][1] == "cqsa-patches"


def test_a_process_with_a_limit_on_its_address_space_starts_no_further_threads(made, monkeypatch):
    monkeypatch.setattr("cqsa_arrays.engine.patch_pages.room_bytes", lambda: 1 << 40)
    denoise(VOLUME, threads=4)
    assert {thread for _, thread in made} == {threading.current_thread().name}


def test_an_array_of_another_library_is_read_only_by_the_caller(made):
    class Sliced:
        shape, dtype, ndim = VOLUME.shape, VOLUME.dtype, VOLUME.ndim

        def __getitem__(self, key):
            return VOLUME[key]

    denoise(Sliced(), threads=4)
    assert {thread for _, thread in made} == {threading.current_thread().name}
