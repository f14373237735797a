"""A job that has no full hash of an input refuses it once the time of its file has changed."""

import os
import shutil
from functools import partial

import h5py
import netCDF4
import numpy as np
import pandas as pd
import pytest
import xarray as xr
import zarr
from support.cases.edited_inputs import (
    FILES,
    TOKENS,
    attend,
    backward,
    in_hdf5,
    in_memory_map,
    in_npy,
    in_parts,
    in_zarr,
    make_hashing_costly,
    make_newer,
    options,
    stop_early,
    unsampled_token,
    values,
)
from support.command_line import run_without_trial
from support.ray_stand_in import Ray
from support.systems import needs_posix

import cqsa_arrays as cqsa
from cqsa_arrays import distributed
from cqsa_arrays.durable import InputWatch
from cqsa_arrays.storage.lookup.file_times import FileTime, modified_files

pytestmark = pytest.mark.usefixtures("here")
TOKEN = unsampled_token()
REFUSAL = r"the modification time of .* has changed .*restart=True.*check_inputs='trust'"


@pytest.fixture(autouse=True)
def without_hashes(monkeypatch):
    make_hashing_costly(monkeypatch)


def assert_is_attention_of(x, result):
    np.testing.assert_allclose(result, cqsa.attention(x, x, x), atol=1e-5)


@pytest.mark.parametrize("store", FILES)
def test_an_edit_is_refused_on_every_route_until_the_job_starts_over(store):
    x = store(values())
    stop_early(partial(attend, x.argument))
    x.edit(TOKEN, 2)
    for route in (partial(attend, x.argument, options()), partial(cqsa.resume, "out.h5")):
        with pytest.raises(cqsa.StorageError, match=REFUSAL):
            route()
    with pytest.raises(cqsa.StorageError, match=REFUSAL):
        cqsa.run_lane("out.h5")
    edited = values()
    edited[TOKEN] = 2
    assert_is_attention_of(edited, attend(x.argument, options(restart=True)))


@pytest.mark.parametrize(("call", "store"), [(attend, in_npy), (attend, in_parts), (backward, in_zarr)])
def test_trust_lets_the_same_data_through_and_records_their_times(call, store, caplog, hashed):
    x = store(values())
    stop_early(partial(call, x.argument))
    os.chmod(x.file, 0o700)  # moves only the change time
    stop_early(partial(call, x.argument))
    make_newer(x.file)
    for _ in range(2):
        with pytest.raises(cqsa.StorageError, match=REFUSAL):
            cqsa.resume("out.h5")
        for mode in ("trust", "sampled"):
            with pytest.raises(cqsa.JobStopped):
                call(x.argument, options(max_time=0, check_inputs=mode))
        make_newer(x.file)
    cqsa.resume("out.h5", check_inputs="trust")
    assert not [name for name in os.listdir() if name.startswith("out.h5.")]
    assert cqsa.verify("out.h5").passed
    assert not caplog.messages
    assert not hashed


@pytest.mark.parametrize("call", [attend, backward])
def test_a_copy_passes_only_with_the_time_of_the_original(call):
    x = in_npy(values())
    stop_early(partial(call, x.argument))
    shutil.copy2("x.npy", "same.npy")
    corrected = in_npy(values(), "corrected.npy")
    corrected.edit(TOKEN, 1000)
    x.edit(TOKEN, 1000)
    os.rename("x.npy", "moved.npy")
    for path in ("corrected.npy", "moved.npy"):
        with pytest.raises(cqsa.StorageError, match=REFUSAL):
            call(path, options())
    call("same.npy", options())
    assert cqsa.verify("out.h5", **dict.fromkeys("qkv", "same.npy"), inputs=gradient_in("same.npy", call)).passed


def gradient_in(path, call):
    return {"grad_output": path} if call is backward else None


def test_trust_still_compares_the_samples():
    x = in_npy(values())
    stop_early(partial(attend, x.argument))
    x.edit(0, 1000)
    with pytest.raises(cqsa.StorageError, match="sampled values"):
        attend(x.argument, options(check_inputs="trust"))


