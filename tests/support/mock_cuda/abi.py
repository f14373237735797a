"""What the mock's functions share with C: arguments, results, handles and error codes.

Every argument is an integer: one annotated ``Int`` has 32 bits, any other 64. Unused last arguments are left out.
"""

import ctypes
import enum
import itertools

Int, Word = ctypes.c_int, ctypes.c_uint64

libc = ctypes.CDLL(None)
libc.mmap.restype, libc.mmap.argtypes = Word, [Word] * 6
libc.mprotect.argtypes = libc.madvise.argtypes = [Word] * 3


class Status(enum.IntEnum):
    """Error codes. The runtime and the driver use the same numbers."""

    INVALID_VALUE = 1
    OUT_OF_MEMORY = 2
    NOT_INITIALIZED = 3
    INVALID_PITCH = 12
    DEVICE_UNAVAILABLE = 46
    NO_DEVICE = 100
    INVALID_DEVICE = 101
    INVALID_IMAGE = 200
    INVALID_CONTEXT = 201
    NO_BINARY_FOR_GPU = 209
    ECC_UNCORRECTABLE = 214
    FILE_NOT_FOUND = 301
    INVALID_HANDLE = 400
    ILLEGAL_STATE = 401
    NOT_FOUND = 500
    NOT_READY = 600
    LAUNCH_FAILED = 719
    NOT_SUPPORTED = 801
    SYSTEM_NOT_READY = 802
    STREAM_CAPTURE_UNSUPPORTED = 900
    STREAM_CAPTURE_INVALIDATED = 901
    STREAM_CAPTURE_ISOLATION = 905
    STREAM_CAPTURE_IMPLICIT = 906
    CAPTURED_EVENT = 907
    UNKNOWN = 999


_NAMES = {status: ctypes.create_string_buffer(f"CUDA_ERROR_{status.name}".encode()) for status in Status}


class CudaError(Exception):
    """Makes the function return ``status``. A ``reason`` is printed."""

    def __init__(self, status, reason=""):
        self.status, self.reason = status, reason


def require(condition, status, reason=""):
    if not condition:
        raise CudaError(status, reason)


def put(address, value, kind=Word):
    kind.from_address(address).value = value


class Handles(dict):
    """Objects by handle. No handle is used twice."""

    _numbers = itertools.count(1 << 40, 16)

    def create(self, to, value):
        self[handle := next(self._numbers)] = value
        put(to, handle)

    def destroy(self, handle):
        require(self.pop(handle, None), Status.INVALID_HANDLE, "unknown or destroyed handle")

    def __missing__(self, handle):
        raise CudaError(Status.INVALID_HANDLE, "unknown or destroyed handle")


def cuGetErrorName(status: Int, to):
    require(status in _NAMES, Status.INVALID_VALUE)
    put(to, ctypes.addressof(_NAMES[status]))


def cuGetExportTable():
    """NVRTC asks for the driver's private interfaces, to use its cache."""
    raise CudaError(Status.NOT_SUPPORTED)


def cudaGetLastError():
    """The mock has no sticky errors."""


cuGetErrorString = cuGetErrorName
