"""What a first pass hides is negligible by the definition of the scores, in float64."""

import numpy as np
import pytest
from support.cases.skipping_cases import CLOUDS, FORMULAS, cloud, log_weights

import cqsa_arrays as cqsa
from cqsa_arrays.scoring.attention import Attention
from cqsa_arrays.scoring.definitions import in_intervals, key_intervals
from cqsa_arrays.scoring.expressions.formula import evaluate
from cqsa_arrays.scoring.expressions.tracing import trace
from cqsa_arrays.scoring.masking.intervals import Causal, Full, Window
from cqsa_arrays.scoring.ranges import Range
from cqsa_arrays.scoring.scores.score import Distance, DotProduct
from cqsa_arrays.skipping import first_pass, point_pass, point_search, window_pass
from cqsa_arrays.skipping.earlier_verdicts import pass_of_version_1
from cqsa_arrays.skipping.inputs.reading import Resources, Side
from cqsa_arrays.skipping.inputs.visibility import Visibility
from cqsa_arrays.skipping.search import boxes, head_search, near_keys, search_settings
from cqsa_arrays.skipping.segments.finder import SegmentFinder
from cqsa_arrays.skipping.verdict import NORMALIZER, WEIGHTS, Relevance
from cqsa_arrays.storage import describe_argument
from cqsa_arrays.storage.sources.inputs import Inputs

RELEVANCES = WEIGHTS, NORMALIZER, Relevance(None), Relevance(None, 12), Relevance(None, 30)


@pytest.fixture(autouse=True)
def keep_every_mask(monkeypatch):
    monkeypatch.setattr(first_pass, "MAX_LIVE_SHARE", 1)
    monkeypatch.setattr(window_pass, "MAX_LIVE_SHARE", 1)
    monkeypatch.setattr(near_keys, "CPU_LEAF", 24)
    monkeypatch.setattr(search_settings, "CPU_LEAF", 24)  # tighter bounds show more faults
    monkeypatch.setattr(near_keys, "COSTLY_KEYS", 100)
    monkeypatch.setattr(point_search, "RUN_FLOPS", 0)


def first_pass_of(attention, relevance, q, k, *, threads=1, room_bytes=1 << 30, may_sort=True, weights=None):
    queries, keys = (
        Side({name: describe_argument(x, name).tokens()}, x.dtype.name) for name, x in (("q", q), ("k", k))
    )
    kind = point_pass.PointPass if attention.bias is None else window_pass.WindowPass
    inputs = Inputs(
        q=queries.points, k=keys.points, bias=None if weights is None else describe_argument(weights, "bias").tokens()
    )
    visibility = Visibility.of(attention.mask, inputs, keys.dtype)
    finder = SegmentFinder(visibility, attention.score)
    return kind(attention, relevance, queries, keys, visibility, finder, {}, room_bytes, threads, False, may_sort)


def outside(width):
    return Causal(-width - 1) | Window(0, None, width + 1)


def shown(mask, rows, keys):
    return in_intervals(key_intervals(mask, 0, 0, np.arange(rows)), np.arange(keys))


def assert_negligible(scores, asked, live, relevance, dtype):
    """Return the share of the pairs that are left."""
    assert not (live & ~asked).any()
    scores = np.where(asked, scores, -np.inf)
    anchors = np.partition(scores, -relevance.rank, axis=1)[:, -relevance.rank, None]
    rows, hidden = asked.any(axis=1), np.where(live, -np.inf, scores)
    if relevance.bits is None:
        assert (hidden < anchors)[asked & ~live].all()
    else:
        bits = relevance.bits[dtype == "float64"]
        assert (np.exp(hidden[rows] - anchors[rows]).sum(axis=1) < 2.0**-bits).all()
    return live.sum() / max(1, asked.sum())


