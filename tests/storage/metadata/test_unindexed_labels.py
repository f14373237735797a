"""Coordinates of xarray without a pandas index are labels too."""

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
def test_labels_that_cannot_be_matched_are_refused(arrays):
    with pytest.raises(cqsa.ArgumentError, match=r"^v: "):
        cqsa.attention(*arrays)


def test_a_file_beside_other_labels_is_refused():
    flipped(INDEXED, "time").to_dataset(name="v").to_netcdf("v.nc")
    with pytest.raises(cqsa.ArgumentError, match="variables that xarray opens"):
        cqsa.attention(PLAIN, PLAIN, "v.nc:/v")
    with xr.open_dataarray("v.nc") as v:
        assert_close(cqsa.attention(PLAIN, PLAIN, v).values, EXPECTED)


def test_patches_with_other_labels_are_refused():
    with pytest.raises(cqsa.ArgumentError, match="v: its labels"):
        cqsa.attention(*(cqsa.patches(array, 1) for array in (PLAIN[0], PLAIN[0], flipped(PLAIN[0], "time"))))


def test_a_job_matches_them():
    out = cqsa.attention(PLAIN, PLAIN, flipped(PLAIN, "time"), out="out.h5", options=cqsa.Options(durable=True))
    assert_close(out[...], EXPECTED)
    assert cqsa.verify(out, PLAIN, PLAIN, flipped(PLAIN, "time"), options=cqsa.Options(durable=True)).passed


def test_gradients_on_disk_need_one_order():
    v = flipped(PLAIN, "time")
    with h5py.File("own.h5", "w") as file:
        datasets = tuple(file.create_dataset(name, X.shape, X.dtype) for name in "qkv")
        for out in ("out.h5", datasets):
            with pytest.raises(cqsa.ArgumentError, match="another order"):
                cqsa.attention_backward(PLAIN, PLAIN, v, X, out=out)
    gradients = cqsa.attention_backward(PLAIN, PLAIN, v.set_xindex("time").reindex(time=INDEXED.time), X, out="out.h5")
    for gradient, expected in zip(gradients, cqsa.attention_backward(X, X, X, X), strict=True):
        assert_close(gradient[...], expected)


def long_array(labels):
    coordinates = xr.Coordinates({"time": ("time", labels)}, indexes={})
    return xr.DataArray(np.ones((len(labels), 1)), coordinates, ("time", "feature"))


def test_a_long_coordinate_that_cannot_be_read_is_refused_beside_another():
    def unreadable(labels):
        raise OSError("the file is gone")

    k = long_array(dask.array.arange(2**20 + 1, chunks=2**15).map_blocks(unreadable, meta=np.array((), int)))
    with pytest.raises(cqsa.ArgumentError, match=r"the file is gone.*\.values"):
        cqsa.attention(np.ones((2, 1)), k, flipped(k, "time"))
    for v in (k, k.values):
        assert_close(cqsa.attention(np.ones((2, 1)), k, v), np.ones((2, 1)))


def test_a_long_coordinate_is_compared_in_full_unless_it_is_shared():
    computed = []

    def counted(labels):
        computed.append(len(labels))
        return labels

    labels = np.arange(2**20 + 1)
    k = long_array(dask.array.from_array(labels, chunks=2**16).map_blocks(counted, meta=np.array((), int)))
    q = np.ones((2, 1))
    cqsa.attention(q, k, k)
    assert not computed
    cqsa.attention(q, k, long_array(labels))
    assert sum(computed) == len(labels)
    swapped = labels.copy()
    swapped[[300_000, 700_000]] = 700_000, 300_000
    v = long_array(swapped).copy(data=swapped[:, None] * 1.0)
    with pytest.raises(cqsa.ArgumentError, match=r"set_xindex\('time'\)"):
        cqsa.attention(q, k, v)
    bias = np.where(labels == 300_000, 0, -np.inf)
    assert_close(cqsa.attention(q, long_array(labels).set_xindex("time"), v.set_xindex("time"), bias=bias), 300_000 * q)


def test_labels_of_types_that_cannot_be_compared_are_refused():
    k = with_labels("time", np.arange(N).astype("M8[ns]"))
    v = with_labels("time", (np.arange(N) + 2**40).astype("M8[s]"))
    with pytest.raises(cqsa.ArgumentError, match=r"cannot be compared.*\.values"):
        cqsa.attention(X, k, v)
    assert_close(cqsa.attention(X, k, v.values), EXPECTED)


def test_labels_that_cannot_be_hashed_must_be_equal():
    labels = np.array([{i} for i in range(N)])
    k = xr.DataArray(X, xr.Coordinates({"time": ("time", labels)}, indexes={}), DIMS)
    assert_close(cqsa.attention(X, k, k.copy()), EXPECTED)
    with pytest.raises(cqsa.ArgumentError, match="cannot be compared"):
        cqsa.attention(X, k, flipped(k, "time"))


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
