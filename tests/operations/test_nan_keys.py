"""``top_k`` refuses only a key whose vector, bias or table is NaN, and which a query without NaN sees."""

import os

import numpy as np
import pytest
from support.cases.skipping_cases import without_trees

import cqsa_arrays as cqsa
from cqsa_arrays.cli.main import main
from cqsa_arrays.engine import nan_keys
from cqsa_arrays.kernels.cpu import thread_pool
from cqsa_arrays.kernels.cpu.driver import ItemProgress

RNG = np.random.default_rng(0)
Q = RNG.standard_normal((2, 4, 50, 3))
K = RNG.standard_normal((2, 2, 70, 3))
BAD = K.copy()
BAD[1, 1, 40, 1] = np.nan
ROUTES = {
    "whole": {},
    "blocks": {"options": cqsa.Options(chunks=3)},
    "lanes": {"options": cqsa.Options(lanes=2)},
    "file": {"out": "out.h5"},
    "job": {"out": "out.h5", "options": cqsa.Options(durable=True)},
    "job in lanes": {"out": "out.h5", "options": cqsa.Options(durable=True, lanes=3)},
}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("dtype", ["f2", "f8"])
def test_a_key_that_is_seen_is_refused(route, dtype):
    cqsa.top_k(Q.astype(dtype), K.astype(dtype), 2, score=cqsa.laplacian(1))  # the next call may come from the cache
    for _ in range(2):
        with pytest.raises(cqsa.ArgumentError, match=r"^k: key 40 has NaN"):
            cqsa.top_k(Q.astype(dtype), BAD.astype(dtype), 2, score=cqsa.laplacian(1), **ROUTES[route])
        assert not os.path.exists("out.h5")


@pytest.mark.parametrize("route", ROUTES)
def test_hidden_keys_and_nan_queries_pass(route):
    q = Q.copy()
    q[1, 3, 5] = np.nan
    is_valid = np.arange(70) != 40
    scores, indices = map(np.array, cqsa.top_k(q, BAD, 2, mask=is_valid, **ROUTES[route]))
    assert np.isnan(scores).sum() == 2
    np.testing.assert_array_equal(indices, cqsa.top_k(q, K, 2, mask=is_valid)[1])


@pytest.mark.parametrize(
    "keywords",
    [{"mask": cqsa.causal(-10)}, {"bias": np.where(np.arange(70) == 40, -np.inf, 0)}],
    ids=["causal", "bias"],
)
def test_other_ways_to_hide_the_key_pass(keywords):
    np.testing.assert_array_equal(cqsa.top_k(Q, BAD, 2, **keywords), cqsa.top_k(Q, K, 2, **keywords))


def test_the_command_does_not_advise_to_resume(capsys):
    np.save("q.npy", Q)
    np.save("k.npy", BAD)
    assert main(["top-k", "--q", "q.npy", "--k", "k.npy", "--count", "2", "-o", "out.h5"]) != 0
    message = capsys.readouterr().err
    assert "key 40 has NaN" in message
    assert "resume" not in message


def test_the_advice_works():
    k = BAD[1, 1]
    for given in (k, np.ma.masked_invalid(k)):
        with pytest.raises(cqsa.ArgumentError, match=r"mask=~np.isnan\(k\).any\(axis=-1\)"):
            cqsa.top_k(k[:30], given, 1, score=cqsa.laplacian(1))
    _, indices = cqsa.top_k(k[:30], k, 1, score=cqsa.laplacian(1), mask=~np.isnan(k).any(axis=-1))
    assert indices.ravel().tolist() == list(range(30))
    with pytest.raises(cqsa.ArgumentError, match="Give patches a fill"):
        cqsa.top_k(cqsa.patches(k, 3), cqsa.patches(k, 3), 1)
    cqsa.top_k(cqsa.patches(k, 3, fill=0), cqsa.patches(k, 3, fill=0), 1)


