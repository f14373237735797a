"""Puts the mock's functions in the place of CUDA's, in this process's memory. No installed file is changed.

The first instructions of each function become a jump to Python. The driver and cuBLAS are generated libraries of empty
functions. The rest depends on how CuPy reaches CUDA:

- CuPy 14.2 links CUDA's runtime statically into one of its modules, whose symbol table says where the functions are.
- CuPy 14.3 calls the Cython modules of cuda-bindings and nvmath-python, which export each function's address in a
  capsule. The mock points these capsules at empty functions before CuPy reads them.
"""

import atexit
import ctypes
import functools
import gc
import importlib
import importlib.util
import inspect
import mmap
import os
import re
import struct
import subprocess
import sys
import tempfile
import threading
import traceback
from pathlib import Path

from support.mock_cuda import abi, calls, compiler, cublas, devices, kernels, memory, streams
from support.mock_cuda.abi import CudaError, Int, Status, Word, libc, require
from support.mock_cuda.devices import current

FUNCTIONS = {
    name: function
    for module in (abi, devices, streams, memory, kernels, cublas)
    for name, function in vars(module).items()
    if re.match("cu(da|blas)?[A-Z]", name)
}
# These work without a driver, and stay as they are.
_UNCHANGED = ("cudaGetErrorName", "cudaGetErrorString", "cudaRuntimeGetVersion")
# Other functions of the runtime open the current device, and other functions of the driver need its context.
_WITHOUT_CONTEXT = re.compile("cu(da)?(Get|SetDevice|Driver|DeviceGet|Ctx|Init|ModuleUnload)")

_set_capsule_pointer = ctypes.PYFUNCTYPE(Int, ctypes.py_object, Word)(("PyCapsule_SetPointer", ctypes.pythonapi))

_lock, _callbacks = threading.RLock(), {}


@functools.cache
def install():
    """Connect CuPy to the mock, or raise RuntimeError."""
    if (sys.platform, os.uname().machine) != ("linux", "x86_64"):
        raise RuntimeError("the mock of CUDA needs Linux on x86-64")
    if importlib.util.find_spec("cupy_backends") is None:
        raise RuntimeError("the mock of CUDA needs CuPy: pip install '.[cuda13]'")
    if "cupy" in sys.modules:
        raise RuntimeError("the mock of CUDA must be enabled before CuPy is imported")
    for name, address in _symbols():
        _redirect(name, address)
    compiler.stop_at_ptx(importlib.import_module("cupy_backends.cuda.libs.nvrtc"))
    atexit.register(_disconnect)
    # A child would wait for ever if another thread held the lock during the fork.
    os.register_at_fork(before=_lock.acquire, after_in_parent=_lock.release, after_in_child=_lock.release)


def _symbols():
    """The name and address of each function to redirect. A function of the driver can have two addresses."""
    tables = [_driver_symbols()]  # cqsa_arrays and NVRTC load the driver themselves
    if b"cuda.bindings.cyruntime" in _cupy_binary("api/runtime").read_bytes():
        tables.append(_capsule_symbols("cuda.bindings.cydriver", "libmock_driver.so"))
        tables.append(_capsule_symbols("cuda.bindings.cyruntime", "libmock_runtime.so"))
        # CuPy does not load the real cuBLAS if a library of this name is there.
        tables.append(_capsule_symbols("nvmath.bindings.cycublas", "libcublas.so.13"))
    else:
        tables.append(_runtime_symbols())
        tables.append(_cublas_symbols())
    return [symbol for table in tables for symbol in table.items()]


def _cupy_binary(module):
    (path,) = Path(importlib.util.find_spec("cupy_backends").origin).parent.glob(f"cuda/{module}.*.so")
    return path


def _capsule_symbols(module, soname):
    """Point the capsules of a Cython module at a new library of empty functions, and return its symbols."""
    capsules = importlib.import_module(module).__pyx_capi__
    names = [name for name in capsules if name.startswith("cu") and name not in _UNCHANGED]
    symbols = {}
    for name, address in _empty_library(soname, names).items():
        _set_capsule_pointer(capsules[name], address)
        versioned = f"{name}_v2"  # the capsules have the names of CUDA's headers, which hide this suffix
        symbols[versioned if versioned in FUNCTIONS else name] = address
    return symbols


