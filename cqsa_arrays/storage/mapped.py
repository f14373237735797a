"""Read a file through windows of a memory map.

Touching a mapped page of a file that was truncated, or of a failing disk, ends the process with SIGBUS. So no code of
this process touches one: the system copies from the window (``process_vm_readv``), and returns an error instead.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import sys
from contextlib import suppress
from ctypes import c_int, c_int64, c_size_t, c_ssize_t, c_ulong, c_void_p

import numpy as np

from ..scoring.ranges import Range
from ..system.disks import file_system
from ..system.forks import once
from .rawfile import RawFile

# On network file systems page faults are slow, and ZFS would cache mapped data twice.
MAP_FILE_SYSTEMS = frozenset((
    "bcachefs", "btrfs", "erofs", "ext2", "ext3", "ext4", "f2fs", "overlay", "ramfs", "squashfs", "tmpfs", "xfs",
))  # fmt: skip
_MAP_FAILED = c_void_p(-1).value


@once
def _c_library() -> ctypes.CDLL | None:
    """Return the C library, if it has the calls and this process may make them: sandboxes forbid some."""
    if sys.platform != "linux" or ctypes.sizeof(c_void_p) != 8:
        return None
    if not hasattr(libc := ctypes.CDLL(None), "process_vm_readv"):
        return None
    libc.mmap.argtypes, libc.mmap.restype = (c_void_p, c_size_t, c_int, c_int, c_int, c_int64), c_void_p
    libc.munmap.argtypes = c_void_p, c_size_t
    libc.process_vm_readv.argtypes = c_int, c_void_p, c_ulong, c_void_p, c_ulong, c_ulong
    libc.process_vm_readv.restype = c_ssize_t
    probe = np.arange(2, dtype=np.uint8)
    return libc if _copy(libc, probe.ctypes.data, probe.ctypes.data + 1, 1) and probe[0] == 1 else None


def _copy(libc: ctypes.CDLL, target: int, source: int, size_bytes: int) -> bool:
    """Copy between two addresses. Return False if a page cannot be read."""
    vector = c_size_t * 2
    return (
        libc.process_vm_readv(os.getpid(), vector(target, size_bytes), 1, vector(source, size_bytes), 1, 0)
        == size_bytes
    )


def can_map() -> bool:
    """Whether this system can copy from a map without the risk of SIGBUS."""
    return _c_library() is not None


def suits_maps(descriptor: int) -> bool:
    """Whether an open file is on a file system that is known to page well."""
    return file_system(f"/proc/self/fd/{descriptor}") in MAP_FILE_SYSTEMS


def read_mapped(file: RawFile, array: np.ndarray, position: int, window_bytes: int) -> None:
    """Do what ``file.read_into`` does, mapping at most ``window_bytes`` at a time. Needs ``can_map``.

    In a map of the whole file, one fault could make 2 MiB resident, and page tables would grow with the file.
    """
    address, end = array.ctypes.data, position + array.nbytes
    pages = Range(position - position % mmap.PAGESIZE, end).split(max(1, window_bytes // mmap.PAGESIZE) * mmap.PAGESIZE)
    windows = (part & Range(position, end) for part in pages)
    is_copied = all(_copy_window(file.descriptor, window, address + window.start - position) for window in windows)
    with suppress(OSError):
        # The rest of the last page of a file reads as zeros. Its size changes before its pages do.
        if is_copied and os.fstat(file.descriptor).st_size >= end:
            return file.count_read(array.nbytes)
    file.read_into(array, position)  # it names the error


def _copy_window(descriptor: int, window: Range, target: int) -> bool:
    """Copy these bytes of a file to the address ``target``. Return whether that worked."""
    libc, skipped = _c_library(), window.start % mmap.PAGESIZE
    assert libc is not None, "this system cannot copy from a map"
    size_bytes = skipped + len(window)
    address = libc.mmap(None, size_bytes, mmap.PROT_READ, mmap.MAP_SHARED, descriptor, window.start - skipped)
    if address == _MAP_FAILED:
        return False
    try:
        return _copy(libc, target, address + skipped, len(window))
    finally:
        libc.munmap(address, size_bytes)
