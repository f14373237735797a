"""Random calls with queries that have no weight, and their results by the formula."""

from typing import Any, NamedTuple

import numpy as np

import cqsa_arrays as cqsa


def compact(squared_distance):
    return np.log(np.maximum(1 - squared_distance, 0))


class Case(NamedTuple):
    """The ``arrays`` and ``keywords`` of a call, its ``expected`` result, and the rows that are hidden as queries."""

    arrays: tuple[np.ndarray, ...]
    keywords: dict[str, Any]
    expected: np.ndarray
    is_hidden: np.ndarray

    def check(self, result):
        result = np.asarray(result.get() if hasattr(result, "get") else result[...]).astype("f8")
        np.testing.assert_allclose(result, self.expected, rtol=0, atol=0.02, equal_nan=True)
        assert not result[self.is_hidden].any()


def drawn_case(seed, queries=70, keys=90, dtype="f4"):
    """Each batch entry has a query whose keys are all hidden. Most cases also have hidden queries."""
    rng = np.random.default_rng(seed)
    batch, heads, value_dim = 2, 2, int(rng.choice([1, 3, 19]))
    q = rng.integers(0, 16, (batch, heads, queries, 2)) / 4
    k = rng.integers(0, 8, (batch, 1, keys, 2)) / 4
    v = 1 + rng.integers(0, 8, (batch, 1, keys, value_dim)) / 8
    squares = ((q[:, :, :, None] - k[:, :, None]) ** 2).sum(-1)
    score, weights = [(cqsa.gaussian(1), np.exp(-squares / 2)), (compact, np.maximum(1 - squares, 0))][seed % 2]

    i, j = np.ogrid[:queries, :keys]
    ids = np.where(np.arange(queries) == 1, 7, 0)
    pairs = (rng.random((batch, 1, queries, keys)) < 0.5) & (i != 1)
    mask, shown = [
        (cqsa.window(3, 0, offset=-2), (j <= i - 2) & (j >= i - 5)),
        (cqsa.segments(ids, np.zeros(keys, int)), ids[:, None] == 0 * j),
        (pairs, pairs),
    ][seed // 2 % 3]
    counts = rng.integers(queries // 2, queries, batch)
    column = (rng.random((batch, heads, queries, 1)) < 0.7) | (i == 1)
    of_queries, are_asked = [
        (None, True),
        (cqsa.lengths(keys, queries=int(counts[0])), i < counts[0]),
        (cqsa.lengths(keys, queries=counts), i < counts[:, None, None, None]),
        (column, column),
        (~(cqsa.visible(lambda key: key < 0) | ~column[0, 0]), column[0, 0]),
    ][seed % 5]
    if of_queries is not None:
        mask = cqsa.window(None, None) & mask & of_queries

    weights = weights * shown * are_asked
    with np.errstate(invalid="ignore"):
        expected = weights @ v / weights.sum(-1, keepdims=True)
    is_hidden = ~np.broadcast_to(are_asked, (batch, heads, queries, 1))[..., 0]
    expected[is_hidden] = 0
    assert np.isnan(expected[:, :, 1]).all()
    arrays = tuple(array.astype(dtype) for array in (q, k, v))
    return Case(arrays, {"score": score, "mask": mask}, expected, is_hidden)


def series_with_gap(length=60):
    """Return times, values whose masked gap is longer than the window, and the keywords that hide it."""
    times = np.arange(length, dtype="f4")[:, None]
    is_measured = (times[:, 0] < 20) | (times[:, 0] >= 35)
    values = np.ma.MaskedArray(np.ones_like(times), ~is_measured[:, None])
    return times, values, {"score": cqsa.gaussian(2), "mask": cqsa.window(2, 2) & is_measured}
