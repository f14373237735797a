"""``top_k`` by a k-d tree has the bits of all pairs: in memory and from files, in any budget and with any threads."""

import logging
import os
import tracemalloc
from collections import Counter
from contextlib import suppress
from functools import partial
from pathlib import Path

import h5py
import numpy as np
import pytest
from support.cases.skipping_cases import CLOUDS, cloud, spill, without_trees

import cqsa_arrays as cqsa
from cqsa_arrays import Options
from cqsa_arrays.durable import status
from cqsa_arrays.operations.top_k import allowance, tree, tree_kernel, tree_panels
from cqsa_arrays.operations.top_k.tree_pages import PageCache
from cqsa_arrays.operations.top_k.tree_panels import Panels
from cqsa_arrays.operations.top_k.tree_step import TreeStep
from cqsa_arrays.planner.kernel import Part
from cqsa_arrays.scoring.scores.score import Distance
from cqsa_arrays.skipping import first_pass, tree_pass
from cqsa_arrays.skipping.search import paged_tree
from cqsa_arrays.skipping.search.paged_tree import Sees, TreeSizes
from cqsa_arrays.system import disks
from cqsa_arrays.verification.partial import verify_partial

DISTANCE = cqsa.laplacian(1)
ALL_PAIRS = Options(skip=False)
OTHERS = ~cqsa.window(0, 0)
X = "x.h5:/x"


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def trees(monkeypatch):
    """The list gets the bytes of the cache of each tree that is made."""
    made, make = [], tree.KeyTree.__init__

    def recorded(self, *arguments, **keywords):
        made.append(keywords.get("cache_bytes", 0))
        make(self, *arguments, **keywords)

    monkeypatch.setattr(tree.KeyTree, "__init__", recorded)
    return made


@pytest.fixture
def work(monkeypatch):
    """Counts the "fuel" that searches spend, the "most" of it without a return to Python, and the "panel rows"."""
    counts, settle, search = Counter(), allowance.Allowance.settle, Panels.search

    def settled(self, finished_rows):
        spent = self._filled - self.fuel.item()
        counts["fuel"] += spent
        counts["most"] = max(counts["most"], spent)
        return settle(self, finished_rows)

    def searched(self, queries, window):
        counts["panel rows"] += len(queries.indices)
        return search(self, queries, window)

    monkeypatch.setattr(allowance.Allowance, "settle", settled)
    monkeypatch.setattr(Panels, "search", searched)
    monkeypatch.setattr(tree_kernel, "MAX_PART_S", np.inf)
    return counts


@pytest.fixture
def _any_size(monkeypatch):
    monkeypatch.setattr(tree_pass.TreePass, "_pays", lambda self, costs: True)
    monkeypatch.setattr(tree_pass, "PLACE_PAIRS", 10**9)
    monkeypatch.setattr(tree_pass, "MIN_KEYS_IN_MANY_DIMS", 0)
    monkeypatch.setattr(tree, "MIN_ITEM_PAIRS", 1)


def stored(x):
    with h5py.File("x.h5", "w") as file:
        file["x"] = x
    return x


def assert_same_bits(found, expected):
    for one, other in zip(found, expected, strict=True):
        assert one.dtype == other.dtype
        np.testing.assert_array_equal(one[...], other[...])
        assert one[...].tobytes() == other[...].tobytes()


def drawn_points(rng, shape, dtype):
    *heads, tokens, dim = shape
    kind = rng.choice(CLOUDS)
    x = np.stack([cloud(kind, rng, tokens, dim, dtype) for _ in np.ndindex(*heads)]).reshape(shape)
    for number in (np.inf, -np.inf, np.nan, np.finfo(dtype).max / 3):
        if rng.random() < 0.2:
            most = 0.01 if np.isfinite(number) else 0.1  # a call is refused if its typical scores overflow
            x[rng.random(shape) < rng.choice([0.002, most])] = number
    return x


