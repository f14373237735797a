"""Masks made from arrays, alone and together, against counting by hand."""

from __future__ import annotations

import json
import pickle
from functools import partial
from itertools import product

import numpy as np
import pytest
from hypothesis import assume, given
from hypothesis import strategies as st
from support.cases import random_attention
from support.cover_check import check_cover
from support.effort import examples

import cqsa_arrays as cqsa
from cqsa_arrays.cover import CqsCover, RectangularCover
from cqsa_arrays.scoring.masking.base import Mask
from cqsa_arrays.scoring.masking.condition import intervals_of
from cqsa_arrays.scoring.masking.intervals import Pieces
from cqsa_arrays.scoring.masking.tables import table_of
from cqsa_arrays.scoring.ranges import Cut, Range

QUERIES, KEYS, BATCH, HEADS = 23, 31, 2, 3
ROW, KEY = np.arange(QUERIES)[:, None], np.arange(KEYS)
# A mask, and the pairs that it shows: booleans that broadcast to (batch, heads, queries, keys).
Shown = tuple[Mask, np.ndarray]
offsets, sides = st.integers(-35, 35), st.none() | st.integers(0, 12)
ids = partial(st.lists, st.integers(0, 4))


def per_entry(values: list[int]) -> np.ndarray:
    return np.array(values).reshape(BATCH, 1, 1, 1)


def one_or_each(values: st.SearchStrategy[int]) -> st.SearchStrategy[int | list[int]]:
    return values | st.lists(values, min_size=BATCH, max_size=BATCH)


def shown_numbers(values: int | list[int]) -> np.ndarray:
    return np.array(values) if isinstance(values, int) else per_entry(values)


@st.composite
def causals(draw) -> Shown:
    offset = draw(one_or_each(offsets))
    return cqsa.causal(offset), ROW + shown_numbers(offset) >= KEY


@st.composite
def windows(draw) -> Shown:
    left, right, offset = draw(sides), draw(sides), draw(one_or_each(offsets))
    moved = ROW + shown_numbers(offset) - KEY
    return cqsa.window(left, right, offset=offset), (moved <= (left if left is not None else 99)) & (
        -moved <= (right if right is not None else 99)
    )


@st.composite
def lengths(draw) -> Shown:
    keys, queries = draw(one_or_each(st.integers(0, KEYS))), draw(st.none() | one_or_each(st.integers(0, QUERIES)))
    rows = ROW >= 0 if queries is None else shown_numbers(queries) > ROW
    return cqsa.lengths(keys, queries), rows & (shown_numbers(keys) > KEY)


@st.composite
def segments(draw) -> Shown:
    queries, keys = (draw(ids(min_size=size, max_size=size)) for size in (QUERIES, KEYS))
    if draw(st.booleans()):
        queries = sorted(queries)
        others = draw(ids(min_size=KEYS, max_size=KEYS).map(sorted))
        return cqsa.segments(queries, [keys, others]), np.array(queries)[:, None] == np.array([keys, others])[
            :, None, None
        ]
    return cqsa.segments(queries, np.array(keys, "u1")), np.array(queries)[:, None] == keys


