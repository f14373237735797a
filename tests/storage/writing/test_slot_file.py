"""Unfinished chunks of the caller's arrays never take the disk space that the result needs."""

import errno
import math
import os
import shutil

import numpy as np
import pytest
from support.cases.disk_targets import CHUNKED, Targets, assert_holds
from support.cases.storage_files import normal

import cqsa_arrays as cqsa
from cqsa_arrays.storage.writing import slot_file, target_sink
from cqsa_arrays.storage.writing.slot_file import SlotFile


@pytest.fixture
def targets(tmp_path, monkeypatch):
    monkeypatch.setattr(target_sink, "BOX_BYTES", 64)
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


def limit_slots(monkeypatch, count):
    """Let the disk fill up after ``count`` slots. Return the list of refusals."""
    refusals = []
    numbers = iter(range(count))
    new_slot = SlotFile._new_slot

    def limited(file):
        if next(numbers, None) is None:
            refusals.append(file)
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return new_slot(file)

    monkeypatch.setattr(SlotFile, "_new_slot", limited)
    return refusals


def test_boxes_keep_their_elements_while_the_file_shrinks(tmp_path, monkeypatch):
    monkeypatch.setattr(slot_file, "_MOVED_BYTES", 24)
    report_free(monkeypatch, 100)
    rng = np.random.default_rng(0)
    file = SlotFile(str(tmp_path), box_count=20, slot_bytes=64)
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


@pytest.mark.parametrize("options", [{}, {"chunks": 7, "cover": "cqs"}], ids=str)
def test_the_file_and_the_array_together_need_only_the_size_of_the_result(options, targets, slot_files, monkeypatch):
    x = normal((2, 600, 8))
    out = targets.new("Zarr", x.shape, "f4", (2, 200, 4))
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
