"""The chunk cache of a netCDF4 input is limited only if the budget has no room for it, and only if that is safe."""

import shutil
import sys
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import h5py
import netCDF4
import numpy as np
import pytest
import xarray
from support.cases.dense import assert_close, dense
from support.cases.storage_files import normal
from support.systems import require_linux
from xarray.backends.netCDF4_ import NetCDF4ArrayWrapper, NetCDF4DataStore
from xarray.core.indexing import LazilyVectorizedIndexedArray

import cqsa_arrays as cqsa
from cqsa_arrays.calls import prepare
from cqsa_arrays.calls.inputs import netcdf_caches
from cqsa_arrays.skipping.first_pass import FirstPass
from cqsa_arrays.storage.libraries import netcdf_cache, sliced
from cqsa_arrays.system.library_internals import xarray_wrapped

X = normal((2, 1000, 16))
CHUNK_BYTES = 100 * 16 * 4
OWN_CACHE = (5 << 20, 101, 0.5)


@pytest.fixture
def path(tmp_path):
    with netCDF4.Dataset(tmp_path / "x.nc", "w") as file:
        for name, length in zip(("head", "token", "feature"), X.shape, strict=True):
            file.createDimension(name, length)
        for name in ("x", "feature"):
            file.createVariable(name, "f4", ("head", "token", "feature"), zlib=True, chunksizes=(1, 100, 16))[:] = X
    return tmp_path / "x.nc"


@pytest.fixture
def _no_room(monkeypatch):
    """Let plans leave nothing of their budgets."""
    monkeypatch.setattr(netcdf_caches, "_spare_ram_bytes", lambda plan: 0)


def variable_behind(array):
    while not isinstance(array, netCDF4.Variable):
        array = xarray_wrapped(array)
    return array


def cache_sizes(monkeypatch, variable, fails=False):
    """Return a set that collects the size of the cache of ``variable`` during each slice."""
    sizes = set()
    stored_slice = sliced._stored_slice

    def recorded(*arguments):
        sizes.add(variable.get_var_chunk_cache()[0])
        if fails:
            raise OSError("damaged")
        return stored_slice(*arguments)

    monkeypatch.setattr(sliced, "_stored_slice", recorded)
    return sizes


def attend(x):
    return np.asarray(cqsa.attention(x, x, x, mask=cqsa.window(4, 0), device="cpu"))


@pytest.mark.usefixtures("_no_room")
@pytest.mark.parametrize("mode", ["r", "a"])
def test_the_cache_holds_one_chunk_during_each_slice(path, mode, monkeypatch):
    with netCDF4.Dataset(path, mode) as file:
        file["x"].set_var_chunk_cache(*OWN_CACHE)
        sizes = cache_sizes(monkeypatch, file["x"])
        assert np.allclose(attend(file["x"]), attend(X), atol=1e-5)
        assert sizes == {CHUNK_BYTES}
        assert file["x"].get_var_chunk_cache() == OWN_CACHE


@pytest.mark.usefixtures("_no_room")
@pytest.mark.parametrize("is_renamed", [False, True])
def test_a_variable_that_is_or_was_named_like_a_dimension_stays_usable(path, is_renamed):
    if is_renamed:
        with netCDF4.Dataset(path, "a") as file:
            file.renameDimension("feature", "channel")
    with netCDF4.Dataset(path, "a") as file:
        result = attend(file["feature"])
        assert np.allclose(result, attend(X), atol=1e-5)
        assert np.array_equal(file["feature"][...], X)
        cqsa.attention(X, X, X, mask=cqsa.window(4, 0), device="cpu", out=file["feature"])
        assert np.allclose(file["feature"][...], result, atol=1e-5)


@pytest.mark.usefixtures("_no_room")
def test_the_cache_is_restored_after_an_error(path, monkeypatch):
    with netCDF4.Dataset(path) as file:
        file["x"].set_var_chunk_cache(*OWN_CACHE)
        sizes = cache_sizes(monkeypatch, file["x"], fails=True)
        with pytest.raises(cqsa.StorageError, match="damaged"):
            attend(file["x"])
        assert sizes == {CHUNK_BYTES}
        assert file["x"].get_var_chunk_cache() == OWN_CACHE


def test_the_heap_gives_dropped_chunks_back_now_and_then(path, monkeypatch):
    releases = []
    monkeypatch.setattr(netcdf_cache, "MAX_DROPPED_BYTES", 4 * CHUNK_BYTES)
    monkeypatch.setattr(netcdf_cache.host, "release_free_memory", lambda: releases.append(1))
    with netCDF4.Dataset(path) as file:
        cache = netcdf_cache.input_cache(file["x"])
        for _ in range(12):
            with cache.limited():
                file["x"][0, :100]
    assert len(releases) == 2