@st.composite
def blocks(draw) -> Shown:
    rows, columns = draw(st.integers(1, 9)), draw(st.integers(1, 12))
    shape = draw(st.sampled_from([(), (HEADS,), (1, HEADS), (BATCH, 1)]))
    shape = (*shape, -(-QUERIES // rows), -(-KEYS // columns))
    visible = np.array(draw(st.lists(st.booleans(), min_size=int(np.prod(shape)), max_size=int(np.prod(shape)))))
    visible = visible.reshape(shape)
    return cqsa.block_sparse(visible, (rows, columns)), visible[..., ROW // rows, KEY // columns]


@st.composite
def global_tokens(draw) -> Shown:
    count = draw(st.integers(0, 20))
    return cqsa.global_tokens(count), (count > ROW) | (count > KEY)


simple = causals() | windows() | lengths() | segments() | blocks() | global_tokens()
both = st.tuples(simple, simple).map(lambda two: (two[0][0] & two[1][0], two[0][1] & two[1][1]))
either = st.tuples(simple, simple).map(lambda two: (two[0][0] | two[1][0], two[0][1] | two[1][1]))
masks = simple | both | either


def pairs_of(mask: Mask) -> np.ndarray:
    """How often the layers of the mask show each pair, by the bounds of each row."""
    found = np.zeros((BATCH, HEADS, QUERIES, KEYS), int)
    for b, h in product(range(BATCH), range(HEADS)):
        found[b, h] = random_attention.pairs_of(mask.of(b, h), QUERIES, KEYS)
    return found


@pytest.mark.slow
@given(masks)
@examples(2000)
def test_each_pair_is_shown_once_or_not_at_all(case: Shown) -> None:
    mask, shown = case
    assert np.array_equal(pairs_of(mask), np.broadcast_to(shown, (BATCH, HEADS, QUERIES, KEYS)))


@given(masks, st.integers(0, QUERIES - 1))
@examples(500)
def test_masks_of_later_rows_and_from_records(case: Shown, first: int) -> None:
    mask, shown = case
    shown = np.broadcast_to(shown, (BATCH, HEADS, QUERIES, KEYS))
    assert np.array_equal(pairs_of(mask.shifted(first))[:, :, : QUERIES - first], shown[:, :, first:])
    transposed = random_attention.pairs_of(mask.transposed().of(1, 2), KEYS, QUERIES)
    assert np.array_equal(transposed, shown[1, 2].T)
    stored = json.loads(json.dumps(mask.to_dict()))
    assert Mask.from_dict(stored) == mask == pickle.loads(pickle.dumps(mask))
    assert hash(Mask.from_dict(stored)) == hash(mask)


@pytest.mark.slow
@given(masks, st.tuples(st.integers(0, QUERIES), st.integers(0, QUERIES)).map(sorted), st.integers(0, KEYS))
@examples(500)
def test_the_whole_mask_shows_what_any_head_sees(case: Shown, rows: list[int], key: int) -> None:
    mask, shown = case
    shown = np.broadcast_to(shown, (BATCH, HEADS, QUERIES, KEYS))
    queries, keys = Range(*rows), Range(key, KEYS)
    assert mask.pairs(queries, keys) >= shown.any((0, 1))[queries.slice, keys.slice].sum()
    for b, h in product(range(BATCH), range(HEADS)):
        assert mask.of(b, h).pairs(queries, keys) == shown[b, h, queries.slice, keys.slice].sum()
        seen = {j for run in mask.of(b, h).runs(queries) for j in range(max(run.start, 0), min(run.stop, KEYS))}
        assert seen >= set(np.flatnonzero(shown[b, h, queries.slice].any(0)).tolist())


@pytest.mark.slow
@given(masks, st.integers(1, 7), st.integers(1, 4))
@examples(500)
def test_covers_hold_each_pair_once(case: Shown, parts: int, tile: int) -> None:
    mask, shown = case[0].of(1, 2), np.broadcast_to(case[1], (BATCH, HEADS, QUERIES, KEYS))[1, 2]
    shown = shown if intervals_of(mask) is mask else random_attention.pairs_of(mask.intervals, QUERIES, KEYS)
    for cover in (CqsCover, RectangularCover):
        assert check_cover(cover(Cut(QUERIES, parts, tile), Cut(KEYS, parts, tile), mask)).counted_pairs == shown.sum()


@given(masks, st.sampled_from(["cqs", "rectangular"]), st.integers(0, 99))
@examples(300)
def test_attention(case: Shown, cover: str, seed: int) -> None:
    mask, shown = case
    assume(shown.any())
    rng = np.random.default_rng(seed)
    q, k, v = (rng.standard_normal((BATCH, HEADS, tokens, 4)) for tokens in (QUERIES, KEYS, KEYS))
    scores = np.where(shown, q @ k.swapaxes(2, 3) / 2, -np.inf)
    weights = np.exp(scores - scores.max(3, initial=-1e9, keepdims=True))
    total = weights.sum(3, keepdims=True)
    out = cqsa.attention(q, k, v, mask=mask, device="cpu", options=cqsa.Options(cover=cover))
    np.testing.assert_allclose(out, weights @ v / np.where(total == 0, 1, total), rtol=1e-12, atol=1e-12)


def test_sparse_matrices_in_compressed_rows() -> None:
    class Csr:
        shape, indptr, indices = (3, 4), np.array([0, 3, 3, 4]), np.array([3, 0, 1, 2])

    dense = np.array([[True, True, False, True], [False] * 4, [False, False, True, False]])
    assert cqsa.block_sparse(Csr(), 8) == cqsa.block_sparse(dense, 8)


@pytest.mark.slow
def test_a_million_segments_of_a_billion_tokens() -> None:
    tokens, starts = Range(0, 1 << 30), np.arange(1 << 20) << 10
    mask = Pieces(table_of(starts, starts, starts + 1000)) & cqsa.window(99, 0)
    row = np.arange(1024)  # of each segment
    assert mask.pairs(tokens, tokens) == (1 << 20) * (np.minimum(row + 1, 1000) - np.maximum(row - 99, 0)).sum()
    assert mask.runs(Range(5000, 6000)) == (Range(4901, 5096), Range(5120, 6000))


def test_the_transpose_of_a_window_is_a_window():
    """GPU kernels then need no bounds for each row."""
    assert cqsa.window(5, 2).transposed() == cqsa.window(2, 5)
    assert cqsa.causal().transposed() == cqsa.window(0, None)
