"""A GPU computes only the pairs that the first pass leaves."""

import numpy as np
import pytest
from support.cases.gpu_cases import sized
from support.cases.skipping_cases import cloud, skipped, verdicts  # noqa: F401

import cqsa_arrays as cqsa
from cqsa_arrays.skipping import first_pass

TOKENS = sized(20_000, 500)
X = cloud("uniform", np.random.default_rng(0), TOKENS, 2) * np.float32([1, 0.05])
NARROW = {"score": cqsa.gaussian(0.003)}
CALLS = {
    "regression": (cqsa.attention, (X, X, X), NARROW, "sorted", 1),
    "alibi": (cqsa.attention, (X, X, X), {"bias": cqsa.alibi([2.0]), "causal": True}, "window", 1),
    "column sums": (cqsa.column_sums, (X, X), NARROW, "sorted", 2),
    "gradients": (cqsa.attention_backward, (X, X, X[::-1].copy(), X), NARROW, "sorted", 3),
    "neighbours": (cqsa.top_k, (np.sort(X, axis=0),) * 2, NARROW | {"count": 3}, "stored", 1),
}


@pytest.mark.parametrize("name", CALLS)
@pytest.mark.mock_ci(cases="regression")
def test_skipping_changes_no_result(gpu, verdicts, monkeypatch, name):  # noqa: F811
    import cupy

    monkeypatch.setattr(first_pass, "GPU_LEAF", sized(first_pass.GPU_LEAF, 96))
    function, arrays, keywords, method, passes = CALLS[name]
    results = function(*map(cupy.asarray, arrays), **keywords)
    assert skipped(verdicts, method, passes)
    expected = function(*arrays, **keywords, device="cpu", options=cqsa.Options(skip=False))
    for result, wanted in zip(*((x if isinstance(x, tuple) else (x,)) for x in (results, expected)), strict=True):
        np.testing.assert_allclose(result.get(), wanted, 0, 1e-4 * np.abs(wanted).max() * (wanted.dtype.kind == "f"))
