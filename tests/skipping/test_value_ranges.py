"""What attention leaves out is below the rounding of each element's own sum, or else below the threshold of weights."""

from collections import Counter

import h5py
import numpy as np
import pytest
from support.cases.skipping_cases import cloud, log_weights, matern

import cqsa_arrays as cqsa
from cqsa_arrays.calls.prepare import prepared
from cqsa_arrays.calls.skipping import skipping
from cqsa_arrays.scoring.definitions import in_intervals, key_intervals
from cqsa_arrays.scoring.masking.condition import intervals_of
from cqsa_arrays.skipping import first_pass, forecast, point_pass
from cqsa_arrays.skipping.inputs import reading, value_ranges
from cqsa_arrays.skipping.search import near_keys, search_settings

KINDS = "alike", "normal", "units", "a zero column", "one large", "one small", "subnormal", "labels", "huge", "nan"
NARROW = cqsa.gaussian(0.004)
X = cloud("uniform", np.random.default_rng(0), 2000, 2, "float64")
ALIKE = 1 + X


def values_of(kind, rng, keys, dtype):
    info = np.finfo(dtype)
    v = rng.uniform(1, 2, (keys, 2)) * rng.choice([-1, 1], (keys, 2))
    some = rng.integers(keys, size=20)
    if kind == "normal":
        v = rng.standard_normal(v.shape)
    elif kind == "units":
        v *= [1e-15, 1e15]
    elif kind == "a zero column":
        v[:, 0] = 0
    elif kind == "one large":
        v[some, 1] *= 1e17
    elif kind == "one small":
        v[some, 0] *= 1e-17
    elif kind == "subnormal":
        v[:, 0] = float(info.smallest_subnormal) * np.where(rng.random(keys) < 0.05, 2**20, 1)
    elif kind == "labels":
        v[:, 1] = rng.random(keys) < 0.05
    elif kind == "huge":
        v[:, 0] = np.where(rng.random(keys) < 0.05, info.max / 4, info.tiny)
    elif kind == "nan":  # the other number of such a vector still counts
        v[some] = np.nan, 1e-17
    return v.astype(dtype)


