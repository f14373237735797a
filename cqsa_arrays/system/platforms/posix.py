"""POSIX systems other than Linux, above all macOS. The docstrings here and in ``portable`` define the interface."""

from __future__ import annotations

import ctypes
import errno
import faulthandler
import fcntl
import mmap
import os
import resource
import secrets
import shlex
import signal
import socket
import stat
import time
import weakref
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cache

from .portable import (
    NO_PROCESS,
    UNKNOWN_START,
    UNSUPPORTED_ERRNOS,
    available_bytes,
    can_copy_from_map,
    can_move_threads,
    copy_from_map,
    drop_from_cache,
    expect_read,
    mapped_file,
    memory_bytes,
    move_to_processor,
    nvidia_driver_version,
    own_limits,
    own_usage,
    peak_memory_bytes,
    processor_flags,
    processor_name,
    processors,
    release_free_memory,
    reserve_space,
    reset_peak_memory,
    suits_maps,
)

NAME = "posix"
# Signals, besides Ctrl-C, that ask a process to end.
ENDING_SIGNALS = (signal.SIGTERM, signal.SIGHUP)
# Signals by which schedulers warn of a time limit. By default they end the process.
WARNING_SIGNALS = (signal.SIGUSR1, signal.SIGUSR2, signal.SIGXCPU)
# Whether a file can be removed while any library has it open.
REMOVES_OPEN_FILES = True
CUDA_DRIVER = "libcuda.so.1"
# Temporary folders to try if the usual one cannot be written.
SPARE_FOLDERS: tuple[str, ...] = ()
# Signals by which a library ends its own process. Others come from outside.
CRASHES = (signal.SIGSEGV, signal.SIGBUS, signal.SIGABRT, signal.SIGFPE, signal.SIGILL)
# macOS refuses to read or write 2 GiB or more in one call.
_MAX_CALL_BYTES = 1 << 30
_SCRATCH_BYTES = 1 << 20
# MAXPATHLEN of macOS.
_MAX_PATH_BYTES = 1024


# Files


def open_file(path: str, flags: int, mode: int = 0o666) -> int:
    """Like ``os.open``. The file is binary, and can be renamed and removed while it is open."""
    return os.open(path, flags, mode)


def read_at(descriptor: int, target: memoryview, position: int) -> int:
    """Read some bytes from ``position`` on, and return their number: 0 at the end. Any thread may call this."""
    if hasattr(os, "preadv"):  # macOS 11 and later
        return os.preadv(descriptor, [target[:_MAX_CALL_BYTES]], position)
    data = os.pread(descriptor, min(len(target), _SCRATCH_BYTES), position)
    target[: len(data)] = data
    return len(data)


def write_at(descriptor: int, source: memoryview | bytes, position: int) -> int:
    """Write some bytes at ``position``, and return their number. Any thread may call this."""
    return os.pwrite(descriptor, source[:_MAX_CALL_BYTES], position)


def read_into_cache(descriptor: int, position: int, size_bytes: int) -> None:
    """Read these bytes into the page cache, and discard them."""
    scratch = memoryview(bytearray(min(size_bytes, _SCRATCH_BYTES)))
    for done in range(0, size_bytes, _SCRATCH_BYTES):
        read_at(descriptor, scratch[: size_bytes - done], position + done)


def sync_file(descriptor: int) -> None:
    """Return once all that was written to the file would survive a power loss."""
    if hasattr(fcntl, "F_FULLFSYNC"):  # the fsync of macOS leaves data in the cache of the drive
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
        except OSError as error:
            # These errors mean that the file system lacks F_FULLFSYNC.
            if error.errno not in (*UNSUPPORTED_ERRNOS, errno.ENOTTY):
                raise
        else:
            return
    os.fsync(descriptor)


def sync_directory(path: str) -> None:
    """Make the names in the directory ``path`` survive a power loss."""
    directory = os.open(path, os.O_RDONLY)
    try:
        sync_file(directory)
    finally:
        os.close(directory)


def rename(source: str, target: str) -> None:
    """Rename a file or directory to a name that should be free."""
    os.rename(source, target)


def replace(source: str, target: str) -> None:
    """Rename a file in one step, in place of any that has the name ``target``."""
    os.replace(source, target)


