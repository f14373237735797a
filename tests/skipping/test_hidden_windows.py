"""``top_k`` sorts points under a mask that hides a window of indices, and finds what it finds with every pair."""

import h5py
import numpy as np
import pytest
from support.cases.skipping_cases import FORMULAS, cloud, log_weights, skipped
from support.nan_keys import allow_nan_keys

import cqsa_arrays as cqsa
from cqsa_arrays import Options
from cqsa_arrays.skipping.inputs import hidden_windows
from cqsa_arrays.skipping.segments import sortable_mask
from cqsa_arrays.verification.partial import verify_partial

SCORE = cqsa.laplacian(1)
THEILER = ~cqsa.window(50, 50)


def walk(rng, steps, dim=2, dtype="float32"):
    """Return a trajectory on which the nearest points are those that are nearest in time."""
    return (rng.standard_normal((steps, dim)).cumsum(axis=0) / steps**0.5).astype(dtype)


def assert_same(q, k, count, **keywords):
    found = cqsa.top_k(q, k, count, **keywords)
    expected = cqsa.top_k(q, k, count, **keywords, options=Options(skip=False))
    for result, wanted in zip(found, expected, strict=True):
        np.testing.assert_array_equal(result, wanted, strict=True)


def test_neighbours_outside_a_window_are_those_of_numpy(verdicts):
    x = walk(np.random.default_rng(0), 3000, dtype="float64")
    _, neighbours = cqsa.top_k(x, x, 4, score=SCORE, mask=~cqsa.window(30, 7))
    assert skipped(verdicts, "sorted", share=0.25)
    steps = np.arange(len(x)) - np.arange(len(x))[:, None]
    distances = np.where((steps >= -30) & (steps <= 7), np.inf, np.linalg.norm(x[:, None] - x, axis=2))
    np.testing.assert_array_equal(neighbours, distances.argsort(axis=1)[:, :4])


def test_a_wide_window_costs_few_pairs_if_its_keys_are_not_near(verdicts):
    x = cloud("uniform", np.random.default_rng(0), 6000, 2)
    assert_same(x, x, 5, score=SCORE, mask=~cqsa.window(350, 350))
    assert skipped(verdicts, "sorted", share=0.1)


def test_a_window_that_hides_many_pairs_keeps_the_stored_order(verdicts):
    x = walk(np.random.default_rng(0), 3000)
    assert_same(x, x, 5, score=SCORE, mask=~cqsa.window(400, 400))
    assert skipped(verdicts, "stored")


def random_call(rng, *, is_square, dim):
    batch, heads, key_heads = [(1, 1, 1), (2, 2, 2), (1, 4, 2)][rng.integers(2 if is_square else 3)]
    dtype = "float32" if dim > 2 else rng.choice(["float32", "float64"])

    def clouds(heads, tokens):
        kinds = rng.choice(["walk", "walk", "uniform", "clusters", "duplicates", "grid"], batch * heads)
        flat = [walk(rng, tokens, 2, dtype) if kind == "walk" else cloud(kind, rng, tokens, 2, dtype) for kind in kinds]
        x = np.tile(np.reshape(flat, (batch, heads, tokens, 2)), dim // 2)
        if rng.random() < 0.3:
            x.flat[rng.integers(x.size, size=4)] = rng.choice([np.nan, np.nan, np.inf, 1e30], 4)
        return x

    keys = rng.integers(700, 1200)
    k = clouds(key_heads, keys)
    q = k if is_square else clouds(heads, rng.integers(500, 1200))
    left, right = rng.choice([0, 1, 5, 50, 300], 2).tolist()
    offset = rng.choice([0, 0, 3, -40, 100], batch)
    mask = ~cqsa.window(left, right, offset=offset if batch > 1 else int(offset[0]))
    if rng.random() < 0.3:
        mask &= rng.random((batch, rng.choice([1, heads]), 1, keys)) < rng.choice([0.01, 0.5, 0.95])
    if rng.random() < 0.3:
        mask &= cqsa.lengths(rng.integers(450, keys, batch), rng.integers(450, 500, batch))
    keywords = {"mask": mask, "score": SCORE}
    if dim == 2 and rng.random() < 0.3:
        keywords["score"] = FORMULAS["ring"]
    if dim == 2 and rng.random() < 0.2:
        keywords["bias"] = log_weights(rng, (batch, 1, 1, keys))
    return q, k, keywords


@pytest.mark.parametrize("dim", [2, 16], ids=["plain", "screened"])
@pytest.mark.parametrize("seeds", [range(8), pytest.param(range(8, 80), marks=pytest.mark.slow)], ids=["few", "many"])
def test_random_windows(verdicts, monkeypatch, seeds, dim):
    allow_nan_keys(monkeypatch)
    monkeypatch.setattr(hidden_windows, "MAX_HIDDEN_SHARE", 1)
    for seed in seeds:
        rng = np.random.default_rng([seed, dim])
        q, k, keywords = random_call(rng, is_square=seed % 2, dim=dim)
        assert_same(q, k, int(rng.choice([1, 1, 5, 20, 150])), **keywords)
    assert sum(method == "sorted" and share < 0.7 for method, share in verdicts) >= len(seeds) / 3


def test_a_query_with_nan_gets_the_first_keys_outside_its_window(verdicts):
    k = cloud("uniform", np.random.default_rng(0), 2000, 2)
    q = k.copy()
    q[[3, 40]] = np.nan
    assert_same(q, k, 5, score=SCORE, mask=THEILER)
    assert skipped(verdicts, "sorted")


@pytest.mark.parametrize(
    "mask",
    [THEILER & ~cqsa.window(3, 3, offset=200), THEILER & cqsa.window(900, 900), THEILER | cqsa.window(0, 0)],
    ids=["two windows", "within a window", "with the own key"],
)
def test_other_masks_are_not_taken_for_one_window(verdicts, mask):
    x = np.sort(cloud("uniform", np.random.default_rng(0), 3000, 2), axis=0)
    assert_same(x, x, 5, score=SCORE, mask=mask)
    assert skipped(verdicts, "stored")


@pytest.mark.parametrize("method", ["sorted", "stored"])
def test_a_stopped_job_continues_in_its_order(verdicts, monkeypatch, tmp_path, method):
    monkeypatch.chdir(tmp_path)
    x = walk(np.random.default_rng(1), 2500)
    with h5py.File("x.h5", "w") as file:
        file["x"] = x
    options = Options(durable=True, lanes=3, max_time=1e-9)
    with monkeypatch.context() as patch:
        if method == "stored":  # as release 0.4.0 began such jobs
            patch.setattr(sortable_mask, "hidden_window", lambda *_: None)
        with pytest.raises(cqsa.JobStopped):
            cqsa.top_k("x.h5:/x", "x.h5:/x", 3, score=SCORE, mask=THEILER, out="out.h5", options=options)
    assert skipped(verdicts, method)
    cqsa.run_lane("out.h5")
    assert verify_partial("out.h5", rows=16).passed
    expected = cqsa.top_k(x, x, 3, score=SCORE, mask=THEILER, options=Options(skip=False))
    for found, wanted in zip(cqsa.resume("out.h5"), expected, strict=True):
        np.testing.assert_array_equal(found[...], wanted)
    assert cqsa.verify("out.h5", rows=16).passed
