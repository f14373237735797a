"""Memory of a run on a GPU: one device allocation, cut into the plan's buffers, and page-locked staging buffers."""

from __future__ import annotations

import queue
import threading
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import cupy
import numpy as np

from ...planner import Buffer
from ...planner.buffers import OUTPUT_SLOTS, STAGING_BUFFERS, STAGING_BYTES
from ...planner.sizes import DEVICE_ALIGNMENT, aligned
from ...system.arithmetic import ceil_div
from ...system.caches import lazy_attribute
from ...system.cupy_internals import is_out_of_memory, is_page_locking_refused, pool_error, runtime_error
from ...system.devices import describe_gpu
from ...system.errors import DeviceError, DeviceMemoryError, PageLockError
from ...system.gpu_scope import USE_THE_CPU, release_device_caches
from ...system.limits import available_bytes
from ...system.units import format_bytes
from ...system.waits import wait_until

# The driver allocates, too: the code of kernels, and the local memory of their threads.
_DRIVER_BYTES = 1 << 30
# The driver takes memory from the device in pages of this size.
_PAGE_BYTES = 2 << 20


def make_room(size_bytes: int) -> None:
    """Return idle blocks of CuPy's pools to the current device, unless it has room for ``size_bytes`` without them."""
    for pool in _pools():
        if pool.free_bytes() and _free_bytes() < size_bytes + _DRIVER_BYTES:
            pool.free_all_blocks()


def obtainable_bytes() -> int:
    """Return the free memory of the current device, with the idle blocks of CuPy's pool."""
    return _free_bytes() + max(int(pool.free_bytes()) for pool in _pools())


def _free_bytes() -> int:
    """Return the free memory of the current device. If it shares the RAM, CUDA counts the page cache as used."""
    free_bytes = int(cupy.cuda.runtime.memGetInfo()[0])
    if describe_gpu(cupy.cuda.runtime.getDevice()).shares_ram:
        return max(free_bytes, available_bytes())
    return free_bytes


def _pools() -> list[Any]:
    """Return CuPy's default memory pool, and the user's own if one is in use."""
    pools = cupy.get_default_memory_pool(), getattr(cupy.cuda.get_allocator(), "__self__", None)
    return [pool for pool in pools if isinstance(pool, (cupy.cuda.MemoryPool, cupy.cuda.MemoryAsyncPool))]


def allocate_device(size_bytes: int, purpose: str) -> cupy.cuda.MemoryPointer:
    """Return memory of the current device that any stream may use. Raises DeviceMemoryError, which names ``purpose``.

    CuPy's pool would keep the memory after the run, so it is the last resort. It may have room that ``make_room``
    could not release: the idle part of a block of which another part is in use.
    """
    make_room(size_bytes)
    memory = _from_driver(size_bytes)
    if memory is None:
        release_device_caches(cupy.cuda.runtime.getDevice())
        memory = _from_driver(size_bytes)
    if memory is not None:
        return memory
    pool = max(_pools(), key=lambda pool: pool.free_bytes())
    idle_bytes = pool.free_bytes()
    if idle_bytes >= size_bytes:
        with suppress(pool_error()):
            memory = pool.malloc(size_bytes)
            cupy.cuda.get_current_stream().synchronize()  # its previous owner may still have work there
            return memory
        idle_bytes = size_bytes // 2  # the idle memory is fragmented, but a smaller plan may fit one piece
    raise _refusal(purpose, size_bytes, idle_bytes)


def _from_driver(size_bytes: int) -> cupy.cuda.MemoryPointer | None:
    """Return new memory of the current device; None if it has too little."""
    try:
        return cupy.cuda.MemoryPointer(cupy.cuda.Memory(size_bytes), 0)
    except runtime_error() as error:
        if not is_out_of_memory(error):
            raise
    return None


def _refusal(purpose: str, size_bytes: int, idle_bytes: int) -> DeviceMemoryError:
    """Return the error for a refused allocation. Its ``free_bytes``, which are fewer, bound the next plan."""
    reported_bytes = _free_bytes()
    need = f"memory: {purpose} needs {format_bytes(size_bytes)}"
    if reported_bytes < size_bytes:
        free_bytes = max(reported_bytes, idle_bytes)
        return DeviceMemoryError(f"{need}, but the device has {format_bytes(free_bytes)} free.", free_bytes)
    pages = ceil_div(size_bytes, _PAGE_BYTES)
    message = (
        f"{need}, which takes {format_bytes(pages * _PAGE_BYTES)} in the driver's pages. The device has"
        f" {format_bytes(reported_bytes)} free, but the driver keeps too much of that for itself."
    )
    return DeviceMemoryError(message, max((pages - 1) * _PAGE_BYTES, idle_bytes))


class Arena:
    """One allocation on the current device, cut into arrays. Nothing else of a run allocates device memory.

    After the ``with`` block, the memory is freed with the last array. After an error it is freed at once: a traceback
    holds the arrays, and a notebook holds the traceback.
    """

    def __init__(self) -> None:
        # Every array refers to this list, which holds the allocation. Emptying the list frees the memory at once.
        self._owner: list[Any] = []
        self._size = self._used = 0

    def __enter__(self) -> Arena:
        return self

    def __exit__(self, error_type: type | None, *_: object) -> None:
        if error_type is not None:
            self._owner.clear()
        self._owner = []

    def allocate(self, size_bytes: int) -> None:
        """Allocate ``size_bytes``; call it once. Raises DeviceMemoryError if the device has less memory free."""
        self._size = max(size_bytes, DEVICE_ALIGNMENT)
        self._owner = [allocate_device(self._size, "the plan")]

    def take(self, buffer: Buffer) -> list[Any]:
        """Return the slots of ``buffer`` as uninitialised arrays."""
        if not buffer.size_bytes:
            return []
        if self._used + buffer.size_bytes > self._size:
            raise AssertionError(f"{buffer.name}: {buffer.size_bytes} bytes do not fit the plan's memory table")
        start = self._owner[0]
        memory = cupy.cuda.UnownedMemory(start.ptr + self._used, buffer.size_bytes, self._owner, start.device_id)
        self._used += aligned(buffer.size_bytes)
        return list(cupy.ndarray(buffer.shape, np.dtype(buffer.dtype), memptr=cupy.cuda.MemoryPointer(memory, 0)))


