"""One entry of the cache serves all small calls of a magnitude, with the results and errors of an empty cache."""

import copy
import gc
import weakref
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import numpy as np
import pytest
from support.call_sequences import FAMILY_CHANGES, Loop, assert_cache_changes_nothing, empty_caches
from support.whole_calls import by_executor, described

import cqsa_arrays as cqsa
from cqsa_arrays.calls import run
from cqsa_arrays.calls.cached import call_cache
from cqsa_arrays.calls.cached.family import Family
from cqsa_arrays.operations.attention import family as attention_family
from cqsa_arrays.operations.top_k.cpu import MAX_SINGLE_ROWS, SearchLaunch
from cqsa_arrays.operations.top_k.magnitudes import ModerateRange, pairs_need_float64, sampled_pairs
from cqsa_arrays.scoring.scores.score import DotProduct
from cqsa_arrays.storage import HostSource, Layout
from cqsa_arrays.storage.sources.inputs import Inputs
from cqsa_arrays.system.caches import clear_plan_caches

X = np.random.default_rng(0).standard_normal((2, 4, 64, 16), "f4")
PAIRS = np.random.default_rng(1).standard_normal((64, 64), "f4")
OPERATIONS = "attention", "statistics", "log_sum_exp", "top_k", "gradients"
MASKS = "none", "none", "causal", "window", "lengths", "segments", "two layers", "array", "offsets and lengths"
BIASES = "none", "none", "alibi", "array", "wide array", "table"


@pytest.fixture
def checks():
    with mock.patch.object(run, "check_call", wraps=run.check_call) as counted:
        yield counted


def families():
    entries = [each[call_cache._FAMILY] for each in call_cache._CALLS.values() if call_cache._FAMILY in each]
    return [entry.value for entry in entries if entry.value is not None]


def drawn_loop(operation, seed):
    return Loop(operation, seed, np, masks=MASKS, biases=BIASES, dtypes=("f4", "f4", "f2", "f8"))


def assert_families_change_nothing(operation, seed, steps):
    with mock.patch.object(Family, "_launch", autospec=True, side_effect=Family._launch) as launches:
        reached = assert_cache_changes_nothing(drawn_loop(operation, seed), steps, FAMILY_CHANGES)
    assert launches.call_count > steps // 4
    assert reached["checked"] > 10


@pytest.mark.slow
@pytest.mark.parametrize("operation", OPERATIONS)
def test_drawn_members_have_the_results_errors_and_warnings_of_an_empty_cache(operation) -> None:
    assert_families_change_nothing(operation, OPERATIONS.index(operation), steps=300)


@pytest.mark.campaign
@pytest.mark.parametrize("seed", range(100, 140))
def test_many_more_members(seed) -> None:
    assert_families_change_nothing(OPERATIONS[seed % len(OPERATIONS)], seed, steps=300)


@pytest.mark.slow
@pytest.mark.parametrize("operation", OPERATIONS)
def test_threads_share_families_while_the_cache_overflows(operation, monkeypatch) -> None:
    loop = drawn_loop(operation, 7)
    calls = []
    for _ in range(40):
        loop.change(loop.pick("rows", "keys", "mask", "offset"))
        calls.append(copy.copy(loop))
    expected = []
    for call in calls:
        with empty_caches():
            expected.append(call.results())
    monkeypatch.setattr(call_cache, "MAX_CALLS", 30)
    monkeypatch.setattr(attention_family, "MAX_PREPARED_LAUNCHES", 1)
    order = np.random.default_rng(0).integers(len(calls), size=400)
    with ThreadPoolExecutor(4) as pool:
        are_same = list(pool.map(lambda number: calls[number].results() == expected[number], order))
    assert all(are_same)


def qkv(rows, keys, x=X):
    return x[:, :, :rows], x[:, :2, :keys], x[:, 2:, :keys]


