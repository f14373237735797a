"""Files that the program also has open. With conda-forge's packages, h5py and netCDF4 share one HDF5 library."""

import os
import subprocess
import sys
from collections import Counter

import h5py
import netCDF4
import numpy as np
import pytest
from h5py import h5d, h5p, h5s, h5t
from support.cases.storage_files import normal
from support.command_line import environment

import cqsa_arrays as cqsa
from cqsa_arrays.storage import describe
from cqsa_arrays.storage.libraries.netcdf_cache import has_fixed_cache
from cqsa_arrays.storage.metadata import dataset_storage

X = normal((60, 4))


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


# ---- locks


def write_variables():
    with netCDF4.Dataset("x.nc", "w") as file:
        file.createDimension("token", 60)
        file.createDimension("feature", 4)
        for name in ("x", "feature"):
            file.createVariable(name, "f4", ("token", "feature"), zlib=True, chunksizes=(10, 4))[:] = X
        file.renameDimension("feature", "channel")


def cache_settings(file):
    config = file.id.get_mdc_config()
    return config.initial_size, config.min_size, config.max_size


def open_beside(path, locking):
    """Return the file in h5py and in netCDF4."""
    held = h5py.File(path, locking=locking)
    try:
        return held, netCDF4.Dataset(path)
    except OSError:
        held.close()
        if locking is None:
            raise
        pytest.skip("netCDF4 shares the HDF5 library of h5py, and has only the default locking")


@pytest.mark.parametrize("locking", [None, True, False, "best-effort"])
def test_the_file_of_a_variable_is_inspected_and_keeps_its_settings(locking):
    write_variables()
    held, file = open_beside("x.nc", locking)
    with held, file:
        dataset = held["x"]
        settings = cache_settings(held)
        assert has_fixed_cache(file["x"]) is False
        assert has_fixed_cache(file["feature"]) is True
        assert np.allclose(cqsa.attention(X, file["x"], X), cqsa.attention(X, X, X), atol=1e-6)
        assert cache_settings(held) == settings
        assert np.array_equal(dataset, X)


@pytest.mark.parametrize("locking", [None, True])
def test_a_missing_source_is_named(locking):
    with h5py.File("all.h5", "w") as file:
        layout = h5py.VirtualLayout(X.shape, X.dtype)
        layout[...] = h5py.VirtualSource("gone.h5", "/x", X.shape)
        file.create_virtual_dataset("x", layout)
    held, file = open_beside("all.h5", locking)
    with held, file, pytest.raises(cqsa.StorageError, match=r"gone\.h5"):
        cqsa.attention(X, file["x"], X)


def test_a_job_continues_while_its_unfinished_output_is_open():
    np.save("x.npy", X)
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention(*["x.npy"] * 3, out="out.h5", options=cqsa.Options(durable=True, max_time=0))
    with h5py.File("out.h5.part"):
        result = cqsa.resume("out.h5")
    assert np.allclose(result, cqsa.attention(X, X, X), atol=1e-6)


# ---- strings


def run_with_strings(*arguments):
    """A crash would end the process that runs the tests."""
    command = [sys.executable, "-X", "faulthandler", "-m", "support.cases.held_strings", *arguments]
    paths = os.pathsep.join(filter(None, sys.path))
    child = subprocess.run(command, env=environment() | {"PYTHONPATH": paths}, capture_output=True, text=True)
    assert child.returncode == 0, child.stdout[-300:] + child.stderr


@pytest.mark.parametrize("holder", ["h5py", "h5netcdf", "netCDF4", "xarray"])
def test_nothing_crashes_after_strings_were_read_through_a_closed_handle(holder):
    run_with_strings("after a read", holder)


@pytest.mark.parametrize("holder", ["h5py", "xarray"])
def test_descriptions_and_refusals_leave_strings_safe_for_other_libraries(holder):
    run_with_strings("without a read", holder)


def test_refusals_of_strings_give_the_advice_of_their_argument():
    with h5py.File("x.h5", "w") as file:
        file["labels"] = ["a", "b"]
        file["others"] = ["c", "d"]
        file["title"] = "a"
        with pytest.raises(cqsa.ArgumentError, match="object"):
            cqsa.compare(file["labels"], file["others"])
    with pytest.raises(cqsa.ArgumentError, match="real numbers"):
        cqsa.gaussian("x.h5:/title")
    with pytest.raises(cqsa.ArgumentError, match="Read the labels from their file"):
        cqsa.segments("x.h5:/labels")
    with pytest.raises(cqsa.ArgumentError, match="Pass integers of shape"):
        cqsa.lengths("x.h5:/labels")


