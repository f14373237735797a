"""``top_k`` refuses a key with NaN that a query sees, on every route, and nothing else."""

import os

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.cli.main import main

RNG = np.random.default_rng(0)
Q = RNG.standard_normal((2, 4, 50, 3))
K = RNG.standard_normal((2, 2, 70, 3))
BAD = K.copy()
BAD[1, 1, 40, 1] = np.nan
ROUTES = {
    "whole": {},
    "blocks": {"options": cqsa.Options(chunks=3)},
    "lanes": {"options": cqsa.Options(lanes=2)},
    "file": {"out": "out.h5"},
    "job": {"out": "out.h5", "options": cqsa.Options(durable=True)},
    "job in lanes": {"out": "out.h5", "options": cqsa.Options(durable=True, lanes=3)},
}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("dtype", ["f2", "f8"])
def test_a_key_that_is_seen_is_refused(route, dtype):
    cqsa.top_k(Q.astype(dtype), K.astype(dtype), 2, score=cqsa.laplacian(1))  # the next call may come from the cache
    for _ in range(2):
        with pytest.raises(cqsa.ArgumentError, match=r"^k: key 40 has NaN"):
            cqsa.top_k(Q.astype(dtype), BAD.astype(dtype), 2, score=cqsa.laplacian(1), **ROUTES[route])
        assert not os.path.exists("out.h5")


@pytest.mark.parametrize("route", ROUTES)
def test_hidden_keys_and_nan_queries_pass(route):
    q = Q.copy()
    q[1, 3, 5] = np.nan
    is_valid = np.arange(70) != 40
    scores, indices = map(np.array, cqsa.top_k(q, BAD, 2, mask=is_valid, **ROUTES[route]))
    assert np.isnan(scores).sum() == 2
    np.testing.assert_array_equal(indices, cqsa.top_k(q, K, 2, mask=is_valid)[1])


@pytest.mark.parametrize(
    "keywords",
    [{"mask": cqsa.causal(-10)}, {"bias": np.where(np.arange(70) == 40, -np.inf, 0)}],
    ids=["causal", "bias"],
)
def test_other_ways_to_hide_the_key_pass(keywords):
    np.testing.assert_array_equal(cqsa.top_k(Q, BAD, 2, **keywords), cqsa.top_k(Q, K, 2, **keywords))


def test_the_command_does_not_advise_to_resume(capsys):
    np.save("q.npy", Q)
    np.save("k.npy", BAD)
    assert main(["top-k", "--q", "q.npy", "--k", "k.npy", "--count", "2", "-o", "out.h5"]) != 0
    message = capsys.readouterr().err
    assert "key 40 has NaN" in message
    assert "resume" not in message


def test_the_advice_works():
    k = BAD[1, 1]
    for given in (k, np.ma.masked_invalid(k)):
        with pytest.raises(cqsa.ArgumentError, match=r"mask=~np.isnan\(k\).any\(axis=-1\)"):
            cqsa.top_k(k[:30], given, 1, score=cqsa.laplacian(1))
    _, indices = cqsa.top_k(k[:30], k, 1, score=cqsa.laplacian(1), mask=~np.isnan(k).any(axis=-1))
    assert indices.ravel().tolist() == list(range(30))
    with pytest.raises(cqsa.ArgumentError, match="Give patches a fill"):
        cqsa.top_k(cqsa.patches(k, 3), cqsa.patches(k, 3), 1)
    cqsa.top_k(cqsa.patches(k, 3, fill=0), cqsa.patches(k, 3, fill=0), 1)
