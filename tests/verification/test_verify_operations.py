"""Every operation can be verified in memory and half-way, and compared with another output or device."""

import json
import os
import shutil

import h5py
import numpy as np
import pytest
from support.cases import operation_calls
from support.cases.operation_calls import GRAD, K, Q, V

import cqsa_arrays as cqsa
from cqsa_arrays.calls.run import work_on
from cqsa_arrays.cli import main
from cqsa_arrays.durable import Share
from cqsa_arrays.durable.saved import SavedRows
from cqsa_arrays.verification.partial import verify_partial
from cqsa_arrays.verification.recomputation import compare_with_device

MASKED = {"mask": cqsa.window(150, 20) & "in.h5:/mask", "bias": "in.h5:/bias"}
CALLS = {name: call for name, call in operation_calls.CALLS.items() if name not in ("map_rows", "formula", "rms_norm")}
CALLS |= {
    "masked gradients": ("attention_backward", (Q, "in.h5:/k1", "in.h5:/k1", GRAD), MASKED),
    "grouped sums": ("column_sums", (Q, "in.h5:/k1"), MASKED),
    "joined heads": ("linear", ("in.h5:/batch", "in.h5:/up"), {"join_heads": True}),
    "split heads": ("linear", ("in.h5:/x", "in.h5:/up"), {"split_heads": 2}),
    "decay": ("linear_attention", (Q, K, V), {"causal": True, "decay": 0.9}),
    "linear_attention": ("linear_attention", (Q, K, V), {"mask": cqsa.segments(np.arange(600) // 250)}),
}
each_call = pytest.mark.parametrize("name", CALLS)


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    operation_calls.make_files(rows=600)
    with h5py.File("in.h5", "r+") as file:
        file.update(k1=file["k"][:1], batch=np.stack([file["q"], file["k"], file["v"]]))


def call(name, **settings):
    function, arguments, keywords = CALLS[name]
    return getattr(cqsa, function)(*arguments, **keywords, **settings)


def first_output(name):
    return {"log_sum_exp": "lse", "top_k": "scores", "column_sums": "sums", "attention_backward": "dk"}.get(
        CALLS[name][0], "out"
    )


def spoil(path, name, where=..., factor=1.02):
    with h5py.File(path, "r+") as file:
        file[name][where] *= factor


@each_call
def test_a_result_in_memory_is_verified(name):
    function, arguments, keywords = CALLS[name]
    with h5py.File("in.h5") as file:
        arguments = [file[one.partition(":")[2]][...] if isinstance(one, str) else one for one in arguments]
    function = getattr(cqsa, function)
    result = function(*arguments, **keywords)
    assert cqsa.verify(result, function, *arguments, **keywords, rows=20).passed
    for array in result[:3:2] if isinstance(result, tuple) else [result]:
        right = array.copy()
        array *= 1.02
        assert cqsa.verify(result, function, *arguments, **keywords, rows=20).verdict == "failed"
        array[...] = right


@pytest.mark.parametrize("function", [lambda x, y: np.tanh(x * y).sum(axis=-1), lambda x, y: x > y, np.subtract])
def test_the_result_of_a_function_is_verified_with_it(function):
    x, y = np.random.default_rng(0).normal(size=(2, 3, 50, 8)).astype("f4")
    out = cqsa.map_rows(function, x, y[0])
    assert cqsa.verify(out, cqsa.map_rows, function, x, y[0]).passed
    out[1, -1] = ~out[1, -1] if out.dtype == bool else 1.001 * out[1, -1]
    assert cqsa.verify(out, cqsa.map_rows, function, x, y[0]).verdict == "failed"


def test_labelled_gradients_are_verified_in_the_order_of_their_labels():
    xarray = pytest.importorskip("xarray")
    arrays = np.random.default_rng(0).normal(size=(4, 30, 4))
    q, k, v, grad = (
        xarray.DataArray(x, dims=(n, "d"), coords={n: range(30)}) for x, n in zip(arrays, "tsst", strict=True)
    )
    arguments = q, k, v[::-1], grad
    assert cqsa.verify(cqsa.attention_backward(*arguments), cqsa.attention_backward, *arguments).passed


def test_the_arrays_of_an_output_stand_for_their_file():
    arrays = call("top_k", out="out.h5")
    assert cqsa.verify(arrays).passed
    spoil("out.h5", "scores")
    assert not cqsa.verify(arrays).passed


def test_attention_is_the_default_operation():
    q, k, v = np.random.default_rng(0).normal(size=(3, 2, 3, 50, 2, 4)).astype("f2")
    out = cqsa.attention(q, k, v, causal=True, dtype="float32")
    assert cqsa.verify(out, q, k, v, causal=True).passed
    assert cqsa.verify(out, q=q, k=k, v=v, mask=cqsa.causal()).passed
    assert not cqsa.verify(out, q, k, v).passed
    statistics = cqsa.statistics(q[0], k[0], v[0], layout="bnhd")
    assert cqsa.verify(statistics, q[0], k[0], v[0], layout="bnhd").passed
    statistics.m[...] += 0.01
    assert not cqsa.verify(statistics, q[0], k[0], v[0], layout="bnhd").passed


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (lambda x: (x,), "verify needs the same inputs that attention was called with"),
        (lambda x: (x[:5], x, x, x), r"out has the shape \(5, 4\), but these arguments give \(9, 4\)"),
        (
            lambda x: (x, cqsa.top_k, x, x, 4),
            "path: the result has 1 array, but this operation returns scores and indices",
        ),
        (lambda x: (x, np.sum, x), "not one of the operations"),
        (lambda x: (x > 0, x, x, x), "out has the dtype bool, but these arguments give float64"),
    ],
)
def test_a_result_that_does_not_fit_its_arguments_is_refused(arguments, message):
    with pytest.raises(cqsa.ArgumentError, match=message):
        cqsa.verify(*arguments(np.ones((9, 4))))


@pytest.mark.slow
@each_call
def test_outputs_are_compared_with_each_other_and_with_a_device(name, capsys):
    call(name, out="a.h5")
    call(name, out="b.h5", options=cqsa.Options(durable=True, lanes=2))
    assert main(["compare", "a.h5", "b.h5", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["passed"]
    for path in ("a.h5", "b.h5"):
        report = compare_with_device(path, "cpu", rows=20, seed=1)
        assert report.passed, report
    spoil("a.h5", first_output(name))
    assert main(["compare", "a.h5", "b.h5"]) == main(["compare", "a.h5", "--against", "cpu", "--rows", "20"]) == 1


def test_one_wrong_row_is_found_also_without_the_inputs():
    call("backward", out="a.h5")
    shutil.copy("a.h5", "b.h5")
    spoil("a.h5", "dv", np.s_[1, 77], 1.001)
    for _ in range(2):
        report = cqsa.compare("a.h5", "b.h5")
        assert report.verdict == "failed"
        assert [(one.failed, one.worst) for one in report.differences if one.failed] == [(1, (0, 1, 77))]
        assert bool(report.checks) == os.path.exists("in.h5")
        shutil.move("in.h5", "elsewhere") if report.checks else None
    assert cqsa.compare("a.h5", "b.h5", tolerance=0.01).passed


def test_the_reference_decides_if_large_scores_make_outputs_differ():
    for kernel in ("vector", "numba"):
        cqsa.attention(Q, K, V, scale=30.1, softcap=300.0, out=f"{kernel}.h5", options=cqsa.Options(kernel=kernel))
    assert not cqsa.compare("vector.h5:/out", "numba.h5").passed
    report = cqsa.compare("vector.h5", "numba.h5")
    assert report.passed
    assert list(report.checks) == ["vector.h5", "numba.h5"]


def test_outputs_of_other_calls_do_not_pass():
    cqsa.attention(Q, K, V, out="full.h5")
    cqsa.attention(Q, K, V, out="causal.h5", causal=True)
    assert cqsa.compare("full.h5", "causal.h5").verdict == "failed"
    call("top_k", out="top.h5")
    with pytest.raises(cqsa.ArgumentError, match=r"top\.h5 is an output of top_k, but full\.h5 is one of attention"):
        cqsa.compare("full.h5", "top.h5")


def test_gradients_from_a_forward_file_are_recomputed():
    cqsa.attention(Q, K, V, out="forward.h5", mask=cqsa.causal(-2))
    cqsa.attention_backward(Q, K, V, GRAD, forward="forward.h5", mask=cqsa.causal(-2), out="out.h5")
    assert compare_with_device("out.h5", "cpu", rows=600).passed
    with h5py.File("out.h5", "r+") as file:
        file["dq"][...] *= 1.1
    assert not compare_with_device("out.h5", "cpu", rows=600).passed


@pytest.mark.parametrize("name", ["log_sum_exp", "backward", "grouped sums", "top_k", "decay", "joined heads"])
def test_finished_rows_of_an_unfinished_job_are_verified(name, monkeypatch):
    function, arguments, keywords = CALLS[name]
    options = cqsa.Options(durable=True, lanes=2, cover="rectangular")
    request = getattr(cqsa, function).request(*arguments, **keywords, out="out.h5", options=options)
    read, checked = SavedRows.read, []

    def wrong(self, batch, heads, tokens, out):
        read(self, batch, heads, tokens, out)
        out += out.dtype.type(1)

    while work_on(request, Share(most_lanes=1))[0].left:
        try:
            report = verify_partial("out.h5", rows=16)
        except cqsa.ArgumentError as error:
            assert "has not finished any rows yet" in str(error)  # noqa: PT017 - only in passes without outputs
            continue
        assert report.passed, report
        with monkeypatch.context() as patch:
            patch.setattr(SavedRows, "read", wrong)
            checked.append(({one.name for one in report.outputs}, verify_partial("out.h5", rows=16).verdict))
    assert first_output(name) in checked[-1][0]
    assert checked[-1][1] == "failed"
