"""A column as the bias or the mask is refused, with advice that works."""

import re
from functools import partial

import dask.array
import numpy as np
import pandas as pd
import pytest
import xarray as xr
from support.cases.dense import assert_close
from support.command_line import run_without_trial

import cqsa_arrays as cqsa
from cqsa_arrays.calls.cached import call_cache
from cqsa_arrays.calls.checks import likely_mistakes
from cqsa_arrays.scoring.masking.condition import as_mask

N = 12
X = np.random.default_rng(0).standard_normal((N, 4))
WEIGHTS = np.arange(1.0, N + 1)[:, None]
COLUMNS = {"bias": np.log(WEIGHTS), "mask": WEIGHTS > 3}
ADVICE = re.compile(r"per key, pass (.*?)\. If you mean the queries, pass (.*\))")


@pytest.fixture(autouse=True)
def new_process(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(call_cache, "_CALLS", {})


def refusal(call, *arguments, **keywords):
    with pytest.raises(cqsa.ArgumentError, match="it is a column") as caught:
        call(*arguments, **keywords)
    return str(caught.value)


def saved(array):
    np.save("column.npy", array)
    return "column.npy"


KINDS = {
    "numpy": np.asarray,
    "list": np.ndarray.tolist,
    "DataFrame": pd.DataFrame,
    "DataArray": xr.DataArray,
    "cqsa.open": lambda array: cqsa.open(saved(array)),
    "dask": dask.array.from_array,
    "name": saved,
    "map": lambda array: np.load(saved(array), mmap_mode="r"),
}


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("argument", COLUMNS)
def test_both_spellings_of_the_advice_work(argument, kind, caplog):
    column = COLUMNS[argument]
    given = KINDS[kind](column)
    message = refusal(cqsa.attention, X, X, X, **{argument: given})
    assert message.startswith(argument)

    names = {"np": np, "cqsa": cqsa, argument: given}
    for_keys, for_queries = (eval(code, names) for code in ADVICE.search(message).groups())
    weights = np.exp(X @ X.T / 2) * (WEIGHTS if argument == "bias" else column).T
    assert_close(cqsa.attention(X, X, X, **{argument: for_keys}), weights @ X / weights.sum(1, keepdims=True))
    shown_queries = column if argument == "mask" else 1
    assert_close(cqsa.attention(X, X, X, **{argument: for_queries}), cqsa.attention(X, X, X) * shown_queries)
    assert not caplog.messages


@pytest.mark.parametrize("leading_axes", [(1, 1), (2,), (3, 2), (1, 1, 2), (2, 3, 2)], ids=str)
def test_a_bias_may_have_heads_and_batch_axes(leading_axes):
    x = np.tile(X, (2, 3, 2, 1, 1)) if len(leading_axes) == 3 else np.tile(X, (3, 2, 1, 1))
    bias = np.tile(COLUMNS["bias"], (*leading_axes, 1, 1))
    message = refusal(cqsa.attention, x, x, x, bias=bias)
    for_queries = eval(ADVICE.search(message)[2], {"np": np, "bias": bias})
    assert_close(cqsa.attention(x, x, x, bias=for_queries), cqsa.attention(x, x, x))


@pytest.mark.parametrize("leading_axes", [(), (3, 2), (2, 3, 2)], ids=str)
@pytest.mark.parametrize("kind", ["numpy", "name", "dask"])
def test_a_bias_with_a_first_axis_of_length_1_is_meant_for_the_queries(kind, leading_axes):
    x = np.tile(X, (*leading_axes, 1, 1))
    assert_close(cqsa.attention(x, x, x, bias=KINDS[kind](COLUMNS["bias"][None])), cqsa.attention(x, x, x))


def test_a_bias_is_added_where_it_does_not_cancel(caplog):
    bias = COLUMNS["bias"]
    lse = cqsa.log_sum_exp(X, X) + bias[:, 0]
    assert_close(cqsa.log_sum_exp(X, X, bias=bias), lse)
    assert_close(cqsa.top_k(X, X, 2, bias=bias)[0], cqsa.top_k(X, X, 2)[0] + bias)
    forward = cqsa.statistics(X, X, X, bias=bias)
    assert_close(forward.lse(), lse)
    gradients = cqsa.attention_backward(X, X, X, X, bias=bias, forward=forward)
    assert_close(np.array(gradients), np.array(cqsa.attention_backward(X, X, X, X)))
    assert cqsa.verify(gradients, cqsa.attention_backward, X, X, X, X, bias=bias, forward=forward).passed
    assert not caplog.messages


REFUSED_CALLS = {
    "plan": lambda: cqsa.plan(X, X, X, bias=COLUMNS["bias"]),
    "top_k": lambda: cqsa.top_k(X, X, 2, mask=COLUMNS["mask"]),
    "log_sum_exp": lambda: cqsa.log_sum_exp(X, X, bias=COLUMNS["mask"]),
    "a bias of column_sums": lambda: cqsa.column_sums(X, X, bias=COLUMNS["bias"]),
    "a bias of gradients": lambda: cqsa.attention_backward(X, X, X, X, bias=COLUMNS["bias"]),
    "column_sums": lambda: cqsa.column_sums(X, X, mask=COLUMNS["mask"]),
    "gradients": lambda: cqsa.attention_backward(X, X, X, X, mask=COLUMNS["mask"]),
    "booleans as the bias": lambda: cqsa.attention(X, X, X, bias=COLUMNS["mask"]),
    "beside a bias by distance": lambda: cqsa.attention(X, X, X, bias=cqsa.alibi(0.5) + COLUMNS["bias"]),
    "beside causal=True": lambda: cqsa.attention(X, X, X, causal=True, mask=COLUMNS["mask"]),
}


@pytest.mark.parametrize("call", REFUSED_CALLS)
def test_other_calls_are_refused_too(call):
    refusal(REFUSED_CALLS[call])


@pytest.mark.parametrize("argument", COLUMNS)
def test_the_cached_plan_of_a_similar_call_does_not_hide_the_refusal(argument):
    column = {argument: COLUMNS[argument]}
    cqsa.attention(X, X[:-1], X[:-1], **column)
    refusal(cqsa.attention, X, X, X, **column)


GRID = cqsa.patches(X[:, 0].reshape(3, 4), 1)
QUIET_CALLS = {
    "a vector": lambda: cqsa.attention(X, X, X, bias=WEIGHTS[:, 0], mask=WEIGHTS[:, 0] > 3),
    "a row": lambda: cqsa.attention(X, X, X, bias=WEIGHTS.T, mask=WEIGHTS.T > 3),
    "fewer keys": lambda: cqsa.attention(X, X[:5], X[:5], **COLUMNS),
    "one token": lambda: cqsa.attention(X[:1], X[:1], X[:1], bias=WEIGHTS[:1], mask=WEIGHTS[:1] > 0),
    "with a window": lambda: cqsa.attention(X, X, X, mask=cqsa.window(2, 2) & COLUMNS["mask"]),
    "with a condition": lambda: cqsa.attention(X, X, X, mask=as_mask(lambda key: key % 3 > 0) & COLUMNS["mask"]),
    "with a row": lambda: cqsa.attention(X, X, X, mask=as_mask(COLUMNS["mask"]) & COLUMNS["mask"].T),
    "transposed": lambda: cqsa.attention(X, X, X, mask=as_mask(COLUMNS["mask"]).transposed()),
    "queries that are patches": lambda: cqsa.attention(GRID, GRID, GRID, mask=COLUMNS["mask"]),
    "a bias that is patches": lambda: cqsa.attention(GRID, GRID, GRID, bias=GRID),
    "named keys": lambda: cqsa.log_sum_exp(
        xr.DataArray(X, dims=("query", "d")),
        xr.DataArray(X, dims=("key", "d")),
        bias=xr.DataArray(WEIGHTS, dims=("key", "one")),
    ),
    "named queries": lambda: cqsa.log_sum_exp(
        xr.DataArray(X, dims=("query", "d")),
        xr.DataArray(X, dims=("key", "d")),
        mask=xr.DataArray(COLUMNS["mask"], dims=("query", "one")),
    ),
    "a layer": lambda: cqsa.linear(X, X, WEIGHTS[:, 0]),
}


@pytest.mark.parametrize("call", QUIET_CALLS)
def test_calls_that_mean_what_they_say_are_quiet(call, caplog):
    QUIET_CALLS[call]()
    assert not caplog.messages


@pytest.mark.parametrize(
    ("argument", "others", "count"), [("bias", [], 1), ("mask", [], 1), ("mask", ["--window", "2,2"], 0)]
)
def test_a_command_refuses_unless_it_combines_masks(argument, others, count, capsys):
    np.savez("qkv.npz", q=X, k=X, v=X)
    words = f"--{argument}", saved(COLUMNS[argument]), *others
    outcome = run_without_trial(capsys, "attend", "qkv.npz", "-o", "out.h5", "--quiet", *words)
    assert (outcome.code, outcome.err.count("is a column")) == (2 * count, count)


@pytest.mark.parametrize("repeats_call", [False, True])
def test_a_job_that_has_begun_with_a_column_goes_on(repeats_call, monkeypatch):
    np.save("x.npy", X)
    call = partial(cqsa.attention, "x.npy", "x.npy", "x.npy", mask=saved(COLUMNS["mask"]), out="out.h5")
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(likely_mistakes, "refuse_query_columns", lambda *arguments: None)
        with pytest.raises(cqsa.JobStopped):
            call(options=cqsa.Options(durable=True, max_time=0, lanes=2))
    result = call(options=cqsa.Options(durable=True)) if repeats_call else cqsa.resume("out.h5")
    assert_close(result[...], cqsa.attention(X, X, X) * COLUMNS["mask"])
