"""Windows. See ``posix`` and ``portable`` for what each name means."""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import re
import signal
import socket
import sys
import time
import weakref
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from ctypes.wintypes import DWORD
from functools import cache

assert sys.platform == "win32"

import msvcrt
import winreg

from . import win32
from .portable import (
    NO_PROCESS,
    UNKNOWN_START,
    UNSUPPORTED_ERRNOS,
    available_bytes,
    can_copy_from_map,
    can_move_threads,
    copy_from_map,
    descriptor_path,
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
    processors,
    release_free_memory,
    reserve_space,
    reset_peak_memory,
    suits_maps,
)

NAME = "windows"
ENDING_SIGNALS = (signal.SIGTERM, signal.SIGBREAK)
WARNING_SIGNALS: tuple[signal.Signals, ...] = ()
REMOVES_OPEN_FILES = False
CUDA_DRIVER = "nvcuda.dll"
SPARE_FOLDERS: tuple[str, ...] = ()
# How long a rename or removal waits for a file to be closed. Virus scanners and other workers open files briefly.
OPEN_FILE_WAIT_S = 3.0
_REMOVAL_WAIT_S = 0.05
# Larger calls can fail on network drives for want of system memory.
_MAX_CALL_BYTES = 16 << 20
_SCRATCH_BYTES = 1 << 20
# Locks keep readers out, so the locked byte lies beyond the end of any file. The lock still prevents HDF5 from taking
# its own lock, under which our writes would fail.
_LOCKED_POSITION = 1 << 62
_TICKS_BEFORE_1970 = 116_444_736 * 10**9
_DEVICES = "\\\\.\\"
_NOT_OFFERED = (win32.ERROR_INVALID_FUNCTION, win32.ERROR_NOT_SUPPORTED)


# Files


def open_file(path: str, flags: int, mode: int = 0o666) -> int:
    """Avoids ``os.open``, which blocks renames of the file. New files get the permissions of their folder."""
    if flags & os.O_RDWR:
        access = win32.GENERIC_READ | win32.GENERIC_WRITE
    elif flags & os.O_WRONLY:
        access = win32.GENERIC_WRITE | win32.FILE_READ_ATTRIBUTES
    else:
        access = win32.GENERIC_READ
    if flags & os.O_EXCL:
        disposition = win32.CREATE_NEW
    elif flags & os.O_CREAT:
        disposition = win32.OPEN_ALWAYS
    else:
        disposition = win32.OPEN_EXISTING
    handle = _open_handle(path, access, disposition, win32.FILE_ATTRIBUTE_NORMAL)
    try:
        return msvcrt.open_osfhandle(handle, os.O_NOINHERIT)
    except OSError:
        win32.CloseHandle(handle)
        raise


def _open_handle(
    path: str, access: int, disposition: int = win32.OPEN_EXISTING, flags: int = win32.FILE_FLAG_BACKUP_SEMANTICS
) -> int:
    path = os.fsdecode(path)
    if "\0" in path:
        raise ValueError("embedded null character in path")
    handle = win32.CreateFile(path, access, win32.FILE_SHARE_ALL, None, disposition, flags, None)
    if handle != win32.INVALID_HANDLE:
        return handle
    error = win32.last_error(path)
    if error.winerror == win32.ERROR_ACCESS_DENIED and _is_being_removed(path):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
    raise error


def _is_being_removed(path: str) -> bool:
    """On some disks, the name of a removed file refuses all access until its last reader has closed it."""
    if win32.GetFileAttributes(path) != win32.INVALID_ATTRIBUTES:
        return False
    time.sleep(_REMOVAL_WAIT_S)
    return not os.path.lexists(path)


@contextmanager
def _closing(handle: int) -> Iterator[int]:
    try:
        yield handle
    finally:
        win32.CloseHandle(handle)


def native_file(descriptor: int) -> int:
    return msvcrt.get_osfhandle(descriptor)


def read_at(descriptor: int, target: memoryview, position: int) -> int:
    size_bytes = min(len(target), _MAX_CALL_BYTES)
    if size_bytes == 0:
        return 0
    count = DWORD()
    buffer = ctypes.byref(ctypes.c_char.from_buffer(target))
    is_read = win32.ReadFile(native_file(descriptor), buffer, size_bytes, count, win32.Overlapped(position=position))
    if not is_read and ctypes.get_last_error() != win32.ERROR_HANDLE_EOF:
        raise win32.last_error()
    return count.value


