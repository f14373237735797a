"""Unwritten elements of a dataset without a fill time are zeros, as in h5py. HDF5 does not touch their buffer."""

import ctypes
import sys
from collections import Counter
from contextlib import ExitStack, closing
from operator import methodcaller

import h5py
import netCDF4
import numpy as np
import pytest
from h5py import h5d, h5p, h5s, h5t
from support.cases.storage_files import normal

import cqsa_arrays as cqsa
from cqsa_arrays.cli import main
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.storage import describe_argument, full_hash, sampled_hash
from cqsa_arrays.storage.h5 import chunked, slabs
from cqsa_arrays.storage.integrity import content

X = normal((3000, 24))
WRITTEN = 1200
SELF = {"mask": cqsa.window(0, 0), "device": "cpu"}  # each token sees only itself, so the result is v
STORAGE = {
    "contiguous": {},
    "rows": {"chunks": (100, 24)},
    "strips": {"chunks": (600, 5)},
    "gzip": {"chunks": (400, 24), "compression": "gzip"},
    "tall gzip": {"chunks": (1200, 4), "compression": "gzip", "shuffle": True},
    "lzf": {"chunks": (300, 8), "compression": "lzf"},
}


@pytest.fixture(autouse=True)
def poisoned_buffers(tmp_path, monkeypatch):
    """New buffers hold other bytes each time, so that neither values nor hashes agree by luck."""
    monkeypatch.chdir(tmp_path)
    rng = np.random.default_rng(0)

    def poisoning(allocate):
        def poisoned(*arguments, **keywords):
            array = allocate(*arguments, **keywords)
            if sys._getframe(1).f_globals["__name__"].startswith("cqsa_arrays") and not array.dtype.hasobject:
                array.ravel("K").view(np.uint8)[:] = rng.integers(0x41, 0x47)
            return array

        return poisoned

    monkeypatch.setattr(np, "empty", poisoning(np.empty))
    monkeypatch.setattr(chunked, "allocate", poisoning(chunked.allocate))
    monkeypatch.setattr(content, "allocate", poisoning(content.allocate))


def write(path, storage):
    """Write some rows, or none of a contiguous dataset, which gets all its space with the first."""
    with h5py.File(path, "w") as file:
        dataset = file.create_dataset("x", X.shape, X.dtype, fill_time="never", fillvalue=5, **storage)
        if storage:
            dataset[:WRITTEN] = X[:WRITTEN]


def write_virtual(axis, storage):
    """The sources follow each other along ``axis``, and the virtual dataset itself has a fill time."""
    shape = list(X.shape)
    shape[axis] *= 2
    layout = h5py.VirtualLayout(tuple(shape), X.dtype)
    for number, indices in enumerate(Range(0, shape[axis]).split(X.shape[axis])):
        write(f"part-{number}.h5", storage)
        layout[(slice(None),) * axis + (indices.slice,)] = h5py.VirtualSource(f"part-{number}.h5", "x", X.shape)
    with h5py.File("x.h5", "w") as file:
        file.create_virtual_dataset("x", layout, fillvalue=7)


def read_by_h5py(path="x.h5"):
    with h5py.File(path) as file:
        return file["x"][...]


@pytest.fixture(params=[*STORAGE, "virtual rows", "virtual columns", "virtual contiguous"])
def expected(request, poisoned_buffers):
    """Write x.h5, and return what h5py reads."""
    match request.param:
        case "virtual rows":
            write_virtual(0, STORAGE["strips"])
        case "virtual columns":
            write_virtual(1, STORAGE["gzip"])
        case "virtual contiguous":
            write_virtual(0, STORAGE["contiguous"])
        case name:
            write("x.h5", STORAGE[name])
    elements = read_by_h5py()
    assert not elements[WRITTEN : len(X)].any()
    return elements


@pytest.fixture(params=["path", "r", "r+"])
def stored(request, expected):
    if request.param == "path":
        yield cqsa.open("x.h5:/x")
    else:
        with h5py.File("x.h5", request.param) as file:
            yield file["x"]


