"""``opened[indices]`` follows ``top_k``: it takes indices of any shape, and little memory, in every format."""

import tracemalloc
from collections import Counter
from itertools import product

import h5py
import numpy as np
import pytest
import zarr

import cqsa_arrays as cqsa
from cqsa_arrays.storage.h5 import indexing


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def in_hdf5(x, path="x.h5", **settings):
    with h5py.File(path, "w") as file:
        file.create_dataset("x", data=x, **settings)
    return f"{path}:/x"


def in_parts(x):
    for number, part in enumerate(np.array_split(x, 2)):
        in_hdf5(part, f"x-{number}.h5", chunks=(1000, 8))
    return "x-*.h5:/x"


FORMS = {
    "npy": lambda x: np.save("x.npy", x) or "x.npy",
    "chunks": lambda x: in_hdf5(x, chunks=(1000, 8)),
    "narrow chunks": lambda x: in_hdf5(x, chunks=(1000, 3)),
    "one chunk": lambda x: in_hdf5(x, chunks=x.shape),
    "lzf": lambda x: in_hdf5(x, chunks=(1000, 8), compression="lzf"),
    "tokens last": lambda x: in_hdf5(x.T, chunks=(8, 1000)) + ".T",
    "parts": in_parts,
    "zarr": lambda x: zarr.create_array("x.zarr", data=x, chunks=(4000, 8)) and "x.zarr",
}


@pytest.mark.parametrize("form", FORMS)
def test_rows_are_gathered_in_little_memory(form, monkeypatch):
    monkeypatch.setattr(indexing, "MAX_BOX_BYTES", 256 << 10)
    x = np.arange(200_000.0 * 8).reshape(-1, 8)
    opened = cqsa.open(FORMS[form](x))
    indices = np.random.default_rng(0).integers(len(x), size=(50, 4, 5))
    indices[0, 0] = -1
    opened[indices[0]]  # imports
    tracemalloc.start()
    try:
        rows = opened[indices]
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    np.testing.assert_array_equal(rows, x[indices], strict=True)
    np.testing.assert_array_equal(opened[indices[1], 1:3], x[indices[1], 1:3], strict=True)
    assert peak_bytes < x.nbytes / 3
    with pytest.raises(IndexError):
        opened[np.array([[0, len(x)]])]


@pytest.mark.parametrize("seed", range(20))
def test_each_chunk_is_read_once_in_a_small_box(seed, monkeypatch):
    rng = np.random.default_rng(seed)
    x = rng.random((5, 300, 12))
    chunks = tuple(rng.integers(1, (4, 20, 13)).tolist())
    max_bytes = 8 * int(np.prod(chunks)) * int(rng.integers(1, 30))
    monkeypatch.setattr(indexing, "MAX_BOX_BYTES", max_bytes)
    monkeypatch.setattr(indexing, "SMALL_CHUNK_BYTES", rng.choice([0, 1 << 20]))
    reads = Counter()

    def counted(dataset, start, box, *, step, is_filled, read=indexing.read_slab):
        assert box.nbytes <= max_bytes
        axes = zip(start, box.shape, step, chunks, strict=True)
        reads.update(product(*(set((first + gap * np.arange(count)) // size) for first, count, gap, size in axes)))
        read(dataset, start, box, step=step, is_filled=is_filled)

    monkeypatch.setattr(indexing, "read_slab", counted)
    key = slice(rng.integers(3), None, rng.integers(1, 3)), rng.integers(-300, 300, (rng.integers(1, 40), 3))
    np.testing.assert_array_equal(cqsa.open(in_hdf5(x, chunks=chunks))[key], x[key], strict=True)
    assert set(reads.values()) == {1}


def test_neighbouring_small_chunks_are_read_together(monkeypatch):
    x = np.arange(8000.0).reshape(-1, 8)
    opened = cqsa.open(in_hdf5(x, chunks=(10, 8)))
    boxes = []
    read = indexing.read_slab
    monkeypatch.setattr(indexing, "read_slab", lambda *given, **more: boxes.append(given[2]) or read(*given, **more))
    indices = np.arange(0, 1000, 10) + np.tile([0, 9], 50)
    np.testing.assert_array_equal(opened[indices], x[indices])
    assert len(boxes) == 1


@pytest.mark.parametrize("form", FORMS)
def test_an_index_without_axes(form):
    x = np.arange(8000.0 * 8).reshape(-1, 8)
    np.testing.assert_array_equal(cqsa.open(FORMS[form](x))[np.array(3)], x[3])
