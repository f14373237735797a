"""Points are sorted by their segments or labels, and give what they give with every pair, and what NumPy gives."""

import h5py
import numpy as np
import pytest
from support.cases.skipping_cases import cloud, dense_scores, epanechnikov, log_weights, skipped
from support.nan_keys import allow_nan_keys
from test_random_calls import OPERATIONS, assert_same, spoil

import cqsa_arrays as cqsa
from cqsa_arrays.skipping import point_pass, sortability
from cqsa_arrays.skipping.search import near_keys
from cqsa_arrays.verification.partial import verify_partial

NARROW = cqsa.gaussian(0.002)
LABEL_FORMULAS = {
    "where": lambda s, same: np.where(same, -s / 8e-6, -np.inf),
    "added": lambda s, same: -s / 8e-6 + np.where(same, 0, -np.inf),
    "compact": lambda s, same: np.log(same * np.maximum(1 - s / 2e-3, 0)),
}


def drawn_ids(rng, x):
    """Return sorted, recurring or scattered ids of the points ``x``, or those of blocks in space."""
    tokens = len(x)
    count = rng.choice([2, 3, 7, 40])
    form = rng.choice(["sorted", "sorted", "recurring", "scattered", "blocks"])
    if form == "blocks":
        return np.nan_to_num(x[:, 0] * count).clip(0, count).astype(int)
    ids = rng.choice(count, tokens, p=rng.dirichlet(np.ones(count)))
    if form == "recurring":
        return np.arange(tokens) * 3 * count // tokens % count
    return np.sort(ids) if form == "sorted" else ids


def drawn_arrays(rng, *, has_heads):
    is_square = rng.random() < 0.6
    batch, heads, key_heads = [(1, 1, 1), (2, 2, 2), (1, 4, 2)][rng.integers(3 - is_square) if has_heads else 0]
    dtype = rng.choice(["float32", "float64"])

    def clouds(heads, tokens):
        kinds = rng.choice(["uniform", "uniform", "clusters", "duplicates", "outliers"], batch * heads)
        return np.reshape([cloud(kind, rng, tokens, 2, dtype) for kind in kinds], (batch, heads, tokens, 2))

    k = clouds(key_heads, rng.integers(900, 1400))
    q = k if is_square else clouds(heads, rng.integers(700, 1400))
    v = rng.uniform(1, 2, (*k.shape[:3], 3)).astype(dtype)
    return {"q": q, "k": k, "v": v, "grad_output": rng.uniform(1, 2, (*q.shape[:3], 3)).astype(dtype)}


def drawn_call(rng, *, has_heads):
    """Return arrays, keywords, and the scores of the first head by NumPy, which are -inf for hidden pairs."""
    arrays = drawn_arrays(rng, has_heads=has_heads)
    q, k = arrays["q"], arrays["k"]
    rule = rng.choice(["within", "between", "labels"])
    entries = 1 if rule == "labels" else rng.choice([1, len(q)])
    of_keys = np.array([drawn_ids(rng, x[0]) for x in k[:entries]])
    of_queries = of_keys if q is k and rng.random() < 0.7 else np.array([drawn_ids(rng, x[0]) for x in q[:entries]])
    is_visible = of_queries[0, :, None] == of_keys[0]
    keywords = {"score": epanechnikov if rng.random() < 0.2 else NARROW}
    keywords["mask"] = cqsa.segments(of_queries, of_keys) if entries > 1 else cqsa.segments(of_queries[0], of_keys[0])
    if rule == "between":
        keywords["mask"] = ~keywords["mask"]
        is_visible = ~is_visible
    elif rule == "labels":
        formula = LABEL_FORMULAS[rng.choice(list(LABEL_FORMULAS))]
        a, b = (cqsa.table(np.where(ids[0] == 5, np.nan, ids[0] / 2)) for ids in (of_queries, of_keys))
        keywords["score"] = lambda squared_distance, query, key: formula(squared_distance, a[query] == b[key])
        keywords["mask"] = cqsa.window(None, None)
        is_visible[:] = True

    if keywords["score"] is NARROW:
        scores = dense_scores(lambda squared_distance: -squared_distance / 8e-6, q[0, 0], k[0, 0])
    else:
        scores = dense_scores(keywords["score"], q[0, 0], k[0, 0])
    if rng.random() < 0.3:
        keywords["mask"] &= ~cqsa.window(0, 0)
        is_visible &= ~np.eye(*scores.shape, dtype=bool)
    if rng.random() < 0.3:
        valid = rng.random((rng.choice([1, q.shape[1]]), 1, k.shape[2])) < 0.7
        keywords["mask"] &= valid
        is_visible &= valid[0]
    if rng.random() < 0.2:
        shown = rng.random((q.shape[2], 1)) < 0.8
        keywords["mask"] &= shown
        is_visible &= shown
    if rng.random() < 0.15:
        keywords["mask"] &= cqsa.lengths([650] * len(q))
        is_visible[:, 650:] = False
    if rng.random() < 0.1:
        keywords["mask"] &= cqsa.causal()
        is_visible &= np.tri(*scores.shape, dtype=bool)
    if rng.random() < 0.3:
        keywords["bias"] = log_weights(rng, k.shape[2]).astype(k.dtype)
        scores += keywords["bias"]
    return arrays, keywords, np.where(is_visible, scores, -np.inf)


