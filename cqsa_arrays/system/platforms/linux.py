"""Linux. See ``posix`` and ``portable`` for what each name means."""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import platform
import struct
from bisect import bisect_right
from collections.abc import Mapping
from contextlib import suppress
from functools import cache, lru_cache
from pathlib import Path

from . import posix
from .linux_limits import available_bytes, memory_bytes, mount_point, own_limits, own_usage, processors, status_bytes
from .linux_maps import can_copy_from_map, copy_from_map
from .linux_permissions import allowed_bits, inherit_permissions
from .portable import NO_PROCESS, UNKNOWN_START, UNSUPPORTED_ERRNOS, MappedFile
from .posix import (
    CUDA_DRIVER,
    ENDING_SIGNALS,
    REMOVES_OPEN_FILES,
    WARNING_SIGNALS,
    at_fork,
    change_time_ns,
    copy_loop_functions,
    failure_in_child,
    is_held_open,
    lacks_locks,
    link,
    name_fault,
    native_file,
    now_ns,
    open_file,
    private_pages,
    quote,
    remove,
    rename,
    replace,
    sync_directory,
    sync_file,
    try_addresses,
    user_id,
    write_at,
)

NAME = "linux"
# Read-only containers still have it.
SPARE_FOLDERS: tuple[str, ...] = ("/dev/shm",)
# On network file systems page faults are slow, and ZFS would cache mapped data twice.
MAP_FILE_SYSTEMS = frozenset((
    "bcachefs", "btrfs", "erofs", "ext2", "ext3", "ext4", "f2fs", "overlay", "ramfs", "squashfs", "tmpfs", "xfs",
))  # fmt: skip
# After a read of this size, the next part of the file is worth reading ahead.
_LONG_READ_BYTES = 4 << 20
# Discarded data all go to one buffer, which fits in a core's cache.
_SCRATCH_BYTES = 64 << 10
_MOUNTS = Path("/proc/self/mounts")
_NO_RESERVATION = (*UNSUPPORTED_ERRNOS, errno.EPERM)  # the last from a sandbox
# struct flock of 64-bit Linux: type, whence, start, length, process.
_FLOCK = struct.Struct("hhqqi4x")
_WRITE_LOCK = _FLOCK.pack(fcntl.F_WRLCK, 0, 0, 1, 0)
# Twice the size of a sem_t.
_SEMAPHORE_WORDS = 8
_CLEAR_REFS = Path("/proc/self/clear_refs")


# Files


def read_at(descriptor: int, target: memoryview, position: int) -> int:
    if len(target) < _LONG_READ_BYTES or not hasattr(os, "preadv"):
        return posix.read_at(descriptor, target, position)
    # With one byte more, Linux already reads the next part of the file while this one is used.
    return min(len(target), os.preadv(descriptor, [target, bytearray(1)], position))


def read_into_cache(descriptor: int, position: int, size_bytes: int) -> None:
    try:
        with open(os.devnull, "wb", buffering=0) as null:
            os.sendfile(null.fileno(), descriptor, position, size_bytes)  # this copies nothing
    except (AttributeError, OSError):
        if hasattr(os, "preadv"):
            scratch = memoryview(bytearray(_SCRATCH_BYTES))
            count, rest = divmod(size_bytes, _SCRATCH_BYTES)
            os.preadv(descriptor, [scratch] * count + [scratch[:rest]], position)


def reserve_space(descriptor: int, start: int, stop: int) -> bool:
    if not hasattr(os, "posix_fallocate"):
        return False
    try:
        os.posix_fallocate(descriptor, start, stop - start)
    except OSError as error:
        if error.errno not in _NO_RESERVATION:
            raise
        return False
    return True


def drop_from_cache(descriptor: int, position: int, size_bytes: int) -> bool:
    with suppress(OSError, AttributeError):  # a file system may refuse the advice
        os.posix_fadvise(descriptor, position, size_bytes, os.POSIX_FADV_DONTNEED)
        return True
    return False


def release_free_memory() -> None:
    with suppress(OSError, AttributeError):  # only glibc has this function
        posix.c_library().malloc_trim(ctypes.c_size_t(0))


def expect_read(descriptor: int, position: int, size_bytes: int) -> None:
    with suppress(OSError, AttributeError):
        os.posix_fadvise(descriptor, position, size_bytes, os.POSIX_FADV_WILLNEED)


def file_system(path: str) -> str:
    try:
        table = _MOUNTS.read_bytes()  # each time, because a mount may come or go
    except OSError:
        table = b""
    return posix.kind_of_mount(path, _kinds_of_mounts(table))


@lru_cache(maxsize=1)
def _kinds_of_mounts(table: bytes) -> Mapping[str, str]:
    """Return the file system of each mount point. Parsing the ``table`` takes far longer than reading it."""
    kinds = {}
    with suppress(ValueError):
        for line in table.rstrip().split(b"\n"):
            _, escaped_point, kind, *_ = map(os.fsdecode, line.split())
            kinds[mount_point(escaped_point)] = kind
    return kinds


