"""The modification times by which a job notices an edit of an input that it has no full hash of."""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

from ...system.platforms import host
from ..zarr.store import ZARR_METADATA, statuses_below

_INODE_LIMIT = 2**64


class FileTime(NamedTuple):
    """The inode and modification time of a file. A folder has the newest time of anything in it."""

    path: str
    inode: int
    mtime_ns: int


def file_times(paths: Iterable[str]) -> tuple[FileTime, ...]:
    """Return the times of those ``paths`` that exist. The metadata file of a Zarr array stands for its folder."""
    times = []
    for path in paths:
        with suppress(OSError):  # whoever reads the file reports that
            status = os.stat(path)
            below = statuses_below(folder_or_file(path))
            mtime_ns = max((other.st_mtime_ns for other in below), default=status.st_mtime_ns)
            times.append(FileTime(path, status.st_ino % _INODE_LIMIT, mtime_ns))
    return tuple(times)


def folder_or_file(path: str) -> str:
    """Return the folder of a Zarr array for its metadata file, and any other path as it is."""
    return os.path.dirname(path) if os.path.basename(path) in ZARR_METADATA else path


def modified_files(before: Sequence[FileTime], now: Sequence[FileTime]) -> list[FileTime]:
    """Return the files of ``now`` that had another time ``before``.

    A file is known by its path, or by its position and inode if it was moved. A copy is left out, although it may have
    the inode of another file that was deleted since.
    """
    by_path = {file.path: file for file in before}
    by_inode = {(position, file.inode): file for position, file in enumerate(before) if file.inode}
    modified = []
    for position, file in enumerate(now):
        earlier = by_path.get(file.path) or by_inode.get((position, file.inode))
        if earlier is not None and earlier.mtime_ns != file.mtime_ns:
            modified.append(file)
    return modified


def sync_files(paths: Iterable[str]) -> None:
    """Write back the dirty pages of files, so that the next write through a memory map changes their times.

    Linux sets the time when a clean page is written to. Zarr does not write through maps.
    """
    for path in paths:
        if os.path.isdir(folder_or_file(path)):
            continue
        with suppress(OSError):  # a read-only disk may sync no file
            descriptor = host.open_file(path, os.O_RDONLY)
            try:
                host.sync_file(descriptor)
            finally:
                os.close(descriptor)
