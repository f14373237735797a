"""OMP_NUM_THREADS limits the threads of a call on the CPU that is not durable."""

import json

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.calls import arguments
from cqsa_arrays.calls.cached import call_cache
from cqsa_arrays.operations.attention.reduction import SoftmaxAttention

X = np.zeros((12_000, 64), "float32")


@pytest.fixture(autouse=True)
def _eight_processors(monkeypatch):
    monkeypatch.setattr(arguments, "processors", lambda: 8)
    monkeypatch.setenv("OMP_NUM_THREADS", "3")


def threads_of(plan):
    return plan.chosen.residency.threads


@pytest.mark.parametrize(("text", "threads"), [("1", 1), (" 3 ", 3), ("4,2", 4)])
def test_the_plan_has_the_limit_and_names_it(monkeypatch, text, threads):
    monkeypatch.setenv("OMP_NUM_THREADS", text)
    for plan in (cqsa.plan(X, X, X, device="cpu"), *cqsa.top_k.plan(X, X, 3, device="cpu")):
        assert threads_of(plan) == threads
        assert f"at most {threads}, because of OMP_NUM_THREADS" in str(plan)
        assert "OMP_NUM_THREADS" in json.loads(plan.to_json())["thread_reason"]


@pytest.mark.parametrize("text", ["", "0", "-2", "2.5", "two", "2,", "\N{SUPERSCRIPT TWO}", "8", "64"])
def test_invalid_values_and_loose_limits_change_nothing(monkeypatch, text):
    monkeypatch.setenv("OMP_NUM_THREADS", text)
    plan = cqsa.plan(X, X, X, device="cpu")
    assert threads_of(plan) == 8
    assert "OMP_NUM_THREADS" not in str(plan)


@pytest.mark.parametrize(
    "keywords",
    [
        {"device": "cpu", "options": cqsa.Options(threads=5)},
        {"device": "cpu", "options": cqsa.Options(durable=True), "out": "out.h5"},
        {"device": "cuda:a100"},
    ],
    ids=["threads", "durable", "gpu"],
)
def test_other_calls_ignore_it(monkeypatch, tmp_path, keywords):
    monkeypatch.chdir(tmp_path)
    limited = cqsa.plan(X, X, X, **keywords)
    monkeypatch.delenv("OMP_NUM_THREADS")
    assert limited == cqsa.plan(X, X, X, **keywords)


def test_a_small_call_follows_a_change_of_the_variable(monkeypatch):
    counts = []
    whole_kernel = SoftmaxAttention.whole_kernel

    def recording(self, inputs, attention, threads, *, gpu):
        counts.append(threads)
        return whole_kernel(self, inputs, attention, threads, gpu=gpu)

    monkeypatch.setattr(SoftmaxAttention, "whole_kernel", recording)
    monkeypatch.setattr(call_cache, "_CALLS", {})
    for limit in ("2", "1"):
        monkeypatch.setenv("OMP_NUM_THREADS", limit)
        cqsa.attention(X[:50], X[:50], X[:50], device="cpu")
    assert counts == [2, 2, 1, 1]  # for each call, and for the largest of its family
