"""The device that "auto" chooses for large calls whose data are on the host."""

import json
import os
import queue
import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from unittest.mock import Mock

import h5py
import numpy as np
import pytest
from support import mock_cuda
from support.cases.gpu_cases import assert_close, device_free, normal, sized
from support.command_line import restored_handlers
from support.mock_cuda.devices import device_at

import cqsa_arrays as cqsa
from cqsa_arrays.calls import placement
from cqsa_arrays.calls.cached import call_cache
from cqsa_arrays.calls.resumable import work
from cqsa_arrays.cli import main
from cqsa_arrays.system import devices, workers

cupy = pytest.importorskip("cupy")
from cqsa_arrays.engine.cuda import arena  # noqa: E402 - it imports CuPy

pytestmark = [pytest.mark.usefixtures("gpu"), pytest.mark.mock_ci]
on_the_mock = pytest.mark.skipif(not mock_cuda.enabled(), reason="only the mock can be taken or filled so exactly")

OPTIONS = cqsa.Options(threads=16)
ALL_PAIRS = cqsa.Options(skip=False)


@pytest.fixture
def small_calls_on_the_gpu():
    """Replace the fixture of this folder, so that the real limits apply."""


def zeros(*shape, dtype="float32"):
    return np.broadcast_to(np.zeros((), dtype), shape)


@pytest.mark.parametrize(("queries", "dim", "device"), [(48, 3, "cuda:0"), (48, 64, "cpu"), (4, 3, "cpu")])
def test_pairs_of_short_vectors_count_for_more_than_their_products(queries, dim, device):
    keys = zeros(1 << 26, dim)
    assert cqsa.plan(zeros(queries, dim), keys, keys, options=OPTIONS).device == device


@pytest.mark.parametrize(("shape", "radius"), [((2896, 2896), 2), ((2896, 2896), 3), ((203, 203, 203), 2)])
def test_patches_that_the_gpu_makes_count_as_their_cells(shape, radius):
    image = zeros(*shape)
    patches = cqsa.patches(image, 3)
    mask = cqsa.grid_window(shape, radius)
    plan = cqsa.plan(patches, patches, cqsa.patches(image, 1), mask=mask, score=cqsa.gaussian(3.0), options=OPTIONS)
    assert plan.device == "cuda:0"


@pytest.mark.parametrize(
    ("dim", "keywords", "device"),
    [(4, {}, "cpu"), (5, {}, "cuda:0"), (3, {"causal": True}, "cuda:0"), (3, {"options": ALL_PAIRS}, "cuda:0")],
)
def test_a_tree_in_few_dimensions_stays_on_the_cpu(dim, keywords, device):
    points = np.zeros((300_000, dim), "float32")
    [plan] = cqsa.top_k.plan(points, points, 8, score=cqsa.laplacian(1), **keywords)
    assert plan.device == device


def test_a_wide_result_of_short_16_bit_vectors_keeps_the_accuracy_of_the_cpu():
    keys = zeros(1 << 26, 3, dtype="float16")
    queries = keys[:24]
    assert cqsa.plan(queries, keys, keys, options=OPTIONS).device == "cuda:0"
    [of_statistics] = cqsa.statistics.plan(queries, keys, keys, options=OPTIONS)
    for plan in cqsa.plan(queries, keys, keys, dtype="float32", options=OPTIONS), of_statistics:
        assert (plan.device, plan.device_reason) == ("cpu", "a GPU would give this result the accuracy of 16 bits")


def test_verify_knows_that_a_wide_out_has_kept_a_call_on_the_cpu(monkeypatch):
    monkeypatch.setattr(devices, "MIN_GPU_FLOPS", 1)
    monkeypatch.setattr(placement, "MIN_GPU_SPEEDUP", 0)
    keys = normal(3000, 3, dtype="float16")
    queries = keys[:24]
    assert cqsa.plan(queries, keys, keys).device == "cuda:0"
    out = cqsa.attention(queries, keys, keys, out=np.empty((24, 3), "float32"))
    assert cqsa.verify(out, queries, keys, keys).verdict == "passed"
    assert cqsa.verify(out * np.float32(1.0001), queries, keys, keys).verdict == "failed"


