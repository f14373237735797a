"""The smallest budgets of commit 2f2028e, and of later releases, are still enough on a GPU."""

import numpy as np
import pytest
from support.cases.dense import assert_close, dense
from support.cases.gpu_cases import host, normal

import cqsa_arrays as cqsa
from cqsa_arrays.system.errors import DeviceMemoryError

cupy = pytest.importorskip("cupy")
pytestmark = [pytest.mark.usefixtures("gpu"), pytest.mark.mock_ci]


@pytest.mark.parametrize(("xp", "memory"), [(np, 12288), (cupy, 2048)], ids=["host", "device"])
def test_log_sum_exp(xp, memory):
    q, k = normal(400, 8, dtype="f2", seed=0), normal(1600, 8, dtype="f2", seed=1)
    call = {"mask": cqsa.causal(offset=-130), "options": cqsa.Options(host_memory=36_470_016), "device": "cuda:0"}
    scores = np.where(np.tri(400, 1600, -130), q.astype("f8") @ k.T / 8**0.5, -np.inf)
    lse = cqsa.log_sum_exp(xp.asarray(q), xp.asarray(k), memory=memory, **call)
    np.testing.assert_allclose(host(lse), np.logaddexp.reduce(scores, 1), atol=1e-3)


def test_a_computed_mask():
    def strided(query, key):
        return ((query - key) % 4 == 0) & (abs(query - key) < 30)

    x = normal(400, 8, dtype="f2", seed=0)
    out = cqsa.attention(x, x, x, mask=cqsa.visible(strided), memory=34816, device="cuda:0")
    assert_close(out, dense(*[x.astype("f8")] * 3, strided(*np.ogrid[:400, :400])), 3e-3)


def test_a_window_over_sorted_positions():
    position = cqsa.table(3 * np.arange(1000))
    mask = cqsa.visible(lambda query, key: abs(position[query] - position[key]) < 50)
    q, k = np.zeros((2, 8, 1000, 64), "f2"), np.zeros((2, 1, 1000, 64), "f2")
    assert cqsa.plan(q, k, k, mask=mask, memory=716_800, device="cuda:0").memory_bytes <= 716_800  # that of 0.9.0


def epanechnikov(squared_distance):
    return np.log(np.maximum(1 - squared_distance / 2, 0))


def points_with_empty_rows():
    return normal(2, 6, 90, 5, dtype="f8", seed=0), *(normal(2, 2, 130, n, dtype="f8", seed=n) for n in (5, 3))


def test_a_formula_of_distances_whose_empty_rows_are_nan(caplog):
    q, k, v = points_with_empty_rows()
    expected = cqsa.attention(q, k, v, score=epanechnikov, device="cpu")
    assert 0 < np.isnan(expected).mean() < 1
    out = cqsa.attention(q, k, v, score=epanechnikov, memory=71_168, device="cuda:0")  # that of 0.12.0
    np.testing.assert_allclose(out, expected, atol=1e-10)
    assert not caplog.text


def test_counting_empty_rows_does_not_slow_a_small_budget():
    q, k, v = np.zeros((200_000, 3), "f4"), np.zeros((20_000, 3), "f4"), np.zeros((20_000, 64), "f4")

    def estimated_s(score):
        return cqsa.plan(q, k, v, score=score, memory="8MB", device="cuda:0").chosen.estimated_s

    # A Gaussian without a mask leaves no row empty, so that call does not count.
    assert estimated_s(epanechnikov) < 1.5 * estimated_s(cqsa.gaussian(1))


def test_a_busy_gpu_gives_up_the_count_of_empty_rows(monkeypatch, caplog):
    from cqsa_arrays.engine.cuda.arena import Arena

    arrays = points_with_empty_rows()
    expected = cqsa.attention(*arrays, score=epanechnikov, device="cpu")
    allocate = Arena.allocate

    def allocate_if_free(self, size_bytes):
        if size_bytes > 80_000:  # enough for 0.12.0
            raise DeviceMemoryError("memory: the GPU is busy.", 80_000)
        allocate(self, size_bytes)

    monkeypatch.setattr(Arena, "allocate", allocate_if_free)
    out = cqsa.attention(*arrays, score=epanechnikov, memory="10MB", device="cuda:0")
    np.testing.assert_allclose(out, expected, atol=1e-10)
    assert not caplog.text


@pytest.mark.parametrize("refuser", ["pool", "driver"])
def test_a_gpu_that_has_room_only_for_the_plan(refuser, monkeypatch, caplog):
    from cqsa_arrays.engine.empty_rows import EmptyRowCount

    def refuse(count, is_empty, rows):
        refused.append(rows)
        if refuser == "pool":
            raise cupy.cuda.memory.OutOfMemoryError(512, 0)
        raise cupy.cuda.driver.CUDADriverError(2)  # no memory to load a kernel

    refused = []
    arrays = [normal(rows, 5, dtype="f8", seed=seed) for seed, rows in enumerate((900, 8, 8))]
    expected = cqsa.attention(*arrays, score=epanechnikov, device="cpu")
    monkeypatch.setattr(EmptyRowCount, "add", refuse)
    options = cqsa.Options(chunks=7)
    out = cqsa.attention(*arrays, score=epanechnikov, memory="10MB", device="cuda:0", options=options)
    np.testing.assert_allclose(out, expected, atol=1e-10)
    assert len(refused) == 1  # each refusal of a pool runs the garbage collector
    assert not caplog.text


def test_without_a_count_missing_values_are_not_the_only_suspect(caplog):
    q, k, v = points_with_empty_rows()
    v = np.ma.MaskedArray(v)
    v[:, :, 7] = np.ma.masked
    call = {"score": epanechnikov, "mask": np.arange(130) != 7, "device": "cuda:0"}
    cqsa.attention(q, k, v, **call, memory="10MB")
    assert not caplog.text
    cqsa.attention(q, k, v, **call, memory=71_680)
    assert "missing values were read as NaN" in caplog.text
    assert "If they are hidden already, the NaN marks queries without any weight" in caplog.text