@pytest.mark.parametrize("name", OPERATIONS)
@pytest.mark.parametrize("seeds", [range(8), pytest.param(range(8, 60), marks=pytest.mark.slow)], ids=["few", "many"])
def test_drawn_calls_give_what_they_give_with_every_pair(verdicts, monkeypatch, name, seeds):
    allow_nan_keys(monkeypatch)
    for seed in seeds:
        rng = np.random.default_rng([seed, OPERATIONS.index(name)])
        arrays, keywords, _ = drawn_call(rng, has_heads=True)
        spoil(rng, arrays)
        # Rounding ties the scores of an outlier, so its gradient would be nothing but rounding error.
        farthest = np.abs(arrays["q"]).max(axis=3)
        arrays["grad_output"][(farthest > 1e6) & (farthest < np.inf)] = 0
        if rng.random() < 0.3:
            arrays["v"][rng.random(arrays["v"].shape) < [0.3, 0.002, 0]] = np.nan
        with monkeypatch.context() as patch:
            if seed % 4 == 3:  # floors from boxes, as on a GPU
                patch.setattr(point_pass.PointPass, "_can_afford_probes", False)
            assert_same(name, arrays, rng.choice([1, 5, 20]), **keywords)
    assert sum(method == "sorted" and share < 0.7 for method, share in verdicts) >= len(seeds) / 4


@pytest.mark.parametrize(
    "seeds", [range(24), pytest.param(range(24, 150), marks=pytest.mark.slow)], ids=["few", "many"]
)
@np.errstate(all="ignore")
def test_drawn_calls_agree_with_numpy(verdicts, seeds):
    for seed in seeds:
        arrays, keywords, scores = drawn_call(np.random.default_rng(seed), has_heads=seed % 2)
        sums = cqsa.log_sum_exp(arrays["q"].astype("f8"), arrays["k"].astype("f8"), **keywords)[0, 0]
        np.testing.assert_allclose(sums, np.logaddexp.reduce(scores, axis=1), 1e-9, 1e-9, err_msg=str(seed))
    assert sum(method == "sorted" and share < 0.6 for method, share in verdicts) >= len(seeds) / 3


