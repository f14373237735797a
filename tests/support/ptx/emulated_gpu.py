"""A GPU whose kernels are the real ones: compiled by NVRTC to PTX, and carried out by the CPU.

``pytest --emulate tests/gpu`` runs the tests of the GPU with it. It is slow, and its speed says nothing about a GPU.
"""

from __future__ import annotations

import ctypes
import functools
import os
import sys
import tempfile
from collections.abc import Callable
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import numpy as np

from cqsa_arrays.kernels.cuda.source import flattened
from cqsa_arrays.kernels.cuda.variant import Variant
from support import nvrtc
from support.ptx.ptx_machine import Machine
from support.simulated_gpu import simulated_cuda
from support.simulated_gpu.simulated_streams import get_current_stream, simulator

# Lanes that go through a kernel together: more would need much memory.
MOST_LANES = 8192


class Function:
    """A kernel of a module of PTX."""

    ptr = 0

    def __init__(self, text: str) -> None:
        self._text = text

    def __call__(self, grid: tuple[int], block: tuple[int], arguments: tuple[np.ndarray], shared_mem: int = 0) -> None:
        argument = arguments[0].tobytes()
        simulator().launches += 1

        def compute() -> None:
            Machine(self._text, grid[0], block[0], shared_mem, argument, arrays=[(1 << 16, 1 << 47)]).run()

        get_current_stream().put(compute)


class Module:
    def load(self, code: bytes) -> None:
        self._text = code.decode()

    def get_function(self, name: str) -> Function:
        assert name == "attend"
        return Function(self._text)


class Nvrtc:
    """What CuPy has of the compiler; "machine code" is PTX."""

    NVRTCError = nvrtc.CompileError

    @staticmethod
    def getVersion() -> tuple[int, int]:
        """The real version: it is part of the key under which PTX is cached between runs."""
        major, minor = ctypes.c_int(), ctypes.c_int()
        nvrtc.check(nvrtc.library().nvrtcVersion(ctypes.byref(major), ctypes.byref(minor)))
        return major.value, minor.value

    @staticmethod
    def getSupportedArchs() -> tuple[int, ...]:
        return 80, 90, 100

    @staticmethod
    def createProgram(text: str, name: str, headers: tuple[str, ...], includes: tuple[str, ...]) -> ctypes.c_void_p:
        program = ctypes.c_void_p()
        nvrtc.check(
            nvrtc.library().nvrtcCreateProgram(ctypes.byref(program), text.encode(), name.encode(), 0, None, None)
        )
        return program

    @staticmethod
    def compileProgram(program: ctypes.c_void_p, options: tuple[str, ...]) -> None:
        given = [option.replace("-arch=sm_", "-arch=compute_").encode() for option in options]
        nvrtc.check(nvrtc.library().nvrtcCompileProgram(program, len(given), (ctypes.c_char_p * len(given))(*given)))

    @staticmethod
    def getProgramLog(program: ctypes.c_void_p) -> str:
        library = nvrtc.library()
        return nvrtc.output(library.nvrtcGetProgramLogSize, library.nvrtcGetProgramLog, program).decode()

    @staticmethod
    def getCUBIN(program: ctypes.c_void_p) -> bytes:
        library = nvrtc.library()
        return nvrtc.output(library.nvrtcGetPTXSize, library.nvrtcGetPTX, program).rstrip(b"\0")

    @staticmethod
    def destroyProgram(program: ctypes.c_void_p) -> None:
        nvrtc.check(nvrtc.library().nvrtcDestroyProgram(ctypes.byref(program)))


@functools.lru_cache(maxsize=32)
def compiled_text(variant: Variant, text: str | None = None) -> str:
    """PTX of a kernel, or of another ``text`` with its options."""
    program = Nvrtc.createProgram(text or flattened(variant.source), variant.source, (), ())
    try:
        Nvrtc.compileProgram(program, (*variant.options, "-ftz=true", f"-arch={variant.architecture or 'sm_90'}"))
        return Nvrtc.getCUBIN(program).decode()
    finally:
        Nvrtc.destroyProgram(program)


def _like(make: Callable[..., np.ndarray]) -> Callable[..., np.ndarray]:
    return lambda *given, **named: make(*given, **named).view(simulated_cuda.Array)


@contextmanager
def emulated_gpu(seed: int = 0):
    """``cupy`` is the simulator meanwhile, with kernels that are carried out."""
    with simulated_cuda.simulated_gpu(seed) as simulated:
        cupy = sys.modules["cupy"]
        cupy.cuda.nvrtc, cupy.cuda.Module = Nvrtc(), Module
        cupy.ones, cupy.empty_like, cupy.asfortranarray = map(_like, (np.ones, np.empty_like, np.asfortranarray))
        cupy.get_default_memory_pool = lambda: SimpleNamespace(free_all_blocks=lambda: None)
        folder = Path(tempfile.gettempdir()) / f"cqsa-ptx-{os.getuid()}"
        folder.mkdir(exist_ok=True)
        os.environ["CUPY_CACHE_DIR"] = str(folder)
        yield simulated
