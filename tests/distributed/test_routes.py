"""A request gives the same values and warnings in a local call, after a pickle, when resumed, and on a cluster."""

import os
import pickle
from collections import Counter
from contextlib import ExitStack, chdir

import dask
import dask.array as da
import h5py
import netCDF4
import numpy as np
import pandas as pd
import pytest
import xarray as xr
import zarr
from support.cases.dense import assert_close
from support.cases.route_requests import FORMS, draw_request
from support.dask_cluster import local_client
from support.ray_stand_in import Ray

import cqsa_arrays as cqsa
from cqsa_arrays.calls.run import work_on
from cqsa_arrays.distributed import attend, run
from cqsa_arrays.durable import Share

pytestmark = pytest.mark.filterwarnings("ignore:.*Zarr (V3|format 3) specification")
SEEDS = range(40)
X = np.random.default_rng(0).standard_normal((30, 4))
TIMES = 10 + np.arange(30)
LABELLED = xr.DataArray(X, {"time": TIMES}, ("time", "feature"), "x")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def local(arrays, keywords):
    return cqsa.attention(*arrays, **keywords)


def pickled(arrays, keywords):
    return cqsa.attention(*arrays, **pickle.loads(pickle.dumps(keywords)))


def resumed(arrays, keywords):
    keywords = keywords | {"out": "job.h5", "options": cqsa.Options(durable=True, lanes=2, chunks=3)}
    work_on(cqsa.attention.request(*arrays, **keywords), Share(most_lanes=1, finishes=False))
    assert not cqsa.status("job.h5").finished
    return cqsa.attention(*arrays, **keywords)


def on_cluster(arrays, keywords, client=None):
    return attend(client or Ray(), *arrays, **keywords, out="cluster.h5", memory="1GiB", lanes=2)


def interrupt():
    raise KeyboardInterrupt


def outcome(route, arrays, keywords, caplog):
    caplog.clear()
    values = np.array(route(arrays, keywords))
    return values, list(caplog.messages)


@pytest.mark.parametrize("seed", SEEDS)
def test_drawn_requests_agree_on_all_routes(seed, caplog):
    with ExitStack() as files:
        request = draw_request(seed, files)
        values, warnings = outcome(local, request.arrays, request.keywords, caplog)
        assert_close(values, request.expected)
        assert warnings == []

        for route in (pickled, resumed, on_cluster):
            if route is on_cluster and request.is_reordered:
                with pytest.raises(cqsa.ArgumentError, match=r"^v: its labels of 'time' are in another order"):
                    route(request.arrays, request.keywords)
                continue
            values, route_warnings = outcome(route, request.arrays, request.keywords, caplog)
            assert_close(values, request.expected)
            assert route_warnings == [], route.__name__
        assert request.is_reordered or cqsa.verify("cluster.h5", rows=4).passed


def test_the_drawn_requests_reach_every_feature():
    counts = Counter()
    for seed in SEEDS:
        os.mkdir(str(seed))
        with chdir(str(seed)), ExitStack() as files:
            counts.update(draw_request(seed, files).features)
    of_masks = ["causal", "window", "function", "array in a file", "array in Dask", "reordered ids"]
    features = [*(form.__name__ for form in FORMS), *of_masks, "reordered v", "shifted labels", "labelled slopes"]
    assert [feature for feature in features if counts[feature] < 3] == []


@pytest.mark.parametrize("beside", [None, "keep.npy"])
def test_ids_in_another_order_than_a_file_are_refused(beside):
    LABELLED.to_netcdf("x.nc")
    np.save("keep.npy", X[:, 0] > 0)
    mask = cqsa.segments(pd.Series(TIMES % 3, TIMES).sort_values(kind="stable"))
    for route in (local, on_cluster):
        with pytest.raises(cqsa.ArgumentError, match="Files are not reordered"):
            route(["x.nc:/x"] * 3, {"mask": mask if beside is None else mask & beside})


