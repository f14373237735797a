"""Coordinates of xarray without a pandas index are labels too, but never stop a call."""

import dask.array
import h5py
import numpy as np
import pandas as pd
import pytest
import xarray as xr
from support.cases.dense import assert_close
from support.cases.storage_files import normal

import cqsa_arrays as cqsa
from cqsa_arrays.distributed.copies import VALUES, Copies

N = 6
X = normal((N, N, N), "f8")
DIMS = ("head", "time", "feature")
INDEXED = xr.DataArray(X, {name: 10 * np.arange(N) for name in DIMS}, DIMS)
PLAIN = INDEXED.drop_indexes(DIMS)
EXPECTED = cqsa.attention(X, X, X)
BY_POSITION = "They are paired by position"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def flipped(array, dimension):
    return array.isel({dimension: slice(None, None, -1)})


def with_labels(dimension, labels):
    return INDEXED.assign_coords({dimension: labels}).drop_indexes(DIMS)


@pytest.mark.parametrize(("k", "v"), [(PLAIN, PLAIN), (INDEXED, PLAIN), (PLAIN, INDEXED)])
@pytest.mark.parametrize("out", [None, "out.h5"])
def test_a_reversed_v_is_matched(k, v, out, caplog):
    assert_close(np.asarray(cqsa.attention(k, k, flipped(v, "time"), out=out)), EXPECTED)
    assert caplog.messages == []


@pytest.mark.parametrize("dimension", ["head", "feature"])
def test_a_reversed_k_is_matched(dimension):
    assert_close(cqsa.attention(PLAIN, flipped(PLAIN, dimension), PLAIN).values, EXPECTED)


@pytest.mark.parametrize("dtype", [">f8", ">f4", ">i4", ">u2", ">M8[ns]"])
@pytest.mark.parametrize("is_indexed", [False, True])
def test_big_endian_labels_are_matched(dtype, is_indexed, caplog):
    def labelled(values, order):
        times = (10 * np.arange(N))[order].astype(dtype)
        coords = {"time": times} if is_indexed else xr.Coordinates({"time": ("time", times)}, indexes={})
        return xr.DataArray(values[order], coords, ("time", "feature")[: values.ndim])

    ids = np.arange(N) // 4
    x = labelled(X[0], np.arange(N))
    mask = cqsa.segments(labelled(ids, [5, 0, 1, 2, 4, 3]))
    out = cqsa.attention(x, x, labelled(X[0], [3, 0, 1, 2, 5, 4]), mask=mask)
    assert_close(out.values, cqsa.attention(X[0], X[0], X[0], mask=cqsa.segments(ids)))
    assert caplog.messages == []


def test_ids_and_weights_are_matched():
    ids = PLAIN.time // 30 * (PLAIN.time > 30)
    out = cqsa.attention(PLAIN, PLAIN, PLAIN, mask=cqsa.segments(flipped(ids, "time")))
    assert_close(out.values, cqsa.attention(X, X, X, mask=cqsa.segments(ids.values)))
    weight = PLAIN[0].rename(time="output")
    assert_close(cqsa.linear(PLAIN, flipped(weight, "feature")).values, X @ X[0].T)


def test_bandwidths_follow_k_if_q_has_other_labels():
    bandwidths = pd.Series(1.0 + np.arange(N), INDEXED.feature.values)
    q = with_labels("feature", np.arange(N) + 100)
    out = cqsa.attention(q, INDEXED, INDEXED, score=cqsa.gaussian(bandwidths[::-1]))
    assert_close(out.values, cqsa.attention(X, X, X, score=cqsa.gaussian(bandwidths.values)))


UNMATCHED = {
    "repeated labels": (PLAIN, PLAIN, with_labels("time", [50, 0, 0, 20, 10, 30])),
    "beside an index": (PLAIN, INDEXED, with_labels("time", [50, 0, 0, 20, 10, 30])),
    "v cannot follow the heads of k": (PLAIN, flipped(PLAIN, "head"), X),
    "v contradicts the heads of k": (INDEXED, flipped(PLAIN, "head"), INDEXED.assign_coords(head=[50, 0, 0, 9, 8, 7])),
}


@pytest.mark.parametrize("arrays", UNMATCHED.values(), ids=UNMATCHED)
def test_labels_that_cannot_be_matched_warn(arrays, caplog):
    assert_close(cqsa.attention(*arrays).values, cqsa.attention(*map(np.asarray, arrays)))
    assert BY_POSITION in caplog.text


def test_a_file_beside_other_labels_warns(caplog):
    flipped(INDEXED, "time").to_dataset(name="v").to_netcdf("v.nc")
    assert_close(cqsa.attention(PLAIN, PLAIN, "v.nc:/v").values, cqsa.attention(X, X, X[:, ::-1]))
    assert BY_POSITION in caplog.text


def test_patches_with_other_labels_warn(caplog):
    cqsa.attention(*(cqsa.patches(array, 1) for array in (PLAIN[0], PLAIN[0], flipped(PLAIN[0], "time"))))
    assert BY_POSITION in caplog.text


def test_a_job_keeps_the_order_in_which_earlier_releases_hashed_its_inputs(caplog):
    out = cqsa.attention(PLAIN, PLAIN, flipped(PLAIN, "time"), out="out.h5", options=cqsa.Options(durable=True))
    assert_close(out[...], cqsa.attention(X, X, X[:, ::-1]))
    assert BY_POSITION in caplog.text
    assert "set_xindex" in caplog.text
    assert cqsa.verify(out, PLAIN, PLAIN, flipped(PLAIN, "time"), options=cqsa.Options(durable=True)).passed


