"""Stored numbers that are not the values: masked, scaled, missing, sparse, or edited since."""

from pathlib import Path

import dask.array
import h5netcdf
import h5py
import netCDF4
import numpy as np
import pytest
import scipy.sparse
import xarray
import zarr
from support.cases.dense import assert_close, assert_job, dense, stop_job
from support.cases.storage_files import normal

import cqsa_arrays as cqsa
from cqsa_arrays.durable import InputWatch, describe_inputs
from cqsa_arrays.engine import Inputs
from cqsa_arrays.storage import describe_argument
from cqsa_arrays.storage.integrity.content import sample_blocks, sampled_hash

Q, K, V = normal((3, 24, 4))
GAP = np.where(V[3, 0] == V, np.nan, V)
IDS = np.arange(24) // 9


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def lazy(array):
    return dask.array.from_array(array, asarray=False)


@pytest.mark.parametrize("wrap", [np.ma.asarray, lazy, lambda array: xarray.DataArray(lazy(array))])
def test_masked_floats_are_nan(wrap):
    assert_close(cqsa.attention(Q, K, wrap(np.ma.array(V, mask=np.isnan(GAP)))), dense(Q, K, GAP))


@pytest.mark.parametrize("wrap", [np.ma.asarray, lazy])
def test_other_masked_elements_are_refused(wrap):
    with pytest.raises(cqsa.ArgumentError, match="mask: a flag is missing: it has nulls or masked elements"):
        cqsa.attention(Q, K, V, mask=wrap(np.ma.array(IDS < 2, mask=IDS == 1)))
    with pytest.raises(
        cqsa.ArgumentError, match="query_ids: it has masked elements, which its type int64 cannot mark as NaN"
    ):
        cqsa.segments(wrap(np.ma.masked_equal(IDS, 1)))


ENCODINGS = [{"_FillValue": -9999.9}, {"scale_factor": 0.5, "dtype": "f4"}, {"add_offset": 3.0, "dtype": "f4"}]


def assert_decoded_or_refused(v, encoding):
    if "_FillValue" in encoding:
        assert_close(cqsa.attention(Q, K, v), dense(Q, K, GAP))
    else:
        with pytest.raises(cqsa.ArgumentError, match=f"{next(iter(encoding))} = .*xarray"):
            cqsa.attention(Q, K, v)


@pytest.mark.parametrize("version", [2, 3])
@pytest.mark.parametrize("encoding", ENCODINGS, ids=str)
def test_encoded_zarr_arrays_are_decoded_or_refused_with_advice_that_works(version, encoding):
    data = xarray.Dataset({"v": (("t", "f"), GAP)})
    data.to_zarr("x.zarr", zarr_format=version, encoding={"v": encoding}, consolidated=False)
    undecoded = xarray.open_zarr("x.zarr", consolidated=False, decode_cf=False).v
    assert_decoded_or_refused(undecoded, encoding)
    for v in ("x.zarr/v", zarr.open_array("x.zarr/v"), xarray.open_zarr("x.zarr", consolidated=False).v):
        assert_close(cqsa.attention(Q, K, v), dense(Q, K, GAP))


@pytest.mark.parametrize("encoding", ENCODINGS[:2], ids=str)
def test_undecoded_netcdf_variables_are_decoded_or_refused(encoding):
    xarray.Dataset({"v": (("t", "f"), GAP)}).to_netcdf("x.nc", encoding={"v": encoding})
    with h5netcdf.File("x.nc") as first, netCDF4.Dataset("x.nc") as second:
        second.set_auto_maskandscale(False)
        assert_close(cqsa.attention(Q, K, first["v"]), dense(Q, K, GAP))
        assert_decoded_or_refused(second["v"], encoding)


@pytest.mark.parametrize("zlib", [False, True])
def test_the_default_fill_value_of_netcdf_has_no_attribute(zlib):
    with netCDF4.Dataset("x.nc", "w") as file:
        dims = file.createDimension("t", 24), file.createDimension("f", 4)
        file.createVariable("v", "f4", dims, zlib=zlib)[:] = np.ma.masked_invalid(GAP)
        file.createVariable("ids", "i4", dims[:1], zlib=zlib)[:20] = IDS[:20]
    with h5py.File("x.nc") as file:
        for v in ("x.nc:v", file["v"]):
            assert_close(cqsa.attention(Q, K, v), dense(Q, K, GAP))
    with pytest.raises(cqsa.ArgumentError, match=r"_FillValue = -2147483647.*where"):
        cqsa.segments("x.nc:ids")
    assert np.isnan(cqsa.attention(Q, K, "x.nc:ids")).all()


def test_hidden_fill_values_do_no_harm_and_are_hashed_as_stored():
    np.save("q.npy", Q)
    padded = np.where(IDS[:, None] < 2, V, -9999)
    zarr.create_array("x.zarr", data=padded, attributes={"valid_range": [-9, 9], "_FillValue": -9999})
    assert_job(dense(Q, V[:18], V[:18]), "q.npy", "x.zarr", "x.zarr", mask=cqsa.lengths(18))
    assert sampled_hash(cqsa.open("x.zarr").source()) == sampled_hash(describe_argument(padded, "v").tokens())


def test_numbers_outside_a_valid_range_are_refused():
    with pytest.raises(cqsa.ArgumentError, match=r"valid_max = 1.*where"):
        cqsa.attention(Q, K, zarr.create_array({}, data=V, attributes={"valid_max": 1}))


