"""top_k on a GPU divides the keys of few queries, and screens float32 scores on tensor cores. Neither changes a bit."""

from dataclasses import astuple

import numpy as np
import pytest
from support.cases.gpu_cases import host, normal, sized
from support.nan_keys import allow_nan_keys

import cqsa_arrays as cqsa
from cqsa_arrays.kernels.cuda.tiled.variants import tiled_variant
from cqsa_arrays.operations.top_k.cuda import TopKVariant

cupy = pytest.importorskip("cupy")
pytestmark = pytest.mark.usefixtures("gpu", "no_thread_is_left")


def top_k(q, k, count, **keywords):
    return [host(result) for result in cqsa.top_k(q, k, count, device="cuda:0", **keywords)]


def assert_same(results, expected):
    for result, other in zip(results, expected, strict=True):
        np.testing.assert_array_equal(result, other)


@pytest.fixture
def grids(monkeypatch):
    """The thread blocks of each launch, and whether it merges. Nothing is launched after ``grids.append(None)``."""
    from cqsa_arrays.engine.cuda.tiled import TiledLauncher

    launched, queue = [], TiledLauncher._queue

    def counted(launcher, grid, call, arrays):
        launched.append((grid, bool(call["merged"][0])))
        if None not in launched:
            queue(launcher, grid, call, arrays)

    monkeypatch.setattr(TiledLauncher, "_queue", counted)
    return launched


@pytest.mark.mock_ci
def test_100_queries_among_a_million_keys_fill_the_gpu(grids):
    q, k = cupy.empty((100, 32), "f2"), cupy.empty((1 << 20, 32), "f2")
    top_k(q[:1], k[:9], 10)  # the self-test
    grids[:] = [None]
    top_k(q, k, 10)
    (blocks, _), merging = grids[1:]
    multiprocessors = cupy.cuda.runtime.getDeviceProperties(0)["multiProcessorCount"]
    assert multiprocessors <= blocks <= 2 * multiprocessors
    assert merging[1]


@pytest.mark.parametrize(
    ("dtype", "count", "masked"), [("f2", 10, False), ("f2", 70, True), ("f4", 3, True), ("f8", 1, False)]
)
@pytest.mark.mock_ci(cases="f2-10-False")
def test_parts_of_the_keys_change_nothing(grids, dtype, count, masked, monkeypatch):
    """Scores tie often, some are NaN, and query heads share their keys."""
    allow_nan_keys(monkeypatch)
    keys = sized(200_001, 4001)
    q, k = normal(2, 2, 5, 32).round().astype(dtype), normal(2, 1, keys, 32, seed=1).round().astype(dtype)
    k[0, 0, [7, 3000], 0] = np.nan
    scores = q.astype("f8") @ k.astype("f8").swapaxes(2, 3)
    call = {"scale": 1.0}
    if masked:
        call["mask"] = (normal(5, keys) > 0) & (np.arange(keys) > 900 * np.arange(5)[:, None])
        scores = np.where(call["mask"], scores, -np.inf)
    order = np.argsort(-np.nan_to_num(scores, nan=np.inf), kind="stable")[..., :count]
    for xp in (cupy, np):
        results = top_k(xp.asarray(q), xp.asarray(k), count, **call)
        assert_same(results, [np.take_along_axis(scores, order, 3), order])
        assert grids[-1][1] or (xp is np and count > 10)  # copied keys get less room


def test_parts_span_several_chunks(grids):
    q, k = (cupy.asarray(normal(3003, 8, dtype="f2", seed=seed).round()) for seed in range(2))
    options, mask = cqsa.Options(cover="cqs", chunks=7), lambda query: query < 3
    results = top_k(q, k, 2, mask=mask, options=options)
    assert any(merges for _, merges in grids[-9:])
    assert_same([result[:3] for result in results], top_k(q[:3], k, 2))


def test_the_smallest_budget_has_no_room_for_parts():
    q, k = cupy.empty((100, 32), "f2"), cupy.empty((1 << 20, 32), "f2")
    [usual], [small] = (cqsa.top_k.plan(q, k, 10, memory=memory) for memory in (None, "20kB"))
    assert small.memory_bytes <= 20_000 < 1_000_000 < usual.memory_bytes


def without_screen(*arguments, **keywords):
    """The same chunks of coordinates, whose length decides the last bits."""
    return TopKVariant(*astuple(tiled_variant(*arguments, **keywords)))


def near_ties(q, k):
    """The first tile sets each row's last entry. Later keys beat it by less than float16 resolves."""
    k[:60] = np.tile(q, (3, 1)) * (1 + 1e-4 * k[:60])
    k[60::7] = np.tile(q, (6, 1)) * (1 + 1e-4 * k[60::7])


