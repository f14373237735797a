"""The tables that whole calls list on the host: within its budget, alive until they are read, and page-locked."""

import gc
import tracemalloc
import weakref
from contextlib import suppress
from functools import partial

import numpy as np
import pytest
from support import mock_cuda
from support.call_sequences import empty_caches
from support.cases.gpu_cases import assert_close, exact, qkv
from support.mock_cuda import memory
from support.mock_cuda.linking import FUNCTIONS
from support.whole_calls import PlannedError, as_whole, by_executor, described
from test_gpu_grids import grids  # noqa: F401

import cqsa_arrays as cqsa

cupy = pytest.importorskip("cupy", reason="CuPy is not installed")
from cqsa_arrays.kernels.cuda import uploads  # noqa: E402 - it imports CuPy

pytestmark = [pytest.mark.usefixtures("gpu"), pytest.mark.mock_ci]
on_the_mock = pytest.mark.skipif(not mock_cuda.enabled(), reason="only the mock shows copies, and delays them")
MIB = 1 << 20
KEYS = 64


@pytest.fixture(autouse=True)
def empty_cache():
    with empty_caches():
        yield


@pytest.fixture
def pageable_copies(grids, monkeypatch):  # noqa: F811
    """The sizes of uploads from pageable memory. Neither copies nor kernels run."""
    sizes = []

    def copy(to, source, size_bytes, *_):
        if memory._owner_of(source) == memory._PAGEABLE:
            sizes.append(size_bytes)

    monkeypatch.setitem(FUNCTIONS, "cudaMemcpyAsync", copy)
    return sizes