MEMBERS = {
    "plain": lambda rows, keys: cqsa.attention(*qkv(rows, keys)),
    "offset": lambda rows, keys: cqsa.attention(*qkv(rows, keys), mask=cqsa.causal(keys - rows)),
    "lengths": lambda rows, keys: cqsa.attention(*qkv(rows, keys), mask=cqsa.lengths([0, keys - 3])),
    "booleans": lambda rows, keys: cqsa.attention(*qkv(rows, keys), mask=PAIRS[:rows, :keys] > 0, causal=True),
    "bias": lambda rows, keys: cqsa.attention(*qkv(rows, keys), bias=PAIRS[:rows, :keys]),
    "alibi": lambda rows, keys: cqsa.attention(*qkv(rows, keys), bias=cqsa.alibi([0.5], offset=keys - rows)),
    "out": lambda rows, keys: cqsa.attention(*qkv(rows, keys), out=np.empty((2, 4, rows, 16), "f2")),
    "float16": lambda rows, keys: cqsa.attention(*qkv(rows, keys, X.astype("f2"))),
    "transposed": lambda rows, keys: cqsa.attention(*qkv(rows, keys, np.asfortranarray(X))),
    "token major": lambda rows, keys: cqsa.attention(*(x.swapaxes(1, 2) for x in qkv(rows, keys)), layout="bnhd"),
    "keywords": lambda rows, keys: cqsa.attention(**dict(zip("qkv", qkv(rows, keys), strict=True)), scale=0.5),
    "options": lambda rows, keys: cqsa.attention(*qkv(rows, keys), options=cqsa.Options(threads=3, kernel="vector")),
    "vectors": lambda rows, keys: cqsa.attention(PAIRS[0, :rows], PAIRS[1, :keys], PAIRS[2, :keys]),
    "statistics": lambda rows, keys: cqsa.statistics(*qkv(rows, keys)),
    "gradients": lambda rows, keys: cqsa.attention_backward(*qkv(rows, keys), X[:, :, -rows:]),
    "gradients of padded halves": lambda rows, keys: cqsa.attention_backward(
        *qkv(rows, keys, X.astype("f2")), X[:, :, -rows:].astype("f2"), mask=cqsa.lengths([0, keys - 3])
    ),
    "gaussian": lambda rows, keys: cqsa.log_sum_exp(X[0, 0, :rows], X[0, 1, :keys], score=cqsa.gaussian(3.0)),
    "top_k": lambda rows, keys: cqsa.top_k(*qkv(rows, keys)[:2], 40),
    "neighbours": lambda rows, keys: cqsa.top_k(*qkv(rows, keys)[:2], 3, score=cqsa.gaussian(1.0)),
}


@pytest.mark.parametrize("name", MEMBERS)
@pytest.mark.parametrize("all_rows", [(2, 3, 2), (9, 8, 15), (20, 16, 31)], ids=str)
def test_one_check_serves_all_lengths_of_a_magnitude(name, all_rows, checks) -> None:
    lengths = list(zip(all_rows, (40, 32, 63), strict=True))
    results = [described(MEMBERS[name](*each)) for each in lengths]
    assert checks.call_count == 1
    assert [list(entries) for entries in call_cache._CALLS.values() if entries] == [[call_cache._FAMILY]]
    with by_executor():
        assert results == [described(MEMBERS[name](*each)) for each in lengths]


Q, K, V = qkv(9, 40)
REFUSED = {
    "out": ({"out": np.empty((2, 4, 9, 16), "f4")}, {"out": np.empty((2, 4, 10, 16), "f4")}),
    "lengths": ({"mask": cqsa.lengths([3, 40])}, {"mask": cqsa.lengths([3, 41])}),
    "batch": ({"mask": cqsa.lengths([3, 40])}, {"mask": cqsa.lengths([3, 4, 5])}),
    "no pairs": ({"mask": cqsa.lengths([3, 40])}, {"mask": cqsa.lengths([0, 0])}),
    "offset": ({"mask": cqsa.causal(3)}, {"mask": cqsa.causal(-9)}),
    "bias": ({"bias": PAIRS[:9, :40]}, {"bias": PAIRS[:10, :40]}),
    "heads": ({"bias": cqsa.alibi([0.5])}, {"bias": cqsa.alibi([0.5, 0.5, 0.5])}),
}


@pytest.mark.parametrize("name", REFUSED)
def test_a_family_refuses_what_an_empty_cache_refuses(name) -> None:
    valid, invalid = REFUSED[name]
    with pytest.raises(cqsa.ArgumentError) as expected:
        cqsa.attention(Q, K, V, **invalid)
    cqsa.attention(Q, K, V, **valid)
    with pytest.raises(cqsa.ArgumentError) as found:
        cqsa.attention(Q, K, V, **invalid)
    assert str(found.value) == str(expected.value)


def test_tensors_form_families_and_are_refused_like_others(checks) -> None:
    torch = pytest.importorskip("torch")
    for dtype in (torch.float32, torch.bfloat16):
        checks.reset_mock()
        calls = [[torch.from_numpy(x).to(dtype) for x in qkv(rows, 30 + rows)] for rows in (9, 12)]
        results = [cqsa.attention(*tensors) for tensors in calls]
        assert checks.call_count == 1
        with by_executor():
            assert torch.equal(results[1], cqsa.attention(*calls[1]))
        with pytest.raises(cqsa.ArgumentError, match=r"k\.detach"):
            cqsa.attention(calls[1][0], calls[1][1].requires_grad_(), calls[1][2])