def test_gradients_in_a_file_keep_the_order_of_their_inputs(caplog):
    gradients = cqsa.attention_backward(PLAIN, PLAIN, flipped(PLAIN, "time"), X, out="out.h5")
    for gradient, expected in zip(gradients, cqsa.attention_backward(X, X, X[:, ::-1], X), strict=True):
        assert_close(gradient[...], expected)
    assert BY_POSITION in caplog.text
    assert cqsa.verify(gradients, cqsa.attention_backward, PLAIN, PLAIN, flipped(PLAIN, "time"), X).passed


def test_verify_keeps_that_order_for_any_output_on_disk():
    arguments = PLAIN, PLAIN, flipped(PLAIN, "time"), X
    with h5py.File("own.h5", "w") as file:
        datasets = tuple(file.create_dataset(name, X.shape, X.dtype) for name in "qkv")
        gradients = cqsa.attention_backward(*arguments, out=datasets)
        assert cqsa.verify(gradients, cqsa.attention_backward, *arguments).passed
        loaded = tuple(dataset[...] for dataset in datasets)
        assert cqsa.verify(loaded, cqsa.attention_backward, *arguments, out=datasets).passed


def test_a_long_coordinate_that_cannot_be_read_warns(caplog):
    def unreadable(labels):
        raise OSError("the file is gone")

    tokens = 2**20 + 1
    labels = dask.array.arange(tokens, chunks=2**15).map_blocks(unreadable, meta=np.array((), int))
    k = xr.DataArray(np.ones((tokens, 1)), xr.Coordinates({"time": ("time", labels)}, indexes={}), ("time", "feature"))
    assert_close(cqsa.attention(np.ones((2, 1)), k, flipped(k, "time")), np.ones((2, 1)))
    assert "the file is gone" in caplog.text
    assert cqsa.compare(k, flipped(k, "time")).passed


def test_ids_stay_with_keys_that_are_not_reordered():
    ids = np.random.default_rng(0).integers(0, 2, (N, N))
    q = PLAIN.rename(head="batch").expand_dims("head", 1)
    k = flipped(q, "batch")
    labelled_ids = k.isel(head=0, feature=0, drop=True).copy(data=ids)
    out = cqsa.attention(q, k, q.values, mask=cqsa.segments(ids * 0, labelled_ids))
    assert_close(out.values, cqsa.attention(q.values, k.values, q.values, mask=cqsa.segments(ids * 0, ids)))


def test_only_the_ends_of_a_long_coordinate_are_read(caplog):
    tokens = 2**20 + 1
    computed = []

    def counted(labels):
        computed.append(len(labels))
        return labels

    labels = dask.array.arange(tokens, chunks=2**15).map_blocks(counted, meta=np.array((), int))
    k = xr.DataArray(np.ones((tokens, 1)), xr.Coordinates({"time": ("time", labels)}, indexes={}), ("time", "feature"))
    cqsa.attention(np.ones((2, 1)), k, k)
    assert (computed, caplog.messages) == ([], [])
    cqsa.attention(np.ones((2, 1)), k, flipped(k, "time"))
    assert BY_POSITION in caplog.text
    assert sum(computed) < tokens / 2


def test_labels_of_types_that_cannot_be_compared_warn(caplog):
    k = with_labels("time", np.arange(N).astype("M8[ns]"))
    v = with_labels("time", (np.arange(N) + 2**40).astype("M8[s]"))
    assert_close(cqsa.attention(X, k, v), EXPECTED)
    assert BY_POSITION in caplog.text


def test_labels_that_cannot_be_compared_are_ignored(caplog):
    labels = np.array([{i} for i in range(N)])
    k = xr.DataArray(X, xr.Coordinates({"time": ("time", labels)}, indexes={}), DIMS)
    assert_close(cqsa.attention(X, k, flipped(k, "time")), cqsa.attention(X, X, X[:, ::-1]))
    assert "the labels of 'time' are ignored" in caplog.text


class OtherIndex(xr.Index):
    """Like NDPointIndex, it cannot be converted to an index of pandas."""

    @classmethod
    def from_variables(cls, variables, *, options):
        return cls()

    def equals(self, other, **_):
        return True


@pytest.mark.parametrize("indexed", ["time", "height"])
def test_another_kind_of_index(indexed):
    array = PLAIN.assign_coords(height=("time", np.arange(N)), gain=(("time", "feature"), X[0]))
    k = array.set_xindex(indexed, OtherIndex)
    v = flipped(array, "time").set_xindex(indexed, OtherIndex)
    out = cqsa.attention(k, k, v)
    assert_close(out.values, EXPECTED)
    np.testing.assert_array_equal(out.gain, X[0])
    np.testing.assert_array_equal(cqsa.top_k(k, k, 2)[0].height, np.arange(N))
    assert_close(cqsa.attention(k, k, v, out="out.h5")[...], EXPECTED)

    copy = Copies().place_of(k, "k", cqsa.attention.request(k, k, k, out="copied.h5"))
    assert copy.endswith(VALUES)
    np.testing.assert_array_equal(cqsa.open(copy)[...], X)
