"""A long call that could skip warns once, with the true cause and its remedy. Other calls do not."""

import logging
import re
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
from support.cases.skipping_cases import without_trees

import cqsa_arrays as cqsa
from cqsa_arrays.calls.advice import skipping_warning
from cqsa_arrays.skipping import forecast
from cqsa_arrays.skipping.point_search import PointSearch
from cqsa_arrays.skipping.search.search_settings import CPU_LEAF

TOKENS = 13_000
RNG = np.random.default_rng(0)
X = RNG.random((TOKENS, 2))
V = RNG.uniform(1, 2, (TOKENS, 1))
H, OTHER = (cqsa.table(RNG.uniform(0.01, 0.02, TOKENS)) for _ in range(2))
ZEROS = cqsa.table(np.where(RNG.random(TOKENS) < 0.9, 0, 0.01))
NARROW = cqsa.gaussian(0.001)
WIDE = cqsa.gaussian(0.5)
CAUSES = {
    "zeros": "mixes zeros", "range": "magnitudes", "infinity": "infinit", "pairs": "selects single pairs",
    "order": "the mask depends on it", "tables": "several tables", "heads": "differ in their points",
    "bias": "bias array differs", "budget": "budget", "bounds": "cannot prove", "entries": "entries of its table",
    "padding": "differ widely",
}  # fmt: skip


class BeganError(Exception):
    """Ends a call when it would begin to compute."""


@pytest.fixture
def causes_of(monkeypatch, caplog):
    """Return a function that gives the causes which the warning of a call names. Every call is long."""

    def began(*_):
        raise BeganError

    def causes(function, *arguments, **keywords):
        caplog.clear()
        with pytest.raises(BeganError):
            function(*arguments, **keywords, device="cpu")
        warnings = [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]
        assert len(warnings) <= 1
        named = {name for name, words in CAUSES.items() if words in "".join(warnings)}
        assert bool(named) == bool(warnings)
        return named

    monkeypatch.setattr(skipping_warning, "LONG_CALL_S", 0)
    monkeypatch.setattr("cqsa_arrays.calls.run.make_ready", began)
    monkeypatch.setattr("cqsa_arrays.calls.run.plan_whole", began)
    return causes


def with_first(value):
    return np.vstack([[[value]], V[1:]])


def two_tables(width):
    return lambda squared_distance, key: OTHER[key] - squared_distance / (width * H[key]) ** 2


def scattered_pairs(query, key):
    return (query * 7 + key * key) % 3 > 0


@pytest.mark.parametrize(
    ("cause", "v", "keywords"),
    [
        ("zeros", with_first(0), {"score": cqsa.laplacian(0.001)}),
        ("range", with_first(1e-250), {"score": cqsa.laplacian(0.001)}),
        ("infinity", with_first(np.inf), {"score": NARROW}),
        ("pairs", V, {"score": NARROW, "mask": scattered_pairs}),
        ("order", V, {"score": NARROW, "causal": True}),
        ("tables", V, {"score": two_tables(0.1)}),
        ("bias", V, {"score": NARROW, "bias": np.broadcast_to(X[:, :1], (TOKENS, TOKENS))}),
        ("bounds", V, {"score": lambda squared_distance: 1e9 * squared_distance - 1.001e9 * squared_distance}),
        ("entries", V, {"score": lambda squared_distance, key: -50 * squared_distance / ZEROS[key] ** 2}),
    ],
)
def test_the_warning_names_the_cause_and_no_other(causes_of, monkeypatch, cause, v, keywords):
    monkeypatch.setattr("cqsa_arrays.skipping.first_pass.MIN_SAVED_FLOPS", 0)
    assert causes_of(cqsa.attention, X, X, v, **keywords) == {cause}
    assert not causes_of(cqsa.attention, X, X, v, **keywords, options=cqsa.Options(skip=False))
    if cause != "entries":
        wide = two_tables(100) if cause == "tables" else WIDE
        assert not causes_of(cqsa.attention, X, X, v, **keywords | {"score": wide})


