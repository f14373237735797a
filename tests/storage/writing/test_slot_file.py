"""Unfinished chunks of the caller's arrays never take the disk space that the result needs."""

import errno
import math
import os
import shutil

import h5py
import numcodecs
import numpy as np
import pytest
import zarr
from support.cases.disk_targets import CHUNKED, Targets, assert_holds
from support.cases.storage_files import normal
from support.fresh_process import in_fresh_process
from support.peak import added_by

import cqsa_arrays as cqsa
from cqsa_arrays.storage.writing import slot_file, target_sink
from cqsa_arrays.storage.writing.slot_file import SlotFile


@pytest.fixture
def targets(tmp_path, monkeypatch):
    monkeypatch.setattr(target_sink, "BOX_BYTES", 64)
    monkeypatch.setattr(target_sink, "JOINED_BYTES", 64)
    with Targets(tmp_path) as targets:
        yield targets


@pytest.fixture
def slot_files(monkeypatch):
    files = []
    create = SlotFile.__init__
    monkeypatch.setattr(SlotFile, "__init__", lambda file, *given: files.append(file) or create(file, *given))
    return files


def size_bytes(file):
    return os.fstat(file._file.descriptor).st_size


def report_free(monkeypatch, free_bytes):
    usage = shutil.disk_usage(".")._replace(free=free_bytes)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage)


def limit_slots(monkeypatch, count, code=errno.ENOSPC, is_local=True):
    """Let the disk fill up after ``count`` slots. Return the list of refusals."""
    refusals = []
    numbers = iter(range(count))
    new_slot = SlotFile._new_slot

    def limited(file):
        if next(numbers, None) is None:
            refusals.append(file)
            raise OSError(code, os.strerror(code))
        return new_slot(file)

    monkeypatch.setattr(SlotFile, "_new_slot", limited)
    monkeypatch.setattr(slot_file, "is_local", lambda folder: is_local)
    return refusals


def test_boxes_keep_their_elements_while_the_file_shrinks(tmp_path, monkeypatch):
    monkeypatch.setattr(slot_file, "_MOVED_BYTES", 24)
    report_free(monkeypatch, 100)
    rng = np.random.default_rng(0)
    file = SlotFile(str(tmp_path), np.full(20, -1), slot_bytes=64)
    held = {}
    for box in rng.integers(20, size=500).tolist():
        if box in held:
            out = np.empty(8)
            file.read(box, out)
            assert np.array_equal(out, held.pop(box))
            file.release(box)
        else:
            held[box] = rng.random(8)
            file.write(box, held[box], 0)
        before_bytes = size_bytes(file)
        needed_bytes = rng.choice([100, 100, 100, 101])
        file.leave_room(needed_bytes)
        assert size_bytes(file) == (before_bytes if needed_bytes == 100 else 64 * len(held))
    file.close()


@pytest.mark.parametrize("chunks", [(2, 200, 4), (2, 500, 5)], ids=str)
@pytest.mark.parametrize("options", [{}, {"chunks": 7, "cover": "cqs"}], ids=str)
def test_the_files_and_the_array_need_only_the_size_of_the_result(chunks, options, targets, slot_files, monkeypatch):
    x = normal((2, 600, 8))
    out = targets.new("Zarr", x.shape, "f4", chunks)
    report_free(monkeypatch, x.nbytes)
    written_bytes = []
    used_bytes = []
    store = target_sink._Writer._store

    def counted(writer, place, block):
        written_bytes.append(block.nbytes)
        used_bytes.append(sum(written_bytes) + sum(map(size_bytes, slot_files)))
        store(writer, place, block)

    monkeypatch.setattr(target_sink._Writer, "_store", counted)
    cqsa.attention(x, x, x, out=out, options=cqsa.Options(**options))
    assert_holds(out, cqsa.attention(x, x, x))
    assert max(used_bytes) == x.nbytes


@pytest.mark.parametrize("seed", range(8))
def test_without_room_for_unfinished_chunks_rows_go_straight_to_the_array(seed, targets, monkeypatch):
    rng = np.random.default_rng(seed)
    layout = str(rng.choice(["bhnd", "bnhd", "hnd", "nhd", "nd"]))
    lengths = {"b": 2, "h": 3, "n": 400, "d": 6}
    x = normal(tuple(lengths[axis] for axis in layout), seed=seed)
    chunks = tuple(int(rng.integers(math.ceil(length / 2), length + 1)) for length in x.shape)
    out = targets.new(CHUNKED[seed % len(CHUNKED)], x.shape, "f4", chunks)
    refusals = limit_slots(monkeypatch, 0)
    cqsa.attention(x, x, x, layout=layout, out=out, options=cqsa.Options(chunks=3))
    assert_holds(out, cqsa.attention(x, x, x, layout=layout))
    assert len(refusals) == 1


@pytest.mark.parametrize("kind", CHUNKED)
def test_a_disk_that_fills_up_loses_no_rows_of_any_output(kind, targets, slot_files, monkeypatch):
    """Each chunk has two heads, so that the first slots hold unfinished chunks of all three gradients."""
    x = normal((2, 500, 4))
    out = tuple(targets.new(kind, x.shape, "f4", (2, 100, 4)) for _ in range(3))
    refusals = limit_slots(monkeypatch, 3)
    sizes_at_the_end = []
    close = SlotFile.close
    monkeypatch.setattr(SlotFile, "close", lambda file: sizes_at_the_end.append(size_bytes(file)) or close(file))
    cqsa.attention_backward(x, x, x, x, out=out, options=cqsa.Options(chunks=3))
    assert_holds(out, cqsa.attention_backward(x, x, x, x))
    assert refusals
    assert not any(sizes_at_the_end)


