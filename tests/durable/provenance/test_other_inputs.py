"""A job hashes an input in full unless it is read unchanged from files, or the user trusts it."""

import shutil
import time
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from itertools import count
from types import SimpleNamespace

import dask
import dask.array as da
import h5py
import numpy as np
import pandas as pd
import pytest
import xarray as xr
import zarr
from support.cases.edited_inputs import (
    attend,
    backward,
    in_masked_array,
    in_memory,
    in_npy,
    in_private_map,
    in_zarr,
    make_hashing_costly,
    options,
    stop_early,
    unsampled_token,
    values,
)

import cqsa_arrays as cqsa
from cqsa_arrays.calls.resumable import share
from cqsa_arrays.durable.provenance import hash_cost, inputs, watch
from cqsa_arrays.durable.workers import stop
from cqsa_arrays.storage import describe_argument
from cqsa_arrays.storage.arguments.unchanged import is_read_unchanged

pytestmark = pytest.mark.usefixtures("here")
TOKEN = unsampled_token()
UNHASHED = r"has no hash of all its values.*restart=True.*check_inputs='trust'"


@pytest.fixture(autouse=True)
def large(monkeypatch):
    make_hashing_costly(monkeypatch)
    monkeypatch.setattr(hash_cost, "MAX_COMPUTED_BYTES", 0)


def assert_is_result(call, x):
    """Check that "out.h5" has the result of ``call`` for the array ``x``."""
    if call is attend:
        np.testing.assert_allclose(cqsa.open("out.h5:/out"), cqsa.attention(x, x, x), atol=1e-5)
    else:
        np.testing.assert_allclose(cqsa.open("out.h5:/dk"), cqsa.attention_backward(x, x, x, x)[1], atol=1e-3)


def stored():
    return da.from_zarr("x.zarr/x", chunks=(7, 2))


def opened(**keywords):
    return xr.open_zarr("x.zarr", consolidated=False, **keywords).x


def edited(array):
    array[3] = 0
    return array


UNCHANGED = {
    "map": lambda: np.load("x.npy", "r+")[3:],
    "map in xarray": lambda: xr.DataArray(np.load("x.npy", "r")),
    "map in pandas": lambda: pd.DataFrame(np.load("x.npy", "r"), copy=False),
    "Zarr": lambda: zarr.open_array("x.zarr/x"),
    "zipped": lambda: zarr.open_array(zarr.storage.ZipStore(shutil.make_archive("x", "zip", "x.zarr")), path="x"),
    "xarray": lambda: opened(chunks=None)[3:20].T,
    "xarray with Dask": opened,
    "joined files": lambda: xr.open_mfdataset(["x.nc", "y.nc"], combine="nested", concat_dim="time").x,
    "Dask": stored,
    "inlined": lambda: da.from_zarr("x.zarr/x", inline_array=True),
    "optimized": lambda: dask.optimize(stored())[0],
    "rearranged": lambda: stored().rechunk((20, 4))[3:20].T,
    "locked": lambda: da.from_array(h5py.File("x.nc")["x"], lock=True),
}
OTHERS = {
    "memory": values,
    "private map": lambda: np.load("x.npy", "c"),
    "private map in xarray": lambda: xr.DataArray(np.load("x.npy", "c")),
    "masked map": lambda: np.ma.array(np.load("x.npy", "r"), mask=False),
    "added column": lambda: pd.DataFrame(np.load("x.npy", "r"), copy=False).assign(more=1.0),
    "Zarr in memory": lambda: zarr.array(values()),
    "loaded": lambda: opened(chunks=None).load(),
    "edited xarray": lambda: edited(opened(chunks=None)),
    "indices in xarray": lambda: opened(chunks=None)[[1, 2, 5]],
    "indices before Dask": lambda: opened(chunks=None)[[1, 2, 5]].chunk(),
    "expression": lambda: stored().clip(0, 1),
    "function": lambda: stored().map_blocks(np.abs, name="getitem"),
    "edited Dask": lambda: edited(stored()),
    "indices in Dask": lambda: stored()[[1, 2, 5]],
    "row left out": lambda: da.concatenate([stored()[:5], stored()[6:]]),
    "joined with memory": lambda: da.concatenate([stored(), values((3, 4))]),
}


@pytest.mark.parametrize("name", UNCHANGED | OTHERS)
def test_what_is_read_unchanged(name):
    dataset = xr.Dataset({"x": (("time", "band"), values((30, 4)))})
    np.save("x.npy", dataset.x.values)
    dataset.to_zarr("x.zarr", consolidated=False)
    for path in ("x.nc", "y.nc"):
        dataset.to_netcdf(path, engine="h5netcdf")
    with closing(describe_argument((UNCHANGED | OTHERS)[name](), "q").tokens()) as source:
        assert is_read_unchanged(source.innermost) == (name in UNCHANGED)


@pytest.mark.parametrize("call", [attend, backward])
@pytest.mark.parametrize("store", [in_memory, in_masked_array, in_private_map])
def test_an_edit_is_refused(call, store):
    x = store(values())
    stop_early(partial(call, x.argument))
    x.edit(TOKEN, 1000)
    for mode in ("sampled", "full"):
        with pytest.raises(cqsa.StorageError, match="differences: values"):
            call(x.argument, options(check_inputs=mode))
    x.edit(TOKEN, values()[TOKEN])
    call(x.argument, options())
    assert_is_result(call, values())


@pytest.mark.parametrize(
    ("first_limit", "refusal"), [(None, UNHASHED), (100, "differences: values")], ids=["files", "expression"]
)
def test_another_expression_of_the_same_file_is_refused(first_limit, refusal):
    in_zarr(values()).store(TOKEN, 500)
    raw = da.from_zarr("x.zarr")
    stop_early(partial(attend, raw if first_limit is None else raw.clip(max=first_limit)))
    with pytest.raises(cqsa.StorageError, match=refusal):
        attend(raw.clip(max=10), options())