def test_short_vectors_return_to_the_cpu_if_only_it_can_keep_the_budget():
    keys = zeros(1 << 26, 3)
    queries = keys[:48]
    options = cqsa.Options(threads=1, host_memory="4MiB")
    with pytest.raises(cqsa.BudgetError):
        cqsa.plan(queries, keys, keys, device="cuda:0", options=options)
    plan = cqsa.plan(queries, keys, keys, options=options)
    assert (plan.device, plan.device_reason) == ("cpu", "on cuda:0 this call does not fit the budget")


@pytest.mark.parametrize(("memory", "device"), [("16MiB", "cpu"), ("1GiB", "cuda:0")])
def test_short_vectors_stay_on_the_cpu_if_the_budget_makes_the_gpu_slower(memory, device):
    keys = zeros(1 << 26, 3)
    plan = cqsa.plan(
        keys[:48], keys, keys, mask=lambda query, key: (query + key) % 3 > 0, memory=memory, options=OPTIONS
    )
    assert plan.device == device


def test_a_narrow_kernel_matrix_returns_to_the_cpu_if_only_it_can_keep_the_budget(folder):
    rng = np.random.default_rng(0)
    x = rng.random((8_000_000, 3), "float32")
    y = rng.random((30, 3), "float32")
    settings = {"score": cqsa.gaussian(0.3), "options": cqsa.Options(threads=1, host_memory="100MiB")}
    with pytest.raises(cqsa.BudgetError):
        cqsa.kernel_matrix(y, x, device="cuda:0", **settings)
    sums = cqsa.kernel_matrix(y, x, **settings) @ np.ones(len(x), "float32")
    first_row = np.exp(-np.square(x - y[0]).sum(axis=1, dtype="float64") / (2 * 0.3**2))
    assert sums[0] == pytest.approx(first_row.sum(), rel=1e-5)


@pytest.fixture
def short_vectors(monkeypatch):
    """The inputs of a small call that only the second count of its operations gives to the GPU."""
    monkeypatch.setattr(devices, "MIN_GPU_FLOPS", 1)
    monkeypatch.setattr(placement, "MIN_GPU_SPEEDUP", 0)
    monkeypatch.setattr(call_cache, "_CALLS", {})  # a repeated call would keep its device
    keys = normal(3000, 3, dtype="float32")
    inputs = keys[:48], keys, keys
    assert cqsa.plan(*inputs).device == "cuda:0"
    return inputs


def stored_device(path):
    with h5py.File(path) as file:
        return json.loads(file.attrs["plan"])["device"]


def device_of_job(inputs, path):
    """Run a job, check its result, and return the device that has computed it."""
    cqsa.attention(*inputs, out=path, options=cqsa.Options(durable=True))
    assert_close(cqsa.open(path).out[...], cqsa.attention(*inputs, device="cpu"))
    return stored_device(path)


@pytest.mark.whole_gpu
def test_short_vectors_stay_on_the_cpu_while_the_gpu_is_full(short_vectors, tmp_path):
    others = cupy.cuda.Memory(device_free() - sized(32 << 20, 1024))
    assert device_of_job(short_vectors, tmp_path / "full.h5") == "cpu"
    assert_close(cqsa.attention(*short_vectors), cqsa.attention(*short_vectors, device="cpu"))
    assert cqsa.plan(*short_vectors).device == "cuda:0"  # as verify needs it, whatever is free by then
    del others
    assert device_of_job(short_vectors, tmp_path / "free.h5") == "cuda:0"


@pytest.mark.whole_gpu
def test_idle_memory_of_the_pool_does_not_make_a_gpu_full(short_vectors, tmp_path):
    pool = cupy.cuda.MemoryPool()
    with cupy.cuda.using_allocator(pool.malloc):
        pool.malloc(device_free() - (256 << 20))
        assert device_of_job(short_vectors, tmp_path / "out.h5") == "cuda:0"
    pool.free_all_blocks()


