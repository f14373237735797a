"""Scores on the simulated GPU, which evaluates the expression that the CUDA kernels are compiled with."""

from __future__ import annotations

import numpy as np
import pytest
from support.simulated_gpu.simulated_cuda import simulated_gpu

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cuda.score import hook_of
from cqsa_arrays.scoring.attention import Attention
from cqsa_arrays.scoring.expressions.tracing import trace
from cqsa_arrays.scoring.masking.intervals import Full
from cqsa_arrays.scoring.scores.score import DotProduct

HEADS, QUERIES, KEYS = 6, 90, 130
rng = np.random.default_rng(0)
of_head, of_query, of_key, near = (cqsa.table(rng.standard_normal(n)) for n in (HEADS, QUERIES, KEYS, 41))
SCORES = {
    "softcap": {"softcap": 1.5},
    "scale of each head": {"scale": np.linspace(0.1, 1, HEADS), "softcap": 9.0},
    "negative scale": {"scale": -1.0},
    "ALiBi": {"bias": cqsa.alibi(np.linspace(0.1, 1, HEADS)), "softcap": 2.0},
    "relative": {"bias": cqsa.relative_bias(rng.standard_normal((1, 21)), offset=10)},
    "gaussian": {"score": cqsa.gaussian(rng.uniform(1, 3, 5))},
    "laplacian": {"score": cqsa.laplacian(2.0)},
    "tables": {"score": lambda product, query, key, head: (product + of_query[query]) * of_head[head] + of_key[key]},
    "tokens": {"score": lambda product, query, key, head: np.where(key < query, product, near[key - query] - head)},
    "distance": {"score": lambda squared_distance, head: -np.log(1 + squared_distance) * (1 + head)},
    "many constants": {"score": lambda product: sum((product + i / 7) * 0.01 for i in range(40))},
}


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "name"), list(enumerate(SCORES)), ids=list(SCORES))
def test_jobs_in_small_chunks_find_what_the_cpu_does(name, seed) -> None:
    shapes = (2, HEADS, QUERIES, 5), (2, 2, KEYS, 5), (2, 2, KEYS, 3)
    q, k, v = (np.random.default_rng(i).standard_normal(shape) for i, shape in enumerate(shapes))
    call = SCORES[name]
    expected, lse = cqsa.attention(q, k, v, device="cpu", **call), cqsa.log_sum_exp(q, k, device="cpu", **call)
    with simulated_gpu(seed):
        for memory in (None, "100KiB"):
            found = cqsa.attention(q, k, v, device="cuda", memory=memory, **call)
            np.testing.assert_allclose(found, expected, rtol=1e-9, atol=1e-11)
        np.testing.assert_allclose(cqsa.log_sum_exp(q, k, device="cuda", **call), lse, rtol=1e-11, atol=1e-11)


def test_kernels_that_need_no_hook_have_none() -> None:
    scale = DotProduct(0.125)
    assert hook_of(Attention(Full(), scale), None) == ()
    assert hook_of(Attention(Full(), scale, cqsa.alibi(1.0)), None) == ("SCORE=multiply_by(x,at.constant(0))", "NEAR=0")
    assert hook_of(Attention(Full() & [True], scale), None) == ("SELECTS",)
    for function, hides in ((np.log, True), (np.tanh, False)):  # a logarithm may be -inf, which hides the key
        formula = DotProduct(1.0, formula=trace(lambda product, f=function: f(product)))
        assert ("HIDES" in hook_of(Attention(Full(), formula), None)) == hides
