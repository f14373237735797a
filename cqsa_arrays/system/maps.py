"""Buffers whose memory returns to the system when they are freed."""

from __future__ import annotations

import errno
import math
import mmap
from typing import Any

import numpy as np

from .units import format_bytes

CACHE_LINE_BYTES = 64


def allocate(shape: int | tuple[int, ...], dtype: Any) -> np.ndarray:
    """Allocate a zeroed, page-aligned array in a memory map of its own.

    Arrays of a few MiB from the C heap leave holes in it when they are freed: 3 MiB were seen with a budget of 20 MiB.
    A buffer in its own map uses only its own size, and nothing once it is freed. Page-aligned data of a file are also
    read into it twice as fast as into a large NumPy array, which begins 16 bytes after a page. Raises MemoryError if
    the system refuses the memory, for example because of a limit on this process.

    >>> allocate((2, 3), "float32").sum()
    np.float32(0.0)
    """
    count = int(math.prod(shape) if isinstance(shape, (tuple, list)) else shape)
    size_bytes = max(1, count * np.dtype(dtype).itemsize)
    try:
        pages = mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    except OSError as error:
        if error.errno != errno.ENOMEM:
            raise
        raise MemoryError(f"the system refused {format_bytes(size_bytes)} of memory") from error
    if hasattr(mmap, "MADV_HUGEPAGE"):  # one page fault per 2 MiB instead of 512
        pages.madvise(mmap.MADV_HUGEPAGE)
    return np.frombuffer(pages, dtype, count).reshape(shape)


def heap_bytes(count: int) -> np.ndarray:
    """Return bytes for one short read, for which the page faults of a new map would cost more than the read.

    They begin at a cache line: the system copies slowly to other addresses.
    """
    buffer = np.empty(count + CACHE_LINE_BYTES, np.uint8)
    return buffer[-buffer.ctypes.data % CACHE_LINE_BYTES :][:count]


def check_address_space(size_bytes: int) -> None:
    """Raise MemoryError if a limit on addresses (``ulimit -v``) leaves less than ``size_bytes``.

    Nothing stays allocated. Shared libraries, and what allocators reserve for threads, count towards this limit but are
    not requested through ``allocate``.
    """
    try:
        mmap.mmap(-1, size_bytes, flags=mmap.MAP_SHARED | mmap.MAP_ANONYMOUS, prot=mmap.PROT_READ).close()
    except OSError as error:
        if error.errno != errno.ENOMEM:
            raise
        raise MemoryError(f"the system refused {format_bytes(size_bytes)} of address space (ulimit -v)") from error
