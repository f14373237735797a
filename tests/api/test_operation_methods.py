"""Every operation is planned in the same way, and shows what it returns."""

import inspect

import numpy as np
import pytest

import cqsa_arrays as cqsa

X = np.random.default_rng(0).standard_normal((8, 8))
ARGUMENTS = {
    "attention": (X, X, X),
    "statistics": (X, X, X),
    "log_sum_exp": (X, X),
    "attention_backward": (X, X, X, X),
    "column_sums": (X, X),
    "top_k": (X, X, 2),
    "linear_attention": (X, X, X),
    "linear": (X, X),
    "feed_forward": (X, X, X),
    "layer_norm": (X,),
    "rms_norm": (X,),
    "rotary": (X,),
    "map_rows": (np.abs, X),
}
RESULT_TYPES = {
    "statistics": "BlockStatistics",
    "attention_backward": "tuple[Array, Array, Array]",
    "top_k": "tuple[Array, Array]",
}


@pytest.mark.parametrize("name", ARGUMENTS)
def test_plan_returns_a_plan_for_each_pass(name):
    plans = getattr(cqsa, name).plan(*ARGUMENTS[name], device="cpu")
    assert type(plans) is tuple
    assert {type(plan) for plan in plans} == {cqsa.Plan}


@pytest.mark.parametrize("name", ARGUMENTS)
def test_the_signature_shows_the_result(name):
    assert inspect.signature(getattr(cqsa, name)).return_annotation == RESULT_TYPES.get(name, "Array")


def test_the_function_plan_returns_the_only_plan_of_attention():
    [plan] = cqsa.attention.plan(X, X, X, causal=True, device="cpu")
    assert cqsa.plan(X, X, X, causal=True, device="cpu").to_json() == plan.to_json()
