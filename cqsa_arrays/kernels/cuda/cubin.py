"""Machine code of the CUDA kernels: compiled by NVRTC, cached in CuPy's cache folder, loaded as ``cupy.RawKernel``."""

from __future__ import annotations

import hashlib
import logging
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from textwrap import shorten

import cupy

from ...system import compile_time
from ...system.cupy_internals import architecture, compile_cubin, is_out_of_memory, library_errors, nvrtc_version
from ...system.devices import describe_gpu
from ...system.errors import CompilerError, DeviceError, KernelError
from ...system.gpu_health import MIN_NVRTC, REINSTALL, newer_compiler_advice
from ...system.platforms import host
from ...version import __version__
from .cache import cache_file
from .failures import cuda_failure, record_failure, require_no_failure, transient_failure
from .source import flattened
from .variant import Variant

logger = logging.getLogger("cqsa_arrays")
_REGISTERS = 1 << 16  # the registers of one multiprocessor


@dataclass(frozen=True, slots=True)
class LoadedKernel:
    """A kernel on one device, and the SHA-256 of its machine code."""

    function: cupy.RawKernel
    digest: str


@cache  # without a bound, because CuPy never unloads a RawModule
@compile_time.compiling()
def load(variant: Variant, device_index: int) -> LoadedKernel:
    """Return the kernel, loaded on the current device, whose number is ``device_index``. Raises GpuKernelError."""

    def log_compilation() -> None:
        logger.info("compiling %s for %s (once; later runs load it from disk)", variant.source, variant.element)

    arch = variant.architecture or architecture(describe_gpu(device_index).capability)
    options = (*variant.options, f"-arch={arch}")
    text = flattened(variant.path)
    name = f"the kernel {variant.source} for {variant.element}"
    cache_key = text, options
    require_no_failure(cache_key, device_index)  # a kernel that has failed on this GPU is not tried again
    try:
        code = compiled(text, options, log_compilation)
    except CompilerError as error:
        cause = f"the compiler does not work: {shorten(str(error), 300)}{_old_compiler_advice()}"
        raise transient_failure(device_index, cause.rstrip("."), REINSTALL) from error
    except KernelError as error:
        log = str(error.phrase)
        cause = f"{name} does not compile: {_first_error(log)}{_old_compiler_advice()}"
        raise record_failure(cache_key, device_index, cause, options, log) from error
    digest = hashlib.sha256(code).hexdigest()
    try:
        function = _raw_kernel(code, digest)
        function.max_dynamic_shared_size_bytes = variant.shared_bytes
    except library_errors() as error:
        if is_out_of_memory(error):  # that is no fault of the kernel, so it is not recorded
            raise
        cupy.cuda.get_current_stream().synchronize()  # if earlier work has crashed, raise that error instead
        raise cuda_failure(cache_key, device_index, f"{name} cannot be loaded: {error}", options, error) from error
    # Warps that hand registers to each other need all of a multiprocessor's, which threads get in multiples of 8. With
    # fewer, they would wait forever for registers that the others cannot release.
    registers = _REGISTERS // variant.threads // 8 * 8
    if variant.shares_registers and function.num_regs != registers:
        cause = f"{name} is compiled for {function.num_regs} registers instead of {registers}, and would hang"
        raise record_failure(cache_key, device_index, cause, options)
    return LoadedKernel(function, digest)


def _raw_kernel(code: bytes, digest: str) -> cupy.RawKernel:
    """Load ``code`` through a temporary file: RawModule reads machine code only from files, and caches by path."""
    for parent in (None, *host.SPARE_FOLDERS):
        try:
            with tempfile.TemporaryDirectory(prefix="cqsa_", dir=parent, ignore_cleanup_errors=True) as folder:
                path = Path(folder, f"{digest}.cubin")
                path.write_bytes(code)  # closed before the driver opens it, as Windows requires
                return cupy.RawModule(path=str(path)).get_function("attend")
        except OSError as error:
            reason = error
    raise DeviceError(f"CuPy loads kernels from temporary files: {reason}. Set TMPDIR to a writable directory.")


def _first_error(log: str) -> str:
    """Return the first error in the ``log`` of NVRTC, which reports its errors only as text."""
    lines = log.splitlines()
    return shorten(next((line for line in lines if "error" in line), lines[0]), 200)


def _old_compiler_advice() -> str:
    if tuple(map(int, nvrtc_version().split("."))) >= MIN_NVRTC:
        return ""
    return f". This compiler is older than any that is tested. {newer_compiler_advice(MIN_NVRTC).removesuffix('.')}"


def compiled(text: str, options: Sequence[str], compiling: Callable[[], None]) -> bytes:
    """Return the machine code of ``text`` from the cache; if it is not there, call ``compiling`` and compile it."""
    file = cache_file((text, tuple(options), nvrtc_version(), __version__), "cubin")
    code = file.load()
    if code is None:
        compiling()
        code = compile_cubin(text, options)
        file.save(code)
    return code
