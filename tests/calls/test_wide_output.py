"""``dtype="float64"`` gives one warning if the call computes in float32, with advice that works."""

import numpy as np
import pytest
from support.cases.dense import dense
from support.command_line import run_without_trial

import cqsa_arrays as cqsa
from cqsa_arrays.calls import wide_output

X = np.random.default_rng(0).standard_normal((40, 4)).astype("float32")
WIDE = X.astype("float64")
FILES = ("--q", "x.npy", "--k", "x.npy", "--v", "x.npy")
WARNING = "the dtype float64 only widens the result"


@pytest.fixture(autouse=True)
def new_process(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(wide_output, "_has_warned", False)
    np.save("x.npy", X)


def attend(x, **keywords):
    return cqsa.attention(x, x, x, **keywords)


NARROW_CALLS = {
    "arrays": lambda: attend(X, dtype="float64"),
    "float16": lambda: attend(X.astype("float16"), dtype=np.float64),
    "files": lambda: attend("x.npy", dtype=float, out="out.h5", options=cqsa.Options(overwrite=True)),
    "job": lambda: attend("x.npy", dtype="f8", out="out.h5", options=cqsa.Options(durable=True, overwrite=True)),
    "patches": lambda: attend(cqsa.patches(X, 3), dtype="float64"),
    "with out": lambda: attend(X, dtype="float64", out=np.empty_like(WIDE)),
    "plan": lambda: cqsa.plan(X, X, X, dtype="float64"),
    "backward": lambda: cqsa.attention_backward(X, X, X, X, dtype="float64"),
    "linear_attention": lambda: cqsa.linear_attention(abs(X), abs(X), X, causal=True, dtype="float64"),
}
QUIET_CALLS = {
    "no dtype": lambda: attend(X),
    "float32 of float16": lambda: attend(X.astype("float16"), dtype="float32"),
    "float64 q": lambda: cqsa.attention(WIDE, X, X, dtype="float64"),
    "float64 v": lambda: cqsa.attention(X, X, WIDE, dtype="float64"),
    "integers": lambda: attend(X.astype("int16"), dtype="float64"),
    "float64 patches": lambda: attend(cqsa.patches(X, 3, dtype="float64"), dtype="float64"),
    "out alone": lambda: attend(X, out=np.empty_like(WIDE)),
    "out alone in passes": lambda: cqsa.attention_backward(X, X, X, X, out=tuple(np.empty((3, *X.shape)))),
    "map_rows": lambda: cqsa.map_rows(np.negative, X, dtype="float64"),
    "layer": lambda: cqsa.rms_norm(X, dtype="float64"),
}


@pytest.mark.parametrize("name", NARROW_CALLS)
def test_arithmetic_in_float32_gives_one_warning(name, caplog):
    NARROW_CALLS[name]()
    NARROW_CALLS[name]()
    [warning] = caplog.messages
    assert warning.startswith(WARNING)


@pytest.mark.parametrize("name", QUIET_CALLS)
def test_other_calls_give_none(name, caplog):
    QUIET_CALLS[name]()
    assert caplog.messages == []


def test_verify_gives_none_for_the_float64_results_of_several_passes(caplog):
    gradients = cqsa.attention_backward(X, X, X, X, out=tuple(np.empty((3, *X.shape))))
    assert cqsa.verify(tuple(gradients), cqsa.attention_backward, X, X, X, X, dtype="float64").passed
    assert caplog.messages == []


def test_the_result_stays_that_of_float32():
    wide = attend(X, dtype="float64")
    np.testing.assert_array_equal(wide, attend(X, out=np.empty_like(WIDE)), strict=True)
    assert 1e-9 < np.abs(wide - dense(WIDE, WIDE, WIDE)).max() < 1e-5


def test_each_advice_computes_in_float64(capsys, caplog):
    assert run_without_trial(capsys, "convert", "x.npy", "-o", "wide.npy", "--dtype", "float64").code == 0
    for q in (X.astype("float64"), "wide.npy", cqsa.patches(X, 1, axes=0, dtype="float64")):
        out = cqsa.attention(q, X, X, dtype="float64")
        np.testing.assert_allclose(out.reshape(X.shape), dense(WIDE, WIDE, WIDE), rtol=0, atol=1e-13)
    assert caplog.messages == []


def test_a_command_warns_unless_it_makes_patches(capsys):
    patched = run_without_trial(capsys, "attend", "x.npy", "--patch", 3, "--dtype", "float64", "-o", "a.h5")
    assert (patched.code, patched.err) == (0, "")
    plain = run_without_trial(capsys, "attend", *FILES, "--dtype", "float64", "-o", "b.h5")
    assert plain.code == 0
    assert plain.err.count(WARNING) == 1


@pytest.mark.parametrize("repeats_call", [False, True])
def test_a_job_that_has_begun_gives_none_and_neither_does_verify(repeats_call, capsys, caplog):
    started = run_without_trial(capsys, "attend", *FILES, "--prepare", "--dtype", "float64", "-o", "out.h5")
    assert WARNING in started.err
    wide_output._has_warned = False
    caplog.clear()
    if repeats_call:
        out = attend("x.npy", dtype="float64", out="out.h5", options=cqsa.Options(durable=True))
    else:
        out = cqsa.resume("out.h5")
    assert out.dtype == np.float64
    assert cqsa.verify("out.h5").passed
    assert caplog.messages == []