def drawn_segments(rng, queries, keys):
    """Return a mask of few or many segments, consecutive or shuffled, that shows a query its own or the others."""
    count = rng.choice([2, 7, 60])
    arrange = np.sort if rng.random() < 0.5 else np.asarray
    key_ids = arrange(rng.integers(count, size=keys) ** 2)
    is_square = queries == keys and rng.random() < 0.8
    mask = (
        cqsa.segments(key_ids) if is_square else cqsa.segments(arrange(rng.integers(count, size=queries) ** 2), key_ids)
    )
    if rng.random() < 0.4:
        mask = ~mask
    return mask & OTHERS if is_square and rng.random() < 0.5 else mask


def give_up_at_random(rng, monkeypatch):
    """Let searches pause often, give up for a few rows or for most, and perhaps end each part at once."""
    monkeypatch.setattr(allowance, "EARNED_SHARE", 10 ** rng.uniform(-2, 0))
    monkeypatch.setattr(allowance, "TRIAL_SHARE", rng.choice([0.05, 0.9]))
    monkeypatch.setattr(allowance, "MAX_FUEL", int(10 ** rng.uniform(7, 10)))
    monkeypatch.setattr(allowance, "MIN_STAKE_WORK", 0)
    monkeypatch.setattr(allowance, "MIN_SAVED_WORK", 0)
    monkeypatch.setattr(tree_kernel, "MAX_PART_S", rng.choice([np.inf, np.inf, -1]))


def drawn_call(rng):
    """Return the arguments and the keywords of a call, in which no query sees a key with NaN."""
    dtype, dim = [("float32", 1), ("float32", 3), ("float64", 2), ("float64", 5), ("float32", 15)][rng.integers(5)]
    batch, key_heads, heads_per_key = rng.choice([1, 1, 1, 2], 3)
    keys = int(rng.choice([30, 1024, 2500, 5000]))
    q = k = drawn_points(rng, (batch, key_heads, keys, dim), dtype)
    if rng.random() < 0.5:
        q = drawn_points(rng, (batch, key_heads * heads_per_key, int(rng.choice([21, 700, keys])), dim), dtype)
    is_shown = ~np.isnan(k).any(axis=(1, 3))[:, None, None] & (rng.random(keys) < rng.choice([1, 1, 0.6, 0.002]))
    masks = [] if is_shown.all() else [is_shown]
    if keys > 1000:
        others = [], [OTHERS], [~cqsa.window(40, 3)], [cqsa.lengths(keys - 99, q.shape[2] - 9)]
        masks += [drawn_segments(rng, q.shape[2], keys)] if rng.random() < 0.5 else others[rng.integers(4)]
    mask = masks[0] & masks[1] if len(masks) == 2 else (masks or [None])[0]
    bandwidth = 10 ** rng.uniform(-2, 2, dim) if rng.random() < 0.3 else 1.0
    score = (cqsa.gaussian if rng.random() < 0.3 else cqsa.laplacian)(bandwidth)
    return (q, k, int(rng.choice([1, 3, 8, 13, 70]))), {"score": score, "mask": mask, "device": "cpu"}


@pytest.mark.usefixtures("_any_size")
@pytest.mark.parametrize("route", ["whole", "executor", "files"])
@pytest.mark.parametrize("seed", [*range(15), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(15, 100))])
def test_drawn_calls_have_the_bits_of_all_pairs(trees, monkeypatch, route, seed):
    rng = np.random.default_rng([seed, len(route)])
    arguments, keywords = drawn_call(rng)
    expected = cqsa.top_k(*arguments, **keywords, options=ALL_PAIRS)
    assert not trees
    if rng.random() < 0.7:
        give_up_at_random(rng, monkeypatch)
    if route == "files":
        pages = int(rng.integers(2, 4))
        has_panels = rng.random() < 0.6
        spill(monkeypatch, 100_000, 48)
        monkeypatch.setattr(
            TreeSizes, "caches", lambda self, _, threads: (threads, self.panel_pages if has_panels else pages)
        )
        keywords |= {"out": "out.h5", "memory": int(rng.integers(8, 40)) << 20}
    options = Options(threads=int(rng.integers(1, 4)), cover="auto" if route == "whole" else "rectangular")
    assert_same_bits(cqsa.top_k(*arguments, **keywords, options=options), expected)
    assert trees or (expected[1] == -1).all()
    assert all(trees) or route != "files"


