"""A file of the forward pass is not used after an edit that the sampled hashes miss."""

import os
from functools import partial

import dask.array as da
import numpy as np
import pytest
import xarray as xr
import zarr
from support.cases.edited_inputs import (
    FILES,
    in_hdf5,
    in_memory,
    in_memory_map,
    in_npy,
    in_zarr,
    make_newer,
    unsampled_token,
    values,
)
from support.systems import needs_posix

import cqsa_arrays as cqsa
from cqsa_arrays.durable.provenance import inputs

TOKEN = unsampled_token()
MASK = cqsa.window(4, 0)
DURABLE = cqsa.Options(durable=True)  # records full hashes of small inputs


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def forward(x, options=DURABLE, out="forward.h5", **keywords):
    cqsa.attention(x, x, x, mask=MASK, out=out, options=options, **keywords)


def backward(x, file="forward.h5", grad=None, **options):
    grad = values() if grad is None else grad
    return cqsa.attention_backward(x, x, x, grad, mask=MASK, forward=file, options=cqsa.Options(**options))


def count_full_hashes(monkeypatch):
    hashed = []
    full_hash = inputs.full_hash
    monkeypatch.setattr(inputs, "full_hash", lambda *arguments: hashed.append(1) or full_hash(*arguments))
    return hashed


def assert_is_computed_again(x, caplog, file="forward.h5", **options):
    caplog.clear()
    np.testing.assert_array_equal(backward(x, file, **options), backward(x, None))
    [warning] = caplog.messages
    assert f"may have changed since {file} was written, so the forward pass runs again" in warning
    caplog.clear()


@pytest.mark.parametrize("store", [*FILES, in_memory])
def test_the_pass_runs_again_until_an_edit_is_undone(store, caplog):
    x = store(values())
    forward(x.argument)
    x.edit(TOKEN, 3)
    assert_is_computed_again(x.argument, caplog)
    x.edit(TOKEN, values()[TOKEN])
    np.testing.assert_allclose(backward(x.argument), backward(values(), None), atol=1e-5)
    assert not caplog.messages


@pytest.mark.parametrize("store", [*FILES, in_memory, in_memory_map])
def test_the_pass_runs_again_after_an_edit_if_the_file_has_no_full_hash(store, caplog):
    x = store(values())
    forward(x.argument, cqsa.Options())
    x.edit(TOKEN, 3)
    assert_is_computed_again(x.argument, caplog)


def test_a_rewritten_input_makes_the_file_stale_but_another_one_is_refused(caplog):
    x = in_npy(values())
    forward(x.argument, cqsa.Options())
    np.save("other.npy", 2 * values())
    with pytest.raises(cqsa.ArgumentError, match="was computed with another q, k and v than this call"):
        backward("other.npy")
    np.save("x.npy", 2 * values())
    assert_is_computed_again(x.argument, caplog)


def test_an_array_in_memory_is_trusted_if_a_hash_covers_it(caplog):
    for x, options in ((values()[:100], cqsa.Options()), (values(), cqsa.Options(check_inputs="full", overwrite=True))):
        forward(x, options)
        np.testing.assert_allclose(backward(x, grad=x), backward(x, None, x), atol=1e-5)
    assert not caplog.messages


@pytest.mark.parametrize(("tokens", "mask", "saved"), [(3000, MASK, 1), (40_000, None, 1), (40_000, MASK, 0)])
def test_a_call_hashes_arrays_in_memory_if_that_is_cheap_beside_its_work(tokens, mask, saved):
    x = np.random.default_rng(0).standard_normal((tokens, 8), "f4")
    cqsa.attention(x, x, x, mask=mask, out="forward.h5")
    without_file = cqsa.attention_backward.plan(x, x, x, x, mask=mask)
    with_file = cqsa.attention_backward.plan(x, x, x, x, mask=mask, forward="forward.h5")
    assert len(with_file) == len(without_file) - saved


@pytest.mark.parametrize("began_with_file", [False, True])
def test_a_job_goes_on_as_it_began(began_with_file):
    x = in_npy(values())
    forward(x.argument, cqsa.Options())
    call = partial(cqsa.attention_backward, *[x.argument] * 4, mask=MASK, forward="forward.h5", out="out.h5")
    for is_first in (True, False):
        make_newer("forward.h5") if is_first == began_with_file else os.utime("forward.h5", (1e9, 1e9))
        if is_first:
            with pytest.raises(cqsa.JobStopped):
                call(options=cqsa.Options(durable=True, max_time=0, lanes=2))
    np.testing.assert_allclose(call(options=DURABLE), backward(values(), None), atol=1e-5)