def call_of(name, batch, rows):
    """Return a call whose tables grow with ``rows``, as a function of further keywords."""
    q = cupy.empty((batch, 1, rows, 16), "f2")
    k = cupy.empty((batch, 1, KEYS, 16), "f2")
    padded = cqsa.lengths(np.arange(batch) % KEYS + 1)
    documents = cqsa.segments(np.arange(rows) * 4 // rows, np.arange(KEYS) // 16)
    labels = cqsa.segments(np.tile(np.arange(rows) % 3, (batch, 1)), np.tile(np.arange(KEYS) % 3, (batch, 1)))
    function, arrays, mask = {
        "lengths": (cqsa.attention, (q, k, k), padded),
        "one mask": (cqsa.log_sum_exp, (q.reshape(1, batch, rows, 16)[:, :1], k[:1]), documents),
        "layers": (cqsa.log_sum_exp, (q, k), padded & (cqsa.window(3, 3) | cqsa.global_tokens(2))),
        "labels": (cqsa.log_sum_exp, (q, k), labels),
        "gradients": (cqsa.attention_backward, (q, k, k, q), padded),
        "transposed": (cqsa.column_sums, (k, q), cqsa.lengths(rows - np.arange(batch))),
        "top_k": (lambda *arrays, **keywords: cqsa.top_k(*arrays, 1, **keywords), (q, k), padded),
        "host mask": (cqsa.attention, (q[:, :, :KEYS], k, k), np.ones((batch, 1, KEYS, KEYS), bool)),
    }[name]
    return lambda **keywords: function(*arrays, mask=mask, **keywords)


TABLES = ["lengths", "one mask", "layers", "labels", "gradients", "transposed", "top_k"]


@on_the_mock
@pytest.mark.parametrize("name", [*TABLES, "host mask"])
def test_a_repeated_call_uploads_no_large_table_from_pageable_memory(pageable_copies, name):
    call = call_of(name, batch=20, rows=10000)
    with as_whole():
        for _ in range(3):
            pageable_copies.clear()
            mock_cuda.calls.clear()
            call()
    assert mock_cuda.calls["cudaMemcpyAsync"] > len(pageable_copies)
    assert max(pageable_copies, default=0) <= 64 << 10


@on_the_mock
@pytest.mark.whole_gpu
@pytest.mark.parametrize("name", TABLES)
def test_the_largest_whole_call_stays_within_the_budget_of_the_host(large_device, pageable_copies, name):
    budget_bytes = 16 * MIB
    options = cqsa.Options(host_memory=budget_bytes)
    batch = 1 if name == "one mask" else 16
    call_of(name, batch, rows=200)()  # loads the code
    peaks = []
    with as_whole(), suppress(PlannedError):
        for rows in (np.geomspace(1 << 14, 1 << 21, 22) / batch).astype(int).tolist():
            peaks.append(peak_bytes_of_loop(call_of(name, batch, rows), options))
        pytest.fail("no call was left to the executor")
    assert budget_bytes / 10 < max(peaks) <= budget_bytes


@on_the_mock
@pytest.mark.whole_gpu
@pytest.mark.parametrize("name", ["one mask", "transposed"])
def test_the_executor_lists_the_bounds_of_one_long_sequence_in_parts(large_device, pageable_copies, name):
    with by_executor():
        call_of(name, batch=1, rows=200)()  # loads the code
    rows = 1 << 22
    q = cupy.empty((rows, 16), "f2")
    mask = cqsa.segments(np.arange(rows) // 4096)
    function = cqsa.log_sum_exp if name == "one mask" else cqsa.column_sums
    options = cqsa.Options(host_memory=32 * MIB)
    assert peak_bytes_of_loop(partial(function, q, q, mask=mask), options) <= 32 * MIB


def peak_bytes_of_loop(call, options):
    """Return the peak of three calls, with the page-locked memory that the pool hands out."""
    pinned_sizes = []
    pool = cupy.cuda.PinnedMemoryPool()

    def allocate(size_bytes):
        pointer = pool.malloc(size_bytes)
        pinned_sizes.append(pointer.mem.size)
        return pointer

    peak_bytes = 0
    cupy.cuda.set_pinned_memory_allocator(allocate)
    tracemalloc.start()
    try:
        for _ in range(3):
            tracemalloc.reset_peak()
            call(options=options)
            cupy.cuda.Device().synchronize()
            peak_bytes = max(peak_bytes, tracemalloc.get_traced_memory()[1] + sum(pinned_sizes))
    finally:
        tracemalloc.stop()
        cupy.cuda.set_pinned_memory_allocator(cupy.get_default_pinned_memory_pool().malloc)
    return peak_bytes


@on_the_mock
def test_a_later_step_of_a_loop_is_checked_against_the_budget_too(pageable_copies):
    q = cupy.empty((32, 1, 16384, 16), "f2")
    k = cupy.empty((32, 1, KEYS, 16), "f2")
    options = cqsa.Options(host_memory="16MiB")
    with as_whole():
        cqsa.attention(q, k, k, mask=cqsa.causal(3), options=options)
        with pytest.raises(PlannedError):
            cqsa.attention(q, k, k, mask=cqsa.lengths(np.arange(32) + 1), options=options)


@pytest.mark.parametrize("name", ["lengths", "labels", "host mask"])
def test_tables_are_read_after_their_mask_has_ended(name, monkeypatch):
    """Nothing waits between these calls, so a table that is freed too early gives its memory to the next."""
    monkeypatch.setattr(uploads, "MAX_PAGEABLE_BYTES", 0)
    monkeypatch.setattr("cqsa_arrays.kernels.cuda.recording.MAX_PAGEABLE_BYTES", 0)
    q, k, v = map(cupy.asarray, qkv(2, 1, 3, 32, keys=40, dtype="f2"))

    def mask_of(step):
        if name == "lengths":
            return cqsa.lengths([step + 5, 30 - step])
        if name == "labels":
            return cqsa.segments(np.arange(3), (np.arange(40) + step) % 3)
        return np.arange(40) % (step + 2) == 0

    with by_executor():
        expected = [described(cqsa.attention(q, k, v, mask=mask_of(step))) for step in range(3)]
    results = []
    for step in range(3):
        mask = mask_of(step)
        results.append([cqsa.attention(q, k, v, mask=mask) for _ in range(3)])
    assert [list(map(described, layers)) for layers in results] == [[one] * 3 for one in expected]


def test_a_replay_reads_large_tables():
    q, k, v = qkv(2, 1, 2100, 32, keys=8, dtype="f2")
    arrays = [cupy.asarray(x) for x in (q, k, v)]
    mask = cqsa.lengths([8, 3])
    *_, replayed = (cqsa.attention(*arrays, mask=mask) for _ in range(3))
    assert_close(replayed[1:], exact(q[1:], k[1:, :, :3], v[1:, :, :3])[0])


@pytest.fixture
def idle_device():
    gc.collect()  # freeing the arrays of an earlier test would wait for all streams
    cupy.cuda.Device().synchronize()


@on_the_mock
def test_a_busy_stream_holds_back_only_its_own_tables(idle_device):
    busy = cupy.cuda.Stream(non_blocking=True)
    tables = [np.zeros(1) for _ in range(3)]
    references = list(map(weakref.ref, tables))
    with busy:
        uploads.keep_until_copied(tables[0], 8)
    uploads.keep_until_copied(tables[1], 8)
    cupy.cuda.get_current_stream().synchronize()
    uploads.keep_until_copied(tables[2], 8)
    tables.clear()
    assert [reference() is not None for reference in references] == [True, False, True]


@on_the_mock
def test_a_loop_that_runs_ahead_keeps_a_limited_amount_of_tables(idle_device):
    mock_cuda.calls.clear()
    repeated = np.zeros(1)
    for _ in range(10):
        uploads.keep_until_copied(repeated, uploads.MAX_PENDING_BYTES // 2)
    assert not mock_cuda.calls["cudaEventSynchronize"]

    references = []
    for _ in range(10):
        table = np.zeros(1)
        references.append(weakref.ref(table))
        uploads.keep_until_copied(table, uploads.MAX_PENDING_BYTES // 2)
    assert [reference() is not None for reference in references] == [False] * 7 + [True] * 3
    cupy.cuda.Device().synchronize()