def without_encoding(array):
    """Like ``drop_encoding``, which loads the array in older versions of xarray."""
    copy = array.copy(deep=False)
    copy.encoding = {}
    return copy


SELECTIONS = {
    "whole": (lambda x: x, CHUNK_BYTES),
    "one head": (lambda x: x[1, 50:], CHUNK_BYTES),
    "transposed": (lambda x: x.transpose().transpose(), CHUNK_BYTES),
    "uneven": (lambda x: x[:, [0, 1, 500, 999]], OWN_CACHE[0]),
    "unknown chunks": (lambda x: x if x is X else without_encoding(x), OWN_CACHE[0]),
}


@pytest.mark.usefixtures("_no_room")
@pytest.mark.parametrize("selection", SELECTIONS)
def test_the_cache_behind_xarray_is_limited_only_if_slices_have_whole_chunks(path, selection, monkeypatch):
    select, size_bytes = SELECTIONS[selection]
    with xarray.open_dataset(path, drop_variables="feature") as dataset:
        variable = variable_behind(dataset["x"])
        variable.set_var_chunk_cache(*OWN_CACHE)
        sizes = cache_sizes(monkeypatch, variable)
        assert np.allclose(attend(select(dataset["x"])), attend(select(X)), atol=1e-5)
        assert sizes == {size_bytes}
        assert variable.get_var_chunk_cache() == OWN_CACHE


def test_a_file_that_xarray_closes_after_each_slice_is_read(path):
    store = xarray.backends.NetCDF4DataStore.open(path, autoclose=True)
    with xarray.open_dataset(store, drop_variables="feature") as dataset:
        assert np.allclose(attend(dataset["x"]), attend(X), atol=1e-5)


@pytest.mark.parametrize("argument", ["mask", "bias"])
def test_verify_keeps_the_cache_for_single_rows_of_pairs(tmp_path, argument, monkeypatch):
    x = X[0, :200]
    pairs = normal((200, 200)) if argument == "bias" else normal((200, 200)) > -1
    xarray.Dataset({"pairs": (("query", "key"), pairs)}).to_netcdf(
        tmp_path / "pairs.nc", encoding={"pairs": {"zlib": True, "chunksizes": (100, 50)}}
    )
    out = cqsa.attention(x, x, x, device="cpu", **{argument: pairs})
    with xarray.open_dataset(tmp_path / "pairs.nc") as dataset:
        variable = variable_behind(dataset["pairs"])
        variable.set_var_chunk_cache(*OWN_CACHE)
        sizes = cache_sizes(monkeypatch, variable)
        assert cqsa.verify(out, x, x, x, **{argument: dataset["pairs"]}).passed
        assert sizes == {OWN_CACHE[0]}


@pytest.fixture
def limits(monkeypatch):
    """A list that collects the name of each variable whose cache is changed, and so emptied, before a call ends."""
    monkeypatch.setattr(prepare, "empty_netcdf_caches", lambda inputs: None)
    names = []
    limited_cache = netcdf_cache.limited_cache
    monkeypatch.setattr(
        netcdf_cache, "limited_cache", lambda *given: names.append(given[0].name) or limited_cache(*given)
    )
    return names


def write_variables(path, chunks, **arrays):
    variables = {name: ([f"{name}{axis}" for axis in range(array.ndim)], array) for name, array in arrays.items()}
    encoding = {name: {"zlib": True, "chunksizes": chunks, "_FillValue": None} for name in arrays}
    xarray.Dataset(variables).to_netcdf(path, encoding=encoding)
    return path


DURABLE = cqsa.Options(durable=True)
CALLS = {
    "attention": lambda x, out: cqsa.attention(x, x, x, device="cpu"),
    "bias": lambda x, out: cqsa.attention(*[normal((64, 4))] * 3, bias=x, device="cpu"),
    "gradients": lambda x, out: cqsa.attention_backward(x, x, x, x, device="cpu")[0],
    "file": lambda x, out: cqsa.attention(x, x, x, device="cpu", out=out),
    "job": lambda x, out: cqsa.attention(x, x, x, device="cpu", out=out, options=DURABLE),
    "patches": lambda x, out: cqsa.attention(*[cqsa.patches(x, 3)] * 3, mask=cqsa.window(4, 0), device="cpu"),
}


