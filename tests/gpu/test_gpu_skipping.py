"""A GPU computes only the pairs that the first pass leaves."""

from functools import partial

import h5py
import numpy as np
import pytest
from support.cases.gpu_cases import sized
from support.cases.skipping_cases import RADIUS_FORMULAS, cloud, radius_score, skipped, verdicts  # noqa: F401

import cqsa_arrays as cqsa
from cqsa_arrays.skipping import accounting, window_pass
from cqsa_arrays.skipping.accounting import Account, Spill
from cqsa_arrays.skipping.search import search_settings

TOKENS = sized(20_000, 500)
X = cloud("uniform", np.random.default_rng(0), TOKENS, 2) * np.float32([1, 0.05])
NARROW = {"score": cqsa.gaussian(0.003)}
RADII = 0.04 * 4 ** -np.random.default_rng(1).random((2, TOKENS))
ADAPTIVE = {"score": radius_score(RADIUS_FORMULAS["guarded"], *RADII)}
# verify cannot judge a row with a pair at which the score jumps, and many points have such pairs.
SMOOTH = {"score": radius_score(RADIUS_FORMULAS["wendland"], *RADII)}
FOLDS = np.random.default_rng(2).integers(3, size=TOKENS)
LABELS = cqsa.table(FOLDS)
HEADS = np.stack([X, X])
GAPS = np.random.default_rng(3).random((2, 1, TOKENS)) < 0.7
ALIBI = {"bias": cqsa.alibi([2.0]), "causal": True}
LARGE_KEY = X * np.where(np.arange(TOKENS) == TOKENS - 90, 30, 1).astype("f")[:, None]


def statistics(*arrays, **keywords):
    return cqsa.statistics(*arrays, **keywords).output()


def same_label(squared_distance, query, key):
    return np.where(LABELS[query] == LABELS[key], -squared_distance / 2e-5, -np.inf)


CALLS = {
    "regression": (cqsa.attention, (X, X, X), NARROW, "sorted", 1),
    "statistics": (statistics, (X, X, X), NARROW, "sorted", 1),
    "density": (cqsa.log_sum_exp, (X[::-1] + np.float32(0.01), X), NARROW, "sorted", 1),
    "column sums": (cqsa.column_sums, (X, X), NARROW, "sorted", 2),
    "gradients": (cqsa.attention_backward, (X, X, X[::-1].copy(), X), NARROW, "sorted", 3),
    "radii": (cqsa.attention, (X, X, X), ADAPTIVE, "sorted", 1),
    "smooth radii": (cqsa.attention, (X, X, X), SMOOTH, "sorted", 1),
    "radii, statistics": (statistics, (X, X, X), ADAPTIVE, "sorted", 1),
    "radii, density": (cqsa.log_sum_exp, (X, X), ADAPTIVE | {"bias": X[:, 0].copy()}, "sorted", 1),
    "radii, column sums": (cqsa.column_sums, (X[::-1].copy(), X), ADAPTIVE, "sorted", 2),
    "radii, gradients": (cqsa.attention_backward, (X, X, X[::-1].copy(), X), ADAPTIVE, "sorted", 3),
    "radii, heads": (cqsa.attention, (HEADS,) * 3, ADAPTIVE | {"mask": GAPS}, "sorted", 1),
    "segments": (cqsa.attention, (X, X, X), NARROW | {"mask": cqsa.segments(FOLDS)}, "sorted", 1),
    "other segments": (cqsa.attention, (X, X, X), NARROW | {"mask": ~cqsa.segments(np.sort(FOLDS))}, "sorted", 1),
    "other segments, column sums": (cqsa.column_sums, (X, X), NARROW | {"mask": ~cqsa.segments(FOLDS)}, "sorted", 2),
    "labels": (cqsa.log_sum_exp, (X, X), {"score": same_label}, "sorted", 1),
    "neighbours, radii": (cqsa.top_k, (np.sort(X, axis=0),) * 2, ADAPTIVE | {"count": 3}, "stored", 1),
    "neighbours": (cqsa.top_k, (np.sort(X, axis=0),) * 2, NARROW | {"count": 3}, "stored", 1),
    "alibi": (cqsa.attention, (X, X, X), ALIBI, "window", 1),
    "alibi, a large key": (cqsa.attention, (10 * X, LARGE_KEY, X), ALIBI, "window", 1),
    "alibi, statistics": (statistics, (X, X, X), ALIBI, "window", 1),
    "alibi, log-sum-exp": (cqsa.log_sum_exp, (X, X), ALIBI, "window", 1),
    "alibi, column sums": (cqsa.column_sums, (10 * X, LARGE_KEY), ALIBI, "window", 2),
    "alibi, gradients": (cqsa.attention_backward, (10 * X, LARGE_KEY, X, X), ALIBI, "window", 3),
    "alibi, top-k": (cqsa.top_k, (X, X), ALIBI | {"count": 1}, "window", 1),
}


