"""Dask arrays whose rows change from one compute to the next are refused, and all others are accepted."""

import itertools
import os
from functools import partial

import dask
import dask.array as da
import dask.bag
import numpy as np
import pandas as pd
import pytest
import xarray as xr
from dask.highlevelgraph import HighLevelGraph
from support.cases.dense import assert_close
from support.dask_cluster import local_client
from support.ray_stand_in import Ray

import cqsa_arrays as cqsa
from cqsa_arrays.distributed import attend
from cqsa_arrays.storage.libraries import changing_rows

X = np.random.default_rng(0).standard_normal((40, 4))
SCORE = cqsa.gaussian(1)
COUNTER = itertools.count()
GENERATOR = np.random.default_rng(0)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def tables():
    pytest.importorskip("pyarrow")
    return pytest.importorskip("dask.dataframe")


def lazy():
    return da.from_array(X, chunks=(10, 4))


def from_store(prefix="zpartd-", make=X.copy):
    """An array with the key of a shuffle. Dask's own tables need pyarrow."""
    store = (f"{prefix}0",)
    layer = {store: (make,), ("table", 0, 0): (np.copy, store)}
    return da.Array(HighLevelGraph.from_collections("table", layer), "table", ((40,), (4,)), meta=X[:0]) + 0


def shuffled():
    return from_store(make=pytest.fail)  # it is refused before it is computed


def bootstrap():
    return lazy()[da.random.default_rng(0).choice(40, 40, chunks=10)]


CALLS = {
    "three arrays": lambda x: cqsa.attention(x, x[::-1], x),
    "several passes": lambda x: cqsa.attention_backward(X, X, X, x),
    "patches": lambda x: cqsa.log_sum_exp(cqsa.patches(x, 1, axes=0), X),
    "bias": lambda x: cqsa.log_sum_exp(X, X[:4], bias=x),
    "mask": lambda x: cqsa.log_sum_exp(X, X[:4], mask=x > -1),
    "layer": cqsa.rms_norm,
    "weights": lambda x: cqsa.linear(X, x),
    "kernel matrix": lambda x: cqsa.kernel_matrix(x, score=SCORE),
    "product": lambda x: cqsa.kernel_matrix(X, score=SCORE) @ x,
    "job": lambda x: cqsa.attention(X, X, x, out="out.h5", options=cqsa.Options(durable=True)),
    "cluster": lambda x: attend(Ray(), x, x, x, out="out.h5", memory="1GiB", lanes=1),
    "list": lambda x: cqsa.attention(X[None, None], X[None, None], ([x],)),
    "ids": lambda x: cqsa.segments((x[:, 0] > 0).astype(int)),
    "ids in a list": lambda x: cqsa.segments(pd.Series([0] * 40), [(x[:, 0] > 0).astype(int)]),
    "lengths": lambda x: cqsa.lengths((x[:, 0] > 0).astype(int)),
    "verify": lambda x: cqsa.verify(X, q=X, k=X, v=x),
    "table": lambda x: cqsa.table(x[:, 0]),
}
ARRAYS = {
    "shuffle": (shuffled, "comes from a shuffle"),
    "in xarray": (lambda: xr.DataArray(shuffled()), "comes from a shuffle"),
    "function": (lambda: mapped(rolled), "results differ"),
    "function in xarray": (lambda: xr.DataArray(mapped(rolled)), "results differ"),
    "draws": (bootstrap, "comes from random draws"),
}


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
@pytest.mark.parametrize(("make", "text"), ARRAYS.values(), ids=ARRAYS)
def test_each_use_is_refused_before_a_file_is_written(make, text, call):
    with pytest.raises(cqsa.ArgumentError, match=text):
        call(make())
    assert os.listdir() == []


def with_noise(block):
    return block + GENERATOR.normal(size=block.shape)


def with_seeded_noise(block, block_id=None):
    return block + np.random.default_rng(block_id).normal(size=block.shape)


