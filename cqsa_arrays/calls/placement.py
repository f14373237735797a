"""Decide whether ``device="auto"`` looks for a GPU at all. The rule does not start CUDA, and holds for all passes."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import replace
from math import prod

from ..durable import JobFolder
from ..durable.call_record import unfinished_passes
from ..durable.job_record import read_job_record
from ..system import devices
from ..system.errors import BudgetError
from ..system.gpu_health import has_cupy
from . import arguments
from .out_arrays import given_arrays
from .passes import plan_passes, reductions_of
from .prepare import checked_request
from .request import Request, open_inputs
from .results import describe_result


def placed(request: Request) -> Request:
    """Return ``request`` with the device "cpu" if it says "auto" and no GPU would pay; otherwise unchanged.

    An unfinished job keeps its device. A budget that only the GPU's plan fits goes to the GPU.
    """
    if not (isinstance(request.device, str) and request.device == "auto" and has_cupy()):
        return request
    checked = checked_request(request)
    if (stored := _stored_device(checked)) is not None:
        return replace(request, device="cpu", device_reason="the job was begun there") if stored == "cpu" else request
    if request.options.cpu_lanes or (work := _work_on_host_arrays(checked)) is None:
        return request
    if devices.gpu_pays(*work):
        return request if devices.resolve_device("auto", None) else replace(request, device="cpu")
    try:
        plan_passes(replace(checked, device="cpu"))
    except BudgetError:
        return request
    return replace(request, device="cpu", device_reason=_reason(*work))


def _stored_device(request: Request) -> str | None:
    """Return the device of the unfinished job that ``request`` continues, if there is one."""
    if not request.options.durable or request.options.restart:
        return None
    if (call := unfinished_passes(request.out)) is not None:
        return call.request.get("device")
    folder = JobFolder(request.out)
    job = read_job_record(folder) if folder.exists else None
    return None if job is None else job.device


def _work_on_host_arrays(request: Request) -> tuple[int, int] | None:
    """Return the operations of the first pass, and the bytes that it copies; None if an array is on a GPU."""
    first = reductions_of(request)[0]
    out = next(iter(given_arrays(request.out)), None)
    with ExitStack() as stack:
        own = replace(request, reduction=first, out=None, options=replace(request.options, durable=False))
        own, inputs, attention = open_inputs(own, stack)
        if arguments.gpu_of_arrays(inputs, out) is not None:
            return None
        problem = arguments.build_problem(first, inputs, describe_result(own, inputs, None), attention, None)
        flops = problem.pairs * problem.flops_per_pair
    return flops, problem.output_bytes + sum(prod(one.shape) * one.itemsize for one in problem.operands)


def _reason(flops: int, copied_bytes: int) -> str:
    if flops < devices.MIN_GPU_FLOPS:
        return f"a GPU pays from {devices.MIN_GPU_FLOPS:.0e} operations on, and this call has {flops:.2g}"
    return (
        f"a GPU pays from {devices.MIN_GPU_FLOPS_PER_BYTE} operations for each copied byte on, and this call has"
        f" {flops / copied_bytes:.2g}"
    )
