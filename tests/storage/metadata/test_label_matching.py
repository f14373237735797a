"""Named dimensions and labels are matched by name: of xarray, pandas, netCDF and Zarr."""

import pickle
from contextlib import nullcontext
from itertools import permutations
from logging import INFO

import netCDF4
import numpy as np
import pandas as pd
import pytest
import xarray
import zarr
from support.cases.dense import assert_close, assert_job, dense
from support.cases.storage_files import normal

import cqsa_arrays as cqsa

# All axes have one length, so that no check of shapes notices a wrong order.
N = 6
DIMS = {
    "q": ("head", "time", "feature"),
    "k": ("head", "source", "feature"),
    "v": ("head", "source", "color"),
    "bias": ("head", "time", "source"),
}
ARRAYS = {
    name: xarray.DataArray(normal((N, N, N), seed=seed), dims=dims, coords=dict.fromkeys(dims, range(N)))
    for seed, (name, dims) in enumerate(DIMS.items())
}
EXPECTED = dense(**{name: array.values for name, array in ARRAYS.items()})
SHUFFLED = [3, 0, 5, 1, 2, 4]
FRAME = pd.DataFrame(normal((N, 3), "f8"), columns=["x", "y", "dims"])


@pytest.mark.parametrize("name", ["k", "v", "bias"])
def test_any_order_of_dimensions_and_labels(name):
    shuffled = ARRAYS[name].isel(dict.fromkeys(DIMS[name], SHUFFLED))
    for dims in permutations(DIMS[name]):
        out = cqsa.attention(**ARRAYS | {name: shuffled.transpose(*dims)})
        assert out.dims == ("head", "time", "color")
        assert_close(out.sortby("color"), EXPECTED)


@pytest.mark.parametrize("dims", list(permutations(DIMS["q"])), ids=str)
def test_usual_names_settle_the_axes_of_the_queries(dims):
    x = ARRAYS["q"]
    assert_close(cqsa.attention(x.transpose(*dims), x, x).transpose(*x.dims), dense(x, x, x))


def test_other_names_need_a_layout():
    x = xarray.DataArray(normal((N, N, N)), dims=("a", "b", "c"))
    turned = x.transpose("b", "a", "c")
    with pytest.raises(cqsa.ArgumentError, match=r"\('a', 'b', 'c'\).*\('b', 'a', 'c'\).*layout"):
        cqsa.attention(turned, x, x)
    assert_close(cqsa.attention(turned, x, x, layout="nhd").transpose(*x.dims), dense(x, x, x))


def test_a_mask_is_broadcast_by_name():
    q, k, v, _ = ARRAYS.values()
    seen = np.tri(N, dtype=bool)
    assert_close(
        cqsa.attention(q, k, v, mask=xarray.DataArray(seen, dims=("head", "source"))), dense(q, k, v, seen[:, None])
    )


def test_generated_names_mean_nothing():
    x, seen = xarray.DataArray(normal((N, N, N))), np.tri(N, dtype=bool)
    assert_close(cqsa.attention(x, x, x, mask=xarray.DataArray(seen)), dense(x, x, x, seen))


