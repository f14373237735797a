"""A column as the bias or the mask gives one warning, with advice that works."""

import re

import dask.array
import numpy as np
import pandas as pd
import pytest
import xarray as xr
from support.cases.dense import assert_close
from support.command_line import run_without_trial

import cqsa_arrays as cqsa
from cqsa_arrays.calls import call_cache, query_columns
from cqsa_arrays.scoring.masking.condition import as_mask

N = 12
X = np.random.default_rng(0).standard_normal((N, 4))
WEIGHTS = np.arange(1.0, N + 1)[:, None]
COLUMNS = {"bias": np.log(WEIGHTS), "mask": WEIGHTS > 3}
ADVICE = re.compile(r"per key, pass (.*?)\. If you mean the queries, pass (.*\))")


@pytest.fixture(autouse=True)
def new_process(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(query_columns, "_warned", set())
    monkeypatch.setattr(call_cache, "_CALLS", {})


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
def test_both_spellings_of_the_warning_work_and_are_quiet(argument, kind, caplog):
    column = COLUMNS[argument]
    given = KINDS[kind](column)
    result = cqsa.attention(X, X, X, **{argument: given})
    [warning] = caplog.messages
    assert warning.startswith(f"the {argument} is a column")

    query_columns._warned.clear()
    names = {"np": np, "cqsa": cqsa, argument: given}
    for_keys, for_queries = (eval(code, names) for code in ADVICE.search(warning).groups())
    assert_close(cqsa.attention(X, X, X, **{argument: for_keys}), cqsa.attention(X, X, X, **{argument: column[:, 0]}))
    assert_close(cqsa.attention(X, X, X, **{argument: for_queries}), result)
    assert caplog.messages == [warning]


@pytest.mark.parametrize("leading_axes", [(1,), (2,), (3, 2), (1, 1, 2), (2, 3, 2)], ids=str)
def test_a_bias_may_have_heads_and_batch_axes(leading_axes, caplog):
    x = np.tile(X, (2, 3, 2, 1, 1)) if len(leading_axes) == 3 else np.tile(X, (3, 2, 1, 1))
    bias = np.tile(COLUMNS["bias"], (*leading_axes, 1, 1))
    result = cqsa.log_sum_exp(x, x, bias=bias)
    [warning] = caplog.messages
    for_queries = eval(ADVICE.search(warning)[2], {"np": np, "bias": bias})
    assert_close(cqsa.log_sum_exp(x, x, bias=for_queries), result)


def test_a_process_warns_once_of_a_bias_and_once_of_a_mask(caplog):
    for tokens in (N, N, 5):
        x = X[:tokens]
        cqsa.attention(x, x, x, bias=COLUMNS["bias"][:tokens], mask=COLUMNS["mask"][:tokens])
    assert [message.split()[1] for message in caplog.messages] == ["bias", "mask"]


WARNING_CALLS = {
    "plan": lambda: cqsa.plan(X, X, X, bias=COLUMNS["bias"]),
    "top_k": lambda: cqsa.top_k(X, X, 2, bias=COLUMNS["bias"]),
    "column_sums": lambda: cqsa.column_sums(X, X, mask=COLUMNS["mask"]),
    "gradients": lambda: cqsa.attention_backward(X, X, X, X, mask=COLUMNS["mask"]),
    "booleans as the bias": lambda: cqsa.attention(X, X, X, bias=COLUMNS["mask"]),
    "beside a bias by distance": lambda: cqsa.attention(X, X, X, bias=cqsa.alibi(0.5) + COLUMNS["bias"]),
    "beside causal=True": lambda: cqsa.attention(X, X, X, causal=True, mask=COLUMNS["mask"]),
}


@pytest.mark.parametrize("call", WARNING_CALLS)
def test_other_calls_warn_too(call, caplog):
    WARNING_CALLS[call]()
    [warning] = caplog.messages
    assert "is a column" in warning


@pytest.mark.parametrize("argument", COLUMNS)
def test_the_cached_plan_of_a_similar_call_does_not_hide_the_warning(argument, caplog):
    column = {argument: COLUMNS[argument]}
    cqsa.attention(X, X[:-1], X[:-1], **column)
    assert not caplog.messages
    cqsa.attention(X, X, X, **column)
    assert len(caplog.messages) == 1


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
    "a layer": lambda: cqsa.linear(X, X, WEIGHTS[:, 0]),
}


@pytest.mark.parametrize("call", QUIET_CALLS)
def test_calls_that_mean_what_they_say_are_quiet(call, caplog):
    QUIET_CALLS[call]()
    assert not caplog.messages


@pytest.mark.parametrize(
    ("argument", "others", "count"), [("bias", [], 1), ("mask", [], 1), ("mask", ["--window", "2,2"], 0)]
)
def test_a_command_warns_unless_it_combines_masks(argument, others, count, capsys):
    np.savez("qkv.npz", q=X, k=X, v=X)
    words = f"--{argument}", saved(COLUMNS[argument]), *others
    outcome = run_without_trial(capsys, "attend", "qkv.npz", "-o", "out.h5", "--quiet", *words)
    assert (outcome.code, outcome.err.count("is a column")) == (0, count)


def test_a_resumed_job_is_quiet_because_its_arguments_cannot_change(caplog):
    np.save("x.npy", X)
    options = cqsa.Options(durable=True, max_time=0, lanes=2)
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention("x.npy", "x.npy", "x.npy", bias=saved(COLUMNS["bias"]), out="out.h5", options=options)
    query_columns._warned.clear()
    cqsa.resume("out.h5")
    assert caplog.text.count("is a column") == 1
