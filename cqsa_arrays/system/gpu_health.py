"""Find out what prevents CuPy or a GPU from computing, and what the user can do about it."""

from __future__ import annotations

import importlib.util
import os
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from textwrap import shorten

from . import cupy_internals
from .errors import one_line
from .platforms import host

MIN_CAPABILITY = (7, 5)
# The requirements of the extras, by major version of CUDA. "ctk" brings the compiler, its headers and the libraries.
CUPY_REQUIREMENTS = {13: "cupy-cuda13x[ctk]>=14,<15", 12: "cupy-cuda12x[ctk]>=14,<15"}
# The oldest compiler that the tests use. The extra "cuda12" asks for it.
MIN_NVRTC = (12, 4)
# The first NVRTC that compiles for a major compute capability, if that is later than MIN_NVRTC.
_FIRST_NVRTC = {10: (12, 8), 11: (13, 0), 12: (12, 8)}
INSTALL_CUPY = f"pip install '{CUPY_REQUIREMENTS[13]}' (with cuda12x for a driver older than 580)"
REINSTALL = f"Reinstall CuPy: pip uninstall cupy cupy-cuda12x cupy-cuda13x, then {INSTALL_CUPY}."
WRITABLE_CACHE = "CuPy needs a folder for its kernels: set CUPY_CACHE_DIR to one that you can write."
# Statuses of CUDA's runtime.
_NOT_INITIALIZED = 3
_INSUFFICIENT_DRIVER = 35
_NO_DEVICE = 100


@dataclass(frozen=True, slots=True)
class Obstacle:
    """Why a GPU cannot be used, and a sentence of advice. It is ``ordinary`` if normal for a machine without a GPU."""

    cause: str
    remedy: str
    ordinary: bool = False


NO_CUPY = Obstacle("CuPy is not installed", f"For an NVIDIA GPU: {INSTALL_CUPY}.", ordinary=True)
FORKED = Obstacle(
    "CUDA cannot start, as in a process that was forked after its parent had used a GPU",
    "Start processes with multiprocessing.get_context('spawn').",
)
NO_PAGE_LOCKING = Obstacle(
    "the system refuses page-locked memory",
    "WSL2 and Docker Desktop allow little of it: close other programs that use the GPU.",
)
NO_COPY_THREADS = Obstacle(
    "the system refuses the threads that copy to the GPU",
    "Raise the limit on threads and processes (ulimit -u, or pids.max in a container).",
)


def full_gpu_obstacle(name: str) -> Obstacle:
    """Return the obstacle of a GPU that cannot be opened, or has too little free memory."""
    return Obstacle(f"{name} is full or in use", "nvidia-smi shows which programs use it.")


def has_cupy() -> bool:
    """Whether CuPy is installed. This does not import it."""
    return importlib.util.find_spec("cupy") is not None


def cupy_obstacle() -> Obstacle | None:
    """Return why CuPy cannot list any GPU, or None if it can."""
    if not has_cupy():
        return NO_CUPY
    return _import_obstacle() or _driver_obstacle()


@cache  # a failing import may take seconds
def _import_obstacle() -> Obstacle | None:
    try:
        import cupy
    except Exception as error:  # noqa: BLE001 - a broken installation raises whatever its libraries raise
        remedy = WRITABLE_CACHE if is_cache_error(error) else REINSTALL
        return Obstacle(f"CuPy cannot be imported ({_summary(error)})", remedy)
    if not hasattr(cupy, "RawModule"):
        path = next(iter(getattr(cupy, "__path__", ())), getattr(cupy, "__file__", "cupy"))
        return Obstacle(f"{path} is imported as CuPy but is something else", "Rename it, or work in another folder.")
    return None


def _driver_obstacle() -> Obstacle | None:
    """Return why CUDA's driver offers no GPU, or None if it offers one."""
    import cupy

    runtime = cupy.cuda.runtime
    check_visibility = "Check that nvidia-smi lists a GPU, and that CUDA_VISIBLE_DEVICES shows it."
    try:
        if not runtime.getDeviceCount():
            return Obstacle("CuPy finds no GPU", check_visibility, ordinary=True)
        runtime.getDevice()  # a forked process may still know the count
        return None
    except cupy_internals.runtime_error() as error:
        if error.status == _NOT_INITIALIZED:
            return FORKED
        if error.status != _INSUFFICIENT_DRIVER:
            return Obstacle(f"CuPy finds no GPU ({error})", check_visibility, ordinary=error.status == _NO_DEVICE)
    # The driver is insufficient. Its version is that of the newest CUDA it supports: 1000 * major + 10 * minor.
    version = runtime.driverGetVersion()
    if not version:  # CUDA reports a missing driver as one that is too old
        return Obstacle("there is no NVIDIA driver", "For an NVIDIA GPU, install its driver.", ordinary=True)
    # If a build of CuPy exists for that CUDA, the wrong build is installed.
    remedy = REINSTALL if version // 1000 in CUPY_REQUIREMENTS else "Update the NVIDIA driver."
    return Obstacle(f"the driver, {driver_version()}, is too old for this CuPy", remedy)