def _driver_symbols():
    names = [name for name in FUNCTIONS if not name.startswith(("cuda", "cublas"))]
    return _empty_library("libcuda.so.1", names)


def _cublas_symbols():
    table = subprocess.check_output(["nm", "-D", _cupy_binary("libs/cublas")], text=True)
    return _empty_library("libcublas.so.13", re.findall(r" U (cublas\w+)", table), "-Wl,--default-symver")


def _empty_library(soname, names, *flags):
    # Each function is only room for the jump. In C, a thousand of them would delay every process by half a second.
    source = "".join(f".globl {name}\n.type {name}, @function\n{name}: .skip 16\n" for name in names)
    with tempfile.TemporaryDirectory() as folder:
        path = f"{folder}/{soname}"
        command = ["gcc", "-shared", "-nostdlib", "-Wl,-z,noexecstack", f"-Wl,-soname,{soname}", *flags]
        subprocess.run([*command, "-o", path, "-xassembler", "-"], input=source, text=True, check=True)
        library = ctypes.CDLL(path)
    return {name: _address_of(library[name]) for name in names}


def _runtime_symbols():
    path = _cupy_binary("api/runtime")
    table = subprocess.check_output(["nm", path], text=True)
    offsets = {name: int(at, 16) for at, name in re.findall(r"^(\w+) [tT] (cuda[A-Z]\w+|PyInit_\w+)$", table, re.M)}
    if not {"cudaMalloc", "cudaGetDeviceProperties"} <= set(offsets):
        raise RuntimeError("this CuPy lacks the symbols of CUDA 13: install the version in .ci/constraints.txt")
    base = _address_of(ctypes.CDLL(path).PyInit_runtime) - offsets.pop("PyInit_runtime")
    return {name: base + offset for name, offset in offsets.items() if name not in _UNCHANGED}


def _address_of(function):
    return ctypes.cast(function, ctypes.c_void_p).value


def _unsupported():
    raise CudaError(Status.NOT_SUPPORTED, "not part of the mock")


def _redirect(name, address):
    parameters = inspect.signature(FUNCTIONS.get(name, _unsupported)).parameters.values()
    signature = ctypes.CFUNCTYPE(Int, *(Int if one.annotation is Int else Word for one in parameters))
    _callbacks[address] = callback = signature(functools.partial(_call, name))
    _write_code(address, b"\x48\xb8" + struct.pack("Q", _address_of(callback)) + b"\xff\xe0")  # mov rax, ...; jmp rax


def _call(name, *arguments):
    with _lock:
        calls[name] += 1
        collects = gc.isenabled()
        gc.disable()  # a destructor would call CUDA in the middle of a kernel
        try:
            if not _WITHOUT_CONTEXT.match(name):
                devices.visible_devices()
                if name.startswith(("cuda", "cublas")):
                    devices.open_device(current.device)
                require(current.has_context, Status.INVALID_CONTEXT, "this thread has no context")
            FUNCTIONS.get(name, _unsupported)(*arguments)
            return 0
        except CudaError as error:
            if error.reason:
                print(f"mock CUDA: {name}: {error.reason}", file=sys.stderr)
            return error.status
        except BaseException:  # noqa: BLE001 - nothing can be raised through C
            traceback.print_exc(limit=-4)
            return Status.LAUNCH_FAILED
        finally:
            if collects:
                gc.enable()


def _write_code(address, code):
    offset = address % mmap.PAGESIZE
    if libc.mprotect(address - offset, offset + len(code), mmap.PROT_READ | mmap.PROT_WRITE | mmap.PROT_EXEC):
        raise RuntimeError("the mock of CUDA needs a system that lets a process change its own code")
    ctypes.memmove(address, code, len(code))


def _disconnect():
    """CuPy's destructors still call CUDA when Python's modules are gone."""
    for address in _callbacks:
        _write_code(address, b"\x31\xc0\xc3")  # xor eax, eax; ret
