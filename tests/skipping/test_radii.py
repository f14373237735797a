"""Scores with a table of the queries or keys skip distant pairs, and give what NumPy gives with every pair."""

import numpy as np
import pytest
from scipy.spatial import cKDTree
from support.cases.skipping_cases import RADIUS_FORMULAS, cloud, dense_scores, log_weights, radius_score, skipped
from support.nan_keys import allow_nan_keys

import cqsa_arrays as cqsa
from cqsa_arrays.scoring.masking.condition import intervals_of
from cqsa_arrays.skipping import first_pass, point_pass
from cqsa_arrays.skipping.bounds import token_tables
from cqsa_arrays.skipping.bounds.bins import bins_of

SIDES = "query", "key", "both"
GAUSSIAN = RADIUS_FORMULAS["gaussian"]
ALL_PAIRS = cqsa.Options(skip=False)


def score_of(formula, side, of_queries, of_keys):
    return radius_score(formula, None if side == "key" else of_queries, None if side == "query" else of_keys)


def drawn_radii(rng, count):
    radii = 0.1 * 1000 ** -rng.random(count)
    if rng.random() < 0.3:
        radii = np.where(rng.random(count) < 0.02, 0.5, 0.01)
    if rng.random() < 0.5:
        radii[rng.integers(count, size=6)] = rng.choice([0, np.nan, np.inf], rng.choice([1, 6]))
    return radii


def drawn_call(seed, formula, side):
    """Return q, k, the keywords of a call, and its scores by NumPy, which are -inf for hidden pairs."""
    rng = np.random.default_rng(seed)
    dtype = rng.choice(["float32", "float64"])
    dim = rng.integers(1, 4)
    kinds = ["uniform", "uniform", "clusters", "duplicates", "outliers", "skewed"]
    k = cloud(rng.choice(kinds), rng, rng.integers(600, 900), dim, dtype)
    q = k if rng.random() < 0.5 else cloud(rng.choice(kinds), rng, rng.integers(400, 900), dim, dtype)
    of_keys = drawn_radii(rng, len(k))
    of_queries = of_keys if q is k and rng.random() < 0.5 else drawn_radii(rng, len(q))
    if rng.random() < 0.2:
        q[rng.integers(len(q), size=3), 0] = np.nan
    keywords = {"score": score_of(formula, side, of_queries, of_keys), "mask": cqsa.window(None, None)}
    scores = dense_scores(keywords["score"], q, k)
    is_visible = np.ones(scores.shape, bool)
    if rng.random() < 0.4:
        keywords["bias"] = log_weights(rng, len(k)).astype(dtype)
        is_visible &= keywords["bias"] > -np.inf
        scores += np.where(keywords["bias"] > -np.inf, keywords["bias"], 0)
    if rng.random() < 0.4:
        valid = (rng.random(len(k)) < 0.7) & np.isfinite(of_keys)
        keywords["mask"] &= valid
        is_visible &= valid
    if q is k and rng.random() < 0.5:
        keywords["mask"] &= ~cqsa.window(0, 0)
        is_visible &= ~np.eye(len(k), dtype=bool)
    return q, k, keywords, np.where(is_visible, scores, -np.inf)


@pytest.fixture
def last_verdict(verdicts, monkeypatch):
    """The list gets each verdict itself."""
    found, run = [], first_pass.FirstPass.run
    monkeypatch.setattr(first_pass.FirstPass, "run", lambda self: found.append(run(self)) or found[-1])
    return found


def computed_pairs(verdict, shape):
    """Return which pairs a verdict leaves, in the caller's order."""
    rows, keys = (np.arange(length) for length in shape)
    if verdict.order is not None:
        rows, keys = verdict.order.queries[0, 0], verdict.order.keys[0, 0]
    is_live = np.zeros(shape, bool)
    for place, row in enumerate(rows):
        for run in intervals_of(verdict.live).keys_of(place, shape[1]):
            is_live[row, keys[run.slice]] = True
    return is_live


