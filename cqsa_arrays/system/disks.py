"""File systems: tell their kinds apart, sync and remove names, and mark files on local disks as in use."""

from __future__ import annotations

import fcntl
import os
import re
import struct
from contextlib import suppress

# Other file systems may be shared between machines. These cache names, and their locks can hang or stay private.
LOCAL_FILE_SYSTEMS = frozenset((
    "bcachefs", "btrfs", "exfat", "ext2", "ext3", "ext4", "f2fs", "jfs", "ntfs3", "overlay", "ramfs", "tmpfs", "vfat",
    "xfs", "zfs",
))  # fmt: skip
# struct flock of 64-bit Linux: type, whence, start, length, process.
_FLOCK = struct.Struct("hhqqi4x")


def file_system(path: str) -> str:
    """Return the type of the file system of ``path``, which need not exist, such as "ext4"; "" if it is unknown."""
    path, longest, kind = os.path.join(os.path.realpath(path), ""), "", ""
    with suppress(OSError, ValueError), open("/proc/self/mounts", errors="surrogateescape") as mounts:
        for _, escaped, own_kind, *_ in map(str.split, mounts):
            point = os.path.join(mount_point(escaped), "")
            if path.startswith(point) and len(point) >= len(longest):
                longest, kind = point, own_kind
    return kind


def mount_point(escaped: str) -> str:
    """Decode a path in the system's tables of mounts, in which spaces and backslashes are octal escapes."""
    return re.sub(r"\\([0-7]{3})", lambda octal: chr(int(octal[1], 8)), escaped)


def is_local(path: str) -> bool:
    """Whether ``path`` is known to lie on a disk of this machine."""
    return file_system(path) in LOCAL_FILE_SYSTEMS


def sync_directory(path: str) -> None:
    """Make the names in the directory ``path`` survive a power loss."""
    directory = os.open(path or ".", os.O_RDONLY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)


def remove_if_present(*paths: str) -> None:
    """Remove files in this order. Another process may have been first, or the reply of a file server lost."""
    for path in paths:
        with suppress(FileNotFoundError):
            os.remove(path)


def mark_in_use(descriptor: int, path: str) -> bool:
    """Lock the open file until it is closed or the process dies. Return False if its disk is not local.

    This kind of lock is seen by other threads and containers, and does not keep HDF5 from opening the file.
    """
    with suppress(OSError, AttributeError):
        if is_local(path):
            fcntl.fcntl(descriptor, fcntl.F_OFD_SETLK, _FLOCK.pack(fcntl.F_WRLCK, 0, 0, 1, 0))
            return True
    return False


def is_in_use(path: str) -> bool | None:
    """Whether a live process has called ``mark_in_use`` for the file; None if that cannot be known."""
    with suppress(OSError, AttributeError):
        if is_local(path):
            with open(path, "rb") as file:
                holder = fcntl.fcntl(file, fcntl.F_OFD_GETLK, _FLOCK.pack(fcntl.F_WRLCK, 0, 0, 1, 0))
            return bool(_FLOCK.unpack(holder)[0] != fcntl.F_UNLCK)
    return None