@pytest.mark.parametrize("dtype", ["i2", "f8"])
def test_a_fill_value_of_zero_in_zarr_2_is_ambiguous(dtype):
    group = zarr.open_group("x.zarr", mode="w", zarr_format=2)
    array = group.create_array("v", shape=V.shape, dtype=dtype, fill_value=0)
    array.attrs["_ARRAY_DIMENSIONS"] = ["t", "f"]
    array[:] = V.round()
    for v in (array, "x.zarr/v"):
        with pytest.raises(cqsa.ArgumentError, match=r"fill_value = 0.*fillna\(0\)"):
            cqsa.attention(Q, K, v)
    advised = xarray.open_zarr("x.zarr", consolidated=False).v.fillna(0)
    np.testing.assert_allclose(cqsa.attention(Q, K, advised), dense(Q, K, V.round()), atol=1e-5)


@pytest.mark.parametrize("scale", [1, 0.5])
def test_a_zarr_2_array_is_refused_only_if_it_has_a_zero(scale):
    counts = np.abs(V).round() + 1
    attributes = {"_ARRAY_DIMENSIONS": ["t", "f"], "scale_factor": scale}
    array = zarr.create_array("x.zarr", data=counts.astype("i2"), zarr_format=2, fill_value=0, attributes=attributes)
    for v in (array, "x.zarr"):
        assert_close(cqsa.attention(Q, K, v), dense(Q, K, counts * scale))
    array[-1, -1] = 0
    for v in (array, "x.zarr"):
        with pytest.raises(cqsa.ArgumentError, match="zeros may be data"):
            cqsa.attention(Q, K, v)


def test_an_unused_fill_value_does_no_harm():
    zarr.create_array("x.zarr", data=V, attributes={"_FillValue": -9999, "valid_range": [-9, 9]})
    assert_job(dense(V, V, V), *["x.zarr"] * 3)


def test_ids_and_lengths_follow_the_same_rules():
    np.save("ids.npy", IDS)
    with h5py.File("x.h5", "w") as file:
        file.create_dataset("whole", data=IDS).attrs["_FillValue"] = -1
        file.create_dataset("gaps", data=IDS).attrs["_FillValue"] = 1
    for ids in (Path("ids.npy"), "x.h5:/whole", lazy(IDS), zarr.array(IDS), xarray.DataArray(IDS)):
        assert_close(cqsa.attention(Q, K, V, mask=cqsa.segments(ids)), dense(Q, K, V, IDS[:, None] == IDS))
    with pytest.raises(cqsa.ArgumentError, match="_FillValue = 1"):
        cqsa.segments("x.h5:/gaps")
    np.save("lengths.npy", [5])
    assert_close(cqsa.attention(Q, K, V, mask=cqsa.lengths("lengths.npy")), dense(Q, K[:5], V[:5]))


@pytest.mark.parametrize("form", ["csr", "csc", "coo", "bsr", "dia", "lil", "dok"])
def test_a_sparse_matrix_means_its_dense_form(form):
    seen = scipy.sparse.csr_array(np.tri(24, dtype=bool))
    seen.data[1] = False  # stored, but zero
    k = scipy.sparse.csr_matrix(K * (K > 0))
    for mask in (seen.asformat(form), cqsa.block_sparse(seen.asformat(form), 1)):
        assert_close(cqsa.attention(Q, k.asformat(form), V, mask=mask), dense(Q, k.toarray(), V, seen.toarray()))
    assert seen.nnz == 24 * 25 // 2


@pytest.mark.parametrize("finished", [True, False])
def test_an_edited_zarr_chunk_is_noticed(finished):
    np.save("q.npy", Q)
    array = zarr.create_array("x.zarr", data=normal((3000, 4)), chunks=(1500, 4))
    inputs, durable = ("q.npy", "x.zarr", "x.zarr"), cqsa.Options(durable=True)
    if finished:
        cqsa.attention(*inputs, out="out.h5", options=durable)
    else:
        stop_job(*inputs)
    sampled = {i for block in sample_blocks((1, 1, 3000, 4)) for i in range(block.tokens.start, block.tokens.stop)}
    array[min(set(range(3000)) - sampled)] = 1000
    with pytest.raises(cqsa.CqsaError, match="exists" if finished else "differences: values"):
        cqsa.attention(*inputs, out="out.h5", options=durable)


def test_commits_do_not_list_a_million_chunks(monkeypatch):
    array = zarr.create_array("x.zarr", shape=(10**8, 1), chunks=(100, 1), dtype="f4")
    inputs = Inputs(**dict.fromkeys("qkv", cqsa.open("x.zarr").source()))
    watch = InputWatch(inputs, describe_inputs(inputs, "out.h5", given={}), locking=None)
    monkeypatch.setattr("cqsa_arrays.durable.provenance.inputs.part_statuses", pytest.fail)
    watch.check()
    array[0] = 1
    with pytest.raises(cqsa.StorageError, match="changed while it was being read"):
        watch.check()


def test_broadcasting_and_comparing_keep_the_meaning():
    bias = np.ma.masked_equal(IDS[:, None] * 1.0, 1)
    assert_close(cqsa.log_sum_exp(Q, K, bias=bias), cqsa.log_sum_exp(Q, K) + bias.filled(np.nan)[:, 0])
    with pytest.raises(cqsa.ArgumentError, match="masked elements"):
        cqsa.compare(lazy(bias), bias.data)
    with pytest.raises(cqsa.ArgumentError, match="scale_factor"):
        cqsa.compare(zarr.create_array({}, data=Q, attributes={"scale_factor": 2}), Q)
