"""An input that changes during a call that is not durable gives the old result or an error, never a mixture."""

import os
import shutil
from functools import partial

import h5py
import netCDF4
import numpy as np
import pytest
import xarray as xr
import zarr
from support.file_times import freeze_times
from support.systems import needs_posix, require_linux, require_posix

import cqsa_arrays as cqsa
from cqsa_arrays.calls import run as job
from cqsa_arrays.durable.workers import free_lanes

Q, OLD, NEW = np.random.default_rng(0).standard_normal((3, 2, 2100, 64), "float32")
pytestmark = pytest.mark.usefixtures("folder")


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.save("k.npy", OLD)
    os.utime("k.npy", (1, 1))


@pytest.fixture
def during_the_first_pass(monkeypatch):
    def run_lanes(*arguments):
        while changes:
            changes.pop()()
        return original(*arguments)

    changes, original = [], job.run_lanes
    monkeypatch.setattr(job, "run_lanes", run_lanes)
    return changes.append


def replace():
    require_posix("replacing a file that is open")
    np.save("new.npy", NEW)
    os.replace("new.npy", "k.npy")


def write_one_number():
    np.load("k.npy", mmap_mode="r+")[1, 333, 3] = 0


def write_and_reset_the_time():
    write_one_number()
    os.utime("k.npy", (1, 1))


def write_and_replace():
    write_one_number()
    replace()


SINGLE = {
    "attention": lambda k, **more: cqsa.attention(Q, k, Q, **more),
    "top_k": lambda k, **more: cqsa.top_k(Q, k, 2, **more)[0],
    "layer_norm": cqsa.layer_norm,
    "map_rows": lambda k, **more: cqsa.map_rows(np.add, Q, k, **more),
}
SEVERAL = {
    "column_sums": partial(cqsa.column_sums, Q),
    "backward": lambda k, **more: cqsa.attention_backward(Q, k, Q, Q, **more),
    "linear_attention": lambda k, **more: cqsa.linear_attention(Q, k, Q, causal=True, **more),
}


def assert_refused(call, *arguments, **keywords):
    with pytest.raises(cqsa.StorageError, match="during the call"):
        call(*arguments, **keywords)
    assert not [name for name in os.listdir() if name.startswith(("out", "cqsa"))]


@pytest.mark.parametrize("out", [None, "out.h5"])
@pytest.mark.parametrize("name", SINGLE | SEVERAL)
def test_a_file_that_is_written_to_is_refused(name, out, during_the_first_pass):
    during_the_first_pass(write_one_number)
    assert_refused((SINGLE | SEVERAL)[name], "k.npy", out=out)


@pytest.mark.parametrize("change", [write_and_reset_the_time, write_and_replace])
def test_a_write_is_noticed_whatever_follows_it(change, during_the_first_pass):
    during_the_first_pass(change)
    assert_refused(SINGLE["attention"], "k.npy")


@pytest.fixture
def frozen_times(monkeypatch):
    freeze_times(monkeypatch)


@pytest.mark.usefixtures("frozen_times")
@pytest.mark.parametrize("name", ["attention", "column_sums"])
@pytest.mark.parametrize("opened", [str, partial(np.load, mmap_mode="r")])
def test_a_write_that_the_times_do_not_show_is_refused(name, opened, during_the_first_pass):
    during_the_first_pass(write_one_number)
    assert_refused((SINGLE | SEVERAL)[name], opened("k.npy"))


@pytest.mark.usefixtures("frozen_times")
@pytest.mark.parametrize(("tokens", "written"), [(10, slice(70, 71)), (20_000, slice(500_000, 530_000))])
def test_only_the_input_is_sampled_in_a_large_file(tokens, written, during_the_first_pass):
    with h5py.File("k.h5", "w") as file:
        file["other"] = np.ones((60_000, 64), "float32")
        file["k"] = np.ones((tokens, 64), "float32")
        offset = file["k"].id.get_offset()
    during_the_first_pass(lambda: np.memmap("k.h5", "float32", "r+", offset)[written].fill(0))
    assert_refused(cqsa.layer_norm, "k.h5:/k")


@pytest.mark.usefixtures("frozen_times")
@pytest.mark.parametrize(
    ("check_inputs", "written"), [("sampled", ...), ("sampled", (1, 333, 3)), ("full", (1, 333, 3))]
)
def test_a_job_notices_a_write_that_the_times_do_not_show(check_inputs, written, monkeypatch):
    def run(*arguments):
        np.load("k.npy", mmap_mode="r+")[written] = 0
        return original(*arguments)

    original = free_lanes.run
    monkeypatch.setattr(free_lanes, "run", run)
    with pytest.raises(cqsa.StorageError, match=r"changed while it was being read"):
        SINGLE["attention"]("k.npy", out="out.h5", options=cqsa.Options(durable=True, check_inputs=check_inputs))


@needs_posix("a change time in os.stat")
def test_a_new_change_time_of_a_sampled_input_is_logged(during_the_first_pass, caplog):
    def move_the_change_time():
        before = os.stat("k.npy").st_ctime_ns
        while os.stat("k.npy").st_ctime_ns == before:
            set_the_same_mode()

    caplog.set_level("INFO", "cqsa_arrays")
    for repeats, remarks in ((1, 0), (5, 1)):
        np.save("k.npy", np.tile(OLD, (repeats, 1, 1)))
        during_the_first_pass(move_the_change_time)
        cqsa.layer_norm("k.npy")
        assert caplog.text.count("its metadata changed") == remarks
    assert all(record.levelname == "INFO" for record in caplog.records)


