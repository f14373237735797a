"""top_k against sorted dense scores. Small integers make scores exact, and full of ties."""

import os
from contextlib import suppress
from functools import partial
from types import SimpleNamespace

import h5py
import ml_dtypes
import numpy as np
import pytest
import xarray as xr
from support.fresh_process import in_fresh_process
from support.nan_keys import allow_nan_keys
from support.peak import added_by, cache_kernels

import cqsa_arrays as cqsa

RNG = np.random.default_rng(0)
Q, K = RNG.integers(-3, 4, (2, 4, 150, 19)).astype("f4"), RNG.integers(-3, 4, (2, 2, 610, 19)).astype("f4")
PRODUCTS = Q @ K.repeat(2, 1).swapaxes(2, 3)
SQUARES = (Q**2).sum(3)[..., None] + (K.repeat(2, 1) ** 2).sum(3)[:, :, None] - 2 * PRODUCTS
ROW, KEY = np.ogrid[:150, :610]
SHOWN, BIAS = RNG.random((4, 150, 610)) < 0.3, RNG.integers(-9, 9, (150, 610)).astype("f4")
NEAR = cqsa.laplacian(1)
FILES = "q.npy", "k.npy"


def check(results, dense, count):
    dense = np.pad(dense.astype("f8"), [(0, 0)] * (dense.ndim - 1) + [(0, count)], constant_values=-np.inf)
    order = np.argsort(-np.nan_to_num(dense, nan=np.inf, posinf=1e308, neginf=-np.inf), kind="stable")[..., :count]
    scores = np.take_along_axis(dense, order, -1)
    np.testing.assert_array_equal(results[1][...], np.where(scores == -np.inf, -1, order), strict=True)
    np.testing.assert_allclose(results[0][...], scores, rtol=1e-6)


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.save("q.npy", Q[0, :2])
    np.save("k.npy", K[0, :1])


@pytest.mark.parametrize("count", [1, 10, 200, 610, 700])
@pytest.mark.parametrize("dtype", ["f4", "f8"])
def test_any_count(count, dtype):
    q, k = Q[0, :2].astype(dtype), K[0, :1].astype(dtype)
    check(cqsa.top_k(q, k, count, scale=1), PRODUCTS[0, :2], count)
    check(cqsa.top_k(q, k, count, score=NEAR), -np.sqrt(SQUARES[0, :2]), count)


MASKS = {
    "causal": (cqsa.causal(offset=-5), KEY <= ROW - 5),
    "layers": (~cqsa.window(40, 40), abs(KEY - ROW) > 40),
    "array": (SHOWN, SHOWN),
    "computed": (cqsa.visible(lambda query, key: (query * key) % 7 == 1) | SHOWN, (ROW * KEY % 7 == 1) | SHOWN),
    "nothing": (cqsa.causal(offset=-500), False),
}


@pytest.mark.parametrize("name", MASKS)
def test_masks_hide_even_nan(name, monkeypatch):
    allow_nan_keys(monkeypatch)
    (mask, seen), k, poison = MASKS[name], K.copy(), np.where(KEY == 100, np.nan, 0)
    k[:, :, 100, 3] = np.nan
    check(cqsa.top_k(Q, k, 9, mask=mask, scale=1), np.where(seen, PRODUCTS + poison, -np.inf), 9)
    check(cqsa.top_k(Q, k, 9, mask=mask, score=NEAR), np.where(seen, poison - np.sqrt(SQUARES), -np.inf), 9)


SCORES = {
    "negative scale": ({"scale": -2}, -2 * PRODUCTS),
    "softcap": ({"scale": 1, "softcap": 50}, 50 * np.tanh(PRODUCTS / 50)),
    "formula": ({"score": lambda squared_distance, key: squared_distance - key}, SQUARES - KEY),
    "alibi": ({"scale": 1, "bias": cqsa.alibi([1.0] * 4)}, PRODUCTS - abs(KEY - ROW)),
    "bias": ({"scale": 1, "bias": np.where(SHOWN, BIAS, -np.inf)}, np.where(SHOWN, PRODUCTS + BIAS, -np.inf)),
    "gaussian": ({"score": cqsa.gaussian(0.5**0.5)}, -SQUARES),
    "weighted": ({"score": cqsa.gaussian(0.5**0.5), "bias": BIAS[0]}, BIAS[0] - SQUARES),
}


