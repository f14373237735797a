"""Copies between host arrays and a simulated device: every byte arrives, with any number of threads."""

from __future__ import annotations

import threading
from functools import partial

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.effort import examples
from support.simulated_gpu import simulated_cuda
from support.simulated_gpu.simulated_cuda import simulated_gpu

from cqsa_arrays.system.cupy_internals import driver_error

DTYPES = ("u1", "f2", "f4", "f8")
# Ends a wait in compiled code, which no signal interrupts, after a minute or more.
MAX_POLLS = 3 * 10**11


@pytest.fixture(params=range(2), ids=lambda seed: f"seed {seed}")
def gpu(request):
    with simulated_gpu(request.param) as simulator:
        yield simulator


def transfers():
    from cqsa_arrays.engine.cuda.transfer import open_transfers

    simulated_cuda.Device().use()
    return open_transfers()


def staging_of(size_bytes: int):
    from cqsa_arrays.engine.cuda.arena import StagingBuffer

    return StagingBuffer(np.full(size_bytes, 0xEE, "u1"))


@st.composite
def views(draw):
    """A view (outer, inner, dim) with contiguous vectors of an array of its own: gaps, any order of axes, backwards."""
    outer, inner, dim = draw(st.integers(1, 5)), draw(st.integers(1, 40)), draw(st.integers(1, 9))
    steps = [draw(st.sampled_from([1, 1, 2, -1])) for _ in range(2)]
    wide = (outer * abs(steps[0]), inner * abs(steps[1]), dim + draw(st.sampled_from([0, 0, 3])))
    swapped = draw(st.booleans())
    base = np.zeros(wide if not swapped else (wide[1], wide[0], wide[2]), draw(st.sampled_from(DTYPES)))
    base.view("u1").reshape(-1)[:] = np.random.default_rng(draw(st.integers(0, 9))).integers(0, 250, base.nbytes)
    view = base if not swapped else base.swapaxes(0, 1)
    return base, view[:: steps[0], :: steps[1], :dim]


@pytest.mark.parametrize(
    ("make", "numbers"),
    [
        (lambda: np.zeros((2, 3, 4), "f2"), (1, 48, 48)),  # one row
        (lambda: np.zeros((2, 4, 4), "f2")[:, :3], (1, 24, 48)),  # outer rows apart
        (lambda: np.zeros((2, 3, 5), "f2")[..., :4], (1, 8, 48)),  # all vectors apart
        (lambda: np.zeros((3, 2, 4), "f2").swapaxes(0, 1), (3, 8, 48)),  # the other order
        (lambda: np.zeros((3, 1, 4), "f2").swapaxes(0, 1), (1, 24, 24)),
        (lambda: np.zeros((4, 1, 4), "f2")[::2], (1, 8, 16)),
    ],
)
def test_contiguous_rows_are_joined(gpu, make, numbers) -> None:
    from cqsa_arrays.engine.cuda.transfer import BlockCopy

    address, inner, _, _, row_bytes, size_bytes, device, before = BlockCopy(block := make(), 77).descriptor()
    assert (inner, row_bytes, size_bytes) == numbers
    assert (address, device, before) == (block.ctypes.data, 77, 0)


@given(blocks=st.lists(views(), min_size=1, max_size=5), size=st.integers(1, 300), threads=st.integers(1, 4), seed=...)
@examples(60)
def test_several_threads_send_every_byte_once(blocks: list, size: int, threads: int, seed: bool) -> None:
    with simulated_gpu(int(seed)):
        from cqsa_arrays.engine.cuda.transfer import BlockCopy, CopyRequest

        memory = [np.full(view.nbytes + 2, 0xEE, "u1") for _, view in blocks]
        copies = [BlockCopy(view, m.ctypes.data + 1) for (_, view), m in zip(blocks, memory, strict=True)]
        copy_stream, kernels = simulated_cuda.Stream(), simulated_cuda.Stream()
        kernels.rank, seen, begun = -1, [], []  # late, unless they are waited for
        kernels.put(lambda: seen.append(all((m == 0xEE).all() for m in memory)), lambda: bool(begun))
        after, arrived = kernels.record(), simulated_cuda.Event()
        request = CopyRequest(copies, [after], [arrived], size)
        begun.append(True)
        loops = transfers()
        buffers = [staging_of(2 * size) for _ in range(threads)]
        others = [
            threading.Thread(target=request.send, args=(loops, buffer, copy_stream.ptr)) for buffer in buffers[1:]
        ]
        for other in others:
            other.start()
        request.send(loops, buffers[0], copy_stream.ptr, MAX_POLLS)
        assert request.enqueued
        assert arrived.recorded == 1
        arrived.synchronize()
        for other in others:
            other.join()
        assert seen == [True]
        for (_, view), m in zip(blocks, memory, strict=True):
            assert m[1:-1].tobytes() == view.tobytes()
            assert m[0] == m[-1] == 0xEE


