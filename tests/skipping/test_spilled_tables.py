"""Calls with tables of the points sort through files, and each strip gathers its entries."""

import os
import shutil
import signal
import subprocess
import sys

import h5py
import numpy as np
import pytest
from support.cases.skipping_cases import RADIUS_FORMULAS, cloud, dense_scores, radius_score, spill

import cqsa_arrays as cqsa
from cqsa_arrays import Options
from cqsa_arrays.durable import JobFolder, require_job
from cqsa_arrays.skipping import accounting, first_pass
from cqsa_arrays.skipping.inputs.file_arrays import FileArray
from cqsa_arrays.verification.partial import verify_partial

SIDES = "query", "key", "both"
GAUSSIAN = RADIUS_FORMULAS["gaussian"]


def score_of(side, of_queries, of_keys):
    return radius_score(GAUSSIAN, None if side == "key" else of_queries, None if side == "query" else of_keys)


@pytest.fixture
def in_memory_and_in_files(verdicts, monkeypatch):
    """Return a function that makes a call twice, checks that both find the same runs, and returns both results."""
    found = []
    run = first_pass.FirstPass.run
    monkeypatch.setattr(first_pass.FirstPass, "run", lambda self: found.append(run(self)) or found[-1])
    monkeypatch.setattr(first_pass.FirstPass, "saves", lambda *_, **__: True)
    monkeypatch.setattr(first_pass, "MAX_LIVE_SHARE", 2)
    monkeypatch.setattr("cqsa_arrays.skipping.sortability.Sortability.gains_nothing_by_sorting", False)
    monkeypatch.setattr("cqsa_arrays.skipping.sortability.Sortability.has_only_series", False)

    def both(rng, function, *arrays, **keywords):
        in_memory = function(*arrays, **keywords, device="cpu")
        spill(monkeypatch, int(2 ** rng.uniform(11, 16)), 48 * int(rng.integers(1, 9)))
        monkeypatch.setattr(accounting, "CLASS_PARTS", 2**60)
        in_files = function(*arrays, **keywords, device="cpu")
        ample, tight = found
        assert not ample.strip_rows
        assert tight.strip_rows
        assert isinstance(tight.order.keys, FileArray)
        assert tight.checksum == ample.checksum
        return in_memory, in_files

    return both


def drawn_radii(rng, count):
    radii = 0.3 * 30 ** -rng.random(count)
    if rng.random() < 0.4:  # the scores of this point do not fall
        radii[rng.integers(count)] = 1e12
    return radii


def means(scores, v):
    weights = np.exp(scores - scores.max(axis=-1, keepdims=True))
    return weights @ v / weights.sum(axis=-1, keepdims=True)


@pytest.mark.parametrize("seed", range(18))
def test_drawn_calls_give_the_means_of_all_pairs(in_memory_and_in_files, seed):
    rng = np.random.default_rng(seed)
    dim = int(rng.integers(1, 4))
    k = cloud(rng.choice(["uniform", "clusters", "duplicates"]), rng, int(rng.integers(900, 1800)), dim, "float64")
    q = k if rng.random() < 0.6 else cloud("uniform", rng, int(rng.integers(400, 900)), dim, "float64")
    v = rng.uniform(1, 2, (len(k), 2))
    score = score_of(SIDES[seed % 3], drawn_radii(rng, len(q)), drawn_radii(rng, len(k)))
    is_visible = np.broadcast_to(rng.random(len(k)) < rng.choice([0.7, 1]), (len(q), len(k))).copy()
    mask = cqsa.window(None, None) & is_visible[0].copy()
    if q is k and rng.random() < 0.4:
        mask &= ~cqsa.window(0, 0)
        is_visible &= ~np.eye(len(k), dtype=bool)
    if q is k and rng.random() < 0.4:
        ids = rng.integers(3, size=len(k))
        mask &= cqsa.segments(ids)
        is_visible &= ids[:, None] == ids
    options = Options(threads=int(rng.integers(1, 4)), kernel="numba" if seed > 14 else "auto")

    expected = means(np.where(is_visible, dense_scores(score, q, k), -np.inf), v)
    for result in in_memory_and_in_files(rng, cqsa.attention, q, k, v, score=score, mask=mask, options=options):
        np.testing.assert_allclose(result, expected, rtol=1e-8)