def test_the_file_of_a_memory_map_counts_as_an_input_file(caplog):
    x = in_memory_map(values())
    forward(x.argument)
    x.edit(TOKEN, 3)
    make_newer("x.npy")
    assert_is_computed_again(x.argument, caplog)


@pytest.mark.parametrize(
    ("store", "opened"),
    [
        (in_zarr, lambda: zarr.open_array("x.zarr", mode="r")),
        (in_hdf5, lambda: xr.open_dataset("x.h5", engine="h5netcdf", phony_dims="sort")["x"]),
    ],
)
def test_an_open_array_is_trusted_while_its_file_is_older(store, opened, caplog):
    store(values())
    x = opened()
    forward(x, cqsa.Options())
    make_newer("forward.h5")
    np.testing.assert_allclose(backward(x), backward(values(), None), atol=1e-5)
    assert not caplog.messages
    os.utime("forward.h5", (1e9, 1e9))
    assert_is_computed_again(x, caplog)


@pytest.mark.parametrize(
    ("store", "opened"),
    [
        (in_hdf5, lambda: xr.open_dataset("x.h5", engine="h5netcdf", phony_dims="sort")["x"]),
        (in_zarr, lambda: da.from_zarr("x.zarr")),
        (in_npy, lambda: np.asarray(np.load("x.npy", "r+"))),
    ],
)
def test_an_edit_of_an_open_array_need_not_show_in_its_file(store, opened, caplog):
    store(values())
    x = opened()
    forward(x, cqsa.Options())
    x[TOKEN] = 3
    make_newer("forward.h5")
    assert_is_computed_again(x, caplog)


@pytest.mark.parametrize("out", ["forward.h5", "forward.zarr"])
def test_a_replacement_with_an_old_modification_time_is_noticed(out, caplog):
    x = in_npy(values())
    forward(x.argument, out=out)
    x.store(TOKEN, 3)
    os.utime("x.npy", (1e9, 1e9))
    os.utime("forward.zarr/zarr.json" if os.path.isdir(out) else out, (1.1e9, 1.1e9))
    assert_is_computed_again(x.argument, caplog, out)


def test_only_newer_files_are_hashed_and_each_only_once(monkeypatch, caplog):
    x = in_npy(values())
    forward(x.argument)
    hashed = count_full_hashes(monkeypatch)
    make_newer("forward.h5")
    backward(x.argument)
    assert not hashed
    os.utime("forward.h5", (1e9, 1e9))
    backward(x.argument)
    backward(x.argument)
    assert len(hashed) == 1
    assert not caplog.messages


@needs_posix("syncing a file that is open for reading")
def test_an_input_is_synced_before_it_is_compared_so_that_a_later_write_through_a_map_shows(monkeypatch):
    x = in_npy(values())
    forward(x.argument)
    make_newer(x.file)
    synced = []
    fsync = os.fsync
    monkeypatch.setattr(os, "fsync", lambda file: synced.append(os.fstat(file).st_ino) or fsync(file))
    backward(x.argument)
    assert os.stat(x.file).st_ino in synced


def test_inputs_that_are_read_in_a_wider_type_keep_their_hash(caplog):
    x = in_npy(values().astype("f2"))
    forward(x.argument, dtype="float32")
    make_newer("x.npy")
    backward(x.argument, grad=values())
    assert not caplog.messages


def test_an_edit_does_not_matter_if_the_forward_pass_runs_again(caplog):
    x = in_npy(values())
    forward(x.argument, dtype="float16")
    x.edit(TOKEN, 3)
    np.testing.assert_array_equal(backward(x.argument), backward(x.argument, None))
    assert len(caplog.messages) == 1
    assert "the forward pass runs again" in caplog.text


@pytest.mark.parametrize(
    ("written", "asked", "warnings"), [("sampled", "full", 1), ("sampled", "sampled", 0), ("full", "full", 0)]
)
def test_a_full_check_runs_the_pass_again_if_the_file_has_only_samples(written, asked, warnings, caplog):
    x = in_npy(values())
    forward(x.argument, cqsa.Options(check_inputs=written))
    make_newer("forward.h5")
    backward(x.argument, check_inputs=asked)
    assert len(caplog.messages) == warnings
    assert caplog.text.count("q, k and v may have changed since forward.h5") == warnings