def test_the_file_is_refused_in_place_of_a_trusted_expression():
    in_zarr(values()).store(TOKEN, 500)
    raw = da.from_zarr("x.zarr")
    stop_early(partial(attend, raw.clip(max=10)), check_inputs="trust")
    with pytest.raises(cqsa.StorageError, match="check_inputs='trust'"):
        attend(raw, options())


@pytest.mark.parametrize("call", [attend, backward])
def test_only_they_are_hashed_and_once_for_all_lanes_and_passes(call, hashed):
    x = values()
    stop_early(partial(call, x), lanes=3)
    call(x, options(lanes=3))
    assert len(hashed) == 2
    in_zarr(x)
    call(da.from_zarr("x.zarr"), options(overwrite=True))
    assert len(hashed) == 2


@pytest.mark.parametrize("call", [attend, backward])
def test_a_job_that_is_begun_with_trust_hashes_nothing_and_needs_it_in_each_run(call, hashed, caplog):
    for _ in range(2):
        stop_early(partial(call, values()), check_inputs="trust")
        with pytest.raises(cqsa.StorageError, match=UNHASHED):
            call(values(), options())
    call(values(), options(check_inputs="trust"))
    assert_is_result(call, values())
    assert not hashed
    assert not caplog.messages


@pytest.mark.parametrize("call", [attend, backward])
@pytest.mark.parametrize("begun", ["sampled", "full"])
def test_trust_spares_the_hash_in_any_run_and_later_runs_still_compare_it(call, begun, hashed):
    x = in_memory(values())
    stop_early(partial(call, x.argument), check_inputs=begun)
    hashed.clear()
    stop_early(partial(call, x.argument), check_inputs="trust")
    with pytest.raises(cqsa.StorageError, match="differences: sampled values"):
        call(2 * values(), options(check_inputs="trust"))
    assert not hashed
    x.edit(TOKEN, 1000)
    with pytest.raises(cqsa.StorageError, match="differences: values"):
        call(x.argument, options())
    hashed.clear()
    call(values(), options(check_inputs="trust"))
    assert not hashed
    assert_is_result(call, values())


def test_a_full_check_continues_a_pass_that_was_begun_with_trust():
    stop_early(partial(backward, values()), check_inputs="full")
    while cqsa.status("out.h5").done_pairs <= cqsa.status("out.h5").pairs / 2:
        stop_early(partial(backward, values()), check_inputs="trust")
    backward(values(), options(check_inputs="full"))
    assert_is_result(backward, values())


@pytest.mark.parametrize("call", [attend, backward])
@pytest.mark.parametrize("is_resumed", [False, True])
@pytest.mark.parametrize(
    ("store", "slow_hash", "depth", "is_finished"),
    [
        (in_memory, "full_hash", "sampled", True),
        (in_memory, "full_hash", "full", True),
        (in_memory, "sampled_hash", "sampled", True),
        (in_memory, "sampled_hash", "trust", False),
        (in_npy, "full_hash", "full", False),
    ],
)
def test_their_hash_does_not_count_against_the_limit(
    call, is_resumed, store, slow_hash, depth, is_finished, monkeypatch
):
    x = store(values()).argument
    if is_resumed:
        stop_early(partial(call, x), check_inputs=depth)
    hashes = []
    compute_hash = getattr(inputs, slow_hash)

    def slowly(source, *arguments):
        if ".passes" not in source.identity.get("path", ""):
            hashes.append(source)
        return compute_hash(source, *arguments)

    monkeypatch.setattr(inputs, slow_hash, slowly)
    monkeypatch.setattr(stop, "time", SimpleNamespace(monotonic=lambda: time.monotonic() + 1e6 * len(hashes)))
    with suppress(cqsa.JobStopped):
        call(x, options(max_time=1e5, check_inputs=depth))
    assert hashes
    assert cqsa.status("out.h5").finished == is_finished


@pytest.mark.parametrize("call", [attend, backward])
@pytest.mark.parametrize(
    ("store", "max_time", "warnings"), [(in_memory, 500, 1), (in_memory, 1e9, 0), (in_npy, 500, 0)]
)
def test_a_hash_that_takes_longer_than_the_limit_warns(call, store, max_time, warnings, monkeypatch, caplog):
    monkeypatch.setattr(hash_cost, "HASHED_BYTES_PER_S", 1e9)
    monkeypatch.setattr(watch, "time", SimpleNamespace(monotonic=count(0, 1000).__next__))
    call(store(values()).argument, options(max_time=max_time))
    assert ["check_inputs='trust'" in message for message in caplog.messages] == [True] * warnings


@pytest.mark.parametrize("call", [attend, backward])
def test_a_job_of_an_earlier_release_continues_without_the_hash(call, monkeypatch):
    describe = share.describe_job_inputs

    def as_earlier(*arguments, **keywords):
        described = describe(*arguments, **keywords)
        return {name: replace(known, is_read_unchanged=None) for name, known in described.items()}

    with monkeypatch.context() as patch:
        patch.setattr(share, "describe_job_inputs", as_earlier)
        stop_early(partial(call, values()))
    call(values(), options())
    assert_is_result(call, values())


def test_trust_means_sampled_elsewhere():
    in_npy(values())
    attend("x.npy", cqsa.Options(check_inputs="trust"))
    assert cqsa.verify("out.h5", rows=4, check_inputs="trust").passed
    in_npy(2 * values())
    with pytest.raises(cqsa.StorageError, match="sampled values"):
        cqsa.verify("out.h5", rows=4, check_inputs="trust")
