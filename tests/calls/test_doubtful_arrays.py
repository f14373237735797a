"""A call warns once of Dask's shuffled rows, and once of zeros that an xarray attribute hides."""

from types import SimpleNamespace

import dask.array as da
import numpy as np
import pandas as pd
import pytest
import xarray as xr
from dask.highlevelgraph import HighLevelGraph
from support.cases.dense import assert_close

import cqsa_arrays as cqsa
from cqsa_arrays.calls import doubtful_arrays
from cqsa_arrays.distributed import attend

X = np.random.default_rng(0).standard_normal((40, 4))
WITH_ZERO = X.copy()
WITH_ZERO[3, 1] = 0
SCORE = cqsa.gaussian(1)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def from_store(prefix="zpartd-", make=X.copy):
    """An array with the key of a shuffle. Dask's own tables need pyarrow."""
    store = (f"{prefix}0",)
    layer = {store: (make,), ("table", 0, 0): (np.copy, store)}
    return da.Array(HighLevelGraph.from_collections("table", layer), "table", ((40,), (4,)), meta=X[:0]) + 0


def with_fill(values=WITH_ZERO, **attributes):
    return xr.DataArray(values, dims=("time", "band"), attrs=attributes or {"_FillValue": 0})


def on_cluster(x):
    """Run the tasks at once, as a stand-in for Ray."""
    ray = SimpleNamespace(__name__="ray")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("cqsa_arrays.distributed.ray.run_on_ray", lambda *_: lambda task, given, *_: [task(*given)])
        attend(ray, x, x, x, out="out.h5", memory="1GiB", lanes=1, options=cqsa.Options(overwrite=True))


CALLS = {
    "three arrays": lambda x: cqsa.attention(x, x[::-1], x),
    "several passes": lambda x: cqsa.attention_backward(X, X, X, x),
    "patches": lambda x: cqsa.log_sum_exp(cqsa.patches(x, 1, axes=0), X),
    "bias": lambda x: cqsa.log_sum_exp(X, X[:4], bias=x),
    "layer": cqsa.rms_norm,
    "kernel matrix": lambda x: cqsa.kernel_matrix(x, score=SCORE),
    "product": lambda x: cqsa.kernel_matrix(X, score=SCORE) @ x,
    "cluster": on_cluster,
}
ARRAYS = {
    "Dask": (from_store, "table.persist().to_dask_array(lengths=True)"),
    "Dask in xarray": (lambda: xr.DataArray(from_store()), "comes from a shuffle"),
    "zeros": (with_fill, "del array.attrs['_FillValue']"),
}


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
@pytest.mark.parametrize(("make", "text"), ARRAYS.values(), ids=ARRAYS)
def test_a_call_warns_once(make, text, call, caplog):
    call(make())
    assert caplog.text.count(text) == 1


def test_a_shuffled_mask_warns(caplog):
    cqsa.log_sum_exp(X, X[:4], mask=from_store() > -1)
    assert caplog.text.count("comes from a shuffle") == 1


def shuffled_ids():
    return (from_store()[:, 0] > 0).astype(int)


SHUFFLED_USES = {
    "q": lambda: cqsa.attention(*[[from_store(), X]] * 3),
    "v": lambda: cqsa.attention(X[None, None], X[None, None], ([xr.DataArray(from_store())],)),
    "mask": lambda: cqsa.attention(X, X, X, mask=[shuffled_ids() > 0]),
    "query_ids": lambda: cqsa.attention(X, X, X, mask=cqsa.segments(xr.DataArray(shuffled_ids()))),
    "key_ids": lambda: cqsa.attention(X, X, X, mask=cqsa.segments(pd.Series([0] * 40), [shuffled_ids()])),
    "keys": lambda: cqsa.lengths(shuffled_ids()),
    "values": lambda: cqsa.table(shuffled_ids()),
}


