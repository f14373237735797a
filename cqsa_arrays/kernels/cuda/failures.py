"""The record of kernels that do not compile, load or pass their self-test on some GPU.

It is one file in the cache. So later processes do not try such a kernel again, and ``cqsa doctor --check`` reports it
even if none of its own cases needs that kernel.

Only what a kernel can have caused is recorded. A sick GPU can cause the same, so an entry holds only for its own card,
and only for some days: machines may share the cache, and a reset may heal the card.
"""

from __future__ import annotations

import hashlib
import json
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass

from ...system.codefiles import CodeFile
from ...system.cupy_internals import gpu_uuid, is_cublas_without_memory, is_kernel_fault, nvrtc_version
from ...system.devices import describe_gpu
from ...system.errors import GpuKernelError
from ...system.gpu_health import driver_version
from ...system.gpu_scope import USE_THE_CPU
from ...system.warn_once import has_warned, warn_once
from ...version import __version__
from .cache import cache_file

REPORT = "Please report this with the output of cqsa doctor --check --json."
# Every warning of a substitute has these words.
COMPUTES_INSTEAD = "computes instead, which may be several times slower"
_SUBSTITUTE_WARNING = f"%s. %s {COMPUTES_INSTEAD}. %s"
LIFETIME_DAYS = 7
_DAY_S = 24 * 3600


@dataclass(frozen=True, slots=True)
class KernelFailure:
    """Why a kernel is not used on a ``machine``: a ``cause`` of one line, its compiler ``options``, and any ``log``.

    ``gpu_uuid`` is that of the card on which it failed, at the time ``recorded_s`` since the epoch.
    """

    cause: str
    machine: str
    options: str
    log: str
    gpu_uuid: str = ""
    recorded_s: float = 0.0


# The failures that this process could not write to the file.
_UNSAVED: dict[str, KernelFailure] = {}


def describe_machine(index: int) -> str:
    """Return a description of everything that decides whether a kernel works on a sound GPU like number ``index``."""
    return f"{describe_gpu(index).model}, driver {driver_version()}, NVRTC {nvrtc_version()}"


def require_no_failure(cache_key: object, index: int) -> None:
    """Raise GpuKernelError if the kernel with this key has a recorded failure on GPU ``index``."""
    failures = _all_failures()
    if not failures:  # as usual; this saves the questions to the driver
        return
    failure = failures.get(_name(cache_key, index))
    if failure is not None and failure.machine == describe_machine(index):
        raise _recorded_error(failure, index)


def record_failure(cache_key: object, index: int, cause: str, options: Sequence[str], log: str = "") -> GpuKernelError:
    """Record that the kernel with this key has failed on GPU ``index``. Return the error to raise."""
    name = _name(cache_key, index)
    failure = KernelFailure(cause, describe_machine(index), " ".join(options), log, gpu_uuid(index), time.time())
    # If two processes write at once, one loses its entry. That kernel is then tried once more.
    entries = {key: asdict(entry) for key, entry in (_all_failures() | {name: failure}).items()}
    if not failures_file().save(json.dumps(entries).encode()):
        _UNSAVED[name] = failure
    return _recorded_error(failure, index)


def cuda_failure(cache_key: object, index: int, cause: str, options: Sequence[str], error: Exception) -> GpuKernelError:
    """Return the error to raise for an ``error`` of CUDA or its libraries. Record it if the kernel may be at fault."""
    if is_kernel_fault(error):
        return record_failure(cache_key, index, cause, options)
    if is_cublas_without_memory(error):
        return transient_failure(index, cause, "The GPU is probably full: free memory there.")
    return transient_failure(index, cause, "Check the GPU with nvidia-smi, and the installation with cqsa doctor.")


def transient_failure(index: int, cause: str, remedy: str) -> GpuKernelError:
    """Return the error for a failure on GPU ``index`` that is no fault of a kernel, and so is not recorded."""
    return kernel_error(f"cuda:{index} ({describe_machine(index)}): {cause}", f"{remedy} Later calls try again.")


def failures_on(index: int) -> list[KernelFailure]:
    """Return the recorded failures of GPU ``index`` with its present driver and compiler."""
    failures = _all_failures().values()
    if not failures:
        return []
    machine = describe_machine(index)
    uuid = gpu_uuid(index)
    return [failure for failure in failures if failure.machine == machine and failure.gpu_uuid == uuid]


def kernel_error(cause: str, advice: str) -> GpuKernelError:
    """Return the error with this ``cause`` and ``advice``."""
    error = GpuKernelError(f"{cause}. {advice} ", USE_THE_CPU)
    error.cause = cause
    error.advice = advice
    return error


def retry_advice() -> str:
    """Return a sentence that says how to forget the recorded failures."""
    if _UNSAVED:
        return "A new process tries it again."
    file = failures_file()
    return f"It is tried again after {LIFETIME_DAYS} days, or when you delete {file.folders[0] / file.name}."


def warn_of_substitute(failure: GpuKernelError, substitute: str) -> None:
    """Log, once in a process, that ``substitute`` is used in place of a kernel that has failed."""
    warn_once(_SUBSTITUTE_WARNING, failure.cause, substitute, failure.advice, case=f"{failure.cause} {substitute}")


def has_used_substitute() -> bool:
    """Whether this process has warned of a substitute. The record of failures lacks those of the installation."""
    return has_warned(_SUBSTITUTE_WARNING)


def failures_file() -> CodeFile:
    """Return the file with the failures of this version of the package."""
    return cache_file(("failures", __version__), "failures")


def _all_failures() -> dict[str, KernelFailure]:
    """Return the failures that have not expired, on all GPUs."""
    entries = json.loads(failures_file().load() or "{}")
    failures = {name: KernelFailure(**fields) for name, fields in entries.items()} | _UNSAVED
    oldest_s = time.time() - LIFETIME_DAYS * _DAY_S
    return {name: failure for name, failure in failures.items() if failure.recorded_s > oldest_s}


def _name(cache_key: object, index: int) -> str:
    return hashlib.sha256(repr((cache_key, gpu_uuid(index))).encode()).hexdigest()


def _recorded_error(failure: KernelFailure, index: int) -> GpuKernelError:
    return kernel_error(f"cuda:{index} ({failure.machine}): {failure.cause}", f"{REPORT} {retry_advice()}")