def ones_with(shape, place, number=np.nan):
    array = np.ones(shape)
    array[place] = number
    return array


def by_key(entries):
    table = cqsa.table(entries)
    return {"score": lambda squared_distance, key: np.log(table[key]) - squared_distance}


def by_query(entries):
    table = cqsa.table(entries)
    return {"score": lambda squared_distance, query: -squared_distance / table[query]}


OF_A_KEY = {
    "vector of biases": ("bias", {"bias": ones_with(70, 40)}),
    "biases of a head": ("bias", {"bias": ones_with((2, 4, 1, 70), (1, 3, 0, 40))}),
    "broadcast biases": ("bias", {"bias": np.broadcast_to(ones_with(70, 40), (50, 70))}),
    "bias of a pair": ("bias", {"bias": ones_with((50, 70), (44, 40))}),
    "table": ("score", by_key(ones_with(70, 40))),
    "logarithm of a table": ("score", by_key(ones_with(70, 40, -1))),
}
OF_A_QUERY = {
    "column of biases": {"bias": ones_with((50, 1), 44)},
    "row of biases": {"bias": ones_with((50, 70), 44)},
    "table": by_query(ones_with(50, 44)),
}


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("case", OF_A_KEY)
def test_the_bias_or_table_of_a_key_is_refused_until_it_is_hidden(route, case):
    argument, keywords = OF_A_KEY[case]
    with pytest.raises(cqsa.ArgumentError, match=rf"^{argument}: .* key 40\b"):
        cqsa.top_k(Q, K, 2, **keywords, **ROUTES[route])
    assert not os.path.exists("out.h5")
    mask = ~np.isnan(keywords["bias"]) if argument == "bias" else np.arange(70) != 40
    assert np.isfinite(cqsa.top_k(Q, K, 2, mask=mask, **keywords)[0]).all()


@pytest.mark.parametrize("route", ["whole", "blocks", "job in lanes"])
@pytest.mark.parametrize("case", OF_A_QUERY)
def test_the_bias_or_table_of_a_query_spoils_only_its_row(route, case):
    scores, _ = cqsa.top_k(Q, K, 2, **OF_A_QUERY[case], **ROUTES[route])
    assert (np.isnan(np.array(scores)) == (np.arange(50) == 44)[:, None]).all()