def test_short_strings_end_in_a_fill_value_that_no_attribute_names():
    with netCDF4.Dataset("x.nc", "w") as file:
        file.createDimension("token", None)
        file.createDimension("feature", 4)
        file.createVariable("x", "f4", ("token", "feature"))[:] = X
        file["x"].coordinates = "owner"
    with h5py.File("x.nc", "r+") as file:
        file.create_dataset("owner", data=["a", "b"], dtype=h5py.string_dtype(), maxshape=(None,), fillvalue="NA")
        file["owner"].dims[0].attach_scale(file["token"])
    cqsa.attention(*["x.nc:/x"] * 3, out="out.h5")
    with h5py.File("out.h5") as file:
        assert list(file["owner"].asstr()) == ["a", "b", *["NA"] * 58]


def test_a_single_sequence_of_numbers_is_read_as_a_vector():
    ids = np.arange(60) // 25
    with h5py.File("x.h5", "w") as file:
        file.create_dataset("ids", (), h5py.vlen_dtype("i8"))[()] = ids
        masks = [cqsa.segments(file["ids"])]
    masks.append(cqsa.segments("x.h5:/ids"))
    for mask in masks:
        np.testing.assert_array_equal(
            cqsa.attention(X, X, X, mask=mask), cqsa.attention(X, X, X, mask=cqsa.segments(ids))
        )


def test_strings_that_are_viewed_as_numbers_cannot_be_read():
    with h5py.File("x.h5", "w") as file:
        file["labels"] = ["1.5", "2.5"]
        with pytest.raises(cqsa.StorageError, match="cannot be read"):
            cqsa.compare(file["labels"].astype("f8"), np.ones(2))


def test_unwritten_sequences_are_not_copied_as_strings(caplog):
    with netCDF4.Dataset("x.nc", "w") as file:
        file.createDimension("token", None)
        file.createDimension("feature", 4)
        file.createVariable("x", "f4", ("token", "feature"))[:] = X
        file.createVariable("ragged", file.createVLType("i4", "sequence"), ("token",))
        file["x"].coordinates = "ragged"
    cqsa.attention(*["x.nc:/x"] * 3, out="out.h5")
    assert "the output lacks the coordinate 'ragged'" in caplog.text
    with h5py.File("out.h5") as file:
        assert "ragged" not in file


def create_strings(file, name, kind, rng):
    shape = tuple(rng.integers(0 if kind != "virtual" else 1, 4, rng.integers(kind in ("chunked", "virtual"), 3)))
    maxshape = (h5s.UNLIMITED,) * len(shape) if kind == "chunked" else shape
    space = h5s.create_simple(shape, maxshape)
    properties = h5p.create(h5p.DATASET_CREATE)
    if rng.random() < 0.5:
        properties.set_attr_creation_order(h5p.CRT_ORDER_TRACKED)
    if kind == "compact":
        properties.set_layout(h5d.COMPACT)
    elif kind == "chunked":
        properties.set_chunk((2,) * len(shape))
    elif kind == "external":
        properties.set_external(f"{name}.bin".encode(), 0, 1 << 10)
    elif kind == "virtual":
        properties.set_virtual(space, b"gone.h5", b"/x", space)
    dataset = h5py.Dataset(
        h5d.create(file.id, name.encode(), h5t.py_create(h5py.string_dtype(), True), space, properties)
    )
    if kind not in ("virtual", "external") and dataset.size and rng.random() < 0.5:
        dataset[...] = "text"
    for number in rng.permutation(rng.integers(12)):
        dataset.attrs[f"é{number}"] = number


@pytest.mark.parametrize("libver", ["earliest", "latest"])
@pytest.mark.parametrize("userblock_size", [0, 512])
def test_the_storage_of_strings_is_told_as_by_their_creation_properties(libver, userblock_size):
    rng = np.random.default_rng(0)
    with h5py.File("strings.h5", "w", libver=libver, userblock_size=userblock_size) as file:
        for number in range(100):
            kind = rng.choice(["compact", "contiguous", "chunked", "external", "virtual"])
            create_strings(file, f"s{number}", kind, rng)
    kinds = {h5d.COMPACT: "compact", h5d.CONTIGUOUS: "contiguous", h5d.CHUNKED: "chunked", h5d.VIRTUAL: "virtual"}
    described = {row.name: row.kind for row in describe("strings.h5").datasets}
    reached = Counter()
    with h5py.File("strings.h5") as file:
        for dataset in file.values():
            kind = kinds[dataset.id.get_create_plist().get_layout()]
            assert described[dataset.name] == kind
            assert dataset_storage.is_virtual(dataset) == dataset.is_virtual
            assert dataset_storage.has_external_files(dataset) == bool(dataset.external)
            assert dataset_storage.attribute_names(dataset) == list(dataset.attrs)
            reached[kind, bool(dataset.external)] += 1
    assert len(reached) == 5
    assert min(reached.values()) >= 10
