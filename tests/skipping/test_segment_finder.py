"""The segments of a mask are found, proved and held in memory that does not grow with the tokens."""

import tracemalloc

import numpy as np
import pytest

import cqsa_arrays as cqsa
from cqsa_arrays.scoring.masking.condition import as_mask
from cqsa_arrays.scoring.masking.segment_ids import RunsOfIds
from cqsa_arrays.scoring.masking.visible import resolved
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.skipping import sortability
from cqsa_arrays.skipping.inputs.visibility import Visibility
from cqsa_arrays.skipping.segments import finder, token_segments
from cqsa_arrays.skipping.segments.finder import SegmentFinder
from cqsa_arrays.storage import describe_argument
from cqsa_arrays.storage.sources.inputs import Inputs

TOKENS = 2_000_000
ROOM_BYTES = 2 << 20
OTHERS = ~cqsa.window(0, 0)


def finder_of(mask, tokens, batch=1):
    x = describe_argument(np.broadcast_to(np.float32(0), (batch, 1, tokens, 2)), "q").tokens()
    return SegmentFinder(Visibility.of(mask, Inputs(q=x, k=x), "float32"), cqsa.gaussian(1))


def ids_of(form, rng, tokens):
    if form == "scattered":
        return rng.integers(8, size=tokens)
    return np.sort(rng.integers(8 if form == "consecutive" else 24, size=tokens)) % 8


def traced(function):
    """Return the result of a ``function``, the memory that remains, and the peak."""
    tracemalloc.start()
    try:
        return function(), *tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("case", ["plain", "others", "padding", "key ids", "entries"])
@pytest.mark.parametrize(
    "form", ["consecutive", *(pytest.param(form, marks=pytest.mark.slow) for form in ("recurring", "scattered"))]
)
def test_millions_of_tokens_take_little_memory(form, case):
    rng = np.random.default_rng(0)
    queries = np.array([ids_of(form, rng, TOKENS) for _ in range(2 if case == "entries" else 1)])
    keys = ids_of(form, rng, TOKENS)[None] if case == "key ids" else queries
    mask = cqsa.segments(queries, keys)
    if case in ("others", "padding"):
        mask &= OTHERS if case == "others" else cqsa.lengths(TOKENS - 1000, TOKENS - 1000)
    finder = finder_of(mask, TOKENS, len(queries))

    def find():
        assert finder.mask_fits(ROOM_BYTES)
        return finder.of_mask.pairs(-1)

    pairs, held_bytes, peak_bytes = traced(find)
    assert peak_bytes < ROOM_BYTES
    assert held_bytes < 100_000
    found = finder.of_mask
    assert found.held_bytes < 1000
    assert found.hides_own == (case == "others")
    if case != "padding":
        assert found.allow_one_order == (case != "key ids")
        np.testing.assert_array_equal(pairs, np.bincount(queries[-1]) * np.bincount(keys[-1]))
        for axis, ids in (("query", queries), ("key", keys)):
            assert found.of_tokens(axis, -1)[5:-7].dtype == np.int32
            np.testing.assert_array_equal(found.of_tokens(axis, -1)[5:-7], ids[-1, 5:-7])