def test_calls_patches_and_comparisons(stored, expected):
    out = np.ones_like(expected)
    cqsa.attention(stored, stored, stored, **SELF, memory="16MiB", out=out)
    assert np.allclose(out, expected)
    assert np.array_equal(cqsa.patches(stored, 3), cqsa.patches(expected, 3))
    assert cqsa.compare(stored, expected, tolerance=0).passed
    assert np.array_equal(stored[5::7, 1::2], expected[5::7, 1::2])


@pytest.mark.parametrize("open_source", [methodcaller("tokens"), methodcaller("boxes")], ids=["tokens", "boxes"])
def test_hashes_are_those_of_a_copy_with_zeros(open_source, stored, expected):
    np.save("copy.npy", expected)
    original, saved = describe_argument(stored, "k"), describe_argument(cqsa.open("copy.npy"), "k")
    with closing(open_source(original)) as source, closing(open_source(saved)) as copy:
        assert sampled_hash(source) == sampled_hash(copy)
        assert full_hash(source) == full_hash(copy)


@pytest.mark.slow
def test_jobs_resume_and_verify_and_copies_agree(expected):
    inputs = " ".join(f"--{name} x.h5:/x" for name in "qkv")
    assert main(f"attend {inputs} -o out.h5 --window 0,0 --device cpu --check-inputs full --prepare".split()) == 0
    assert main(["resume", "out.h5", "--check-inputs", "full"]) == 0
    assert np.allclose(cqsa.open("out.h5:/out")[...], expected)
    assert cqsa.verify("out.h5", rows=16, check_inputs="full").passed
    assert main(["convert", "x.h5:/x", "-o", "copy.npy"]) == 0
    assert np.array_equal(np.load("copy.npy"), expected)


def test_a_pattern_of_files():
    write_virtual(0, STORAGE["gzip"])
    assert np.allclose(cqsa.attention(*["part-*.h5:/x"] * 3, **SELF), read_by_h5py())


def test_an_open_virtual_dataset_is_recognized_in_another_folder(tmp_path, monkeypatch):
    """Samples of its sources are then compared with what HDF5 reads."""
    write_virtual(0, STORAGE["rows"])
    with h5py.File("x.h5") as file:
        elements = file["x"][...]
        (tmp_path / "other").mkdir()
        monkeypatch.chdir(tmp_path / "other")
        assert np.allclose(cqsa.attention(*[file["x"]] * 3, **SELF), elements)


def test_netcdf_without_fill_has_zeros_in_its_gaps_and_is_missing_beyond_its_end():
    with netCDF4.Dataset("x.nc", "w") as file:
        file.set_fill_off()
        file.createDimension("time", None)
        file.createDimension("feature", 24)
        file.createVariable("time", "f8", ("time",))[:] = np.arange(400)
        file.createVariable("x", "f4", ("time", "feature"), chunksizes=(100, 8))[200:300] = X[:100]
    expected = np.concatenate([read_by_h5py("x.nc"), np.full((100, 24), np.nan)])
    assert not expected[:200].any()
    array = cqsa.open("x.nc:/x")
    assert np.array_equal(array[...], expected, equal_nan=True)
    assert np.array_equal(cqsa.patches(array, 1), expected.reshape(-1, 1), equal_nan=True)


@pytest.mark.skipif(sys.platform != "linux", reason="finds HDF5's function through a module of h5py")
def test_an_undefined_fill_value():
    properties = h5p.create(h5p.DATASET_CREATE)
    properties.set_chunk((100, 24))
    set_fill_value = ctypes.CDLL(h5p.__file__).H5Pset_fill_value  # h5py cannot pass a null pointer
    assert set_fill_value(ctypes.c_int64(properties.id), ctypes.c_int64(h5t.NATIVE_FLOAT.id), None) >= 0
    with h5py.File("x.h5", "w") as file:
        dataset = h5py.Dataset(h5d.create(file.id, b"x", h5t.NATIVE_FLOAT, h5s.create_simple(X.shape), properties))
        dataset[:WRITTEN] = X[:WRITTEN]
    assert np.array_equal(cqsa.open("x.h5:/x")[...], read_by_h5py())


