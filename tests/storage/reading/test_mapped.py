"""Jobs read contiguous datasets through windows of a memory map: with the same bits, and never with SIGBUS."""

import json
import os
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path

import h5py
import numpy as np
import pytest
from support.cases.storage_files import PAGE, normal, peak_bytes, qkv, read, reset_peak, resident_bytes
from support.command_line import run_command
from support.fresh_process import in_fresh_process
from support.simulated_gpu.simulated_cuda import simulated_gpu

import cqsa_arrays as cqsa
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.storage import RawFile, open_file
from cqsa_arrays.storage.reading import contiguous, mapped
from cqsa_arrays.system.platforms import host, linux_maps

pytestmark = pytest.mark.skipif(not host.can_copy_from_map(), reason="this system cannot copy from a map")
SUITS_MAPS = host.suits_maps  # before a fixture replaces it
INPUTS = tuple(f"in.h5:/{name}" for name in "qkv")
DATA = np.random.default_rng(0).integers(1, 256, 10 * PAGE + 100, np.uint8)


@pytest.fixture(autouse=True)
def local_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(host, "suits_maps", lambda descriptor: True)  # wherever the tests run


@pytest.fixture
def reader():
    DATA.tofile("data")
    with closing(RawFile("data", "data")) as file:
        yield partial(mapped.read_mapped, file, window_bytes=2 * PAGE)


@pytest.fixture
def mapped_bytes(monkeypatch):
    """The sizes of all successful copies from maps."""
    sizes, copy = [], linux_maps._copy

    def counted(libc, target, source, size_bytes):
        sizes.append(size_bytes * (worked := copy(libc, target, source, size_bytes)))
        return worked

    monkeypatch.setattr(linux_maps, "_copy", counted)
    return sizes


def maps_of(path) -> int:
    return Path("/proc/self/maps").read_text().count(os.path.realpath(path))


def unwritten(tokens, heads=1, dtype="f4"):
    with h5py.File("in.h5", "w") as file:
        for name in "qkv":
            file.create_dataset(name, (heads, tokens, 64), dtype, fill_time="never")[-1, -1] = 1


def methods(*, threads=2, reads="auto", **call):
    options = cqsa.Options(threads=threads, reads=reads)
    return cqsa.plan(*INPUTS, **{"out": "out.h5", "device": "cpu", "memory": "64MiB", **call}, options=options)


@pytest.mark.parametrize(("start", "stop"), [(0, len(DATA)), (1, 2), (PAGE - 1, 3 * PAGE + 1), (9 * PAGE, len(DATA))])
def test_any_range_comes_through_one_window(reader, mapped_bytes, start, stop):
    out = np.zeros(stop - start + 2, np.uint8)
    reader(out[1:-1], start)
    assert np.array_equal(out, [0, *DATA[start:stop], 0])
    assert sum(mapped_bytes) == stop - start
    assert max(mapped_bytes) <= 2 * PAGE
    assert maps_of("data") == 0


@pytest.mark.parametrize("size", [0, 5 * PAGE, 5 * PAGE + 7, len(DATA) - 1])
@pytest.mark.parametrize("window", [0, 2, 5])
def test_a_file_that_is_truncated_under_a_window_is_an_error(reader, monkeypatch, size, window):
    """Also within the last page, whose rest a map shows as zeros."""
    copies, copy = iter(range(6)), linux_maps._copy

    def truncating(*arguments):
        if next(copies) == window:
            os.truncate("data", size)
        return copy(*arguments)

    monkeypatch.setattr(linux_maps, "_copy", truncating)
    with pytest.raises(cqsa.StorageError, match=f"data: the file ends at byte {size},"):
        reader(np.empty_like(DATA), 0)


def test_a_map_that_the_system_refuses_gives_way_to_a_positioned_read(reader, monkeypatch):
    monkeypatch.setattr(linux_maps._c_library(), "mmap", lambda *arguments: linux_maps._MAP_FAILED)
    reader(out := np.empty_like(DATA), 0)
    assert np.array_equal(out, DATA)


@pytest.mark.parametrize("device", ["cpu", "cuda"])
@pytest.mark.parametrize(
    ("shape", "dtype", "layout", "queries"),
    [((2, 700, 16), "f4", "hnd", 700), ((700, 3, 16), "f2", "nhd", 700), ((1, 20_000, 16), ">f4", "hnd", 4),
     ((1, 20_000, 16), "f2", "hnd", 4)],
    ids=str,
)  # fmt: skip
def test_jobs_give_the_same_bits_either_way(mapped_bytes, device, shape, dtype, layout, queries):
    array = normal(shape, dtype)
    qkv(Path("in.h5"), array)
    q = INPUTS[0] if queries == 700 else array[:, :queries]

    def attend(reads):
        with simulated_gpu(0):
            return cqsa.attention(q, *INPUTS[1:], layout=layout, device=device, options=cqsa.Options(reads=reads))

    positioned = attend("positioned")
    assert mapped_bytes == []
    assert np.array_equal(attend("mapped"), positioned)
    assert sum(mapped_bytes) >= 2 * array.nbytes
    assert maps_of("in.h5") == 0


