"""A call finds the intervals of ids that a condition compares, without an array that has an entry for each token."""

import tracemalloc

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.scoring.expressions.tree import Table
from cqsa_arrays.scoring.masking import segment_intervals, tables
from cqsa_arrays.scoring.masking.condition import as_mask
from cqsa_arrays.scoring.masking.patterns import TILE
from cqsa_arrays.scoring.masking.segment_ids import RunsOfIds
from cqsa_arrays.scoring.masking.segment_intervals import ComputedIds, common_segments, computed_segments
from cqsa_arrays.scoring.masking.visible import resolved
from cqsa_arrays.scoring.ranges import Range


def drawn_ids(rng):
    """Return ids in runs of any length, which are scattered everywhere, or only within a drifting band."""
    tokens = int(rng.integers(300, 3000))
    lengths = rng.integers(1, rng.choice([2, 5, 700]), tokens)
    ids = rng.integers(-3, rng.choice([2, 40, 5000]), tokens) + np.arange(tokens) // rng.choice([50, 10**6])
    return ids.repeat(lengths)[:tokens]


def test_slices_give_the_intervals_of_whole_arrays(monkeypatch):
    monkeypatch.setattr(segment_intervals, "SLICE_TOKENS", 2 * TILE)
    rng = np.random.default_rng(0)
    kinds = set()
    for _ in range(60):
        queries = drawn_ids(rng)
        keys = queries if rng.random() < 0.5 else drawn_ids(rng)
        of_queries = ComputedIds(("table", "query", Table(queries)), len(queries))
        of_keys = ComputedIds(("table", "key", Table(keys)), len(keys))
        expected = common_segments(RunsOfIds.of(queries[None]), RunsOfIds.of(keys[None]))
        assert computed_segments(of_queries, of_keys) == expected
        kinds.add(expected.is_exact)
    assert kinds == {True, False}


@pytest.mark.parametrize("form", ["segments", "inverse", "causal", "entries", "function"])
def test_scattered_ids_take_little_memory_in_a_call(form):
    tokens = 400_000
    ids = np.random.default_rng(1).integers(7, size=(2, tokens))
    table = cqsa.table(ids[0])
    mask = {
        "segments": lambda: cqsa.segments(ids[0]),
        "inverse": lambda: ~cqsa.segments(ids[0]),
        "causal": lambda: cqsa.segments(ids[0], ids[1]) & cqsa.causal(),
        "entries": lambda: cqsa.segments(ids),
        "function": lambda: as_mask(lambda query, key: table[query] == table[key]),
    }[form]()
    tracemalloc.start()
    try:
        resolved(mask, {"batch": 2, "head": 1, "query": tokens, "key": tokens})
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 2 << 20


@pytest.mark.parametrize("seed", range(20))
def test_pairs_on_the_diagonal_are_counted(seed):
    rng = np.random.default_rng(seed)
    tokens = 90
    left, right, length = rng.integers(tokens // 2, size=3).tolist()
    window = cqsa.window(left % 3, right, offset=int(rng.integers(-3, 4)))
    mask = cqsa.segments(*rng.integers(3, size=(2, 9)).repeat(10, axis=1)) & (~window if seed % 2 else window)
    mask &= cqsa.lengths(tokens - length)
    intervals = resolved(mask, {"batch": 1, "head": 1, "query": tokens, "key": tokens}) if seed % 2 else mask
    rows = Range(3, tokens - 2)
    expected = sum(intervals.pairs(row, row) for row in rows.split(1))
    assert tables.diagonal_pairs([layer.table for layer in intervals.layers], rows) == expected
