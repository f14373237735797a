"""Allocate disk space before it is written, so that a full disk is detected before the work and not during it."""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from ..system.disks import sync_directory
from ..system.errors import StorageError
from ..system.units import format_bytes
from .dtypes import SLICE_BYTES

_NO_RESERVATION = (errno.EINVAL, errno.EOPNOTSUPP, errno.ENOSYS)


@contextmanager
def new_file(path: str, needed_bytes: int, *, sync: bool) -> Iterator[int]:
    """Create the file ``path`` and yield its descriptor; then ``sync`` it and its name.

    After an error or an interrupt, the file is removed. Errors of the disk are raised as ``no_room``.
    """
    try:
        with ExitStack() as undo:
            descriptor = os.open(path, os.O_CREAT | os.O_EXCL | os.O_RDWR, 0o666)
            undo.callback(os.remove, path)  # O_EXCL ensures that the file is ours
            try:
                yield descriptor
                if sync:
                    os.fsync(descriptor)
                    sync_directory(os.path.dirname(path))
            finally:
                os.close(descriptor)
            undo.pop_all()
    except (OSError, RuntimeError) as error:  # h5py reports a full disk on closing as a RuntimeError
        raise no_room(path, needed_bytes, error) from error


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
