"""
How accurate is each dtype?
===========================

This example computes attention in float64, float32 and float16, and compares each result with the textbook formula in
float64.
"""

import matplotlib.pyplot as plt
import numpy as np

import cqsa_arrays as cqsa
from cqsa_arrays.demo import show_or_save


def formula(q, k, v):
    """Compute attention from the whole matrix of scores."""
    scores = q @ k.T / np.sqrt(q.shape[1])
    weights = np.exp(scores - scores.max(axis=1, keepdims=True))
    return weights @ v / weights.sum(axis=1, keepdims=True)


# %%
# Round the inputs to each dtype first, so that only the error of the computation is measured.

tokens = (250, 500, 1000, 2000, 4000)
errors = {}
for name in ("float64", "float32", "float16"):
    errors[name] = []
    for count in tokens:
        arrays = np.random.default_rng(count).standard_normal((3, count, 64)).astype(name)
        report = cqsa.compare(cqsa.attention(*arrays), formula(*arrays.astype("float64")))
        errors[name].append(report.frobenius)
    print(f"{name}, {count} tokens\n{report}\n")

# %%
# The error does not grow with the number of tokens.

figure, axes = plt.subplots(figsize=(7, 3.5), layout="constrained")
for (name, found), color in zip(errors.items(), ("#1f2933", "#0f766e", "#c2703d"), strict=True):
    axes.loglog(tokens, found, "o-", color=color, label=name)
axes.set_xlabel("tokens")
axes.set_ylabel("relative error")
axes.legend(frameon=False, ncols=3)
show_or_save("exactness.png")
