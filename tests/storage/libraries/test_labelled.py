"""Arrays of xarray and pandas in memory take the route of NumPy's arrays, and give their bits."""

import tracemalloc
from collections import Counter

import numpy as np
import pandas as pd
import pytest
import xarray as xr

import cqsa_arrays as cqsa
from cqsa_arrays.calls import run
from cqsa_arrays.storage import HostSource, describe_argument
from cqsa_arrays.storage.arguments import dimensions
from cqsa_arrays.storage.libraries import labelled

WEIGHT = np.random.default_rng(0).normal(size=(5, 6)).astype("f4")
CALLS = {
    "attention": lambda q, k, **settings: cqsa.attention(q, k, k, causal=True, **settings),
    "distances": lambda q, k, **settings: cqsa.attention(q, k, k, score=cqsa.gaussian(2.0), **settings),
    "log_sum_exp": lambda q, k, **settings: cqsa.log_sum_exp(q, k, **settings),
    "top_k": lambda q, k, **settings: cqsa.top_k(q, k, 3, **settings),
    "column_sums": lambda q, k, **settings: cqsa.column_sums(q, k, **settings),
    "backward": lambda q, k, **settings: cqsa.attention_backward(q, k, k, q, **settings),
    "linear_attention": lambda q, k, **settings: cqsa.linear_attention(q, k, k, **settings),
    "linear": lambda q, k, **settings: cqsa.linear(q, WEIGHT, **settings),
    "rms_norm": lambda q, k, **settings: cqsa.rms_norm(q, **settings),
}


def arrays_of(result):
    return list(result) if isinstance(result, tuple) else [result]


def data_array(values, tokens="time"):
    dims = ("head", tokens, "feature")[-values.ndim :]
    return xr.DataArray(values, {tokens: 10 * np.arange(values.shape[-2]), "feature": list("abcdef")}, dims)


def data_frame(values, tokens="time"):
    return pd.DataFrame(values, columns=list("abcdef"))


@pytest.fixture
def executor_runs(monkeypatch):
    runs = []
    execute = run.execute
    monkeypatch.setattr(run, "execute", lambda *arguments: (runs.append(1), execute(*arguments))[1])
    return runs


@pytest.mark.parametrize("name", CALLS)
def test_small_calls_skip_the_executor_and_keep_bits_and_labels(name, executor_runs, monkeypatch):
    rng = np.random.default_rng(list(CALLS).index(name))
    reached = Counter()
    for _ in range(12):
        label, heads = [(data_array, (3,)), (data_array, ()), (data_frame, ())][rng.integers(3)]
        dtype = rng.choice(["f2", "f4", "f8", "i2"])
        q, k = ((3 * rng.normal(size=(*heads, rng.integers(4, 90), 6))).astype(dtype) for _ in "qk")
        labelled_q, labelled_k = label(q), label(k, "key")
        is_reordered = name not in ("backward", "linear", "rms_norm") and rng.random() < 0.4
        if is_reordered:  # the labels of q put the features of k back
            order = list("fedcba")
            labelled_k = labelled_k.sel(feature=order) if label is data_array else labelled_k[order]
        reached[label] += 1

        executor_runs.clear()
        plain = arrays_of(CALLS[name](q, k))
        plain_runs = len(executor_runs)
        results = arrays_of(CALLS[name](labelled_q, labelled_k))
        assert len(executor_runs) == 2 * plain_runs
        reached["whole"] += not plain_runs
        with monkeypatch.context() as patch:
            patch.setattr(labelled, "_frame_values", lambda *_: None)
            patch.setattr(labelled, "_xarray_values", lambda *_: None)
            sliced = arrays_of(CALLS[name](labelled_q, labelled_k))
        assert len(executor_runs) > 2 * plain_runs

        for result, of_plain, of_slices in zip(results, plain, sliced, strict=True):
            assert type(result) is type(of_slices)
            assert np.asarray(result).tobytes() == np.asarray(of_slices).tobytes()
            if isinstance(result, xr.DataArray):
                xr.testing.assert_identical(result, of_slices)
            if not is_reordered:  # v keeps its own order of features
                assert np.asarray(result).tobytes() == of_plain.tobytes()
    assert min(reached[data_array], reached[data_frame], reached["whole"]) > 0


