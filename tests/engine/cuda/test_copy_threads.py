"""Copy threads, which wait for requests in compiled code: every byte arrives, errors are raised, threads always end."""

from __future__ import annotations

import gc
import importlib
import threading
import time
from concurrent.futures import Future
from contextlib import closing, contextmanager

import numpy as np
import pytest
from support.our_threads import running
from support.simulated_gpu import simulated_cuda
from support.simulated_gpu.simulated_cuda import simulated_gpu

from cqsa_arrays.system.cupy_internals import driver_error
from cqsa_arrays.system.workers import Workers

SLOT_BYTES = 256


@pytest.fixture(params=range(2), ids=lambda seed: f"seed {seed}")
def gpu(request):
    with simulated_gpu(request.param) as simulator:
        yield simulator
    assert running(("cqsa-test-copy",)) == []


def new_copy_threads(size: int, monkeypatch):
    """Copy threads that have not started, with staging buffers of two slots, and their copy stream."""
    copy_threads, arena, transfer = (
        importlib.import_module(f"cqsa_arrays.engine.cuda.{name}") for name in ("copy_threads", "arena", "transfer")
    )
    monkeypatch.setattr(arena, "STAGING_BYTES", 2 * SLOT_BYTES)
    simulated_cuda.Device().use()
    staging, stream = arena.StagingPool(size + 1, arena.STAGING_BYTES), simulated_cuda.Stream()
    return copy_threads.CopyThreads(transfer.open_transfers(), staging, stream, size), stream


@contextmanager
def running_copy_threads(size: int, monkeypatch):
    """Copy threads that have started, on workers that are not kept afterwards."""
    threads, stream = new_copy_threads(size, monkeypatch)
    with closing(Workers(size, "test-copy")) as workers, closing(threads):
        threads.start(workers)
        yield threads, stream


def request_of(block: np.ndarray, there: np.ndarray):
    """A request holds only addresses: the caller keeps both arrays alive."""
    transfer = importlib.import_module("cqsa_arrays.engine.cuda.transfer")
    arrived = simulated_cuda.Event()
    blocks = [transfer.BlockCopy(block, there.ctypes.data)]
    return transfer.CopyRequest(blocks, [], [arrived], SLOT_BYTES), arrived


@pytest.mark.parametrize("size", [1, 3])
def test_more_requests_than_the_ring_has_slots(gpu, size, monkeypatch) -> None:
    blocks = np.random.default_rng(0).random((200, 1, 50, 4))
    there = np.full_like(blocks, np.nan)
    with running_copy_threads(size, monkeypatch) as (threads, stream):
        sent = [request_of(*pair) for pair in zip(blocks, there, strict=True)]
        for request, _ in sent:
            threads.send(request)
        for request, arrived in sent[::-1]:
            threads.wait(request)
            arrived.synchronize()
        stream.synchronize()
        assert len(threads._in_flight) <= 64
    assert np.array_equal(blocks, there)


def test_a_late_thread_misses_no_request_whose_slot_is_used_again(gpu, monkeypatch) -> None:
    """A slot of the ring is used again only when every thread is done with its request."""
    copy_threads = importlib.import_module("cqsa_arrays.engine.cuda.copy_threads")
    monkeypatch.setattr(copy_threads, "_RING_SLOTS", 2)

    class Slow(simulated_cuda.Event):
        def synchronize(self) -> None:
            time.sleep(0.002)
            super().synchronize()

    monkeypatch.setattr(importlib.import_module("cupy").cuda, "Event", Slow)
    blocks = np.random.default_rng(0).random((20, 1, 100, 4))
    there = np.full_like(blocks, np.nan)
    with running_copy_threads(3, monkeypatch) as (threads, stream):
        sent = [request_of(*pair)[0] for pair in zip(blocks, there, strict=True)]
        for request in sent:
            threads.send(request)
            assert len(threads._in_flight) <= 2
        while not all(request.enqueued for request in sent):
            time.sleep(0.001)
        stream.synchronize()
    assert [request.threads_done for request in sent] == [3] * 20
    assert np.array_equal(blocks, there)


def test_a_driver_error_in_one_thread_is_raised_where_the_request_is_waited_for(gpu, monkeypatch, capfd) -> None:
    there = np.zeros((3, 1, 1000, 4))
    arena, buffers = importlib.import_module("cqsa_arrays.engine.cuda.arena"), []
    make = arena.StagingBuffer
    monkeypatch.setattr(arena, "StagingBuffer", lambda memory: buffers.append(make(memory)) or buffers[-1])
    with running_copy_threads(2, monkeypatch) as (threads, _):
        for buffer in buffers:
            buffer.send_descriptor[2:] = 10**6  # no such events
        bad, _ = request_of(np.ones((1, 1000, 4)), there[0])
        threads.send(bad)
        while not bad._descriptor[9]:
            time.sleep(0.001)
        with pytest.raises(driver_error(), match="719"):
            threads.wait(bad)
        with pytest.raises(driver_error(), match="719"):  # every time
            threads.wait(bad)
    assert not bad.enqueued
    assert capfd.readouterr().err.count("KeyError") >= 1


def test_the_error_of_a_thread_that_failed_is_raised(gpu, monkeypatch) -> None:
    monkeypatch.setattr(importlib.import_module("cqsa_arrays.engine.cuda.copy_threads"), "_RING_SLOTS", 2)
    blocks, there = np.ones((2, 3, 1, 50, 4))
    with running_copy_threads(1, monkeypatch) as (threads, _):
        failed = Future()
        failed.set_exception(TypeError("of another type"))
        threads._threads.append(failed)
        for pair in zip(blocks[:2], there[:2], strict=True):
            threads.send(request_of(*pair)[0])
        with pytest.raises(TypeError, match="of another type"):
            threads.send(request_of(blocks[2], there[2])[0])


def test_threads_end_if_their_context_is_dropped(gpu, monkeypatch) -> None:
    """An interruption may do so before an ``ExitStack`` has taken the context."""
    threads, _ = new_copy_threads(2, monkeypatch)
    context = importlib.import_module("cqsa_arrays.engine.cuda.copy_threads").started(threads)
    context.__enter__()
    assert len(running(("cqsa-copy",))) == 2
    del context
    gc.collect()
    assert running(("cqsa-copy",)) == []


def test_closing_stops_requests_in_flight(gpu, monkeypatch) -> None:
    """Each of two threads is held in its first slice until it is told to end, and copies no other."""
    copying, ended = threading.Barrier(3), threading.Event()

    class Held(simulated_cuda.Event):
        def synchronize(self) -> None:  # before each slice
            if not ended.is_set():
                copying.wait(60)
                assert ended.wait(60)
            super().synchronize()

    monkeypatch.setattr(importlib.import_module("cupy").cuda, "Event", Held)
    block, there = np.ones((1, 1000, 4)), np.zeros((1, 1000, 4))
    with running_copy_threads(2, monkeypatch) as (threads, stream):
        end = threads.end
        monkeypatch.setattr(threads, "end", lambda: (end(), ended.set()))
        request, _ = request_of(block, there)
        threads.send(request)
        copying.wait(60)
        threads.close()
        threads.close()
        with pytest.raises(AssertionError, match="have ended"):
            threads.wait(request)
    stream.synchronize()
    assert there[there == 1].nbytes == 2 * SLOT_BYTES
    assert not request.enqueued
