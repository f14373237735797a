"""Random calls in budgets that are too small, and a caller who does what their refusals say."""

import re

import numpy as np

import cqsa_arrays as cqsa
from support.cases.random_attention import pick

OPERATIONS = (
    "attention", "statistics", "log_sum_exp", "attention_backward", "attention_backward", "column_sums",
    "linear_attention", "linear",
)  # fmt: skip


def random_call(seed, new_array):
    """Return the ``plan`` of an operation, its arguments from ``new_array(shape, dtype)``, and budgets by name."""
    rng = np.random.default_rng(seed)
    name = pick(rng, OPERATIONS)
    dtype = pick(rng, ["f2", "f4", "f8"])
    dim = pick(rng, [8, 64, 200])
    value_dim = pick(rng, [dim, 16, 300])
    queries = pick(rng, [100, 3000, 200_000])
    keys = queries if name == "linear_attention" else pick(rng, [queries, 500, 60_000])
    q, k, v, gradient = (2, queries, dim), (2, keys, dim), (2, keys, value_dim), (2, queries, value_dim)
    shapes = {
        "log_sum_exp": (q, k), "column_sums": (q, k), "attention_backward": (q, k, v, gradient),
        "linear": (q, (value_dim, dim)),
    }  # fmt: skip
    arguments = [new_array(shape, dtype) for shape in shapes.get(name, (q, k, v))]
    budgets = {
        "memory": pick(rng, [None, 1, 300_000, 4 << 20, 64 << 20]),
        "host_memory": pick(rng, [None, 1, 16 << 20, 60 << 20, 60 << 20]),
    }
    return getattr(getattr(cqsa, name), "plan", cqsa.plan), arguments, budgets


def follow_advice(plan, arguments, device, budgets):
    """Pass what each refusal names until the call fits. Return the names of the settings that were advised.

    Raises AssertionError if a budget is named twice, and BudgetError if an output file does not help as promised.
    """

    def attempt(**keywords):
        options = cqsa.Options(host_memory=budgets.get("host_memory"))
        plan(*arguments, device=device, memory=budgets.get("memory"), options=options, **keywords)

    advised = []
    while True:
        try:
            attempt()
        except cqsa.BudgetError as error:
            message = str(error)
        else:
            return advised
        if "Or pass out=" in message:
            attempt(out="out.h5")
            advised.append("out")
        named = {name: int(size) for name, size in re.findall(r"(?:ass|and) (?:Options\()?(\w*memory)=(\d+)", message)}
        assert named.keys() - set(advised), f"after {budgets}: {message}"
        assert device != "cpu" or not {"memory", "host_memory"} & set(advised), f"after {budgets}: {message}"
        advised += named
        budgets = budgets | named
