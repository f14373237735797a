"""Machine code of the CUDA kernels: compiled by NVRTC, cached in CuPy's cache folder, loaded as ``cupy.RawKernel``."""

from __future__ import annotations

import hashlib
import logging
import os
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import cupy

from ...system.codefiles import CodeFile, home_folder
from ...system.cupy_internals import architecture, compile_cubin, nvrtc_version
from ...system.devices import describe_gpu
from ...system.errors import DeviceError
from ...system.gpu_scope import USE_THE_CPU
from ...version import __version__
from .source import flattened
from .variant import Variant

logger = logging.getLogger("cqsa_arrays")
# Where code may lie while CuPy loads it: the usual temporary folder, or the one that read-only containers still have.
_TEMPORARY_FOLDERS = (None, "/dev/shm")
_REGISTERS = 1 << 16  # of a multiprocessor


@dataclass(frozen=True, slots=True)
class LoadedKernel:
    """A kernel on one device, and the SHA-256 of its machine code."""

    function: cupy.RawKernel
    digest: str


@cache  # without a bound, because CuPy never unloads a RawModule
def load(variant: Variant, device_index: int) -> LoadedKernel:
    """Return the kernel, loaded on the current device, whose number is ``device_index``."""

    def log_compilation() -> None:
        logger.info("compiling %s for %s (once; later runs load it from disk)", variant.source, variant.element)

    arch = variant.architecture or architecture(describe_gpu(device_index).capability)
    options = (*variant.options, f"-arch={arch}")
    code = compiled(flattened(variant.path), options, log_compilation)
    digest = hashlib.sha256(code).hexdigest()
    for folder in _TEMPORARY_FOLDERS:
        try:
            # RawModule takes machine code only from a file, and knows modules by their paths.
            with tempfile.NamedTemporaryFile(prefix=f"cqsa_{digest}_", suffix=".cubin", dir=folder) as file:
                file.write(code)
                file.flush()
                function = cupy.RawModule(path=file.name).get_function("attend")
                _require_registers(function, variant)
                function.max_dynamic_shared_size_bytes = variant.shared_bytes
                return LoadedKernel(function, digest)
        except OSError as error:
            reason = error
    raise DeviceError(f"CuPy loads kernels from temporary files: {reason}. Set TMPDIR to a writable directory.")


def _require_registers(function: cupy.RawKernel, variant: Variant) -> None:
    """Raise DeviceError if warps would wait for ever for registers that the others cannot give up."""
    if variant.shares_registers and function.num_regs != (expected := _REGISTERS // variant.threads // 8 * 8):
        raise DeviceError(
            f"NVRTC {nvrtc_version()} has compiled {variant.source} for {function.num_regs} registers instead of"
            f" {expected}, with which it would hang. Please report this. ", USE_THE_CPU,
        )  # fmt: skip


def compiled(text: str, options: Sequence[str], compiling: Callable[[], None]) -> bytes:
    """Return the machine code of ``text`` from the cache; if it is not there, call ``compiling`` and compile it."""
    file = cache_file((text, tuple(options), nvrtc_version(), __version__), "cubin")
    code = file.load()
    if code is None:
        compiling()
        code = compile_cubin(text, options)
        file.save(code)
    return code


def cache_file(cache_key: object, extension: str) -> CodeFile:
    """Return the file for ``repr(cache_key)`` in ``CUPY_CACHE_DIR``, or else in ``~/.cupy/kernel_cache``.

    With ``CUPY_CACHE_IN_MEMORY=1`` it is neither loaded nor saved.
    """
    made_from = repr(cache_key).encode()
    name = f"cqsa_{hashlib.sha256(made_from).hexdigest()[:40]}.{extension}"
    if os.environ.get("CUPY_CACHE_IN_MEMORY", "").strip() == "1":
        return CodeFile((), name, made_from, "")
    named = os.environ.get("CUPY_CACHE_DIR")
    return CodeFile([Path(named)] if named else home_folder("~/.cupy/kernel_cache"), name, made_from, "CUPY_CACHE_DIR")
