"""Segments with ids for each batch entry agree with booleans and with masks made entry by entry.

They cost no Python for each entry.
"""

import copy
import pickle
import tracemalloc
from collections import Counter
from functools import reduce
from operator import and_

import numpy as np
import pytest
from support.python_calls import python_calls

import cqsa_arrays as cqsa
from cqsa_arrays.kernels import selection
from cqsa_arrays.kernels.cuda import bounds
from cqsa_arrays.scoring.masking import algebra, entry_layers, joined_tables, visible
from cqsa_arrays.scoring.masking.algebra import per_head
from cqsa_arrays.scoring.masking.condition import Condition, causal_offsets, intervals_of
from cqsa_arrays.scoring.masking.edges import edges_of, is_scattered
from cqsa_arrays.scoring.masking.entry_layers import EntryLayers
from cqsa_arrays.scoring.masking.head_masks import HeadMasks
from cqsa_arrays.scoring.masking.segment_ids import RunsOfIds, factors_of
from cqsa_arrays.scoring.masking.segment_intervals import common_segments
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.system.caches import clear_plan_caches

BATCH = 4


def random_ids(rng, batch, tokens, is_sorted):
    ids = rng.integers(0, rng.integers(1, 6), (batch, tokens))
    is_sorted = is_sorted | (rng.random((batch, 1)) < 0.2)
    return np.where(is_sorted, np.sort(ids), ids) * 10**17 - 3


def segments_of_entry(entry, *ids):
    return common_segments(*(RunsOfIds.of(each[None, entry % len(each)]) for each in ids))


def random_segments(rng, queries, keys):
    """Return the ids of the queries and of the keys, of which one may serve all entries."""
    is_sorted = rng.random() < 0.5
    batches = [(BATCH, BATCH), (BATCH, BATCH), (1, BATCH), (BATCH, 1)][rng.integers(4)]
    if queries == keys:
        return (random_ids(rng, BATCH, keys, is_sorted),) * 2
    return random_ids(rng, batches[0], queries, is_sorted), random_ids(rng, batches[1], keys, is_sorted)


def random_factor(rng, queries, keys):
    """Return a mask, and its booleans (batch, queries, keys)."""
    i, j = np.arange(queries)[:, None], np.arange(keys)
    shape = (BATCH,) if rng.random() < 0.5 else ()
    offset = rng.integers(-4, 8, shape)[()]
    key_counts, query_counts = (rng.integers(0, tokens + 1, shape)[()] for tokens in (keys, queries))
    left, right = map(int, rng.integers(0, 6, 2))
    distance = j - i - offset[..., None, None]
    is_key, is_query = j < key_counts[..., None, None], i < query_counts[..., None, None]
    query_ids, key_ids = (random_ids(rng, BATCH if shape else 1, tokens, True) for tokens in (queries, keys))
    factors = [
        lambda: (cqsa.causal(offset), distance <= 0),
        lambda: (cqsa.window(left, right, offset=offset), (-left <= distance) & (distance <= right)),
        lambda: (cqsa.window(left, None, offset=offset), -left <= distance),
        lambda: (cqsa.lengths(key_counts), is_key),
        lambda: (cqsa.lengths(key_counts, query_counts), is_key & is_query),
        lambda: (cqsa.segments(query_ids, key_ids), query_ids[:, :, None] == key_ids[:, None]),
        lambda: (cqsa.window(0, 0) | cqsa.global_tokens(2), (i == j) | (i < 2) | (j < 2)),
    ]
    return factors[rng.integers(len(factors))]()


def listed_form(mask):
    return HeadMasks(mask.masks) if isinstance(mask, HeadMasks) else mask


def random_masks(seed):
    """Return a mask, its intervals as they result from the masks of its entries, and its booleans."""
    rng = np.random.default_rng(seed)
    queries, keys = map(int, rng.integers(1, 280 if seed % 5 == 0 else 20, 2))
    queries = keys if rng.random() < 0.5 else queries
    ids = random_segments(rng, queries, keys)
    listed, _ = per_head(lambda entry, _: segments_of_entry(entry, *ids), BATCH, 1)
    factors = [random_factor(rng, queries, keys) for _ in range(rng.integers(3))]
    place = rng.integers(len(factors) + 1)
    masks = [mask for mask, _ in factors]
    mask = reduce(and_, [*masks[:place], cqsa.segments(*ids), *masks[place:]])
    masks = list(map(listed_form, masks))
    listed = reduce(and_, [*masks[:place], listed, *masks[place:]])
    return mask, listed, reduce(and_, (shown for _, shown in factors), ids[0][:, :, None] == ids[1][:, None])