def test_two_causes_share_one_warning(causes_of, monkeypatch):
    monkeypatch.setattr("cqsa_arrays.skipping.first_pass.MIN_SAVED_FLOPS", 0)
    assert causes_of(cqsa.attention, X, X, with_first(0), score=cqsa.laplacian(0.001), causal=True) == {
        "order",
        "zeros",
    }


def test_heads_with_other_points_and_a_table(causes_of):
    x = np.stack([X, X[::-1]])
    assert causes_of(
        cqsa.log_sum_exp, x, x, score=lambda squared_distance, key: -50 * squared_distance / H[key] ** 2
    ) == {"heads"}


def test_alibi(causes_of):
    x = X.astype("f") / 10
    assert causes_of(cqsa.attention, x, x, V.astype("f"), bias=cqsa.alibi([1.0]), mask=scattered_pairs) == {"pairs"}
    assert causes_of(cqsa.attention, x, x, with_first(np.inf).astype("f"), bias=cqsa.alibi([1.0])) == {"infinity"}
    assert causes_of(cqsa.attention, X, X, with_first(0), bias=cqsa.alibi([0.05])) == {"zeros"}
    assert not causes_of(cqsa.attention, x, x, x, bias=cqsa.alibi([1e-6]), mask=scattered_pairs)


def test_a_call_that_skips_or_is_short_gets_no_warning(causes_of, monkeypatch):
    assert not causes_of(cqsa.attention, X, X, with_first(0), score=NARROW)
    monkeypatch.setattr(skipping_warning, "LONG_CALL_S", 10)
    assert not causes_of(cqsa.attention, X, X, V, score=two_tables(0.1))


@pytest.mark.parametrize("case", ["plain", "weights", "segments"])
def test_the_budget_that_the_warning_names_is_enough(causes_of, caplog, case):
    x = np.random.default_rng(1).random((400_000, 3), "f")
    keywords = {
        "plain": {},
        "weights": {"bias": x[:, 0].copy()},
        "segments": {"mask": cqsa.segments(np.arange(len(x)) >> 17)},
    }[case]
    keywords |= {"score": cqsa.gaussian(0.002), "options": cqsa.Options(threads=1, cover="cqs")}  # so nothing spills
    assert causes_of(cqsa.log_sum_exp, x, x, **keywords, memory="10MiB") == {"budget"}
    [memory] = re.findall(r"memory='(\d+MiB)'", caplog.text)
    assert int(memory.removesuffix("MiB")) < 64

    caplog.set_level("INFO", "cqsa_arrays")
    assert not causes_of(cqsa.log_sum_exp, x, x, **keywords, memory=memory)
    [percent] = re.findall(r"skipping leaves ([\d.]+)% of the pairs", caplog.text)
    assert 0 < float(percent) < 2


@pytest.mark.parametrize("durable", [False, True])
def test_all_passes_of_a_call_share_one_warning(verdicts, monkeypatch, caplog, tmp_path, durable):
    monkeypatch.setattr(skipping_warning, "LONG_CALL_S", 0)
    monkeypatch.setattr(forecast, "MIN_FAR_SHARE", 0.5)
    x = X[:900]
    keywords = {"out": tmp_path / "out.h5", "options": cqsa.Options(durable=True)} if durable else {}
    for _ in range(1 if durable else 2):
        caplog.clear()
        cqsa.attention_backward(x, x, x, x, score=NARROW, mask=scattered_pairs, **keywords)
        assert caplog.text.count("could skip them") == 1


def test_many_nan_or_infinities_are_the_cause_even_beside_wide_values(causes_of):
    is_missing = np.random.default_rng(2).random((TOKENS, 1)) < 0.6
    x = np.where(is_missing, np.nan, X)
    assert causes_of(cqsa.attention, x, x, with_first(1e-30), score=NARROW) == {"infinity"}
    assert not causes_of(cqsa.attention, x, x, V, score=NARROW, mask=~is_missing[:, 0])
    assert causes_of(cqsa.attention_backward, X, X, np.where(is_missing, np.nan, V), V, score=NARROW) == {"infinity"}