@pytest.mark.parametrize("name", SCORES)
def test_scores_and_biases(name):
    check(cqsa.top_k(Q, K, 9, **SCORES[name][0]), SCORES[name][1], 9)


@pytest.mark.parametrize("dtype", ["f4", "f8"])
@pytest.mark.parametrize("count", [3, 150, 1500])
def test_sorted_tied_and_special_scores(count, dtype, monkeypatch):
    allow_nan_keys(monkeypatch)
    info, rng = np.finfo(dtype), np.random.default_rng(1)
    special = [-np.inf, info.min, -1, -info.smallest_subnormal, -0.0, 0.0, info.tiny, info.max, np.inf, np.nan, -np.nan]
    keys = [np.arange(2000), -np.arange(2000), *(rng.choice(special[:n], 2000) for n in range(1, 12))]
    keys = np.array(keys, dtype)[:, None]
    ranks = np.where(np.isfinite(keys), np.unique(keys, return_inverse=True)[1].reshape(keys.shape), keys)
    scores, indices = cqsa.top_k(np.ones((13, 1, 1), dtype), keys.swapaxes(1, 2), count)
    check((np.where(indices < 0, -np.inf, np.take_along_axis(ranks, indices, 2)), indices), ranks, count)
    np.testing.assert_array_equal(scores, np.where(indices < 0, -np.inf, np.take_along_axis(keys, indices, 2)))


@pytest.mark.parametrize(
    "options", [{"chunks": 7, "lanes": 3}, {"cover": "rectangular", "lanes": 3}, {"threads": 5}], ids=str
)
@pytest.mark.parametrize("score", [None, NEAR])
def test_every_plan_gives_the_same_bits(options, score):
    x = np.tile(np.random.default_rng(2).standard_normal((2, 200, 20), "f4"), (3, 1))
    results = cqsa.top_k(x, x, 20, score=score, options=cqsa.Options(**options))
    np.testing.assert_equal(results, cqsa.top_k(x, x, 20, score=score))


@pytest.mark.parametrize("out", [None, "arrays", "out.h5", "out.npy", "out.safetensors", "out.zarr"])
def test_the_smallest_budget_works_for_every_output(folder, out):
    if out == "arrays":
        out = np.empty((2, 150, 9), "f4", order="F"), np.empty((2, 150, 9), "i8")
    with pytest.raises(cqsa.BudgetError) as refused:
        cqsa.top_k(*FILES, 9, out=out, memory=1)
    results = cqsa.top_k(*FILES, 9, scale=1, out=out, memory=refused.value.needed_bytes)
    check(out if isinstance(out, tuple) else results, PRODUCTS[0, :2], 9)
    assert not isinstance(out, str) or cqsa.verify(out).passed


def test_a_job_resumes_after_each_part(folder):
    options, shares = cqsa.Options(durable=True, chunks=3, lanes=2, max_time=1e-9), []
    with pytest.raises(cqsa.JobStopped):
        cqsa.top_k(*FILES, 9, scale=1, out="out.h5", options=options)
    with pytest.raises(cqsa.ArgumentError, match="count 9"):
        cqsa.top_k(*FILES, 8, scale=1, out="out.h5", options=options)
    while not (status := cqsa.status("out.h5")).finished:
        shares.append(status.share)
        with suppress(cqsa.JobStopped):
            cqsa.resume("out.h5", max_time=1e-9)
    assert len(set(shares)) > 1
    check(cqsa.resume("out.h5"), PRODUCTS[0, :2], 9)


@pytest.mark.parametrize("dtype", ["f2", ml_dtypes.bfloat16, "i2"])
def test_types_layouts_and_batch_axes(dtype):
    q, k = Q.astype(dtype), K.astype(dtype)
    results = cqsa.top_k(q.swapaxes(1, 2), k.swapaxes(1, 2), 3, scale=1, layout="bnhd")
    check([one.swapaxes(1, 2) for one in results], PRODUCTS, 3)
    assert results[0].dtype == ("f8" if dtype == "i2" else "f4")
    check(cqsa.top_k(q[:, None], k[:, None], 3, scale=1), PRODUCTS[:, None], 3)