def descriptor_path(descriptor: int) -> str | None:
    try:
        return os.readlink(f"/proc/self/fd/{descriptor}")
    except OSError:
        return None


def mapped_file(address: int) -> MappedFile | None:
    try:
        lines = Path("/proc/self/maps").read_bytes().splitlines()
    except OSError:
        return None
    # The lines are sorted, and each begins with "start-stop".
    number = bisect_right(lines, address, key=lambda line: int(line.partition(b"-")[0], 16)) - 1
    bounds, permissions, offset, *_, path = os.fsdecode(lines[number]).split(maxsplit=5)
    start, stop = (int(bound, 16) for bound in bounds.split("-"))
    if not (start <= address < stop and os.path.isabs(path) and os.path.isfile(path)):
        return None  # memory, a device, or a file that was removed
    return MappedFile(path, int(offset, 16) + address - start, permissions.endswith("s"))


def suits_maps(file: int | str) -> bool:
    path = file if isinstance(file, str) else f"/proc/self/fd/{file}"
    return file_system(path) in MAP_FILE_SYSTEMS


def lock_until_closed(descriptor: int) -> bool:
    with suppress(OSError, AttributeError):
        fcntl.fcntl(descriptor, fcntl.F_OFD_SETLK, _WRITE_LOCK)
        return True
    return False


def is_locked(path: str) -> bool | None:
    with suppress(OSError, AttributeError), open(path, "rb") as file:
        holder = fcntl.fcntl(file, fcntl.F_OFD_GETLK, _WRITE_LOCK)
        lock_type, *_ = _FLOCK.unpack(holder)
        return bool(lock_type != fcntl.F_UNLCK)
    return None


# Memory


def reset_peak_memory() -> int | None:
    try:
        _CLEAR_REFS.write_bytes(b"5")  # proc(5): resets the mark, VmHWM, to the memory that is resident now
    except OSError:
        return None
    return status_bytes("VmRSS")


def peak_memory_bytes() -> int | None:
    return status_bytes("VmHWM")


# Processes


@cache
def machine_id() -> str:
    """This boot of this machine, and the pid namespace."""
    try:
        with open("/proc/sys/kernel/random/boot_id", encoding="ascii") as file:
            return f"{file.read().strip()} {os.readlink('/proc/self/ns/pid')}"
    except OSError:
        return ""


def process_start(pid: int) -> int:
    """The start time of the process in clock ticks since boot."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            state, *rest = file.read().rpartition(b")")[2].split()
        if state not in (b"Z", b"X"):  # neither a zombie nor dead
            return int(rest[18])  # field 22 in proc(5), "starttime"
        # Other threads of a zombie may still be in a system call, which a kill does not interrupt.
        return UNKNOWN_START if len(os.listdir(f"/proc/{pid}/task")) > 1 else NO_PROCESS
    except (FileNotFoundError, ProcessLookupError):
        if os.path.exists("/proc/self/stat") and not posix.has_process(pid):
            return NO_PROCESS
        return UNKNOWN_START
    except (OSError, ValueError, IndexError):  # out of file descriptors, or other users' processes are hidden
        return UNKNOWN_START


# Processors and threads


def processor_name() -> str:
    return _processor_fact("model name") or platform.machine()


def processor_flags() -> list[str] | None:
    return _processor_fact("flags").split()


@cache
def _processor_fact(name: str) -> str:
    """The field ``name`` of the first processor in /proc/cpuinfo; "" if it is missing."""
    try:
        lines = Path("/proc/cpuinfo").read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        return ""
    return next((line.partition(":")[2].strip() for line in lines if line.startswith(name)), "")


@cache
def can_move_threads() -> bool:
    """False if seccomp filters system calls, because a forbidden call may end the process."""
    try:
        return b"Seccomp:\t2" not in Path("/proc/self/status").read_bytes()
    except OSError:
        return False


def move_to_processor(number: int) -> None:
    """Linux can leave new threads on their parent's processor for seconds."""
    with suppress(AttributeError, OSError):
        allowed = sorted(os.sched_getaffinity(0))
        os.sched_setaffinity(0, [allowed[(os.getpid() + number) % len(allowed)]])
        os.sched_setaffinity(0, allowed)


class Semaphore:
    """An unnamed semaphore, which needs no writable /dev/shm."""

    def __init__(self) -> None:
        self._memory = (ctypes.c_int64 * _SEMAPHORE_WORDS)()
        self.handle = ctypes.addressof(self._memory)
        posix.c_library().sem_init(self._memory, 0, 0)

    def post(self) -> None:
        posix.c_library().sem_post(self._memory)


def nvidia_driver_version() -> str | None:
    with suppress(OSError):
        return Path("/sys/module/nvidia/version").read_text(encoding="utf-8", errors="replace").strip()
    return None