class Mixer:
    def __init__(self):
        self.source = np.random.default_rng(0)

    def __call__(self, block):
        return self.source.permutation(block)


class Simulation:
    def run(self):
        return with_noise(X)


def rolled(block):
    return np.roll(block, 1 + next(COUNTER) % 9, axis=0)


def mapped(function, *arguments):
    return lazy().map_blocks(function, *arguments, meta=X[:0])


CHANGING = {
    "choice": bootstrap,
    "optimized": lambda: dask.optimize(bootstrap())[0],
    "unseeded": lambda: mapped(lambda block: np.random.default_rng().permutation(block)),
    "global generator": lambda: mapped(with_noise),
    "inner function": lambda: mapped(lambda block: with_noise(block) + 1),
    "argument": lambda: mapped(lambda block, source: source.permutation(block), GENERATOR),
    "method": lambda: mapped(partial(GENERATOR.permutation, axis=0)),
    "object": lambda: mapped(Mixer()),
    "method of an object": lambda: mapped(Mixer().__call__),
    "pandas": lambda: da.from_delayed(dask.delayed(pd.DataFrame(X).sample)(frac=1).to_numpy(), X.shape, float),
    "delayed": lambda: da.from_delayed(dask.delayed(with_noise)(X), X.shape, float),
    "method by name": lambda: da.from_delayed(dask.delayed(pd.DataFrame(X)).sample(frac=1).to_numpy(), X.shape, float),
    "delayed object": lambda: da.from_delayed(dask.delayed(Simulation()).run(), X.shape, float),
    "global state of NumPy": lambda: da.from_delayed(dask.delayed(np.random.rand)(*X.shape), X.shape, float),
    "vectorized": lambda: mapped(np.vectorize(lambda number: number + next(COUNTER))),
    "no random numbers": lambda: mapped(rolled),
    "last chunk": lambda: da.concatenate([lazy()[:30], mapped(rolled)[30:]]),
    "empty chunks at the ends": lambda: da.from_array(X, ((0, 20, 20, 0), (4,))).map_blocks(rolled, meta=X[:0]),
    "small noise": lambda: mapped(lambda block: block + 1e-3 * with_noise(block)),
    "beside large times": lambda: mapped(lambda block: np.c_[1e9 * block[:, :1], rolled(block)[:, 1:]]),
}
REPEATING = {
    "normal": lambda: da.random.default_rng(0).normal(size=X.shape, chunks=10),
    "no seed": lambda: da.random.default_rng().normal(size=X.shape, chunks=10),
    "permutation": lambda: da.random.default_rng(0).permutation(lazy()),
    "legacy choice": lambda: lazy()[da.random.RandomState(0).choice(40, 40, chunks=10)],
    "seed of each block": lambda: mapped(with_seeded_noise),
    "rounding": lambda: mapped(lambda block: block * (1 + 2e-16 * next(COUNTER) % 1e-15)),
    "rounding in float32": lambda: mapped(lambda block: (block + 1e-8 * with_noise(block)).astype("f4").astype("f8")),
    "other shuffle": lambda: from_store("shuffle-")[np.arange(40)[::-1]],
}


def assert_rows_are_paired(table):
    out = cqsa.attention(X[:, :2], table[:, :2], table[:, 2:])
    values = table.compute()
    assert_close(out, cqsa.attention(X[:, :2], values[:, :2], values[:, 2:]))


@pytest.mark.parametrize("make", CHANGING.values(), ids=CHANGING)
def test_draws_that_change_are_refused_until_they_are_persisted(make):
    table = make()
    with pytest.raises(cqsa.ArgumentError, match=r"^k: it comes from random draws.*table = table\.persist\(\)"):
        assert_rows_are_paired(table)
    assert_rows_are_paired(table.persist())


@pytest.mark.parametrize("make", REPEATING.values(), ids=REPEATING)
def test_arrays_that_repeat_are_accepted(make, caplog):
    assert_rows_are_paired(make())
    assert caplog.messages == []


