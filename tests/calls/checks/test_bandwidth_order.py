"""Bandwidths without names follow the columns of q, which matters if k has its columns in another order."""

from contextlib import nullcontext

import numpy as np
import pandas as pd
import pytest
import xarray

import cqsa_arrays as cqsa

RANDOM = np.random.default_rng(0)
K = pd.DataFrame(RANDOM.normal(size=(40, 3)) * [1, 10, 100], columns=list("xyz"))
Q = K + 0.1
TURNED = Q[list("zxy")]
V = RANDOM.normal(size=(40, 1))
WIDTHS = [0.5, 5.0, 50.0]
FORWARD = cqsa.statistics(Q.values, K.values, V, score=cqsa.gaussian(WIDTHS))
OPERATIONS = {
    "attention": lambda q, k, **named: cqsa.attention(q, k, V, **named),
    "job": lambda q, k, **named: cqsa.attention(
        q, k, V, out="out.h5", options=cqsa.Options(durable=True, overwrite=True), **named
    ),
    "statistics": lambda q, k, **named: cqsa.statistics(q, k, V, **named).acc,
    "log_sum_exp": cqsa.log_sum_exp,
    "top_k": lambda q, k, **named: cqsa.top_k(q, k, 2, **named)[0],
    "column_sums": cqsa.column_sums,
    "attention_backward": lambda q, k, **named: cqsa.attention_backward(q, k, V, V, **named)[2],
    "forward": lambda q, k, **named: cqsa.attention_backward(
        q, k, V, V, forward=cqsa.BlockStatistics(FORWARD.acc, FORWARD.m, FORWARD.l), **named
    )[2],
    "kernel_matrix": lambda q, k, **named: cqsa.kernel_matrix(q, k, **named) @ V,
}


@pytest.mark.parametrize("name", OPERATIONS)
def test_a_call_is_refused_and_right_after_either_advice(name, caplog, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def call(q, k, bandwidth):
        return np.array(OPERATIONS[name](q, k, score=cqsa.gaussian(bandwidth)))

    expected = call(Q, K, WIDTHS)
    np.testing.assert_allclose(call(TURNED, K, pd.Series(WIDTHS, K.columns)), expected, rtol=1e-9, atol=1e-12)
    np.testing.assert_allclose(call(TURNED[K.columns], K, WIDTHS), expected, rtol=1e-9, atol=1e-12)
    assert not caplog.messages

    queries, keys = "xy" if name == "kernel_matrix" else "qk"
    with pytest.raises(cqsa.ArgumentError, match=f"{keys} has its columns in another order than {queries}.*Series"):
        call(TURNED, K, WIDTHS)


@pytest.mark.parametrize("bandwidth", [2.0, [2.0], [2.0, 2.0, 2.0]])
def test_equal_bandwidths_need_no_order(bandwidth, caplog):
    cqsa.log_sum_exp(TURNED, K, score=cqsa.laplacian(bandwidth))
    assert not caplog.messages


@pytest.mark.parametrize("kind", ["memory", "dask", "integers"])
@pytest.mark.parametrize("has_labels", [False, True])
def test_a_data_array_of_bandwidths_needs_labels(kind, has_labels):
    q, k = (xarray.DataArray(points, dims=("point", "axis")) for points in (TURNED, K))
    k = {"memory": k, "dask": k.chunk(point=7), "integers": k.astype(int)}[kind]
    bandwidth = xarray.DataArray(WIDTHS, {"axis": K.columns} if has_labels else {}, "axis")
    with nullcontext() if has_labels else pytest.raises(cqsa.ArgumentError, match="the bandwidths have no names"):
        cqsa.log_sum_exp(q, k, score=cqsa.laplacian(bandwidth))


def test_reordered_rows_or_heads_are_no_reason_to_refuse(caplog):
    x = xarray.DataArray(np.stack([Q, K]), {"head": [1, 2], "axis": K.columns}, ("head", "point", "axis"))
    cqsa.log_sum_exp(x, x[::-1], score=cqsa.gaussian(WIDTHS))
    cqsa.attention(Q, K, K[::-1], score=cqsa.gaussian(WIDTHS))
    assert not caplog.messages


@pytest.mark.parametrize("in_file", [False, True])
@pytest.mark.parametrize("labels", [[0, 1, 2], ["east", "north", "up"]])
def test_labels_of_bandwidths_must_be_those_of_the_columns(labels, in_file, tmp_path):
    def score(widths):
        if not in_file:
            return cqsa.gaussian(widths)
        widths.rename("h").to_xarray().to_netcdf(tmp_path / "h.nc")
        return cqsa.gaussian(f"{tmp_path}/h.nc:/h")

    with pytest.raises(cqsa.ArgumentError, match="the bandwidths have no names" if 0 in labels else "other names"):
        cqsa.log_sum_exp(TURNED, K, score=score(pd.Series(WIDTHS, labels)))
    result = cqsa.log_sum_exp(TURNED, K, score=score(pd.Series(WIDTHS, K.columns)[TURNED.columns]))
    np.testing.assert_allclose(result, cqsa.log_sum_exp(Q, K, score=cqsa.gaussian(WIDTHS)))


@pytest.mark.parametrize("name", OPERATIONS)
def test_bandwidths_need_the_names_of_the_columns(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    widths = pd.Series(WIDTHS, ["z_km", "x_km", "y_km"])
    labelled = xarray.DataArray(widths.rename_axis("axis"), name="h")
    labelled.to_netcdf("h.nc")
    for q, k in ((Q, K), (Q.values, K), (Q, K.values), (pd.DataFrame(Q.values), K)):
        for bandwidth in (widths, labelled, "h.nc:/h"):
            with pytest.raises(cqsa.ArgumentError, match=r"bandwidth: its columns .* have other names"):
                OPERATIONS[name](q, k, score=cqsa.gaussian(bandwidth))
    without_names = OPERATIONS[name](Q.values, K.values, score=cqsa.gaussian(widths))
    np.testing.assert_array_equal(np.array(without_names), OPERATIONS[name](Q, K, score=cqsa.gaussian(widths.values)))