@on_the_mock
def test_short_vectors_are_computed_and_verified_if_the_gpu_cannot_be_opened(short_vectors, monkeypatch, caplog):
    devices.warn_of_cpu.cache_clear()
    monkeypatch.setattr(device_at(0), "is_open", False)
    monkeypatch.setattr(device_at(0), "is_taken", True)
    with ThreadPoolExecutor(1) as new_thread:  # it has no context yet
        out = new_thread.submit(cqsa.attention, *short_vectors).result()
        report = new_thread.submit(cqsa.verify, out, *short_vectors).result()
    assert report.verdict == "passed"
    assert "computing on the CPU, because no GPU can be used: cuda:0 is full or in use" in caplog.text


@on_the_mock
@pytest.mark.whole_gpu
def test_a_narrow_kernel_matrix_returns_to_the_cpu_if_the_gpu_becomes_full(short_vectors, caplog):
    queries, y, _ = short_vectors
    x = queries[:30]
    vector = np.ones(len(y), "float32")
    expected = cqsa.kernel_matrix(x, y, score=cqsa.gaussian(0.3), device="cpu") @ vector
    matrix = cqsa.kernel_matrix(x, y, score=cqsa.gaussian(0.3))
    others = cupy.cuda.Memory(device_free() - 1024)
    assert_close(matrix @ vector, expected)
    assert "the CPU computes the products of this matrix from now on" in caplog.text
    del others


def refuse_page_locking(monkeypatch):
    """Return the cause that the warning must name."""
    monkeypatch.setattr(arena, "_SPARE", defaultdict(queue.LifoQueue))
    monkeypatch.setattr(cupy.cuda, "PinnedMemory", Mock(side_effect=cupy.cuda.runtime.CUDARuntimeError(2)))
    devices.warn_of_cpu.cache_clear()
    return "page-locked memory"


def refuse_copy_threads(monkeypatch):
    """Grant only the first copy thread. Return the cause that the warning must name."""
    start = threading.Thread.start

    def start_or_refuse(thread):
        if thread.name == "cqsa-copy_1":
            raise RuntimeError("can't start new thread")
        start(thread)

    monkeypatch.setattr(workers, "_KEPT", {})
    monkeypatch.setattr(threading.Thread, "start", start_or_refuse)
    devices.warn_of_cpu.cache_clear()
    return "the threads that copy"


by_refusal = pytest.mark.parametrize("refuse", [refuse_page_locking, refuse_copy_threads], ids=["memory", "thread"])


@by_refusal
@pytest.mark.parametrize("out", ["new array", "given array", "file", "job"])
@pytest.mark.parametrize("passes", [1, 2])
def test_the_cpu_takes_over_if_nothing_can_be_copied(short_vectors, refuse, out, passes, folder, monkeypatch, caplog):
    operation = (
        partial(cqsa.attention, *short_vectors) if passes == 1 else partial(cqsa.column_sums, *short_vectors[:2])
    )
    options = cqsa.Options(durable=out == "job")
    expected = operation(device="cpu")
    targets = {"new array": None, "given array": np.full_like(expected, np.nan), "file": "out.h5", "job": "out.h5"}
    cause = refuse(monkeypatch)
    assert_close(operation(out=targets[out], options=options)[...], expected)
    assert f"computing on the CPU, because no GPU can be used: the system refuses {cause}" in caplog.text
    assert os.listdir() == (["out.h5"] if out in ("file", "job") else [])


def test_the_cpu_takes_over_a_command(short_vectors, folder, monkeypatch):
    queries, keys, _ = short_vectors
    with h5py.File("in.h5", "w") as file:
        file.update(q=queries, k=keys, v=keys)
    refuse_page_locking(monkeypatch)
    with restored_handlers():
        assert main(["attend", "in.h5", "-o", "out.h5"]) == 0
    assert stored_device("out.h5") == "cpu"
    assert cqsa.verify("out.h5").verdict == "passed"


@by_refusal
def test_the_cpu_takes_over_a_kernel_matrix(short_vectors, refuse, monkeypatch, caplog):
    queries, y, _ = short_vectors
    matrix = partial(cqsa.kernel_matrix, queries[:30], y, score=cqsa.gaussian(0.3))
    vector = np.ones(len(y), "float32")
    refuse(monkeypatch)
    assert_close(matrix() @ vector, matrix(device="cpu") @ vector)
    assert "the CPU computes the products of this matrix from now on" in caplog.text


