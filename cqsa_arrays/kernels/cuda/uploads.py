"""Copies tables from the host on the current stream, and keeps them alive until the stream has read them."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import NamedTuple

import cupy
import numpy as np

from ...system.cupy_internals import is_page_locking_refused, runtime_error

# CUDA copies this much from pageable memory asynchronously. Before a larger copy, it may wait for the stream.
MAX_PAGEABLE_BYTES = 64 << 10
# A loop of calls runs ahead of its stream. It waits if the tables of its earlier calls take more than this.
MAX_PENDING_BYTES = 64 << 20


class _Pending(NamedTuple):
    """The ``owner`` of tables of this size, and an ``event`` that follows their copies."""

    owner: object
    size_bytes: int
    event: cupy.cuda.Event


@dataclass(slots=True)
class _Queue:
    """What a stream has yet to read: by the id of the owner, and oldest first."""

    entries: dict[int, _Pending] = field(default_factory=dict)
    size_bytes: int = 0

    def add(self, entry: _Pending) -> None:
        self.remove(entry.owner)  # the new event also follows its earlier copies
        self.entries[id(entry.owner)] = entry
        self.size_bytes += entry.size_bytes

    def remove(self, owner: object) -> None:
        entry = self.entries.pop(id(owner), None)
        if entry is not None:
            self.size_bytes -= entry.size_bytes

    @property
    def oldest(self) -> _Pending:
        return next(iter(self.entries.values()))


# By thread, device and stream. With a single queue, a busy stream would hold back the tables of all others.
_QUEUES: dict[tuple[int, int, int], _Queue] = {}
_lock = threading.Lock()
_SOURCES: ContextVar[dict[int, np.ndarray] | None] = ContextVar("sources", default=None)


def staging_bytes(size_bytes: int) -> np.ndarray:
    """Return new bytes on the host from which a copy does not wait, unless no more memory can be page-locked.

    They come from CuPy's pool, because freeing page-locked memory would wait for the device.
    """
    if size_bytes > MAX_PAGEABLE_BYTES:
        try:
            return np.frombuffer(cupy.cuda.alloc_pinned_memory(size_bytes), np.uint8, size_bytes)
        except runtime_error() as error:
            if not is_page_locking_refused(error):
                raise
    return np.empty(size_bytes, np.uint8)


def pooled_size(size_bytes: int) -> int:
    """Return the memory that ``staging_bytes`` takes. CuPy's pool rounds up to a power of two."""
    return size_bytes if size_bytes <= MAX_PAGEABLE_BYTES else 1 << (size_bytes - 1).bit_length()


def copy_from_host(source: np.ndarray, address: int) -> None:
    """Start copying a contiguous array. It must live until that is done, which ``keeping_sources`` ensures."""
    sources = _SOURCES.get()
    if sources is not None:
        sources[id(source)] = source
    runtime = cupy.cuda.runtime
    stream = cupy.cuda.get_current_stream()
    runtime.memcpyAsync(address, source.ctypes.data, source.nbytes, runtime.memcpyHostToDevice, stream.ptr)


def set_and_wait(target: cupy.ndarray, source: np.ndarray) -> None:
    """Copy ``source`` to a contiguous array, and wait. ``target.set`` alone does not keep its source alive."""
    contiguous = np.ascontiguousarray(source)
    target.set(contiguous)
    cupy.cuda.get_current_stream().synchronize()


@contextmanager
def keeping_sources() -> Iterator[None]:
    """Keep the sources of all copies within this block until they are done, also after an error."""
    sources: dict[int, np.ndarray] = {}
    token = _SOURCES.set(sources)
    try:
        yield
    finally:
        _SOURCES.reset(token)
        if sources:
            keep_until_copied(sources, sum(source.nbytes for source in sources.values()))


def keep_until_copied(owner: object, size_bytes: int) -> None:
    """Keep the ``owner`` of ``size_bytes`` on the host until the current stream has done what is on it now."""
    stream = cupy.cuda.get_current_stream()
    event = cupy.cuda.Event(disable_timing=True)
    event.record(stream)
    # The default stream of each thread has the same handle.
    key = threading.get_ident(), cupy.cuda.runtime.getDevice(), stream.ptr
    with _lock:
        _drop_copied()
        queue = _QUEUES.setdefault(key, _Queue())
        queue.add(_Pending(owner, size_bytes, event))
    while True:
        with _lock:
            if queue.size_bytes - size_bytes <= MAX_PENDING_BYTES:
                return
            oldest = queue.oldest
        oldest.event.synchronize()
        with _lock:
            queue.remove(oldest.owner)


def _drop_copied() -> None:
    for key, queue in list(_QUEUES.items()):
        while queue.entries and queue.oldest.event.done:
            queue.remove(queue.oldest.owner)
        if not queue.entries:
            del _QUEUES[key]