@pytest.mark.parametrize(("fill_time", "is_filled"), [("ifset", True), ("alloc", True), ("never", False)])
def test_only_buffers_that_hdf5_may_skip_are_cleared(fill_time, is_filled):
    with h5py.File("x.h5", "w") as file:
        dataset = file.create_dataset("x", X.shape, X.dtype, chunks=True, fill_time=fill_time)
        assert slabs.fills_unwritten(dataset) is is_filled


class WatchedId(h5d.DatasetID):
    """Notes the reads of stored chunks."""

    def __init__(self, identifier):
        self.direct_reads = 0

    def read_direct_chunk(self, corner):
        self.direct_reads += 1
        return super().read_direct_chunk(corner)


@pytest.mark.parametrize("libver", ["earliest", "latest"])
@pytest.mark.parametrize("compression", [None, "gzip"])
@pytest.mark.parametrize("written_rows", [0, 1])
def test_stored_chunks_are_read_only_if_there_are_any(written_rows, compression, libver):
    """Without any, h5py allocates an undefined number of bytes."""
    expected = np.full((4000, 9), 7, "f4")
    expected[4000 - written_rows :] = 1
    with h5py.File("x.h5", "w", libver=libver) as file:
        dataset = file.create_dataset("x", expected.shape, "f4", chunks=(1000, 8), fillvalue=7, compression=compression)
        dataset[4000 - written_rows :] = 1
    with h5py.File("x.h5", rdcc_nbytes=0) as file:
        dataset = file["x"]
        h5py.h5i.inc_ref(dataset.id)
        watched = WatchedId(dataset.id.id)
        with closing(describe_argument(h5py.Dataset(watched), "x").tokens()) as source:
            out = np.empty(source.shape, "f4")
            source.read(Range(0, 1), Range(0, 1), Range(0, 4000), out)
    assert np.array_equal(out[0, 0], expected)
    assert bool(watched.direct_reads) == bool(written_rows)


def random_box(rng, shape):
    return tuple(Range(*sorted(rng.choice(length + 1, 2, replace=False).tolist())) for length in shape)


def test_random_files_agree_with_h5py():
    rng = np.random.default_rng(0)
    boxes_with_gaps = Counter()
    for number in range(60):
        shape = tuple(int(rng.integers(1, length)) for length in (3, 4, 2500, 20))
        dtype = rng.choice(["f2", "f4", ">f4", "f8", "i2"])
        storage = {"fill_time": rng.choice(["never", "never", "ifset"]), "fillvalue": rng.choice([None, 3])}
        storage["chunks"] = tuple(int(rng.integers(length // 5 + 1, length + 1)) for length in shape)
        storage["compression"] = rng.choice([None, "gzip", "lzf"])
        with h5py.File(f"{number}.h5", "w") as file:
            dataset = file.create_dataset("x", shape, dtype, **storage)
            for _ in range(rng.integers(4)):
                box = random_box(rng, shape)
                dataset[tuple(axis.slice for axis in box)] = rng.integers(10, 99, list(map(len, box)))
        elements = read_by_h5py(f"{number}.h5")
        with ExitStack() as stack:
            mode = rng.choice([None, "r", "r+"])
            array = stack.enter_context(h5py.File(f"{number}.h5", mode))["x"] if mode else cqsa.open(f"{number}.h5:/x")
            tokens = stack.enter_context(closing(describe_argument(array, "k").tokens()))
            boxes = stack.enter_context(closing(describe_argument(array, "k").boxes()))
            for _ in range(4):
                box = random_box(rng, shape)
                key = tuple(axis.slice for axis in box)
                block = np.ones(elements[key[:3]].shape)
                tokens.read(*box[:3], block)
                assert np.array_equal(block, elements[key[:3]]), number
                assert np.array_equal(boxes.read(box), elements[key]), number
                if storage["fill_time"] == "never" and not elements[key].all():
                    boxes_with_gaps[mode, storage["compression"]] += 1
    assert len(boxes_with_gaps) == 9
