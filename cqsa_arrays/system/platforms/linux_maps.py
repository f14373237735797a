"""Copy from a mapped file on Linux. The system does it (``process_vm_readv``), and reports unreadable pages."""

from __future__ import annotations

import ctypes
import mmap
import os
from ctypes import c_int, c_int64, c_size_t, c_ssize_t, c_ulong, c_void_p
from functools import cache

_MAP_FAILED = c_void_p(-1).value


@cache
def _c_library() -> ctypes.CDLL | None:
    """Return the C library, if it has the calls and this process may make them: sandboxes forbid some."""
    libc = ctypes.CDLL(None)
    if ctypes.sizeof(c_void_p) != 8 or not hasattr(libc, "process_vm_readv"):
        return None
    libc.mmap.argtypes = (c_void_p, c_size_t, c_int, c_int, c_int, c_int64)
    libc.mmap.restype = c_void_p
    libc.munmap.argtypes = c_void_p, c_size_t
    libc.process_vm_readv.argtypes = c_int, c_void_p, c_ulong, c_void_p, c_ulong, c_ulong
    libc.process_vm_readv.restype = c_ssize_t
    # Test the call by copying the second byte of ``probe`` to the first.
    probe = (ctypes.c_uint8 * 2)(0, 1)
    address = ctypes.addressof(probe)
    return libc if _copy(libc, address, address + 1, 1) and probe[0] == 1 else None


def _copy(libc: ctypes.CDLL, target: int, source: int, size_bytes: int) -> bool:
    """Copy between two addresses. Return False if a page cannot be read."""
    iovec = c_size_t * 2
    copied = libc.process_vm_readv(os.getpid(), iovec(target, size_bytes), 1, iovec(source, size_bytes), 1, 0)
    return copied == size_bytes


def can_copy_from_map() -> bool:
    return _c_library() is not None


def copy_from_map(descriptor: int, position: int, size_bytes: int, target: int) -> bool:
    libc = _c_library()
    if libc is None:
        return False
    page_offset = position % mmap.PAGESIZE
    address = libc.mmap(
        None, page_offset + size_bytes, mmap.PROT_READ, mmap.MAP_SHARED, descriptor, position - page_offset
    )
    if address == _MAP_FAILED:
        return False
    try:
        return _copy(libc, target, address + page_offset, size_bytes)
    finally:
        libc.munmap(address, page_offset + size_bytes)