@pytest.mark.parametrize("side", SIDES)
@pytest.mark.parametrize("name", RADIUS_FORMULAS)
@pytest.mark.parametrize("seeds", [range(8), pytest.param(range(8, 40), marks=pytest.mark.slow)], ids=["few", "many"])
@np.errstate(all="ignore")
def test_drawn_calls_leave_out_only_negligible_pairs(last_verdict, monkeypatch, name, side, seeds):
    shares = []
    for seed in seeds:
        q, k, keywords, scores = drawn_call([seed, len(name), SIDES.index(side)], RADIUS_FORMULAS[name], side)
        with monkeypatch.context() as patch:
            if seed % 4 == 2:  # floors from boxes, as on a GPU
                patch.setattr(point_pass.PointPass, "_can_afford_probes", False)
            if seed % 8 == 3:  # the stored order
                patch.setattr("cqsa_arrays.skipping.sortability.MAX_TOKENS", 0)
            last_verdict.clear()
            sums = cqsa.log_sum_exp(q, k, **keywords)
        eps = np.finfo(q.dtype).eps
        np.testing.assert_allclose(sums, cqsa.log_sum_exp(q, k, **keywords, options=ALL_PAIRS), 50 * eps, 50 * eps)
        best = scores.max(axis=1, keepdims=True)
        is_regular = np.isfinite(best[:, 0])
        if q.dtype == np.float64:
            expected = np.log(np.exp(scores - best).sum(axis=1)) + best[:, 0]
            np.testing.assert_allclose(sums[is_regular], expected[is_regular], 1e-9, 1e-9)
        np.testing.assert_array_equal(np.isnan(sums), np.isnan(best[:, 0]) | (best[:, 0] == np.inf))
        if last_verdict:
            is_live = computed_pairs(last_verdict[0], scores.shape)
            lost = np.exp(scores - best).sum(axis=1, where=~is_live)
            assert (lost[is_regular] <= eps / 4).all(), seed
            shares.append(is_live.mean())
    assert sum(share < 0.6 for share in shares) >= len(seeds) / 4


def results_of(name, q, k, v, grad_output, **keywords):
    arguments = {"attention": [v], "statistics": [v], "attention_backward": [v, grad_output]}
    results = getattr(cqsa, name)(q, k, *arguments.get(name, []), **keywords)
    if name == "statistics":
        return results.output(), results.lse()
    return results if isinstance(results, tuple) else (results,)


@pytest.mark.parametrize("side", SIDES)
@pytest.mark.parametrize("name", ["attention", "statistics", "column_sums", "attention_backward"])
def test_each_operation_gives_what_it_gives_with_every_pair(verdicts, name, side):
    for seed in range(6):
        q, k, keywords, _ = drawn_call([seed, len(name), SIDES.index(side)], RADIUS_FORMULAS["guarded"], side)
        v, grad_output = (np.random.default_rng(seed).uniform(1, 2, (len(x), 3)).astype(x.dtype) for x in (k, q))
        results = results_of(name, q, k, v, grad_output, **keywords)
        expected = results_of(name, q, k, v, grad_output, **keywords, options=ALL_PAIRS)
        for result, wanted in zip(results, expected, strict=True):
            tolerance = 200 * np.finfo(wanted.dtype).eps
            size = np.abs(wanted[np.isfinite(wanted)]).max(initial=1e4 if name == "attention_backward" else 1)
            np.testing.assert_allclose(result, wanted, tolerance, tolerance * size, strict=True)
    assert sum(share < 0.6 for _, share in verdicts) >= 3