@pytest.mark.parametrize("argument", SHUFFLED_USES)
def test_shuffled_items_of_lists_and_small_arguments_warn_once(argument, caplog):
    SHUFFLED_USES[argument]()
    assert [message.partition(" of Dask")[0] for message in caplog.messages] == [f"{argument} comes from a shuffle"]


def test_a_column_of_a_shuffled_table_warns_as_ids(caplog):
    pytest.importorskip("pyarrow")
    dd = pytest.importorskip("dask.dataframe")
    table = dd.from_pandas(pd.DataFrame({"id": np.arange(40) % 3}), npartitions=4)
    cqsa.segments(table["id"].to_dask_array(lengths=True))
    assert caplog.messages == []
    cqsa.segments(table.shuffle("id", shuffle_method="disk")["id"].to_dask_array(lengths=True))
    assert caplog.text.count("query_ids comes from a shuffle") == 1


def test_other_shuffles_are_quiet(caplog):
    cqsa.rms_norm(from_store("shuffle-")[np.arange(40)[::-1]])
    assert caplog.messages == []


def test_the_search_for_a_shuffle_computes_nothing(caplog):
    doubtful_arrays.warn_of_doubtful_arrays({"q": from_store(make=pytest.fail)})
    assert "q comes from a shuffle" in caplog.text


def test_an_error_of_that_search_does_not_end_the_call(monkeypatch, caplog):
    monkeypatch.setattr(doubtful_arrays, "dask_shuffles_on_disk", lambda _: 1 / 0)
    assert_close(cqsa.rms_norm(from_store()), cqsa.rms_norm(X))
    assert caplog.messages == []


def test_the_advice_for_a_merged_table_gives_right_values(caplog):
    pytest.importorskip("pyarrow")
    dd = pytest.importorskip("dask.dataframe")
    keys = dd.from_pandas(pd.DataFrame({"id": range(40), "k": X[:, 0]}), npartitions=4)
    values = dd.from_pandas(pd.DataFrame({"id": range(40)[::-1], "v": X[::-1, 1]}), npartitions=4)
    table = keys.merge(values, on="id")[["k", "v"]]
    with pytest.raises(cqsa.ArgumentError, match=r"table\.persist\(\)\.to_dask_array\(lengths=True\)"):
        cqsa.attention(X[:, :2], table, X)

    persisted = table.persist().to_dask_array(lengths=True)
    assert_close(cqsa.attention(X[:, 0], persisted[:, 0], persisted[:, 1]), cqsa.attention(X[:, 0], X[:, 0], X[:, 1]))
    assert caplog.messages == []

    shuffled = table.to_dask_array(lengths=True)
    cqsa.attention(X[:, 0], shuffled[:, 0], shuffled[:, 1])
    assert caplog.text.count("k comes from a shuffle") == 1


@pytest.mark.parametrize("attribute", ["_FillValue", "missing_value"])
@pytest.mark.parametrize("values", [WITH_ZERO, da.from_array(WITH_ZERO)], ids=["in memory", "lazy"])
def test_hidden_zeros_stay_nan_until_the_attribute_is_dropped(attribute, values, caplog):
    array = with_fill(values, **{attribute: 0.0})
    assert np.flatnonzero(np.isnan(cqsa.rms_norm(array)).any("band")).tolist() == [3]
    assert f"del array.attrs[{attribute!r}]" in caplog.text
    caplog.clear()
    del array.attrs[attribute]
    assert_close(cqsa.rms_norm(array).values, cqsa.rms_norm(WITH_ZERO))
    assert caplog.messages == []


QUIET = {
    "no zeros": with_fill(X),
    "another fill": with_fill(_FillValue=-9999.0),
    "integers": with_fill(np.arange(160).reshape(40, 4)),
}


@pytest.mark.parametrize("array", QUIET.values(), ids=QUIET)
def test_other_fill_values_give_no_such_warning(array, caplog):
    cqsa.attention(array, X, X)
    assert "its zeros" not in caplog.text