def allocate_pinned(size_bytes: int) -> np.ndarray:
    """Return new page-locked bytes. Raises PageLockError if the system refuses them.

    CuPy's pool is not used, because it never shrinks.
    """
    try:
        memory = cupy.cuda.PinnedMemory(size_bytes)
    except runtime_error() as error:
        if not is_page_locking_refused(error):
            raise
        message = (
            f"the system refuses {format_bytes(size_bytes)} of page-locked memory in RAM, through which data passes to"
            " and from the GPU. WSL2 and Docker Desktop allow little of it: close other programs that use the GPU. "
        )
        raise PageLockError(message, USE_THE_CPU) from error  # no DeviceMemoryError: a smaller plan would need it too
    return np.frombuffer(cupy.cuda.PinnedMemoryPointer(memory, 0), np.uint8, size_bytes)


def try_pinned(size_bytes: int) -> np.ndarray | None:
    """Return new page-locked bytes; None if the system refuses them."""
    try:
        return allocate_pinned(size_bytes)
    except DeviceError:
        return None


# Slots of a staging buffer for copies from the device: some are filled while others are emptied. Copies to the device
# use two larger slots, because each costs three driver calls and the driver has one lock for all threads.
STAGING_SLOTS = 4


class StagingBuffer:
    """A page-locked buffer through which data passes between host arrays and the device, slot by slot.

    ``done`` has one event for each slot, recorded after the last copy that uses the slot. ``native`` reads
    ``receive_descriptor`` (``STAGING_SLOTS`` slots) and ``send_descriptor`` (two slots). A copy that spans several
    slots records only the first event: the compiled loops start with the first slot and wait for its event.
    """

    def __init__(self, memory: np.ndarray) -> None:
        self.memory = memory
        self.done = tuple(cupy.cuda.Event(disable_timing=True) for _ in range(STAGING_SLOTS))
        address = memory.ctypes.data
        events = [event.ptr for event in self.done]
        self.receive_descriptor = np.array([address, memory.size // STAGING_SLOTS, *events], np.int64)
        self.send_descriptor = np.array([address, memory.size // 2, *events[:: STAGING_SLOTS // 2]], np.int64)

    def wait(self) -> None:
        """Wait until no copy uses the buffer."""
        for event in self.done:
            event.synchronize()

    @lazy_attribute
    def stream(self) -> cupy.cuda.Stream:
        """Its high-priority stream for finished rows. Queued behind other launches, they would hold their states."""
        return cupy.cuda.Stream(non_blocking=True, priority=-1)

    @lazy_attribute
    def blocking_event(self) -> cupy.cuda.Event:
        """An event on which a thread sleeps while it waits for a kernel, leaving its processor to the copy threads."""
        return cupy.cuda.Event(block=True, disable_timing=True)


# Buffers of earlier runs, kept by device number for the next run. Page-locking a buffer takes about a millisecond,
# longer than filling it, and creating its events takes Python time just when all threads start. All have the same size;
# at most as many are kept as one run uses.
_SPARE: defaultdict[int, queue.LifoQueue[StagingBuffer]] = defaultdict(
    lambda: queue.LifoQueue(STAGING_BUFFERS + OUTPUT_SLOTS)
)


class StagingPool:
    """Lends at most ``count`` staging buffers of the current device. Copies of an earlier borrower may still use them.

    A buffer is made by the first thread that needs it. It has ``STAGING_BYTES``, or ``buffer_bytes`` if that is more.
    """

    def __init__(self, count: int, buffer_bytes: int) -> None:
        self.buffer_bytes = buffer_bytes
        self._device = cupy.cuda.Device()
        self._free: queue.SimpleQueue[StagingBuffer] = queue.SimpleQueue()
        self._count = count
        self._loans = threading.Semaphore(count)
        self._spare = _SPARE[self._device.id] if buffer_bytes <= STAGING_BYTES else queue.LifoQueue()

    @contextmanager
    def lent(self) -> Iterator[StagingBuffer]:
        """Lend a buffer; if all are lent, wait for one."""
        wait_until(self._loans.acquire)
        try:
            buffer = self._unused()
            try:
                yield buffer
            finally:
                self._free.put(buffer)
        finally:
            self._loans.release()

    def fill(self) -> None:
        """Make all buffers now, before other uses take the page-locked memory that the system allows.

        No buffer may be lent. Raises DeviceError if the system refuses one.
        """
        buffers = [self._unused() for _ in range(self._count)]
        for buffer in buffers:
            self._free.put(buffer)

    def _unused(self) -> StagingBuffer:
        for buffers in self._free, self._spare:
            with suppress(queue.Empty):
                return buffers.get_nowait()
        with self._device:
            return StagingBuffer(allocate_pinned(max(STAGING_BYTES, self.buffer_bytes)))

    def close(self) -> None:
        """Keep the buffers for later runs; every copy must be done."""
        with suppress(queue.Empty, queue.Full):
            while True:
                self._spare.put_nowait(self._free.get_nowait())