@pytest.mark.parametrize("count", [2, 10, 30])
@pytest.mark.parametrize("form", ["sorted", "recurring", "scattered", "blocks"])
def test_segments_take_no_more_pairs_than_no_mask(verdicts, monkeypatch, count, form):
    rng = np.random.default_rng(count)
    x = rng.random((30_000, 2), np.float32)
    ids = np.arange(len(x)) * count // len(x)
    if form == "scattered":
        ids = rng.permutation(ids)
    elif form == "recurring":
        ids = np.arange(len(x)) // 50 % count
    elif form == "blocks":
        x = x[x[:, 0].argsort()]
    counts = []
    live_share = point_pass.PointPass.live_share

    def counted(self, verdict):
        counts.append(self._count(verdict.live))
        return live_share(self, verdict)

    monkeypatch.setattr(point_pass.PointPass, "live_share", counted)
    pairs = {}
    for name, mask in {"all": None, "within": cqsa.segments(ids), "between": ~cqsa.segments(ids)}.items():
        cqsa.log_sum_exp(x, x, score=NARROW, mask=mask)
        assert skipped(verdicts, "sorted", share=0.5)
        pairs[name] = counts[-1]
    assert pairs["within"] <= (1.1 if form == "blocks" else 1) * pairs["all"]
    assert pairs["between"] <= 3 * pairs["all"]


@pytest.mark.parametrize(
    "formula",
    [
        *(lambda s, a, b, formula=formula: formula(s, a == b) for formula in LABEL_FORMULAS.values()),
        lambda s, a, b: np.where(a != b, -np.inf, -s / 8e-6),
        lambda s, a, b: np.where(a == b, -s / 8e-6, -1e30),
        lambda s, a, b: np.where(abs(a - b) < 0.5, -s / 8e-6, -np.inf),
        lambda s, a, b: -s / 8e-6 - 1e6 * (a - b) ** 2,
    ],
)
def test_many_labels_take_as_few_pairs_as_eight(verdicts, formula):
    rng = np.random.default_rng(0)
    x = rng.random((12_000, 2))
    shares = []
    for count in (8, 12, 100, 1000):
        label = cqsa.table(rng.integers(count, size=len(x)))
        sums = cqsa.log_sum_exp(x, x, score=labelled(formula, label))
        shares.append(verdicts.pop()[1])
        expected = np.logaddexp.reduce(dense_scores(labelled(formula, label), x[:200], x), axis=1)
        np.testing.assert_allclose(sums[:200], expected, 1e-10, 1e-10)
    assert max(shares) <= 2 * shares[0] < 0.2


def labelled(formula, label):
    return lambda squared_distance, query, key: formula(squared_distance, label[query], label[key])


def test_labels_that_float32_would_round_still_give_the_right_sums(verdicts):
    rng = np.random.default_rng(1)
    x = rng.random((2000, 2), np.float32)
    score = labelled(
        lambda s, a, b: LABEL_FORMULAS["where"](s, a == b), cqsa.table(0.1 + 1e-12 * rng.integers(3, size=2000))
    )
    for kernel in ("auto", "numba"):
        sums, expected = (
            cqsa.log_sum_exp(x, x, score=score, mask=~cqsa.window(0, 0), options=cqsa.Options(kernel=kernel, skip=skip))
            for skip in (True, False)
        )
        np.testing.assert_allclose(sums, expected, 1e-5)


@pytest.mark.parametrize("rule", ["none", "others", "within", "between", "between triples"])
def test_nan_values_spoil_the_same_results_with_few_more_pairs(verdicts, rule):
    rng = np.random.default_rng(2)
    x = rng.random((6000, 2))
    ids = np.arange(len(x)) // (3 if rule == "between triples" else 2000)
    v = rng.uniform(1, 2, (len(x), 4))
    v[rng.random(len(x)) < 0.4, 0] = np.nan
    v[(rng.random(len(x)) < 0.4) & (ids == 1), 1] = np.nan
    v[77, 2] = np.nan
    same = ids[:, None] == ids
    mask, is_visible = {
        "none": (None, same | True),
        "others": (~cqsa.window(0, 0), ~np.eye(len(x), dtype=bool)),
        "within": (cqsa.segments(ids), same),
        "between": (~cqsa.segments(ids), ~same),
    }[rule.split()[0]]
    out = cqsa.attention(x, x, v, score=NARROW, mask=mask)
    assert skipped(verdicts, "sorted", share=0.15)
    np.testing.assert_array_equal(np.isnan(out), is_visible @ np.isnan(v))
    np.testing.assert_allclose(out, cqsa.attention(x, x, v, score=NARROW, mask=mask, options=cqsa.Options(skip=False)))