@pytest.mark.parametrize("side", SIDES)
def test_attention_and_column_sums_agree_with_numpy(verdicts, side):
    rng = np.random.default_rng(1)
    q, k, v = rng.random((3, 1200, 2))
    score = score_of(GAUSSIAN, side, *(0.05 * 10 ** -rng.random((2, 1200))))
    scores = dense_scores(score, q, k)
    weights = np.exp(scores - scores.max(axis=1, keepdims=True))
    weights /= weights.sum(axis=1, keepdims=True)
    np.testing.assert_allclose(cqsa.attention(q, k, v, score=score), weights @ v, 1e-10)
    assert skipped(verdicts, "sorted")
    np.testing.assert_allclose(cqsa.column_sums(q, k, score=score), weights.sum(axis=0), 1e-9, 1e-280)
    assert skipped(verdicts, "sorted", passes=2, share=0.8)


@pytest.mark.parametrize("is_square", [True, False])
@pytest.mark.parametrize("side", SIDES)
def test_a_kernel_matrix_and_its_transpose_agree_with_numpy(verdicts, side, is_square):
    rng = np.random.default_rng(2)
    x = rng.random((1500, 2))
    y = x if is_square else rng.random((1100, 2))
    of_keys = 0.08 * 10 ** -rng.random(len(y))
    score = score_of(GAUSSIAN, side, of_keys if is_square else 0.08 * 10 ** -rng.random(len(x)), of_keys)
    matrix = cqsa.kernel_matrix(x, y, score=score)
    assert skipped(verdicts, "sorted")
    dense = np.exp(dense_scores(score, x, y))
    for ours, theirs in ((matrix, dense), (matrix.T, dense.T)):
        count = theirs.shape[1]
        # A wide range makes it compute some rows again, and zeros make it leave out keys. Both cut the tables.
        wide = 10 ** rng.uniform(-40, 40, count) * (rng.random(count) < 0.8)
        for v in (rng.random(count), wide):
            np.testing.assert_allclose(ours @ v, theirs @ v, 1e-9, 1e-200)


@pytest.mark.parametrize("task", ["own", "others", "left out"])
@pytest.mark.parametrize("side", SIDES)
def test_gaussians_with_the_radii_of_neighbours_cost_the_same_for_each_point(last_verdict, verdicts, side, task):
    keys_per_query = []
    for count in (8000, 32_000):
        q, k = np.random.default_rng(3).random((2, count, 2), np.float32)
        q = q if task == "others" else k
        radii = (cKDTree(k).query(x, [50])[0][:, 0] * 10 / 3 for x in (q, k))
        mask = ~cqsa.window(0, 0) if task == "left out" else None
        cqsa.log_sum_exp(q, k, score=score_of(GAUSSIAN, side, *radii), mask=mask)
        keys_per_query.append(verdicts.pop()[1] * count)
    assert keys_per_query[1] < min(1.2 * keys_per_query[0], 1500)


@pytest.mark.parametrize("side", ["query", "key"])
def test_a_few_wide_points_do_not_widen_their_neighbours(verdicts, side):
    rng = np.random.default_rng(4)
    x = rng.random((20_000, 2))
    radii = np.where(rng.random(len(x)) < 0.02, 0.5, 0.01)
    cqsa.log_sum_exp(x, x, score=score_of(RADIUS_FORMULAS["wendland"], side, radii, radii))
    assert skipped(verdicts, "sorted", share=0.04)


def test_queries_without_coordinates_need_few_keys(verdicts):
    rng = np.random.default_rng(5)
    q, k = rng.random((2, 3000, 2))
    q[::2] = np.nan
    sums = cqsa.log_sum_exp(q, k, score=radius_score(GAUSSIAN, of_keys=rng.uniform(0.02, 0.04, len(k))))
    np.testing.assert_array_equal(np.isnan(sums), np.isnan(q[:, 0]))
    assert skipped(verdicts, "sorted", share=0.1)