@pytest.mark.parametrize("line", ["resume out.h5 --max-time 0", "lane out.h5", "{begin}"])
@pytest.mark.parametrize("operation", ["attend --v x.npy", "column-sums"])
def test_the_commands_take_trust(operation, line, capsys):
    def command(text):
        return run_without_trial(capsys, *text.split())

    in_npy(values())
    begin = f"{operation} --q x.npy --k x.npy -o out.h5 --device cpu --lanes 2 --prepare"
    command(begin)
    make_newer("x.npy")
    line = line.format(begin=begin)
    assert "--check-inputs trust" in command(line).err
    assert command(f"{line} --check-inputs trust").code in (0, 3)
    assert command("resume out.h5").code == 0


def test_a_cluster_takes_trust():
    in_npy(values())
    stop_early(partial(attend, "x.npy"), lanes=2)
    make_newer("x.npy")
    on_cluster = partial(distributed.attend, Ray(), *["x.npy"] * 3, out="out.h5", memory="1GiB", device="cpu")
    with pytest.raises(cqsa.StorageError, match=REFUSAL):
        on_cluster()
    assert_is_attention_of(values(), on_cluster(options=cqsa.Options(check_inputs="trust")))


@pytest.mark.parametrize("open_file", [partial(h5py.File, mode="r+"), partial(netCDF4.Dataset, mode="a")])
def test_an_edit_that_a_library_holds_back_is_refused(open_file):
    xr.Dataset({"x": (("time", "band"), values())}).to_netcdf("x.nc", encoding={"x": {"zlib": True}})
    with open_file("x.nc") as file:
        x = file["x"]
        stop_early(partial(attend, x))
        stop_early(partial(attend, x))
        x[TOKEN] = 1000
        with pytest.raises(cqsa.StorageError, match=REFUSAL):
            attend(x, options())


def test_a_copy_may_have_the_inode_of_another_part():
    before = [FileTime("a/0.npy", 7, 100), FileTime("a/1.npy", 8, 200)]
    assert not modified_files(before, [FileTime("b/0.npy", 9, 300), FileTime("b/1.npy", 7, 400)])
    assert modified_files(before, [FileTime("b/0.npy", 7, 100), FileTime("b/1.npy", 8, 400)]) == [("b/1.npy", 8, 400)]


@pytest.mark.parametrize(
    ("store", "opened"),
    [
        (in_npy, lambda: np.load("x.npy", "r")),
        (in_npy, lambda: xr.DataArray(np.load("x.npy", "r"))),
        (in_npy, lambda: pd.DataFrame(np.load("x.npy", "r"), copy=False)),
        (in_hdf5, lambda: h5py.File("x.h5")["x"]),
        (in_hdf5, lambda: xr.open_dataset("x.h5", engine="h5netcdf", phony_dims="sort")["x"]),
        (in_zarr, lambda: zarr.open_array("x.zarr", mode="r")),
    ],
)
def test_the_file_behind_an_open_array_counts(store, opened):
    x = store(values())
    call = partial(attend, opened())
    stop_early(call)
    make_newer(x.file)
    with pytest.raises(cqsa.StorageError, match=REFUSAL):
        call(options())


@pytest.mark.parametrize(("argument", "dtype"), [("mask", bool), ("bias", "f4")])
def test_a_mask_or_bias_counts(argument, dtype):
    pairs = in_npy(np.ones((TOKENS, 50), dtype))
    keys = values((50, 4))

    def call(options):
        return cqsa.attention(values(), keys, keys, **{argument: pairs.argument}, out="out.h5", options=options)

    stop_early(call)
    pairs.edit((unsampled_token(dim=50), 7), 0)
    with pytest.raises(cqsa.StorageError, match=REFUSAL):
        call(options())


@needs_posix("syncing a file that is open for reading")
def test_a_job_syncs_its_inputs_so_that_a_write_through_a_map_changes_their_times(monkeypatch):
    in_memory_map(values())
    synced = []
    fsync = os.fsync
    monkeypatch.setattr(os, "fsync", lambda file: synced.append(os.fstat(file).st_ino) or fsync(file))
    for _ in ("begin", "continue"):
        synced.clear()
        stop_early(partial(attend, "x.npy"))
        assert os.stat("x.npy").st_ino in synced


@pytest.mark.parametrize("store", [in_npy, in_zarr, in_parts])
def test_a_new_time_during_the_job_is_refused(store, monkeypatch):
    x = store(values())
    check = InputWatch.check
    monkeypatch.setattr(InputWatch, "check", lambda watch: make_newer(x.file) or check(watch))
    with pytest.raises(cqsa.StorageError, match=REFUSAL):
        attend(x.argument, options())
    assert not os.path.exists("out.h5")
