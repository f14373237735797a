"""Choose the kernel that computes a call on the CPU: the vector kernel, or the plain Numba loops."""

from __future__ import annotations

import logging
from dataclasses import replace
from functools import lru_cache

from ..planner import Problem
from ..planner.kernel import NUMBA, VECTOR
from ..planner.protocols import Compiled
from ..planner.symmetry import SYMMETRIC
from ..storage import is_on_gpu
from ..system.errors import START_OVER, ArgumentError, DeviceError, KernelError
from ..system.wording import Choice, Phrase
from .request import Request, unfinished_job

logger = logging.getLogger("cqsa_arrays")
_REPORT = "Please report this with the output of cqsa doctor."


def with_kernel_device(request: Request) -> Request:
    """Return the request for the CPU, if it names a kernel. Raises ArgumentError if it cannot have that kernel."""
    if (kernel := request.options.kernel) == "auto":
        return request
    if kernel not in Compiled.of(request.reduction).cpu_kernels:
        remedy = "Leave it out. Only attention, statistics and log_sum_exp have both kernels."
        raise ArgumentError("kernel", repr(kernel), f"'auto': {_operation(request)} has no such kernel", remedy)
    if request.device not in ("auto", "cpu"):
        on_cpu = Phrase.of("Leave it out, or pass ", Choice("device", "cpu"), ".")
        raise ArgumentError("kernel", f"{kernel!r}, a kernel of the CPU", f"'auto' on {request.device}", on_cpu)
    if any(map(is_on_gpu, request.arrays.values())):
        remedy = "Leave it out, or copy the arrays to the host first."
        raise ArgumentError("kernel", f"{kernel!r}, a kernel of the CPU", "'auto' for arrays on a GPU", remedy)
    return replace(request, device="cpu")


def with_cpu_kernel(request: Request, problem: Problem) -> Problem:
    """Return ``problem`` with its kernel: that of its unfinished job, the one asked for, or the fastest sound one.

    A dry run tests no kernel. Raises ArgumentError if the job has another kernel than is asked for, and DeviceError if
    it needs the vector kernel and cannot use it.
    """
    reduction, asked, begun = problem.reduction, request.options.kernel, _kernel_of_job(request)
    if begun:  # its inputs are those with which it began, even if they are now named otherwise
        problem, begun = replace(problem, q_is_k=begun == SYMMETRIC), NUMBA if begun == NUMBA else VECTOR
    if begun and asked not in ("auto", begun):
        remedy = Phrase.of("Leave it out to continue the job. ", START_OVER)
        raise ArgumentError("kernel", repr(asked), f"{begun!r}, as in the unfinished job", remedy)
    kernel = begun or asked
    if kernel != NUMBA and VECTOR in Compiled.of(reduction).cpu_kernels and not request.dry_run:
        try:
            Compiled.of(reduction).require_vector_kernel(problem)
        except KernelError as error:
            cause = str(error)
            if NUMBA not in Compiled.of(reduction).cpu_kernels:
                raise DeviceError(f"cpu: {cause}, and {_operation(request)} has no Numba kernel. {_REPORT}") from None
            if begun:
                text = f"cpu: {cause}, but the job of {request.out} began with it. Continue on another machine. "
                raise DeviceError(text, START_OVER) from None
            if kernel == VECTOR:
                raise DeviceError(f"cpu: {cause}. {_REPORT} Meanwhile pass ", Choice("kernel", NUMBA), ".") from None
            _warn(cause)
            kernel = NUMBA
    return replace(problem, reduction=Compiled.of(reduction).with_numba()) if kernel == NUMBA else problem


def _kernel_of_job(request: Request) -> str | None:
    """Return the kernel with which the unfinished job of the request computes on the CPU, if there is one."""
    job = unfinished_job(request) if NUMBA in Compiled.of(request.reduction).cpu_kernels else None
    if job is None or (job.device != "cpu" and not job.cpu_lanes):
        return None
    return next((kernel for kernel in (NUMBA, SYMMETRIC) if kernel in job.arithmetic.split()), VECTOR)


def _operation(request: Request) -> str:
    return request.reduction.kind.partition(".")[0].replace("backward", "attention_backward")


@lru_cache  # logs each message once per process
def _warn(cause: str) -> None:
    logger.warning("%s. The Numba kernel computes instead, about ten times as slowly. %s", cause, _REPORT)
