"""Masks and biases are read for some pairs only, from every kind of array."""

from contextlib import closing

import h5py
import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.storage import LazyArray, describe_argument
from cqsa_arrays.storage.parts import sources
from cqsa_arrays.storage.sources import pair_arrays
from cqsa_arrays.storage.sources.pair_arrays import PairArray


def in_hdf5(array, attributes=(), **keywords):
    with h5py.File("pairs.h5", "w") as file:
        file.create_dataset("x", data=array, **keywords).attrs.update(attributes)
    return cqsa.open("pairs.h5:/x")


def in_npy(array):
    np.save("pairs.npy", array)
    return "pairs.npy"


def tokens_last(array, **keywords):
    in_hdf5(array.T, **keywords)
    return cqsa.open("pairs.h5:/x").T


def in_zarr(array):
    zarr = pytest.importorskip("zarr")
    return zarr.create_array({}, data=array, chunks=(1, 2, 3, 11))


def in_virtual_dataset(array):
    in_hdf5(array)
    layout = h5py.VirtualLayout(array.shape, array.dtype)
    for columns in slice(0, None, 2), slice(1, None, 2):
        if array[..., columns].size:
            layout[..., columns] = h5py.VirtualSource("pairs.h5", "x", array.shape)[..., columns]
    with h5py.File("virtual.h5", "w") as file:
        file.create_virtual_dataset("x", layout)
    return cqsa.open("virtual.h5:/x")


def chunks(array):
    return tuple(map(min, array.shape, (1, 2, 3, 11)))


FORMS = {
    "memory": lambda array: array,
    "swapped bytes": lambda array: array.astype(">f4"),
    "map": lambda array: np.load(in_npy(array), mmap_mode="r"),
    "npy": lambda array: cqsa.open(in_npy(array)),
    "fortran": lambda array: cqsa.open(in_npy(np.asfortranarray(array))),
    "contiguous": in_hdf5,
    "chunked": lambda array: in_hdf5(array, chunks=chunks(array)),
    "gzip": lambda array: in_hdf5(array, chunks=chunks(array), compression="gzip"),
    "tokens last": tokens_last,
    "tokens last, chunked": lambda array: tokens_last(array, chunks=chunks(array)[::-1]),
    "packed": lambda array: in_hdf5((2 * array).astype("i2"), {"scale_factor": np.float32(0.5)}),
    "lazy": lambda array: LazyArray(array.shape, array.dtype, array.__getitem__),
    "zarr": in_zarr,
    "virtual": in_virtual_dataset,
}


@pytest.fixture(autouse=True)
def short_strips(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(pair_arrays, "MIN_READ_KEYS", 8)
    monkeypatch.setattr(sources, "GATHERED_COLUMNS", 8)
    monkeypatch.setattr(pair_arrays, "MAX_KEPT_ELEMENTS", 100)


@pytest.mark.parametrize("form", FORMS)
def test_random_pairs_are_those_of_the_array(form):
    rng = np.random.default_rng(0)
    full = 2, 3, 9, 70
    for _ in range(8):
        shape = tuple(length if rng.random() < 0.75 else 1 for length in full)
        array = rng.integers(-99, 99, shape).astype("f4")
        with closing(describe_argument(FORMS[form](array), "bias").tokens()) as source:
            pairs = PairArray(source)
            for _ in range(4):
                batch = int(rng.integers(2))
                queries = np.unique(rng.integers(9, size=5))
                keys = np.unique(rng.integers(70, size=rng.integers(1, 99)))
                expected = np.broadcast_to(array, full)[batch, 1:3][:, queries][..., keys]
                got = pairs.read(batch, Range(1, 3), queries, keys)
                assert (np.broadcast_to(got, expected.shape) == expected).all()


@pytest.mark.parametrize("form", FORMS)
def test_only_the_strips_of_the_keys_are_read_and_only_once(form):
    with closing(describe_argument(FORMS[form](np.ones((1, 1, 1, 2000), "f4")), "bias").tokens()) as source:
        pairs = PairArray(source)
        for _ in range(9):
            pairs.read(0, Range(0, 1), np.arange(3), np.array([5, 6, 1500]))
        assert 0 < source.bytes_read <= 2 * 11 * 4


def test_columns_of_a_virtual_dataset_are_gathered_in_small_boxes(monkeypatch):
    """A source of another shape needs several indices for each element that is gathered."""
    array = np.random.default_rng(0).standard_normal((40, 5000), "f4")
    in_hdf5(array.reshape(5000, 40))
    layout = h5py.VirtualLayout(array.shape, array.dtype)
    layout[...] = h5py.VirtualSource("pairs.h5", "x", (5000, 40))
    with h5py.File("virtual.h5", "w") as file:
        file.create_virtual_dataset("x", layout)
    sizes = []
    gather = sources.PlacedSource._gather

    def counted(source, box):
        block = gather(source, box)
        sizes.append(block.size)
        return block

    monkeypatch.setattr(sources.PlacedSource, "_gather", counted)
    source = cqsa.open("virtual.h5:/x").source()
    block = source.read_columns(Range(0, 1), Range(0, 1), Range(3, 40), Range(8, 5000))
    assert np.array_equal(block[0, 0], array[3:, 8:])
    assert max(sizes) * sources.INDEX_BYTES <= source.staging_bytes(array.dtype)
