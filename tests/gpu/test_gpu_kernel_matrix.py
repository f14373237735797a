"""Products of a kernel matrix with vectors on a GPU stay there."""

import ml_dtypes
import numpy as np
import pytest
from support import mock_cuda
from support.cases.gpu_cases import sized
from support.cases.skipping_cases import verdicts  # noqa: F401
from support.mock_cuda import memory
from support.mock_cuda.linking import FUNCTIONS
from test_gpu_grids import grids  # noqa: F401

import cqsa_arrays as cqsa
from cqsa_arrays.operations.kernel_matrix import device_multiplier, multiplier
from cqsa_arrays.system import devices
from cqsa_arrays.system.errors import DeviceMemoryError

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
    """The jobs that the executor has run."""
    jobs = []
    execute = multiplier.execute

    def noting(job, sink):
        jobs.append(job)
        return execute(job, sink)

    monkeypatch.setattr(multiplier, "execute", noting)
    return jobs


@pytest.mark.mock_ci(cases="float32-0.003")
@pytest.mark.parametrize("bandwidth", [NARROW, WIDE])
@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_replayed_products_in_strips_on_any_stream(verdicts, executed, monkeypatch, dtype, bandwidth):  # noqa: F811
    monkeypatch.setattr(device_multiplier, "ROW_UNIT", 192)
    monkeypatch.setattr(device_multiplier, "launch_load", lambda *_: 3.0)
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
    assert bandwidth == WIDE or [verdict.method for verdict in verdicts] == ["sorted"] * 2
    for each in matrix._products._multipliers.values():
        [on_gpu] = each._on_gpus.values()
        assert all(len(schedule.strips) > 1 for schedule in on_gpu._schedules.values())


def test_a_score_of_the_row_counts_rows_across_strips(executed, monkeypatch):
    monkeypatch.setattr(device_multiplier, "ROW_UNIT", 192)
    monkeypatch.setattr(device_multiplier, "launch_load", lambda *_: 3.0)
    x = X[:300]
    matrix = cqsa.kernel_matrix(cupy.asarray(x), score=lambda squared_distance, query: -squared_distance * query)
    entries = np.exp(-np.square(x[:, None] - x).sum(axis=2) * np.arange(300)[:, None])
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
    assert_product(matrix @ cupy.asfortranarray(on_gpu), entries, v, "f4")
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


def test_the_executor_computes_if_the_gpu_is_full(executed, monkeypatch):
    def refuse(*_):
        raise DeviceMemoryError("full", 0)

    monkeypatch.setattr(device_multiplier, "allocate_device", refuse)
    x = X[:100]
    matrix = cqsa.kernel_matrix(cupy.asarray(x), score=cqsa.gaussian(WIDE))
    assert_product(matrix @ cupy.asarray(x), dense(x, x, WIDE), x, "f8")
    assert len(executed) == 1


def test_the_solver_of_cupy_accepts_it(executed):
    linalg = pytest.importorskip("cupyx.scipy.sparse.linalg")
    x = X[:100]
    operator = linalg.aslinearoperator(cqsa.kernel_matrix(cupy.asarray(x), score=cqsa.gaussian(WIDE)))
    assert_product(operator.H @ cupy.asarray(x[:, 0]), dense(x, x, WIDE), x[:, 0], "f8")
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
@pytest.mark.mock_ci(cases="narrow|wide")
@pytest.mark.parametrize(
    ("points", "dim", "bandwidth", "budget", "max_launches", "waits"),
    [
        pytest.param(20_000, 2, 0.3, None, 6, 0, id="wide"),
        pytest.param(200_000, 2, 0.002, None, 16, 0, id="narrow"),
        pytest.param(100_000, 3, 0.01, None, 40, 0, id="space"),
        pytest.param(200_000, 2, 0.002, 96 << 20, 60, 0, id="small budget"),
        pytest.param(1_000_000, 2, 0.3, None, 20, 3, id="long"),
    ],
)
@pytest.mark.usefixtures("large_device")
def test_the_counts_of_a_solver(grids, host_copies, points, dim, bandwidth, budget, max_launches, waits):  # noqa: F811
    rng = np.random.default_rng(4)
    x = cupy.asarray(rng.random((points, dim), "f4"))
    v = cupy.empty(points, "f4")
    pool = cupy.get_default_memory_pool()
    matrix = cqsa.kernel_matrix(x, score=cqsa.gaussian(bandwidth), memory=budget)
    pool.free_all_blocks()
    free_before, _ = cupy.cuda.runtime.memGetInfo()
    for _ in range(3):
        mock_cuda.calls.clear()
        host_copies.clear()
        launches = grids(matrix.matvec, v)
    assert host_copies == []
    assert sum(count for name, count in mock_cuda.calls.items() if name.endswith("Synchronize")) == waits
    assert len(launches) <= max_launches
    assert budget is None or free_before - cupy.cuda.runtime.memGetInfo()[0] <= budget / 2 + v.nbytes
    del matrix
    pool.free_all_blocks()
    assert cupy.cuda.runtime.memGetInfo()[0] == free_before