def test_a_query_without_coordinates_sees_the_keys_whose_entries_make_it_nan(verdicts):
    q, k = np.random.default_rng(6).random((2, 3000, 2))
    q[7] = np.nan
    is_smooth = cqsa.table(np.arange(3000) >= 2990)

    def score(squared_distance, key):
        return np.where(is_smooth[key], -1e5 * squared_distance, np.where(squared_distance < 1e-3, 1.0, -np.inf))

    assert np.flatnonzero(np.isnan(cqsa.log_sum_exp(q, k, score=score))).tolist() == [7]
    assert skipped(verdicts, "sorted")


@pytest.mark.parametrize("seed", range(20))
def test_a_bin_bounds_its_entries(seed):
    rng = np.random.default_rng(seed)
    numbers = rng.standard_normal(20_000) * 10 ** rng.uniform(-rng.choice([0, 3, 300]), 0, 20_000) + rng.choice([0, 9])
    numbers[rng.integers(20_000, size=9)] = rng.choice([0, np.nan, np.inf, -np.inf, 1e19], 9)
    count = rng.choice([16, 48, token_tables.MAX_BINS])
    token_bins, (low, high, may_be_nan), counts = bins_of(numbers, count)
    of_tokens = token_bins[:]
    np.testing.assert_array_equal(bins_of(numbers, count, keeps_places=False).of_tokens[:], of_tokens)
    assert len(counts) <= count + 5
    np.testing.assert_array_equal(np.bincount(of_tokens), counts)
    np.testing.assert_array_equal(may_be_nan[of_tokens], np.isnan(numbers))
    assert not ((numbers < low[of_tokens]) | (numbers > high[of_tokens])).any()


H, OTHER = (cqsa.table(np.linspace(low, 0.01, 20_000)) for low in (0.001, 0.002))
X = np.zeros((20_000, 2), "f")


@pytest.mark.parametrize(
    ("x", "score", "reason"),
    [
        (X, lambda squared_distance, key: -squared_distance / H[key], "may skip"),
        (np.stack([X, X]), lambda squared_distance, key: -squared_distance / H[key], "may skip"),
        (np.stack([X, X]), lambda squared_distance, key, head: head - squared_distance / H[key], "both the head and"),
        (X, lambda squared_distance, key: OTHER[key] - squared_distance / H[key], "several tables of the key"),
        (X, lambda squared_distance, key: key - squared_distance / H[key], "index has no bound"),
    ],
)
def test_the_plan_says_whether_a_table_allows_skipping(x, score, reason):
    assert reason in str(cqsa.plan(x, x, x, score=score))


@pytest.mark.parametrize("side", SIDES)
@pytest.mark.parametrize("name", ["gaussian", "wendland", "ring", "peaked"])
def test_top_k_finds_the_same_neighbours(verdicts, monkeypatch, name, side):
    allow_nan_keys(monkeypatch)
    for seed in range(8):
        rng = np.random.default_rng([seed, len(name)])
        q, k, keywords, scores = drawn_call([seed, 2, len(name), SIDES.index(side)], RADIUS_FORMULAS[name], side)
        if np.isnan(k).any():
            continue
        count = rng.choice([1, 2, 7])
        if seed % 4 == 1:
            keywords["mask"] &= cqsa.causal()
        elif seed % 4 == 3:
            keywords["mask"] &= ~cqsa.window(9, 9)
        with monkeypatch.context() as patch:
            if seed % 3 == 0:  # floors from boxes
                patch.setattr(point_pass.PointPass, "_can_afford_probes", False)
            best, indices = cqsa.top_k(q, k, count, **keywords)
        np.testing.assert_equal((best, indices), tuple(cqsa.top_k(q, k, count, **keywords, options=ALL_PAIRS)))
        if seed % 2 == 0 and q.dtype == np.float64 and not np.isnan(scores).any():
            np.testing.assert_allclose(best, -np.sort(-scores)[:, :count], 1e-9, 1e-9)
    assert sum(share < 0.6 for _, share in verdicts) >= 2


