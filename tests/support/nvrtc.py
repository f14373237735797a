"""CUDA's run-time compiler as the package nvidia-cuda-nvrtc installs it: no GPU, no CuPy, no toolkit."""

from __future__ import annotations

import ctypes
import functools
import hashlib
import os
import pickle
import re
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from importlib.metadata import PackageNotFoundError, files
from pathlib import Path

from cqsa_arrays.system.atomic_files import write_atomically

CACHE = Path(__file__).parent / "__pycache__" / "nvrtc"
PACKAGES = ("nvidia-cuda-nvrtc", "nvidia-cuda-nvrtc-cu12")
# What ptxas says of each function: a kernel, or a function that is called and not inlined.
KERNEL = re.compile(r"^ptxas info\s+: Compiling entry function '(\w+)'", re.M)
PROPERTIES = re.compile(r"^ptxas info\s+: Function properties for (\w+)\n(.*)$", re.M)
USED = re.compile(r"^ptxas info\s+: Used (\d+) registers(?:.*?(\d+) bytes smem)?", re.M)
FRAME = re.compile(r"(\d+) bytes stack frame, (\d+) bytes spill stores, (\d+) bytes spill loads")


class CompileError(Exception):
    """The compiler refused; its log is the message."""


@dataclass(frozen=True, slots=True)
class Compiled:
    cubin: bytes
    log: str


@dataclass(frozen=True, slots=True)
class KernelReport:
    """What one kernel takes: registers and stack of a thread, bytes that a thread spills, static shared memory."""

    name: str
    registers: int
    stack_bytes: int
    spill_bytes: int
    shared_bytes: int


@functools.cache
def library() -> ctypes.CDLL:
    """NVRTC, the newest that is installed. Its second library is not on the loader's path, so it is loaded first."""
    if sys.platform != "linux":
        import pytest  # other users of this module do without it

        pytest.skip("the tests of CUDA load the compiler of Linux")
    for package in PACKAGES:
        try:
            paths = [path for path in files(package) or () if ".alt." not in path.name]
        except PackageNotFoundError:
            continue
        (builtins,) = (path for path in paths if path.name.startswith("libnvrtc-builtins.so"))
        (compiler,) = (path for path in paths if path.name.startswith("libnvrtc.so"))
        ctypes.CDLL(str(builtins.locate()))
        return ctypes.CDLL(str(compiler.locate()))
    raise ModuleNotFoundError(f"none of the packages {', '.join(PACKAGES)} is installed")


def version() -> str:
    """The version of the compiler, such as "13.0"."""
    major, minor = ctypes.c_int(), ctypes.c_int()
    check(library().nvrtcVersion(ctypes.byref(major), ctypes.byref(minor)))
    return f"{major.value}.{minor.value}"


def architectures() -> list[int]:
    """The architectures that it compiles for, such as 90."""
    count = ctypes.c_int()
    check(library().nvrtcGetNumSupportedArchs(ctypes.byref(count)))
    numbers = (ctypes.c_int * count.value)()
    check(library().nvrtcGetSupportedArchs(numbers))
    return list(numbers)


def compile_cubin(source: str, arch: str, options: Sequence[str] = ()) -> Compiled:
    """Machine code for ``arch`` ("sm_90") and what compiler and assembler said; CompileError with the log otherwise."""
    return Compiled(*_compile(source, "CUBIN", [f"--gpu-architecture={arch}", "--ptxas-options=-v", *options]))


def compile_ptx(source: str, arch: str, options: Sequence[str] = ()) -> str:
    """PTX for ``arch``, without running the assembler."""
    ptx, _ = _compile(source, "PTX", [f"--gpu-architecture={arch.replace('sm_', 'compute_')}", *options])
    return ptx.rstrip(b"\0").decode()


def _compile(source: str, product: str, options: Sequence[str]) -> tuple[bytes, str]:
    """Return the product and the log, from the disk if this very compiler has made them before."""
    cache_key = repr((source, product, tuple(options), _compiler_identity()))
    path = CACHE / f"{hashlib.sha256(cache_key.encode()).hexdigest()}.pickle"
    with suppress(OSError):
        return pickle.loads(path.read_bytes())
    result = _run_compiler(source, product, options)
    with suppress(OSError):  # the checkout may be read-only
        CACHE.mkdir(parents=True, exist_ok=True)
        write_atomically(path, pickle.dumps(result))
    return result


@functools.cache
def _compiler_identity() -> tuple[str, int, int]:
    """The file of the compiler, with its size and time: ``version`` does not tell patch releases apart."""
    path = library()._name
    status = os.stat(path)
    return path, status.st_size, status.st_mtime_ns


def _run_compiler(source: str, product: str, every: Sequence[str]) -> tuple[bytes, str]:
    nvrtc, program = library(), ctypes.c_void_p()
    given = (ctypes.c_char_p * len(every))(*(option.encode() for option in every))
    check(nvrtc.nvrtcCreateProgram(ctypes.byref(program), source.encode(), b"source.cu", 0, None, None))
    try:
        status = nvrtc.nvrtcCompileProgram(program, len(every), given)
        log = output(nvrtc.nvrtcGetProgramLogSize, nvrtc.nvrtcGetProgramLog, program).rstrip(b"\0").decode()
        if status:
            raise CompileError(log)
        return output(nvrtc[f"nvrtcGet{product}Size"], nvrtc[f"nvrtcGet{product}"], program), log
    finally:
        check(nvrtc.nvrtcDestroyProgram(ctypes.byref(program)))


def kernel_reports(log: str) -> list[KernelReport]:
    """One for each kernel that the log tells of; functions that kernels call are left out."""
    reports = []
    for name, text in zip(*[iter(KERNEL.split(log)[1:])] * 2, strict=True):
        (frame,) = (FRAME.search(rest) for function, rest in PROPERTIES.findall(text) if function == name)
        used = USED.search(text)
        stack, stores, loads = map(int, frame.groups())
        reports.append(KernelReport(name, int(used[1]), stack, stores + loads, int(used[2] or 0)))
    return reports


def output(size_of, get, program: ctypes.c_void_p) -> bytes:
    size = ctypes.c_size_t()
    check(size_of(program, ctypes.byref(size)))
    buffer = ctypes.create_string_buffer(size.value)
    check(get(program, buffer))
    return buffer.raw


def check(status: int) -> None:
    if status:
        library().nvrtcGetErrorString.restype = ctypes.c_char_p
        raise CompileError(library().nvrtcGetErrorString(status).decode())