@pytest.mark.parametrize("name", CALLS)
@pytest.mark.mock_ci(cases="regression")
def test_skipping_changes_no_result(gpu, verdicts, monkeypatch, name):  # noqa: F811
    import cupy

    monkeypatch.setattr(search_settings, "GPU_LEAF", sized(search_settings.GPU_LEAF, 96))
    monkeypatch.setattr(window_pass, "MIN_BLOCK_TOKENS", sized(window_pass.MIN_BLOCK_TOKENS, 50))
    function, arrays, keywords, method, passes = CALLS[name]
    results = function(*map(cupy.asarray, arrays), **keywords)
    assert skipped(verdicts, method, passes)
    expected = function(*arrays, **keywords, device="cpu", options=cqsa.Options(skip=False))
    for result, wanted in zip(*((x if isinstance(x, tuple) else (x,)) for x in (results, expected)), strict=True):
        np.testing.assert_allclose(
            result.get(), wanted, 0, 1e-4 * np.nanmax(np.abs(wanted)) * (wanted.dtype.kind == "f")
        )


@pytest.mark.parametrize("name", ["regression", "smooth radii", "neighbours", "alibi, column sums"])
def test_a_stopped_job_of_files_ends_with_the_same_bits(gpu, verdicts, monkeypatch, tmp_path, name):  # noqa: F811
    monkeypatch.setattr(search_settings, "GPU_LEAF", sized(search_settings.GPU_LEAF, 96))
    monkeypatch.chdir(tmp_path)
    function, arrays, keywords, method, passes = CALLS[name]
    with h5py.File("x.h5", "w") as file:
        file.update(zip("qkv", arrays, strict=False))
    call = partial(function, *(f"x.h5:/{one}" for one in "qkv"[: len(arrays)]), **keywords, device="cuda:0")
    call(out="whole.h5", options=cqsa.Options(durable=True, lanes=3, chunks=3))
    assert skipped(verdicts, method, passes)
    with pytest.raises(cqsa.JobStopped):
        call(out="out.h5", options=cqsa.Options(durable=True, lanes=3, chunks=3, max_time=1e-9))
    cqsa.resume("out.h5")
    with h5py.File("out.h5") as resumed, h5py.File("whole.h5") as whole:
        assert all(np.array_equal(resumed[one], whole[one]) for one in whole)
    assert cqsa.verify("out.h5", rows=16).passed


@pytest.mark.parametrize(("bandwidth", "skip"), [(0.003, True), (0.5, False)])
@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.mock_ci(cases="float32-0.003-True")
def test_a_kernel_matrix_multiplies_on_the_gpu(gpu, verdicts, bandwidth, skip, dtype):  # noqa: F811
    import cupy

    x = X[::2].astype(dtype)
    v = np.random.default_rng(1).standard_normal((len(X), 2)).astype(dtype)
    on_gpu = cupy.asarray(x)
    matrix = cqsa.kernel_matrix(on_gpu, X, score=cqsa.gaussian(bandwidth), options=cqsa.Options(skip=skip))
    on_gpu[...] = 0
    [multiplier] = matrix._products._multipliers.values()
    plan = multiplier._planned[1].job.plan
    assert plan.device == "cuda:0"
    assert (plan.problem.skipping is not None) == skip

    rows = slice(None, None, len(x) // 100)
    dense = np.exp(np.square(x[rows, None].astype("f8") - X).sum(axis=2) / (-2 * bandwidth**2))
    tolerance = 30 * np.finfo(dtype).eps * (dense @ abs(v))
    product = matrix @ cupy.asarray(v)
    assert isinstance(product, cupy.ndarray)
    assert (abs(product.get()[rows] - dense @ v) <= tolerance).all()
    u = np.zeros(len(x), dtype)
    u[rows] = 1
    np.testing.assert_allclose(u @ matrix, dense.sum(axis=0), atol=30 * np.finfo(dtype).eps * dense.sum(axis=0).max())
    report = cqsa.compare(cupy.asarray(u) @ matrix, u @ matrix)  # the executor may sum in another order
    assert report.passed, report


def test_a_kernel_matrix_with_radii_multiplies_on_the_gpu(gpu, verdicts, monkeypatch):  # noqa: F811
    import cupy

    monkeypatch.setattr(search_settings, "GPU_LEAF", sized(search_settings.GPU_LEAF, 96))
    v = np.random.default_rng(1).uniform(1, 2, TOKENS).astype("f")
    matrix = cqsa.kernel_matrix(cupy.asarray(X), **ADAPTIVE)
    assert skipped(verdicts, "sorted")
    on_cpu = cqsa.kernel_matrix(X, **ADAPTIVE, device="cpu", options=cqsa.Options(skip=False))
    np.testing.assert_allclose((matrix @ cupy.asarray(v)).get(), on_cpu @ v, 1e-5)
    np.testing.assert_allclose((cupy.asarray(v) @ matrix).get(), v @ on_cpu, 1e-5)


@pytest.mark.mock_ci
def test_a_job_of_strips_continues_on_a_gpu_and_back(gpu, verdicts, monkeypatch, tmp_path):  # noqa: F811
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(
        Account, "spill", property(lambda self: Spill.POINTS if self.may_spill else Spill.NOTHING), raising=False
    )
    monkeypatch.setattr(accounting, "strip_rows", lambda *_: 48)
    np.save("x.npy", X)
    briefly = cqsa.Options(durable=True, lanes=4, max_time=1e-9)
    with pytest.raises(cqsa.JobStopped):
        cqsa.attention("x.npy", "x.npy", "x.npy", **NARROW, device="cpu", out="out.h5", options=briefly)
    assert skipped(verdicts, "sorted")
    with pytest.raises(cqsa.JobStopped):
        cqsa.resume("out.h5", device="cuda:0", max_time=1e-9)
    cqsa.resume("out.h5", device="cpu")
    assert cqsa.verify("out.h5", rows=256).passed
