"""Read a file through windows of a memory map.

Touching a mapped page of a file that was truncated, or of a failing disk, ends the process with SIGBUS. So no code of
this process touches one: the system copies from the window (``process_vm_readv``), and returns an error instead.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import sys
from ctypes import c_int, c_int64, c_size_t, c_ssize_t, c_ulong, c_void_p

import numpy as np

from ..system.disks import file_system
from ..system.forks import once
from .rawfile import RawFile

# On network file systems page faults are slow, and ZFS would cache mapped data twice.
MAP_FILE_SYSTEMS = frozenset((
    "bcachefs", "btrfs", "erofs", "ext2", "ext3", "ext4", "f2fs", "overlay", "ramfs", "squashfs", "tmpfs", "xfs",
))  # fmt: skip
_MAP_FIXED, _MAP_FAILED = 0x10, c_void_p(-1).value


@once
def _c_library() -> ctypes.CDLL | None:
    """Return the C library, if it has the calls and this process may make them: sandboxes forbid some."""
    if sys.platform != "linux" or ctypes.sizeof(c_void_p) != 8:
        return None
    if not hasattr(libc := ctypes.CDLL(None), "process_vm_readv"):
        return None
    libc.mmap.argtypes, libc.mmap.restype = (c_void_p, c_size_t, c_int, c_int, c_int, c_int64), c_void_p
    libc.munmap.argtypes, libc.madvise.argtypes = (c_void_p, c_size_t), (c_void_p, c_size_t, c_int)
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


class MappedReader:
    """Reads ``file`` through a window of at most ``window_bytes`` for each thread that is reading. Needs ``can_map``.

    A window slides over the file: mapping the next range in its place releases the pages of the last. In a map of the
    whole file, one fault could make 2 MiB resident, and page tables would grow with the file.
    """

    def __init__(self, file: RawFile, window_bytes: int) -> None:
        libc = _c_library()
        assert libc is not None, "this system cannot copy from a map"
        self._libc, self._file = libc, file
        self._window_bytes = max(1, window_bytes // mmap.PAGESIZE) * mmap.PAGESIZE
        self._idle: list[int] = []  # addresses of windows without resident pages

    def read_into(self, array: np.ndarray, position: int) -> None:
        """Do what ``RawFile.read_into`` does. After any failure that one repeats the read, and names the error."""
        end = position + array.nbytes
        # The rest of the last page of a file reads as zeros. Its size changes before its pages do.
        if self._copied(array.ctypes.data, position, end) and self._reaches(end):
            self._file.count_read(array.nbytes)
        else:
            self._file.read_into(array, position)

    def _reaches(self, end: int) -> bool:
        try:
            return os.fstat(self._file.descriptor).st_size >= end
        except OSError:
            return False

    def _copied(self, target: int, position: int, end: int) -> bool:
        """Copy the bytes from ``position`` to ``end`` to the address ``target``. Return whether that worked."""
        try:
            window: int | None = self._idle.pop()
        except IndexError:
            window = None
        try:
            for start in range(position - position % mmap.PAGESIZE, end, self._window_bytes):
                if (window := self._slide(window, start)) is None:
                    return False
                first, stop = max(start, position), min(start + self._window_bytes, end)
                if not _copy(self._libc, target + first - position, window + first - start, stop - first):
                    return False
            return True
        finally:
            if window is not None:
                self._libc.madvise(window, self._window_bytes, mmap.MADV_DONTNEED)
                self._idle.append(window)

    def _slide(self, window: int | None, start: int) -> int | None:
        """Map the file from ``start`` on in place of ``window``, or anywhere, and return the address.

        After a failure, return None. The old addresses are then given up, because they may belong to others.
        """
        flags = mmap.MAP_SHARED | (0 if window is None else _MAP_FIXED)
        address = self._libc.mmap(window, self._window_bytes, mmap.PROT_READ, flags, self._file.descriptor, start)
        return None if address == _MAP_FAILED else address

    def close(self) -> None:
        """Unmap the windows, once all reads have ended. The file stays open."""
        while self._idle:
            self._libc.munmap(self._idle.pop(), self._window_bytes)
