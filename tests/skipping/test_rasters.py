"""Many short heads of queries that share their keys, such as a raster (ny, nx, 2), are searched as one set."""

import logging
import math
import os

import h5py
import numpy as np
import pytest
from support.cases.skipping_cases import FORMULAS, skipped

import cqsa_arrays as cqsa
from cqsa_arrays import Options
from cqsa_arrays.calls import rasters
from cqsa_arrays.calls.advice import skipping_warning
from cqsa_arrays.calls.passes import planned_passes
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.skipping import sortability
from cqsa_arrays.skipping.search.head_search import HeadSearch
from cqsa_arrays.storage import describe_argument
from cqsa_arrays.storage.sources.stacked_heads import StackedHeads
from cqsa_arrays.verification.partial import verify_partial

NY, NX, KEYS = 60, 50, 2500
RASTER = np.stack(np.meshgrid(np.arange(NX) / NX, np.arange(NY) / NY), axis=-1)
FLAT = RASTER.reshape(-1, 2)
POINTS = np.random.default_rng(0).random((KEYS, 2))
VALUES = 1 + np.random.default_rng(1).random((KEYS, 3))
GRADIENT = np.random.default_rng(2).random((NY, NX, 3))
LAND = np.random.default_rng(3).random((NY, NX, 1)) < 0.7
NARROW = cqsa.gaussian(0.004)
# The arguments after q and k.
CALLS = {"attention": (VALUES,), "log_sum_exp": (), "top_k": (3,), "column_sums": (), "attention_backward": (VALUES,)}


@pytest.fixture(autouse=True)
def in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def searches(monkeypatch):
    """The list gets the number of queries of each search."""
    counts = []
    runs = HeadSearch.runs

    def counted(self, *arguments):
        counts.append(self.queries.tokens)
        return runs(self, *arguments)

    monkeypatch.setattr(HeadSearch, "runs", counted)
    return counts


@pytest.fixture(params=["sorted", "stored"])
def method(request, monkeypatch):
    if request.param == "stored":
        monkeypatch.setattr(sortability, "MAX_TOKENS", 0)
    return request.param


def call(name, queries, **arguments):
    """Return the results of an operation on the raster or on its flat form."""
    is_flat = getattr(queries, "ndim", 3) == 2
    keys, *others = (POINTS, *CALLS[name])
    if name == "attention_backward":
        others.append(GRADIENT.reshape(-1, 3) if is_flat else GRADIENT)
    return arrays_of(getattr(cqsa, name)(queries, keys, *others, **{"score": NARROW} | arguments))


def arrays_of(results):
    return [one[...] for one in (results if isinstance(results, tuple) else [results])]


def assert_same_elements(found, expected):
    for one, other in zip(found, expected, strict=True):
        np.testing.assert_array_equal(one.ravel(), other.ravel())


def assert_close(found, expected):
    for one, other in zip(found, expected, strict=True):
        np.testing.assert_allclose(one, other, rtol=1e-9, atol=1e-9, strict=True)


@pytest.mark.parametrize("seed", range(6))
def test_stacked_heads_read_any_block(seed):
    rng = np.random.default_rng(seed)
    array = rng.random((2, 12, int(rng.integers(1, 9)), 3))
    source = StackedHeads(describe_argument(array, "q").tokens(), 3)
    expected = array.reshape(2, 3, -1, 3)
    for _ in range(20):
        ranges = [Range(*np.sort(rng.choice(length + 1, 2, replace=False)).tolist()) for length in expected.shape[:3]]
        block = np.empty((*map(len, ranges), 4))[..., :3]
        source.read(*ranges, block)
        np.testing.assert_array_equal(block, expected[*(some.slice for some in ranges)])


@pytest.mark.parametrize("out", [None, "out.h5"])
@pytest.mark.parametrize("name", ["attention", "log_sum_exp", "top_k", "attention_backward"])
def test_a_raster_is_computed_like_its_flat_form(verdicts, searches, method, name, out):
    found = call(name, RASTER, out=out)
    assert {used for used, _ in verdicts} == {method}
    assert set(searches) == {NY * NX}
    assert found[0].shape[:2] == (NY, NX)
    assert_same_elements(found, call(name, FLAT, out=out and "flat.h5"))


def test_each_head_keeps_its_column_sums(verdicts):
    found = call("column_sums", RASTER)
    assert found[0].shape == (NY, KEYS)
    assert_close(found, call("column_sums", RASTER, options=Options(skip=False)))


def test_statistics_keep_the_shape_of_the_raster(verdicts, searches):
    found = cqsa.statistics(RASTER, POINTS, VALUES, score=NARROW)
    assert searches == [NY * NX]
    expected = cqsa.statistics(RASTER, POINTS, VALUES, score=NARROW, options=Options(skip=False))
    assert_close([found.output(), found.lse()], [expected.output(), expected.lse()])