@pytest.mark.parametrize("kind", CLOUDS)
def test_distant_keys_are_negligible(kind, monkeypatch):
    rng, shares = np.random.default_rng(CLOUDS.index(kind)), []
    for trial in range(10):
        dim, dtype, relevance = rng.choice([1, 2, 2, 3]), rng.choice(["float32", "float64"]), RELEVANCES[trial % 5]
        monkeypatch.setattr(boxes, "MAX_NODES", rng.choice([12, 256]))
        k = cloud(kind, rng, rng.integers(800, 1000), dim, dtype)
        q = k if trial % 2 else cloud(rng.choice([kind, "outliers"]), rng, rng.integers(400, 700), dim, dtype)
        mask = [Full(), Full(), outside(0), Causal(-3), outside(100)][rng.integers(5)]
        if mask != Full():  # an order in which neighbours are near
            q, k = (x[x[:, 0].argsort(kind="stable")] for x in (q, k))
        widths = 10.0 ** rng.uniform(-5, -2) * rng.uniform(1, 3, dim)
        score = Distance(rng.choice(["gaussian", "laplacian"]), tuple(widths))
        live = (verdict := first_pass_of(Attention(mask, score), relevance, q, k).run()).live
        asked = shown(mask, len(q), len(k))
        live = shown(live, len(q), len(k))
        if order := verdict.order:
            assert all((np.sort(one[0, 0]) == np.arange(one.size)).all() for one in (order.queries, order.keys))
            q, k = q[order.queries[0, 0]], k[order.keys[0, 0]]
            np.testing.assert_array_equal(order.inputs.k.array[0, 0], k)
            asked = asked[np.ix_(order.queries[0, 0], order.keys[0, 0])]
            if order.hidden_windows is not None:  # the kernel hides these pairs
                low, high = order.hidden_windows[0, 0]
                offsets = order.keys[0, 0] - order.queries[0, 0, :, None]
                live &= (offsets < low) | (offsets >= high)
        squares = np.square((q.astype("f8")[:, None] - k) / widths).sum(axis=2)
        scores = -squares / 2 if score.kind == "gaussian" else -np.sqrt(squares)
        shares.append(assert_negligible(scores, asked, live, relevance, dtype))
    assert min(shares) < 0.6


def test_keys_outside_of_the_window_are_negligible():
    rng, shares = np.random.default_rng(0), []
    for trial in range(40):
        rows, keys, relevance = *rng.integers(300, 600, 2), RELEVANCES[trial % 5]
        # The worst case: some keys have the largest product, and all others the lowest.
        q, k = np.ones((rows, 2), "f"), np.where(rng.random((keys, 1)) < 0.01, 1, -1) * np.ones(2, "f")
        ids = np.sort(rng.integers(3, size=600))
        mask = [
            Full(), Causal(int(rng.integers(-50, 200))), cqsa.lengths(150), outside(60),
            cqsa.segments(ids[:rows], ids[:keys]),
        ][rng.integers(5)]  # fmt: skip
        bias = cqsa.alibi([rng.uniform(1, 8)], offset=int(rng.integers(-100, 100)))
        if trial % 3 == 0:
            bias += cqsa.relative_bias(rng.uniform(-40, 40, 9))
        score = DotProduct(rng.uniform(-30, 30), 20.0 if trial % 4 == 0 else None)
        live = first_pass_of(Attention(mask, score, bias), relevance, q, k.astype("f")).run().live
        products = score.scale * q.astype("f8") @ k.T
        scores = products if score.softcap is None else 20 * np.tanh(products / 20)
        scores += bias.at(np.arange(keys) - np.arange(rows)[:, None])[0]
        shares.append(assert_negligible(scores, *(shown(m, rows, keys) for m in (mask, live)), relevance, "float32"))
    assert np.median(shares) < 0.6


def test_a_large_norm_widens_only_the_windows_near_it(monkeypatch):
    monkeypatch.setattr(window_pass, "MIN_BLOCK_TOKENS", 40)
    rng, by_blocks = np.random.default_rng(9), 0
    for trial in range(30):
        rows, keys, relevance = *rng.integers(700, 900, 2), RELEVANCES[trial % 5]
        q, k = np.ones((rows, 1), "f"), rng.choice(np.float32([-1, 1]), (keys, 1))
        (q if trial % 4 == 0 else k)[rng.integers(700, size=2), 0] = rng.uniform(100, 300), -rng.uniform(100, 300)
        mask = [Full(), Causal(int(rng.integers(-50, 200))), cqsa.lengths(600), outside(60)][rng.integers(4)]
        bias = cqsa.alibi([rng.uniform(3, 8)], offset=int(rng.integers(-100, 100)))
        first = first_pass_of(Attention(mask, DotProduct(1.0), bias), relevance, q, k)
        live = (verdict := first.run()).live
        assert first.repeat(verdict.to_dict()) == verdict
        scores = q.astype("f8") @ k.T + bias.at(np.arange(keys) - np.arange(rows)[:, None])[0]
        assert_negligible(scores, *(shown(m, rows, keys) for m in (mask, live)), relevance, "float32")
        by_blocks += len(verdict.parameters) > 1
    assert by_blocks > 15


