"""``dtype="float64"`` sets the arithmetic, and ``verify`` holds the output to it."""

import h5py
import numpy as np
import pytest
from support.cases.dense import dense
from support.command_line import run_without_trial

import cqsa_arrays as cqsa
from cqsa_arrays.calls.inputs import open_inputs
from cqsa_arrays.verification.recomputation import compare_with_device

X = np.random.default_rng(0).standard_normal((40, 4)).astype("float32")
WIDE = X.astype("float64")
EXACT = dense(WIDE, WIDE, WIDE)
FILES = ("--q", "x.npy", "--k", "x.npy", "--v", "x.npy")
JOB = cqsa.Options(durable=True)
STOPPING = cqsa.Options(durable=True, max_time=0, lanes=2)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.save("x.npy", X)


def attend(x, **keywords):
    return cqsa.attention(x, x, x, **keywords)


def error(result, exact=EXACT):
    return np.abs(np.asarray(result) - np.asarray(exact)).max()


CALLS = {
    "attention": attend,
    "bias": lambda x, **keywords: attend(x, bias=WIDE[:, 0] / 3, score=cqsa.gaussian(0.7), **keywords),
    "patches": lambda x, **keywords: attend(cqsa.patches(x, 3), **keywords),
    "backward": lambda x, **keywords: cqsa.attention_backward(x, x, x, x, **keywords),
    "linear_attention": lambda x, **keywords: cqsa.linear_attention(x, x, x, causal=True, **keywords),
    "linear": lambda x, **keywords: cqsa.linear(x, x[:4], x[0], norm="layer", **keywords),
    "feed_forward": lambda x, **keywords: cqsa.feed_forward(x, x[:4], x[4:8], **keywords),
    "rms_norm": cqsa.rms_norm,
    "rotary": cqsa.rotary,
    "map_rows": lambda x, **keywords: cqsa.map_rows(np.tanh, x, **keywords),
}


@pytest.mark.parametrize("dtype", ["float32", "float16"])
@pytest.mark.parametrize("name", CALLS)
def test_each_operation_computes_in_float64(name, dtype, caplog):
    x = X.astype(dtype)
    exact = CALLS[name](x.astype("float64"))
    for _ in range(2):  # the second comes from the cache
        assert error(CALLS[name](x, dtype="float64"), exact) < 1e-12
    assert not caplog.messages


@pytest.mark.parametrize(
    "keywords", [{"dtype": float, "out": "out.h5"}, {"dtype": "f8", "out": "out.h5", "options": JOB},
                 {"dtype": np.float64, "out": np.empty_like(WIDE)}],
)  # fmt: skip
def test_every_destination_gets_float64_digits(keywords):
    assert error(attend("x.npy", **keywords)) < 1e-13


@pytest.mark.parametrize("words", [(), ("--prepare",)])
def test_a_command_computes_in_float64(words, capsys):
    assert run_without_trial(capsys, "attend", *FILES, "--dtype", "float64", "-o", "out.h5", *words).code == 0
    assert error(cqsa.resume("out.h5") if words else cqsa.open("out.h5:/out")) < 1e-13


def test_a_dtype_that_the_caller_has_not_named_leaves_the_arithmetic():
    targets = tuple(np.empty((3, *X.shape)))
    plans = [
        *cqsa.attention.plan(X, X, X, out=targets[0]),
        *cqsa.attention_backward.plan(X, X, X, X, out=targets),
        *cqsa.map_rows.plan(lambda rows: rows.astype("float64"), X),
        *cqsa.attention.plan(*[X.astype("float16")] * 3, dtype="float32"),
    ]
    assert {plan.problem.compute_dtype for plan in plans} == {"float32"}
    assert plans[-1].problem.q.dtype == "float16"
    gradients = cqsa.attention_backward(X, X, X, X, out=targets)
    assert cqsa.verify(tuple(gradients), cqsa.attention_backward, X, X, X, X).passed


FILE_CALLS = {
    "out": lambda **keywords: attend("x.npy", **keywords),
    "dk": lambda **keywords: cqsa.attention_backward(*["x.npy"] * 4, **keywords),
    "linear_attention": lambda **keywords: cqsa.linear_attention(*["x.npy"] * 3, causal=True, **keywords),
    "layer": lambda **keywords: cqsa.rms_norm("x.npy", **keywords),
}


@pytest.mark.parametrize("name", FILE_CALLS)
def test_verify_fails_an_output_with_the_digits_of_float32(name):
    FILE_CALLS[name](dtype="float64", out="out.h5")
    assert cqsa.verify("out.h5").passed
    assert compare_with_device("out.h5", "cpu").passed
    with h5py.File("out.h5", "r+") as file:
        dataset = file.get(name, file.get("out"))
        dataset[...] = dataset[...].astype("float32")
    assert cqsa.verify("out.h5").verdict == "failed"


def test_verify_fails_such_a_result_in_memory():
    result = attend(X, dtype="float64")
    assert cqsa.verify(result, X, X, X, dtype="float64").passed
    assert not cqsa.verify(result.astype("float32").astype("float64"), X, X, X, dtype="float64").passed


@pytest.mark.parametrize("repeats_call", [False, True])
@pytest.mark.parametrize("name", ["out", "dk", "linear_attention"])
def test_a_job_that_has_begun_in_float32_ends_so_and_verifies(name, repeats_call, monkeypatch):
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(open_inputs, "asks_for_float64", lambda request: False)
        with pytest.raises(cqsa.JobStopped):
            FILE_CALLS[name](dtype="float64", out="out.h5", options=STOPPING)
    result = FILE_CALLS[name](dtype="float64", out="out.h5", options=JOB) if repeats_call else cqsa.resume("out.h5")
    assert 1e-9 < error(result, FILE_CALLS[name](dtype="float64")) < 1e-4
    assert cqsa.verify("out.h5").passed
    assert compare_with_device("out.h5", "cpu").passed
