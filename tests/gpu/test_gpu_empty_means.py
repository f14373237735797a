"""With a score of distances, a GPU gives NaN for a query without any weight, and 0 for a hidden query."""

import numpy as np
import pytest
from support.cases.empty_row_cases import drawn_case, series_with_gap

import cqsa_arrays as cqsa
from cqsa_arrays.system.errors import DeviceMemoryError

cupy = pytest.importorskip("cupy")
pytestmark = pytest.mark.usefixtures("gpu")


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.mock_ci(cases="2")
def test_arrays_on_the_gpu_and_on_the_host(seed, caplog):
    case = drawn_case(seed, queries=20, keys=24)
    for _ in range(3):  # the last call is replayed
        case.check(cqsa.attention(*map(cupy.asarray, case.arrays), **case.keywords))
    case.check(cqsa.attention(*case.arrays, **case.keywords, device="cuda:0"))
    assert not caplog.text


@pytest.mark.parametrize(("dim", "value_dim", "dtype"), [(2, 1, "f2"), (40, 40, "f4"), (40, 40, "f8"), (40, 300, "f2")])
def test_each_kernel_and_chunks_without_a_launch(dim, value_dim, dtype):
    x = np.zeros((24, dim), dtype)
    v = np.ones((24, value_dim), dtype)
    keywords = {"score": cqsa.gaussian(1), "mask": cqsa.causal(-13)}
    expected = np.where(np.arange(24)[:, None] < 13, np.nan, v)
    options = cqsa.Options(chunks=7)
    results = (
        cqsa.attention(*map(cupy.asarray, (x, x, v)), **keywords).get(),
        cqsa.attention(*map(cupy.asarray, (x, x, v)), **keywords, options=options).get(),
        cqsa.attention(x, x, v, **keywords, device="cuda:0", options=options),
    )
    for result in results:
        np.testing.assert_allclose(result, expected, rtol=1e-3, equal_nan=True)


@pytest.mark.parametrize(("seed", "options"), [(3, {}), (2, {"durable": True, "chunks": 3, "lanes": 2})])
def test_files(seed, options, tmp_path, caplog):
    case = drawn_case(seed, queries=20, keys=24)
    options = cqsa.Options(**options)
    case.check(cqsa.attention(*case.arrays, **case.keywords, device="cuda:0", out=tmp_path / "o.h5", options=options))
    assert not caplog.text


def test_a_window_in_a_grid():
    image = np.ones((6, 7), "f4")
    is_key = np.arange(42) >= 21
    inside = np.arange(42)[:, None] >= 7
    rows = cqsa.patches(image, 3)
    mask = cqsa.grid_window(image.shape, 1) & is_key & inside
    result = cqsa.attention(rows, rows, cqsa.patches(image, 1), score=cqsa.gaussian(1), mask=mask, device="cuda:0")
    np.testing.assert_allclose(result[:, 3], [0, np.nan, 1, 1, 1, 1], rtol=1e-6, equal_nan=True)


def test_empty_rows_are_no_missing_values_but_do_not_conceal_them(caplog):
    times, values, keywords = series_with_gap()
    assert np.isnan(cqsa.attention(times, times, values, **keywords, device="cuda:0")).sum() == 11
    assert not caplog.text
    values[59] = np.ma.masked
    cqsa.attention(times, times, values, **keywords, device="cuda:0")
    assert "missing values were read as NaN" in caplog.text


def test_stored_empty_rows_go_back_in():
    x = cupy.arange(8.0)[:, None]
    keywords = {"score": cqsa.gaussian(1), "mask": cqsa.causal(-2)}
    lse = cqsa.log_sum_exp(x, x, **keywords)
    stored = cqsa.BlockStatistics(cqsa.attention(x, x, x, **keywords), lse, cupy.ones_like(lse))
    assert np.isfinite(cqsa.merge(stored, stored).acc.get()).all()
    expected = cqsa.attention_backward(x, x, x, x + 1, **keywords)
    for gradient, exact in zip(
        cqsa.attention_backward(x, x, x, x + 1, **keywords, forward=stored), expected, strict=True
    ):
        np.testing.assert_allclose(gradient.get(), exact.get(), atol=1e-12, equal_nan=False)