@pytest.mark.parametrize("form", ["contiguous", "compressed", "zarr"])
def test_names_in_files(form, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    data = xarray.Dataset({name: array if name == "q" else array.T for name, array in ARRAYS.items()})
    if form == "zarr":
        data.to_zarr("in", consolidated=False)
    else:
        data.to_netcdf("in", encoding={name: {"zlib": form == "compressed"} for name in ARRAYS})
    assert_job(EXPECTED, "in:q", "in:k", "in:v", bias="in:bias")
    assert cqsa.open("out.h5").out.stored.dimensions == ("head", "time", "color")


def test_columns_and_rows_of_frames():
    frame = FRAME.assign(count=np.arange(N), flag=FRAME.x > 0).astype({"count": "Int32", "y": "Float64"})
    out = cqsa.attention(frame, frame.iloc[SHUFFLED, ::-1], frame.x, bias=frame.y[::-1])
    assert_close(out, dense(frame, frame, frame[["x"]], bias=FRAME.y.values), 1e-13)


def test_labelled_ids_and_bandwidths():
    ids, k = np.arange(N) // 4, FRAME[::-1]
    mask = cqsa.window(N, N) & cqsa.segments(pd.Series(ids).iloc[SHUFFLED])
    assert_close(cqsa.attention(FRAME, k, k, mask=mask), dense(FRAME, FRAME, FRAME, ids[:, None] == ids))
    scaled = (FRAME / FRAME.std()).values
    expected = np.log(np.exp(-((scaled[:, None] - scaled) ** 2).sum(-1) / 2).sum(1))
    for q in (FRAME, FRAME.values):
        assert_close(cqsa.log_sum_exp(q, k, score=cqsa.gaussian(FRAME.std()[::-1])), expected)


def test_labelled_ids_and_lengths_of_a_batch():
    x = ARRAYS["q"].rename(head="batch").expand_dims("head", 1).isel(batch=SHUFFLED)
    counts = x.batch + 1
    ids = (counts > x.time).astype(int).transpose("batch", "time")
    seen = ids.values[:, None, None] == 1
    for lengths in (counts[::-1], pd.Series(counts.values)):
        assert_close(cqsa.attention(x, x, x, mask=cqsa.lengths(lengths)), dense(x, x, x, seen))
    out = cqsa.attention(x, x, x, mask=cqsa.segments(ids[::-1].T))
    assert_close(out, dense(x, x, x, seen == seen.swapaxes(2, 3)))


def test_missing_cells_are_nan_or_refused():
    v = FRAME.mask(FRAME.x[2] == FRAME).assign(count=1, flag=True)
    for frame in (v, v.convert_dtypes()):
        assert_close(cqsa.attention(FRAME, FRAME, frame), dense(FRAME, FRAME, v))
    with pytest.raises(cqsa.ArgumentError, match="it has masked elements, which its type int64 cannot mark as NaN"):
        cqsa.attention(FRAME, FRAME, pd.Series([1, 2, None, 4, 5, 6], dtype="Int64"))


def test_unrelated_and_shifted_labels_pair_by_position(caplog):
    caplog.set_level(INFO, "cqsa_arrays")
    k, v = FRAME[:-1].set_axis([7, 8, 9], axis=1), FRAME[1:]
    assert_close(cqsa.attention(FRAME, k, v), dense(FRAME, k, v))
    assert "shifted. They are paired by position" in caplog.text
    assert "k has the labels [7, 8, 9], but q has [x, y, dims]" in caplog.text
    k, v = FRAME.iloc[[3, 0, 2, 1]], FRAME.iloc[[4, 1, 3, 2]]  # sampled states, and their successors
    assert_close(cqsa.attention(FRAME, k, v), dense(FRAME, k, v))
    assert {record.levelno for record in caplog.records} == {INFO}


def test_a_transposed_mask_keeps_the_labels_of_its_ids():
    k = FRAME.set_axis(list("abcdef"))
    query_ids = pd.Series([0, 0, 1, 1, 2, 2], FRAME.index)
    key_ids = pd.Series([0, 1, 1, 1, 1, 2], k.index)
    seen = query_ids.values[:, None] == key_ids.values
    turned = cqsa.segments(key_ids.iloc[SHUFFLED], query_ids[::-1])
    for mask in (
        turned.transposed(),
        turned.transposed().transposed().transposed(),
        (~turned).transposed().__invert__(),
    ):
        for copy in (mask, pickle.loads(pickle.dumps(mask))):
            assert_close(cqsa.attention(FRAME, k, k, mask=copy), dense(FRAME, k, k, seen))
    one_way = cqsa.segments(query_ids.iloc[SHUFFLED], key_ids.set_axis(FRAME.index)[::-1])
    out = cqsa.attention(FRAME, FRAME, FRAME, mask=one_way | one_way.transposed())
    assert_close(out, dense(FRAME, FRAME, FRAME, seen | seen.T))
    symmetric = cqsa.segments(query_ids.iloc[SHUFFLED]).transposed()
    for keys in (FRAME, FRAME.values):
        out = cqsa.attention(FRAME, keys, keys, mask=symmetric)
        assert_close(out, dense(FRAME, FRAME, FRAME, query_ids.values[:, None] == query_ids.values))


def test_a_transposed_mask_keeps_the_labels_of_its_array():
    k = FRAME.set_axis(list("abcdef"))
    seen = np.tri(N, dtype=bool)
    turned = pd.DataFrame(seen.T, k.index, FRAME.index).iloc[SHUFFLED, ::-1]
    mask = (cqsa.window(N, N) & turned).transposed()
    assert_close(cqsa.attention(FRAME, k, k, mask=mask), dense(FRAME, k, k, seen))


@pytest.mark.parametrize("operation", [cqsa.log_sum_exp, cqsa.kernel_matrix])
def test_bandwidths_need_names_if_the_columns_are_in_two_orders(operation):
    def result(q, k, bandwidths):
        found = operation(q, k, score=cqsa.gaussian(bandwidths))
        return found @ np.ones(N) if operation is cqsa.kernel_matrix else found

    k = FRAME.iloc[:, ::-1]
    with pytest.raises(cqsa.ArgumentError, match=r"score: the bandwidths have no names.*Series"):
        result(FRAME, k, [1, 2, 3])
    assert_close(result(FRAME, k, pd.Series([1, 2, 3], FRAME.columns)), result(FRAME.values, FRAME.values, [1, 2, 3]))
    assert_close(result(FRAME, k, [2, 2, 2]), result(FRAME.values, FRAME.values, 2))


@pytest.mark.parametrize("columns", [["y", "x", "z"], ["y", "dims", "z"]])
def test_weights_with_a_label_in_another_place_are_refused(columns):
    weight = pd.DataFrame(normal((2, 3), "f8"), columns=columns)
    with pytest.raises(cqsa.ArgumentError, match=r"weight: its labels .* do not match those of x.*\.values"):
        cqsa.linear(FRAME, weight)
    assert_close(cqsa.linear(FRAME, weight.values), FRAME.values @ weight.values.T)


def test_labels_that_are_rounded_and_reversed_are_refused():
    k = FRAME.set_axis(80 + (np.arange(N) + 0.5) / 7)
    with pytest.raises(cqsa.ArgumentError, match="v: its labels"):
        cqsa.attention(k, k, k.set_axis(k.index.values.round(4))[::-1].iloc[:, :2].rename(lambda lat: lat + 1e-6))


@pytest.mark.parametrize(
    ("k", "v", "says"),
    [
        (FRAME.drop(1), FRAME.drop(3), r"v: its labels \[0, 1, 2, 4, 5\] do not match those of k, \[0, 2, 3, 4, 5\]"),
        (FRAME.set_axis(list("abcdef")), FRAME.set_axis(list("uvawxy")), "v: its labels .* do not match those of k"),
        (FRAME.iloc[[0, 0, 1]], FRAME.iloc[[1, 0, 0]], "v: its labels .* do not match those of k"),
        (FRAME.set_axis(["y", "dims", "z"], axis=1), FRAME, "k: its labels .* do not match"),
        (FRAME.assign(y="text"), FRAME, "k: found the column 'y'"),
    ],
)
def test_attention_names_labels_that_cannot_be_matched(k, v, says):
    with pytest.raises(cqsa.ArgumentError, match=says):
        cqsa.attention(FRAME, k, v)


def test_values_without_labels_cannot_follow_reordered_keys():
    with pytest.raises(
        cqsa.ArgumentError, match=r"v: k has its heads or batch entries in another order .* v lacks the labels"
    ):
        cqsa.attention(ARRAYS["q"], ARRAYS["k"][SHUFFLED], ARRAYS["v"][SHUFFLED].values)


@pytest.mark.parametrize("dims", [("head", "batch", "time", "feature"), ("batch", "time", "head")], ids=str)
def test_inputs_that_agree_on_usual_tokens_keep_their_axes(dims):
    x = xarray.DataArray(normal((N,) * len(dims)), dims=dims)
    assert_close(cqsa.attention(x, x, x), dense(x, x, x))


@pytest.mark.parametrize("axis", ["head", "feature"])
def test_a_lag_on_any_axis_pairs_by_position(axis):
    q, k = (ARRAYS["q"].isel({axis: part}) for part in np.s_[1:, :-1])
    assert_close(cqsa.attention(q, k, k), dense(q, k, k))


def test_labels_in_two_precisions():
    k = FRAME.set_axis(np.arange(N) + 0.1)
    assert_close(cqsa.attention(k, k, k.set_axis(k.index.astype("f4"))[::-1]), dense(k, k, k))


def test_a_frame_with_a_row_for_each_key():
    k = FRAME.set_axis(list("abcdef"))
    bias = pd.DataFrame(normal((N, N)), FRAME.index, k.index)
    assert_close(cqsa.attention(FRAME, k, k, bias=bias.T[::-1]), dense(FRAME, k, k, bias=bias.values))


@pytest.mark.parametrize("form", ["nc", "zarr"])
@pytest.mark.parametrize("labels", [pd.date_range("2020-03-01", periods=N), list("abcdef")], ids=["times", "text"])
def test_coordinates_of_files(form, labels, tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("cqsa_arrays.storage.coordinates.labels.WINDOW", 2)
    x = xarray.DataArray(normal((N, 3)), {"site": labels}, ("site", "feature"), "x")
    for name, array in {"k": x, "same": x, "reversed": x[::-1]}.items():
        array.to_netcdf(name) if form == "nc" else array.to_zarr(name, zarr_format=2)
    for v in ("same:x", x):
        assert_close(cqsa.attention(x, "k:x", v), dense(x, x, x))
    assert "paired by position" not in caplog.text
    with netCDF4.Dataset("reversed") if form == "nc" else nullcontext(zarr.open_group("reversed")) as file:
        for v in ("reversed:x", file["x"], x[::-1]):
            with pytest.raises(cqsa.ArgumentError, match=r"v: its labels.*do not match those of k,.*xarray opens"):
                cqsa.attention(x, "k:x", v)
    with xarray.open_dataarray("reversed", engine="netcdf4" if form == "nc" else form) as v:
        assert_close(cqsa.attention(x, x, v), dense(x, x, x))