@given(block=views(), size=st.integers(1, 300), seed=st.integers(0, 99), waits=...)
@examples(60)
def test_receiving_changes_the_rows_of_the_block_and_nothing_else(
    block: tuple, size: int, seed: int, waits: bool
) -> None:
    base, view = block
    with simulated_gpu(int(seed)):
        from cqsa_arrays.engine.cuda.transfer import BlockCopy

        expected, there = base.copy(), np.full(view.nbytes, 0xEE, "u1")
        places = np.flatnonzero(mark(base, view).view("u1").reshape(-1))
        expected.view("u1").reshape(-1)[places] = 251
        stream, kernels, blocking = simulated_cuda.Stream(), simulated_cuda.Stream(), simulated_cuda.Event(block=True)
        kernels.rank, begun = -1, []  # late, unless they are waited for
        kernels.put(lambda: there.fill(251), lambda: bool(begun))
        ready, copy = kernels.record(), BlockCopy(view, there.ctypes.data)
        begun.append(True)
        if not waits:
            ready.synchronize()
            ready = None
        transfers().receive(copy, staging_of(4 * size), stream.ptr, ready, blocking)
        assert base.tobytes() == expected.tobytes()


def mark(base: np.ndarray, view: np.ndarray) -> np.ndarray:
    """An array like ``base`` with every bit set where ``view`` lies."""
    marks = np.zeros(base.shape, base.dtype)
    offset = view.ctypes.data - base.ctypes.data
    raw = np.ndarray((*view.shape, base.itemsize), "u1", marks.data, offset, (*view.strides, 1))
    raw[...] = 255
    return marks


def test_axis_order_of_received_rows(gpu) -> None:
    from cqsa_arrays.engine.cuda.transfer import BlockCopy

    there = np.arange(3 * 50 * 8, dtype="f4").reshape(3, 50, 8)
    out = np.zeros((50, 3, 9), "f4")
    copy = BlockCopy(out[..., :8].swapaxes(0, 1), there.ctypes.data)
    transfers().receive(copy, staging_of(64), simulated_cuda.Stream().ptr, None, simulated_cuda.Event(block=True))
    np.testing.assert_array_equal(out[..., :8].swapaxes(0, 1), there)
    assert not out[..., 8].any()


@pytest.mark.parametrize("direction", ["send", "receive"])
def test_a_driver_error_is_raised_and_no_copy_follows(gpu, direction, capfd) -> None:
    from cqsa_arrays.engine.cuda.transfer import BlockCopy, CopyRequest

    block, there = np.ones((1, 100, 4), "f4"), np.zeros(1600, "u1")
    buffer = staging_of(64)
    buffer.receive_descriptor[2:] = buffer.send_descriptor[2:] = 10**6  # no such events
    copy, stream = BlockCopy(block, there.ctypes.data), simulated_cuda.Stream()
    if direction == "send":
        call = partial(CopyRequest([copy], [], [], 32).send, transfers(), buffer, stream.ptr)
    else:
        call = partial(transfers().receive, copy, buffer, stream.ptr, None, simulated_cuda.Event(block=True))
    with pytest.raises(driver_error(), match="719"):
        call()
    stream.synchronize()
    assert not there.any()
    assert (block == 1).all()
    assert capfd.readouterr().err.count("KeyError") == 1


def test_a_request_whose_arrival_cannot_be_recorded_is_not_enqueued(gpu) -> None:
    from cqsa_arrays.engine.cuda.transfer import BlockCopy, CopyRequest

    block, there, arrived = np.ones((1, 100, 4), "f4"), np.zeros(1600, "u1"), simulated_cuda.Event()
    request = CopyRequest([BlockCopy(block, there.ctypes.data)], [], [arrived], 32)
    request._arrived[0] = 10**6  # no such event
    with pytest.raises(driver_error(), match="719"):
        request.send(transfers(), staging_of(64), simulated_cuda.Stream().ptr)
    assert not request.enqueued


def test_a_stopped_request_copies_nothing(gpu) -> None:
    from cqsa_arrays.engine.cuda.transfer import BlockCopy, CopyRequest

    there, stream = np.zeros(1600, "u1"), simulated_cuda.Stream()
    request = CopyRequest([BlockCopy(np.ones((1, 100, 4), "f4"), there.ctypes.data)], [], [], 32)
    request.stop()
    request.send(transfers(), staging_of(64), stream.ptr)
    stream.synchronize()
    assert not request.enqueued
    assert not there.any()
