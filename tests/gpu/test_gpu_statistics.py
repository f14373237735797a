"""Statistics on a GPU merge and end as on the host, in few launches and without a wait."""

import itertools

import numpy as np
import pytest
from support import mock_cuda

import cqsa_arrays as cqsa

cupy = pytest.importorskip("cupy")
pytestmark = [pytest.mark.usefixtures("gpu"), pytest.mark.mock_ci]
INF, NAN = np.inf, np.nan
# m, l and acc of a row: without keys, ordinary, far apart, and with numbers that are not finite.
ROWS = [
    (-INF, 0, [0, 0]), (0.5, 1.25, [-0.0, 3]), (-2, 7, [1e30, -2]), (3e4, 1, [1, 2]), (-1e30, 0.75, [4, 5]),
    (1, 1, [INF, NAN]), (INF, NAN, [NAN, NAN]), (NAN, NAN, [NAN, NAN]), (2, NAN, [NAN, NAN]),
]  # fmt: skip


def sides(dtype):
    """Return two states whose rows are all pairs of ``ROWS``, and random ones."""
    rng = np.random.default_rng(0)
    random_rows = [[(rng.normal(0, 5), rng.uniform(0.5, 2), rng.normal(size=2)) for _ in range(2)] for _ in range(100)]
    states = []
    for rows in zip(*itertools.product(ROWS, ROWS), *random_rows, strict=True):
        m, total, acc = (np.array(part, dtype) for part in zip(*rows, strict=True))
        states.append(cqsa.BlockStatistics(acc, m, total))
    return states


def on_gpu(state):
    return cqsa.BlockStatistics(cupy.asarray(state.acc, order="F"), cupy.asarray(state.m), cupy.asarray(state.l))


def fields(state):
    return [cupy.asnumpy(part) for part in (state.acc, state.m, state.l)]


@pytest.mark.parametrize("dtype", ["f4", "f8"])
def test_every_kind_of_row_agrees_with_the_host(dtype):
    a, b = sides(dtype)
    expected = cqsa.merge(a, b)
    merged = cqsa.merge(on_gpu(a), on_gpu(b))
    tolerance = 64 * np.finfo(dtype).eps
    np.testing.assert_allclose(merged.output().get(), expected.output(), rtol=tolerance, atol=tolerance)
    np.testing.assert_allclose(merged.lse().get(), expected.lse(), rtol=tolerance, atol=tolerance)
    for found, swapped in zip(fields(merged), fields(cqsa.merge(on_gpu(b), on_gpu(a))), strict=True):
        np.testing.assert_array_equal(found, swapped)
    for found, given in zip(fields(merged), fields(a), strict=True):
        assert found[b.saw_no_key].tobytes() == given[b.saw_no_key].tobytes()


@pytest.mark.parametrize("dtype", ["f4", "f8"])
def test_rows_without_keys_from_an_output_file_merge_as_on_the_host(dtype):
    """A state that is built from /out and /lse has l = 1 in every row."""
    empty = cqsa.BlockStatistics(np.zeros((1, 2), dtype), np.full(1, -INF, dtype), np.ones(1, dtype))
    seen = cqsa.BlockStatistics(np.array([[3, 4]], dtype), np.zeros(1, dtype), np.ones(1, dtype))
    both = on_gpu(empty).merge(on_gpu(empty))
    assert both.output().get().tolist() == [[0, 0]]
    assert both.merge(on_gpu(seen)).output().get().tolist() == [[3, 4]]


def test_results_go_to_out():
    state, _ = sides("f4")
    there = on_gpu(state)
    wide = cupy.empty(state.acc.shape, "f8")
    assert there.output(out=wide) is wide
    assert there.output(out=there.acc) is there.acc
    assert there.lse(out=there.m) is there.m
    for found, expected in (wide, state.output()), (there.acc, state.output()), (there.m, state.lse()):
        np.testing.assert_allclose(found.get(), expected, rtol=1e-6)


@pytest.mark.skipif(not mock_cuda.enabled(), reason="needs the mock")
def test_launches_and_waits(monkeypatch):
    state = cqsa.BlockStatistics(cupy.empty((8, 32768, 4), "f4"), *cupy.empty((2, 8, 32768), "f4"))
    monkeypatch.setattr("support.mock_cuda.kernels.Machine.run", lambda _: None)
    for call, launches in (lambda: cqsa.merge(state, state), 2), (state.output, 1), (state.lse, 1):
        mock_cuda.calls.clear()
        call()
        assert mock_cuda.calls["cuLaunchKernel"] == launches
        assert not [name for name in mock_cuda.calls if "Synchronize" in name or "Memcpy" in name]
    cupy.cuda.Device().synchronize()