def test_labels():
    q = xr.DataArray(Q[0, 0], {"time": np.arange(150) / 2, "x": np.arange(19)})
    k = xr.DataArray(K[0, 0], {"time": -np.arange(610), "x": np.arange(19)})
    scores, indices = cqsa.top_k(q, k[:, ::-1], 19, scale=1)
    check((scores.values, indices.values), PRODUCTS[0, 0], 19)
    assert scores.dims == indices.dims == ("time", "rank")
    assert indices.time.equals(q.time)


@pytest.mark.parametrize("count", [0, -1, 2.0, True, None, "3", [3], 2**70])
def test_a_bad_count_is_refused(folder, count):
    with pytest.raises(cqsa.ArgumentError, match=r"count.*whole number"):
        cqsa.top_k(*FILES, count, out="out.h5")
    assert set(os.listdir()) == set(FILES)


def test_a_count_beyond_the_budget_and_wrong_arrays_are_refused():
    with pytest.raises(cqsa.BudgetError):
        cqsa.top_k(Q, K, 2**40)
    scores = np.zeros((2, 4, 150, 3), "f4")
    for out, words in ((scores, "scores and indices"), ((scores, scores.astype("i4")), "int64")):
        with pytest.raises(cqsa.ArgumentError, match=words):
            cqsa.top_k(Q, K, 3, out=out)
    assert not scores.any()


NEXT = np.nextafter(np.float32(5), np.float32(6))


@pytest.mark.parametrize(
    ("keys", "indices", "scores", "passes"),
    [
        ([5, NEXT, 1], [0, 1], [5, 5], True),
        ([5, NEXT, 9], [2, 0], [9, 5], True),
        ([5, np.nan, np.inf, -np.inf], [1, 2, 0, -1], [np.nan, np.inf, 5, -np.inf], True),
        ([5, 5, 1], [0, 0], [5, 5], False),
        ([5, 5, 1], [1, 0], [5, 5], False),
        ([5, 5.001, 9], [2, 0], [9, 5], False),
        ([5, 4, 1], [1, 0], [5, 4], False),
        ([5, 4, 1], [0, 2], [5, 4], False),
        ([5, 4, 1], [0, 1], [5, 4.001], False),
        ([5, 4, 1], [0, -1], [5, -np.inf], False),
        ([5, 4, np.nan], [0, 1], [5, 4], False),
        ([5, -np.inf], [0, 1], [5, -np.inf], False),
        ([5], [0, 7], [5, -np.inf], False),
    ],
)
def test_verify_accepts_near_ties_in_any_order_and_nothing_else(folder, keys, indices, scores, passes, monkeypatch):
    allow_nan_keys(monkeypatch)
    np.save("q.npy", np.ones((1, 1), "f4"))
    np.save("k.npy", np.array(keys, "f4")[:, None])
    cqsa.top_k(*FILES, len(indices), out="out.h5")
    assert cqsa.verify("out.h5").passed
    with h5py.File("out.h5", "r+") as file:
        file["indices"][0], file["scores"][0] = indices, scores
    assert cqsa.verify("out.h5").verdict == ("passed" if passes else "failed")


@pytest.mark.parametrize("dtype", ["f4", "f8"])
@pytest.mark.parametrize("data", ["far from 0", "far clusters", "sphere", "tiny", "huge", "duplicates", "not finite"])
def test_products_rule_out_no_neighbour(data, dtype, monkeypatch):
    """With a place for every key, none is ruled out."""
    allow_nan_keys(monkeypatch)
    # Samples can miss such points.
    monkeypatch.setattr("cqsa_arrays.operations.top_k.reduction.needs_float64", lambda *_, **_options: False)
    rng, info = np.random.default_rng(3), np.finfo(dtype)
    x = rng.standard_normal((800, 21))
    x = {
        "far from 0": x + 0.05 / info.eps,
        "far clusters": x + rng.choice([-1, 0, 1], (800, 1)) / np.sqrt(info.eps),
        "sphere": np.where(np.arange(800)[:, None] < 60, x * info.eps, x / np.linalg.norm(x, axis=1, keepdims=True)),
        "tiny": x * np.sqrt(info.smallest_subnormal),
        "huge": (x / 100 + rng.choice([-1, 0, 0.1, 1], (800, 1))) * np.sqrt(info.max),
        "duplicates": x[rng.integers(0, 3, 800)],
        "not finite": x + rng.choice([0, np.inf, np.nan], x.shape, p=[0.9949, 0.005, 0.0001]),
    }[data].astype(dtype)
    for score in NEAR, cqsa.gaussian(rng.uniform(0.5, 2, 21)):
        every = cqsa.top_k(x[:60], x[60:], 740, score=score)
        for count in 1, 5, 40:
            np.testing.assert_equal(cqsa.top_k(x[:60], x[60:], count, score=score), [a[:, :count] for a in every])