@pytest.mark.parametrize("name", [*FORMULAS, "gaussian", "laplacian"])
def test_keys_are_negligible_with_their_weights(name):
    rng = np.random.default_rng(len(name))
    shares = []
    for trial in range(10):
        dtype = rng.choice(["float32", "float64"])
        relevance = RELEVANCES[trial % 5]
        k = cloud(rng.choice(["uniform", "clusters", "duplicates", "skewed"]), rng, 900, 2, dtype)
        k = k[k[:, 0].argsort(kind="stable")]
        q = k if trial % 2 else cloud("uniform", rng, 500, 2, dtype) * 2
        weights = log_weights(rng, len(k)).astype(dtype)
        score = Distance(formula=trace(FORMULAS[name])) if name in FORMULAS else Distance(name, (0.001,))
        first = first_pass_of(Attention(Full(), score), relevance, q, k, may_sort=trial < 7, weights=weights[None])
        verdict = first.run()
        if order := verdict.order:
            q = q[order.queries[0, 0]]
            k = k[order.keys[0, 0]]
            weights = weights[order.keys[0, 0]]
        squares = np.square((q.astype("f8")[:, None] - k) * score.factors(2)).sum(axis=2)
        with np.errstate(all="ignore"):
            scores = evaluate(score.node, {"squared_distance": squares, "head": 0}, {})[0] + weights
        live = shown(verdict.live, len(q), len(k))
        assert live[np.isnan(scores) & (weights > -np.inf)].all()
        assert_negligible(scores, scores > -np.inf, live & (scores > -np.inf), relevance, dtype)
        shares.append(live.mean())
    assert min(shares) < 0.3


@pytest.mark.parametrize("name", FORMULAS)
def test_keys_are_negligible_beside_fill_values(name):
    rng = np.random.default_rng(len(name))
    score = Distance(formula=trace(FORMULAS[name]))
    shares = []
    for trial in range(5):
        dtype = ("float64", "float32")[trial % 2]
        fills = [-9999, 1e14] if dtype == "float32" else [-9999, 1e20, -1e20, 9.97e36, 1e140]
        q = cloud("uniform", rng, 500, 2, dtype)
        k = cloud(rng.choice(["uniform", "duplicates"]), rng, 900, 2, dtype)
        for x in (q, k):
            x.flat[rng.integers(x.size, size=3)] = rng.choice(fills, 3)
        verdict = first_pass_of(Attention(Full(), score), RELEVANCES[trial], q, k).run()
        q = q[verdict.order.queries[0, 0]]
        k = k[verdict.order.keys[0, 0]]
        squares = np.square(q.astype("f8")[:, None] - k).sum(axis=2)
        with np.errstate(all="ignore"):
            scores = evaluate(score.node, {"squared_distance": squares, "head": 0}, {})[0]
        live = shown(verdict.live, len(q), len(k))
        assert live[np.isnan(scores)].all()
        assert_negligible(scores, scores > -np.inf, live & (scores > -np.inf), RELEVANCES[trial], dtype)
        shares.append(live.mean())
    assert min(shares[::2]) < 0.5


