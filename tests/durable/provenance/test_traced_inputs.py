"""A job notices an edit of the file behind a Dask array: by its time, or by a full hash if the array is small."""

import os

import dask
import dask.array as da
import numpy as np
import pytest
import xarray as xr
import zarr
from support.cases.dense import assert_close

import cqsa_arrays as cqsa

ROWS = 20_000
EDITED = [101, 19_101]  # neither is sampled
WEIGHTS = np.ones((1, 4))


@pytest.fixture
def store(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    group = zarr.create_group("x.zarr")
    return group.create_array("x", data=np.zeros((ROWS, 4)), chunks=(5000, 4), dimension_names=("time", "band"))


def call(x, **options):
    return cqsa.linear(x, WEIGHTS, out="out.h5", memory="7MiB", options=cqsa.Options(durable=True, **options))


def stop(x):
    with pytest.raises(cqsa.JobStopped):
        call(x, max_time=1e-6, checkpoint=1e-6)


def edit(store):
    store.oindex[EDITED] = 1
    for chunk in ("0", "3"):  # the clock of the disk may not have advanced
        path = f"x.zarr/x/c/{chunk}/0"
        os.utime(path, ns=(0, os.stat(path).st_mtime_ns + 10**9))


def assert_refused_until_restarted(make, store):
    stop(make())
    edit(store)
    with pytest.raises(cqsa.CqsaError, match=r"^x: .*restart=True"):
        call(make())
    assert_close(np.asarray(call(make(), restart=True)), store[...] @ WEIGHTS.T)


TRACED = {
    "store": lambda: da.from_zarr("x.zarr/x") + 0,
    "inlined": lambda: da.from_zarr("x.zarr/x", inline_array=True) + 0,
    "optimized": lambda: dask.optimize(da.from_zarr("x.zarr/x") + 0)[0],
    "xarray": lambda: xr.open_zarr("x.zarr", consolidated=False).x + 0,
}


@pytest.mark.parametrize("make", TRACED.values(), ids=TRACED)
def test_a_large_array_is_traced_to_its_store(make, store, monkeypatch):
    monkeypatch.setattr("cqsa_arrays.durable.provenance.hash_cost.MAX_COMPUTED_BYTES", 0)
    assert_refused_until_restarted(make, store)


def test_a_small_array_is_hashed_although_it_cannot_be_traced(store):
    def read(block_id=None):
        return zarr.open_array("x.zarr/x").blocks[block_id]

    lazy = da.map_blocks(read, chunks=((5000,) * 4, (4,)), meta=WEIGHTS[:0])
    assert_refused_until_restarted(lambda: lazy, store)


@pytest.mark.parametrize("limit_bytes", [0, 1 << 20])
def test_an_untouched_store_resumes(store, monkeypatch, limit_bytes):
    monkeypatch.setattr("cqsa_arrays.durable.provenance.hash_cost.MAX_COMPUTED_BYTES", limit_bytes)
    edit(store)
    stop(TRACED["store"]())
    assert_close(np.asarray(call(TRACED["store"]())), store[...] @ WEIGHTS.T)


def test_a_call_notices_an_edit_while_it_runs(store):
    def editing(block):
        edit(store)
        return block

    with pytest.raises(cqsa.StorageError, match="written to during the call"):
        cqsa.map_rows(editing, TRACED["store"]())
