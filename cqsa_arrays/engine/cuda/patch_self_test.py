"""Decides whether CuPy's strided copy may make patches on a GPU. If it may not, the host makes them.

Unlike the package's own kernels, that copy needs CUDA's headers and a writable cache. Either may be gone in the next
process, so a verdict that it has passed is not stored.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable

import cupy

from ...kernels.cuda.failures import kernel_error, record_failure, require_no_failure, warn_of_substitute
from ...system.compile_time import compiling
from ...system.errors import GpuKernelError
from ...system.gpu_health import copy_obstacle

_NAME = "CuPy's copy of patches"
# The copies that have passed in this process, each with the number of its GPU.
_PASSED: set[tuple[int, Hashable]] = set()
# The GPUs on which one has failed. They get no further trial: a compiler may take seconds to fail.
_FAILED: set[int] = set()


class CopyNotStartedError(Exception):
    """CuPy could not compile, load or launch its copy. The cause is its own error."""


def copy_passes(index: int, kind: Hashable, trial: Callable[[], bool]) -> bool:
    """Whether copies of this ``kind`` work on GPU ``index``. Warns of the first that does not.

    ``trial`` runs one, and returns whether its patches are right. It may raise CopyNotStartedError.
    """
    if index in _FAILED:
        return False
    if (index, kind) in _PASSED:
        return True
    try:
        _require_passed(index, kind, trial)
    except GpuKernelError as failure:
        _FAILED.add(index)
        warn_of_substitute(failure, "For the patches, the CPU")
        return False
    _PASSED.add((index, kind))
    return True


def _require_passed(index: int, kind: Hashable, trial: Callable[[], bool]) -> None:
    """Raise GpuKernelError unless ``trial`` passes. Wrong patches are recorded; a faulty installation is not."""
    code = _NAME, cupy.__version__
    require_no_failure(code, index)
    try:
        with compiling():
            is_right = trial()
    except CopyNotStartedError as error:
        obstacle = copy_obstacle(error)
        raise kernel_error(f"cuda:{index}: {obstacle.cause}", obstacle.remedy) from error
    if not is_right:
        raise record_failure(code, index, f"{_NAME} fails its self-test (they differ from the host's)", [repr(kind)])