def sphere(rng, points):
    x = rng.standard_normal((points, 3), "f4")
    return x / np.linalg.norm(x, axis=1, keepdims=True)


@pytest.mark.usefixtures("_any_size")
@pytest.mark.parametrize("keywords", [{}, {"memory": "6MiB", "out": "out.h5"}], ids=["in memory", "in pages"])
@pytest.mark.parametrize("fill_values", [0, 800, 4000])
def test_only_hard_rows_go_to_the_panels_and_cost_little_more(work, monkeypatch, keywords, fill_values):
    rng = np.random.default_rng(0)
    q, k = sphere(rng, 4000), sphere(rng, 40_000)
    q[:fill_values] = 0  # all keys nearly tie
    if keywords:
        spill(monkeypatch, 1 << 20, 48)
    monkeypatch.setattr(allowance, "MAX_FUEL", 10**8)
    found = cqsa.top_k(q, k, 8, score=DISTANCE, device="cpu", options=Options(threads=1), **keywords)
    assert 0.9 * fill_values <= work["panel rows"] <= 2.5 * fill_values
    row_work = allowance.Prices.of(TreeSizes(len(k), 3, 4, 8), "laplacian").row_work(len(k), 8)
    assert work["fuel"] < 0.4 * len(q) * row_work
    assert work["most"] < 3 * 10**8
    assert_same_bits(found, cqsa.top_k(q, k, 8, score=DISTANCE, device="cpu", options=ALL_PAIRS))


@pytest.mark.usefixtures("_any_size")
def test_a_job_stops_within_a_part_of_hard_rows_and_counts_each_row_once(monkeypatch):
    x = stored(sphere(np.random.default_rng(0), 3000))
    monkeypatch.setattr(tree_kernel, "MAX_PART_S", -1)  # every part takes too long
    monkeypatch.setattr(tree_panels, "MAX_ROWS", 240)
    reported, report = [], Part.report
    monkeypatch.setattr(Part, "report", lambda self, rows: reported.append(rows) or report(self, rows))
    with pytest.raises(cqsa.JobStopped):
        cqsa.top_k(X, X, 3, score=DISTANCE, out="out.h5", device="cpu", options=Options(durable=True, max_time=1e-9))
    now = status("out.h5")
    assert now.done_pairs / now.pairs == 240 / 3000
    found = cqsa.resume("out.h5", device="cpu")
    assert [row for rows in reported for row in range(rows.start, rows.stop)] == list(range(3000))
    assert_same_bits(found, cqsa.top_k(x, x, 3, score=DISTANCE, device="cpu", options=ALL_PAIRS))


@pytest.mark.parametrize("count", [1, 256])
@pytest.mark.parametrize(("dim", "itemsize"), [(1, 4), (15, 8)])
@pytest.mark.parametrize("sees", Sees)
def test_the_panels_fit_their_term_and_the_smallest_cache_that_has_any(count, dim, itemsize, sees):
    sizes = TreeSizes(10**5, dim, itemsize, count, sees)
    for resident, size_bytes in ((object(), sizes.panel_bytes), (None, sizes.panel_pages * sizes.page_bytes)):
        assert (
            Panels(None, resident, sizes, Distance("laplacian", (1.0,)), np.empty(size_bytes, "uint8")).max_rows >= 48
        )


@pytest.mark.usefixtures("_any_size")
@pytest.mark.parametrize("out", [None, "out.h5"])
def test_a_key_with_nan_is_refused_by_its_index_at_the_first_rows(trees, monkeypatch, out):
    items, fields = [], tree.Lists.fields
    monkeypatch.setattr(tree.Lists, "fields", lambda self, row: items.append(row) or fields(self, row))
    monkeypatch.setattr(tree, "MAX_ITEM_PAIRS", 1)  # an item is then 16 rows
    x = np.random.default_rng(0).random((3000, 2))
    x[[1234, 2000], 1] = np.nan
    with pytest.raises(cqsa.ArgumentError, match="key 1234 has NaN"):
        cqsa.top_k(x, x, 3, score=DISTANCE, out=out, device="cpu", options=Options(threads=1))
    assert 0 < len(items) < 10


