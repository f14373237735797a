"""Numbers of a shortened precision, as under HDF5's N-bit filter, are read as h5py shows them."""

import h5py
import numpy as np
import pytest
from h5py import h5d, h5p, h5s, h5t

import cqsa_arrays as cqsa
from cqsa_arrays.cli.main import main

SHAPE = (700, 12)
POINTS = np.random.default_rng(0).standard_normal((SHAPE[0], 2))
VALUES = np.random.default_rng(1).uniform(-1000, 1000, SHAPE)


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def short_float(base, exponent_bits, mantissa_bits):
    stored = base.copy()
    stored.set_fields(exponent_bits + mantissa_bits, mantissa_bits, exponent_bits, 0, mantissa_bits)
    stored.set_precision(1 + exponent_bits + mantissa_bits)
    stored.set_size(base.get_size())
    stored.set_ebias(2 ** (exponent_bits - 1) - 1)
    return stored


def short_integer(base, bits):
    stored = base.copy()
    stored.set_precision(bits)
    return stored


TYPES = {
    "float32": short_float(h5t.IEEE_F32LE, 8, 9),
    "half in 4 bytes": short_float(h5t.IEEE_F32LE, 5, 10),
    "big-endian float64": short_float(h5t.IEEE_F64BE, 11, 21),
    "integers": short_integer(h5t.STD_I32LE, 20),
}
# The chunks, and the filter.
STORAGES = {
    "N-bit": ((64, 12), lambda settings: settings.set_filter(h5py.h5z.FILTER_NBIT, 0, ())),
    "gzip": (SHAPE, lambda settings: settings.set_deflate(1)),
    "narrow chunks": ((500, 5), None),
    "contiguous": (None, None),
}


def write(stored, chunks=None, add_filter=None):
    """Store the values, and return them as h5py reads them."""
    values = VALUES.astype(stored.dtype)
    settings = h5p.create(h5p.DATASET_CREATE)
    if chunks:
        settings.set_chunk(chunks)
    if add_filter:
        add_filter(settings)
    with h5py.File("snap.h5", "w") as file:
        h5py.Dataset(h5d.create(file.id, b"x", stored, h5s.create_simple(SHAPE), settings))[...] = values
    with h5py.File("snap.h5") as file:
        return file["x"][...]


@pytest.mark.parametrize("storage", STORAGES.values(), ids=STORAGES)
@pytest.mark.parametrize("stored", TYPES.values(), ids=TYPES)
def test_each_route_reads_what_h5py_shows(stored, storage):
    shown = write(stored, *storage)
    np.testing.assert_allclose(shown, VALUES, rtol=0.01, atol=1)
    layout = h5py.VirtualLayout(SHAPE, shown.dtype)
    layout[:] = h5py.VirtualSource("snap.h5", "x", SHAPE)
    with h5py.File("virtual.h5", "w") as file:
        file.create_virtual_dataset("x", layout)
    own_key = cqsa.window(0, 0)
    with h5py.File("snap.h5") as file:
        for v in ("snap.h5:/x", file["x"], "virtual.h5:/x", cqsa.patches("snap.h5:/x", 1, axes=0)):
            np.testing.assert_allclose(cqsa.attention(POINTS, POINTS, v, mask=own_key), shown, rtol=1e-12)
    for key in (..., np.s_[3:690:7, 2:9], np.s_[600:, 11]):
        np.testing.assert_array_equal(cqsa.open("snap.h5:/x")[key], shown[key])


def test_a_job_verifies_and_convert_copies_the_values():
    shown = write(TYPES["float32"], *STORAGES["N-bit"])
    np.save("points.npy", POINTS)
    cqsa.attention("points.npy", "points.npy", "snap.h5:/x", out="out.h5", options=cqsa.Options(durable=True))
    assert cqsa.verify("out.h5").passed
    assert main(["convert", "snap.h5:/x", "-o", "copy.h5"]) == 0
    np.testing.assert_array_equal(cqsa.open("copy.h5:/x")[...], shown)


def test_such_a_dataset_takes_no_results():
    write(TYPES["float32"])
    with h5py.File("snap.h5", "r+") as file, pytest.raises(cqsa.ArgumentError, match="9 of mantissa"):
        cqsa.attention(POINTS, POINTS, VALUES, out=file["x"])