@pytest.mark.parametrize("opener", [netCDF4.Dataset, xarray.open_dataset])
@pytest.mark.parametrize("call", CALLS)
def test_the_default_budget_leaves_the_cache_untouched(tmp_path, call, opener, limits):
    x = normal((64, 64))
    with opener(write_variables(tmp_path / "x.nc", (16, 32), x=x)) as file:
        result = CALLS[call](file["x"], tmp_path / "out.h5")
    assert not limits
    assert np.allclose(result, CALLS[call](x, tmp_path / "expected.h5"), atol=1e-4)


def is_cached(variable):
    """Whether all of ``variable`` can be read without its file."""
    require_linux("the count of the bytes that a process has read")

    def bytes_read():
        return int(Path("/proc/self/io").read_text().split()[1])

    before = bytes_read()
    variable[...]
    return bytes_read() - before < X.nbytes / 10


BUDGETS = {"default": {}, "memory": {"memory": "1GiB"}, "host": {"options": cqsa.Options(host_memory="1GiB")}}


@pytest.mark.parametrize("opener", [netCDF4.Dataset, xarray.open_dataset])
@pytest.mark.parametrize("budget", BUDGETS)
@pytest.mark.parametrize("call", ["attention", "gradients", "patches", "error"])
def test_a_call_with_a_named_budget_leaves_the_cache_empty(tmp_path, call, budget, opener, monkeypatch):
    stored_slice = sliced._stored_slice

    def fail_at_the_end(array, key, argument):
        block = stored_slice(array, key, argument)
        if key[0].stop == 2000:
            raise OSError("damaged")
        return block

    with opener(write_variables(tmp_path / "x.nc", (100, 16), x=X.reshape(2000, 16))) as file:
        x = file["x"]
        variable = variable_behind(x)
        variable.set_var_chunk_cache(*OWN_CACHE)
        if call == "attention":
            cqsa.attention(X[0, :4], x, x, device="cpu", **BUDGETS[budget])
        elif call == "gradients":
            cqsa.attention_backward(X[0, :4], x, x, X[0, :4], device="cpu", **BUDGETS[budget])
        elif call == "patches":
            cqsa.attention(X[0, :4, :9], *[cqsa.patches(x, 3)] * 2, device="cpu", **BUDGETS[budget])
        else:
            monkeypatch.setattr(sliced, "_stored_slice", fail_at_the_end)
            with pytest.raises(cqsa.StorageError, match="damaged"):
                cqsa.attention(X[0, :4], x, x, device="cpu", **BUDGETS[budget])
        assert is_cached(variable) == (budget == "default")
        assert variable.get_var_chunk_cache() == OWN_CACHE


def test_plans_and_fixed_caches_are_not_emptied(path):
    with netCDF4.Dataset(path) as file:
        file["x"][...]
        cqsa.plan(X, file["x"], X, device="cpu", memory="1GiB")
        cqsa.attention(X, file["feature"], X, device="cpu", memory="1GiB")
        assert is_cached(file["x"])
        assert np.array_equal(file["feature"][...], X)


