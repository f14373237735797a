"""Statistics as ``forward``: those of other keywords are refused, and those of more keys are never replaced."""

import copy
import pickle
import subprocess
import sys

import numpy as np
import pytest
from support.cases.dense import assert_close

import cqsa_arrays as cqsa
from cqsa_arrays.calls.statistics_origin import RECORD_FORMAT
from cqsa_arrays.operations.backward import check_cost
from cqsa_arrays.system.json_text import record_hash

N = 36
Q, K, V, GRAD = ARRAYS = np.random.default_rng(0).standard_normal((4, N, 4))
PAIRS = np.random.default_rng(1).standard_normal((N, N))
SHARDS = slice(0, 20), slice(20, N)
KEYWORDS = {
    "none": {},
    "causal": {"causal": True},
    "window": {"mask": cqsa.window(3, 1)},
    "other window": {"mask": cqsa.window(3, 2)},
    "function": {"mask": lambda query, key: (query + key) % 3 > 0},
    "grid": {"mask": cqsa.grid_window((6, 6), 1) & cqsa.segments(np.arange(N) // 9)},
    "array": {"mask": PAIRS > 0},
    "other array": {"mask": PAIRS > -1},
    "scale": {"scale": 0.3},
    "softcap": {"softcap": 2.0},
    "gaussian": {"score": cqsa.gaussian(1.0)},
    "formula": {"score": lambda product: abs(product)},
    "alibi": {"bias": cqsa.alibi(0.5)},
    "bias": {"bias": PAIRS},
    "other bias": {"bias": PAIRS.T},
}


def assert_gradients(gradients, expected, tolerance=1e-12):
    for gradient, exact in zip(gradients, expected, strict=True):
        assert_close(gradient, exact, tolerance)


@pytest.mark.parametrize("name", KEYWORDS)
def test_statistics_serve_only_for_their_own_keywords(name):
    keywords = KEYWORDS[name]
    for _ in range(2):  # the second comes from the cache
        forward = cqsa.statistics(Q, K, V, **keywords)
        gradients = cqsa.attention_backward(*ARRAYS, forward=forward, **keywords)
        assert_gradients(gradients, cqsa.attention_backward(*ARRAYS, **keywords))
        for other in KEYWORDS.keys() - {name}:
            with pytest.raises(cqsa.ArgumentError, match="the statistics were computed with another"):
                cqsa.attention_backward(*ARRAYS, forward=forward, **KEYWORDS[other])


@pytest.mark.parametrize("name", KEYWORDS)
def test_a_copy_or_pickle_keeps_the_record(name):
    forward = cqsa.statistics(Q, K, V, **KEYWORDS[name])
    data = pickle.dumps(copy.deepcopy(forward))
    assert data.count(b"cqsa_arrays") == 1  # the class of the statistics
    for copied in (copy.copy(forward), pickle.loads(data)):
        cqsa.attention_backward(*ARRAYS, forward=copied, **KEYWORDS[name])
        for other in KEYWORDS.keys() - {name}:
            with pytest.raises(cqsa.ArgumentError, match="the statistics were computed with another"):
                cqsa.attention_backward(*ARRAYS, forward=copied, **KEYWORDS[other])
    with pytest.raises(cqsa.ArgumentError, match="as if q, k or v had changed"):
        cqsa.attention_backward(Q, K, V + 1, GRAD, forward=copied, **KEYWORDS[name])


def test_the_digests_of_a_format_never_change():
    """If this fails, raise RECORD_FORMAT: the pickles of right calls would be refused."""
    names = [name for name in KEYWORDS if name != "none"]
    records = [cqsa.statistics(Q, K, V, **KEYWORDS[name]).__getstate__()["_origin"]["attention"] for name in names]
    assert (RECORD_FORMAT, record_hash(records)[:16]) == (1, "7d8e5e70d18e38ad")


@pytest.mark.parametrize("change", [{"format": RECORD_FORMAT + 1}, {"unknown": 0}])
def test_a_record_of_another_format_is_dropped(change):
    state = cqsa.statistics(Q, K, V, causal=True).__getstate__()
    forward = cqsa.BlockStatistics.__new__(cqsa.BlockStatistics)
    forward.__setstate__(state | {"_origin": state["_origin"] | change})
    by_hand = cqsa.BlockStatistics(forward.acc, forward.m, forward.l)
    expected = cqsa.attention_backward(*ARRAYS, forward=by_hand)
    assert_gradients(cqsa.attention_backward(*ARRAYS, forward=forward), expected)


WITH_TABLES = """
import pickle, sys, numpy as np, cqsa_arrays as cqsa
x = np.random.default_rng(0).random((5000, 1))
widths = cqsa.table(x[:, 0] + 1)
keywords = {
    "score": lambda squared_distance, key: -squared_distance / widths[key],
    "mask": cqsa.segments(np.arange(5000) // 10),
    "bias": cqsa.alibi(0.5),
}
"""


@pytest.mark.slow
def test_a_pickle_has_digests_of_tables_which_hold_in_another_process():
    names = {}
    exec(WITH_TABLES, names)
    forward = cqsa.statistics(*[names["x"]] * 3, **names["keywords"])
    data = pickle.dumps(forward)
    assert len(data) < 3 * forward.m.nbytes + 5000
    script = WITH_TABLES + "cqsa.attention_backward(x, x, x, x, forward=pickle.load(sys.stdin.buffer), **keywords)"
    subprocess.run([sys.executable, "-c", script], input=data, check=True)


@pytest.mark.parametrize("l", [0.0, 1.0, 2.5])
@pytest.mark.parametrize("acc", [0.0, np.nan, 7.0])
def test_verify_accepts_every_form_of_an_empty_row(tmp_path, acc, l):  # noqa: E741
    mask = cqsa.lengths(N, queries=30)
    forward = cqsa.statistics(Q, K, V, mask=mask)
    forward.acc[30:] = acc
    forward.l[30:] = l
    forward = cqsa.BlockStatistics(forward.acc, forward.m, forward.l)
    assert cqsa.verify(forward, cqsa.statistics, Q, K, V, mask=mask).passed
    paths = [tmp_path / f"{number}.npy" for number in range(4)]
    for path, array in zip(paths, ARRAYS, strict=True):
        np.save(path, array)
    cqsa.attention_backward(*paths, mask=mask, forward=forward, out=tmp_path / "right.h5")
    assert cqsa.verify(tmp_path / "right.h5").passed
    forward.m[3] = -np.inf  # this row has keys
    cqsa.attention_backward(*paths, mask=mask, forward=forward, out=tmp_path / "wrong.h5")
    assert cqsa.verify(tmp_path / "wrong.h5").verdict == "failed"


@pytest.mark.parametrize(
    ("first", "second"),
    [({"causal": True}, {"mask": cqsa.causal()}), ({}, {"scale": 0.5}), ({"mask": PAIRS > 0}, {"bias": PAIRS > 0}),
     ({"bias": PAIRS}, {"bias": np.asfortranarray(PAIRS)}), ({"mask": PAIRS > 0}, {"mask": 1 * (PAIRS > 0)}),
     ({"mask": lambda key: key % 3 > 0}, {"mask": lambda key: key % 3 > 0})],
)  # fmt: skip
def test_other_spellings_of_the_keywords_pass(first, second):
    gradients = cqsa.attention_backward(*ARRAYS, forward=cqsa.statistics(Q, K, V, **first), **second)
    assert_gradients(gradients, cqsa.attention_backward(*ARRAYS, **first))


def test_a_loop_with_growing_keys_records_each_mask():
    for keys in range(33, N):
        mask = cqsa.causal(keys - 2)
        forward = cqsa.statistics(Q[:2], K[:keys], V[:keys], mask=mask)
        cqsa.attention_backward(Q[:2], K[:keys], V[:keys], GRAD[:2], forward=forward, mask=mask)


def test_the_advice_lets_calls_share_the_pairs():
    forward = cqsa.statistics(Q, K, V)
    forward = cqsa.BlockStatistics(forward.acc, forward.m, forward.l)
    halves = [cqsa.attention_backward(*ARRAYS, forward=forward, mask=mask) for mask in (cqsa.causal(), ~cqsa.causal())]
    assert_gradients(np.sum(halves, axis=0), cqsa.attention_backward(*ARRAYS))


def merged(q, k, v):
    return cqsa.merge(*(cqsa.statistics(q, k[shard], v[shard], mask=cqsa.causal(-shard.start)) for shard in SHARDS))


def merged_in_place(q, k, v):
    first, both = cqsa.statistics(q, k[:20], v[:20], causal=True), merged(q, k, v)
    first.acc[...], first.m[...], first.l[...] = both.acc, both.m, both.l
    return first


OF_ALL_KEYS = {
    "merged": merged,
    "in place": merged_in_place,
    "at once": lambda *arrays: cqsa.statistics(*arrays, causal=True),
    "pickled": lambda *arrays: pickle.loads(pickle.dumps(cqsa.statistics(*arrays, causal=True))),
}


@pytest.mark.parametrize(("forward_dtype", "grad_dtype"), [("f4", "f4"), ("f4", "f8"), ("f8", "f4")])
@pytest.mark.parametrize("name", OF_ALL_KEYS)
def test_the_gradients_of_shards_use_the_statistics_of_all_keys(name, forward_dtype, grad_dtype, caplog):
    q, k, v, grad = narrow = ARRAYS.astype("f4")
    forward = OF_ALL_KEYS[name](*narrow[:3].astype(forward_dtype))
    grad = grad.astype(grad_dtype)
    parts = [
        cqsa.attention_backward(q, k[shard], v[shard], grad, forward=forward, mask=cqsa.causal(-shard.start))
        for shard in SHARDS
    ]
    dq, dk, dv = zip(*parts, strict=True)
    expected = cqsa.attention_backward(*narrow.astype("f8"), causal=True)
    assert_gradients((sum(dq), np.concatenate(dk), np.concatenate(dv)), expected, 1e-5)
    assert not caplog.messages


def test_a_shard_needs_the_same_scale():
    with pytest.raises(cqsa.ArgumentError, match="another scale"):
        cqsa.attention_backward(Q, K[:9], V[:9], GRAD, forward=cqsa.statistics(Q, K, V, scale=0.1))


def test_float64_gradients_need_statistics_in_float64(caplog):
    q, k, v, _ = narrow = ARRAYS.astype("f4")
    keywords = {"causal": True, "dtype": "float64"}
    expected = cqsa.attention_backward(*narrow.astype("f8"), causal=True)
    with pytest.raises(cqsa.ArgumentError, match=r'Compute the statistics from q.astype\("float64"\)'):
        cqsa.attention_backward(*narrow, forward=merged(q, k, v), **keywords)
    for forward in (merged(q.astype("float64"), k, v), cqsa.statistics(q, k, v, causal=True)):
        assert_gradients(cqsa.attention_backward(*narrow, forward=forward, **keywords), expected)
    assert caplog.text.count("runs again") == 1


def test_the_results_in_output_files_merge_in_any_order(tmp_path):
    states = []
    for start in (24, 12, 0):  # the first queries see no key of the first two
        shard = slice(start, start + 12)
        path = tmp_path / f"{start}.h5"
        out = cqsa.attention(Q, K[shard], V[shard], mask=cqsa.causal(-start), out=path)[...]
        lse = cqsa.open(f"{path}:/lse")[...]
        states.append(cqsa.BlockStatistics(out, lse, np.ones_like(lse)))
    assert_close(states[0].merge(states[1]).merge(states[2]).output(), cqsa.attention(Q, K, V, causal=True))
    with pytest.raises(cqsa.ArgumentError, match=r"^b: .* cqsa.BlockStatistics\(out, lse, np.ones_like\(lse\)\)"):
        cqsa.merge(states[0], str(path))


@pytest.mark.parametrize(("dtype", "tolerance"), [("float32", 1e-5), ("float64", 1e-12)])
def test_a_scale_may_be_rounded_in_another_way(dtype, tolerance):
    arrays = ARRAYS.astype(dtype)
    forward = cqsa.statistics(*arrays[:3], scale=0.3)
    scale = float(np.nextafter(np.array(0.3, dtype), 1, dtype=dtype))
    gradients = cqsa.attention_backward(*arrays, forward=forward, scale=scale)
    assert_gradients(gradients, cqsa.attention_backward(*ARRAYS, scale=0.3), tolerance)
    with pytest.raises(cqsa.ArgumentError, match="another scale"):
        cqsa.attention_backward(*arrays, forward=forward, scale=0.3 + tolerance)


@pytest.mark.parametrize("dtype", ["f4", "f8"])
@pytest.mark.parametrize("changed", [0, 1, 2], ids=list("qkv"))
@pytest.mark.parametrize("place", [..., 0, (1, -1)], ids=["all", "first head", "last token"])
def test_statistics_of_other_values_are_refused(place, changed, dtype):
    arrays = np.random.default_rng(2).standard_normal((4, 2, N, 4), dtype)
    forward = cqsa.statistics(*arrays[:3], causal=True)
    arrays[changed][place] += 0.1  # a step of an optimizer, in place
    with pytest.raises(cqsa.ArgumentError, match="as if q, k or v had changed since"):
        cqsa.attention_backward(*arrays, forward=forward, causal=True)


@pytest.mark.parametrize("changed", [0, 1, 2], ids=list("qkv"))
def test_a_change_outside_the_compared_rows_runs_the_forward_pass_again(changed):
    arrays = np.random.default_rng(3).standard_normal((4, 3, N, 256))
    forward = cqsa.statistics(*arrays[:3])
    arrays[changed, 1, 2, 1:3] *= -1  # a sum of the bits would stay the same
    assert_gradients(cqsa.attention_backward(*arrays, forward=forward), cqsa.attention_backward(*arrays), 1e-12)


@pytest.mark.parametrize("seed", range(24))
def test_statistics_of_the_same_values_pass(seed, monkeypatch):
    monkeypatch.setattr("cqsa_arrays.calls.statistics_origin.MAX_SUMMED_BYTES", 0)
    monkeypatch.setattr(check_cost, "PAIRS_PER_CHECKED_KEY", 0)
    rng = np.random.default_rng(seed)
    q, grad = rng.standard_normal((2, 2, 3, 4, N, 8))  # two batch axes
    k, v = rng.standard_normal((2, 2, 3, 2, N, 8))
    k *= rng.choice([1, 30, 1000])
    v = v * rng.choice([0, 1e-3, 1]) + rng.choice([0, 100])
    q[-1, -1, -1, -1, 0] = rng.choice([0, 0, np.nan])
    arrays = [array.astype(("f2", "f4", "f8")[seed % 3]) for array in (q, k, v, grad)]
    hiding = [{"bias": np.full(N, lowest)} for lowest in (-1e9, np.finfo("f8").min, -np.inf)]
    keywords = [*KEYWORDS.values(), *hiding][seed % (len(KEYWORDS) + 3)]
    cqsa.attention_backward(*arrays, forward=cqsa.statistics(*arrays[:3], **keywords), **keywords)


def pooling(queries):
    """Return q, k, v and grad_output, with too many keys for a checksum."""
    rng = np.random.default_rng(4)
    q, grad = rng.standard_normal((2, queries, 4), "f4")
    k, v = rng.standard_normal((2, 20_000, 4), "f4")
    return q, k, v, grad


def test_few_queries_run_the_forward_pass_again_instead_of_the_check():
    q, k, v, _ = arrays = pooling(16)
    forward = cqsa.statistics(q, k, v)
    k[5:] += k[:-5]
    np.testing.assert_equal(cqsa.attention_backward(*arrays, forward=forward), cqsa.attention_backward(*arrays))
    with pytest.raises(cqsa.ArgumentError, match="shape"):
        cqsa.attention_backward(*pooling(15), forward=forward)


@pytest.mark.parametrize(
    ("threads", "has_gpu", "mask", "is_checked"),
    [
        (1, False, None, True),
        (8, False, None, False),
        (1, True, None, False),
        (1, False, cqsa.window(9, 0) | cqsa.visible(lambda query: query == 1999), False),
    ],
    ids=["one thread", "more threads", "GPU", "only the checked row is long"],
)
def test_many_queries_keep_the_check_while_it_is_cheaper(threads, has_gpu, mask, is_checked, monkeypatch):
    monkeypatch.setattr(check_cost, "MIN_GPU_FLOPS", 0)
    monkeypatch.setattr(check_cost, "usable_gpus", lambda: [None] * has_gpu)
    q, k, v, _ = arrays = pooling(2000)
    keywords = {"mask": mask, "options": cqsa.Options(threads=threads)}
    forward = cqsa.statistics(q, k, v, mask=mask)
    v += 1
    if is_checked:
        with pytest.raises(cqsa.ArgumentError, match="as if q, k or v had changed since"):
            cqsa.attention_backward.request(*arrays, forward=forward, **keywords)
    else:
        assert "acc" not in cqsa.attention_backward.request(*arrays, forward=forward, **keywords).arguments


@pytest.mark.parametrize(("first_cost", "later_cost"), [(0, 10**9), (10**9, 0)])
def test_a_job_keeps_its_choice_of_the_forward_pass(first_cost, later_cost, monkeypatch, tmp_path):
    arrays = pooling(16)
    keywords = {"forward": cqsa.statistics(*arrays[:3]), "out": tmp_path / "out.h5"}
    monkeypatch.setattr(check_cost, "PAIRS_PER_CHECKED_KEY", first_cost)
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention_backward(*arrays, **keywords, options=cqsa.Options(durable=True, max_time=0))
    monkeypatch.setattr(check_cost, "PAIRS_PER_CHECKED_KEY", later_cost)
    gradients = cqsa.attention_backward(*arrays, **keywords, options=cqsa.Options(durable=True))
    expected = cqsa.attention_backward(*(array.astype("f8") for array in arrays))
    assert_gradients(gradients, expected, 1e-5)
