"""The functions, records and constants of kernel32.dll that ``windows`` uses, with their C types."""

from __future__ import annotations

import ctypes
import sys
from ctypes import POINTER, c_int64, c_size_t, c_void_p
from ctypes.wintypes import BOOL, DWORD, HANDLE, LONG, LPCWSTR, LPWSTR, UINT
from typing import Any

assert sys.platform == "win32"

GENERIC_READ = 0x80000000
GENERIC_WRITE = 0x40000000
FILE_READ_ATTRIBUTES = 0x80
FILE_SHARE_ALL = 0x7  # reading, writing, and renaming or removing
CREATE_NEW = 1
OPEN_EXISTING = 3
OPEN_ALWAYS = 4
FILE_ATTRIBUTE_NORMAL = 0x80
FILE_FLAG_BACKUP_SEMANTICS = 0x02000000  # needed to open a directory
FILE_BASIC_INFO = 0
LOCKFILE_FAIL_IMMEDIATELY = 0x1
LOCKFILE_EXCLUSIVE_LOCK = 0x2
LOCAL_DRIVES = (2, 3, 6)  # removable, fixed, in memory
SYNCHRONIZE = 0x00100000
PROCESS_QUERY_LIMITED_INFORMATION = 0x1000
WAIT_OBJECT_0 = 0
INVALID_HANDLE = HANDLE(-1).value
INVALID_ATTRIBUTES = 0xFFFFFFFF
MAX_PATH_CHARACTERS = 32768

ERROR_INVALID_FUNCTION = 1
ERROR_ACCESS_DENIED = 5
ERROR_NOT_ENOUGH_MEMORY = 8
ERROR_SHARING_VIOLATION = 32
ERROR_LOCK_VIOLATION = 33
ERROR_HANDLE_EOF = 38
ERROR_NOT_SUPPORTED = 50
ERROR_INVALID_PARAMETER = 87
ERROR_COMMITMENT_LIMIT = 1455


class Overlapped(ctypes.Structure):
    """OVERLAPPED, with both halves of the position in one number."""

    _fields_ = (("status", c_size_t), ("count", c_size_t), ("position", c_int64), ("event", HANDLE))


class BasicInfo(ctypes.Structure):
    """FILE_BASIC_INFO. Times count 100 ns since the year 1601."""

    _fields_ = (
        ("created", c_int64), ("accessed", c_int64), ("written", c_int64), ("changed", c_int64), ("attributes", DWORD),
    )  # fmt: skip


kernel32 = ctypes.WinDLL("kernel32", use_last_error=True)


def _declare(name: str, returns: Any, *arguments: Any) -> Any:
    function = kernel32[name]
    function.restype = returns
    function.argtypes = arguments
    return function


def last_error(path: str | None = None) -> OSError:
    """The exception for the call that has just failed in this thread."""
    code = ctypes.get_last_error()
    return OSError(0, ctypes.FormatError(code).rstrip(". "), path, code)


CloseHandle = _declare("CloseHandle", BOOL, HANDLE)
CreateFile = _declare("CreateFileW", HANDLE, LPCWSTR, DWORD, DWORD, c_void_p, DWORD, DWORD, HANDLE)
GetFileAttributes = _declare("GetFileAttributesW", DWORD, LPCWSTR)
ReadFile = _declare("ReadFile", BOOL, HANDLE, c_void_p, DWORD, POINTER(DWORD), POINTER(Overlapped))
WriteFile = _declare("WriteFile", BOOL, HANDLE, c_void_p, DWORD, POINTER(DWORD), POINTER(Overlapped))
FlushFileBuffers = _declare("FlushFileBuffers", BOOL, HANDLE)
GetFileInformation = _declare("GetFileInformationByHandleEx", BOOL, HANDLE, ctypes.c_int, c_void_p, DWORD)
LockFile = _declare("LockFileEx", BOOL, HANDLE, DWORD, DWORD, DWORD, DWORD, POINTER(Overlapped))
UnlockFile = _declare("UnlockFileEx", BOOL, HANDLE, DWORD, DWORD, DWORD, POINTER(Overlapped))
GetVolumePathName = _declare("GetVolumePathNameW", BOOL, LPCWSTR, LPWSTR, DWORD)
GetDriveType = _declare("GetDriveTypeW", UINT, LPCWSTR)
OpenProcess = _declare("OpenProcess", HANDLE, DWORD, BOOL, DWORD)
GetProcessTimes = _declare("GetProcessTimes", BOOL, HANDLE, *[POINTER(c_int64)] * 4)
WaitForSingleObject = _declare("WaitForSingleObject", DWORD, HANDLE, DWORD)
CreateSemaphore = _declare("CreateSemaphoreW", HANDLE, c_void_p, LONG, LONG, LPCWSTR)
ReleaseSemaphore = _declare("ReleaseSemaphore", BOOL, HANDLE, LONG, c_void_p)
