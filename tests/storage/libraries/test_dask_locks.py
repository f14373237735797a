"""Dask drops the lock of ``from_array`` from a read that it joins with a slice. Our reads must still take it."""

import pickle
import threading
from collections import Counter

import dask
import dask.array as da
import netCDF4
import numpy as np
import pytest
import xarray as xr
from support.cases.dense import assert_close
from support.dask_cluster import local_client

import cqsa_arrays as cqsa
from cqsa_arrays.distributed import attend
from cqsa_arrays.storage.libraries.dask_arrays import loaded
from cqsa_arrays.storage.libraries.sliced import read_slice

X = np.random.default_rng(0).standard_normal((40, 4))
WEIGHTS = np.exp(X @ X.T / 2)
EXPECTED = WEIGHTS @ X / WEIGHTS.sum(1, keepdims=True)
ROWS = (slice(3, 30), slice(None))


class Lock:
    """Its state is in the class, so that the pickled copies of a cluster in this process share it."""

    mutex = threading.Lock()
    owner = None

    def acquire(self):
        Lock.mutex.acquire()
        Lock.owner = threading.get_ident()

    def release(self):
        Lock.owner = None
        Lock.mutex.release()


class Recorder:
    """X, which records its reads in the class."""

    shape, dtype, ndim = X.shape, X.dtype, X.ndim
    reads = Counter()  # noqa: RUF012

    def __getitem__(self, key):
        if X[key].size:  # Dask takes an empty slice to learn the type
            Recorder.reads["locked" if Lock.owner == threading.get_ident() else "unlocked"] += X[key].size
        return X[key]


def locked(chunks=(7, 3), **keywords):
    Recorder.reads.clear()
    return da.from_array(Recorder(), chunks, lock=Lock(), name=False, **keywords)


# Each keeps the values.
STEPS = {
    "add": lambda lazy: lazy + 0,
    "map": lambda lazy: lazy.map_blocks(np.array, meta=X[:0]),
    "transpose": lambda lazy: lazy.T.T,
    "reverse": lambda lazy: lazy[::-1][::-1],
    "take": lambda lazy: lazy[np.arange(40)[::-1]][::-1],
    "rechunk": lambda lazy: lazy.rechunk((5, 2)),
    "join": lambda lazy: da.concatenate([lazy[:11], lazy[11:]]),
    "reshape": lambda lazy: lazy.reshape(40, 4, 1)[..., 0],
    "reduce": lambda lazy: lazy + 0 * lazy.sum(),
}


def test_slices_of_drawn_graphs_take_the_lock():
    counts = Counter()
    for seed in range(200):
        rng = np.random.default_rng(seed)
        keywords = {name: bool(rng.integers(2)) for name in ("inline_array", "fancy", "asarray")}
        if rng.random() < 0.2:
            keywords["getitem"] = da.core.getter_inline
        lazy = locked(chunks=[(7, 3), (20, 4), -1][rng.integers(3)], **keywords)
        names = rng.choice(list(STEPS), rng.integers(3)).tolist()
        for name in names:
            lazy = STEPS[name](lazy)
        if rng.random() < 0.5:
            dict(lazy.dask)  # its layers keep the tasks that they have made
        start = int(rng.integers(20))
        key = (slice(start, start + int(rng.integers(2, 20))), slice(None))

        values = read_slice(lazy, key, "x") if rng.random() < 0.7 else loaded(xr.DataArray(lazy)[key])
        np.testing.assert_array_equal(values, X[key])
        assert list(Recorder.reads) == ["locked"], (seed, names)
        counts.update(names)
    assert min(counts[name] for name in STEPS) >= 10


@pytest.mark.parametrize("inline_array", [False, True])
@pytest.mark.parametrize("step", [None, "add", "map", "transpose", "reduce", "join"])
def test_slices_of_an_optimized_array_take_the_lock(step, inline_array):
    lazy = locked(inline_array=inline_array)
    [optimized] = dask.optimize(lazy if step is None else STEPS[step](lazy))
    np.testing.assert_array_equal(read_slice(optimized, ROWS, "x"), X[ROWS])
    assert list(Recorder.reads) == ["locked"]


def test_a_netcdf_variable_whose_lock_dask_has_optimized_away_gets_another(tmp_path, monkeypatch):
    with netCDF4.Dataset(tmp_path / "x.nc", "w") as file:
        file.createDimension("time", len(X))
        variable = file.createVariable("x", "f8", ("time",))
        variable[:] = X[:, 0]
        [optimized] = dask.optimize(da.from_array(variable, 20, lock=True)[3:30])
        reads = []
        monkeypatch.setattr(dask.utils.SerializableLock, "acquire", lambda lock: reads.append(lock))
        monkeypatch.setattr(dask.utils.SerializableLock, "release", lambda lock: None)
        with dask.config.set(scheduler="synchronous"):
            np.testing.assert_array_equal(read_slice(optimized, slice(2, None), "x"), X[5:30, 0])
    assert len(reads) == 2


def test_pickling_a_mask_of_lazy_ids_takes_the_lock():
    mask = cqsa.segments(xr.DataArray(locked()[ROWS][:, 0].astype(int), dims="time"))
    assert pickle.loads(pickle.dumps(mask)) == mask
    assert list(Recorder.reads) == ["locked"]


@pytest.mark.parametrize("durable", [False, True])
def test_a_call_takes_the_lock(durable, tmp_path):
    lazy = locked()
    out = cqsa.attention(lazy, lazy, lazy, out=tmp_path / "out.h5", options=cqsa.Options(durable=durable, chunks=3))
    assert_close(out[...], EXPECTED)
    assert cqsa.verify(EXPECTED, lazy, lazy, lazy, rows=4).passed
    assert list(Recorder.reads) == ["locked"]


@pytest.mark.slow
def test_a_cluster_takes_the_lock(tmp_path):
    with local_client(processes=False) as client:
        lazy = locked()
        assert_close(cqsa.attention(lazy[::2], lazy, lazy), EXPECTED[::2])
        attend(client, lazy[::2], lazy, lazy, out=tmp_path / "out.h5", memory="1GiB", lanes=1)
    assert_close(cqsa.open(f"{tmp_path / 'out.h5'}:/out")[...], EXPECTED[::2])
    assert list(Recorder.reads) == ["locked"]


def test_a_slice_reads_no_more_than_with_dask_alone():
    locked(chunks=-1)[ROWS].compute()
    expected = Recorder.reads.total()
    read_slice(locked(chunks=-1), ROWS, "x")
    assert Recorder.reads == {"locked": expected}


def test_the_work_stays_on_the_threads_of_dask():
    threads = set()

    def noted(block):
        threads.add(threading.get_ident())
        return block

    with dask.config.set(scheduler="threads"):
        read_slice(locked()[1:].map_blocks(noted, meta=X[:0]), ROWS, "x")
    assert threads
    assert threading.get_ident() not in threads


def test_keywords_of_other_functions_are_left_alone():
    def scaled(block, lock, asarray):
        return block * lock

    factors = np.arange(4)
    lazy = da.from_array(X, (10, 4)).map_blocks(scaled, lock=factors, asarray=True, meta=X[:0])
    np.testing.assert_array_equal(read_slice(lazy, ROWS, "x"), X[ROWS] * factors)