def test_full_hashes_keep_a_finished_job_after_a_change_of_metadata():
    options = cqsa.Options(durable=True, check_inputs="full")
    cqsa.layer_norm("k.npy", out="out.npy", options=options)
    os.utime("out.npy", (2, 2))  # older than the change time of the input
    cqsa.layer_norm("k.npy", out="out.npy", options=options)
    assert os.stat("out.npy").st_mtime == 2


def set_a_tag():
    require_linux("os.setxattr")
    try:
        os.setxattr("k.npy", "user.backup", b"done")
    except OSError:
        pytest.skip("this disk has no extended attributes")


def set_the_same_mode():
    os.chmod("k.npy", os.stat("k.npy").st_mode)


def set_the_access_time():
    os.utime("k.npy", (5, 1))


@pytest.mark.parametrize("name", ["attention", "column_sums"])
@pytest.mark.parametrize("change", [set_a_tag, set_the_same_mode, set_the_access_time])
def test_a_change_of_metadata_alone_is_harmless(name, change, during_the_first_pass):
    call = (SINGLE | SEVERAL)[name]
    expected = call("k.npy")
    during_the_first_pass(change)
    assert (call("k.npy") == expected).all()


@pytest.mark.parametrize("name", SEVERAL)
def test_a_file_that_is_replaced_between_passes_is_refused(name, during_the_first_pass):
    during_the_first_pass(replace)
    assert_refused(SEVERAL[name], "k.npy", out="out.h5")


@pytest.mark.parametrize(
    "change", [replace, partial(os.remove, "k.npy"), partial(os.chmod, "k.npy", 0o400), partial(os.link, "k.npy", "l")]
)
def test_a_single_pass_keeps_reading_the_old_file(change, during_the_first_pass):
    expected = cqsa.layer_norm("k.npy")
    during_the_first_pass(change)
    assert (cqsa.layer_norm("k.npy") == expected).all()


@pytest.mark.parametrize("opened", [str, zarr.open_array, lambda path: xr.open_zarr("k.zarr", consolidated=False).k])
@pytest.mark.parametrize("change", ["written", "chunk removed", "replaced"])
def test_a_zarr_store_that_changes_is_refused(opened, change, during_the_first_pass):
    for path, k in {"k.zarr": OLD, "new.zarr": NEW}.items():
        zarr.create_array(path, name="k", data=k, chunks=(1, 300, 64), dimension_names=("head", "time", "d"))
    os.utime("k.zarr/k/c/1/1/0", (1, 1))

    def make_change():
        if change == "written":
            zarr.open_array("k.zarr/k")[1, 333] = 0
        elif change == "replaced":
            shutil.rmtree("k.zarr")
            os.rename("new.zarr", "k.zarr")
        else:
            os.remove("k.zarr/k/c/1/1/0")

    during_the_first_pass(make_change)
    assert_refused(cqsa.layer_norm, opened("k.zarr/k"))


@pytest.mark.parametrize("chunks", [None, {}])
@pytest.mark.parametrize("engine", ["h5netcdf", "netcdf4"])
def test_xarray_is_traced_to_its_file(engine, chunks, during_the_first_pass):
    xr.DataArray(OLD, dims=("head", "time", "d"), name="k").to_netcdf("k.nc", engine=engine)
    with xr.open_dataset("k.nc", engine=engine, chunks=chunks) as opened:
        during_the_first_pass(partial(os.utime, "k.nc", (1, 1)))
        assert_refused(cqsa.layer_norm, opened.k)
        during_the_first_pass(partial(os.utime, "k.nc", (2, 2)))
        assert np.allclose(cqsa.layer_norm(opened.k.load()), cqsa.layer_norm(OLD))


@needs_posix("replacing a file that is open")
def test_an_archive_that_is_replaced_before_its_first_read_is_refused(during_the_first_pass):
    np.savez_compressed("k.npz", k=OLD), np.savez_compressed("new.npz", k=NEW)
    during_the_first_pass(partial(os.replace, "new.npz", "k.npz"))
    assert_refused(cqsa.layer_norm, "k.npz:k")


@pytest.mark.parametrize("call", [cqsa.layer_norm, SEVERAL["column_sums"]])
def test_the_caller_may_write_other_data_to_its_open_file(call, during_the_first_pass):
    with h5py.File("k.h5", "w") as file:
        k = file.create_dataset("k", data=OLD, chunks=(1, 100, 64))
        during_the_first_pass(lambda: (file.create_dataset("other", data=NEW), file.flush()))
        assert np.allclose(call(k), call(OLD))
        during_the_first_pass(partial(k.write_direct, NEW))
        assert_refused(call, k)
    during_the_first_pass(partial(np.copyto, k := np.load("k.npy", mmap_mode="r+"), NEW))
    assert_refused(call, k)


@pytest.mark.parametrize("file_format", ["NETCDF3_64BIT_OFFSET", "NETCDF4"])
def test_a_netcdf_variable_may_be_open_for_writing(file_format, during_the_first_pass):
    with netCDF4.Dataset("k.nc", "w", format=file_format) as file:
        dimensions = [file.createDimension(name, size) for name, size in zip("hnd", OLD.shape, strict=True)]
        k, other = (file.createVariable(name, "f4", dimensions) for name in ("k", "other"))
        k[:] = OLD
        during_the_first_pass(lambda: (other.__setitem__(..., NEW), file.sync()))
        assert np.allclose(cqsa.layer_norm(k), cqsa.layer_norm(OLD))
        during_the_first_pass(partial(k.__setitem__, ..., NEW))
        assert_refused(cqsa.layer_norm, k)