@pytest.mark.parametrize("loses_findings", [False, True])
@pytest.mark.parametrize("rule", ["within", "scattered", "between", "labels"])
def test_a_stopped_job_resumes_with_the_same_bits(verdicts, tmp_path, rule, loses_findings):
    rng = np.random.default_rng(3)
    x = rng.random((3000, 2))
    with h5py.File(tmp_path / "x.h5", "w") as file:
        file.update(x=x, v=rng.uniform(1, 2, (3000, 2)))
    ids = rng.integers(4, size=3000)
    keywords = {
        "within": {"score": NARROW, "mask": cqsa.segments(np.sort(ids)) & ~cqsa.window(0, 0)},
        "scattered": {"score": NARROW, "mask": cqsa.segments(ids)},
        "between": {"score": NARROW, "mask": ~cqsa.segments(ids)},
        "labels": {"score": labelled(lambda s, a, b: LABEL_FORMULAS["where"](s, a == b), cqsa.table(ids))},
    }[rule]
    arguments = [f"{tmp_path}/x.h5:/{name}" for name in "xxv"]
    out = str(tmp_path / "out.h5")
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention(*arguments, **keywords, out=out, options=cqsa.Options(durable=True, lanes=3, max_time=1e-9))
    assert skipped(verdicts, "sorted")
    assert verify_partial(out, rows=16).verdict != "failed"
    if loses_findings:
        [findings] = tmp_path.glob("out.h5.job/*/findings")
        findings.unlink()
    cqsa.resume(out)
    assert cqsa.verify(out, rows=32).passed
    unbroken = cqsa.attention(
        *arguments, **keywords, out=str(tmp_path / "b.h5"), options=cqsa.Options(durable=True, lanes=3)
    )
    with h5py.File(out) as file:
        np.testing.assert_array_equal(file["out"], np.asarray(unbroken))


def stop_at_once(x, out, **keywords):
    with pytest.raises(cqsa.JobStopped):
        cqsa.log_sum_exp(x, x, out=out, options=cqsa.Options(durable=True, lanes=3, max_time=1e-9), **keywords)


@pytest.mark.parametrize("has_room_at_first", [False, True])
def test_a_job_keeps_its_order_whether_or_not_the_budget_has_room_for_labels(
    verdicts, monkeypatch, tmp_path, has_room_at_first
):
    rng = np.random.default_rng(4)
    x = rng.random((3000, 2))
    score = labelled(lambda s, a, b: LABEL_FORMULAS["where"](s, a == b), cqsa.table(rng.integers(4, size=3000)))
    out = str(tmp_path / "out.h5")
    monkeypatch.setattr(sortability, "FINDING_BYTES", 0 if has_room_at_first else 1 << 40)
    stop_at_once(x, out, score=score)
    assert skipped(verdicts, "sorted")
    monkeypatch.setattr(sortability, "FINDING_BYTES", 1 << 40 if has_room_at_first else 0)
    sums = cqsa.log_sum_exp(x, x, score=score, out=out, options=cqsa.Options(durable=True, lanes=3))
    np.testing.assert_allclose(sums, np.logaddexp.reduce(dense_scores(score, x, x), axis=1), 1e-10, 1e-10)


