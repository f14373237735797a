"""Choose the kernel that computes a call on the CPU: the vector kernel, or the plain Numba loops."""

from __future__ import annotations

import logging
from dataclasses import replace
from functools import lru_cache

from ..planner import Problem
from ..planner.kernel import NUMBA, VECTOR
from ..planner.protocols import Compiled
from ..planner.symmetry import SYMMETRIC
from ..system.errors import OR_START_OVER, ArgumentError, DeviceError, KernelError
from ..system.wording import Choice, Phrase
from .request import Request, unfinished_job

logger = logging.getLogger("cqsa_arrays")
_REPORT = "Please report this with the output of cqsa doctor --check --json."


def with_kernel_device(request: Request) -> Request:
    """Set the device to "cpu" if the options name a kernel. Raises ArgumentError if the call cannot use that one."""
    kernel = request.options.kernel
    if kernel == "auto":
        return request
    if kernel not in Compiled.of(request.reduction).cpu_kernels:
        remedy = "Leave it out. Only attention, statistics and log_sum_exp offer a choice of kernels."
        expected = f"'auto': {_operation(request)} has no such kernel"
        sentence = f"{_operation(request)} has no {kernel!r} kernel"
        raise ArgumentError("kernel", repr(kernel), expected, remedy, sentence=sentence)
    if request.device not in ("auto", "cpu"):
        use_cpu = Phrase.of("Leave it out, or pass ", Choice("device", "cpu"), ".")
        found = f"{kernel!r}, a kernel of the CPU"
        sentence = f"{kernel!r} is a CPU kernel, but the device is {request.device}"
        raise ArgumentError("kernel", found, f"'auto' on {request.device}", use_cpu, sentence=sentence)
    if request.has_gpu_argument:
        remedy = "Leave it out, or copy the arrays to the host first."
        found = f"{kernel!r}, a kernel of the CPU"
        sentence = f"{kernel!r} is a CPU kernel, but the arrays are on a GPU"
        raise ArgumentError("kernel", found, "'auto' for arrays on a GPU", remedy, sentence=sentence)
    return replace(request, device="cpu")


def with_cpu_kernel(request: Request, problem: Problem) -> Problem:
    """Return ``problem`` with its kernel: that of its unfinished job, the one asked for, or the fastest that works.

    A dry run tests no kernel. Raises ArgumentError if the job has another kernel than is asked for, and DeviceError if
    it needs the vector kernel and cannot use it.
    """
    compiled = Compiled.of(problem.reduction)
    kernel = request.options.kernel
    job_kernel = _kernel_of_job(request)
    is_begun = job_kernel is not None
    if job_kernel is not None:
        # Symmetric mode needs q to be k. The job keeps its answer to that, even if the inputs now have other names.
        problem = replace(problem, q_is_k=job_kernel == SYMMETRIC)
        if job_kernel == SYMMETRIC:  # a mode of the vector kernel
            job_kernel = VECTOR
        if kernel not in ("auto", job_kernel):
            remedy = Phrase.of("Leave it out to continue the job. ", OR_START_OVER)
            expected = f"{job_kernel!r}, as in the unfinished job"
            sentence = f"it is {kernel!r}, but the unfinished job uses {job_kernel!r}"
            raise ArgumentError("kernel", repr(kernel), expected, remedy, sentence=sentence)
        kernel = job_kernel
    # Test the vector kernel, if the reduction has one. If it fails, fall back to Numba where that is allowed.
    if kernel != NUMBA and VECTOR in compiled.cpu_kernels and not request.dry_run:
        try:
            compiled.require_vector_kernel(problem)
        except KernelError as error:
            _require_fallback(request, compiled, str(error), is_begun=is_begun)
            _warn(str(error))
            kernel = NUMBA
    if kernel == NUMBA:
        return replace(problem, reduction=compiled.with_numba())
    return problem


def _require_fallback(request: Request, compiled: Compiled, cause: str, *, is_begun: bool) -> None:
    """Raise DeviceError unless the Numba kernel may replace the vector kernel, which has failed for ``cause``."""
    if NUMBA not in compiled.cpu_kernels:
        raise DeviceError(f"cpu: {cause}, and {_operation(request)} has no Numba kernel. {_REPORT}") from None
    if is_begun:
        text = f"cpu: {cause}, but the job of {request.out} began with it. Continue on another machine. "
        raise DeviceError(text, OR_START_OVER) from None
    if request.options.kernel == VECTOR:
        raise DeviceError(f"cpu: {cause}. {_REPORT} Meanwhile pass ", Choice("kernel", NUMBA), ".") from None


def _kernel_of_job(request: Request) -> str | None:
    """Return the kernel with which the unfinished job of the request computes on the CPU, if there is one."""
    if NUMBA not in Compiled.of(request.reduction).cpu_kernels:
        return None
    job = unfinished_job(request)
    if job is None or (job.device != "cpu" and not job.cpu_lanes):
        return None
    for kernel in (NUMBA, SYMMETRIC):
        if kernel in job.arithmetic.split():
            return kernel
    return VECTOR


def _operation(request: Request) -> str:
    """Return the name of the operation as users know it."""
    return request.reduction.kind.partition(".")[0].replace("backward", "attention_backward")


@lru_cache  # logs each message once per process
def _warn(cause: str) -> None:
    logger.warning("%s. The Numba kernel computes instead, much more slowly. %s", cause, _REPORT)
