"""On a disk without shared maps, slices are read by position."""

import errno

import h5py
import numpy as np
import pytest
from support.cases.storage_files import normal
from support.disks.lacking import refuse_maps

import cqsa_arrays as cqsa
from cqsa_arrays.storage.base.rawfile import RawFile

X = normal((3, 3000, 16))
KEYS = [
    ..., 1, (2, -1, 3), np.s_[:, 5:2000], np.s_[::2, ::-7, 1::3], np.s_[:, [2999, 0, 0, 17]], np.s_[None, ..., 4],
    np.s_[[0, 2], [1, 2500]], np.s_[:, 9:9], X > 3,
]  # fmt: skip


@pytest.fixture(autouse=True)
def no_maps(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    refuse_maps(monkeypatch, errno.ENODEV)


def in_npy(array=X):
    np.save("x.npy", array)
    return cqsa.open("x.npy")


def in_fortran_order():
    return in_npy(np.asfortranarray(X))


def big_endian():
    return in_npy(X.astype(">f4"))


def transposed():
    return in_npy(X.T.copy()).T


def in_hdf5():
    with h5py.File("x.h5", "w") as file:
        file["x"] = X
    return cqsa.open("x.h5:/x")


def compressed():
    np.savez_compressed("x.npz", x=X)
    return cqsa.open("x.npz:/x")


def in_parts():
    np.save("x-0.npy", X[:, :1000])
    np.save("x-1.npy", X[:, 1000:])
    return cqsa.open("x-*.npy", layout="hnd")


@pytest.mark.parametrize("store", [in_npy, in_fortran_order, big_endian, transposed, in_hdf5, compressed, in_parts])
def test_slices_are_those_of_numpy(store):
    array = store()
    for key in KEYS:
        elements = array[key]
        assert type(elements) is type(X[key])
        assert np.array_equal(elements, X[key])
    with pytest.raises(IndexError):
        array[3]


def test_packed_and_missing_values_are_decoded():
    with h5py.File("x.h5", "w") as file:
        file["x"] = np.array([[1, -9], [3, 4]], "i2")
        file["x"].attrs.update(scale_factor=0.5, _FillValue=np.int16(-9))
    np.testing.assert_array_equal(cqsa.open("x.h5:/x")[...], [[0.5, np.nan], [1.5, 2]])


@pytest.mark.parametrize("key", [np.s_[:, [0, 2999]], np.s_[:, ::2999]])
def test_the_rows_between_distant_ones_are_not_read(monkeypatch, key):
    array = in_npy()
    sizes = []
    monkeypatch.setattr(RawFile, "count_read", lambda file, size_bytes: sizes.append(size_bytes))
    elements = array[key]
    assert sum(sizes) == elements.nbytes
