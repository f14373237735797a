"""A GPU gets the tables of a score once for each pass of a call, however many launches read them."""

import gc
import weakref
from contextlib import contextmanager
from dataclasses import dataclass, field
from unittest import mock

import numpy as np
import pytest
from support import mock_cuda
from support.cases.gpu_cases import host
from support.cases.radii import BEHIND, OPERATIONS, Points, score_of
from support.mock_cuda.linking import FUNCTIONS

import cqsa_arrays as cqsa
from cqsa_arrays.planner.memory_table import for_devices
from cqsa_arrays.scoring.expressions.tree import PADDING
from cqsa_arrays.scoring.scores.score import Distance
from cqsa_arrays.system.caches import clear_plan_caches

cupy = pytest.importorskip("cupy", reason="CuPy is not installed")
from cqsa_arrays.kernels.cuda.score_memory import DeviceTables  # noqa: E402 - it imports CuPy

pytestmark = [pytest.mark.usefixtures("gpu"), pytest.mark.mock_ci]
needs_mock = pytest.mark.skipif(not mock_cuda.enabled(), reason="needs the mock")
KEYS = 70_000
# Gradients have a pass for the statistics, one for dq, and one for dk and dv.
PASSES = {"attention_backward": 3, "column_sums": 2}


@dataclass
class Traffic:
    """The source addresses of all copies, and the number of launches."""

    sources: list = field(default_factory=list)
    launches: int = 0

    def uploads_of(self, table, dtype):
        return self.sources.count(table.padded(dtype)[PADDING:].ctypes.data)


@contextmanager
def counted_traffic():
    traffic = Traffic()
    original = dict(FUNCTIONS)

    def copying(name):
        def copy(to, source, *others):
            traffic.sources.append(source)
            return original[name](to, source, *others)

        return copy

    def launch(*arguments):
        traffic.launches += 1
        return original["cuLaunchKernel"](*arguments)

    copies = {name: copying(name) for name in ("cudaMemcpy", "cudaMemcpyAsync")}
    with mock.patch.dict(FUNCTIONS, copies, cuLaunchKernel=launch):
        yield traffic


def least_bytes(points, operation):
    with pytest.raises(cqsa.BudgetError) as refusal:
        points.computed(operation, points.tables(), memory=1, device="cuda")
    clear_plan_caches()  # the next call would upload the equal tables of this one
    return refusal.value.needed_bytes


@needs_mock
@pytest.mark.parametrize("keys", [400, KEYS])
@pytest.mark.parametrize("operation", ["attention", "top_k"])
def test_many_launches_share_one_upload(operation, keys):
    points = Points.drawn(300, keys, "float32")
    points.of_keys[-9] = np.inf
    tables = points.tables()
    for table in tables:  # a later copy might get the address of another source that has been freed
        table.padded("float32")
    memory = least_bytes(points, operation)
    points.computed(operation, tables, memory=memory, device="cuda")  # the self-tests, which may read a short table
    with counted_traffic() as traffic:
        results = points.computed(operation, tables, memory=memory, device="cuda")
    points.assert_close(operation, results)
    assert traffic.launches >= 3
    assert [traffic.uploads_of(table, "float32") for table in tables] == [1, 1]


@needs_mock
@pytest.mark.parametrize(("place", "dtype"), [(np.asarray, "float32"), (cupy.asarray, "float64")])
@pytest.mark.parametrize("operation", OPERATIONS)
def test_each_operation_uploads_once_for_each_pass_and_keeps_no_table(operation, place, dtype, monkeypatch):
    monkeypatch.setattr("cqsa_arrays.scoring.expressions.long_tables.MAX_ENTRIES", 50)  # the mock is slow
    points = Points.drawn(40, 90, dtype)
    points.of_keys[-9] = np.inf
    tables = points.tables()
    numbers = weakref.ref(tables[1].padded(dtype))
    points.computed(operation, tables, place, device="cuda")  # the self-tests
    with counted_traffic() as traffic:
        results = points.computed(operation, tables, place, device="cuda")
    points.assert_close(operation, list(map(host, results)))
    assert [traffic.uploads_of(table, dtype) for table in tables] == [PASSES.get(operation, 1)] * 2
    del tables
    gc.collect()
    assert numbers() is None


@needs_mock
def test_a_kernel_matrix_keeps_its_tables_on_the_gpu():
    points = Points.drawn(40, 90, "float32")
    tables = points.tables()
    matrix = cqsa.kernel_matrix(points.x, points.y, score=score_of(*tables), device="cuda")
    v = cupy.asarray(points.v)
    matrix @ v
    with counted_traffic() as traffic:
        products = [host(matrix @ v) for _ in range(2)]
    points.assert_close("kernel_matrix", products[-1:])
    assert [traffic.uploads_of(table, "float32") for table in tables] == [0, 0]


@pytest.mark.parametrize("operation", ["attention", "attention_backward"])
def test_nan_in_a_table_reaches_only_the_pairs_that_the_mask_shows(operation):
    points = Points.drawn(40, 90, "float32")
    points.of_queries[[3, -1]] = np.nan
    points.of_keys[[0, -20]] = np.nan
    points.assert_close(operation, points.computed(operation, points.tables(), device="cuda"))


def test_a_second_stream_waits_for_the_upload_of_the_first():
    array = cupy.zeros(3)
    cupy.cuda.Device().synchronize()
    tables = DeviceTables(Distance(formula=("table", "key", cqsa.table([1, 2, 3]))), array)
    first = cupy.cuda.Stream(non_blocking=True)
    with first:
        tables.on_current_stream()
    with cupy.cuda.Stream(non_blocking=True):
        assert tables.on_current_stream().get().tolist() == [[1, 2, 3]]


def test_a_short_table_of_differences_beside_a_long_table():
    q, k, v = np.random.default_rng(0).standard_normal((3, KEYS, 2))
    near = cqsa.table([0.5, -1.0, 2.0])
    of_keys = cqsa.table(np.cos(np.arange(KEYS)))
    keywords = {
        "score": lambda product, query, key: product * near[key - query] + of_keys[key],
        "mask": cqsa.window(3, 3) | cqsa.window(3, 3, offset=KEYS - 30),
    }
    out = cqsa.attention(q[:20], k, v, device="cuda", **keywords)
    np.testing.assert_allclose(out, cqsa.attention(q[:20], k, v, device="cpu", **keywords), rtol=1e-11)


def test_the_budgets_count_the_tables_once():
    x = np.ones((KEYS, 2), "float32")
    t = cqsa.table(np.ones(KEYS))
    chosen = cqsa.plan(x, x, x, score=score_of(t, t), mask=cqsa.window(BEHIND, 0), device="cuda").chosen
    on_device = {term.name: term.size_bytes for term in chosen.terms}
    on_host = {term.name: term.size_bytes for term in for_devices(chosen.host_terms, 2)}
    assert 4 * KEYS < on_device["numbers of the scores"] < 5 * KEYS
    assert on_host["tables of the score"] == 12 * (KEYS + 2 * PADDING)


def test_tables_that_the_kernels_cannot_address_are_refused(monkeypatch):
    monkeypatch.setattr("cqsa_arrays.kernels.cuda.score.MAX_TABLE_LENGTH", 89)
    points = Points.drawn(40, 90, "float32")
    with pytest.raises(cqsa.ArgumentError, match=r"a GPU reads tables of at most 89 numbers.* has 2 with up to 90"):
        points.computed("attention", points.tables(), device="cuda")