def test_caches_are_limited_exactly_if_together_they_exceed_what_the_plan_leaves(tmp_path, limits):
    rng = np.random.default_rng(0)
    outcomes = []
    for case in range(16):
        tokens, rows = rng.integers(300, 600), rng.integers(20, 100)
        arrays = {name: normal((tokens, 16), seed=seed) for seed, name in enumerate("abc")}
        names = rng.choice(list(arrays), 3).tolist()
        with netCDF4.Dataset(write_variables(tmp_path / f"{case}.nc", (rows, 16), **arrays)) as file:
            own_bytes = {name: int(rng.choice([10_000, 1 << 20])) for name in arrays}
            for name in arrays:
                file[name].set_var_chunk_cache(own_bytes[name])
            inputs = [file[name] for name in names]
            stored_bytes = -(-tokens // rows) * rows * 16 * 4
            cache_bytes = sum(min(own_bytes[name], stored_bytes) for name in set(names))
            plan = cqsa.plan(*inputs, device="cpu")
            lacking_bytes = case % 2
            memory = int(plan.memory_bytes + cache_bytes - lacking_bytes)
            if cqsa.plan(*inputs, device="cpu", memory=memory).memory_bytes != plan.memory_bytes:
                continue
            limits.clear()
            assert_close(cqsa.attention(*inputs, device="cpu", memory=memory), dense(*map(arrays.get, names)))
        assert set(limits) == (set(names) if lacking_bytes else set())
        outcomes.append(lacking_bytes)
    assert min(outcomes.count(0), outcomes.count(1)) >= 4


@pytest.mark.parametrize("has_room", [False, True])
def test_a_first_pass_keeps_the_cache_only_in_memory_that_it_leaves(tmp_path, has_room, limits, monkeypatch):
    points = np.random.default_rng(0).random((20_000, 2), "f4")
    score = cqsa.gaussian(0.002)
    run = FirstPass.run

    def recorded(first):
        limits[:] = ["began"]  # the sample before the plan does not count
        return run(first)

    monkeypatch.setattr(FirstPass, "run", recorded)
    if not has_room:
        monkeypatch.setattr(FirstPass, "unused_bytes", 0)
    with netCDF4.Dataset(write_variables(tmp_path / "x.nc", (1000, 2), x=points)) as file:
        result = cqsa.log_sum_exp(file["x"], file["x"], score=score, device="cpu")
    assert set(limits) == ({"began"} if has_room else {"began", "x"})
    squares = ((points[:50, None].astype("f8") - points) ** 2).sum(-1)
    assert np.allclose(result[:50], np.log(np.exp(-squares / (2 * 0.002**2)).sum(1)), atol=1e-4)


def test_a_resumed_job_limits_the_cache_if_its_own_blocks_leave_no_room(tmp_path, limits):
    x = normal((4000, 64))
    with netCDF4.Dataset(write_variables(tmp_path / "x.nc", (100, 64), x=x)) as file:
        file["x"].set_var_chunk_cache(100_000)
        inputs = [file["x"]] * 3
        settings = {"mask": cqsa.window(4, 0), "device": "cpu", "out": tmp_path / "out.h5"}
        whole = cqsa.Options(durable=True, threads=1, cover="cqs", chunks=1)
        memory = cqsa.plan(*inputs, **settings, options=whole).memory_bytes
        with pytest.raises(cqsa.JobStopped):
            cqsa.attention(*inputs, **settings, options=replace(whole, max_time=0))
        assert not limits
        result = cqsa.attention(*inputs, **settings, memory=memory, options=cqsa.Options(durable=True, threads=1))
    assert limits
    assert np.allclose(result, attend(x), atol=1e-5)


def from_bytes(path, files, monkeypatch):
    return netCDF4.Dataset("in memory", memory=path.read_bytes())


def before_a_chdir(path, files, monkeypatch):
    monkeypatch.chdir(path.parent)
    file = netCDF4.Dataset(path.name)
    (path.parent / "other").mkdir()
    monkeypatch.chdir("other")
    return file


def before_a_chdir_to_a_namesake(path, files, monkeypatch):
    file = before_a_chdir(path, files, monkeypatch)
    write_variables(path.name, (2, 2), feature=normal((4, 4)))
    return file


def before_a_move(path, files, monkeypatch):
    file = netCDF4.Dataset(path)
    shutil.move(path, path.with_suffix(".moved"))
    return file


def beside_h5py(path, files, monkeypatch):
    files.enter_context(h5py.File(path))
    return netCDF4.Dataset(path)


@pytest.mark.usefixtures("_no_room")
@pytest.mark.parametrize(
    "opener", [from_bytes, before_a_chdir, before_a_chdir_to_a_namesake, before_a_move, beside_h5py]
)
def test_the_cache_is_left_alone_if_its_file_cannot_be_inspected(path, opener, monkeypatch):
    with netCDF4.Dataset(path, "a") as file:
        file.renameDimension("feature", "channel")
    with ExitStack() as files:
        variable = files.enter_context(opener(path, files, monkeypatch))["feature"]
        assert np.allclose(attend(variable), attend(X), atol=1e-5)
        assert np.array_equal(variable[...], X)


class Renamed:
    """An attribute that only xarray itself still finds."""

    def __init__(self, original):
        self._original = original

    def __get__(self, instance, owner):
        if sys._getframe(1).f_globals["__name__"].startswith("cqsa_arrays"):
            raise AttributeError
        return self._original.__get__(instance, owner)

    def __set__(self, instance, value):
        self._original.__set__(instance, value)


PRIVATE_ATTRIBUTES = {
    "autoclose": NetCDF4DataStore,
    "lock": NetCDF4DataStore,
    "datastore": NetCDF4ArrayWrapper,
    "get_array": NetCDF4ArrayWrapper,
    "key": LazilyVectorizedIndexedArray,
}


@pytest.mark.usefixtures("_no_room")
@pytest.mark.parametrize("name", PRIVATE_ATTRIBUTES)
def test_the_cache_is_left_alone_if_xarray_lacks_a_private_attribute(path, name, limits, monkeypatch):
    owner = PRIVATE_ATTRIBUTES[name]
    monkeypatch.setattr(owner, name, Renamed(getattr(owner, name)))
    with xarray.open_dataset(path, drop_variables="feature") as dataset:
        assert np.allclose(attend(dataset["x"].transpose().transpose()), attend(X), atol=1e-5)
    assert not limits