@pytest.mark.mock_ci
def test_the_count_takes_little_memory_and_keeps_none(monkeypatch, caplog):
    from cqsa_arrays.engine.cuda import row_counter
    from cqsa_arrays.engine.empty_rows import EmptyRowCount

    def add_and_note(count, is_empty, rows):
        sizes.append(is_empty.size)
        add(count, is_empty, rows)

    sizes, add = [], EmptyRowCount.add
    callers_pool, own_pool = cupy.cuda.MemoryPool(), cupy.cuda.MemoryPool()
    times, values, keywords = series_with_gap(300)
    cqsa.attention(times, times, values, **keywords, device="cuda:0")  # tests the kernel
    monkeypatch.setattr(row_counter, "COUNTED_ROWS", 25)
    monkeypatch.setattr(row_counter, "MemoryPool", lambda: own_pool)
    monkeypatch.setattr(EmptyRowCount, "add", add_and_note)
    with cupy.cuda.using_allocator(callers_pool.malloc):
        assert np.isnan(cqsa.attention(times, times, values, **keywords, device="cuda:0")).sum() == 11
    assert sizes == [25] * 12
    assert callers_pool.total_bytes() == own_pool.total_bytes() == 0
    assert not caplog.text


@pytest.mark.mock_ci
def test_the_count_uses_no_reduction_of_cupy(monkeypatch):
    """By default, CuPy compiles CUB for a sum, which takes seconds. The mock switches that off."""
    from cqsa_arrays.engine.empty_rows import EmptyRowCount

    class Flags(cupy.ndarray):
        sum = None

    def add_and_total(count, is_empty, rows):
        add(count, is_empty.view(type=Flags), rows)
        cupy.cuda.get_current_stream().synchronize()
        totals.append(count.total())

    totals, add = [], EmptyRowCount.add
    times, values, keywords = series_with_gap(300)
    monkeypatch.setattr(EmptyRowCount, "add", add_and_total)
    monkeypatch.setattr(cupy, "count_nonzero", None)
    cqsa.attention(times, times, values, **keywords, device="cuda:0")
    assert totals[-1] == 11


@pytest.mark.mock_ci
def test_a_second_attempt_counts_anew(monkeypatch, caplog):
    from cqsa_arrays.calls import run

    def refuse_after_a_run(plan, *arguments):
        report = run_lanes(plan, *arguments)
        attempts.append(plan)
        if len(attempts) == 1:  # as if one GPU had finished, and the other were full
            raise DeviceMemoryError("memory: the GPU is busy.", plan.memory_bytes)
        return report

    attempts, run_lanes = [], run.run_lanes
    x = np.arange(200.0)[:, None] * np.ones((4, 1, 1))
    v = np.ma.MaskedArray(np.ones((4, 200, 1)))
    v[0, 160] = np.ma.masked
    mask = cqsa.visible(lambda query, key: (key <= query - 23) & ((query + key) % 3 > 0))
    monkeypatch.setattr(run, "run_lanes", refuse_after_a_run)
    cqsa.attention(x, x, v, score=cqsa.gaussian(100), mask=mask, device="cuda:0", memory="10MB")
    assert len(attempts) == 2
    assert "missing values were read as NaN" in caplog.text
    assert "hidden already" not in caplog.text


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.mock_ci(cases="2")
def test_statistics_give_the_mean_of_attention(seed):
    case = drawn_case(seed, queries=20, keys=24)
    statistics = cqsa.statistics(*map(cupy.asarray, case.arrays), **case.keywords)
    out = statistics.output()
    stored = cqsa.BlockStatistics(out, statistics.lse(), cupy.ones_like(statistics.l))
    for result in (out, statistics.merge(stored).output(), stored.merge(stored).output()):
        case.check(result)


@pytest.mark.mock_ci
def test_distant_points_keep_their_weight(tmp_path):
    def inverse_distance(squared_distance):
        return -0.5 * np.log(squared_distance)

    keywords = {"score": inverse_distance, "mask": cqsa.lengths(3, queries=2), "device": "cuda:0"}
    for size in (1, 1, 1, 1e20):  # the last call must not replay the others
        q = np.full((9, 1), -size, "f4")
        k = size * np.array([[0], [1], [3]], "f4")
        results = [cqsa.log_sum_exp(cupy.asarray(q), cupy.asarray(k), **keywords).get()]
    results.append(cqsa.log_sum_exp(q, k, **keywords))
    for out in (None, tmp_path / "out.h5", cupy.empty(9, "f4")):
        result = cqsa.log_sum_exp(q, k, **keywords, out=out, options=cqsa.Options(chunks=3))
        results.append(cupy.asnumpy(result[...]))
    for lse in results:
        assert lse.dtype == "float32"
        np.testing.assert_allclose(np.exp(lse), [1.75 / size] * 2 + [0] * 7, 1e-5)
    product = cqsa.kernel_matrix(cupy.asarray(q), cupy.asarray(k), score=inverse_distance) @ cupy.ones(3, "f4")
    assert product.dtype == "float32"
    np.testing.assert_allclose(product.get(), 1.75 / size, 1e-5)