def magnitudes(q, k):
    q *= 2.0 ** np.linspace(-40, 40, len(q))[:, None]
    k *= 2.0 ** (12 * (np.arange(len(k))[:, None] // 150 % 3))


def underflow(q, k):
    """The best keys become 0 with the scale of the others."""
    q[:], k[:] = abs(q), -(2.0**40) * abs(k)
    k[:3], k[40::40] = 1, np.linspace(1.1, 2, 22)[:, None]


def rounded_alike(q, k):
    """Every coordinate of the queries and of the best keys is rounded down by nearly all that the bound allows."""
    q[:], k[:] = 1 + 2.0**-11 - 2.0**-20, -abs(k)
    k[:3], k[40::40] = q[0] - 2.0**-16, q[0] - 2.0**-21 * np.arange(22)[::-1, None]


def not_finite(q, k):
    k[500, 1], k[700, 2], k[701, 2], k[800], q[3, 0] = np.nan, np.inf, -np.inf, 3e38, np.nan


def far_from_the_origin(q, k):
    q += 1000
    k += 1000


DATA = near_ties, magnitudes, underflow, rounded_alike, not_finite, far_from_the_origin
SCORES = {
    "product": {}, "negative": {"scale": -0.3}, "mask": {"mask": normal(20, 900) > -1},
    "gaussian": {"score": cqsa.gaussian(1.5)}, "laplacian": {"score": cqsa.laplacian(np.linspace(0.5, 2, 41))},
}  # fmt: skip


@pytest.mark.parametrize(
    ("name", "dtype", "dim"),
    [
        ("product", "f4", 32), ("product", "f4", 1100), ("negative", "f4", 32), ("mask", "f4", 32),
        ("gaussian", "f4", 32), ("gaussian", "f2", 264), ("laplacian", "f4", 41),
    ],
)  # fmt: skip
@pytest.mark.mock_ci(cases="product-f4-32")
def test_the_screen_changes_no_bit(monkeypatch, name, dtype, dim):
    allow_nan_keys(monkeypatch)

    def results():
        for change in DATA:
            q, k = normal(20, dim), normal(900, dim, seed=1)
            with np.errstate(over="ignore"):
                change(q, k)
                yield from top_k(q.astype(dtype), k.astype(dtype), 3, **SCORES[name])

    monkeypatch.setattr("cqsa_arrays.engine.cuda.tiled.max_parts", lambda *_: 1)  # a part fills its list anew
    [plan] = cqsa.top_k.plan(*[normal(20, dim, dtype=dtype)] * 2, 3, device="cuda:0", score=SCORES[name].get("score"))
    assert "screen" in plan.kernel
    screened = list(results())
    monkeypatch.setattr("cqsa_arrays.operations.tiled.tiled_variant", without_screen)
    assert_same(screened, list(results()))


@pytest.mark.mock_ci
def test_a_key_with_nan_is_refused_unless_it_is_on_the_gpu(tmp_path):
    q, k = normal(5, 8, dtype="f4"), normal(70, 8, dtype="f4", seed=1)
    k[40, 1] = np.nan
    assert (cqsa.top_k(cupy.asarray(q), cupy.asarray(k), 1)[1] == 40).all()
    for out in (None, tmp_path / "out.h5", (cupy.empty((5, 1), "f4"), cupy.empty((5, 1), "i8"))):
        with pytest.raises(cqsa.ArgumentError, match="key 40 has NaN"):
            cqsa.top_k(q, k, 1, device="cuda:0", out=out)


@pytest.mark.parametrize(("dtype", "dim", "keys"), [("f4", 3, 70), ("f2", 32, 4001), ("f4", 40, 300), ("f8", 5, 9)])
@pytest.mark.mock_ci(cases="f4-3-70|f2")
def test_a_query_with_nan_has_no_neighbours(dtype, dim, keys):
    q, k = normal(2, 5, dim, dtype=dtype), normal(1, keys, dim, dtype=dtype, seed=1)
    q[0, 1, 0] = q[1, 4, -1] = np.nan
    expected = cqsa.top_k(q, k, 12, device="cpu")
    assert (expected[1][[0, 1], [1, 4]] == -1).all()
    chunked = cqsa.top_k(q, k, 12, device="cuda:0", options=cqsa.Options(chunks=3))
    for scores, indices in (top_k(cupy.asarray(q), cupy.asarray(k), 12), chunked):
        np.testing.assert_array_equal(host(indices), expected[1])
        np.testing.assert_array_equal(np.isnan(host(scores)), np.isnan(expected[0]))


@pytest.mark.parametrize("on_gpu", [False, True])
def test_a_large_bias_keeps_float32_results(on_gpu):
    place = cupy.asarray if on_gpu else np.asarray
    q, k = normal(5, 8, dtype="f4"), normal(70, 8, dtype="f4", seed=1)
    bias = np.random.default_rng(0).standard_normal(70) - 5e6
    scores, indices = top_k(place(q), place(k), 3, bias=place(bias))
    sums = host(cqsa.column_sums(place(q), place(k), bias=place(bias), device="cuda:0"))
    assert scores.dtype == sums.dtype == "float32"
    assert_same((scores, indices), cqsa.top_k(q, k, 3, bias=bias, device="cpu"))
    np.testing.assert_allclose(sums, cqsa.column_sums(q, k, bias=bias, device="cpu"), 1e-6)