def test_distances_from_several_windows_of_keys():
    """Single queries take no screen, and have the same bits."""
    x = np.random.default_rng(0).standard_normal((9001, 256), "f4")
    scores, indices = cqsa.top_k(x[:5], x, 4000, score=NEAR)
    for row in 0, 4:
        np.testing.assert_equal(cqsa.top_k(x[row, None], x, 4000, score=NEAR), (scores[[row]], indices[[row]]))


@pytest.mark.parametrize("dim", [2, 16, 37, 300])
def test_neighbours_keep_their_digits_far_from_the_origin(dim):
    rng = np.random.default_rng(4)
    x, widths = rng.standard_normal((500, dim), "f4") + 1e4, rng.uniform(1, 2, dim)
    distances = np.linalg.norm((x[:30, None] - x) / widths, axis=2)
    check(cqsa.top_k(x[:30], x, 4, score=cqsa.laplacian(widths)), -distances, 4)


def test_threads_share_the_keys_of_few_queries():
    k = np.random.default_rng(5).integers(-2, 3, (70_000, 19)).astype("f4")
    for rows in 1, 30:
        check(cqsa.top_k(Q[0, 0, :rows], k, 100, scale=1, options=cqsa.Options(threads=4)), Q[0, 0, :rows] @ k.T, 100)


@pytest.mark.parametrize("keys", [2**31 - 1, 2**33])
def test_indices_beyond_32_bits(keys):
    k = np.broadcast_to(np.float32(1), (keys, 1))
    scores, indices = cqsa.top_k(k[:1], k, 4, mask=cqsa.window(2, 0, offset=keys - 1))
    assert indices.tolist() == [[keys - 3, keys - 2, keys - 1, -1]]
    assert scores.tolist() == [[1, 1, 1, -np.inf]]


@pytest.mark.parametrize("rows", [1, 3])
def test_few_queries_under_a_mask(rows):
    q, mask, seen = Q[:, :, :rows], ~cqsa.window(200, 77, offset=300), (KEY - ROW < 100) | (KEY - ROW > 377)
    for keywords, dense in ({"scale": 2}, 2 * PRODUCTS), ({"score": NEAR}, -np.sqrt(SQUARES)):
        for count in 2, 400:
            check(cqsa.top_k(q, K, count, mask=mask, **keywords), np.where(seen, dense, -np.inf)[:, :, :rows], count)


def peak_bytes(count, memory, options):
    cqsa.top_k(*FILES, 1, score=NEAR, mask=cqsa.window(1, 1), out="first.h5", memory=memory, options=options)
    return added_by(cqsa.top_k, *FILES, count, score=NEAR, out="out.h5", memory=memory, options=options)


@pytest.mark.slow
@pytest.mark.parametrize(("rows", "count", "lanes", "mebibytes"), [(1000, 2000, 1, 12), (40, 40_000, 2, 36)])
def test_the_peak_stays_within_the_budget(folder, rows, count, lanes, mebibytes):
    k, memory = np.random.default_rng(6).random((50_000, 64), "f4"), mebibytes << 20
    np.save("q.npy", k[:rows])
    np.save("k.npy", k)
    cache_kernels()
    peak = in_fresh_process(peak_bytes, count, memory, cqsa.Options(lanes=lanes), steady_heap=False)
    assert memory / 4 < peak <= memory
    assert cqsa.verify("out.h5", rows=3).passed