@pytest.mark.parametrize("unit", [1e-6, 1, 1e6])
def test_top_k_skips_whatever_the_size_of_its_scores(verdicts, unit):
    rng = np.random.default_rng(7)
    x = rng.random((8000, 2))
    radii = unit * rng.uniform(0.5, 2, len(x))
    cqsa.top_k(x, x, 5, score=radius_score(lambda s, h: -s / h**2, radii, radii))
    assert skipped(verdicts, "sorted", share=0.06)


def test_top_k_under_a_causal_mask_skips_along_a_walk(verdicts):
    rng = np.random.default_rng(7)
    x = rng.standard_normal((4000, 2)).cumsum(axis=0)
    score = radius_score(GAUSSIAN, of_keys=rng.uniform(1, 2, len(x)))
    _, indices = cqsa.top_k(x, x, 5, score=score, causal=True)
    assert skipped(verdicts, "stored", share=0.5)
    scores = np.where(np.tri(len(x), dtype=bool), dense_scores(score, x, x), -np.inf)
    np.testing.assert_array_equal(indices[5:], np.argsort(-scores[5:])[:, :5])


@pytest.mark.parametrize("side", SIDES)
@pytest.mark.parametrize("shape", [(1, 3, 3), (2, 1, 1), (2, 4, 2)], ids=["heads", "batch", "grouped"])
def test_heads_with_the_same_points_share_their_order(verdicts, side, shape):
    rng = np.random.default_rng(13)
    batch, heads, key_heads = shape
    x = rng.random((1500, 2))
    y = x if heads == key_heads else rng.random((1200, 2))
    score = score_of(GAUSSIAN, side, rng.uniform(0.02, 0.06, len(x)), rng.uniform(0.02, 0.06, len(y)))
    v = rng.uniform(1, 2, (batch, key_heads, len(y), 1))
    v[rng.random(v.shape) < 0.3] = np.nan
    of_heads = v.repeat(heads // key_heads, axis=1)
    is_measured = np.isfinite(of_heads).swapaxes(2, 3) & (rng.random((batch, heads, 1, len(y))) < 0.9)
    q, k = np.broadcast_to(x, (batch, heads, *x.shape)), np.broadcast_to(y, (batch, key_heads, *y.shape))
    out = cqsa.attention(q, k, v, score=score, mask=is_measured)
    assert skipped(verdicts, "sorted", share=0.3)
    scores = np.where(is_measured, dense_scores(score, x, y), -np.inf)
    weights = np.exp(scores - scores.max(axis=3, keepdims=True))
    np.testing.assert_allclose(out, weights @ np.nan_to_num(of_heads) / weights.sum(axis=3, keepdims=True), 1e-10)


@pytest.mark.parametrize("differing", ["points", "queries"])
def test_heads_that_differ_keep_their_order(verdicts, differing):
    rng = np.random.default_rng(14)
    x = 0.002 * rng.standard_normal((2, 3000, 2)).cumsum(axis=1)
    shown = np.ones((2, 3000, 1), bool)
    if differing == "queries":
        x[1] = x[0]
        shown[0, ::3] = False
    score = radius_score(GAUSSIAN, of_keys=rng.uniform(0.005, 0.01, 3000))
    sums = cqsa.log_sum_exp(x, x, score=score, mask=shown)
    assert skipped(verdicts, "stored")
    expected = [np.log(np.exp(dense_scores(score, head, head)).sum(axis=1)) for head in x]
    np.testing.assert_allclose(sums, np.where(shown[..., 0], expected, -np.inf), 1e-12)


@pytest.mark.parametrize("mean", [lambda a, b: (a + b) / 2, np.maximum], ids=["mean", "larger"])
def test_a_radius_of_zero_costs_only_its_own_pairs(verdicts, mean):
    rng = np.random.default_rng(15)
    x = rng.random((3000, 2))
    h = cqsa.table(np.where(np.arange(3000) == 5, 0, rng.uniform(0.02, 0.04, 3000)))

    def score(squared_distance, query, key):
        return GAUSSIAN(squared_distance, mean(h[query], h[key]))

    sums = cqsa.log_sum_exp(x, x, score=score)
    assert skipped(verdicts, "sorted", share=0.1)
    np.testing.assert_allclose(sums, np.log(np.exp(dense_scores(score, x, x)).sum(axis=1)), 1e-12)


@pytest.mark.parametrize(("radius", "skips"), [(0.02, True), (20.0, False)])
def test_a_sample_decides_without_the_bounds_of_the_tables(monkeypatch, radius, skips):
    bounded = []
    pieces_of = token_tables.pieces_of
    monkeypatch.setattr(token_tables, "pieces_of", lambda *arguments: bounded.append(1) or pieces_of(*arguments))
    rng = np.random.default_rng(8)
    x = rng.random((20_000, 2), np.float32)
    cqsa.log_sum_exp(x, x, score=radius_score(GAUSSIAN, of_keys=radius * rng.uniform(1, 2, len(x))), device="cpu")
    assert len(bounded) == skips


def test_the_warning_about_nan_names_the_table(caplog):
    x = np.arange(3.0)[:, None]
    sums = cqsa.log_sum_exp(x, x, score=radius_score(GAUSSIAN, of_queries=[1, np.nan, 1]))
    assert np.isnan(sums).tolist() == [False, True, False]
    assert "A table of the score holds NaN" in caplog.text


def test_a_kernel_matrix_keeps_the_terms_beside_a_special_key_with_a_tiny_element(verdicts):
    x = np.random.default_rng(9).random((2000, 2))
    is_flat = np.arange(len(x)) < 40
    flat = cqsa.table(is_flat)

    def score(squared_distance, key):
        return np.where(flat[key], 60.0, -squared_distance / 1e-4)

    v = np.where(is_flat, np.exp(-60), 1)
    np.testing.assert_allclose(cqsa.kernel_matrix(x, score=score) @ v, np.exp(dense_scores(score, x, x)) @ v, 1e-12)
    assert verdicts


@pytest.mark.parametrize(
    "formula",
    [
        lambda s, h: 3 * np.log(50 * s / h**2) - 50 * s / h**2,
        lambda s, h: np.where((s > 0) & (s < h * h), 6 * np.log(h * h / s), -np.inf),
    ],
    ids=["shell", "cut power"],
)
@pytest.mark.parametrize("side", SIDES)
def test_a_steep_power_does_not_hide_where_a_kernel_ends(verdicts, formula, side):
    rng = np.random.default_rng(10)
    x = rng.random((6000, 2))
    cqsa.log_sum_exp(x, x, score=score_of(formula, side, *rng.uniform(0.02, 0.04, (2, len(x)))))
    assert skipped(verdicts, "sorted", share=0.06)


@pytest.mark.parametrize("missing", [np.nan, 0])
def test_the_radii_of_hidden_keys_do_not_matter_however_many_they_are(verdicts, missing):
    rng = np.random.default_rng(11)
    q, k = rng.random((2, 6000, 2))
    of_queries, of_keys = rng.uniform(0.03, 0.06, (2, 6000))
    valid = rng.random(6000) < 0.4
    cqsa.log_sum_exp(q, k, score=radius_score(GAUSSIAN, of_queries, np.where(valid, of_keys, missing)), mask=valid)
    assert skipped(verdicts, "sorted", share=0.06)


def test_each_of_two_interleaved_species_gets_narrow_bins():
    numbers = np.where(np.arange(1 << 16) % 2, np.random.default_rng(12).uniform(1, 8, 1 << 16), 0.1)
    _, (low, high, _), _ = bins_of(numbers, 48)
    assert (high < 1.2 * low)[low >= 1].all()
    assert (low >= 1).sum() > 16