def test_float32_keeps_its_rounding_when_it_is_widened():
    x = mapped(lambda block: block + 5e-6 * with_noise(block))
    changing_rows.refuse_changing_rows(x.astype("f4").astype("f8"), "x")
    with pytest.raises(cqsa.ArgumentError, match="random draws"):
        changing_rows.refuse_changing_rows(x, "x")


@pytest.fixture
def samples(monkeypatch):
    """The arguments of each comparison of two computes."""
    compared = []
    compare = changing_rows._compare_two_computes

    def recorded(sampled):
        compared.append([argument for argument, _ in sampled])
        compare(sampled)

    monkeypatch.setattr(changing_rows, "_compare_two_computes", recorded)
    return compared


def test_a_graph_of_dask_numpy_and_xarray_is_not_computed_for_the_check(samples):
    x = lazy() + REPEATING["normal"]()
    smoothed = xr.DataArray(x - x.mean(0)).rolling(dim_0=3, min_periods=1).mean().data
    cqsa.attention(smoothed, x.cumsum(0), x.reshape(4, 10, 4).reshape(40, 4) @ X[:4])
    assert samples == []


@pytest.mark.parametrize("name", [name for name in CALLS if name not in ("table", "patches")])
def test_each_use_compares_once(name, samples):
    CALLS[name](mapped(with_seeded_noise))
    assert len(samples) == 1


def test_a_plan_computes_no_sample_and_vouches_for_nothing(samples):
    x = mapped(rolled)
    cqsa.plan(x, x, x)
    assert samples == []
    with pytest.raises(cqsa.ArgumentError, match="random draws"):
        cqsa.patches(x, 1, axes=0)


def test_all_inputs_are_sampled_together(samples):
    x = mapped(with_seeded_noise)
    mask = cqsa.causal() & (x @ x.T > -5)
    patches = cqsa.patches(x, 1, axes=0)
    assert len(list(patches)) == 40
    assert samples.pop() == ["array"]
    cqsa.attention(patches, xr.DataArray(x + 1), x + 2, bias=x[None, :, 0], mask=mask)
    assert samples == [["q", "k", "v", "bias", "mask"]]


def test_the_source_of_a_reduction_runs_twice_more():
    calls = []

    def simulate(seed):
        calls.append(seed)
        return np.random.default_rng(seed).normal(size=(50, 3))

    x = da.concatenate([da.from_delayed(dask.delayed(simulate)(seed), (50, 3), float) for seed in range(8)])
    x = x - x.mean(axis=0)
    cqsa.attention(x[:, :2], x[:, :2], x[:, 2:], score=SCORE)
    assert len(calls) <= (3 + 2) * 8


def test_an_input_that_cannot_be_sampled_does_not_hide_another():
    unknown_length = mapped(np.copy).map_blocks(lambda block: block)[lazy()[:, 0] > -9]
    with pytest.raises(cqsa.ArgumentError, match=r"^q: it comes from random draws"):
        cqsa.attention(mapped(rolled), unknown_length, X)


@pytest.mark.parametrize("dtype", ["f4", "f2", "i8", bool])
def test_a_sample_of_large_chunks_shows_one_changing_column(dtype, monkeypatch):
    monkeypatch.setattr(changing_rows, "SAMPLE_ELEMENTS", 30)

    def redrawn(block):
        return np.c_[block[:, :3] > 0, GENERATOR.random(len(block)) > 0.5].astype(dtype)

    x = da.from_array(X, chunks=(20, 4)).map_blocks(redrawn, dtype=dtype)
    for changing in (x, x.T, x[:, 3], x[None]):
        assert changing_rows._sample(changing).size <= 40
        with pytest.raises(cqsa.ArgumentError, match="random draws"):
            changing_rows.refuse_changing_rows(changing, "x")
    changing_rows.refuse_changing_rows(x[:, :3], "x")