@pytest.mark.parametrize("case", ["pieces", "ids", "guess"])
def test_the_search_stops_before_it_exceeds_its_room(case):
    tokens = np.arange(400_000)
    mask = {
        "pieces": lambda: cqsa.segments(tokens // 8),
        "ids": lambda: cqsa.segments(tokens % 40_000),
        "guess": lambda: cqsa.window(9, 9) & OTHERS,
    }[case]()
    finder = finder_of(mask, len(tokens))
    fits, _, peak_bytes = traced(lambda: finder.mask_fits(ROOM_BYTES))
    assert not fits
    assert peak_bytes < ROOM_BYTES
    assert (finder.of_mask is None) == (case == "guess")
    assert not finder.mask_fits(ROOM_BYTES)  # whatever has been found since


@pytest.mark.parametrize("seed", range(12))
def test_equal_pairs_are_counted_across_slices(monkeypatch, seed):
    monkeypatch.setattr(token_segments, "TOKENS_AT_ONCE", 37)
    rng = np.random.default_rng(seed)
    queries, keys = (rng.integers(5, size=tokens, dtype=np.int32) for tokens in rng.integers(200, 400, 2))
    left, right = rng.integers(150, size=2).tolist()
    mask = ~cqsa.window(left, right) & cqsa.lengths(185)
    rows, columns = np.ogrid[: len(queries), : len(keys)]
    is_visible = ((columns < rows - left) | (columns > rows + right)) & (columns < 185)
    if seed % 2:  # bounds beyond the last key
        mask = cqsa.window(left, None) & OTHERS
        is_visible = (columns >= rows - left) & (columns != rows)
    intervals = resolved(mask, {"batch": 1, "head": 1, "query": len(queries), "key": len(keys)})
    pairs = finder._equal_pairs(intervals, token_segments.Segments.of_entry(queries, keys, 5))
    assert pairs == np.count_nonzero(is_visible & (queries[:, None] == keys))


@pytest.mark.parametrize("seed", range(12))
def test_stretches_of_ids_are_guessed_and_counted_like_single_rows(monkeypatch, seed):
    monkeypatch.setattr(token_segments, "TOKENS_AT_ONCE", 37)
    rng = np.random.default_rng(seed)
    ids = rng.integers(3, size=12).repeat(rng.integers(10, 40, 12))
    tokens = np.arange(len(ids))
    left, right = rng.integers(20, size=2).tolist()
    differences = tokens - tokens[:, None]
    is_visible = (ids[:, None] == ids) & ((differences < -left) | (differences > right))
    lengths = {"batch": 1, "head": 1, "query": len(ids), "key": len(ids)}
    intervals = resolved(cqsa.segments(ids) & ~cqsa.window(left, right), lengths)

    guess = finder._first_tokens(intervals, Range(5, len(ids)), len(ids))
    np.testing.assert_array_equal(guess, (is_visible | (differences == 0)).argmax(axis=1)[5:])
    others = np.roll(ids, 7)
    stretches = RunsOfIds.of(others[None])
    pairs = finder._equal_pairs(intervals, token_segments.of_stretches(stretches, stretches))
    assert pairs == np.count_nonzero(is_visible & (others[:, None] == others))


def test_the_work_does_not_grow_with_the_rows_times_the_stretches(monkeypatch):
    visits = []
    each_place = finder._each_place

    def counted(is_chosen, starts, stops):
        visits.append((stops - starts)[is_chosen].sum())
        return each_place(is_chosen, starts, stops)

    monkeypatch.setattr(finder, "_each_place", counted)
    tokens = 100_000
    found = finder_of(cqsa.segments(np.arange(tokens) // 2000 % 2) & OTHERS, tokens).of_mask
    assert (found.count, found.hides_own) == (2, True)
    assert sum(visits) < 6 * tokens  # the 25 layers have 50 bounds in each row


def test_ids_with_gaps_are_numbered_by_rank():
    ranks = np.random.default_rng(1).integers(6, size=3000)
    ids = cqsa.table(ranks**3 - 20)
    found = finder_of(as_mask(lambda query, key: ids[query] == ids[key]), len(ranks)).of_mask
    np.testing.assert_array_equal(found.of_tokens("key", 0)[:], ranks)


def test_a_call_sorts_by_segments_without_room_for_each_token(monkeypatch):
    monkeypatch.setattr(sortability, "FINDING_BYTES", 1 << 40)
    rng = np.random.default_rng(2)
    x = rng.random((100_000, 2), np.float32)
    mask = cqsa.segments(rng.integers(8, size=len(x)))
    assert "sorted in space" in str(cqsa.plan(x, x, x, score=cqsa.gaussian(0.002), mask=mask, device="cpu"))


def test_the_outside_of_a_window_in_a_grid_has_no_segments():
    assert finder_of(~cqsa.grid_window((40, 40), (9, 9)), 1600).of_mask is None