@pytest.mark.parametrize("seed", range(10))
def test_drawn_shapes_masks_and_files(verdicts, searches, seed):
    rng = np.random.default_rng(seed)
    batch, key_heads = rng.integers(1, 3, size=2).tolist()
    queries = int(rng.choice([1, 7, 48, 130]))
    group = 1500 // queries
    q = rng.random((batch, key_heads * group, queries, 2))
    k = rng.random((batch, key_heads, 1200, 2))
    v = rng.standard_normal((batch, key_heads, 1200, 2))
    q[0, 3, 0] = np.nan
    arguments = [
        {},
        {"mask": rng.random((*q.shape[:3], 1)) < 0.8},
        {"mask": cqsa.lengths(rng.integers(900, 1200, batch)), "bias": rng.standard_normal(1200)},
        {"mask": rng.random(1200) < 0.8, "score": FORMULAS["matern"]},
        {"mask": lambda key: key % 3 > 0},
    ][seed % 5]
    arguments = {"score": NARROW} | arguments
    expected = cqsa.attention(q, k, v, **arguments, options=Options(skip=False))
    with h5py.File("x.h5", "w") as file:
        file.create_dataset("q", data=q, chunks=(1, 5, min(queries, 20), 2) if seed % 3 else None)
        target = file.create_dataset("out", expected.shape, float) if seed % 2 else np.empty_like(expected)
        cqsa.attention(file["q"] if seed < 7 else np.asfortranarray(q), k, v, **arguments, out=target)
        assert_close([target[...]], [expected])
    assert searches == batch * key_heads * [group * queries]


def test_a_table_of_the_keys_serves_all_rows(verdicts, searches):
    radii = cqsa.table(0.002 + 0.004 * POINTS[:, 0])

    def score(squared_distance, key):
        return -squared_distance / radii[key] ** 2

    assert_same_elements(call("attention", RASTER, score=score), call("attention", FLAT, score=score))
    assert searches == 2 * [NY * NX]


@pytest.mark.parametrize(("queries", "heads", "are_stacked"), [(200, 200, True), (40_000, 8, False), (200, 2, False)])
def test_only_short_heads_are_stacked(queries, heads, are_stacked):
    keys = np.broadcast_to(0.0, (40_000, 2))
    plan = cqsa.plan(np.broadcast_to(0.0, (heads, queries, 2)), keys, keys, score=NARROW, device="cpu")
    assert f"heads {heads}," in str(plan)
    assert bool(plan.may_skip) == (heads > 2)
    [job] = planned_passes(cqsa.attention.request(np.zeros((heads, queries, 2)), keys, keys, score=NARROW), None)
    assert rasters.as_searched(job).inputs.q.shape[1] == (1 if are_stacked else heads)


def stop_job(name, score=NARROW, **options):
    """Begin a job of files, and compute one of its lanes."""
    with h5py.File("x.h5", "w") as file:
        for dataset, array in {"q": RASTER, "k": POINTS, "v": VALUES, "g": GRADIENT, "land": LAND}.items():
            file[dataset] = array
    others = {"attention": ["x.h5:/v"], "attention_backward": ["x.h5:/v", "x.h5:/g"]}.get(name, CALLS[name])
    options = Options(durable=True, lanes=3, max_time=1e-9, **options)
    with pytest.raises(cqsa.JobStopped):
        getattr(cqsa, name)(
            "x.h5:/q", "x.h5:/k", *others, score=score, mask="x.h5:/land", out="out.h5", options=options
        )
    cqsa.run_lane("out.h5")


@pytest.mark.slow
@pytest.mark.parametrize("name", CALLS)
def test_a_stopped_job_is_checked_and_resumed(verdicts, searches, method, name):
    stop_job(name)
    assert verify_partial("out.h5", rows=16).passed
    found = arrays_of(cqsa.resume("out.h5"))
    assert searches[0] == NY * NX
    assert_close(found, call(name, RASTER, mask=LAND, options=Options(skip=False)))
    assert cqsa.verify("out.h5", rows=16).passed
    assert sorted(os.listdir()) == ["out.h5", "x.h5"]


@pytest.mark.slow
@pytest.mark.parametrize("has_skipped", [True, False])
def test_a_job_that_began_with_separate_heads_keeps_them(verdicts, searches, monkeypatch, has_skipped):
    with monkeypatch.context() as earlier:  # as releases up to 0.12.0 did
        earlier.setattr(rasters, "MIN_GAIN", math.inf)
        if not has_skipped:
            earlier.setattr("cqsa_arrays.calls.skipping.is_large", lambda job: False)
        stop_job("attention", chunks=None if has_skipped else 7)
    assert skipped(verdicts, "sorted") == has_skipped
    assert verify_partial("out.h5", rows=16).passed
    found = arrays_of(cqsa.resume("out.h5"))
    assert set(searches) <= {NX}
    assert_close(found, call("attention", RASTER, mask=LAND, options=Options(skip=False)))


