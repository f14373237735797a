"""The record of kernels that do not compile, load or pass their self-test on some GPU.

It is one file in the cache. So later processes do not try such a kernel again, and ``cqsa doctor --check`` reports it
even if none of its own cases needs that kernel.
"""

from __future__ import annotations

import hashlib
import json
import logging
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from functools import lru_cache

from ...system.codefiles import CodeFile
from ...system.cupy_internals import nvrtc_version
from ...system.devices import describe_gpu
from ...system.errors import GpuKernelError
from ...system.gpu_health import driver_version
from ...system.gpu_scope import USE_THE_CPU
from ...version import __version__
from .cache import cache_file

logger = logging.getLogger("cqsa_arrays")
REPORT = "Please report this with the output of cqsa doctor --check --json."


@dataclass(frozen=True, slots=True)
class KernelFailure:
    """Why a kernel is not used on a ``machine``: a ``cause`` of one line, its compiler ``options``, and any ``log``."""

    cause: str
    machine: str
    options: str
    log: str


# The failures that this process could not write to the file.
_UNSAVED: dict[str, KernelFailure] = {}


def describe_machine(index: int) -> str:
    """Return a description of everything that decides whether a kernel works on GPU ``index``."""
    return f"{describe_gpu(index).model}, driver {driver_version()}, NVRTC {nvrtc_version()}"


def require_no_failure(cache_key: object, index: int) -> None:
    """Raise GpuKernelError if the kernel with this key has failed on a machine like that of GPU ``index``."""
    failure = _all_failures().get(_name(cache_key, index))
    if failure is not None and failure.machine == describe_machine(index):
        raise _error(failure, index)


def record_failure(cache_key: object, index: int, cause: str, options: Sequence[str], log: str = "") -> GpuKernelError:
    """Record that the kernel with this key has failed on GPU ``index``. Return the error to raise."""
    name = _name(cache_key, index)
    failure = KernelFailure(cause, describe_machine(index), " ".join(options), log)
    # If two processes write at once, one loses its entry. That kernel is then tried once more.
    entries = {key: asdict(entry) for key, entry in (_all_failures() | {name: failure}).items()}
    if not failures_file().save(json.dumps(entries).encode()):
        _UNSAVED[name] = failure
    return _error(failure, index)


def failures_on(index: int) -> list[KernelFailure]:
    """Return the recorded failures on machines like that of GPU ``index``."""
    machine = describe_machine(index)
    return [failure for failure in _all_failures().values() if failure.machine == machine]


def kernel_error(cause: str) -> GpuKernelError:
    """Return the error with this ``cause``, and with advice."""
    error = GpuKernelError(f"{cause}. {REPORT} {retry_advice()}", USE_THE_CPU)
    error.cause = cause
    return error


def retry_advice() -> str:
    """Return a sentence that says how to forget the recorded failures; "" if they end with this process."""
    if _UNSAVED:
        return ""
    file = failures_file()
    return f"To try it again, delete {file.folders[0] / file.name}. "


@lru_cache  # logs each message once per process
def warn_of_substitute(cause: str, substitute: str) -> None:
    """Log that ``substitute`` is used in place of a kernel that has failed with this ``cause``."""
    logger.warning("%s. %s computes instead, which may be several times slower. %s", cause, substitute, REPORT)


def failures_file() -> CodeFile:
    """Return the file with the failures of this version of the package."""
    return cache_file(("failures", __version__), "failures")


def _all_failures() -> dict[str, KernelFailure]:
    entries = json.loads(failures_file().load() or "{}")
    return {name: KernelFailure(**fields) for name, fields in entries.items()} | _UNSAVED


def _name(cache_key: object, index: int) -> str:
    return hashlib.sha256(repr((cache_key, describe_gpu(index).model)).encode()).hexdigest()


def _error(failure: KernelFailure, index: int) -> GpuKernelError:
    return kernel_error(f"cuda:{index} ({failure.machine}): {failure.cause}")