@cache  # the search for a missing compiler may take seconds
def kernel_obstacle(capability: tuple[int, int]) -> Obstacle | None:
    """Return why the kernels cannot be compiled for a GPU of this compute capability, or None if they can."""
    shown = "compute capability {}.{}".format(*capability)
    if capability < MIN_CAPABILITY:
        return Obstacle(f"{shown} is too old", "The kernels need a GPU of 7.5 (Turing) or newer.")
    try:
        if cupy_internals.architecture(capability) is not None:
            return None
    except (AttributeError, ImportError, OSError, RuntimeError) as error:
        return _missing_library("the compiler NVRTC", error)
    cause = f"NVRTC {cupy_internals.nvrtc_version()} cannot compile for {shown}"
    major, _ = capability
    if major not in _FIRST_NVRTC:
        return Obstacle(cause, "This GPU is newer than the compiler: install the newest CuPy with its extra [ctk].")
    return Obstacle(cause, f"This GPU is newer than the compiler. {newer_compiler_advice(_FIRST_NVRTC[major])}")


def newer_compiler_advice(needed: tuple[int, int]) -> str:
    """Say how to install NVRTC of the ``needed`` version or a later one."""
    major, minor = needed
    if not cupy_internals.nvrtc_version().startswith(f"{major}."):
        return f"Install CUDA {major}: pip uninstall cupy cupy-cuda12x, then pip install '{CUPY_REQUIREMENTS[major]}'."
    return f"Install a newer one: pip install '{CUPY_REQUIREMENTS[major]}' 'cuda-toolkit>={major}.{minor}'."


@cache
def cublas_obstacle() -> Obstacle | None:
    """Return why CuPy cannot multiply matrices, or None if it can."""
    try:
        cupy_internals.cublas()
    except (ImportError, OSError, RuntimeError) as error:
        return _missing_library("cuBLAS, which this operation needs,", error)
    return None


def copy_obstacle(error: Exception) -> Obstacle:
    """Return why CuPy cannot make patches with its own kernel, which has failed to start with ``error``."""
    remedy = WRITABLE_CACHE if is_cache_error(error) else _installation_advice("CuPy needs CUDA's headers")
    return Obstacle(f"CuPy cannot compile or launch its copy of patches ({_summary(error)})", remedy)


def _missing_library(library: str, error: Exception) -> Obstacle:
    return Obstacle(f"{library} cannot be loaded ({_summary(error)})", _installation_advice("Install it"))


def _installation_advice(opening: str) -> str:
    """Say how to install CUDA's compiler, headers and libraries for this CuPy."""
    import cupy

    requirement = CUPY_REQUIREMENTS.get(cupy.cuda.runtime.runtimeGetVersion() // 1000)
    return f"{opening}: pip install '{requirement}'." if requirement else REINSTALL


def is_cache_error(error: BaseException | None) -> bool:
    """Whether ``error``, or its cause, is that CuPy cannot make or write the folder of its compiled kernels."""
    if isinstance(error, OSError) and isinstance(error.filename, str):
        folder = Path(os.environ.get("CUPY_CACHE_DIR") or os.path.expanduser("~/.cupy/kernel_cache")).absolute()
        path = Path(error.filename).absolute()
        return folder.is_relative_to(path) or path.parent == folder
    return error is not None and is_cache_error(error.__cause__)


def driver_version() -> str:
    """Return the newest CUDA that the driver supports, after the driver's own version if that is known."""
    import cupy

    version = cupy.cuda.runtime.driverGetVersion()
    cuda = f"CUDA {version // 1000}.{version % 1000 // 10}"
    driver = host.nvidia_driver_version()
    return f"{driver} for {cuda}" if driver else cuda


def _summary(error: BaseException) -> str:
    """Return the start of the original error: CuPy wraps it in a page of text."""
    while error.__cause__ is not None:
        error = error.__cause__
    return shorten(one_line(str(error).strip().partition("\n")[0]), 100) or type(error).__name__