@pytest.mark.parametrize(("side", "shape"), [("query", (1, 3, 3)), ("key", (2, 4, 2))])
def test_heads_share_an_order_in_a_file(in_memory_and_in_files, side, shape):
    rng = np.random.default_rng(0)
    batch, heads, key_heads = shape
    x = rng.random((900, 2))
    y = x if heads == key_heads else rng.random((700, 2))
    radii = rng.uniform(0.05, 0.2, 900)
    radii[5] = np.nan if side == "query" else 1e12
    score = score_of(side, radii, radii[: len(y)])
    v = rng.uniform(1, 2, (batch, key_heads, len(y), 2))
    v[0, 1, 7] = 1e200  # special in one head only
    mask = rng.random((batch, heads, 1, len(y))) < 0.8
    mask[..., 7] = True
    q = np.broadcast_to(x, (batch, heads, *x.shape))
    k = np.broadcast_to(y, (batch, key_heads, *y.shape))

    expected = means(np.where(mask, dense_scores(score, x, y), -np.inf), v.repeat(heads // key_heads, axis=1))
    for result in in_memory_and_in_files(rng, cqsa.attention, q, k, v, score=score, mask=mask):
        np.testing.assert_allclose(result, expected, rtol=1e-8)


def test_labels_are_gathered_too(in_memory_and_in_files):
    rng = np.random.default_rng(0)
    x = rng.random((1500, 2))
    label = cqsa.table(rng.integers(4, size=len(x)))

    def score(squared_distance, query, key):
        return np.where(label[query] == label[key], -5e3 * squared_distance, -np.inf)

    expected = np.log(np.exp(dense_scores(score, x, x)).sum(axis=1))
    for result in in_memory_and_in_files(rng, cqsa.log_sum_exp, x, x, score=score):
        np.testing.assert_allclose(result, expected, atol=1e-10)


def test_a_call_that_cannot_skip_counts_its_table():
    x = np.random.default_rng(0).random((700_000, 2), "float32")
    score = score_of("key", None, np.full(len(x), 100.0))
    with pytest.raises(cqsa.BudgetError, match="The tables count because every pair is computed") as refusal:
        cqsa.log_sum_exp(x[:20_000], x, score=score, device="cpu", memory="8MiB")
    assert refusal.value.needed_bytes > 12 * len(x)


JOB = """
import os, signal, sys
import numpy as np
import cqsa_arrays as cqsa
from cqsa_arrays.engine.strips import StripKernel

accumulate = StripKernel.accumulate
def killed(self, part, state):
    accumulate(self, part, state)
    if sys.argv[1] == "killed.h5" and part.rows.tokens.start > 100_000:
        os.kill(os.getpid(), signal.SIGKILL)
StripKernel.accumulate = killed
h = cqsa.table(np.load("h.npy"))
def score(squared_distance, query, key):
    return np.log(np.maximum(1 - squared_distance / (h[query] * h[key]), 0))
options = cqsa.Options(checkpoint=1e-9, durable=True)
cqsa.log_sum_exp("x.npy", "x.npy", score=score, device="cpu", memory="8MiB", out=sys.argv[1], options=options)
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="needs SIGKILL")
def test_a_killed_job_resumes_with_the_same_bits_in_any_budget(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rng = np.random.default_rng(0)
    np.save("x.npy", rng.random((400_000, 2), "float32"))
    np.save("h.npy", rng.uniform(0.002, 0.004, 400_000))
    subprocess.run([sys.executable, "-c", JOB, "unbroken.h5"], check=True)
    assert subprocess.run([sys.executable, "-c", JOB, "killed.h5"], check=False).returncode == -signal.SIGKILL
    assert 0 < cqsa.status("killed.h5").done_pairs < cqsa.status("killed.h5").pairs
    assert verify_partial("killed.h5", rows=4).passed
    folder = JobFolder("killed.h5")
    record = require_job(folder)
    assert record.problem["skipping"]["bins"]  # a new search in an ample budget would have more
    shutil.copytree("killed.h5.job", "saved")
    with h5py.File("unbroken.h5") as unbroken:
        expected = unbroken["lse"][...]
    for memory, searches_again in (("8MiB", False), ("1GiB", False), ("1GiB", True)):
        if searches_again:
            os.remove(record.paths(folder).findings)
        np.testing.assert_array_equal(cqsa.resume("killed.h5", memory=memory)[...], expected)
        assert cqsa.verify("killed.h5", rows=4).passed
        os.remove("killed.h5")
        shutil.copytree("saved", "killed.h5.job")


@pytest.mark.slow
@pytest.mark.parametrize("has_segments", [False, True])
def test_a_series_is_sorted_if_its_table_exceeds_the_budget(tmp_path, has_segments):
    count = 600_000
    x = np.arange(count, dtype="float32")[:, None]
    radii = np.random.default_rng(0).integers(1, 9, count) + 0.5
    score = radius_score(lambda squares, h: np.where(squares < h * h, 0, -np.inf), radii)
    mask = cqsa.segments(np.arange(count) // (count // 2)) if has_segments else None
    result = cqsa.log_sum_exp(x, x, score=score, mask=mask, device="cpu", memory="7MiB", out=tmp_path / "out.h5")
    inner = slice(10, count // 2 - 10)
    np.testing.assert_allclose(np.exp(result[inner]), 2 * radii[inner], rtol=1e-5)
