"""Choose the kernel that computes a pass on a GPU: the specialised one, or the general one if that does not work."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from ..engine import make_ready
from ..kernels.cuda.failures import kernel_error, warn_of_substitute
from ..planner import Plan, Problem
from ..planner.kernel import GENERAL
from ..storage.base.output_names import PASSES_SUFFIX
from ..system.devices import Gpu
from ..system.errors import DeviceError, DeviceMemoryError, GpuKernelError
from ..system.gpu_scope import gpu_scope
from ..system.wording import Call, Choice
from .request import Request, unfinished_job


def plan_with_sound_kernel(request: Request, problem: Problem, gpu: Gpu, plan_of: Callable[[Problem], Plan]) -> Plan:
    """Return the plan of ``problem`` with the kernel of its unfinished job, or else with the fastest one that works.

    The general kernel fits the budgets of every specialised one but window.cu. A dry run tests neither. Raises
    GpuKernelError if neither works, and DeviceError if the kernel of the unfinished job does not.
    """
    job_arithmetic = _arithmetic_of_job(request, gpu)
    plan = plan_of(replace(problem, general_kernel=GENERAL in job_arithmetic))
    if request.dry_run:
        return plan
    try:
        make_ready(plan)
    except GpuKernelError as failure:
        if job_arithmetic and not request.moves:
            raise _refusal_of_worker(request, plan, failure) from None
        if not request.falls_back or plan.problem.general_kernel:
            raise
        plan = plan_of(replace(problem, general_kernel=True))
        _require_general_kernel(plan, gpu, failure)
        warn_of_substitute(failure, "The general GPU kernel")
    return plan


def _arithmetic_of_job(request: Request, gpu: Gpu) -> str:
    """Return the arithmetic of the request's unfinished job if that runs on GPUs like ``gpu``, and else ""."""
    job = unfinished_job(request)
    architecture = "sm_{}{} ".format(*gpu.capability)
    return job.arithmetic if job is not None and job.arithmetic.startswith(architecture) else ""


def _require_general_kernel(plan: Plan, gpu: Gpu, first_failure: GpuKernelError) -> None:
    """Raise GpuKernelError, which also names the ``first_failure``, unless the kernel of ``plan`` works."""
    try:
        with gpu_scope(gpu.index) as device:
            device.synchronize()  # a kernel that has crashed leaves the GPU useless to its process
        make_ready(plan)
    except DeviceMemoryError:
        raise
    except GpuKernelError as failure:
        if failure.cause == first_failure.cause:  # say it once: both plans may have the same kernel
            raise first_failure from None
        cause = f"{first_failure.cause}. The general kernel fails too: {failure.cause}"
        advice = " ".join(dict.fromkeys([first_failure.advice, failure.advice]))
        raise kernel_error(cause, advice) from None
    except DeviceError as error:
        cause = f"{first_failure.cause}. This process can no longer use the GPU, but a new one may"
        raise kernel_error(cause, first_failure.advice) from error


def _refusal_of_worker(request: Request, plan: Plan, failure: GpuKernelError) -> DeviceError:
    """Return the error of a process that cannot run the kernel of its job, and so takes no lane."""
    out = str(request.out).partition(PASSES_SUFFIX)[0]  # users know only the output of the call
    if plan.problem.general_kernel:
        device = "cpu"
        target = "the CPU"
    else:
        device = plan.device
        target = "the general kernel"
    return DeviceError(
        f"{failure.cause}. The job of {out} began with this kernel, so this process takes no lane. {failure.advice}"
        f" To move the job to {target}, which changes the last bits, stop all workers and use ",
        Call("resume", out, (Choice("device", device),)),
        " here. On another machine, it can go on as it is.",
    )
