"""Seeded random calls with weights, masks, formulas, NaN and infinities give what they give with every pair."""

import numpy as np
import pytest
from support.cases.skipping_cases import FORMULAS, cloud, log_weights
from support.nan_keys import allow_nan_keys

import cqsa_arrays as cqsa

OPERATIONS = "attention", "log_sum_exp", "top_k", "column_sums", "attention_backward", "statistics"
SPECIAL_NUMBERS = np.nan, np.nan, np.inf, -np.inf, 1e30


def random_arrays(rng, *, is_square):
    batch, heads, key_heads = [(1, 1, 1), (2, 2, 2), (1, 4, 2), (2, 2, 1)][rng.integers(2 if is_square else 4)]
    dtype = rng.choice(["float32", "float64"])

    def clouds(heads, tokens):
        kinds = rng.choice(["uniform", "uniform", "clusters", "duplicates", "grid", "skewed"], batch * heads)
        return np.reshape([cloud(kind, rng, tokens, 2, dtype) for kind in kinds], (batch, heads, tokens, 2))

    k = clouds(key_heads, rng.integers(600, 900))
    q = k if is_square else clouds(heads, rng.integers(400, 900))
    v = rng.uniform(1, 2, (*k.shape[:3], 3)).astype(dtype)
    return {"q": q, "k": k, "v": v, "grad_output": rng.uniform(1, 2, (*q.shape[:3], 3)).astype(dtype)}


def shape_of_keys(rng, arrays):
    batch, heads, _, _ = arrays["q"].shape
    return rng.choice([1, batch]), rng.choice([1, heads]), 1, arrays["k"].shape[2]


def random_mask(rng, arrays):
    """Return a mask. The keys that it hides from all queries may get NaN or infinities."""
    batch, _, rows, _ = arrays["q"].shape
    keys = arrays["k"].shape[2]
    mask = cqsa.window(None, None)
    hidden = np.zeros((batch, keys), bool)
    if rng.random() < 0.5:
        valid = rng.random(shape_of_keys(rng, arrays)) < rng.choice([0.03, 0.5, 0.95])
        valid[..., : rng.choice([0, 300])] = False
        mask = mask & valid if rng.random() < 0.7 else ~(mask & ~valid)
        hidden |= ~valid.any(axis=(1, 2))
    if rng.random() < 0.3:
        lengths = rng.integers(200, 400, batch) * rng.choice([1, keys / 400])
        lengths = lengths.astype(int)
        mask &= cqsa.lengths(lengths, np.minimum(lengths, rows) if rng.random() < 0.5 else None)
        hidden |= np.arange(keys) >= lengths[:, None]
    if rng.random() < 0.15:
        mask &= rng.random((rows, 1)) < 0.8
    if rng.random() < 0.2:
        mask &= ~cqsa.window(0, 0)
    if rng.random() < 0.6:
        for name in "kv":
            arrays[name].swapaxes(1, 2)[hidden] = rng.choice(SPECIAL_NUMBERS)
    return mask


def spoil(rng, arrays):
    for array in arrays.values():
        if rng.random() < 0.25:
            array.flat[rng.integers(array.size, size=4)] = rng.choice(SPECIAL_NUMBERS, rng.choice([1, 4]))


def results_of(name, arrays, count, **keywords):
    q, k, v, grad_output = (arrays[name] for name in ("q", "k", "v", "grad_output"))
    arguments = {"attention": [v], "statistics": [v], "top_k": [count], "attention_backward": [v, grad_output]}
    results = getattr(cqsa, name)(q, k, *arguments.get(name, []), **keywords)
    if name == "statistics":
        return results.output(), results.lse()
    return results if isinstance(results, tuple) else (results,)


def assert_same(name, arrays, count, **keywords):
    results = results_of(name, arrays, count, **keywords)
    expected = results_of(name, arrays, count, **keywords, options=cqsa.Options(skip=False))
    for result, wanted in zip(results, expected, strict=True):
        tolerance = 0 if name == "top_k" else 200 * np.finfo(wanted.dtype).eps
        size = 1
        if name == "attention_backward":  # its terms cancel, and each is multiplied by the slope of the score
            size = max(1e4, np.abs(wanted[np.isfinite(wanted)]).max(initial=0))
        np.testing.assert_allclose(result, wanted, tolerance, tolerance * size, strict=True)


@pytest.mark.parametrize("name", OPERATIONS)
@pytest.mark.parametrize("seeds", [range(6), pytest.param(range(6, 40), marks=pytest.mark.slow)], ids=["few", "many"])
def test_distances(verdicts, name, seeds, monkeypatch):
    allow_nan_keys(monkeypatch)
    for seed in seeds:
        rng = np.random.default_rng([seed, OPERATIONS.index(name)])
        arrays = random_arrays(rng, is_square=seed % 2)
        # Each formula is compiled for each operation.
        formula = list(FORMULAS.values())[(OPERATIONS.index(name) + 6 * (seed // 20)) % len(FORMULAS)]
        keywords = {"score": [cqsa.gaussian(0.002), cqsa.laplacian(2e-4), formula][seed % 3]}
        keywords["mask"] = random_mask(rng, arrays)
        if rng.random() < 0.5:
            arrays["bias"] = keywords["bias"] = log_weights(rng, shape_of_keys(rng, arrays))
        spoil(rng, arrays)
        assert_same(name, arrays, rng.choice([1, 5, 20]), **keywords, causal=bool(rng.random() < 0.1))
    assert sum(share < 0.7 for _, share in verdicts) >= len(seeds) / 2


@pytest.mark.parametrize("name", OPERATIONS)
@pytest.mark.parametrize("seeds", [range(4), pytest.param(range(4, 30), marks=pytest.mark.slow)], ids=["few", "many"])
def test_alibi(verdicts, name, seeds, monkeypatch):
    allow_nan_keys(monkeypatch)
    for seed in seeds:
        rng = np.random.default_rng([seed, OPERATIONS.index(name), 1])
        arrays = random_arrays(rng, is_square=seed % 2)
        bias = cqsa.alibi(rng.uniform(8, 16, arrays["q"].shape[1]))
        mask = random_mask(rng, arrays)
        if rng.random() < 0.3:
            arrays["bias"] = log_weights(rng, shape_of_keys(rng, arrays))
            bias += arrays["bias"]
        spoil(rng, arrays)
        assert_same(name, arrays, rng.choice([1, 5, 20]), bias=bias, mask=mask, causal=bool(rng.random() < 0.5))
    assert sum(share < 0.7 for _, share in verdicts) >= len(seeds) / 4