def allowed_bits(predecessor: str, folder: str | None = None) -> int:
    """Return the permission bits that a new file or folder may have, so that it shows no more than ``predecessor``.

    It is made in ``folder``, by default beside ``predecessor``. If that is missing, all bits are allowed.
    """
    try:
        old = os.stat(predecessor)
        parent = os.stat(folder or os.path.dirname(predecessor) or os.curdir)
    except OSError:
        return 0o777
    reading = 0o5 if stat.S_ISDIR(old.st_mode) else 0o4
    new_group = parent.st_gid if parent.st_mode & stat.S_ISGID else os.getegid()
    others_read = old.st_mode & reading == reading
    group_reads = (old.st_mode >> 3) & reading == reading if old.st_gid == new_group else others_read
    return stat.S_IRWXU | (stat.S_IRWXG if group_reads else 0) | (stat.S_IRWXO if others_read else 0)


def inherit_permissions(path: str, predecessor: str, *, allowed_group_bits: int = stat.S_IRWXG) -> None:
    """Give a file or folder the permissions for group and others of the one that it is about to replace.

    Does nothing if either is missing, or if the change is refused. Only ``linux`` passes ``allowed_group_bits``.
    """
    with suppress(OSError):
        old = os.stat(predecessor)
        new = os.stat(path)
        group_bits = old.st_mode & allowed_group_bits
        if old.st_gid != new.st_gid:  # what one group was allowed says nothing about another
            group_bits &= new.st_mode
        other_bits = old.st_mode & stat.S_IRWXO
        kept_bits = stat.S_IMODE(new.st_mode) & ~(stat.S_IRWXG | stat.S_IRWXO)
        mode = kept_bits | group_bits | other_bits
        if mode != stat.S_IMODE(new.st_mode):  # on ZFS, any chmod drops the entries that a file has inherited
            os.chmod(path, mode)


def remove(path: str) -> None:
    """Remove the name of a file."""
    os.remove(path)


def link(source: str, target: str) -> None:
    """Create a hard link."""
    os.link(source, target)


def descriptor_path(descriptor: int) -> str | None:
    """Return the present path of an open file; None if the system does not tell. macOS does."""
    if not hasattr(fcntl, "F_GETPATH"):
        return None
    try:
        padded = fcntl.fcntl(descriptor, fcntl.F_GETPATH, bytes(_MAX_PATH_BYTES))
    except OSError:
        return None
    return os.fsdecode(padded.partition(b"\0")[0])


def name_fault(name: str) -> str | None:
    """Why this system allows no ordinary file with ``name``, the last part of a path; None if it does."""
    return None


def is_held_open(error: OSError) -> bool:
    """Whether a rename or a removal has failed only because some process has a file open."""
    return False


def change_time_ns(path: str) -> int:
    """When the content or status of a file last changed. It cannot be set back."""
    return os.stat(path).st_ctime_ns


def file_system(path: str) -> str:
    """Return the type of the file system of ``path``, which need not exist, such as "apfs"; "" if it is unknown."""
    import psutil

    return kind_of_mount(
        path, {partition.mountpoint: partition.fstype for partition in psutil.disk_partitions(all=True)}
    )


def kind_of_mount(path: str, kinds: Mapping[str, str]) -> str:
    """Return the entry of ``kinds`` for the innermost mount point above ``path``."""
    point = os.path.realpath(path)
    while point not in kinds:
        point, name = os.path.split(point)
        if not name:  # that was the root
            return ""
    return kinds[point]


def lock_until_closed(descriptor: int) -> bool:
    """Lock the file in a way that other threads see, and that hinders no reader. Return False if there is none.

    The locks of ``flock`` would keep HDF5 out, and those of ``lockf`` end when any thread closes the file.
    """
    return False


def is_locked(path: str) -> bool | None:
    """Whether a live process has called ``lock_until_closed`` for the file; None if that cannot be known."""
    return None


def lacks_locks(path: str) -> bool:
    """Whether the disk of the file ``path`` refuses the kind of lock that HDF5 takes, no matter who holds one."""
    try:
        with open(path, "rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return error.errno in (*UNSUPPORTED_ERRNOS, errno.ENOLCK)  # the last from NFS without its lock service
    return False


def native_file(descriptor: int) -> int:
    """The number by which the system's own functions know an open file."""
    return descriptor


# Memory


def private_pages(size_bytes: int) -> mmap.mmap:
    """Map zeroed memory of this process alone. Raises OSError, with ENOMEM if the system refuses it."""
    return mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)


def try_addresses(size_bytes: int) -> None:
    """Raise OSError with ENOMEM if a limit on the addresses of this process leaves fewer than ``size_bytes``."""
    mmap.mmap(-1, size_bytes, flags=mmap.MAP_SHARED | mmap.MAP_ANONYMOUS, prot=mmap.PROT_READ).close()


# Processes