def test_a_masked_array_is_no_member() -> None:
    cqsa.attention(Q, K, V)
    values = np.ma.masked_array(V, mask=V > 2)
    with empty_caches():
        expected = described(cqsa.attention(Q, K, values))
    assert described(cqsa.attention(Q, K, values)) == expected != described(cqsa.attention(Q, K, V))


def test_a_scratch_folder_is_checked_in_each_call(tmp_path) -> None:
    options = cqsa.Options(scratch=tmp_path / "scratch")
    options.scratch.mkdir()
    cqsa.attention(Q, K, V, options=options)
    options.scratch.rmdir()
    options.scratch.touch()
    with pytest.raises(cqsa.ArgumentError, match="scratch"):
        cqsa.attention(Q, K, V, options=options)


@pytest.mark.parametrize(
    "function",
    [
        cqsa.log_sum_exp,
        lambda q, k, **keywords: cqsa.top_k(q, k, 2, **keywords),
        lambda q, k, **keywords: cqsa.attention_backward(q, k, k, q, **keywords),
    ],
    ids=["log_sum_exp", "top_k", "gradients"],
)
def test_a_family_keeps_nothing_of_its_members(function) -> None:
    references = []
    for rows in (9, 10):
        given = X[:, :, :rows].copy(), X.copy(), cqsa.lengths([60, 9]), PAIRS[:rows].copy(), cqsa.alibi([0.5])
        q, k, mask, array, bias = given
        function(q, k, mask=mask, bias=bias)
        function(q, k, mask=mask, bias=array)
        references += map(weakref.ref, (*given, bias.numbers, mask.limits.keys))
    del given, q, k, mask, array, bias
    clear_plan_caches()
    gc.collect()
    assert len(families()) == 2
    assert [reference() for reference in references] == [None] * len(references)


def test_the_launches_of_a_family_are_bounded(monkeypatch) -> None:
    monkeypatch.setattr(attention_family, "MAX_PREPARED_LAUNCHES", 4)
    for rows in range(16, 32):
        cqsa.attention(*qkv(rows, 40))
    [family] = families()
    assert 0 < len(family.kernel._launches) <= 4


SWEEPS = {
    "scale": lambda number: cqsa.attention(Q, K, V, scale=number),
    "softcap": lambda number: cqsa.attention(Q, K, V, softcap=number),
    "bandwidth": lambda number: cqsa.attention(Q, K, V, score=cqsa.gaussian(number)),
    "count": lambda number: cqsa.top_k(Q, K, number),
}


@pytest.mark.parametrize("name", SWEEPS)
def test_a_number_that_changes_in_each_call_gets_few_families(name, checks) -> None:
    call = SWEEPS[name]
    with mock.patch.object(call_cache, "family_of", wraps=call_cache.family_of) as made:
        for number in range(1, 11):
            call(number)
        assert made.call_count == call_cache.MAX_SWEPT_FAMILIES
        for _ in range(3):
            call(10)
    assert made.call_count == call_cache.MAX_SWEPT_FAMILIES + 1
    assert checks.call_count == 11


def test_a_query_of_nan_is_searched_once() -> None:
    q = Q.copy()
    q[0, 0, 0] = np.nan
    expected = described(cqsa.top_k(q, K, 3))
    with mock.patch.object(SearchLaunch, "run", autospec=True, side_effect=SearchLaunch.run) as launches:
        assert described(cqsa.top_k(q, K, 3)) == expected
    assert launches.call_count == 1


def test_the_members_of_top_k_share_their_code() -> None:
    assert MAX_SINGLE_ROWS.bit_length() < (MAX_SINGLE_ROWS + 1).bit_length()


def test_moderate_elements_never_need_float64() -> None:
    rng = np.random.default_rng(0)
    answers = []
    for _ in range(400):
        q, k = (X[:1, :1, :20] * np.float32(2.0 ** rng.integers(-75, 75)) for _ in range(2))
        if rng.integers(2):  # only the last bit of one coordinate differs
            q = np.repeat(q[:, :, :1], 20, axis=2)
            k = q.copy()
            k[..., 0] = np.nextafter(k[..., 0], np.float32(0))
        factor = 2.0 ** rng.integers(-30, 30)
        score = DotProduct(factor) if rng.integers(2) else cqsa.gaussian(float(factor))
        inputs = Inputs(q=HostSource(q, Layout("bhnd"), "q"), k=HostSource(k, Layout("bhnd"), "k"))
        is_moderate = all(map(ModerateRange.of(score, "float32", 31, 16).holds, (q, k)))
        answers.append((is_moderate, pairs_need_float64(sampled_pairs(inputs), score, k.shape[2], is_masked=False)))
    assert set(answers) == {(True, False), (False, False), (False, True)}