def test_padding_by_a_large_bias_under_alibi(causes_of):
    x = X.astype("f") / 10
    for padding, causes in ((-1e9, {"padding"}), (-np.inf, set())):
        bias = np.where(np.arange(TOKENS) < TOKENS - 100, 0, padding).astype("f")
        assert causes_of(cqsa.log_sum_exp, x, x, bias=cqsa.alibi([1.0]) + bias) == causes


def test_a_kernel_that_is_wide_for_the_visible_keys_gets_no_warning(causes_of):
    is_shown = X[:, :1] < 0.2
    k = np.where(is_shown, X / 1000, X)
    assert not causes_of(cqsa.log_sum_exp, X / 1000, k, score=NARROW, mask=is_shown[:, 0])


@pytest.fixture
def doublings(monkeypatch):
    """Every call is long. The list gets the doublings of the leaves in each first pass."""
    counts = []
    search = PointSearch.new_verdict

    def counted(self):
        verdict = search(self)
        counts.append(verdict.leaf_doublings)
        return verdict

    monkeypatch.setattr(PointSearch, "new_verdict", counted)
    monkeypatch.setattr(skipping_warning, "LONG_CALL_S", 0)
    return counts


def products(x, **keywords):
    matrix = cqsa.kernel_matrix(x, x[::-1], **keywords)
    v = np.ones(len(x), "f")
    return matrix @ v, matrix @ v, matrix.T @ v


def sums_with_radii(x, score, options, **keywords):
    """This cover takes no strips, so its runs must fit the budget."""
    radii = cqsa.table(np.random.default_rng(0).uniform(0.002, 0.003, len(x)))

    def by_radius(squared_distance, key):
        return -squared_distance / radii[key] ** 2

    return cqsa.log_sum_exp(x, x, score=by_radius, options=replace(options, cover="cqs"), **keywords)


COARSE_CALLS = {
    "top_k": lambda x, score, **keywords: cqsa.top_k(x, x, 2, **keywords, score=score),
    "radii": sums_with_radii,
    "gradients": lambda x, **keywords: cqsa.attention_backward(x, x, x, x, **keywords),
    "kernel matrix": products,
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "width", "memory"),
    [("top_k", 0.002, 14), ("radii", 0, 17), ("gradients", 0.006, 19), ("kernel matrix", 0.002, 36)],
)
def test_doubled_leaves_get_one_warning_with_a_budget_that_ends_the_doubling(
    doublings, monkeypatch, caplog, name, width, memory
):
    without_trees(monkeypatch)
    x = np.random.default_rng(1).random((200_000, 3), "f")
    score = cqsa.gaussian(width) if width else None
    call = partial(COARSE_CALLS[name], x, score=score, device="cpu", options=cqsa.Options(threads=1))
    call(memory=memory << 20)
    assert max(doublings) >= 2
    [larger] = re.findall(r"precise search.*memory='(\d+MiB)'", caplog.text)

    caplog.clear()
    doublings.clear()
    call(memory=larger)
    assert set(doublings) == {0}
    assert "budget" not in caplog.text


@pytest.mark.parametrize(("count", "is_long", "warns"), [(1, True, False), (2, True, True), (2, False, False)])
def test_the_warning_needs_two_doublings_and_a_long_plan_with_them(
    doublings, verdicts, monkeypatch, caplog, count, is_long, warns
):
    runs = PointSearch._runs

    def fitting(self, arranged, collector):
        return runs(self, arranged, collector) if self.settings.leaf >= CPU_LEAF << count else None

    monkeypatch.setattr(PointSearch, "_runs", fitting)
    if not is_long:  # but it would be with all pairs
        all_pairs_s = cqsa.top_k.plan(X, X, 2, score=NARROW, device="cpu")[0].expected_s
        monkeypatch.setattr(skipping_warning, "LONG_CALL_S", 0.9 * all_pairs_s)
    cqsa.top_k(X, X, 2, score=NARROW, device="cpu")
    assert doublings == [count]
    assert ("precise search" in caplog.text) == warns