def test_a_result_that_shares_the_indexes_of_q_has_the_labels_of_any_other(monkeypatch):
    rng = np.random.default_rng(0)
    plain = data_array(np.ones((2, 5, 6), "f4")).rename("x").assign_attrs(units="K")
    plain.encoding["dtype"] = "i2"
    plain.time.attrs["units"] = "s"
    changes = [
        *4 * [lambda x: x],
        lambda x: x.drop_vars("feature"),
        lambda x: x.assign_coords(run=rng.integers(9)),
        lambda x: x.assign_coords(depth=("time", np.arange(5))),
        lambda x: x.assign_coords(feature=x.feature.assign_attrs(long_name="other")),
        lambda x: x.isel(feature=slice(None, None, -1)),
        lambda x: x.transpose("time", "head", "feature"),
    ]
    reached = Counter()
    has_indexes_of = dimensions._has_indexes_of
    for _ in range(60):
        q, v = (changes[rng.integers(len(changes))](plain) for _ in "qv")
        result = cqsa.attention(q, plain, v)
        reached[has_indexes_of(q, v)] += 1
        with monkeypatch.context() as patch:
            patch.setattr(dimensions, "_has_indexes_of", lambda *_: False)
            xr.testing.assert_identical(result, cqsa.attention(q, plain, v))
        assert not result.encoding
        result.time.attrs["units"] = "changed"
        assert (q.name, q.attrs, q.time.attrs, q.encoding) == ("x", {"units": "K"}, {"units": "s"}, {"dtype": "i2"})
    assert min(reached[True], reached[False]) > 5


@pytest.mark.parametrize("dtype", ["Float32", "category", pd.SparseDtype("f4"), "m8[s]", "datetime64[s, UTC]"], ids=str)
@pytest.mark.parametrize("rows", [1, 3])
def test_a_single_column_of_a_special_type_is_not_taken_for_the_array_in_it(dtype, rows):
    frame = pd.DataFrame({"a": np.arange(1, rows + 1)}).astype(dtype)
    assert labelled.labelled_source(frame, "q", None, None) is None


def test_large_arrays_are_never_copied_whole():
    values = np.ones((labelled.MAX_COPIED_ELEMENTS, 6), "f4")
    columns_apart = pd.concat([data_frame(values), pd.DataFrame({"g": values[:, 0].astype("f8")})], axis=1)
    arrays = [data_array(values), data_frame(values), pd.Series(values.ravel()), columns_apart]
    arrays += [data_frame(values.astype(">f4")), pd.Series(values.ravel().astype(">f4"))]  # as in FITS tables
    tracemalloc.start()
    sources = [describe_argument(array, "q").tokens() for array in arrays]
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert [type(source) is HostSource for source in sources] == [True, True, True, False, False, False]
    assert peak_bytes < values.nbytes / 10


def test_copies_that_labels_reorder_count_against_the_budget():
    values = np.ones((labelled.MAX_COPIED_ELEMENTS // 6, 6))
    q = data_array(values[:8])
    k = data_array(values, "key").isel(feature=slice(None, None, -1))
    v = k.isel(key=slice(None, None, -1))
    with pytest.raises(cqsa.BudgetError) as caught:
        cqsa.attention(q, k, v, memory=2 * values.nbytes)
    cqsa.attention(q, k, v, memory=caught.value.needed_bytes)


def test_a_memory_map_and_a_lazy_file_are_still_read_in_blocks(tmp_path):
    values = np.ones((9, 6), "f4")
    np.save(tmp_path / "x.npy", values)
    mapped = np.load(tmp_path / "x.npy", mmap_mode="r").view(np.ndarray)
    data_array(values).to_netcdf(tmp_path / "x.nc")
    with xr.open_dataarray(tmp_path / "x.nc") as lazy:
        for array in (data_array(mapped), pd.DataFrame(mapped, copy=False), lazy):
            assert type(describe_argument(array, "q").tokens()) is not HostSource
        assert not lazy.variable._in_memory


def test_an_input_that_is_copied_to_reorder_it_is_not_overwritten():
    values = np.ones((9, 6), "f4")
    k = data_array(np.ones((9, 6), "f4"))
    v = data_array(values).assign_coords(time=k.time.values[::-1])
    with pytest.raises(cqsa.ArgumentError, match="never overwritten"):
        cqsa.attention(k, k, v, out=values)


@pytest.mark.parametrize("attribute", ["_FillValue", "missing_value"])
@pytest.mark.parametrize("kind", [pd.Series, pd.DataFrame, xr.DataArray])
def test_fill_values_in_attrs_are_nan(kind, attribute):
    points = np.arange(4.0)[:, None]
    values = kind([1.0, -999.0, 3.0, 4.0])
    own_rows = {"mask": cqsa.window(0, 0), "device": "cpu"}
    np.testing.assert_array_equal(np.ravel(cqsa.attention(points, points, values, **own_rows)), [1, -999, 3, 4])
    values.attrs[attribute] = -999.0
    np.testing.assert_array_equal(np.ravel(cqsa.attention(points, points, values, **own_rows)), [1, np.nan, 3, 4])
    np.testing.assert_array_equal(np.ravel(cqsa.patches(values, 1)), [1, np.nan, 3, 4])
