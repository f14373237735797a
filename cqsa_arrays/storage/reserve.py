"""Allocate disk space before it is written, so that a full disk is detected before the work and not during it."""

from __future__ import annotations

import errno
import os
import shutil

from ..system.errors import StorageError
from ..system.units import format_bytes
from .dtypes import SLICE_BYTES

_NO_RESERVATION = (errno.EINVAL, errno.EOPNOTSUPP, errno.ENOSYS)


def no_room(path: str, needed_bytes: int, error: Exception) -> StorageError:
    """The error for a file of ``needed_bytes`` that cannot be allocated."""
    folder = os.path.dirname(path) or "."
    free = shutil.disk_usage(folder).free
    return StorageError(
        f"{path}: cannot be allocated: {error}. It needs {format_bytes(needed_bytes)}; {format_bytes(free)} are free"
        f" on the disk of {os.path.abspath(folder)}. Free some space, or write to another disk."
    )


def reserve(descriptor: int, start: int, stop: int) -> None:
    """Allocate disk space for the bytes from ``start`` to ``stop`` of an open file. Raises OSError if the disk is full.

    Writes zeros if the system cannot reserve space.
    """
    if stop > start and hasattr(os, "posix_fallocate"):
        try:
            return os.posix_fallocate(descriptor, start, stop - start)
        except OSError as error:
            if error.errno not in _NO_RESERVATION:
                raise
    zeros = bytes(SLICE_BYTES)
    os.lseek(descriptor, start, os.SEEK_SET)
    while start < stop:
        start += os.write(descriptor, zeros[: stop - start])