def live_pairs(q, k, v, **keywords):
    """Return which pairs (heads, queries, keys) attention computes, in the caller's order."""
    with prepared(cqsa.attention.request(q, k, v, **keywords)) as planned, skipping(planned) as job:
        verdict = job.plan.problem.skipping
    live = np.ones((len(q), q.shape[1], k.shape[1]), bool)
    if verdict is None:
        return live
    for head in range(len(q)):
        rows, keys = np.arange(q.shape[1]), np.arange(k.shape[1])
        pairs = in_intervals(key_intervals(intervals_of(verdict.live), 0, head, rows), keys)
        if verdict.order:
            rows, keys = verdict.order.queries[0, head], verdict.order.keys[0, head * len(k) // len(q)]
        live[head][np.ix_(rows, keys)] = pairs
    return live


def assert_lost_in_rounding(scores, live, v):
    """Return whether any row leaves out more than the threshold of weights."""
    rounding, threshold = (2.0**-54, 2.0**-960) if v.dtype == "float64" else (2.0**-25, 2.0**-100)
    rows = scores.max(axis=1) > -np.inf
    scores, live = scores[rows], live[rows]
    is_visible = scores > -np.inf
    np.testing.assert_array_equal((live & is_visible) @ np.isnan(v), is_visible @ np.isnan(v))  # the same are spoiled
    scores = scores - scores.max(axis=1, keepdims=True)
    is_above_threshold = np.exp(np.where(live, -np.inf, scores)).sum(axis=1) >= threshold
    scores, live = scores[is_above_threshold], live[is_above_threshold]
    for column in (np.ones(len(v)), *np.abs(v.T.astype("float64"))):
        if not column.any() or np.isnan(column).any():
            continue
        with np.errstate(divide="ignore"):
            logs = scores + np.log(column)  # the products themselves may underflow
        terms = np.exp(logs - logs.max(axis=1, keepdims=True))
        assert (np.where(live, 0, terms).sum(axis=1) < rounding * terms.sum(axis=1)).all()
    return is_above_threshold.any()


@pytest.mark.parametrize("method", ["sorted", "stored", "window"])
def test_skipping_changes_each_element_by_less_than_its_rounding(verdicts, monkeypatch, method):
    monkeypatch.setattr(near_keys, "CPU_LEAF", 24)
    monkeypatch.setattr(search_settings, "CPU_LEAF", 24)
    gains = Counter()
    for trial in range(20):
        rng = np.random.default_rng([trial, len(method)])
        dtype = ["float32", "float64"][trial // 10]
        kinds = KINDS[trial % 10], rng.choice(KINDS)
        k = np.stack([np.sort(cloud("uniform", rng, 500, 1, dtype), axis=0) for _ in kinds])
        q = k if trial % 3 == 0 else np.sort(rng.random((4, 300, 1)), axis=1).astype(dtype)
        v = np.stack([values_of(kind, rng, 500, dtype) for kind in kinds])
        weights = np.maximum(log_weights(rng, (len(q), 1, 500)), -3).clip(max=3).astype(dtype)
        weights[rng.random(weights.shape) < 0.1] = -np.inf
        distances = np.arange(500) - np.arange(q.shape[1])[:, None]
        is_causal = method == "stored"
        keywords = {"score": cqsa.laplacian(1e-3), "bias": weights}
        if method == "window":
            keywords = {"scale": 1.0, "bias": cqsa.alibi([2.0] * len(q)) + weights}
        live = live_pairs(q, k, v, **keywords, causal=is_causal)
        for head in range(len(q)):
            key_head = head * 2 // len(q)
            queries, keys = q[head].astype("float64"), k[key_head].astype("float64")
            scores = queries @ keys.T - 2 * abs(distances) if method == "window" else -abs(queries - keys.T) / 1e-3
            scores = np.where(is_causal & (distances > 0), -np.inf, scores + weights[head])
            gains[kinds[key_head]] += assert_lost_in_rounding(scores, live[head], v[key_head])
    assert {name for name, _ in verdicts} == {method}
    assert all(gains[kind] for kind in KINDS[:7])
    assert not gains["labels"]


def share_of(verdicts, function, *arrays, **keywords):
    verdicts.clear()
    function(*arrays, **{"score": NARROW, **keywords})
    return verdicts[0][1]


@pytest.mark.parametrize("function", [cqsa.attention, cqsa.statistics])
def test_values_of_one_size_cost_the_pairs_of_the_log_sum_exp(verdicts, function):
    of_sums = share_of(verdicts, cqsa.log_sum_exp, X, X)
    assert share_of(verdicts, function, X, X, np.ones((2000, 3)) * [0, -1e-300, 1e100]) == of_sums
    assert share_of(verdicts, function, X, X, np.round(X)) > 1.5 * of_sums


def test_hidden_values_do_not_count(verdicts):
    valid = X[:, 0] < 0.8
    padded = np.where(valid[:, None], ALIKE, [0, np.inf])
    shares = [share_of(verdicts, cqsa.attention, X, X, v, mask=valid) for v in (ALIKE, padded)]
    assert shares[0] == shares[1]


def test_gradients_and_column_sums_keep_the_threshold_of_weights(verdicts):
    of_labels = share_of(verdicts, cqsa.attention, X, X, np.round(X))
    assert share_of(verdicts, cqsa.attention_backward, X, X, ALIKE, ALIKE) == of_labels
    assert share_of(verdicts, cqsa.column_sums, X, X) == of_labels


def test_merged_statistics_keep_their_digits(verdicts):
    v = ALIKE * np.where(np.arange(2000) < 1000, 1e-30, 1)[:, None]
    first, second = (cqsa.statistics(X, X[part], v[part], score=matern) for part in (slice(1000), slice(1000, None)))
    expected = cqsa.attention(X, X, v, score=matern, options=cqsa.Options(skip=False))
    np.testing.assert_allclose(first.merge(second).output(), expected, rtol=1e-12)
    assert len(verdicts) == 2


def test_the_sample_decides_by_the_gap_that_applies(verdicts, monkeypatch):
    monkeypatch.setattr(forecast, "MIN_FAR_SHARE", 0.5)
    monkeypatch.setattr(point_pass.PointPass, "saves", lambda _, pairs, passes=1: passes < 100)
    v = ALIKE.copy()
    cqsa.attention(X, X, v, score=cqsa.gaussian(0.025))
    assert len(verdicts) == 1
    v[777, 1] = 0
    cqsa.attention(X, X, v, score=cqsa.gaussian(0.025))
    assert len(verdicts) == 1


@pytest.mark.parametrize("keywords", [{"score": NARROW}, {"score": NARROW, "causal": True}, {"bias": cqsa.alibi([2])}])
@pytest.mark.parametrize("in_file", [False, True])
def test_the_first_pass_reads_the_values_once(verdicts, monkeypatch, tmp_path, keywords, in_file):
    v = np.hstack([ALIKE, ALIKE])
    if in_file:
        with h5py.File(tmp_path / "v.h5", "w") as file:
            file.create_dataset("v", data=v, chunks=(300, 4), compression="gzip")
        v = f"{tmp_path}/v.h5:/v"
    tokens_read = Counter()
    read_heads = reading.read_heads

    def counted(source, batch, heads, tokens, dtype):
        tokens_read[source.shape[3]] += len(tokens)
        return read_heads(source, batch, heads, tokens, dtype)

    for module in (reading, value_ranges):
        monkeypatch.setattr(module, "read_heads", counted)
    cqsa.attention(X, X, v, **keywords)
    assert len(verdicts) == 1
    assert 2000 <= tokens_read[4] <= 2000 + first_pass.SAMPLE_POINTS
