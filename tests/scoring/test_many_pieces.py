"""Masks of very many pieces are processed in slices: with the same answers, and in bounded memory."""

import tracemalloc
from contextlib import suppress

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.scoring.masking import intervals, tables
from cqsa_arrays.scoring.ranges import Range


@pytest.mark.parametrize("seed", range(4))
def test_slices_give_the_answers_of_a_dense_mask(seed, monkeypatch):
    monkeypatch.setattr(tables, "SLICE_PIECES", 3)
    rng = np.random.default_rng(seed)
    queries, keys = (np.repeat(rng.permutation(60) % 45, rng.integers(1, 5, 60)) for _ in range(2))
    mask = cqsa.segments(queries, keys) & cqsa.causal(offset=40)
    dense = (queries[:, None] == keys) & np.tri(len(queries), len(keys), 40, dtype=bool)
    for rows in (Range(0, len(queries)), Range(17, 90), Range(5, 6), Range(8, 8)):
        assert mask.pairs(rows, Range(10, 100)) == dense[rows.slice, 10:100].sum()
        seen = [key for run in mask.runs(rows) for key in range(run.start, run.stop)]
        assert seen == np.flatnonzero(dense[rows.slice].any(axis=0)).tolist()


@pytest.mark.parametrize("max_runs", [1, 16])
def test_the_runs_of_blocks_give_those_of_any_rows(max_runs, monkeypatch):
    monkeypatch.setattr(intervals, "BLOCK_PIECES", 3)
    monkeypatch.setattr(intervals, "MAX_ANSWERS", max_runs)
    rng = np.random.default_rng(0)
    for _ in range(20):
        mask = intervals.Pieces(random_table(rng))
        for _ in range(20):
            rows = Range(*sorted(rng.integers(0, 70, 2).tolist()))
            assert mask.runs(rows) == tables.runs([mask.table], rows)


def test_the_runs_of_many_rows_look_at_few_pieces(monkeypatch):
    mask = cqsa.segments(np.arange(100_000))
    mask.runs(Range(0, 1))
    rows_seen = []
    runs = tables.runs
    monkeypatch.setattr(tables, "runs", lambda layers, rows: (rows_seen.append(len(rows)), runs(layers, rows))[1])
    assert mask.runs(Range(5, 99_000)) == (Range(5, 99_000),)
    assert sum(rows_seen) <= 2 * intervals.BLOCK_PIECES


def random_table(rng):
    """Return a table of 60 rows with flat, sloped and empty pieces. In half of the draws, no bound falls."""
    starts = np.append(0, np.sort(rng.choice(np.arange(1, 60), 15, replace=False)))
    slopes = rng.integers(0, 2, (2, 16))
    low = rng.integers(-5, 40, 16)
    high = low + rng.integers(-2, 25, 16)
    if rng.random() < 0.5:
        low = starts + rng.integers(-9, 0)
        high = np.where(rng.random(16) < 0.2, low - 99, low + 2)
    table = np.stack([starts, low - slopes[0] * starts, slopes[0], high - slopes[1] * starts, slopes[1]])
    table[tables.START, 0] = -tables.END
    return tables.simplified(table)


def booleans(table):
    low, high = tables.bounds(table, Range(0, 60))[:, :, None]
    return (low <= np.arange(60)) & (np.arange(60) < high)


def all_operations(one, other):
    results = [tables.common(one, other), *tables.outside(one), tables.envelope([one, other], Range(0, 60))]
    with suppress(ValueError):
        results.append(tables.transposed(one))
    return results


@pytest.mark.parametrize("slice_pieces", [1, 2, 5])
def test_tables_do_not_depend_on_their_slices(slice_pieces, monkeypatch):
    rng = np.random.default_rng(slice_pieces)
    pairs = [(random_table(rng), random_table(rng)) for _ in range(40)]
    whole = [all_operations(*pair) for pair in pairs]
    monkeypatch.setattr(tables, "SLICE_PIECES", slice_pieces)
    transposes = 0
    for (one, other), expected in zip(pairs, whole, strict=True):
        results = all_operations(one, other)
        assert [table.tolist() for table in results] == [table.tolist() for table in expected]
        common, before, after, _, *transposed = map(booleans, results)
        np.testing.assert_array_equal(common, booleans(one) & booleans(other))
        np.testing.assert_array_equal(before | after, ~booleans(one))
        for shown in transposed:
            np.testing.assert_array_equal(shown, booleans(one).T)
            transposes += 1
    assert 10 <= transposes <= 30


def test_an_intersection_that_equals_an_operand_is_no_copy(monkeypatch):
    monkeypatch.setattr(tables, "SLICE_PIECES", 3)
    table = cqsa.segments(np.arange(40) // 2).table
    assert tables.common(cqsa.lengths(50).table, table) is table


def test_planning_many_segments_takes_less_memory_than_their_table():
    tokens = 400_000
    mask, x = cqsa.segments(np.arange(tokens)), np.broadcast_to(np.zeros(4, "float32"), (tokens, 4))
    cqsa.plan(x[:9], x[:9], x[:9], device="cpu")  # imports
    tracemalloc.start()
    try:
        assert cqsa.plan(x, x, x, mask=mask, memory="64MiB", device="cpu").problem.pairs == tokens
        assert tracemalloc.get_traced_memory()[1] < mask.table.nbytes
    finally:
        tracemalloc.stop()


def test_a_mask_that_does_not_fit_in_memory_is_refused_by_name(monkeypatch):
    def refuse(*parts):
        raise MemoryError("Unable to allocate 381. MiB")

    segments = cqsa.segments([0, 0, 1])
    monkeypatch.setattr(tables, "FEW_PIECES", 0)  # these tables stand for long ones
    monkeypatch.setattr(tables, "of_parts", refuse)
    for build in (
        lambda: cqsa.segments([0, 0, 1]),
        lambda: cqsa.block_sparse(np.eye(3, dtype=bool), 4),
        lambda: segments & cqsa.causal(),
    ):
        with pytest.raises(cqsa.BudgetError, match=r"mask: .* fewer segments"):
            build()