@pytest.mark.parametrize("seed", range(18))
def test_a_call_is_refused_only_if_a_query_without_nan_sees_the_key(seed):
    rng = np.random.default_rng(seed)
    is_missing = rng.random((2, 2, 70)) < rng.choice([0.02, 0.5])
    is_missing[1, 1, 40] = True
    k = np.where(is_missing[..., None], np.nan, K)
    is_missing = is_missing.repeat(2, axis=1)[:, :, None]
    keywords = {"k": k} if seed % 2 else {"k": K, "bias": np.where(is_missing, np.nan, 0)}
    shown = rng.random((50, 70)) < 0.03
    shown[7, 40] = True
    sees_nan = (shown & is_missing).any(axis=-1)
    q = np.where(sees_nan[..., None], np.nan, Q)
    keywords |= {"count": 2, "mask": shown, **list(ROUTES.values())[seed // 3]}
    scores, _ = cqsa.top_k(q, **keywords)
    np.testing.assert_array_equal(np.isnan(np.array(scores)[..., 0]), sees_nan)

    row = tuple(rng.choice(np.argwhere(sees_nan)))
    q[row] = Q[row]
    with pytest.raises(cqsa.ArgumentError, match="would come first"):
        cqsa.top_k(q, **keywords | ({"out": "other.h5"} if "out" in keywords else {}))


def test_nan_of_a_formula_or_of_infinities_is_not_refused():
    x = K[0, 0]
    scores, _ = cqsa.top_k(x, x, 2, score=lambda squared_distance: squared_distance / squared_distance)
    assert np.isnan(scores[:, 0]).all()
    scores, _ = cqsa.top_k(0 * x, x * ones_with((70, 1), 40, np.inf), 2)
    assert np.isnan(scores[:, 0]).all()


@pytest.mark.parametrize("route", ["whole", "blocks", "job"])
def test_nan_queries_cause_no_pass_over_the_keys(route, monkeypatch):
    read_keys = []
    read = nan_keys._read

    def counted(source, batch, heads, tokens):
        if source.shape[2] == 2001:
            read_keys.append(len(tokens))
        return read(source, batch, heads, tokens)

    monkeypatch.setattr(nan_keys, "_read", counted)
    k = np.random.default_rng(1).random((2001, 3))
    q = np.where(k[1:] < 0.2, np.nan, k[1:])
    scores, _ = cqsa.top_k(q, k, 2, mask=cqsa.window(3, 0), **ROUTES[route])
    np.testing.assert_array_equal(np.isnan(np.array(scores)[:, 0]), np.isnan(q).any(axis=-1))
    assert not read_keys


@pytest.mark.parametrize("cause", ["k", "bias", "score"])
@pytest.mark.parametrize("options", [{}, {"skip": False}, {"skip": False, "chunks": 7}, {"durable": True}], ids=str)
def test_the_call_stops_at_the_first_rows(cause, options, monkeypatch):
    count = 20_000
    without_trees(monkeypatch)
    monkeypatch.setattr(thread_pool, "SLICE_NS", 1)  # the kernel reports after each work item
    rows = {}  # that each launch has computed
    finish = ItemProgress.finish
    report = ItemProgress.report

    def noted_report(progress, finished):
        rows[progress] = finished.mean() * len(progress._rows)
        report(progress, finished)

    def noted_finish(progress):
        rows[progress] = len(progress._rows)
        finish(progress)

    monkeypatch.setattr(ItemProgress, "report", noted_report)
    monkeypatch.setattr(ItemProgress, "finish", noted_finish)
    rng = np.random.default_rng(2)
    points = rng.random((count, 3), "f4")
    entries = np.where(rng.random(count) < 0.01, np.nan, 1).astype("f4")
    queries = np.where(rng.random((count, 1)) < 0.3, np.nan, points)
    keywords = {"k": points, "score": cqsa.gaussian(1)}
    keywords |= {"k": {"k": points * entries[:, None]}, "bias": {"bias": entries}, "score": by_key(entries)}[cause]
    out = "out.h5" if "durable" in options else None
    with pytest.raises(cqsa.ArgumentError, match=f"^{cause}: "):
        cqsa.top_k(queries, count=2, out=out, options=cqsa.Options(threads=1, **options), **keywords)
    assert 0 < sum(rows.values()) < count / 10


@pytest.mark.parametrize("out", [None, "out.h5"])
def test_sorted_points_are_judged_by_their_own_entries(out, monkeypatch):
    problems = []
    check = nan_keys.NanKeys.check
    monkeypatch.setattr(nan_keys.NanKeys, "check", lambda *given: problems.append(given[0]._problem) or check(*given))
    rng = np.random.default_rng(3)
    points = rng.random((20_000, 2))

    def search(of_queries, of_keys):
        a, b = cqsa.table(of_queries), cqsa.table(of_keys)
        return cqsa.top_k(
            points, points, 2, score=lambda squared_distance, query, key: -squared_distance / (a[query] * b[key]),
            out=out, options=cqsa.Options(overwrite=True),
        )  # fmt: skip

    radii = rng.uniform(0.5, 1, 20_000)
    missing = radii * ones_with(20_000, 1234)
    scores, _ = search(missing, radii)
    assert problems[0].order is not None
    assert np.flatnonzero(np.isnan(np.array(scores)[:, 0])).tolist() == [1234]
    with pytest.raises(cqsa.ArgumentError, match=r"^score: .* key 1234\b"):
        search(missing, missing)