def test_a_job_maps_by_default_and_survives_a_truncated_input(monkeypatch):
    monkeypatch.setattr("cqsa_arrays.planner.reads.MAX_MAPPING_SHARE", 1.0)  # as for a longer job
    whole = qkv(Path("in.h5"), normal((1, 1400, 16))).read_bytes()
    options = cqsa.Options(durable=True, chunks=7)
    expected = cqsa.attention(*INPUTS, out="whole.h5", device="cpu", options=options)
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention(*INPUTS, out="out.h5", device="cpu", options=replace(options, max_time=1e-9))
    committed, copy = cqsa.status("out.h5").done_pairs, linux_maps._copy
    with monkeypatch.context() as patch:
        patch.setattr(linux_maps, "_copy", lambda *arguments: os.truncate("in.h5", 0) or copy(*arguments))
        with pytest.raises(cqsa.StorageError, match=r"in\.h5"):
            cqsa.resume("out.h5")
    Path("in.h5").write_bytes(whole)
    assert cqsa.status("out.h5").done_pairs == committed > 0
    assert np.array_equal(cqsa.resume("out.h5"), expected)


def test_a_job_keeps_its_way_of_reading(mapped_bytes, capsys):
    qkv(Path("in.h5"), normal((1, 300, 16)))
    for reads in ("positioned", "mapped"):
        run_command(capsys, "attend", "in.h5", "-o", f"{reads}.h5", "--device=cpu", "--prepare", "--reads", reads)
        cqsa.resume(f"{reads}.h5")
        assert bool(mapped_bytes) == (reads == "mapped")


def test_the_plan_says_how_inputs_are_read_and_why(monkeypatch):
    unwritten(100_000)
    assert "in.h5:/k, contiguous, memory-mapped (the default on a local disk; windows of 512 KiB)" in str(methods())
    assert json.loads(methods().to_json())["reads"]["q"]["mapped"] is True
    narrow = str(methods(mask=cqsa.window(127, 0)))
    assert "positioned reads (a memory map would make the job about" in narrow
    assert "positioned reads (asked for)" in str(methods(reads="positioned"))
    monkeypatch.setattr(host, "suits_maps", lambda descriptor: False)
    assert "positioned reads (on a network or unknown file system)" in str(methods())
    assert "memory-mapped (asked for)" in str(methods(reads="mapped"))
    monkeypatch.setattr(host, "can_copy_from_map", lambda: False)
    assert "positioned reads (this system cannot" in str(methods(reads="mapped"))
    with pytest.raises(cqsa.ArgumentError, match=r"reads: found 'mmap'; expected one of auto, mapped, positioned"):
        methods(reads="mmap")


def test_a_gpu_maps_the_inputs_of_long_jobs():
    unwritten(1 << 24, dtype="f2")
    call = {"device": "cuda:h200", "memory": "1GiB"}
    assert methods(causal=True, **call).read_methods["k"].mapped
    assert not methods(mask=cqsa.window(127, 0), **call).read_methods["k"].mapped


@pytest.mark.parametrize("memory", ["6MiB", "64MiB"])
def test_maps_change_neither_the_plan_nor_its_memory(memory):
    unwritten(100_000)
    assert methods(reads="mapped", memory=memory).chosen == methods(reads="positioned", memory=memory).chosen


def test_the_file_system_of_an_open_file_is_recognized():
    for path, suits_maps in (("/dev/shm", True), ("/proc", False)):
        descriptor = os.open(path, os.O_RDONLY)
        assert SUITS_MAPS(descriptor) == suits_maps
        os.close(descriptor)


def _memory_of_reading(path):
    with closing(contiguous.mapped(open_file(path).q.source())) as source:
        out = np.ones((1, 1, 120_000, 64), "f4")
        read(source, where=(Range(0, 1), Range(0, 1), Range(0, 1000)))
        reset_peak()
        before = resident_bytes()
        source.read(Range(0, 1), Range(0, 1), Range(0, 120_000), out)
        return peak_bytes() - before, source.staging_bytes(out.dtype), maps_of(path)


@pytest.mark.slow
def test_mapped_pages_fit_the_staging_and_are_released(tmp_path):
    peak, staging, left = in_fresh_process(_memory_of_reading, qkv(tmp_path / "x.h5", np.ones((120_000, 64), "f2")))
    assert peak <= staging + (1 << 20)
    assert left == 0