def test_keys_are_negligible_beside_the_floors_of_strays(monkeypatch):
    rng = np.random.default_rng(5)
    pairs = {0: 0, np.inf: 0}  # by the number of keys from which a leaf looks for strays
    for trial in range(15):
        dtype = rng.choice(["float32", "float64"])
        relevance = RELEVANCES[trial % 5]
        centres = rng.standard_normal((900 // (2 * relevance.rank - 1), rng.integers(3, 11)))
        k = np.resize(centres, (900, centres.shape[1]))
        q, k = (k + 0.01 * rng.standard_normal((2, *k.shape))).astype(dtype)
        weights = rng.uniform(-20, 20, 900).astype(dtype) * (trial % 2)
        attention = Attention(Full(), Distance("gaussian", (0.003,)))
        for stray_keys in pairs:
            monkeypatch.setattr(head_search, "STRAY_KEYS", stray_keys)
            verdict = first_pass_of(attention, relevance, q, k, weights=weights[None] if trial % 2 else None).run()
            rows = verdict.order.queries[0, 0]
            keys = verdict.order.keys[0, 0]
            scores = weights[keys] - np.square((q[rows, None].astype("f8") - k[keys]) / 0.003).sum(axis=2) / 2
            live = shown(verdict.live, 900, 900)
            assert_negligible(scores, np.ones_like(live), live, relevance, dtype)
            pairs[stray_keys] += live.sum()
    assert pairs[0] < 0.8 * pairs[np.inf]


@pytest.mark.parametrize("relevance", [NORMALIZER, Relevance(None, 10)])
@pytest.mark.parametrize("kind", ["log-normal", "Cauchy", "a cluster far away"])
def test_queries_far_from_most_keys_need_few_of_them(kind, relevance):
    rng = np.random.default_rng(0)
    k = {"log-normal": rng.lognormal, "Cauchy": rng.standard_cauchy, "a cluster far away": rng.normal}[kind](
        size=(10_000, 2)
    )
    ends = (k.min(axis=0), k.max(axis=0)) if kind != "a cluster far away" else ([-300, -300], [300, 300])
    q = np.stack(np.meshgrid(*np.linspace(*ends, 60).T), -1).reshape(-1, 2)
    verdict = first_pass_of(Attention(Full(), Distance("gaussian", (0.01,))), relevance, q, k).run()
    rows = verdict.order.queries[0, 0][:600]
    scores = -np.square((q[rows, None] - k[verdict.order.keys[0, 0]]) / 0.01).sum(axis=2) / 2
    assert_negligible(scores, np.ones(scores.shape, bool), shown(verdict.live, *scores.shape), relevance, "float64")
    assert verdict.live.pairs(Range(0, len(q)), Range(0, len(k))) < 0.1 * len(q) * len(k)


@pytest.mark.slow
def test_the_window_reaches_past_hidden_and_light_keys():
    rng = np.random.default_rng(3)
    shares = []
    for trial in range(20):
        relevance = RELEVANCES[trial % 5]
        q = np.ones((1200, 1), "f")
        k = rng.choice(np.float32([-1, 1]), (1200, 1))
        weights = rng.choice(np.float32([0, -rng.uniform(0, 200)]), 1200)
        weights[rng.random(1200) < rng.choice([0, 0.5, 0.9])] = -np.inf
        for start in rng.integers(-200, 1200, 2):
            weights[max(start, 0) : max(start + rng.integers(500), 0)] = -np.inf
        mask = [Full(), Causal(int(rng.integers(-50, 200))), cqsa.lengths(700), outside(60)][rng.integers(4)]
        bias = cqsa.alibi([rng.uniform(3, 8)], offset=int(rng.integers(-100, 100)))
        first = first_pass_of(Attention(mask, DotProduct(3.0), bias), relevance, q, k, weights=weights[None])
        verdict = first.run()
        assert first.repeat(verdict.to_dict()) == verdict
        scores = 3 * q.astype("f8") @ k.T + bias.at(np.arange(1200) - np.arange(1200)[:, None])[0] + weights
        asked = shown(mask, 1200, 1200) & (weights > -np.inf)
        shares.append(assert_negligible(scores, asked, shown(verdict.live, 1200, 1200) & asked, relevance, "float32"))
    assert np.median(shares) < 0.4


@pytest.mark.parametrize(
    ("mask", "stored"),
    [
        (Full(), {"method": "sorted", "parameters": [48], "checksum": 3657086276}),
        (outside(0), {"method": "sorted", "parameters": [48, 3], "checksum": 2854320273}),
        (Causal(), {"method": "stored", "parameters": [96], "checksum": 3708794272}),
    ],
)
def test_a_search_of_the_first_version_is_repeated_as_it_was_stored(mask, stored):
    x = cloud("uniform", np.random.default_rng(0), 3000, 3)
    if mask != Full():
        x = x[x[:, 0].argsort(kind="stable")]
        x *= x
        x[[5, 2000], 1] = np.nan, np.inf
    first = first_pass_of(Attention(mask, Distance("gaussian", (1.0,))), Relevance(None, 10), x, x)
    assert pass_of_version_1(first).repeat(stored).to_dict() == stored


def test_probes_that_exceed_a_slice_are_not_made():
    x, attention = cloud("uniform", np.random.default_rng(0), 6000, 3), Attention(Full(), Distance("gaussian", (1.0,)))
    verdicts = (first_pass_of(attention, Relevance(None, rank), x, x).run() for rank in (10, 1000))
    assert [verdict.parameters for verdict in verdicts] == [(24, 3), (24,)]


def test_threads_and_slices_change_no_verdict(monkeypatch):
    rng = np.random.default_rng(1)
    q, k = cloud("duplicates", rng, 9000, 3), cloud("grid", rng, 20_000, 3)
    attention, found = Attention(Full(), Distance("gaussian", (0.003,))), []
    for resources in (Resources(1, 1 << 20), Resources(3, 1 << 13)):
        monkeypatch.setattr(Resources, "within", lambda *_, resources=resources: resources)
        found.append(first_pass_of(attention, WEIGHTS, q, k).run())
    assert found[0] == found[1]
    assert first_pass_of(attention, WEIGHTS, q, k).repeat(found[0].to_dict()) == found[0]


def test_the_pairs_of_a_query_do_not_grow_with_the_points():
    def pairs_of_a_query(points):
        x, score = cloud("uniform", np.random.default_rng(2), points, 2), Distance("gaussian", (points**-0.5,))
        first = first_pass_of(Attention(Full(), score), NORMALIZER, x, x)
        return first._count(first.run().live) / points

    assert pairs_of_a_query(200_000) < 1.3 * pairs_of_a_query(20_000) < 1300