def write_at(descriptor: int, source: memoryview | bytes, position: int) -> int:
    view = memoryview(source)
    if len(view) == 0:
        return 0
    if view.readonly:  # ctypes gives the address of writable memory only
        view = memoryview(bytearray(view[:_SCRATCH_BYTES]))
    count = DWORD()
    buffer = ctypes.byref(ctypes.c_char.from_buffer(view))
    size_bytes = min(len(view), _MAX_CALL_BYTES)
    if not win32.WriteFile(native_file(descriptor), buffer, size_bytes, count, win32.Overlapped(position=position)):
        raise win32.last_error()
    return count.value


def read_into_cache(descriptor: int, position: int, size_bytes: int) -> None:
    scratch = memoryview(bytearray(min(size_bytes, _SCRATCH_BYTES)))
    for done in range(0, size_bytes, _SCRATCH_BYTES):
        read_at(descriptor, scratch[: size_bytes - done], position + done)


def sync_file(descriptor: int) -> None:
    """Windows flushes only files that are open for writing. A read-only descriptor has nothing to flush."""
    try:
        os.fsync(descriptor)
    except OSError:
        if win32.FlushFileBuffers(native_file(descriptor)) or ctypes.get_last_error() != win32.ERROR_ACCESS_DENIED:
            raise


def sync_directory(path: str) -> None:
    """Does nothing if the file system or server does not support it, or if the user lacks the permission."""
    try:
        with _closing(_open_handle(path, win32.GENERIC_WRITE)) as handle:
            if not win32.FlushFileBuffers(handle):
                raise win32.last_error(path)
    except OSError as error:
        if error.winerror not in (*_NOT_OFFERED, win32.ERROR_ACCESS_DENIED, win32.ERROR_SHARING_VIOLATION):
            raise


def rename(source: str, target: str) -> None:
    """As on POSIX systems, a file takes the place of a file, and a directory only that of an empty directory."""
    if not os.path.isdir(source):
        replace(source, target)
        return
    with suppress(OSError):
        if not os.listdir(target):  # rmdir would remove a junction to a full directory
            os.rmdir(target)
    _once_closed(os.rename, source, target)


def replace(source: str, target: str) -> None:
    _once_closed(os.replace, source, target)


def allowed_bits(predecessor: str, folder: str | None = None) -> int:
    """Windows has no permissions for group and others."""
    return 0o777


def inherit_permissions(path: str, predecessor: str) -> None:
    """Windows has no permissions for group and others. A new file has those of its folder."""


def remove(path: str) -> None:
    _once_closed(os.remove, path)


def link(source: str, target: str) -> None:
    """A refusal by the disk, or by a cloud provider such as OneDrive, comes as EINVAL."""
    os.link(source, target)


def name_fault(name: str) -> str | None:
    """A colon would name a stream within another file, which can be written but not renamed."""
    forbidden = re.search(r'[<>:"|?*\x00-\x1f]', name)
    if forbidden:
        return f"Windows does not allow {forbidden[0]!r} in the name of a file"
    if name.endswith((" ", ".")) and name not in (".", ".."):
        return "Windows drops a space or a dot at the end of a name"
    if os.path.abspath(name).startswith(_DEVICES):  # which names these are depends on the version of Windows
        return "Windows reserves that name for a device"
    return None


def is_held_open(error: OSError) -> bool:
    """Windows has one error code for an open target, a directory with an open file, and a missing permission."""
    return error.winerror in (win32.ERROR_SHARING_VIOLATION, win32.ERROR_ACCESS_DENIED)


def _once_closed(change: Callable[..., None], *paths: str) -> None:
    """Call ``change(*paths)``, and repeat that for a while if it fails because a file is open."""
    deadline = time.monotonic() + OPEN_FILE_WAIT_S
    pause_s = 0.001
    while True:
        try:
            change(*paths)
        except OSError as error:
            if not is_held_open(error):
                raise
            if time.monotonic() > deadline:
                error.strerror = f"{error.strerror} (on Windows, also if a program has the file open)"
                raise
        else:
            return
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, 0.1)


def change_time_ns(path: str) -> int:
    """Avoids ``os.stat``, which reports the time of creation instead."""
    info = win32.BasicInfo()
    with _closing(_open_handle(path, win32.FILE_READ_ATTRIBUTES)) as handle:
        if not win32.GetFileInformation(handle, win32.FILE_BASIC_INFO, ctypes.byref(info), ctypes.sizeof(info)):
            raise win32.last_error()
    return max(0, info.changed - _TICKS_BEFORE_1970) * 100  # FAT keeps none


def file_system(path: str) -> str:
    """Return only "local drive" or "", because a network drive would report the file system of its server."""
    volume = ctypes.create_unicode_buffer(win32.MAX_PATH_CHARACTERS)
    is_known = win32.GetVolumePathName(os.path.realpath(path), volume, len(volume))
    if is_known and win32.GetDriveType(volume) in win32.LOCAL_DRIVES:
        return "local drive"
    return ""