@pytest.mark.parametrize("counts", [(4, 7), (7, 4), (4, 1), (1, 4)])
def test_a_job_refuses_a_call_with_other_segments(verdicts, tmp_path, counts):
    x = np.random.default_rng(5).random((3000, 2))
    first, second = (cqsa.segments(np.arange(3000) * count // 3000) for count in counts)
    out = str(tmp_path / "out.h5")
    stop_at_once(x, out, score=NARROW, mask=first)
    with pytest.raises(cqsa.CqsaError, match="mask"):
        cqsa.log_sum_exp(x, x, score=NARROW, mask=second, out=out, options=cqsa.Options(durable=True, lanes=3))


def first_passes(monkeypatch):
    """Return a list that gets the method of each search, and the number of its trees. All limits are the real ones."""
    found = []
    trees = []
    search = near_keys.NearKeySearch._search
    runs = near_keys.NearKeySearch.runs

    def counted_search(self, *arguments, **keywords):
        trees.append(self)
        return search(self, *arguments, **keywords)

    def recorded_runs(self, collector):
        trees.clear()
        result = runs(self, collector)
        found.append((self.settings.method, len(trees)))
        return result

    monkeypatch.setattr(near_keys.NearKeySearch, "_search", counted_search)
    monkeypatch.setattr(near_keys.NearKeySearch, "runs", recorded_runs)
    return found


def test_no_search_begins_if_the_mask_hides_all_distant_pairs(monkeypatch):
    found = first_passes(monkeypatch)
    ids = np.arange(40_000) // 8000
    x = np.random.default_rng(6).random((len(ids), 2)) + 10 * ids[:, None]
    cqsa.log_sum_exp(x, x, score=cqsa.gaussian(0.5), mask=cqsa.segments(ids))
    times = np.arange(60_000.0)[:, None] * [1, 0]
    cqsa.log_sum_exp(times, times, score=cqsa.gaussian(400), mask=cqsa.window(2000, 2000))
    assert not found


def test_small_segments_are_sorted_apart_but_not_searched(monkeypatch):
    found = first_passes(monkeypatch)
    rng = np.random.default_rng(7)
    x = rng.random((40_000, 2))
    cqsa.log_sum_exp(x, x, score=NARROW, mask=cqsa.segments(np.maximum(np.arange(len(x)) - 20_000, 0) // 400))
    cqsa.log_sum_exp(x, x, score=NARROW, mask=cqsa.segments(rng.integers(500, size=len(x))))
    assert found == [("sorted", 1), ("sorted", 0)]


@pytest.mark.parametrize("is_inverse", [False, True])
def test_only_points_that_are_in_order_keep_it(monkeypatch, is_inverse):
    found = first_passes(monkeypatch)
    rng = np.random.default_rng(8)
    times = rng.exponential(size=(30_000, 1)).cumsum(axis=0)
    folds = cqsa.segments(np.arange(len(times)) // 10_000)
    interleaved = times.reshape(4, -1).T.reshape(-1, 1)
    for x in (times, rng.permutation(times), interleaved):
        cqsa.log_sum_exp(x, x, score=cqsa.gaussian(3), mask=~folds if is_inverse else folds)
    assert [method for method, _ in found] == ["stored", "sorted", "sorted"]


@pytest.mark.parametrize("other", ["lengths", "diagonal"])
def test_folds_are_found_beside_another_mask(verdicts, other):
    x = np.random.default_rng(9).random((3000, 2))
    ids = np.arange(len(x)) // 700
    is_visible = ids[:, None] != ids
    if other == "lengths":
        is_visible[:, 2500:] = False
    mask = ~cqsa.segments(ids) & (cqsa.lengths([2500]) if other == "lengths" else ~cqsa.window(0, 0))
    sums = cqsa.log_sum_exp(x, x, score=NARROW, mask=mask)
    assert skipped(verdicts, "sorted", share=0.3)
    scores = np.where(is_visible, dense_scores(lambda squared_distance: -squared_distance / 8e-6, x, x), -np.inf)
    np.testing.assert_allclose(sums, np.logaddexp.reduce(scores, axis=1), 1e-9, 1e-9)


@pytest.mark.parametrize("is_copy", [False, True])
def test_the_sample_sees_that_labels_with_a_finite_penalty_can_skip(monkeypatch, is_copy):
    found = first_passes(monkeypatch)
    rng = np.random.default_rng(10)
    x = rng.random((13_000, 2))
    score = labelled(lambda s, a, b: np.where(a == b, -s / 8e-6, -1e30), cqsa.table(rng.integers(100, size=len(x))))
    cqsa.log_sum_exp(x.copy() if is_copy else x, x, score=score)
    assert found == [("sorted", 1)]
