"""The error bound that docs/guide/skipping.md states, for values that are huge or span many orders of magnitude.

Points, slopes and scores are integers, so the scores are exact and no weight lies at a threshold.
"""

import numpy as np
import pytest

import cqsa_arrays as cqsa

KEYS = 2000
THRESHOLDS = {"float32": 2.0**-100, "float64": 2.0**-960}
THRESHOLDS_AFTER_OVERFLOW = {"float32": 2.0**-88, "float64": 2.0**-948}
ALL_PAIRS = cqsa.Options(skip=False)


def values_of(kind, rng, dtype):
    largest = float(np.finfo(dtype).max)
    v = rng.uniform(1, 2, (KEYS, 2)) * rng.choice([-1, 1], (KEYS, 2))
    rare = rng.integers(KEYS, size=2)
    if kind == "spread":
        v *= largest ** rng.uniform(-0.45, 0.45, v.shape)
    elif kind == "large among zeros":
        v[:, 0] = 0
        v[rare, 0] = largest**0.45
    elif kind in ("huge", "overflowing"):
        v[rare, 0] = largest / 30
    if kind == "overflowing":
        v[:, 1] = largest / 1.5
    return v.astype(dtype)


def call_of(method, rng, dtype):
    """Return the points and the keywords of a call that skips by ``method``, and its scores."""
    step = 1 if dtype == "float32" else 4
    positions = rng.permutation(KEYS) if method == "sorted" else np.arange(KEYS)
    scores = -step * np.abs(np.subtract.outer(positions, positions)).astype("float64")
    if method == "window":
        return np.zeros((KEYS, 1), dtype), {"bias": cqsa.alibi(step)}, scores
    points = (step * positions[:, None]).astype(dtype)
    if method == "stored":
        scores[np.triu_indices(KEYS, 1)] = -np.inf
    return points, {"score": cqsa.laplacian(1), "causal": method == "stored"}, scores


def expected_and_errors(scores, v, threshold):
    """Return the result in float64, the error that rounding may cause, and the error that tiny weights may cause."""
    weights = np.exp(scores)  # the largest score of each row is 0
    is_tiny = (weights < threshold) & (scores > -np.inf)
    weights /= weights.sum(axis=1, keepdims=True)
    sizes = np.abs(v.astype("float64"))
    # An exponential magnifies the rounding of its argument.
    roundings = np.finfo(v.dtype).eps * (8 + np.abs(np.nan_to_num(scores, neginf=0)) / 2)
    underflow = KEYS * np.finfo(v.dtype).smallest_subnormal
    tiny_weights = is_tiny * np.maximum(weights, np.finfo("float64").tiny)  # they may have underflowed here, too
    return weights @ v, (weights * roundings) @ sizes + underflow, tiny_weights @ sizes


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("method", ["sorted", "stored", "window"])
@pytest.mark.parametrize("kind", ["alike", "spread", "large among zeros", "huge", "overflowing"])
def test_an_error_is_rounding_plus_the_terms_of_tiny_weights(verdicts, kind, method, dtype):
    """Those terms add up to at most the guide's keys * threshold * largest value."""
    rng = np.random.default_rng(0)
    v = values_of(kind, rng, dtype)
    x, keywords, scores = call_of(method, rng, dtype)
    threshold = (THRESHOLDS_AFTER_OVERFLOW if kind == "overflowing" else THRESHOLDS)[dtype]
    expected, rounding, tiny_terms = expected_and_errors(scores, v, threshold)

    skipping = cqsa.attention(x, x, v, **keywords, device="cpu")
    all_pairs = cqsa.attention(x, x, v, **keywords, device="cpu", options=ALL_PAIRS)

    assert (np.abs(skipping - expected) <= rounding + tiny_terms).all()
    assert (np.abs(all_pairs - expected) <= rounding + tiny_terms).all()
    assert (np.abs(skipping - all_pairs) <= 2 * rounding + tiny_terms).all()
    # Values whose squares overflow are never skipped, and may leave nothing to skip.
    if kind not in ("huge", "overflowing"):
        [(used_method, share)] = verdicts
        assert used_method == method
        assert share < 0.5