@pytest.mark.parametrize("argument", ["v", "bias", "mask"])
def test_long_labels_in_another_order_are_refused_before_a_copy(argument):
    k = xr.DataArray(np.ones((70_000, 1)), {"time": np.arange(70_000)}, ("time", "feature"))
    rolled = k.roll(time=35_000, roll_coords=True)
    arguments = {"v": k, argument: {"v": rolled, "bias": rolled[:, 0], "mask": rolled[:, 0] > 0}[argument]}
    q = xr.DataArray(np.ones((2, 1)), dims=("point", "feature"))
    with pytest.raises(cqsa.ArgumentError, match=rf"^{argument}: its labels of 'time' are in another order.*reindex"):
        on_cluster([q, k], arguments)
    assert os.listdir() == []


def test_other_operations_refuse_reordered_labels():
    with pytest.raises(cqsa.ArgumentError, match="another order"):
        run(Ray(), cqsa.linear_attention, LABELLED, LABELLED, LABELLED[::-1], out="out.h5", memory="1GiB")


def test_a_missing_value_of_a_packed_variable_is_explained_once(caplog):
    gap = LABELLED.where(LABELLED.time != TIMES[5])
    gap.to_netcdf("v.nc", encoding={"x": {"dtype": "i2", "scale_factor": 0.001, "_FillValue": -9999}})
    with netCDF4.Dataset("v.nc") as file:
        for v in (da.from_array(file["x"], lock=True), "v.nc:/x"):
            arrays = [da.from_array(X), da.from_array(X), v]
            keywords = {"causal": True, "options": cqsa.Options(overwrite=True)}
            expected, warnings = outcome(local, arrays, keywords, caplog)
            values, cluster_warnings = outcome(on_cluster, arrays, keywords, caplog)
            assert np.isnan(expected).any(axis=1).tolist() == [False] * 5 + [True] * 25
            np.testing.assert_allclose(values, expected, atol=1e-12)
            assert cluster_warnings == warnings
            assert len(warnings) == 1


def over_distance(product, query, key):
    return product / abs(query - key)


def test_an_infinite_score_is_explained(caplog):
    on_cluster([LABELLED] * 3, {"score": over_distance})
    assert caplog.text.count("although the inputs are finite") == 1


@pytest.mark.parametrize("cause", ["score", "fill value", "mask"])
def test_nan_is_explained_from_the_copies(cause, caplog):
    computed = []

    def counted(block):
        computed.append(len(block))
        return block

    source = da.from_array(X, chunks=(6, 4)).map_blocks(counted, meta=X[:0])
    v = {
        "score": source,
        "fill value": xr.DataArray(source, attrs={"_FillValue": X[20, 1]}),
        "mask": da.ma.masked_equal(source, X[20, 1]),
    }[cause]
    arrays = [LABELLED, v, v]
    keywords = {"score": over_distance} if cause == "score" else {}
    _, warnings = outcome(local, arrays, keywords, caplog)
    computed.clear()
    assert outcome(on_cluster, arrays, keywords, caplog)[1] == warnings
    assert len(warnings) == 1
    assert sum(computed) == len(X) + 2 * 2 * 6  # the first and the last chunk are compared first


def test_a_stopped_job_continues_from_its_copies_alone():
    keep = X[:, 0] > 0
    np.save("keep.npy", keep)
    mask = da.from_delayed(dask.delayed(np.load, pure=True)("keep.npy"), keep.shape, bool)

    with pytest.raises(KeyboardInterrupt):
        on_cluster([LABELLED] * 3, {"mask": mask}, Ray(after_task=interrupt))
    os.remove("keep.npy")
    assert_close(on_cluster([LABELLED] * 3, {"mask": mask})[...], cqsa.attention(X, X, X, mask=keep))


def test_named_bandwidths_get_no_warning_before_a_refusal(caplog):
    q = LABELLED.assign_coords(feature=[1, 2, 3, 4])
    score = cqsa.gaussian(pd.Series([1.0, 2, 3, 4], [1, 2, 3, 4]))
    with pytest.raises(cqsa.ArgumentError, match=r"^k: its labels of 'feature'"):
        on_cluster([q, q[:, ::-1], q], {"score": score})
    assert caplog.messages == []