def lock_until_closed(descriptor: int) -> bool:
    return _lock(native_file(descriptor), win32.LOCKFILE_EXCLUSIVE_LOCK)


def is_locked(path: str) -> bool | None:
    with suppress(OSError), _closing(_open_handle(path, win32.GENERIC_READ)) as handle:
        if _lock(handle, 0):
            win32.UnlockFile(handle, 0, 1, 0, win32.Overlapped(position=_LOCKED_POSITION))
            return False
        if ctypes.get_last_error() == win32.ERROR_LOCK_VIOLATION:
            return True
    return None


def lacks_locks(path: str) -> bool:
    """Not detected here, so a refused lock stays an error."""
    return False


def _lock(handle: int, kind: int) -> bool:
    flags = kind | win32.LOCKFILE_FAIL_IMMEDIATELY
    return bool(win32.LockFile(handle, flags, 0, 1, 0, win32.Overlapped(position=_LOCKED_POSITION)))


# Memory


def private_pages(size_bytes: int) -> mmap.mmap:
    try:
        return mmap.mmap(-1, size_bytes)
    except OSError as error:
        refusals = win32.ERROR_NOT_ENOUGH_MEMORY, win32.ERROR_COMMITMENT_LIMIT, win32.ERROR_INVALID_PARAMETER
        if error.winerror in refusals:  # the last for more than the paging file can ever hold
            raise OSError(errno.ENOMEM, error.strerror) from error
        raise


def try_addresses(size_bytes: int) -> None:
    """Windows has no such limit."""


# Processes


def user_id() -> int:
    """A checksum of the user's name. ``os.stat`` reports no owners here."""
    return zlib.crc32(os.environ.get("USERNAME", "").encode(errors="replace"))


def quote(argument: str) -> str:
    """For cmd.exe and PowerShell. No file name has a double quote."""
    if re.fullmatch(r"[\w+:./\\-]+", argument):
        return argument
    return '"' + argument.replace('"', '""') + '"'


@cache
def machine_id() -> str:
    """Start times tell processes apart across reboots, so the boot need not be named."""
    installation = _registry_text(r"SOFTWARE\Microsoft\Cryptography", "MachineGuid")
    if not installation:
        return ""
    return f"{socket.gethostname()} {installation}"


def process_start(pid: int) -> int:
    """Avoids psutil, which counts a process as gone once it has an exit code, although writes may be pending."""
    if not 0 < pid < 1 << 32:
        return UNKNOWN_START
    handle = win32.OpenProcess(win32.SYNCHRONIZE | win32.PROCESS_QUERY_LIMITED_INFORMATION, False, pid)
    if not handle:
        return NO_PROCESS if ctypes.get_last_error() == win32.ERROR_INVALID_PARAMETER else UNKNOWN_START
    with _closing(handle):
        if win32.WaitForSingleObject(handle, 0) == win32.WAIT_OBJECT_0:
            return NO_PROCESS
        created, ended, kernel_time, user_time = (ctypes.c_int64() for _ in range(4))
        if not win32.GetProcessTimes(handle, created, ended, kernel_time, user_time):
            return UNKNOWN_START
        return created.value


def at_fork(**handlers: Callable[[], object]) -> None:
    """Windows does not fork."""


def failure_in_child(call: Callable[[], object], cpu_seconds: int) -> str | None:
    """Windows does not fork, so nothing is tried."""
    return None


def _registry_text(key: str, name: str) -> str:
    with suppress(OSError), winreg.OpenKey(winreg.HKEY_LOCAL_MACHINE, key) as opened:
        return str(winreg.QueryValueEx(opened, name)[0]).strip()
    return ""


# Processors and threads


@cache
def processor_name() -> str:
    name = _registry_text(r"HARDWARE\DESCRIPTION\System\CentralProcessor\0", "ProcessorNameString")
    return name or os.environ.get("PROCESSOR_ARCHITECTURE", "")


def now_ns() -> int:
    return time.perf_counter_ns()


def copy_loop_functions() -> list[int]:
    functions = (
        win32.WaitForSingleObject,
        win32.WaitForSingleObject,
        win32.ReleaseSemaphore,
        ctypes.cdll.ucrtbase.memcpy,
    )
    return [ctypes.cast(function, ctypes.c_void_p).value or 0 for function in functions]


class Semaphore:
    def __init__(self) -> None:
        self.handle: int = win32.CreateSemaphore(None, 0, 2**31 - 1, None)
        if not self.handle:
            raise win32.last_error()
        weakref.finalize(self, win32.CloseHandle, self.handle).atexit = False

    def post(self) -> None:
        win32.ReleaseSemaphore(self.handle, 1, None)