@by_refusal
def test_the_cpu_does_not_take_over_from_a_chosen_gpu(short_vectors, refuse, monkeypatch):
    refuse(monkeypatch)
    with pytest.raises(cqsa.CqsaError, match="the system refuse"):
        cqsa.attention(*short_vectors, device="cuda:0")


def test_the_cpu_does_not_take_over_a_job_that_has_saved_a_pass(short_vectors, folder, monkeypatch):
    run_share = work.run_share

    def refuse_after_a_pass(*arguments):
        ended = run_share(*arguments)
        if ended.report.computed_pairs:
            refuse_page_locking(monkeypatch)
        return ended

    monkeypatch.setattr(work, "run_share", refuse_after_a_pass)
    with pytest.raises(cqsa.DeviceError, match="page-locked memory"):
        cqsa.column_sums(*short_vectors[:2], out="out.h5", options=cqsa.Options(durable=True))
    status = cqsa.status("out.h5")
    assert (status.device, status.done_pairs) == ("cuda:0", 48 * 3000)


def test_a_job_of_short_vectors_for_several_workers_needs_no_gpu(short_vectors, tmp_path):
    plan = cqsa.plan(*short_vectors, out=tmp_path / "out.h5", options=cqsa.Options(durable=True, lanes=2))
    assert (plan.device, plan.device_reason) == ("cpu", "the workers of this job may have no GPU")


def test_verify_accepts_a_result_of_the_gpu_that_was_converted_to_float32(monkeypatch):
    monkeypatch.setattr(devices, "MIN_GPU_FLOPS", 1)
    queries = normal(2000, 16, dtype="float16")
    inputs = queries, queries[:40].copy(), queries[:40].copy()
    assert (cqsa.plan(*inputs).device, cqsa.plan(*inputs, dtype="float32").device) == ("cuda:0", "cpu")
    assert cqsa.verify(cqsa.attention(*inputs).astype("float32"), *inputs).verdict == "passed"


@pytest.fixture
def scattered():
    """Points for which 64 MiB are too little to skip on a GPU."""
    return np.random.default_rng(0).random((4_000_000, 3), "float32")


@pytest.mark.parametrize(
    ("keys", "width", "options", "device"),
    [
        (4_000_000, 0.001, {}, "cpu"),
        (4_000_000, 0.001, {"host_memory": "1GiB"}, "cuda:0"),
        (4_000_000, 0.001, {"skip": False}, "cuda:0"),
        (4_000_000, 0.03, {}, "cuda:0"),  # the CPU would skip most pairs, but not enough
        (4_000_000, 1.0, {}, "cuda:0"),
        (300_000, 0.001, {}, "cuda:0"),  # all pairs take less time than a first pass
    ],
)
def test_points_stay_on_the_cpu_if_only_it_has_room_to_skip(scattered, keys, width, options, device):
    options = cqsa.Options(**{"host_memory": "64MiB"} | options)
    [plan] = cqsa.log_sum_exp.plan(scattered, scattered[:keys], score=cqsa.gaussian(width), options=options)
    assert plan.device.partition(",")[0] == device
    assert ("too small to skip" in plan.device_reason) == (device == "cpu")


def test_operations_that_cannot_sort_through_files_keep_the_gpu(scattered, monkeypatch, tmp_path):
    x = scattered
    keywords = {"score": cqsa.gaussian(0.001), "options": cqsa.Options(host_memory="64MiB")}
    plans = cqsa.attention_backward.plan(x, x, x, x, out=tmp_path / "out.h5", **keywords)
    assert {plan.device for plan in plans} == {"cuda:0"}

    products = Mock(return_value=Mock(dtype=x.dtype, shape=(len(x), len(x))))  # SciPy's operator checks both
    monkeypatch.setattr("cqsa_arrays.operations.kernel_matrix.api.Products", products)
    cqsa.kernel_matrix(x, **keywords)
    assert products.call_args.args[0].gpus