@pytest.mark.usefixtures("_any_size")
@pytest.mark.parametrize("dtype", ["float16", "int16", ">f8"])
@pytest.mark.parametrize("cover", ["auto", "rectangular"])
def test_other_types_and_strided_arrays(trees, dtype, cover):
    x = np.random.default_rng(0).integers(40, size=(3, 3000)).astype(dtype).T
    expected = cqsa.top_k(x[::2], x, 4, score=DISTANCE, device="cpu", options=ALL_PAIRS)
    out = tuple(np.empty((4, 1500), each.dtype).T[::-1] for each in expected)
    cqsa.top_k(x[::2], x, 4, score=DISTANCE, device="cpu", out=out, options=Options(cover=cover))
    assert_same_bits(out, expected)
    assert trees


@pytest.mark.parametrize(("queries", "keys"), [(2000, 2000), (1000, 200_000), (50_000, 2000)])
def test_small_and_uneven_calls_search_a_tree(trees, queries, keys):
    rng = np.random.default_rng(0)
    arguments = rng.random((queries, 3), "f4"), rng.random((keys, 3), "f4"), 8
    assert "k-d tree" in cqsa.top_k.plan(*arguments, score=DISTANCE, device="cpu")[0].may_skip
    cqsa.top_k(*arguments, score=DISTANCE, device="cpu")
    assert trees == [0]


@pytest.mark.parametrize(("dim", "keys", "has_tree"), [(12, 1000, False), (12, 20_000, True), (3, 1000, True)])
def test_few_keys_in_many_dimensions_keep_the_panels(dim, keys, has_tree):
    q, k = (np.zeros((tokens, dim), "f4") for tokens in (300_000, keys))
    [plan] = cqsa.top_k.plan(q, k, 1, score=DISTANCE, device="cpu")
    assert ("k-d tree" in (plan.may_skip or "")) == has_tree


@pytest.mark.parametrize(("dim", "count", "has_tree"), [(8, 200, False), (8, 10, True), (3, 200, True)])
def test_long_lists_of_few_queries_in_many_dimensions_keep_the_panels(dim, count, has_tree):
    q, k = (np.zeros((tokens, dim), "f4") for tokens in (1000, 300_000))
    [plan] = cqsa.top_k.plan(q, k, count, score=DISTANCE, device="cpu")
    assert ("k-d tree" in (plan.may_skip or "")) == has_tree


@pytest.mark.usefixtures("_any_size")
@pytest.mark.parametrize("out", [None, "out.h5"])
@pytest.mark.parametrize("kind", ["raster", "patches"])
def test_rasters_and_patches_with_gaps(trees, monkeypatch, kind, out):
    rng = np.random.default_rng(0)
    q, k = rng.random((40, 50, 2)), rng.random((1500, 2))
    if kind == "patches":
        q = k = cqsa.patches(np.where(rng.random(3000) < 0.02, np.nan, rng.random(3000)), 5, fill=0.5)
    expected = cqsa.top_k(q, k, 3, score=DISTANCE, device="cpu", options=ALL_PAIRS)
    if out:
        spill(monkeypatch, 100_000, 48)
    found = cqsa.top_k(q, k, 3, score=DISTANCE, device="cpu", out=out)
    assert_same_bits([each[...].reshape(expected[0].shape) for each in found], expected)
    assert len(trees) == 1


def test_a_raster_of_queries_has_the_tree_of_a_whole_call(trees):
    rng = np.random.default_rng(0)
    q, k = rng.random((100, 60, 4), "f4")[:, :50, ::2], rng.random((700, 2), "f4")
    assert "k-d tree" in cqsa.top_k.plan(q, k, 4, score=DISTANCE, device="cpu")[0].may_skip
    for _ in range(2):  # the second call is cached
        found = cqsa.top_k(q, k, 4, score=DISTANCE, device="cpu")
        assert_same_bits(found, cqsa.top_k(q, k, 4, score=DISTANCE, device="cpu", options=ALL_PAIRS))
    assert trees == [0, 0]
    k[123] = np.nan
    with pytest.raises(cqsa.ArgumentError, match="key 123 has NaN"):
        cqsa.top_k(q, k, 4, score=DISTANCE, device="cpu")


