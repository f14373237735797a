"""A query with NaN has no neighbours. ``verify`` and ``compare`` ignore the index of a NaN score."""

import shutil

import h5py
import numpy as np
import pytest
from support.whole_calls import by_executor

import cqsa_arrays as cqsa

DISTANCE = cqsa.laplacian(1)


@pytest.fixture(autouse=True)
def _in_new_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def drawn_call(seed, queries=70, keys=50):
    rng = np.random.default_rng(seed)
    q = rng.random((2, queries, 3)).astype(rng.choice(["f2", "f4", "f8"]))
    k = rng.random((1, keys, 3)).astype(q.dtype)
    has_nan = rng.random((2, queries)) < 0.2
    q[has_nan, rng.integers(3)] = np.nan
    keywords = [{"score": DISTANCE}, {"causal": True}, {"score": DISTANCE, "mask": rng.random(keys) < 0.5}][seed % 3]
    return q, k, int(rng.choice([1, 5, 60])), keywords, has_nan


def assert_no_neighbours(result, q, k, count, keywords, has_nan):
    scores, indices = (array[...] for array in result)
    clean_scores, clean_indices = cqsa.top_k(np.nan_to_num(q), k, count, **keywords)
    np.testing.assert_array_equal(indices, np.where(has_nan[..., None], -1, clean_indices))
    np.testing.assert_array_equal(np.isnan(scores), has_nan[..., None] & (clean_scores > -np.inf))


@pytest.mark.parametrize("seed", range(6))
def test_on_every_route(seed):
    q, k, count, keywords, _ = call = drawn_call(seed)
    for _ in range(3):
        assert_no_neighbours(cqsa.top_k(q, k, count, **keywords), *call)
    with by_executor():
        result = cqsa.top_k(q, k, count, **keywords)
    assert_no_neighbours(result, *call)
    assert cqsa.verify(result, cqsa.top_k, q, k, count, **keywords).passed
    for out, options in (("a.h5", {"chunks": 3}), ("b.h5", {"durable": True, "chunks": 7, "lanes": 2})):
        assert_no_neighbours(cqsa.top_k(q, k, count, **keywords, out=out, options=cqsa.Options(**options)), *call)


@pytest.mark.parametrize("out", [None, "out.h5"])
def test_in_a_tree(out):
    q, k, _, keywords, has_nan = drawn_call(0, queries=20_000, keys=20_000)
    assert_no_neighbours(cqsa.top_k(q, k, 4, **keywords, out=out), q, k, 4, keywords, has_nan)


def test_a_formula_that_is_nan_for_one_pair_names_its_key():
    x = np.arange(4.0)[:, None]
    _, indices = cqsa.top_k(x[:1], x, 1, score=lambda squared_distance: np.sqrt(5 - squared_distance))
    assert indices.tolist() == [[3]]


def test_checks_ignore_only_the_index_of_nan():
    q, k, _, keywords, has_nan = drawn_call(0)
    np.save("q.npy", q)
    np.save("k.npy", k)
    scores, indices = (array[...] for array in cqsa.top_k("q.npy", "k.npy", 5, **keywords, out="new.h5"))

    def verdicts(other_scores, other_indices):
        shutil.copy("new.h5", "other.h5")
        with h5py.File("other.h5", "r+") as file:
            file["scores"][...] = other_scores
            file["indices"][...] = other_indices
        other = other_scores.copy(), other_indices
        reports = cqsa.verify("other.h5", rows=70), cqsa.compare("other.h5", "new.h5")
        return {report.verdict for report in (*reports, cqsa.compare(other, (scores, indices)))}

    assert verdicts(scores, np.where(has_nan[..., None], np.arange(5), indices)) == {"passed"}  # as in 0.13.0
    assert verdicts(scores, np.where(has_nan[..., None], np.arange(5), -1)) == {"failed"}
    assert verdicts(np.where(indices == 7, np.nan, scores), np.where(indices == 7, -1, indices)) == {"failed"}
    assert verdicts(np.nan_to_num(scores, nan=-np.inf), indices.copy()) == {"failed"}


@pytest.mark.parametrize(("indices", "is_only_order"), [([1, 0, 2], True), ([1, 0, 3], False), ([1, 1, 2], False)])
def test_verify_says_if_only_the_order_of_ties_is_wrong(indices, is_only_order):
    keys = np.array([[1.0], [1.0], [2.0], [3.0]])
    result = np.array([[-1.0, -1.0, -2.0]]), np.array([indices])
    report = cqsa.verify(result, cqsa.top_k, np.zeros((1, 1)), keys, 3, score=DISTANCE)
    assert report.verdict == "failed"
    assert ("1 of them differ only in the order of their ties" in str(report)) == is_only_order
