"""A bias whose differences float32 would round away makes the call compute in float64. No ordinary bias does."""

import h5py
import numpy as np
import pytest
from support.cases.dense import assert_close, stop_job

import cqsa_arrays as cqsa

N = 60
RNG = np.random.default_rng(0)
Q, K, V, GRAD = ARRAYS = RNG.standard_normal((4, 2, N, 8), "f4")
NOISE = RNG.standard_normal(N)
PAIRS = RNG.standard_normal((N, N))
KEY = np.arange(N)
IS_PADDING = KEY < 10
LARGE = {
    "keys": {"bias": NOISE - 5e6},
    "positive": {"bias": NOISE + 1e8},
    "near the number that hides": {"bias": NOISE - 1e9},
    "below a round number": {"bias": -1e10 - KEY},
    "constant": {"bias": np.full(N, -5e6)},
    "integers": {"bias": 10**9 + KEY % 3},
    "byte-swapped": {"bias": (NOISE - 5e6).astype(">f8")},
    "with hidden keys": {"bias": np.where(IS_PADDING, -np.inf, NOISE - 5e6)},
    "one head": {"bias": np.stack([NOISE, NOISE - 5e6])[:, None]},
    "one query": {"bias": PAIRS - 5e6 * (KEY == 17)[:, None]},
    "behind a mask": {"bias": np.where(IS_PADDING, 0, NOISE - 5e6), "mask": ~IS_PADDING},
    "segments": {"bias": NOISE - 5e6 * (KEY // 30), "mask": cqsa.segments(KEY // 30)},
    "relative": {"bias": cqsa.relative_bias(NOISE[:9] - 5e6)},
    "sum": {"bias": cqsa.alibi(0.5) + (NOISE - 5e6)},
    "table": {"score": lambda product, key: product + cqsa.table(NOISE - 5e6)[key]},
    "scaled table": {"score": lambda product, key: product - cqsa.table(5e4 + NOISE)[key] / 0.5},
}
ORDINARY = {
    "moderate": 100 * PAIRS,
    "few low keys": np.where(IS_PADDING, NOISE - 5e3, NOISE),
    "ALiBi as an array": -100.3 * abs(KEY - KEY[:, None]),
    "ALiBi": cqsa.alibi(100.3),
    "float32": (NOISE - 5e6).astype("f4"),
}
for lowest in (-np.inf, -1e4, -1e9, -1e30, float(np.finfo("f4").min), np.finfo("f8").min):
    ORDINARY[f"keys at {lowest}"] = NOISE + np.where(IS_PADDING, lowest, 0)
    ORDINARY[f"rows at {lowest}"] = np.where(IS_PADDING | IS_PADDING[:, None], lowest, 0)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def results(arrays, **keywords):
    q, k, v, _ = arrays
    sums = cqsa.column_sums(q, k, **keywords)
    indices = cqsa.top_k(q, k, 3, **keywords)[1]
    forward = cqsa.statistics(q, k, v, **keywords)
    gradients = cqsa.attention_backward(*arrays, **keywords)
    again = cqsa.attention_backward(*arrays, forward=forward, **keywords)
    return cqsa.attention(q, k, v, **keywords), sums, indices, forward.output(), *gradients, *again


@pytest.mark.parametrize("name", LARGE)
def test_each_operation_keeps_the_differences(name):
    found = results(ARRAYS, **LARGE[name])
    assert found[0].dtype == found[1].dtype == found[-1].dtype == "float32"
    for result, expected in zip(found, results(ARRAYS.astype("f8"), **LARGE[name]), strict=True):
        assert_close(result, expected.astype("f8"), 1e-5)


@pytest.mark.parametrize("causal", [False, True])
@pytest.mark.parametrize("name", ORDINARY)
def test_an_ordinary_bias_stays_in_float32(name, causal):
    assert cqsa.statistics(*ARRAYS[:3].astype("f2"), bias=ORDINARY[name], causal=causal).m.dtype == "float32"


@pytest.mark.parametrize("make", [np.array, lambda numbers: cqsa.relative_bias(numbers[:9])])
def test_cached_calls_look_at_each_bias(make):
    for offset in (0, 0, -5e6, -5e6, 0):
        assert_close(
            cqsa.attention(Q, K, V, bias=make(NOISE + offset)),
            cqsa.attention(*ARRAYS[:3].astype("f8"), bias=make(NOISE)),
        )
        assert cqsa.statistics(Q, K, V, bias=make(NOISE + offset)).m.dtype == ("float64" if offset else "float32")


def test_pieces_merge_if_only_one_needs_float64():
    bias = NOISE - 5e3 * IS_PADDING
    low, rest = (cqsa.statistics(Q, K[:, keys], V[:, keys], bias=bias[keys]) for keys in (IS_PADDING, ~IS_PADDING))
    assert_close(cqsa.merge(low, rest).output(), cqsa.attention(*ARRAYS[:3].astype("f8"), bias=bias))


@pytest.mark.parametrize("name", ["keys", "table"])
def test_float32_arrays_still_take_the_results(name):
    for function, counts, out in (
        (cqsa.log_sum_exp, (), np.empty((2, N), "f4")),
        (cqsa.column_sums, (), np.empty((2, N), "f4")),
        (cqsa.top_k, (3,), (np.empty((2, N, 3), "f4"), np.empty((2, N, 3), "i8"))),
    ):
        function(Q, K, *counts, out=out, **LARGE[name])
        np.testing.assert_allclose(out, function(Q.astype("f8"), K, *counts, **LARGE[name]), 1e-6)


@pytest.mark.parametrize("durable", [False, True])
def test_verify_tells_the_best_keys_apart_although_their_float32_scores_tie(durable):
    np.save("x.npy", Q)
    np.save("bias.npy", NOISE - 5e7)
    scores, _ = cqsa.top_k("x.npy", "x.npy", 3, bias="bias.npy", out="out.h5", options=cqsa.Options(durable=durable))
    assert scores.dtype == "float32"
    assert cqsa.verify("out.h5").passed
    with h5py.File("out.h5", "r+") as file:
        file["scores"][...], file["indices"][...] = cqsa.top_k(Q, Q, 3, bias=(NOISE - 5e7).astype("f4"))
    assert cqsa.verify("out.h5").verdict == "failed"


@pytest.mark.parametrize("in_file", [False, True])
def test_a_long_vector_is_examined_whole(in_file):
    k = np.random.default_rng(1).standard_normal((300_000, 1), "f4")
    decaying = -0.3 * np.arange(len(k))
    few = np.zeros(len(k))
    few[[201_001, 201_003]] = 5e6 + NOISE[:2]
    for bias, dtype in ((decaying, "float32"), (few, "float64")):
        np.save("bias.npy", bias)
        statistics = cqsa.statistics(k[:2], k, k, bias="bias.npy" if in_file else bias)
        assert statistics.m.dtype == dtype
        assert_close(statistics.output(), cqsa.attention(k[:2].astype("f8"), k, k, bias=bias), 1e-5)


def test_one_large_row_among_many_is_right_or_refused():
    rng = np.random.default_rng(2)
    x = rng.standard_normal((900, 4), "f4")
    bias = rng.standard_normal((900, 900))
    bias[333] -= 5e6
    np.save("bias.npy", bias)
    expected = cqsa.attention(x.astype("f8"), x, x, bias="bias.npy")  # as the refusal advises
    assert_close(cqsa.attention(x, x, x, bias=bias), expected, 1e-5)
    with pytest.raises(cqsa.ArgumentError, match=r"near -5e\+06.*pass q as float64"):
        cqsa.attention(x, x, x, bias="bias.npy")
    cqsa.log_sum_exp(x, x, bias="bias.npy")
    for lowest in (-1e4, -1e9, np.finfo("f8").min, -np.inf):
        bias[333] = lowest
        np.save("bias.npy", bias)
        assert np.isfinite(cqsa.attention(x, x, x, bias="bias.npy")).all()


def test_verify_fails_the_result_of_a_rounded_bias():
    bias = PAIRS - 5e6
    wrong = cqsa.attention(Q, K, V, bias=bias.astype("f4"))
    assert cqsa.verify(wrong, Q, K, V, bias=bias).verdict == "failed"
    np.save("bias.npy", bias)
    np.save("x.npy", Q)
    cqsa.attention("x.npy", "x.npy", "x.npy", bias="bias.npy", out="out.h5", options=cqsa.Options(durable=True))
    assert cqsa.verify("out.h5").passed
    with h5py.File("out.h5", "r+") as file:
        file["out"][...] = cqsa.attention(Q, Q, Q, bias=bias.astype("f4"))
    assert cqsa.verify("out.h5").verdict == "failed"


@pytest.mark.parametrize("is_wrong", [True, False])
def test_an_earlier_job_in_float32_starts_over_only_if_it_is_wrong(is_wrong, monkeypatch):
    np.save("x.npy", Q)
    np.save("bias.npy", NOISE - 5e6 * (is_wrong | (KEY % 7 == 3)))
    with monkeypatch.context() as earlier:
        earlier.setattr("cqsa_arrays.calls.scores.exceeds_float32", lambda *_: False)
        earlier.setattr("cqsa_arrays.calls.scores.watch_rounded_bias", lambda *_: None)
        stop_job("x.npy", "x.npy", "x.npy", bias="bias.npy", causal=True)
    monkeypatch.setattr("cqsa_arrays.calls.inputs.open_inputs.__version__", "a later one")
    if is_wrong:
        with pytest.raises(cqsa.StorageError, match="its scores need float64"):
            cqsa.resume("out.h5")
    else:
        cqsa.resume("out.h5")
        assert cqsa.verify("out.h5").passed


# ---- low entries that are exact in float32, and that a mask leaves to some queries alone

STEPS = KEY // 20 - 2  # the last keys have the largest entry, 0
ROUND_NUMBERS = {
    "window": {"bias": 2.0**20 * STEPS, "mask": cqsa.window(8, 0)},
    "causal integers": {"bias": 10**6 * STEPS, "causal": True},
    "short integers": {"bias": (KEY % 2 - 30_000 * (STEPS < 0)).astype("i2"), "causal": True},
    "pairs": {"bias": np.tile(2.0**20 * STEPS, (N, 1)), "mask": cqsa.segments(KEY // 20)},
    "mask array": {"bias": 2.0**20 * STEPS, "mask": STEPS < 0},
    "mask function": {"bias": 2.0**20 * STEPS, "mask": lambda query, key: key // 10 == query // 10},
    "one head": {"bias": np.stack([0 * STEPS, 2.0**20 * STEPS])[:, None], "causal": True},
    "relative": {"bias": cqsa.relative_bias([-(2.0**21), -(2.0**20), 0]), "causal": True},
}


@pytest.mark.parametrize("name", ROUND_NUMBERS)
def test_round_numbers_under_a_mask_keep_the_differences_of_the_scores(name):
    keywords = ROUND_NUMBERS[name]
    for result, expected in zip(results(ARRAYS, **keywords), results(ARRAYS.astype("f8"), **keywords), strict=True):
        assert_close(result, expected.astype("f8"), 1e-5)


@pytest.mark.parametrize("in_file", [False, True])
def test_low_entries_may_differ_only_from_one_piece_of_a_long_vector_to_the_next(in_file):
    k = np.random.default_rng(1).standard_normal((300_000, 1), "f4")
    for second, dtype in ((-1e5, "float32"), (-2e5, "float64")):
        bias = np.zeros(len(k))
        bias[:10] = -1e5
        bias[-10:] = second
        np.save("bias.npy", bias)
        assert cqsa.statistics(k[:2], k, k, bias="bias.npy" if in_file else bias, causal=True).m.dtype == dtype


@pytest.mark.parametrize(
    "bias", [-1e5 * IS_PADDING, np.int16(-32768) * IS_PADDING, -(10**6) * IS_PADDING, KEY.astype("u1")]
)
def test_one_constant_that_hides_keys_stays_in_float32(bias):
    assert cqsa.statistics(Q, K, V, bias=bias, causal=True).m.dtype == "float32"


@pytest.fixture
def as_earlier_release(monkeypatch):
    """Return a function that makes a call in float32, and lets its job seem to be of an earlier release."""

    def call(function, *arrays, **keywords):
        with monkeypatch.context() as earlier:
            earlier.setattr("cqsa_arrays.calls.scores.exceeds_float32", lambda *_: False)
            function(*arrays, **keywords)
        monkeypatch.setattr("cqsa_arrays.calls.inputs.open_inputs.__version__", "a later one")

    return call


def in_files(keywords):
    np.save("x.npy", Q)
    arrays = {name: value for name, value in keywords.items() if isinstance(value, np.ndarray)}
    for name, array in arrays.items():
        np.save(f"{name}.npy", array)
    return keywords | {name: f"{name}.npy" for name in arrays}


@pytest.mark.parametrize("name", ROUND_NUMBERS)
def test_an_earlier_job_that_has_rounded_such_sums_starts_over(name, as_earlier_release):
    as_earlier_release(stop_job, "x.npy", "x.npy", "x.npy", **in_files(ROUND_NUMBERS[name]))
    with pytest.raises(cqsa.StorageError, match="its scores need float64"):
        cqsa.resume("out.h5")


def test_an_earlier_job_continues_if_each_query_sees_a_moderate_entry(as_earlier_release):
    keywords = in_files({"bias": -(2.0**12) * abs(KEY - KEY[:, None]), "causal": True})
    as_earlier_release(stop_job, "x.npy", "x.npy", "x.npy", **keywords)
    assert_close(cqsa.resume("out.h5")[...], cqsa.attention(Q.astype("f8"), Q, Q, **keywords), 1e-5)
    assert cqsa.verify("out.h5").passed


def test_verify_fails_an_earlier_output_with_rounded_sums(as_earlier_release):
    keywords = in_files(ROUND_NUMBERS["window"]) | {"out": "out.h5", "options": cqsa.Options(durable=True)}
    as_earlier_release(cqsa.attention, "x.npy", "x.npy", "x.npy", **keywords)
    assert cqsa.verify("out.h5").verdict == "failed"