def uncached(function, *arguments, **options):
    """The two masks are equal, so a cache would answer for both alike."""
    clear_plan_caches()
    return function(*arguments, **options)


def assert_same_mask(mask, listed):
    """Compare all that plans, records and launches take from the two."""
    assert mask.sizes == listed.sizes
    assert mask.to_dict() == listed.to_dict()
    if type(mask) is not EntryLayers:
        return
    queries, keys = (Range(0, sizes.start) for sizes in mask.sizes[2:])
    later_rows = Range(len(queries) // 3, len(queries))
    assert hash(mask) == hash(listed)
    assert mask == listed
    assert listed == mask
    assert mask.layers == listed.layers  # covers follow them, also when a job resumes
    assert mask.total_work(later_rows, keys) == listed.total_work(later_rows, keys)
    assert uncached(is_scattered, mask) == uncached(is_scattered, listed)
    found, expected = (uncached(edges_of, each, Range(1, BATCH), Range(0, 1), later_rows) for each in (mask, listed))
    assert np.array_equal(found.words, expected.words)
    assert np.array_equal(found.group_starts, expected.group_starts)
    for number in range(len(mask.layers)):
        found, expected = (uncached(bounds._head_bounds, each, number, later_rows) for each in (mask, listed))
        assert found.array.flags.c_contiguous
        assert found.are_diagonals == expected.are_diagonals
        assert np.array_equal(found.array.clip(0, len(keys)), expected.array.clip(0, len(keys)))
    for batch in Range(1, 3), Range(3, 4):
        assert uncached(mask.among, batch, Range(0, 2)) == uncached(listed.among, batch, Range(0, 2))


def test_arrays_and_entries_agree(monkeypatch):
    kinds = Counter()
    for seed in range(50):
        monkeypatch.setattr(entry_layers, "SLICE_PIECES", 20 if seed % 4 == 0 else 1 << 15)
        mask, listed, _ = random_masks(seed)
        kinds["inexact"] += isinstance(mask, Condition)
        assert (causal_offsets(mask) * BATCH)[:BATCH] == (causal_offsets(listed) * BATCH)[:BATCH]  # one serves all
        mask, listed = intervals_of(mask), intervals_of(listed)
        assert_same_mask(mask, listed)
        transposed = mask.transposed()
        assert_same_mask(transposed, listed.transposed())
        if type(mask) is EntryLayers:
            kinds["one layer" if len(mask.layers) == 1 else "layers"] += 1
            kinds["scattered"] += is_scattered(mask)
            assert type(transposed) is EntryLayers
            kinds["falling bounds"] += joined_tables.transposed(mask.joined.pieces)[1].any()
    assert len(kinds) == 5
    assert min(kinds.values()) >= 2


def results(operation, q, k, **options):
    more = {"attention": [k], "attention_backward": [k, q], "top_k": [1]}.get(operation, [])
    result = getattr(cqsa, operation)(q, k, *more, device="cpu", **options)
    return result if isinstance(result, tuple) else [result]


OPERATIONS = "attention", "attention_backward", "top_k", "column_sums", "log_sum_exp"


@pytest.mark.parametrize("operation", OPERATIONS)
def test_results_are_those_of_booleans(operation):
    first_seed = 100 + 12 * OPERATIONS.index(operation)
    compared = 0
    for seed in range(first_seed, first_seed + 12):
        mask, _, shown = random_masks(seed)
        if not shown.any():  # which a call refuses
            continue
        rng = np.random.default_rng(seed)
        q = rng.standard_normal((BATCH, 2, shown.shape[1], 8), "f4")
        k = rng.standard_normal((BATCH, 1, shown.shape[2], 8), "f4")
        memory = "16MiB" if seed % 2 else None
        found, expected = (results(operation, q, k, mask=each, memory=memory) for each in (mask, shown[:, None]))
        for array, expected_array in zip(found, expected, strict=True):
            np.testing.assert_allclose(array, expected_array, rtol=1e-4, atol=1e-4, equal_nan=False)
        compared += 1
    assert compared >= 8


def test_masks_that_differ_in_one_entry_are_not_equal():
    ids = np.array([[0, 0, 1], [0, 1, 1], [0, 1, 2]])
    assert cqsa.segments(ids) == cqsa.segments(ids + 5) != cqsa.segments(ids[[0, 0, 2]])
    assert cqsa.segments(ids, ids[:, :2]) != cqsa.segments(ids, np.insert(ids[:, :2], 2, 9, axis=1))


def test_a_pickle_has_the_masks_of_the_entries_with_their_ids_and_offsets():
    mask = cqsa.segments([[0, 1, 0], [1, 1, 0]]) & cqsa.causal([2, 1])
    assert type(mask) is EntryLayers
    for twin in pickle.loads(pickle.dumps(mask)), copy.deepcopy(mask):
        assert type(twin) is HeadMasks
        assert twin == mask
        assert causal_offsets(twin) == (2, 1)
        assert len(factors_of(twin).ids) == 1


def packed_ids(rng, batch):
    return np.sort(rng.integers(0, 4, (batch, 16)))


PATTERNS = {
    "sorted": lambda rng, batch: cqsa.segments(packed_ids(rng, batch)),
    "causal": lambda rng, batch: cqsa.segments(packed_ids(rng, batch)) & cqsa.causal(),
    "padded": lambda rng, batch: cqsa.lengths(rng.integers(1, 16, batch)) & cqsa.segments(packed_ids(rng, batch)),
    "own ids": lambda rng, batch: cqsa.segments(packed_ids(rng, batch), packed_ids(rng, batch)) & cqsa.window(5, 5),
    "unsorted": lambda rng, batch: cqsa.segments(np.tile(rng.integers(0, 8, (batch, 8)).argsort(), 2)),
    "scattered": lambda rng, batch: cqsa.segments(scattered_ids(rng, batch)) & cqsa.causal(),
}


@pytest.mark.parametrize("name", PATTERNS)
def test_what_a_gpu_needs_runs_no_python_for_each_entry(name):
    rng = np.random.default_rng(0)
    rows = Range(0, 16)

    def prepare(batch):
        mask = intervals_of(PATTERNS[name](rng, batch) & cqsa.causal())
        for each in mask, mask.transposed():
            is_scattered(each)
            bounds._head_bounds(each, 0, rows)
            edges_of(each, Range(0, batch), Range(0, 1), rows)

    few, many = (python_calls(lambda batch=batch: prepare(batch)) for batch in (32, 256))
    assert many - few < 100


@pytest.mark.parametrize("operation", OPERATIONS)
@pytest.mark.parametrize("name", PATTERNS)
def test_an_operation_runs_no_python_for_each_entry(name, operation):
    rng = np.random.default_rng(0)

    def calls_for(batch):
        q = np.ones((batch, 1, PATTERNS[name](rng, 2).sizes[2].start, 8), "f4")
        options = cqsa.Options(threads=1)
        return python_calls(lambda: results(operation, q, q, mask=PATTERNS[name](rng, batch), options=options))

    few, many = (min(calls_for(batch) for _ in range(2)) for batch in (32, 128))
    assert many - few < 0.25 * few + 100  # larger batches have a few more candidate plans


def scattered_ids(rng, batch, tokens=64):
    """Return ids that change at every token, so that their intervals are inexact."""
    return rng.integers(1, 3, (batch, tokens)).cumsum(axis=1) % 3


@pytest.mark.parametrize("operation", OPERATIONS)
def test_entries_with_scattered_ids_share_tiles(operation, monkeypatch):
    monkeypatch.setattr(selection, "HOST_TILE_ROWS", 5)  # so that a tile has room for three of the seven entries
    rng = np.random.default_rng(0)
    query_ids, key_ids, counts = scattered_ids(rng, 7), scattered_ids(rng, 7, 70), rng.integers(1, 70, 7)
    key_ids[2].sort()  # an entry with exact intervals
    q, k = rng.standard_normal((7, 2, 64, 8), "f4"), rng.standard_normal((7, 1, 70, 8), "f4")
    mask = cqsa.segments(query_ids, key_ids) & cqsa.lengths(counts)
    assert selection.tile_entries(mask, 64, 70) == 3
    shown = (query_ids[:, :, None] == key_ids[:, None]) & (np.arange(70) < counts[:, None, None])
    found, expected = (uncached(results, operation, q, k, mask=each, causal=True) for each in (mask, shown[:, None]))
    for array, expected_array in zip(found, expected, strict=True):
        np.testing.assert_allclose(array, expected_array, rtol=1e-4, atol=1e-4, equal_nan=False)


def test_scattered_ids_resolve_to_the_mask_that_jobs_have_stored(monkeypatch):
    rng = np.random.default_rng(0)
    lengths = {"batch": BATCH, "head": 2, "query": 48, "key": 48}
    ids = scattered_ids(rng, BATCH, 48)
    ids[1] = np.arange(48) // 2 % 2  # exact, in twelve layers
    masks = [
        cqsa.segments(ids),
        cqsa.segments(ids) & cqsa.causal(),
        cqsa.segments(ids[0], ids) & cqsa.lengths([9, 48, 20, 0]),
        cqsa.segments(ids) & cqsa.segments(np.sort(ids)),
    ]
    assert all(type(visible.resolved(mask, lengths).intervals) is EntryLayers for mask in masks)
    at_once = [visible.resolved(mask, lengths).to_dict() for mask in masks]
    monkeypatch.setattr(visible, "entry_segments_of", lambda _: None)
    monkeypatch.setattr(algebra, "_common_of_entries", lambda *_: None)
    assert at_once == [visible.resolved(mask, lengths).to_dict() for mask in masks]


def test_results_have_the_same_bits():
    compared = 0
    for seed in range(200, 216):
        mask, listed, shown = random_masks(seed)
        if type(mask) is not EntryLayers or not shown.any():
            continue
        rng = np.random.default_rng(seed)
        q, k = (rng.standard_normal((BATCH, 2, tokens, 8), "f4") for tokens in shown.shape[1:])
        found, expected = (uncached(cqsa.attention, q, k, k, mask=each, device="cpu") for each in (mask, listed))
        assert found.tobytes() == expected.tobytes(), seed
        compared += 1
    assert compared >= 8


def test_inexact_intervals_of_several_tiles_are_those_of_each_entry():
    rng = np.random.default_rng(0)
    # Two ids take turns in each quarter of the tokens. Queries and keys have these quarters in different orders.
    turns = np.arange(512) // 3 % 2
    query_ids, key_ids = 2 * rng.integers(0, 3, (2, 40, 4)).repeat(128, axis=2) + turns
    listed, _ = per_head(lambda entry, _: segments_of_entry(entry, query_ids, key_ids), 40, 1)
    intervals = cqsa.segments(query_ids, key_ids).intervals
    assert type(intervals) is EntryLayers
    assert intervals.to_dict() == listed.to_dict()


def test_a_call_looks_up_the_scattered_ids_of_few_entries_at_a_time():
    """No budget counts the temporary arrays."""
    mask = cqsa.segments(scattered_ids(np.random.default_rng(0), 1000, 128))
    tracemalloc.start()
    try:
        visible.resolved(mask, {"batch": 1000, "head": 1, "query": 128, "key": 128})
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 2 << 20


def test_a_plan_counts_the_tile_of_all_entries_of_a_group():
    q = np.zeros((40, 1, 64, 8), "f4")
    mask = cqsa.segments(scattered_ids(np.random.default_rng(0), 40))
    chosen = cqsa.plan(q, q, q, mask=mask, device="cpu", options=cqsa.Options(threads=1)).chosen
    assert chosen.batches == 40
    [tiles] = (term for term in chosen.terms if term.name == "mask tiles")
    assert tiles.size_bytes >= 40 * 64 * 64
