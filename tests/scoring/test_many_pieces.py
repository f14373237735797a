"""Masks of very many pieces are processed in slices: with the same answers, and in bounded memory."""

import tracemalloc

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.scoring.masking import tables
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
    def refuse(table):
        raise MemoryError("Unable to allocate 381. MiB")

    segments = cqsa.segments([0, 0, 1])
    monkeypatch.setattr(tables, "simplified", refuse)
    for build in (
        lambda: cqsa.segments([0, 0, 1]),
        lambda: cqsa.block_sparse(np.eye(3, dtype=bool), 4),
        lambda: segments & cqsa.causal(),
    ):
        with pytest.raises(cqsa.BudgetError, match=r"mask: .* fewer segments"):
            build()