def test_an_open_result_as_a_vector_of_the_keys(caplog):
    expected = cqsa.attention(X, X, X, bias=np.array(cqsa.column_sums(X, X, out="sums.zarr")))
    for route in (local, on_cluster):
        assert_close(np.array(route([LABELLED] * 3, {"bias": zarr.open_array("sums.zarr/sums", mode="r")})), expected)
    assert caplog.messages == []

    cqsa.column_sums(X, X, out="sums.h5")
    with h5py.File("sums.h5") as file:  # its layout holds, which a name could not tell the workers
        with pytest.raises(cqsa.ArgumentError, match="would apply to the queries"):
            local([X] * 3, {"bias": file["sums"]})
        with pytest.raises(cqsa.ArgumentError, match="To apply it to the keys, pass its name"):
            on_cluster([LABELLED] * 3, {"bias": file["sums"]})
    assert_close(
        on_cluster([LABELLED] * 3, {"bias": "sums.h5:/sums", "options": cqsa.Options(overwrite=True)})[...], expected
    )


def test_a_job_does_not_go_on_with_another_layout_of_a_zarr_array():
    x = X.reshape(10, 3, 4)
    arrays = [zarr.create_array("x.zarr", data=x, attributes={"layout": "nhd"})] * 3

    with pytest.raises(KeyboardInterrupt):
        on_cluster(arrays, {"layout": "hnd"}, Ray(after_task=interrupt))
    with pytest.raises(cqsa.ArgumentError, match="repeat its arguments"):
        on_cluster(arrays, {})
    assert_close(on_cluster(arrays, {"layout": "hnd"})[...], cqsa.attention(x, x, x))


def test_a_map_of_a_log_sum_exp_has_the_axes_of_any_bias():
    x = X[:25].reshape(5, 5, 4)
    np.save("x.npy", x)
    lse = cqsa.log_sum_exp(x, x, out="lse.npy")[...]
    bias = np.load("lse.npy", mmap_mode="r")
    assert_close(on_cluster(["x.npy"] * 3, {"bias": bias})[...], cqsa.attention(x, x, x, bias=np.array(lse)))


@pytest.mark.parametrize(
    ("attribute", "given", "meant"),
    [("nhd", None, "nhd"), ("nhd", "hnd", "hnd"), ("row-major", None, "hnd"), ("nd", None, "hnd"), (3, None, "hnd")],
)
def test_the_layout_of_an_open_zarr_array(attribute, given, meant):
    x = X.reshape(10, 3, 4)
    array = zarr.create_array("x.zarr", data=x, attributes={"layout": attribute})
    assert_close(cqsa.attention(array, array, array, layout=given), cqsa.attention(x, x, x, layout=meant))


def test_compare_and_verify_accept_an_open_zarr_array_with_a_layout():
    x = X.reshape(10, 3, 4)
    inputs = [zarr.create_array("x.zarr", data=x, attributes={"layout": "nhd"})] * 3
    expected = cqsa.attention(x, x, x, layout="nhd")
    out = zarr.create_array("out.zarr", data=expected, attributes={"layout": "nhd"})
    assert cqsa.compare(out, expected).passed
    assert cqsa.verify(out, x, x, x, layout="nhd").passed
    assert cqsa.verify(expected, *inputs).passed


@pytest.mark.slow
def test_the_warnings_of_a_worker_process_reach_the_caller(caplog):
    with_gap = LABELLED.where(LABELLED.time != TIMES[3], -999).assign_attrs(_FillValue=-999)
    arrays = [LABELLED, LABELLED, with_gap]
    keywords = {"causal": True}
    expected, warnings = outcome(local, arrays, keywords, caplog)
    assert len(warnings) == 1  # of NaN in the result, which only a worker sees
    with local_client(processes=True) as client:
        caplog.clear()
        assert_close(on_cluster(arrays, keywords, client)[...], expected)
        assert caplog.messages == warnings


@pytest.mark.slow
def test_integers_that_a_cluster_holds_are_read_through_its_client():
    counts = np.arange(120).reshape(30, 4) % 5
    with local_client(processes=True, is_default=False) as client:
        held = client.persist(da.from_array(counts, chunks=8) + 0)
        on_cluster([held] * 3, {}, client)
    assert_close(cqsa.open("cluster.h5:/out")[...], cqsa.attention(counts, counts, counts))
