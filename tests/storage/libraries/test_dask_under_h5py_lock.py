"""In a loop that holds h5py's lock, the caller computes what Dask's threads would wait for."""

import gc
import os
from contextlib import closing

import dask
import dask.array as da
import h5py
import numpy as np
import pytest
import xarray as xr
from support.cases.dense import assert_close
from support.dask_cluster import local_client

import cqsa_arrays as cqsa
from cqsa_arrays.distributed import attend
from cqsa_arrays.system.library_internals import h5py_lock

X = np.random.default_rng(0).standard_normal((40, 4))
WEIGHTS = np.exp(X @ X.T / 2)
EXPECTED = WEIGHTS @ X / WEIGHTS.sum(1, keepdims=True)


@pytest.fixture(autouse=True)
def file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with h5py.File("x.h5", "w") as new:
        new["x"] = X
    with h5py.File("x.h5") as opened:
        yield opened


def in_loop(file, call):
    gc.disable()  # a thread of a cluster that frees an h5py object would wait for the lock
    try:
        with closing(iter(file.values())) as datasets:  # releases the lock also if the test fails
            [result] = [call() for _ in datasets]
    finally:
        gc.enable()
    return result


def needs_lock(block):
    """Fail where reading a dataset would hang."""
    assert h5py_lock().acquire(False), "another thread holds h5py's lock"
    h5py_lock().release()
    return block


def lazy(array=X):
    return da.from_array(array, chunks=20).map_blocks(needs_lock, meta=array[:0])


def labelled():
    time = lazy(np.arange(40))
    coordinates = xr.Coordinates({"time": ("time", time), "height": ("time", 2 * time)}, indexes={})
    return xr.DataArray(lazy(), coordinates, ("time", "feature"))


def verified():
    assert cqsa.verify(xr.DataArray(lazy(EXPECTED)), lazy(), lazy(), lazy()).passed
    assert cqsa.compare(lazy(EXPECTED), EXPECTED).passed
    return EXPECTED


CALLS = {
    "array": lambda: cqsa.attention(lazy(), lazy(), lazy()),
    "list of arrays": lambda: cqsa.attention([lazy()], [lazy()], [lazy()])[0],
    "ids": lambda: cqsa.attention(X, X, X, mask=cqsa.segments(lazy(np.zeros(40, int)))),
    "coordinates": lambda: cqsa.attention(labelled(), labelled(), labelled()).values,
    "coordinates of a grid": lambda: cqsa.attention(cqsa.patches(labelled(), 1, axes=0), X, X).values,
    "fill": lambda: cqsa.attention(cqsa.patches(X, 1, axes=0, fill=lazy().mean()), X, X),
    "verify and compare": verified,
}


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_the_caller_computes_dask_arrays(file, call):
    assert_close(in_loop(file, call), EXPECTED)


def test_the_caller_computes_the_coordinates_of_an_output_file(file):
    in_loop(file, lambda: cqsa.attention(labelled(), X, X, out="out.h5"))
    with h5py.File("out.h5") as output:
        np.testing.assert_array_equal(output["height"], 2 * np.arange(40))


def test_a_scheduler_of_the_user_is_kept(file):
    graphs = []

    def schedule(graph, keys):
        graphs.append(graph)
        return dask.get(graph, keys)

    with dask.config.set(scheduler=schedule):
        assert_close(in_loop(file, CALLS["array"]), EXPECTED)
    assert graphs


def test_a_cluster_of_threads_computes_only_arrays_with_futures(file):
    with local_client(processes=False):
        persisted = da.from_array(X).persist()
        assert_close(in_loop(file, lambda: cqsa.attention(lazy(), persisted, persisted)), EXPECTED)


def test_the_caller_runs_the_job_of_a_cluster_of_threads(file, monkeypatch):
    with local_client(processes=False) as client:
        persisted = da.from_array(X).persist()
        monkeypatch.setattr(client, "submit", None)  # a task of the job would hang
        out = in_loop(file, lambda: attend(client, "x.h5:/x", lazy(), persisted, out="out.h5", memory="1GiB", lanes=2))
    assert_close(out[...], EXPECTED)


@pytest.mark.slow
def test_a_cluster_of_processes_keeps_its_work(file, monkeypatch):
    caller = os.getpid()
    elsewhere = da.from_array(X).map_blocks(lambda block: block * (os.getpid() != caller), meta=X[:0])
    with local_client(processes=True) as client:
        assert_close(in_loop(file, lambda: cqsa.attention(X, X, elsewhere)), EXPECTED)
        monkeypatch.setattr("cqsa_arrays.distributed.dask._run_in_caller", None)
        out = in_loop(file, lambda: attend(client, "x.h5:/x", "x.h5:/x", elsewhere, out="o.h5", memory="1GiB", lanes=1))
    assert_close(out[...], EXPECTED)
