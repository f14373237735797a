"""A run goes on with the same bits if the system refuses to lock memory for its states or for large buffers."""

import queue
import weakref
from collections import defaultdict
from unittest.mock import Mock

import numpy as np
import pytest
from support.cases.gpu_cases import normal

import cqsa_arrays as cqsa
from cqsa_arrays.planner import buffers, spare

cupy = pytest.importorskip("cupy")
from cqsa_arrays.engine.cuda import arena  # noqa: E402 - these import CuPy
from cqsa_arrays.kernels.cuda import uploads  # noqa: E402

pytestmark = pytest.mark.usefixtures("gpu", "folder")
by_status = pytest.mark.parametrize("status", [1, 2, 304], ids=["invalid value", "no memory", "operating system"])


@pytest.fixture
def limit_locking(monkeypatch):
    """``limit_locking(count)`` refuses all page-locked memory after that many states. It returns the refused sizes."""

    def limit(count, status=2):
        def pinned_memory(size_bytes):
            if len(states) >= count and (states or size_bytes < arena.STAGING_BYTES or count < 0):
                refused.append(size_bytes)
                raise cupy.cuda.runtime.CUDARuntimeError(status)
            if size_bytes < arena.STAGING_BYTES:
                states.append(size_bytes)
            return unlimited(size_bytes)

        states, refused = [], []
        monkeypatch.setattr(arena, "_SPARE", defaultdict(queue.LifoQueue))
        monkeypatch.setattr(cupy.cuda, "PinnedMemory", pinned_memory)
        return refused

    unlimited = cupy.cuda.PinnedMemory
    return limit


@pytest.mark.mock_ci(cases="3-304")
@pytest.mark.parametrize(("count", "status"), [(0, 1), (0, 2), (3, 2), (3, 304)])
def test_states_go_to_ordinary_memory(count, status, limit_locking):
    q, k, v = normal(3, 3968, 16, dtype="f2")
    settings = {"mask": cqsa.window(200, 0) | cqsa.global_tokens(1), "device": "cuda:0", "memory": "280KiB"}
    settings["options"] = cqsa.Options(chunks=31)
    assert cqsa.plan(q, k, v, **settings).chosen.states == "host"
    expected = cqsa.attention(q, k, v, **settings)
    refused = limit_locking(count, status)
    np.testing.assert_array_equal(cqsa.attention(q, k, v, **settings), expected)
    assert len(refused) == 1


@pytest.mark.mock_ci
def test_states_pass_to_their_file_through_ordinary_memory(limit_locking):
    q, k, v = normal(3, 3968, 16, dtype="f2")
    settings = {"mask": cqsa.window(200, 0) | cqsa.global_tokens(1), "device": "cuda:0", "memory": "280KiB"}
    settings["options"] = cqsa.Options(chunks=31)
    host_bytes = cqsa.plan(q, k, v, **settings).chosen.host_bytes
    settings["options"] = cqsa.Options(chunks=31, host_memory=host_bytes - 1)
    assert cqsa.plan(q, k, v, **settings).chosen.states == "disk"
    expected = cqsa.attention(q, k, v, **settings)
    refused = limit_locking(0)
    np.testing.assert_array_equal(cqsa.attention(q, k, v, **settings), expected)
    assert len(refused) == 1


def allow_locking(monkeypatch, max_bytes):
    """Grant only ``max_bytes`` of page-locked memory at a time. Return the refused sizes."""
    unlimited = cupy.cuda.PinnedMemory
    granted = weakref.WeakKeyDictionary()
    refused = []

    def pinned_memory(size_bytes):
        if sum(granted.values()) + size_bytes > max_bytes:
            refused.append(size_bytes)
            raise cupy.cuda.runtime.CUDARuntimeError(2)
        memory = unlimited(size_bytes)
        granted[memory] = size_bytes
        return memory

    monkeypatch.setattr(arena, "_SPARE", defaultdict(queue.LifoQueue))
    monkeypatch.setattr(cupy.cuda, "PinnedMemory", pinned_memory)
    return refused


# 48 MiB hold the small buffers and no more. 128 MiB hold the large ones for uploads, but then none for the output.
@pytest.mark.mock_ci
@pytest.mark.usefixtures("no_race")
@pytest.mark.parametrize(("source", "max_mib", "refusals"), [("array", 48, 1), ("file", 128, 1), ("file", 192, 0)])
def test_small_staging_buffers_replace_large_ones(monkeypatch, source, max_mib, refusals):
    x = normal(1, 1, 3000, 8)
    np.save("x.npy", x)
    inputs = [x if source == "array" else "x.npy"] * 3
    settings = {"mask": cqsa.window(9, 0), "device": "cuda:0", "memory": "1GiB"}
    expected = cqsa.attention(*inputs, out="small.h5", **settings)
    monkeypatch.setattr(spare, "LARGE_JOB_BYTES", 0)
    monkeypatch.setattr(spare, "MIN_LARGE_PIECES", 0)
    refused = allow_locking(monkeypatch, max_mib << 20)
    np.testing.assert_array_equal(cqsa.attention(*inputs, out="large.h5", **settings)[...], expected[...])
    assert len(refused) == refusals


@pytest.mark.mock_ci
@pytest.mark.parametrize("cover", ["cqs", "rectangular"])
def test_finished_rows_are_cut_to_the_small_buffers(monkeypatch, cover):
    q, k = normal(2, 1, 9000, 4)
    v = normal(1, 1, 9000, 128)
    settings = {"mask": cqsa.window(1, 0), "device": "cuda:0", "memory": "1GiB"}
    settings["options"] = cqsa.Options(cover=cover, chunks=1 if cover == "cqs" else None)
    expected = cqsa.attention(q, k, v, out="small.h5", **settings)
    monkeypatch.setattr(spare, "LARGE_JOB_BYTES", 0)
    monkeypatch.setattr(spare, "MIN_LARGE_PIECES", 0)
    assert (
        cqsa.plan(q, k, v, out="large.h5", **settings).chosen.buffer("locked output").slot_bytes > buffers.STAGING_BYTES
    )
    refused = allow_locking(monkeypatch, 48 << 20)
    np.testing.assert_array_equal(cqsa.attention(q, k, v, out="large.h5", **settings)[...], expected[...])
    assert refused == [buffers.LARGE_STAGING_BYTES]


@pytest.mark.mock_ci
@by_status
def test_refused_staging_buffers_are_named(limit_locking, status):
    q, k, v = normal(3, 300, 16, dtype="f2")
    limit_locking(-1, status)
    with pytest.raises(cqsa.DeviceError, match="page-locked memory"):
        cqsa.attention(q, k, v, device="cuda:0", options=cqsa.Options(chunks=7))


@pytest.mark.mock_ci
@by_status
def test_large_tables_go_to_ordinary_memory(monkeypatch, status):
    refusal = Mock(side_effect=cupy.cuda.runtime.CUDARuntimeError(status))
    monkeypatch.setattr(cupy.cuda, "alloc_pinned_memory", refusal)
    assert uploads.staging_bytes(1 << 20).nbytes == 1 << 20
    assert refusal.called


@pytest.mark.mock_ci
def test_a_crashed_gpu_is_not_taken_for_a_refusal(limit_locking):
    limit_locking(-1, status=719)
    with pytest.raises(cupy.cuda.runtime.CUDARuntimeError, match="LaunchFailure"):
        arena.try_pinned(1 << 20)