def test_gaps_and_infinities_that_repeat_are_accepted(samples):
    values = np.where(X > 1, np.nan, np.where(X < -1, np.inf, X))
    for x in (da.from_array(values), da.ma.masked_invalid(values), da.full(5, np.nan)):
        changing_rows.refuse_changing_rows(x.map_blocks(lambda block: block), "x")
    assert len(samples) == 3


@pytest.mark.slow
def test_the_workers_of_a_cluster_compute_the_sample_twice():
    with local_client(processes=False) as client:
        x = mapped(lambda block: np.random.default_rng().permutation(block))
        for _ in range(10):
            with pytest.raises(cqsa.ArgumentError, match="random draws"):
                attend(client, x, x, x, out="out.h5", memory="64MiB", lanes=1)


def bag_of_groups(**keywords):
    groups = dask.bag.from_sequence(range(40), npartitions=4).groupby(lambda number: number % 8, **keywords)
    rows = groups.map(lambda group: group[0]).repartition(1)
    return da.from_delayed(dask.delayed(np.array)(rows.to_delayed()[0], float), (8,), float)


def test_the_shuffle_of_a_bag_is_refused_unless_it_is_by_tasks():
    with pytest.raises(cqsa.ArgumentError, match="comes from a shuffle"):
        cqsa.attention(X[:, 0], bag_of_groups(), X[:8])
    with dask.config.set(scheduler="sync"):
        cqsa.attention(X[:, 0], bag_of_groups(shuffle="tasks"), X[:8])


def test_an_error_of_the_search_does_not_end_the_call(monkeypatch):
    monkeypatch.setattr(changing_rows, "dask_has_unordered_shuffle", lambda _: 1 / 0)
    assert_close(cqsa.rms_norm(from_store()), cqsa.rms_norm(X))


def merged(tables, **keywords):
    keys = tables.from_pandas(pd.DataFrame({"id": range(40), "k": X[:, 0]}), npartitions=4)
    values = tables.from_pandas(pd.DataFrame({"id": range(40)[::-1], "v": X[::-1, 1]}), npartitions=4)
    return keys.merge(values, on="id", **keywords)[["k", "v"]]


def assert_columns_are_paired(table):
    k, v = (table[name].to_dask_array(lengths=True) for name in "kv")
    assert_close(cqsa.attention(X[:, 0], k, v), cqsa.attention(X[:, 0], X[:, 0], X[:, 1]))


def assert_refused_until_persisted(table):
    advice = r"table\.persist\(\)\.to_dask_array\(lengths=True\)"
    with pytest.raises(cqsa.ArgumentError, match=advice):
        cqsa.attention(X[:, :2], table, X)
    with pytest.raises(cqsa.ArgumentError, match=f"^k: it comes from a shuffle.*{advice}"):
        assert_columns_are_paired(table)
    assert_columns_are_paired(table.persist())


def test_a_merged_table_is_refused_until_it_is_persisted(tables):
    assert_refused_until_persisted(merged(tables))


@pytest.mark.slow
def test_so_is_one_that_the_workers_of_a_cluster_shuffle(tables):
    with local_client(processes=False):
        assert_refused_until_persisted(merged(tables))
        assert_refused_until_persisted(merged(tables).persist().shuffle("k"))


def test_draws_in_the_partitions_of_a_table_are_refused_unless_they_repeat(tables):
    table = merged(tables).persist()
    with pytest.raises(cqsa.ArgumentError, match="random draws"):
        assert_columns_are_paired(table.map_partitions(lambda part: part.sample(frac=1)))
    assert_columns_are_paired(table.sample(frac=1))


def test_a_shuffle_by_tasks_keeps_its_order(tables):
    assert_columns_are_paired(merged(tables, shuffle_method="tasks"))


def test_a_comparison_tries_seeded_draws_only_once(monkeypatch, samples):
    monkeypatch.setattr("cqsa_arrays.verification.comparing.block_stream.BLOCK_ELEMENTS", 40)
    array = lazy().map_blocks(lambda block: block + 0 * np.random.default_rng(0).random(), dtype=X.dtype)
    assert cqsa.compare(array, X).passed
    assert len(samples) == 1