@pytest.mark.parametrize("slots", [0, 1])
@pytest.mark.parametrize("kind", ["gzip", "netCDF"])
def test_a_disk_that_fills_up_amid_many_entries_loses_none(kind, slots, targets, monkeypatch):
    """A box has 12 entries, and the last has 2. That one needs a slot of its own, after the others are written."""
    monkeypatch.setattr(target_sink, "BOX_BYTES", 4096)
    monkeypatch.setattr(target_sink, "JOINED_BYTES", 4096)
    x = normal((50, 2, 10, 4))
    out = targets.new(kind, x.shape, "f4", (3, 1, 10, 4))
    refusals = limit_slots(monkeypatch, slots)
    cqsa.attention(x, x, x, out=out)
    assert_holds(out, cqsa.attention(x, x, x))
    assert refusals


def test_a_lossy_filter_is_refused_without_room_for_its_chunks(tmp_path, monkeypatch, caplog):
    x = normal((2, 600, 8))
    with h5py.File(tmp_path / "out.h5", "w") as file:
        out = file.create_dataset("out", data=x * 1e5, chunks=(2, 300, 8), scaleoffset=3)
        exact = file.create_dataset("exact", data=x * 1e5, chunks=(2, 300, 8), compression="gzip", shuffle=True)
        with monkeypatch.context() as patched:
            limit_slots(patched, 0)
            with pytest.raises(cqsa.StorageError, match=r"its filter scaleoffset may round them.*scratch"):
                cqsa.attention(x, x, x, out=out, options=cqsa.Options(chunks=3))
            cqsa.attention(x, x, x, out=exact, options=cqsa.Options(chunks=3))
        assert_holds(exact, cqsa.attention(x, x, x))
        cqsa.attention(x, x, x, out=out, options=cqsa.Options(chunks=3, scratch=tmp_path))
        assert_holds(out, cqsa.attention(x, x, x), tolerance=2e-3)
    assert caplog.text.count(f"{tmp_path} has no room for the unfinished chunks of out") == 1


def test_a_lossy_codec_is_refused_too(tmp_path, monkeypatch):
    x = normal((2, 600, 8))
    filters = [numcodecs.Delta("f4")]
    out = zarr.create_array(tmp_path / "out.zarr", data=x, chunks=(2, 300, 8), filters=filters, zarr_format=2)
    limit_slots(monkeypatch, 0)
    with pytest.raises(cqsa.StorageError, match="its filter Delta"):
        cqsa.attention(x, x, x, out=out, options=cqsa.Options(chunks=3))


@pytest.mark.parametrize("kind", CHUNKED)
def test_a_grid_goes_straight_to_the_array(kind, targets, monkeypatch):
    cells = cqsa.patches(normal((20, 30)), 3)
    expected = cqsa.attention(cells, cells, cells)
    out = targets.like(kind, expected)
    refusals = limit_slots(monkeypatch, 1)
    cqsa.attention(cells, cells, cells, out=out, options=cqsa.Options(chunks=7))
    assert_holds(out, expected)
    assert refusals


@pytest.mark.parametrize(("code", "is_local"), [(errno.EIO, True), (errno.EDQUOT, False)])
def test_a_failure_that_may_have_lost_earlier_rows_ends_the_call(code, is_local, targets, monkeypatch):
    x = normal((2, 500, 4))
    out = targets.new("gzip", x.shape, "f4", (2, 100, 4))
    limit_slots(monkeypatch, 0, code, is_local)
    with pytest.raises(cqsa.StorageError, match=f"unfinished chunks of out: {os.strerror(code)}"):
        cqsa.attention(x, x, x, out=out, options=cqsa.Options(chunks=3))


def peak_and_plan_without_room(folder, kind):
    """Write 16 MiB in chunks of 2 MiB that hold both batch entries."""
    x = normal((2, 1, 1 << 16, 32))
    keywords = {"mask": cqsa.window(3, 0), "memory": "32MiB", "device": "cpu"}
    with Targets(folder) as targets, pytest.MonkeyPatch.context() as monkeypatch:
        cqsa.attention(*[x[..., :9000, :]] * 3, **keywords, out=targets.new(kind, (2, 1, 9000, 32)))
        out = targets.new(kind, x.shape, chunks=(1, 1, 4096, 16) if kind == "shards" else (2, 1, 8192, 32))
        refusals = limit_slots(monkeypatch, 0)
        peak_bytes = added_by(cqsa.attention, x, x, x, **keywords, out=out)
        assert refusals
        return peak_bytes, cqsa.plan(x, x, x, **keywords, out=out).memory_bytes


@pytest.mark.slow
@pytest.mark.skipif(not os.path.exists("/proc/self/clear_refs"), reason="needs /proc to measure peaks")
@pytest.mark.parametrize("kind", ["gzip", "shards"])
def test_chunks_are_rewritten_within_the_budget(kind, tmp_path):
    peak_bytes, planned_bytes = in_fresh_process(peak_and_plan_without_room, tmp_path, kind, steady_heap=False)
    assert peak_bytes <= planned_bytes
