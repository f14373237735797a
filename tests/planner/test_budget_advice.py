"""Whatever a refusal of a budget advises works: the budget that it names, and an output file."""

from collections import Counter

import numpy as np
import pytest
from support.cases.budget_advice import follow_advice, random_call

import cqsa_arrays as cqsa


def zeros(shape, dtype):
    return np.broadcast_to(np.zeros(shape[-1], dtype), shape)


@pytest.mark.slow
@pytest.mark.parametrize("device", ["cpu", "cuda:a100"])
def test_random_refusals(device, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    advice = Counter()
    for seed in range(60):
        plan, arguments, budgets = random_call(seed, zeros)
        advice.update(follow_advice(plan, arguments, device, budgets))
    assert min(advice["memory"], advice["host_memory"]) >= 10, advice
    assert advice["out"], advice


def test_the_host_budget_is_enough_for_every_pass():
    x = zeros((100_000, 64), "f2")
    assert follow_advice(cqsa.attention_backward.plan, (x, x, x, x), "cuda:a100", {"host_memory": 4 << 20}) == [
        "host_memory"
    ]


def test_on_the_cpu_the_budget_that_is_too_small_is_named():
    x = zeros((1000, 8), "f4")
    assert follow_advice(cqsa.plan, (x, x, x), "cpu", {"memory": 1 << 30, "host_memory": 1}) == ["host_memory"]
    assert follow_advice(cqsa.plan, (x, x, x), "cpu", {"memory": 2, "host_memory": 1}) == ["host_memory", "memory"]
