"""Choose the devices that compute. Whether "auto" looks for a GPU at all is decided without starting CUDA."""

from __future__ import annotations

import sys
from functools import lru_cache
from math import prod
from typing import Any

from ..durable.call_record import unfinished_passes
from ..planner.protocols import OnGpu
from ..planner.whole import Stateless
from ..storage import is_on_gpu
from ..system import devices
from ..system.errors import ArgumentError, DeviceError
from ..system.gpu_health import cublas_obstacle, has_cupy
from ..system.gpu_scope import USE_THE_CPU
from . import arguments
from .out_arrays import given_arrays
from .request import Pass, Request, unfinished_job
from .results import describe_result

BEGUN_THERE = "the job was begun there"


def device_for(request: Request, first: Pass) -> tuple[Any, str]:
    """Return the device of all passes of a call, and the reason if "auto" has become "cpu".

    It does so if no GPU would pay for the ``first`` pass. An unfinished job keeps its device.
    """
    if not (isinstance(request.device, str) and request.device == "auto"):
        return request.device, request.state.device_reason
    if not _has_cupy(sys.modules.get("cupy")):
        return "cpu", ""
    continues = request.options.durable and not request.options.restart
    if continues and (record := unfinished_passes(request.out) or unfinished_job(request)):
        return ("cpu", BEGUN_THERE) if record.request.get("device") == "cpu" else ("auto", "")
    out, reduction = next(iter(given_arrays(request.out)), None), first.request.reduction
    if request.options.cpu_lanes or arguments.gpu_of_arrays(first.inputs, out) is not None:
        return "auto", ""
    hides_plan = not request.dry_run and (request.out is None or out is not None)  # so the pairs need no count
    if hides_plan and isinstance(reduction, Stateless):
        pairs, pair_flops = reduction.max_work(first.inputs, first.attention)
        if pairs * pair_flops < devices.MIN_GPU_FLOPS:
            return "cpu", "the call is small"
    problem = arguments.build_problem(reduction, first.inputs, describe_result(first), first.attention, None)
    flops = problem.pairs * problem.flops_per_pair
    copied_bytes = problem.output_bytes + sum(prod(one.shape) * one.itemsize for one in problem.operands)
    if devices.gpu_pays(flops, copied_bytes):
        return "auto" if devices.resolve_device("auto", None) else "cpu", ""
    if flops < devices.MIN_GPU_FLOPS:
        return "cpu", f"a GPU pays from {devices.MIN_GPU_FLOPS:.0e} operations on, and this call has {flops:.2g}"
    return "cpu", (
        f"a GPU pays from {devices.MIN_GPU_FLOPS_PER_BYTE} operations for each copied byte on, and this call has"
        f" {flops / copied_bytes:.2g}"
    )


def may_leave_gpu(request: Request, first: Pass) -> bool:
    """Whether the CPU may take over: neither the caller, nor an array, nor an unfinished job has chosen the GPU."""
    if request.device != "auto" or not request.falls_back:
        return False
    if request.options.durable and not request.options.restart and unfinished_passes(request.out):
        return False
    arrays = (*request.arrays.values(), *given_arrays(request.out))
    return not any(map(is_on_gpu, arrays)) and arguments.gpu_of_arrays(first.inputs, None) is None


@lru_cache(maxsize=1)
def _has_cupy(imported: object) -> bool:
    """The search for CuPy takes longer than a small call; importing it starts another."""
    return has_cupy()


def place(one: Pass, device: object, reason: str) -> None:
    """Give a pass the GPUs of ``device``. Raises ArgumentError or DeviceError if they cannot compute it."""
    one.device, one.device_reason, request = device, reason, one.request
    if (device, request.device) == ("cpu", "auto"):  # no array is on a GPU
        return
    if not isinstance(request.reduction, OnGpu):
        if device not in ("auto", "cpu"):
            raise ArgumentError("device", arguments.shown(device), f"the CPU for {request.reduction}", "Leave it out.")
        device = "cpu"
    holder = arguments.gpu_of_arrays(one.inputs, next(iter(given_arrays(request.out)), None))
    one.gpus = devices.resolve_devices(device, holder, planned=request.dry_run)
    needs_cublas = one.gpu and one.gpu.index is not None and OnGpu.of(request.reduction).uses_cublas
    if needs_cublas and (obstacle := cublas_obstacle()):
        if device != "auto" or holder is not None:
            raise DeviceError(f"{one.gpus[0].name}: {obstacle.cause}. {obstacle.remedy} ", USE_THE_CPU)
        devices.warn_of_cpu(obstacle)
        one.gpus = ()