def test_points_in_small_chunks_have_the_tree_in_the_smallest_budget(trees):
    x = np.random.default_rng(0).random((40_000, 3), "f4")
    with h5py.File("x.h5", "w") as file:
        file.create_dataset("x", data=x, chunks=(1000, 3))
    found = cqsa.top_k(X, X, 4, score=DISTANCE, memory="6MiB", out="out.h5", device="cpu")
    assert trees
    assert_same_bits(found, cqsa.top_k(x, x, 4, score=DISTANCE, device="cpu"))


@pytest.mark.parametrize(("length", "shuffles", "has_tree"), [(30, False, False), (30, True, True), (500, False, True)])
def test_short_consecutive_segments_keep_the_panels(trees, length, shuffles, has_tree):
    rng = np.random.default_rng(0)
    x, ids = rng.random((9000, 3), "f4"), np.arange(9000) // length
    cqsa.top_k(x, x, 8, score=DISTANCE, mask=cqsa.segments(rng.permutation(ids) if shuffles else ids), device="cpu")
    assert bool(trees) == has_tree


def test_a_cached_step_takes_other_points_and_masks(trees, monkeypatch):
    steps, make = [], TreeStep.__init__
    monkeypatch.setattr(TreeStep, "__init__", lambda *arguments: steps.append(make(*arguments)))
    rng = np.random.default_rng(0)
    x, y = rng.random((2, 2000, 3), "f4")
    windows = [~cqsa.window(width, 0) for width in (0, 0, 0, 9)]
    for q, mask in zip([x, x, y, x, x, x], [*windows, *(rng.random((2, 2000)) < 0.9)], strict=True):
        call = partial(cqsa.top_k, q, x, 4, score=DISTANCE, mask=mask, device="cpu")
        assert_same_bits(call(), call(options=ALL_PAIRS))
    assert len(trees) == 6
    assert len(steps) < 6


@pytest.mark.parametrize(
    "keywords",
    [{"causal": True}, {"bias": np.zeros(5000, "f4")}, {"score": lambda squared_distance: -squared_distance}],
    ids=["causal", "bias", "function"],
)
def test_other_masks_and_scores_keep_the_panels(trees, keywords):
    x = np.random.default_rng(0).random((5000, 3), "f4")
    cqsa.top_k(x, x, 2, **{"score": DISTANCE} | keywords, device="cpu")
    assert not trees


@pytest.mark.parametrize(("queries", "dim", "has_tree"), [(800, 2, True), (800, 8, False), (3000, 8, True)])
def test_more_queries_must_repay_the_sort_of_longer_keys_in_files(queries, dim, has_tree):
    x = stored(np.random.default_rng(0).random((300_000, dim), "f4"))
    [plan] = cqsa.top_k.plan(x[:queries], X, 8, score=DISTANCE, memory="8MiB", device="cpu")
    assert ("k-d tree" in (plan.may_skip or "")) == has_tree