def within_radius(squared_distance):
    return np.log(np.maximum(1 - squared_distance / 0.01**2, 0))


@pytest.mark.parametrize("route", ["memory", "file", pytest.param("job", marks=pytest.mark.slow)])
def test_hidden_cells_are_zero_and_cells_without_weight_are_nan(verdicts, searches, method, route):
    if route == "job":
        stop_job("attention", within_radius)
        [found] = arrays_of(cqsa.resume("out.h5"))
    else:
        [found] = call("attention", RASTER, score=within_radius, mask=LAND, out="out.h5" if route == "file" else None)
    assert searches[0] == NY * NX
    squares = sum(np.square(RASTER[..., axis, None] - POINTS[:, axis]) for axis in range(2))
    weights = np.maximum(1 - squares / 0.01**2, 0)
    with np.errstate(invalid="ignore"):
        expected = np.where(LAND, weights @ VALUES / weights.sum(axis=2, keepdims=True), 0)
    assert np.isnan(expected).any()
    assert_close([found], [expected])


def test_a_flag_of_the_batch_hides_the_only_query_of_each_head(verdicts):
    q = FLAT.reshape(2, -1, 1, 2)[:, :50]
    k, v = (np.broadcast_to(array, (2, 1, *array.shape)) for array in (POINTS, VALUES))
    found = cqsa.attention(q, k, v, score=NARROW, mask=np.array([True, False]).reshape(2, 1, 1, 1))
    assert (found[0] >= 1).all()
    assert (found[1] == 0).all()


OBSTACLES = {
    "the score depends on the head": {"score": FORMULAS["by head"]},
    "the mask depends on the head or the query": {"mask": ~cqsa.window(0, 0)},
    "the mask depends": {"mask": np.random.default_rng(4).random((NY, 1, KEYS)) < 0.9},
    "the bias depends": {"bias": np.random.default_rng(5).random((NY, 1, KEYS))},
    "the heads of out": {"out": np.empty((NY, NX + 1, 3))[:, :NX]},
}


@pytest.mark.parametrize("cause", OBSTACLES)
def test_heads_that_cannot_be_stacked_get_a_warning(verdicts, searches, monkeypatch, caplog, cause):
    monkeypatch.setattr(skipping_warning, "SHORT_HEADS_FLOPS", 0)
    expected = call("attention", RASTER, **OBSTACLES[cause], options=Options(skip=False))[0].copy()
    assert_close(call("attention", RASTER, **OBSTACLES[cause]), [expected])
    assert set(searches) <= {NX}
    [warning] = [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]
    assert cause in warning
    assert f"{NY} heads of {NX} points" in warning
    assert f"reshaped to ({NY * NX}, 2)" in warning


def test_tokens_before_heads_are_not_stacked(verdicts, monkeypatch, caplog):
    monkeypatch.setattr(skipping_warning, "SHORT_HEADS_FLOPS", 0)
    found = cqsa.attention(RASTER, POINTS[:, None], VALUES[:, None], score=NARROW, layout="nhd")
    assert "its tokens come before its heads" in caplog.text
    assert_close([found], call("attention", RASTER))


@pytest.mark.parametrize(("bandwidth", "warns"), [(0.002, True), (1.0, False)])
@pytest.mark.slow
def test_only_a_narrow_kernel_gets_the_warning(caplog, bandwidth, warns):
    rng = np.random.default_rng(6)
    q = rng.random((150, 200, 2), np.float32)
    k = rng.random((30_000, 2), np.float32)
    cqsa.log_sum_exp(q, k, score=cqsa.gaussian(bandwidth), mask=~cqsa.window(0, 0), device="cpu")
    assert ("reshaped to (30000, 2)" in caplog.text) == warns


@pytest.mark.parametrize("out", [None, "out.h5"])
def test_small_sets_of_points_do_not_pay_for_a_look_at_the_mask_of_each(monkeypatch, out):
    monkeypatch.setattr(rasters, "_depends_on_rows", lambda *_: pytest.fail("a loop over the batch"))
    rng = np.random.default_rng(7)
    q = rng.random((50, 4, 8, 2))
    k = rng.random((50, 1, 16, 2))
    mask = cqsa.lengths(rng.integers(1, 17, 50))
    found = cqsa.attention(q, k, np.ones_like(k), score=cqsa.gaussian(0.3), mask=mask, out=out)
    np.testing.assert_allclose(found[...], 1)
