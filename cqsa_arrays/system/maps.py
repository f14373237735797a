"""Buffers whose memory returns to the system when they are freed."""

from __future__ import annotations

import errno
import math
import mmap
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import numpy as np

from .platforms import host
from .units import format_bytes

CACHE_LINE_BYTES = 64
# The heap of each thread may keep this much for the rest of the process.
MAX_KEPT_HEAP_BYTES = 32 << 20


def allocate(shape: int | tuple[int, ...], dtype: Any) -> np.ndarray:
    """Allocate a zeroed, page-aligned array in a memory map of its own.

    Arrays of a few MiB leave holes in the C heap when they are freed: 3 MiB with a budget of 20 MiB. A buffer in its
    own map uses only its own size, and nothing once it is freed. Also, page-aligned data of a file are read into it
    twice as fast as into a large NumPy array, which begins 16 bytes after a page boundary.

    Raises MemoryError if the system refuses the memory, for example because of a limit on this process.

    >>> allocate((2, 3), "float32").sum()
    np.float32(0.0)
    """
    count = int(math.prod(shape) if isinstance(shape, (tuple, list)) else shape)
    size_bytes = max(1, count * np.dtype(dtype).itemsize)
    with _as_memory_error(size_bytes, "memory"):
        pages = host.private_pages(size_bytes)
    advise(pages, "MADV_HUGEPAGE", 0, len(pages))  # one page fault per 2 MiB instead of 512
    return np.frombuffer(pages, dtype, count).reshape(shape)


def advise(pages: mmap.mmap, advice: str, start: int, size_bytes: int) -> None:
    """Give the system ``advice``, such as "MADV_WILLNEED", about some bytes of a map. Failures are ignored.

    A kernel may be built without huge pages, a sandbox may forbid the call, and locked pages cannot be released.
    """
    if hasattr(mmap, advice):
        with suppress(OSError):
            pages.madvise(getattr(mmap, advice), start, size_bytes)


def heap_bytes(count: int) -> np.ndarray:
    """Return bytes for one short read, for which the page faults of a new map would cost more than the read.

    They begin at a cache line: the system copies slowly to other addresses.
    """
    buffer = np.empty(count + CACHE_LINE_BYTES, np.uint8)
    start = -buffer.ctypes.data % CACHE_LINE_BYTES
    return buffer[start : start + count]


def keep_freed_heap(size_bytes: int) -> None:
    """Let the C heap keep ``size_bytes`` of freed memory, for a loop whose temporaries would fault in every round.

    glibc keeps twice the largest block that has been freed. This block is never touched.
    """
    np.empty(min(size_bytes, MAX_KEPT_HEAP_BYTES) // 2, np.uint8)


def check_address_space(size_bytes: int) -> None:
    """Raise MemoryError if a limit on addresses (``ulimit -v``) leaves less than ``size_bytes``.

    Nothing stays allocated. Shared libraries, and what allocators reserve for threads, count towards this limit but are
    not requested through ``allocate``.
    """
    with _as_memory_error(size_bytes, "address space (ulimit -v)"):
        host.try_addresses(size_bytes)


@contextmanager
def _as_memory_error(size_bytes: int, what: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno != errno.ENOMEM:
            raise
        raise MemoryError(f"the system refused {format_bytes(size_bytes)} of {what}") from error