@pytest.mark.slow
def test_the_panels_keep_points_beyond_the_budget_in_stored_order(trees, monkeypatch):
    without_trees(monkeypatch)
    x = np.random.default_rng(0).random((60_000, 8))
    mask = cqsa.segments(np.arange(len(x)) // 6000)
    _, indices = cqsa.top_k(x, x, 1, score=DISTANCE, mask=mask, memory="7MiB", device="cpu")
    assert np.array_equal(indices[:, 0], np.arange(len(x)))
    assert not trees


def test_points_beyond_the_budget_are_searched_through_files(trees, caplog):
    x = stored(np.random.default_rng(0).random((400_000, 2)))
    [plan] = cqsa.top_k.plan(X, X, 2, score=DISTANCE, mask=OTHERS, memory="6MiB", out="out.h5", device="cpu")
    assert "k-d tree" in plan.may_skip
    with caplog.at_level(logging.INFO, "cqsa_arrays"):
        found = cqsa.top_k(X, X, 2, score=DISTANCE, mask=OTHERS, memory="6MiB", out="out.h5", device="cpu")
    [cache_bytes] = trees
    assert 0 < cache_bytes < x.nbytes / 4
    assert "searches a k-d tree" in caplog.text
    assert "of the pairs" not in caplog.text
    expected = cqsa.top_k(x[:200], x, 2, score=DISTANCE, mask=OTHERS, device="cpu", options=ALL_PAIRS)
    assert_same_bits([each[:200] for each in found], expected)


def test_folds_beyond_the_budget_have_a_tree():
    x = stored(np.zeros((400_000, 2)))
    mask = ~cqsa.segments(np.arange(len(x)) % 5)
    [plan] = cqsa.top_k.plan(X, X, 2, score=DISTANCE, mask=mask, memory="6MiB", out="out.h5", device="cpu")
    assert "k-d tree" in plan.may_skip


def test_a_full_scratch_disk_costs_only_time_unless_that_is_too_much(trees, monkeypatch, caplog):
    x = np.random.default_rng(0).random((200_000, 3))
    call = partial(cqsa.top_k, x[:1000], x, 1, score=DISTANCE, memory="7MiB", device="cpu")
    monkeypatch.setattr("cqsa_arrays.skipping.inputs.scratch.has_free_space", lambda folder, size_bytes: False)
    monkeypatch.setattr("cqsa_arrays.calls.advice.skipping_warning.LONG_CALL_S", 0)
    _, indices = call()
    assert np.array_equal(indices[:, 0], np.arange(1000))
    assert not trees
    assert "has no room" in caplog.text
    monkeypatch.setattr("cqsa_arrays.calls.skipping.BEARABLE_S", 0)
    with pytest.raises(cqsa.StorageError, match="no room"):
        call()


@pytest.mark.parametrize(
    ("durable", "outputs", "has_tree"), [(False, 1.6, False), (True, 1.6, False), (False, 9, True)]
)
def test_the_tree_of_segments_leaves_the_disk_to_the_output(trees, monkeypatch, durable, outputs, has_tree):
    x = np.random.default_rng(0).random((100_000, 3), "f4")
    free_bytes = int(outputs * len(x) * 16 * 12)
    os.mkdir("scratch")
    monkeypatch.setattr(
        disks, "free_disk_bytes", lambda folder: None if durable and "scratch" in folder else free_bytes
    )
    mask, options = cqsa.segments(np.arange(len(x)) // 2000), Options(durable=durable, scratch="scratch")
    _, indices = cqsa.top_k(
        x, x, 16, score=DISTANCE, mask=mask, out="o.h5", memory="10MiB", device="cpu", options=options
    )
    assert np.array_equal(indices[:, 0], np.arange(len(x)))
    assert bool(trees) == has_tree


@pytest.mark.slow
def test_the_sort_of_many_short_segments_keeps_the_least_budget_of_a_tree():
    rng = np.random.default_rng(0)
    x = stored(rng.random((400_000, 2), "f4"))
    keywords = {"score": DISTANCE, "mask": cqsa.segments(rng.permutation(len(x)) // 10), "out": "o.h5", "device": "cpu"}
    keywords["options"] = Options(overwrite=True)

    def has_tree(memory):
        with suppress(cqsa.BudgetError):
            return "k-d tree" in (cqsa.top_k.plan(X, X, 2, memory=memory, **keywords)[0].may_skip or "")

    memory = next(filter(has_tree, range(6 << 20, 60 << 20, 1 << 20)))
    cqsa.top_k(X, X, 2, memory=memory, **keywords)  # compiles
    tracemalloc.start()
    try:
        cqsa.top_k(X, X, 2, memory=memory, **keywords)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < memory


def test_segments_without_a_disk_search_near_keys_however_long_that_takes(trees, monkeypatch, caplog):
    x = np.random.default_rng(0).random((20_000, 2), "f4")
    monkeypatch.setattr(tree_pass.TreePass, "scratch_bytes", lambda self, output_bytes: 1 << 60)
    monkeypatch.setattr("cqsa_arrays.calls.skipping.BEARABLE_S", 0)
    mask = cqsa.segments(np.arange(len(x)) % 2)
    with caplog.at_level(logging.INFO, "cqsa_arrays"):
        _, indices = cqsa.top_k(x, x, 1, score=DISTANCE, mask=mask, out="out.h5", device="cpu")
    assert np.array_equal(indices[:, 0], np.arange(len(x)))
    assert not trees
    assert "skipping leaves" in caplog.text


@pytest.mark.usefixtures("_any_size")
def test_searches_share_the_pages_of_a_small_cache(monkeypatch):
    x = np.random.default_rng(0).random((24_000, 5))
    loads, load = [], PageCache.load
    monkeypatch.setattr(PageCache, "load", lambda self, page: loads.append(page) or load(self, page))
    monkeypatch.setattr(TreeSizes, "caches", lambda self, room_bytes, threads: (1, 8))
    spill(monkeypatch, 1 << 20, 48)
    counts = []
    for searches in (paged_tree.MAX_SEARCHES, 1):
        monkeypatch.setattr(paged_tree, "MAX_SEARCHES", searches)
        found = cqsa.top_k(x[:3000], x, 8, score=DISTANCE, device="cpu", options=Options(cover="rectangular"))
        assert_same_bits(found, cqsa.top_k(x[:3000], x, 8, score=DISTANCE, device="cpu"))
        counts.append(len(loads) - sum(counts))
    assert counts[0] < 0.7 * counts[1]


def stopped_job(**keywords):
    """Begin a job of three lanes, and compute the first."""
    options = Options(durable=True, lanes=3, max_time=1e-9)
    with pytest.raises(cqsa.JobStopped):
        cqsa.top_k(X, X, 30, score=DISTANCE, out="out.h5", device="cpu", options=options, **keywords)
    cqsa.run_lane("out.h5", device="cpu")


@pytest.mark.parametrize(("first", "then", "loses_order"), [("1GiB", "8MiB", False), ("8MiB", "1GiB", True)])
@pytest.mark.parametrize("kind", ["lengths", "scans", "folds"])
def test_a_stopped_job_continues_in_another_budget(trees, monkeypatch, kind, first, then, loses_order):
    x = stored(cloud("duplicates", np.random.default_rng(0), 20_000, 2, "float64"))
    mask = {
        "lengths": OTHERS & cqsa.lengths(19_000, 15_000),
        "scans": OTHERS & cqsa.segments(np.arange(20_000) // 7000),
        "folds": ~cqsa.segments(np.arange(20_000) % 3),
    }[kind]
    stopped_job(memory=first, mask=mask)
    now = status("out.h5")
    assert 0.1 < now.done_pairs / now.pairs < 0.6
    assert verify_partial("out.h5", rows=16).passed
    if loses_order:
        [findings] = Path("out.h5.job").glob("*/findings")
        findings.unlink()
    without_trees(monkeypatch)  # a job keeps its way, even if a new call would not take it
    trees.clear()
    found = cqsa.resume("out.h5", memory=then, device="cpu")
    assert trees
    assert_same_bits(found, cqsa.top_k(x, x, 30, score=DISTANCE, mask=mask, device="cpu", options=ALL_PAIRS))
    assert sorted(os.listdir()) == ["out.h5", "x.h5"]


@pytest.mark.parametrize("skips", [True, False])
def test_a_job_that_began_with_panels_keeps_them(trees, monkeypatch, skips):
    x = stored(np.random.default_rng(0).random((12_000, 2)))
    with monkeypatch.context() as patch:
        without_trees(patch)
        patch.setattr(first_pass, "MIN_SAVED_FLOPS", 0 if skips else np.inf)
        stopped_job()
    assert bool(list(Path("out.h5.job").glob("*/findings"))) == skips
    found = cqsa.resume("out.h5", device="cpu")
    assert not trees
    assert_same_bits(found, cqsa.top_k(x, x, 30, score=DISTANCE, device="cpu"))
    assert trees