class Like32BitJax:
    def __init__(self, array):
        self.array = array.astype("i4") if array.dtype == np.int64 else array
        self.dtype, self.__dlpack__, self.__dlpack_device__ = (
            self.array.dtype,
            self.array.__dlpack__,
            array.__dlpack_device__,
        )

    def __array_namespace__(self):
        return SimpleNamespace(from_dlpack=Like32BitJax)


def test_a_library_without_int64_truncates_no_index():
    q, k = Like32BitJax(np.ones((1, 1), "f4")), np.broadcast_to(np.float32(1), (2**33, 1))
    assert cqsa.top_k(q, k, 1, mask=cqsa.window(0, 0, offset=2**31 - 1))[1].array == 2**31 - 1
    assert cqsa.top_k(q, k, 1, mask=cqsa.window(0, 0, offset=2**31))[1] == 2**31


@pytest.mark.parametrize("score", [None, cqsa.laplacian(1), cqsa.gaussian(1)], ids=["product", "laplacian", "gaussian"])
@pytest.mark.parametrize(("unit", "dim"), [(2.0**-76, 4), (2.0**70, 4), (2.0**-100, 32), (2.0**120, 32)])
def test_the_best_keys_do_not_depend_on_the_unit(score, unit, dim, tmp_path):
    points = np.random.default_rng(0).standard_normal((2, 300, dim), "float32")
    expected = cqsa.top_k(*[points.astype("f8")] * 2, 3, score=score)[1]
    points[1] *= unit
    np.save(x := tmp_path / "x.npy", points)
    with pytest.raises(cqsa.JobStopped):
        cqsa.top_k(x, x, 3, score=score, out=tmp_path / "o.h5", options=cqsa.Options(durable=True, max_time=0))
    scores, indices = cqsa.resume(tmp_path / "o.h5")
    assert scores.dtype == np.float64
    assert (indices[...] == expected).all()
    assert cqsa.verify(tmp_path / "o.h5", rows=8).passed


@pytest.mark.parametrize("unit", [1e-170, 1e170])
def test_units_that_are_beyond_float64_are_refused_with_a_factor_that_works(unit):
    points = np.random.default_rng(0).standard_normal((300, 4))

    def neighbours(x):
        return cqsa.top_k(x, x, 3, score=cqsa.laplacian(1))[1]

    with pytest.raises(cqsa.ArgumentError, match="Multiply q and k by") as refused:
        neighbours(points * unit)
    factor = float(refused.value.remedy.split()[5].rstrip(","))
    assert (neighbours(points * unit * factor) == neighbours(points)).all()


def test_some_huge_keys_and_equal_points_stay_in_float32():
    q = np.random.default_rng(0).standard_normal((300, 4), "float32")
    k, q[:100] = np.where(np.arange(300)[:, None] % 50, q, np.float32(1e30)), 0
    assert cqsa.top_k(q, k, 3, score=cqsa.laplacian(1))[0].dtype == np.float32


@pytest.mark.parametrize("score", [None, cqsa.laplacian(1)])
@pytest.mark.parametrize(("dtype", "padding"), [("float32", 9.97e36), ("float64", 1e300)])
def test_masked_padding_does_not_decide_the_type(dtype, padding, score):
    q, k = np.random.default_rng(0).standard_normal((2, 64, 8), dtype)
    k[20:] = padding
    scores, indices = cqsa.top_k(q, k, 3, score=score, mask=np.arange(64)[None] < 20)
    assert scores.dtype == dtype
    assert (indices == cqsa.top_k(q, k[:20], 3, score=score)[1]).all()


def test_tiny_points_are_noticed_under_a_mask():
    x = np.random.default_rng(0).standard_normal((64, 8), "float32")
    search = partial(cqsa.top_k, score=cqsa.laplacian(1), mask=np.arange(64)[None] < 20)
    assert (search(x * 2.0**-100, x * 2.0**-100, 3)[1] == search(x, x, 3)[1]).all()


def test_a_single_vector_needs_an_axis_of_tokens():
    q, k = np.random.default_rng(0).standard_normal((2, 50, 8))
    with pytest.raises(cqsa.ArgumentError, match=r"pass q\[None\]"):
        cqsa.top_k(q[0], k, 1)
