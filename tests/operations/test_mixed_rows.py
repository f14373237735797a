"""``map_rows`` refuses a function whose result for a row depends on other rows, and no function that only seems to."""

import os

import h5py
import numpy as np
import pytest

import cqsa_arrays as cqsa

X = np.random.default_rng(0).standard_normal((5000, 16), dtype="f4")
WEIGHTS = np.random.default_rng(1).standard_normal((16, 300), dtype="f4")
REFUSAL = "depends on the other rows"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def centred(rows):
    return rows - rows.mean(axis=0)


@pytest.mark.parametrize(
    "function",
    [
        centred,
        lambda rows: rows / np.abs(rows).max(),
        lambda rows: rows.cumsum(axis=0),
        lambda rows: np.gradient(rows, axis=0),
        lambda rows: rows[::-1],
        lambda rows: rows > rows.mean(axis=0),
        lambda rows: rows.argsort(axis=0),
        lambda rows: np.subtract(rows, rows.mean(axis=0), out=rows),
    ],
)
def test_a_function_that_mixes_rows_is_refused_before_a_file_is_made(function):
    with pytest.raises(cqsa.ArgumentError, match=REFUSAL):
        cqsa.map_rows(function, X, out="out.h5")
    assert not os.listdir()


@pytest.mark.parametrize("x", [X[:2], X[:3], X[:4], X[:5], X[:, 0], np.vstack([0 * X, X]), np.arange(10**5)])
def test_the_advice_gives_the_value(x):
    with pytest.raises(cqsa.ArgumentError, match=r"mean = x.mean\(axis=0\), and pass lambda rows: rows - mean"):
        cqsa.map_rows(centred, x)
    mean = x.mean(axis=0)
    np.testing.assert_array_equal(cqsa.map_rows(lambda rows: rows - mean, x), x - mean)


def test_the_second_array_and_a_chunked_file_are_tried_too():
    with h5py.File("x.h5", "w") as file:
        file.create_dataset("x", data=X, chunks=(2, 16))
    with pytest.raises(cqsa.ArgumentError, match=REFUSAL):
        cqsa.map_rows(lambda a, b: a + centred(b), X, "x.h5:/x")


def softmax_with_one_maximum(rows):
    weights = np.exp(rows - rows.max())
    return weights / weights.sum(axis=-1, keepdims=True)


def root_by_iteration(rows):
    root = np.ones_like(rows)
    while np.abs(root * root - np.abs(rows) - 1).max() > 1e-4:
        root = (root + (np.abs(rows) + 1) / root) / 2
    return root


@pytest.mark.parametrize(
    "function",
    [
        softmax_with_one_maximum,
        root_by_iteration,
        lambda rows: rows @ WEIGHTS,
        lambda rows: (rows - rows.max()) + rows.max() - rows,
        lambda rows: np.where(rows > 0, rows, np.nan),
    ],
)
def test_last_bits_may_depend_on_the_block(function):
    np.testing.assert_allclose(cqsa.map_rows(function, X), function(X), atol=1e-4)


@pytest.mark.parametrize("seed", range(20))
def test_a_function_may_draw_random_numbers(seed):
    rng = np.random.default_rng(seed)
    is_kept = cqsa.map_rows(lambda rows: rng.random(len(rows)) < 0.9, X)
    assert 0.85 < is_kept.mean() < 0.95
    noise = cqsa.map_rows(lambda rows: np.random.default_rng(seed).normal(size=rows.shape), X)
    assert 0.9 < noise.std() < 1.1