def user_id() -> int:
    """A number for this user. Where files have owners, it is the one that ``os.stat`` reports."""
    return os.getuid()


def quote(argument: str) -> str:
    """Write an argument so that it can be pasted into the system's shell."""
    return shlex.quote(argument)


@cache
def machine_id() -> str:
    """A text that is equal only for processes that can look each other up by pid; "" if there is none."""
    import psutil

    return f"{socket.gethostname()} {psutil.boot_time():.0f}"


def process_start(pid: int) -> int:
    """A number that tells processes with this pid apart; NO_PROCESS if none exists; else UNKNOWN_START.

    This version never returns a start time. On these systems it moves when the clock is set, which would make a live
    process look like another one.
    """
    return UNKNOWN_START if has_process(pid) else NO_PROCESS


def has_process(pid: int) -> bool:
    """Whether a process may have this pid, even one that is hidden from this user."""
    try:
        os.kill(pid, 0)
    except (OSError, OverflowError) as error:
        return not isinstance(error, ProcessLookupError)
    return True


def at_fork(**handlers: Callable[[], object]) -> None:
    """Like ``os.register_at_fork``."""
    os.register_at_fork(**handlers)


def failure_in_child(call: Callable[[], object], cpu_seconds: int) -> str | None:
    """Try ``call`` in a copy of this process, if the system can make one.

    Return "hangs" if it computes for ``cpu_seconds``, or for example "crashes (SIGSEGV)"; else None.
    """
    child = os.fork()
    if child == 0:
        try:
            _prepare_child(cpu_seconds)
            call()
        finally:
            os._exit(0)  # also after an exception: only a crash or a hang counts
    try:
        _, status = os.waitpid(child, 0)
    except BaseException:  # interrupted
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
        raise
    signal_number = -os.waitstatus_to_exitcode(status)  # the exit code of a killed process is minus its signal
    if signal_number == signal.SIGXCPU:  # it has reached the limit that ``_prepare_child`` sets
        return "hangs"
    if signal_number in CRASHES:
        return f"crashes ({signal.Signals(signal_number).name})"
    return None


def _prepare_child(cpu_seconds: int) -> None:
    """Let signals end this process at once, silence its output, and limit its processor time."""
    faulthandler.disable()
    for number in (signal.SIGINT, signal.SIGXCPU, *ENDING_SIGNALS):
        signal.signal(number, signal.SIG_DFL)
    null = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, 1)
    os.dup2(null, 2)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    resource.setrlimit(resource.RLIMIT_CPU, (cpu_seconds, cpu_seconds + 1))


# Threads


def now_ns() -> int:
    """The clock that compiled code reads, too."""
    return time.clock_gettime_ns(time.CLOCK_MONOTONIC)


@cache
def c_library() -> ctypes.CDLL:
    """A handle to all symbols that this process has loaded, including those of the C library."""
    return ctypes.CDLL(None, use_errno=True)


def copy_loop_functions() -> list[int]:
    """Addresses of ``wait(semaphore, -1)``, ``try_wait(semaphore, 0)``, ``post(semaphore, 1, 0)`` and ``memcpy``.

    The first two return 0 if they have taken the semaphore. The numbers are for Windows; other systems ignore them.
    """
    functions = (getattr(c_library(), name) for name in ("sem_wait", "sem_trywait", "sem_post", "memcpy"))
    return [ctypes.cast(function, ctypes.c_void_p).value or 0 for function in functions]


class Semaphore:
    """A semaphore of value 0, which compiled code can use by its ``handle`` while this object lives. Raises OSError.

    macOS has only semaphores with a name, of at most 31 characters: its ``sem_init`` always fails.
    """

    def __init__(self) -> None:
        library = c_library()
        sem_open = library["sem_open"]
        sem_open.argtypes = ctypes.c_char_p, ctypes.c_int  # Apple's ARM passes the variadic rest differently
        sem_open.restype = ctypes.c_ssize_t
        name = f"/cqsa-{secrets.token_hex(8)}".encode()
        self.handle: int = sem_open(name, os.O_CREAT | os.O_EXCL, ctypes.c_uint(0o600), ctypes.c_uint(0))
        if self.handle in (0, -1):  # SEM_FAILED differs between systems
            raise OSError(ctypes.get_errno(), "cannot create a semaphore")
        library.sem_unlink(name)
        weakref.finalize(self, library.sem_close, ctypes.c_void_p(self.handle)).atexit = False

    def post(self) -> None:
        """Wake one waiter."""
        c_library().sem_post(ctypes.c_void_p(self.handle))
