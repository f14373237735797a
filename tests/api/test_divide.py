"""``divide``: every pair of tokens is in exactly one task, and the tasks give exact attention."""

import pickle
from collections import Counter
from collections.abc import Sequence

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.cover import CqsCover
from cqsa_arrays.division import MAX_CHUNKS, MAX_TOKENS


def assert_exact_cover(tokens, chunks):
    tasks = cqsa.divide(tokens, chunks)
    assert len(tasks) == len(list(tasks)) == chunks
    count = np.zeros((tokens, tokens), int)
    for task in tasks:
        for queries, keys in task.pairs:
            count[queries, keys] += 1
        used = {(chunk.start, chunk.stop) for pair in task.pairs for chunk in pair}
        assert [(chunk.start, chunk.stop) for chunk in task.chunks] == sorted(used)
        assert all(type(start) is type(stop) is int and 0 <= start < stop <= tokens for start, stop in used)
    assert (count == 1).all()


@pytest.mark.parametrize(("tokens", "chunks"), [(1, 1), (9, 1), (9, 2), (7, 7), (100, 13), (100, 14), (1, 7), (5, 21)])
def test_every_pair_of_tokens_is_in_one_task(tokens, chunks):
    assert_exact_cover(tokens, chunks)


def test_random_divisions_are_exact():
    cases = np.random.default_rng(0).integers(1, (120, 60), (40, 2))
    reached = Counter("empty chunks" if tokens < chunks else "uneven" for tokens, chunks in cases if tokens % chunks)
    assert min(reached["empty chunks"], reached["uneven"]) >= 5
    for tokens, chunks in cases:  # NumPy integers
        assert_exact_cover(tokens, chunks)


@pytest.mark.parametrize("causal", [False, True])
def test_merged_tasks_equal_the_formula(causal):
    q, k, v = np.random.default_rng(0).standard_normal((3, 100, 16))
    partial = {}
    for task in cqsa.divide(100, 7):
        for queries, keys in task.pairs:
            mask = cqsa.causal(offset=queries.start - keys.start) if causal else None
            block = cqsa.statistics(q[queries], k[keys], v[keys], mask=mask)
            if queries.start in partial:
                block = cqsa.merge(partial[queries.start], block)
            partial[queries.start] = block
    out = np.concatenate([partial[start].output() for start in sorted(partial)])
    weights = np.exp(q @ k.T / 4)
    if causal:
        weights = np.tril(weights)
    np.testing.assert_allclose(out, weights @ v / weights.sum(axis=1, keepdims=True), atol=1e-13)


def test_only_the_tasks_that_are_asked_for_are_made(monkeypatch):
    made = []
    make = CqsCover.task
    monkeypatch.setattr(CqsCover, "task", lambda cover, index: made.append(index) or make(cover, index))
    task = cqsa.divide(10**9, 757)[100:][-1]
    assert made == [756]
    assert (len(task.chunks), len(task.pairs)) == (28, 757)
    assert task.chunks[-1].stop == 10**9


@pytest.mark.slow
def test_the_largest_division_does_not_overflow():
    task = cqsa.divide(MAX_TOKENS, MAX_CHUNKS)[-1]
    assert len(task.pairs) == MAX_CHUNKS
    assert task.chunks[-1] == slice(MAX_TOKENS - MAX_TOKENS // MAX_CHUNKS, MAX_TOKENS)


def test_the_tasks_are_a_sequence_that_workers_can_share():
    tasks = cqsa.divide(1000, 13)
    listed = list(tasks)
    assert isinstance(tasks, Sequence)
    assert tasks[-2] == tasks[np.int64(11)] == listed[11] != listed[10]
    assert list(pickle.loads(pickle.dumps(tasks[1::4]))) == listed[1::4]
    assert pickle.loads(pickle.dumps(listed[3])) == listed[3]
    assert repr(tasks[1::4]) == "<Division of 1,000 tokens in 13 chunks: 3 tasks>"
    for index in 13, -14:
        with pytest.raises(IndexError, match=f"no task {index} in a division of 13 tasks"):
            tasks[index]


@pytest.mark.parametrize("value", [0, -1, 7.0, "7", None, True, [7], 2**42 + 1], ids=repr)
@pytest.mark.parametrize("argument", ["tokens", "chunks"])
def test_bad_arguments_are_named(argument, value):
    with pytest.raises(cqsa.ArgumentError, match=f"^{argument}: found "):
        cqsa.divide(**{"tokens": 100, "chunks": 7, argument: value})
