"""The rule by which calls and jobs decide whether the file of an input has changed while it was read.

Another size, or other sampled bytes of the elements, prove a change. Other samples of a whole file, or another
modification time, make one possible: a job then compares its full hash, and any job or call that has none is refused.
The change time and the inode prove nothing, because backup programs move them.
"""

from __future__ import annotations

import logging
import os
from contextlib import suppress
from enum import IntEnum
from typing import NamedTuple

from ...scoring.ranges import Range
from ...system.platforms import host
from ..integrity.byte_samples import Samples, sample_bytes
from ..sources.stored_array import StoredArray
from ..zarr.store import ZARR_METADATA, part_statuses

logger = logging.getLogger("cqsa_arrays")


class Change(IntEnum):
    """What the states of a file at two moments show, from the least to the most."""

    NONE = 0
    METADATA = 1
    POSSIBLE = 2
    CERTAIN = 3


class FileState(NamedTuple):
    """The status of a file, and ``samples`` of its bytes if it could be read."""

    size: int
    inode: int
    ctime_ns: int
    mtime_ns: int
    samples: Samples | None = None

    @property
    def is_fully_sampled(self) -> bool:
        return self.samples is not None and self.samples.are_complete

    def change_since(self, before: FileState) -> Change:
        """Return what has happened to the file since it was in the state ``before``."""
        if self.size != before.size:
            return Change.CERTAIN
        if self.samples is not None and before.samples is not None and self.samples != before.samples:
            # Another file may have the same elements in another place.
            return Change.CERTAIN if self.samples.are_elements and self.inode == before.inode else Change.POSSIBLE
        if self.mtime_ns != before.mtime_ns:
            return Change.POSSIBLE
        return Change.NONE if (self.inode, self.ctime_ns) == (before.inode, before.ctime_ns) else Change.METADATA


def status_of_open_file(descriptor: int) -> FileState:
    """Return the state of a file without samples. Raises OSError."""
    status = os.fstat(descriptor)
    return FileState(status.st_size, status.st_ino, status.st_ctime_ns, status.st_mtime_ns)


def state_of_open_file(descriptor: int, elements: Range | None) -> FileState:
    """Return the state of a file that has an input in the bytes ``elements``, if in one piece. Raises OSError."""
    state = status_of_open_file(descriptor)
    with suppress(OSError):  # as under a lock of Windows
        return state._replace(samples=sample_bytes(descriptor, elements, state.size))
    return state


def state_at(path: str) -> FileState:
    """Return the state of a file without samples. Raises OSError.

    Its times are the newest of those of the file, of a symbolic link to it and of its Zarr chunks.
    """
    status = os.stat(path)
    statuses = [status, os.lstat(path), *part_statuses(path)]
    ctime_ns = max(host.change_time_ns(path), *(other.st_ctime_ns for other in statuses))
    return FileState(status.st_size, status.st_ino, ctime_ns, max(other.st_mtime_ns for other in statuses))


def with_samples(state: FileState, path: str, elements: Range | None, files: int = 1) -> FileState:
    """Return ``state`` with samples of the file ``path``, which is one of that many ``files`` of an input.

    The chunks of a Zarr array are not sampled.
    """
    if os.path.basename(path) in ZARR_METADATA:
        return state
    with suppress(OSError), open(path, "rb", buffering=0, opener=host.open_file) as file:
        return state._replace(samples=sample_bytes(file.fileno(), elements, state.size, files))
    return state


def with_part_samples(state: FileState, part: StoredArray, files: int) -> FileState:
    """Like ``with_samples``, for the file of a part."""
    if part.offset is None or part.compressed_member is not None:
        return with_samples(state, part.path, None, files)
    return with_samples(state, part.path, Range(part.offset, part.offset + part.nbytes), files)


def note_new_metadata(path: str) -> None:
    """Log that a file has another change time or inode, and that no full hash rules out a write."""
    logger.info("%s: its metadata changed during the call, but its modification time and sampled bytes did not", path)
