"""Devices and their primary contexts. ``MOCK_GPU_BYTES`` sets the memory of each device."""

import ctypes
import functools
import itertools
import os
import struct
import threading
from dataclasses import dataclass

from support.mock_cuda.abi import Int, Status, put, require

# Shared memory that a thread block may use, by default and after asking for more.
DEFAULT_SHARED_BYTES = 48 << 10
MAX_SHARED_KIB = {70: 96, 75: 64, 80: 163, 86: 99, 89: 99, 90: 227, 100: 227, 120: 99, 121: 99}
MULTIPROCESSORS = 108
_FIRST_CONTEXT = 4096


@dataclass
class Device:
    architecture: int
    total_bytes: int
    uuid: bytes
    reserved_bytes: int = 0  # a real driver reports some memory as free that it never hands out
    is_open: bool = False  # the process has a context on it
    is_taken: bool = False  # it is full, or exclusive to another process, so that it cannot be opened

    @property
    def shared_bytes(self):
        return MAX_SHARED_KIB[self.architecture] << 10


class _Thread(threading.local):
    device, has_context = 0, False
    capture_mode = 0  # "global"


current = _Thread()


@functools.cache
def _initialize():
    total_bytes = int(os.environ.get("MOCK_GPU_BYTES", 2 << 30))
    architectures = os.environ["MOCK_GPUS"].split(",")
    devices = [Device(int(one), total_bytes, b"mock card %6d" % index) for index, one in enumerate(architectures)]
    if (visible := os.environ.get("CUDA_VISIBLE_DEVICES")) is not None:
        valid = itertools.takewhile(lambda one: one.isdigit() and int(one) < len(architectures), visible.split(","))
        devices = [devices[int(index)] for index in valid]
    return os.getpid(), devices


def visible_devices():
    """As in CUDA, the first call reads the environment, and a process that is forked after it has no use of CUDA."""
    process, devices = _initialize()
    require(process == os.getpid(), Status.NOT_INITIALIZED)
    require(devices, Status.NO_DEVICE)
    return devices


def device_at(index):
    require(0 <= index < len(visible_devices()), Status.INVALID_DEVICE)
    return visible_devices()[index]


def open_device(index):
    """Give this thread the context of a device, which is created on first use."""
    device = device_at(index)
    require(device.is_open or not device.is_taken, Status.DEVICE_UNAVAILABLE)
    device.is_open = True
    current.device, current.has_context = index, True


def cuInit():
    visible_devices()


def cudaGetDeviceCount(to):
    put(to, len(visible_devices()), Int)


def cudaDriverGetVersion(to):
    put(to, 13000, Int)


def cudaGetDevice(to):
    device_at(current.device)
    put(to, current.device, Int)


def cudaSetDevice(index: Int):
    """Since CUDA 12, selecting a device opens it."""
    open_device(index)


def cudaDeviceGetAttribute(to, attribute: Int, index: Int):
    device = device_at(index)
    values = {
        1: 1024,  # threads of a block
        8: DEFAULT_SHARED_BYTES,
        10: 32,  # threads of a warp
        13: 1_410_000,  # clock in kHz
        16: MULTIPROCESSORS,
        36: 1_215_000,  # clock of the memory in kHz
        37: 5120,  # bits of the memory bus
        41: 1,  # unified addressing
        75: device.architecture // 10,
        76: device.architecture % 10,
        87: {75: 32, 80: 2, 90: 2, 100: 2}.get(device.architecture, 64),  # speed of float32 over float64
        97: device.shared_bytes,
        115: 1,  # stream-ordered allocation
    }
    put(to, values.get(attribute, 0), Int)


def cudaGetDeviceProperties(to, index: Int):
    """Name, UUID, memory, warp size, compute capability and multiprocessors, in the layout of CUDA 13."""
    device = device_at(index)
    name, capability = b"Mock sm_%d" % device.architecture, divmod(device.architecture, 10)
    data = struct.pack(
        "256s16s16xQ12xi48xii16xi620x", name, device.uuid, device.total_bytes, 32, *capability, MULTIPROCESSORS
    )
    ctypes.memmove(to, data, len(data))


def cudaDeviceCanAccessPeer(to):
    """A kernel cannot reach another device's memory. Copies between devices still work."""
    put(to, 0, Int)


def cuCtxGetCurrent(to):
    put(to, _FIRST_CONTEXT + current.device if current.has_context else 0)


def cuCtxSetCurrent(context):
    require(not context or 0 <= context - _FIRST_CONTEXT < len(visible_devices()), Status.INVALID_CONTEXT)
    current.device, current.has_context = max(0, context - _FIRST_CONTEXT), bool(context)


cuDeviceGetCount, cuDriverGetVersion = cudaGetDeviceCount, cudaDriverGetVersion
