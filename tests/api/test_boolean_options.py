"""Flags must be booleans: the text "False" is true. Only ``overwrite`` replaces a file of another program."""

import json
from inspect import signature
from pathlib import Path

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays import Options

X = np.random.default_rng(0).standard_normal((8, 2))
FLAGS = [name for name, parameter in signature(Options).parameters.items() if "bool" in str(parameter.annotation)]
CALLS = {
    "attention": lambda options: cqsa.attention(X, X, X, out="out.h5", options=options),
    "backward": lambda options: cqsa.attention_backward(X, X, X, X, out="out.h5", options=options),
    "layer": lambda options: cqsa.rms_norm(X, out="out.h5", options=options),
    "plan": lambda options: cqsa.plan(X, X, X, options=options),
    "matrix": lambda options: cqsa.kernel_matrix(X, score=cqsa.gaussian(1), options=options),
}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("value", ["False", 1])
@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("name", FLAGS)
def test_an_option_that_is_no_boolean_is_refused(name, call, value):
    Path("out.h5").write_text("precious")
    with pytest.raises(cqsa.ArgumentError, match=f"^{name}: "):
        CALLS[call](Options(**{name: value}))
    assert Path("out.h5").read_text() == "precious"


def test_numpy_booleans_are_flags():
    Path("out.h5").write_text("old")
    result = CALLS["attention"](Options(overwrite=np.True_, durable=np.True_, sync=np.False_, progress=np.False_))
    np.testing.assert_allclose(result, cqsa.attention(X, X, X), atol=1e-12)


def test_the_flags_of_other_functions_are_checked():
    np.save("x.npy", X)
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention(*["x.npy"] * 3, out="out.h5", options=Options(durable=True, max_time=0))
    with pytest.raises(cqsa.ArgumentError, match=r"^follow_links: "):
        cqsa.open("x.npy", follow_links="False")
    for function in (cqsa.resume, cqsa.run_lane, cqsa.verify):
        with pytest.raises(cqsa.ArgumentError, match=r"^progress: "):
            function("out.h5", progress="False")


@pytest.mark.parametrize("events", [[{"name": "mine"}], [], [{"ph": "M", "name": "thread_name", "pid": 1, "tid": 1}]])
def test_the_timeline_of_another_program_needs_overwrite(events):
    text = json.dumps({"traceEvents": events})
    Path("trace.json").write_text(text)
    with pytest.raises(cqsa.ArgumentError, match=r"another program.*overwrite=True"):
        cqsa.attention(X, X, X, options=Options(trace="trace.json"))
    assert Path("trace.json").read_text() == text
    for overwrite in (True, False):  # the second call finds the timeline of the first
        cqsa.attention(X, X, X, options=Options(trace="trace.json", overwrite=overwrite))
        assert json.loads(Path("trace.json").read_text())["displayTimeUnit"] == "ms"
