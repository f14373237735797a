"""Products of a kernel matrix with vectors on a GPU stay there."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from unittest.mock import create_autospec

import ml_dtypes
import numpy as np
import pytest
from support import mock_cuda
from support.cases.gpu_cases import device_free, sized
from support.cases.skipping_cases import verdicts  # noqa: F401
from support.mock_cuda import memory
from support.mock_cuda.linking import FUNCTIONS
from test_gpu_grids import grids  # noqa: F401

import cqsa_arrays as cqsa
from cqsa_arrays.operations.kernel_matrix import cuda_multiplier, multiplier
from cqsa_arrays.operations.kernel_matrix.accuracy import Accuracy
from cqsa_arrays.operations.kernel_matrix.products import Products
from cqsa_arrays.system import devices

cupy = pytest.importorskip("cupy")
pytestmark = pytest.mark.usefixtures("gpu")
on_the_mock = pytest.mark.skipif(not mock_cuda.enabled(), reason="needs the mock")

RNG = np.random.default_rng(0)
X = RNG.random((sized(4000, 300), 2)) * [1, 0.05]
Y = RNG.random((sized(5000, 400), 2)) * [1, 0.05]
NARROW = 0.003
WIDE = 0.3


def dense(x, y, bandwidth):
    return np.exp(np.square(x[:, None].astype("f8") - y).sum(axis=2) / (-2 * bandwidth**2))


def assert_product(product, entries, v, dtype):
    assert isinstance(product, cupy.ndarray)
    assert (product.shape, product.dtype) == ((entries @ v).shape, dtype)
    tolerance = 100 * np.finfo(dtype).eps * np.multiply.outer(entries.sum(axis=1) + 1, abs(v).max(axis=0))
    assert (abs(product.get() - entries @ v) <= tolerance).all()


@pytest.fixture
def executed(monkeypatch):
    """The jobs that the executor has run, except those that compute a few rows again."""
    jobs = []
    execute = multiplier.execute

    def noting(job, sink):
        if job.request.reduction.relevance == multiplier.NORMALIZER:
            jobs.append(job)
        return execute(job, sink)

    monkeypatch.setattr(multiplier, "execute", noting)
    return jobs


@pytest.fixture
def small_blocks(monkeypatch):
    """A matrix is too long for one launch, and its rows have too many keys."""
    monkeypatch.setattr(cuda_multiplier, "UNIT", 96)
    monkeypatch.setattr(cuda_multiplier, "launch_load", lambda *_: 8.0)
    monkeypatch.setattr(
        cuda_multiplier, "with_short_launches", lambda problem, _: replace(problem, max_step_keys=sized(2000, 200))
    )


def schedules_of(matrix):
    return [
        blocks
        for each in matrix._products._multipliers.values()
        for on_gpu in each._on_gpus.values()
        for blocks in (on_gpu._resident.schedules.values() if on_gpu._resident else ())
    ]


@pytest.mark.mock_ci(cases="float32-0.003")
@pytest.mark.parametrize("bandwidth", [NARROW, WIDE])
@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_replayed_products_in_blocks_on_any_stream(
    verdicts,  # noqa: F811
    executed,
    small_blocks,
    monkeypatch,
    dtype,
    bandwidth,
):
    # Rows whose terms have cancelled are computed again, after a search of their own.
    recomputed = create_autospec(Products._product_of_rows, side_effect=Products._product_of_rows)
    monkeypatch.setattr(Products, "_product_of_rows", recomputed)
    x, y = X.astype(dtype), Y.astype(dtype)
    matrix = cqsa.kernel_matrix(cupy.asarray(x), y, score=cqsa.gaussian(bandwidth))
    entries = dense(x, y, bandwidth)
    rng = np.random.default_rng(1)
    for columns in (), (), (3,), (), (3,):
        v = rng.standard_normal((len(y), *columns)).astype(dtype)
        with cupy.cuda.Stream(non_blocking=True):
            assert_product(matrix @ cupy.asarray(v), entries, v, dtype)
    u = rng.standard_normal((2, len(x))).astype(dtype)
    assert_product((cupy.asarray(u) @ matrix).T, entries.T, u.T, dtype)
    assert not executed
    assert bandwidth == WIDE or [method for method, _ in verdicts] == ["sorted"] * (2 + recomputed.call_count)
    assert sum(call.args[2].sum() for call in recomputed.call_args_list) < len(x) / 1000
    schedules = schedules_of(matrix)
    assert len(schedules) == 3
    assert all(any(block.rows.start and block.keys.start for block in blocks) for blocks in schedules)
    assert all(block.recording for blocks in schedules[:2] for block in blocks)


@pytest.mark.mock_ci
def test_a_mask_that_the_gpu_fills_is_replayed_or_uploaded_with_the_same_bits(
    verdicts,  # noqa: F811
    executed,
    small_blocks,
    monkeypatch,
):
    monkeypatch.setattr("cqsa_arrays.kernels.cuda.mask_tiling.is_scattered", lambda mask: True)
    x = X.astype("f4")
    v = np.random.default_rng(5).standard_normal(len(x)).astype("f4")
    matrix = cqsa.kernel_matrix(cupy.asarray(x), score=cqsa.gaussian(NARROW))
    first = matrix @ cupy.asarray(v)
    assert_product(first, dense(x, x, NARROW), v, "f4")
    matrix @ cupy.asarray(v)  # a launch that follows a self-test is not recorded
    [blocks] = schedules_of(matrix)
    assert all(block.kernel._tiling and block.recording for block in blocks)
    assert (matrix @ cupy.asarray(-v) == -first).all()

    [on_gpu] = next(iter(matrix._products._multipliers.values()))._on_gpus.values()
    on_gpu.release()
    on_gpu._mask_bytes = 0
    assert (matrix @ cupy.asarray(v) == first).all()
    assert not any(block.recording for block in schedules_of(matrix)[0])
    assert not executed


def test_threads_share_a_matrix(verdicts, executed):  # noqa: F811
    matrix = cqsa.kernel_matrix(cupy.asarray(X), Y, score=cqsa.gaussian(NARROW))
    entries = dense(X, Y, NARROW)

    def multiply(seed):
        operator, expected = (matrix.T, entries.T) if seed % 2 else (matrix, entries)
        v = np.random.default_rng(seed).standard_normal(operator.shape[1])
        with cupy.cuda.Stream(non_blocking=True):
            assert_product(operator @ cupy.asarray(v), expected, v, "f8")

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(multiply, range(6)))
    assert not executed


def test_a_score_counts_rows_and_keys_across_blocks(executed, small_blocks):
    x = X
    matrix = cqsa.kernel_matrix(
        cupy.asarray(x), score=lambda squared_distance, query, key: -squared_distance * (query + 2 * key) / 99
    )
    tokens = np.arange(len(x))
    entries = np.exp(-np.square(x[:, None] - x).sum(axis=2) * (tokens[:, None] + 2 * tokens) / 99)
    assert_product(matrix @ cupy.asarray(x[:, 0]), entries, x[:, 0], "float64")
    assert not executed


@pytest.mark.parametrize("bandwidth", [NARROW, WIDE])
def test_any_dtype_and_layout_of_the_vectors(verdicts, executed, bandwidth):  # noqa: F811
    x = X.astype("f4")
    matrix = cqsa.kernel_matrix(cupy.asarray(x), score=cqsa.gaussian(bandwidth))
    entries = dense(x, x, bandwidth)
    v = np.random.default_rng(2).integers(-8, 8, (len(x), 3))
    for given, expected in ("f2", "f4"), (ml_dtypes.bfloat16, "f4"), ("i1", "f4"), ("i8", "f8"):
        assert_product(matrix @ cupy.asarray(v.astype(given)), entries, v, expected)
    on_gpu = cupy.asarray(v, "f4")
    assert_product(matrix @ on_gpu.copy(order="F"), entries, v, "f4")
    assert_product(matrix @ on_gpu[::-1, 1], entries, v[::-1, 1], "f4")
    assert_product(matrix.matvec(on_gpu.T[None])[0].T, entries, v, "f4")
    assert (matrix @ on_gpu[:, :0]).shape == (len(x), 0)
    assert np.array_equal(on_gpu.get(), v)
    assert not executed


def test_a_vector_chooses_its_gpu_unless_the_caller_has_chosen(verdicts, executed, monkeypatch):  # noqa: F811
    monkeypatch.setattr(devices, "MIN_GPU_FLOPS", np.inf)
    v = np.random.default_rng(3).standard_normal(len(X))
    choices = ({}, 0), ({"device": "cuda:0"}, 0), ({"device": "cpu"}, 1), ({"options": cqsa.Options(chunks=3)}, 1)
    for keywords, runs in choices:
        executed.clear()
        matrix = cqsa.kernel_matrix(X, score=cqsa.gaussian(NARROW), **keywords)
        assert_product(matrix @ cupy.asarray(v), dense(X, X, NARROW), v, "f8")
        assert len(executed) == runs


def test_another_gpu_than_the_current_one(two_gpus, executed):
    x = X[:100]
    with cupy.cuda.Device(1):
        points, v = cupy.asarray(x), cupy.asarray(x, "f4", order="F")
    product = cqsa.kernel_matrix(points, score=cqsa.gaussian(WIDE)) @ v
    assert not executed
    assert (product.device.id, cupy.cuda.Device().id) == (1, 0)
    with product.device:
        assert_product(product, dense(x, x, WIDE), x.astype("f4"), "f8")


def many_points():
    """Return few points, and others that take 8 MiB. The mock computes only the few that are near."""
    y = np.random.default_rng(6).random((1 << 20, 2), "f4")
    return y[:3], y


@on_the_mock
@pytest.mark.whole_gpu
def test_the_executor_computes_while_the_gpu_is_full(verdicts, executed):  # noqa: F811
    x, y = many_points()
    v = y[:, 0].copy()
    on_gpu = cupy.asarray(v)
    matrix = cqsa.kernel_matrix(x, y, score=cqsa.gaussian(0.001))
    others = cupy.cuda.Memory(device_free() - (6 << 20))
    assert_product(matrix @ on_gpu, dense(x, y, 0.001), v, "f4")
    assert len(executed) == 1
    del others
    assert_product(matrix @ on_gpu, dense(x, y, 0.001), v, "f4")
    assert len(executed) == 1


@on_the_mock
@pytest.mark.whole_gpu
@pytest.mark.mock_ci
@pytest.mark.parametrize("xp", [np, cupy], ids=["for a plan", "for a result"])
def test_a_matrix_gives_its_memory_to_a_call_that_lacks_it(grids, xp):  # noqa: F811
    x, y = many_points()
    matrix = cqsa.kernel_matrix(x, y, score=cqsa.gaussian(WIDE))
    q = xp.zeros((1 << 14, 32), "f4")
    matrix @ cupy.empty(len(y), "f4")
    cqsa.attention(q, q[:9], q[:9], device="cuda:0")
    assert schedules_of(matrix)
    others = cupy.cuda.Memory(device_free() - 1024)
    assert cqsa.attention(q, q[:9], q[:9], device="cuda:0").shape == q.shape
    assert not schedules_of(matrix)
    del others


def test_the_latest_number_of_columns_keeps_its_mask(executed):
    x = cupy.asarray(X[:100])
    matrix = cqsa.kernel_matrix(x, score=cqsa.gaussian(WIDE))
    for _ in range(2):
        matrix @ x[:, 0]
    [on_gpu] = next(iter(matrix._products._multipliers.values()))._on_gpus.values()
    on_gpu._mask_bytes = on_gpu._resident.mask_bytes * 3 // 2
    for _ in range(2):
        matrix @ x
    [[block]] = schedules_of(matrix)
    assert block.recording is not None
    assert block.kernel.value_dim == 2


def test_the_operators_of_cupy_accept_it(executed):
    linalg = pytest.importorskip("cupyx.scipy.sparse.linalg")
    x = X[:100]
    operator = linalg.aslinearoperator(cqsa.kernel_matrix(cupy.asarray(x), score=cqsa.gaussian(WIDE)))
    assert_product(operator.H @ cupy.asarray(x[:, 0]), dense(x, x, WIDE), x[:, 0], "f8")
    shifted = operator + 0.5 * linalg.LinearOperator(operator.shape, lambda v: v, dtype="f8")
    assert_product(shifted @ cupy.asarray(x[:, 0]), dense(x, x, WIDE) + 0.5 * np.eye(len(x)), x[:, 0], "f8")
    assert not executed


@pytest.fixture
def host_copies(monkeypatch):
    """The bytes of each copy from or to the host. The mock gives host memory a negative owner."""
    sizes = []

    def noting(to, to_pitch, source, pitch, width, height, *rest, copy=memory.cudaMemcpy2DAsync):
        if width * height and min(memory._owner_of(to), memory._owner_of(source)) < 0:
            sizes.append(width * height)
        copy(to, to_pitch, source, pitch, width, height, *rest)

    monkeypatch.setattr(memory, "cudaMemcpy2DAsync", noting)  # all other copies call it
    monkeypatch.setitem(FUNCTIONS, "cudaMemcpy2DAsync", noting)
    return sizes


@on_the_mock
@pytest.mark.whole_gpu
@pytest.mark.usefixtures("large_device")
def test_few_rows_with_more_keys_than_a_launch_may_have(grids, host_copies, executed, monkeypatch):  # noqa: F811
    monkeypatch.setattr("cqsa_arrays.planner.launches.MAX_WAVE_S", 1e-4)
    _, y = many_points()
    matrix = cqsa.kernel_matrix(y[:5000], y, score=cqsa.gaussian(WIDE))
    v = cupy.empty(len(y), "f4")
    for _ in range(3):
        host_copies.clear()
        matrix @ v
    [blocks] = schedules_of(matrix)
    assert max(len(block.keys) for block in blocks) < len(y)
    assert sum(len(block.rows) * len(block.keys) for block in blocks) == 5000 * len(y)
    assert host_copies == executed == []


@on_the_mock
@pytest.mark.mock_ci
def test_the_check_of_skipped_entries_copies_one_flag_and_the_points_stay(verdicts, host_copies, monkeypatch):  # noqa: F811
    monkeypatch.setattr("cqsa_arrays.operations.kernel_matrix.products.MAX_UNCHECKED_SHARE", 0.25)
    x = X.astype("f4")
    matrix = cqsa.kernel_matrix(cupy.asarray(x), score=cqsa.gaussian(NARROW))
    ordinary = np.random.default_rng(6).standard_normal(len(x)).astype("f4")
    ordinary[0] = 0
    on_gpu = cupy.asarray(ordinary)
    for _ in range(3):
        host_copies.clear()
        matrix @ on_gpu
    assert host_copies == [1]

    schedules = schedules_of(matrix)
    is_near = abs(x[:, 0] - x[0, 0]) < 0.02
    wide = np.where(is_near, 1e-9, 1e9).astype("f4")
    product = matrix @ cupy.asarray(wide)
    np.testing.assert_allclose(product.get(), dense(x, x, NARROW) @ wide, rtol=1e-3)
    assert schedules_of(matrix) == schedules


@on_the_mock
@pytest.mark.whole_gpu
@pytest.mark.mock_ci(cases="narrow|wide|least budget")
@pytest.mark.parametrize(
    ("points", "dim", "bandwidth", "budget", "max_launches", "waits"),
    [
        pytest.param(20_000, 2, 0.3, None, 6, 0, id="wide"),
        pytest.param(200_000, 2, 0.002, None, 16, 0, id="narrow"),
        pytest.param(100_000, 3, 0.01, None, 40, 0, id="space"),
        pytest.param(200_000, 2, 0.002, 96 << 20, 60, 0, id="small budget"),
        pytest.param(200_000, 2, 0.002, 16 << 20, 250, 0, id="least budget"),
        pytest.param(1_000_000, 2, 0.3, None, 20, 3, id="long"),
    ],
)
@pytest.mark.usefixtures("large_device")
def test_the_counts_of_a_solver(grids, host_copies, monkeypatch, points, dim, bandwidth, budget, max_launches, waits):  # noqa: F811
    monkeypatch.setattr(Accuracy, "may_lack_terms", lambda *_: False)  # no kernel runs, so there are no values
    rng = np.random.default_rng(4)
    x = cupy.asarray(rng.random((points, dim), "f4"))
    v = cupy.empty(points, "f4")
    matrix = cqsa.kernel_matrix(x, score=cqsa.gaussian(bandwidth), memory=budget)
    free_before = device_free()
    for _ in range(3):
        mock_cuda.calls.clear()
        host_copies.clear()
        launches = grids(matrix.matvec, v)
    assert host_copies == []
    assert sum(count for name, count in mock_cuda.calls.items() if name.endswith("Synchronize")) == waits
    assert len(launches) <= max_launches
    assert budget is None or free_before - cupy.cuda.runtime.memGetInfo()[0] <= budget / 2 + v.nbytes
    del matrix
    assert device_free() == free_before
