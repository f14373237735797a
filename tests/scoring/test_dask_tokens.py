"""Dask gives masks and scores the same key only if they mean the same."""

import pickle

import dask
import numpy as np
import pandas as pd
import pytest
from dask.base import tokenize

import cqsa_arrays as cqsa

MAKERS = {
    "segments": lambda labels: cqsa.segments(pd.Series([0, 0, 1], labels)),
    "lengths": lambda labels: cqsa.lengths(pd.Series([1, 2, 3], labels)),
    "causal": lambda labels: cqsa.causal(pd.Series([1, 2, 3], labels)),
    "window": lambda labels: cqsa.window(2, 0, offset=pd.Series([1, 1, 1], labels)),
    "combined": lambda labels: ~cqsa.segments(pd.Series([0, 0, 1], labels)) & cqsa.causal(),
    "with an array": lambda labels: cqsa.segments(pd.Series([0, 0, 1], labels)) & np.eye(3, dtype=bool),
    "gaussian": lambda labels: cqsa.gaussian(pd.Series([1.0, 2, 3], labels)),
    "alibi": lambda labels: cqsa.alibi(pd.Series([1.0, 2, 3], labels)),
    "sum": lambda labels: cqsa.alibi(pd.Series([1.0, 2, 3], labels)) + cqsa.relative_bias(np.ones((3, 5))),
}


@pytest.mark.parametrize("make", MAKERS.values(), ids=MAKERS)
def test_keys_follow_the_labels(make):
    first = make(list("abc"))
    assert tokenize(first) != tokenize(make(list("cab")))
    assert tokenize(first) == tokenize(make(list("abc")))
    assert tokenize(pickle.loads(pickle.dumps(first))) != tokenize(make(list("cab")))


def test_keys_follow_the_values():
    plain = [cqsa.causal(), cqsa.causal(1), cqsa.window(1, 1), cqsa.lengths([1, 2]), cqsa.lengths([2, 1])]
    plain += [cqsa.segments([0, 0, 1]), cqsa.segments([0, 1, 1]), cqsa.gaussian(1), cqsa.gaussian(2), cqsa.laplacian(1)]
    assert len(set(map(tokenize, plain))) == len(plain)


def test_a_long_chain_has_a_key():
    mask = MAKERS["segments"](list("abc"))
    for _ in range(300):
        mask = mask & cqsa.causal()
    assert tokenize(mask) != tokenize(mask & cqsa.causal(-1))


def test_pure_tasks_return_their_own_results():
    rng = np.random.default_rng(0)
    table = pd.DataFrame(rng.standard_normal((12, 2)))
    groups = [pd.Series(np.arange(12) // 4, rng.permutation(12)) for _ in range(3)]
    tasks = [dask.delayed(cqsa.attention, pure=True)(*[table] * 3, mask=cqsa.segments(ids)) for ids in groups]
    for out, ids in zip(dask.compute(*tasks, scheduler="synchronous"), groups, strict=True):
        same_group = np.equal.outer(*[ids.sort_index().to_numpy()] * 2)
        np.testing.assert_allclose(out, cqsa.attention(*[table.to_numpy()] * 3, mask=same_group))
