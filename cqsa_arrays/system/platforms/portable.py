"""What ``posix`` and ``windows`` share: values from psutil, and stubs for the features that only Linux has."""

from __future__ import annotations

import errno
import os
import platform
from contextlib import suppress
from typing import NamedTuple

# Special results of ``process_start``.
NO_PROCESS = 0
UNKNOWN_START = -1
# ENOTSUPP, which is internal to Linux, but reaches programs from NFS and Lustre.
_ENOTSUPP = 524
# The answers of a disk that lacks a call. ENOTSUP and EOPNOTSUPP differ on macOS.
UNSUPPORTED_ERRNOS = (errno.EINVAL, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS, _ENOTSUPP)


class MappedFile(NamedTuple):
    """The ``path`` of a mapped file, the ``offset`` of an address in it, and whether writes there reach the file."""

    path: str
    offset: int
    is_shared: bool


def memory_bytes() -> int:
    """Memory of the machine, or the limit of the container, batch job or service in which this process runs."""
    import psutil

    return int(psutil.virtual_memory().total)


def available_bytes() -> int:
    """Memory that the machine has free or can reclaim, such as the page cache; 0 if the system does not say."""
    import psutil

    return int(psutil.virtual_memory().available)


def own_limits() -> dict[str, int]:
    """The enforced limits on the memory of this process (``ulimit``), by the name of what each one counts."""
    return {}


def own_usage() -> dict[str, int]:
    """The bytes that count towards each of ``own_limits``."""
    return {}


def reset_peak_memory() -> int | None:
    """Begin to measure the peak of resident memory, and return the present bytes; None if that is not possible."""
    return None


def peak_memory_bytes() -> int | None:
    """The most resident memory since ``reset_peak_memory``."""
    return None


def processors() -> int:
    """Processors that this process may use."""
    import psutil

    allowed = 0
    with suppress(AttributeError, psutil.Error):  # macOS has no affinity
        allowed = len(psutil.Process().cpu_affinity())
    # Windows lists none if the threads of the process are in several groups of 64 processors.
    return allowed or os.cpu_count() or 1


def processor_name() -> str:
    """The model of this processor, or its architecture if the system does not say."""
    return platform.processor() or platform.machine()


def processor_flags() -> list[str] | None:
    """The features of this processor, if the system lists them."""
    return None


def can_move_threads() -> bool:
    """Whether compiled code may move its thread to another processor."""
    return False


def move_to_processor(number: int) -> None:
    """Move this thread to the ``number``-th processor without binding it, on systems that would not spread threads."""


def reserve_space(descriptor: int, start: int, stop: int) -> bool:
    """Allocate disk space for these bytes without writing them. Return False if that is not possible here.

    Raises OSError if the disk is full.
    """
    return False


def drop_from_cache(descriptor: int, position: int, size_bytes: int) -> bool:
    """Start to write these bytes (0: all) to disk, and free their clean pages. Return whether the system does that."""
    return False


def release_free_memory() -> None:
    """Let the C heap give its free pages back to the system, if it keeps them."""


def expect_read(descriptor: int, position: int, size_bytes: int) -> None:
    """Let the system read these bytes in the background, if it takes such advice."""


def can_copy_from_map() -> bool:
    """Whether ``copy_from_map`` works: this system can copy from a map and report, not signal, an unreadable page."""
    return False


def descriptor_path(descriptor: int) -> str | None:
    """Return the present path of an open file; None if the system does not tell."""
    return None


def mapped_file(address: int) -> MappedFile | None:
    """Return the file that is mapped at an ``address``; None if none is, or if the system does not tell."""
    return None


def suits_maps(file: int | str) -> bool:
    """Whether a descriptor or a path is on a file system that is known to page well."""
    return False


def copy_from_map(descriptor: int, position: int, size_bytes: int, target: int) -> bool:
    """Map these bytes of a file and copy them to the address ``target``. Return whether that worked."""
    return False


def nvidia_driver_version() -> str | None:
    """The version of NVIDIA's driver, if the system reports it."""
    return None
