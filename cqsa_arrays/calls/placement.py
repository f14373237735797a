"""Choose the devices that compute. For the device "auto", CUDA starts only if a GPU is worth looking for."""

from __future__ import annotations

import sys
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from math import inf, prod
from typing import Any, NamedTuple

from ..durable.records.call_record import unfinished_passes
from ..engine import is_gpu_available
from ..planner import Problem
from ..planner.protocols import OnGpu, Scored, StateOutputs
from ..planner.whole_plan import HasWholeKernel
from ..scoring.masking.condition import windows_in
from ..skipping.errors import NoSkipping
from ..skipping.point_pass import PointPass
from ..storage import is_on_gpu
from ..system import devices
from ..system.devices import Gpu
from ..system.errors import ArgumentError, BudgetError, DeviceError
from ..system.gpu_health import cublas_obstacle, full_gpu_obstacle, has_cupy
from ..system.gpu_scope import USE_THE_CPU
from ..system.units import format_seconds
from . import arguments
from .first_pass import choose_search, first_pass_of, is_large
from .outputs.destinations import describe_result
from .outputs.out_arrays import dtype_of, given_arrays
from .plans import plan_for
from .rasters import as_searched
from .request import Pass, Request, unfinished_job

# If "auto" compares the plans of both devices, it takes a GPU that is estimated to be this many times as fast.
MIN_GPU_SPEEDUP = 1.2
# A reduction that ``is_slow_on_cpu`` takes a GPU from this many elements of its inputs on. In linear attention, 16
# cores need 0.2 to 0.3 s for them, with vectors of 32 as of 128. A shorter call would not repay the start of CUDA.
MIN_GPU_ELEMENTS = 40_000_000
# However short its vectors are, a pair costs a CPU at least this many operations besides its products: a comparison in
# a search, and more for an exponential.
PAIR_OVERHEAD_FLOPS = 16
# Up to this dimension, a tree takes less time than the first pass of a GPU takes on the host.
MAX_TREE_DIM = 4


class Placement(NamedTuple):
    """The ``device`` of all passes of a call. If "auto" has become "cpu", the plan shows the ``reason`` to the user.

    ``gpu_would_not_pay`` says that the CPU was only preferred, so the call may still use a GPU.
    ``cpu_may_take_over`` says that the call returns to the CPU if no plan for the GPU fits its budgets, or if the
    system refuses the means to copy to it.
    """

    device: Any
    reason: str = ""
    gpu_would_not_pay: bool = False
    cpu_may_take_over: bool = False

    @classmethod
    def requested(cls, request: Request) -> Placement:
        """Return the device that ``request`` names."""
        return cls(request.device, request.state.device_reason)


def device_for(request: Request, first: Pass) -> Placement:
    """Choose the device of all passes of a call.

    "auto" becomes "cpu" if a GPU would not pay for the ``first`` pass. An unfinished job keeps its device. If
    "auto" is returned, ``place`` looks for a GPU.
    """
    if not (isinstance(request.device, str) and request.device == "auto"):
        return Placement.requested(request)
    if not _has_cupy(sys.modules.get("cupy")):
        return Placement("cpu")
    if request.options.durable and not request.options.restart:
        record = unfinished_passes(request.out) or unfinished_job(request)
        if record is not None:
            began_on_cpu = record.request.get("device") == "cpu"
            return Placement("cpu", "the job was begun there") if began_on_cpu else Placement("auto")
    target = _first_target(request)
    # Lanes for CPUs beside a GPU, or an array on a GPU, ask for that GPU however small the call is.
    if request.options.cpu_lanes or arguments.gpu_of_arrays(first.inputs, target) is not None:
        return Placement("auto")

    # Dry runs and output files show the plan, whose reason quotes the exact work. For other calls a bound is enough.
    shows_plan = request.dry_run or (request.out is not None and target is None)
    reduction = first.request.reduction
    if not shows_plan and isinstance(reduction, HasWholeKernel):
        pairs, pair_flops = reduction.max_work(first.inputs, first.attention)
        if pairs * pair_flops < devices.MIN_GPU_FLOPS:
            return Placement("cpu", "the call is small", gpu_would_not_pay=True)
    if _searches_tree(first):
        return Placement("cpu", "a k-d tree of the points is faster", gpu_would_not_pay=True)
    placement = _device_by_work(first)
    if placement.device == "auto" and _only_cpu_skips(first):
        return Placement("cpu", "the host's budget is too small to skip distant keys on a GPU", gpu_would_not_pay=True)
    return placement


def _searches_tree(first: Pass) -> bool:
    """Whether the CPU would search a tree in few dimensions: in the executor, or else in a whole call."""
    if not Scored.of(first.request.reduction).ranks_keys or first.inputs.k.shape[3] > MAX_TREE_DIM:
        return False
    search = choose_search(as_searched(first))
    is_in_memory = not isinstance(first.request.out, str) and first.inputs.q.in_place and first.inputs.k.in_place
    return search.tree is not None and (search.allowed is search.tree or is_in_memory)


def _only_cpu_skips(first: Pass) -> bool:
    """Whether a GPU lacks the host memory to skip well, while the CPU can sort through files and is then faster."""
    first = as_searched(first)
    gpu = devices.resolve_device("auto", None)
    decides_for_others = first.request.state.is_earlier_pass  # whose later passes use no files
    if gpu is None or decides_for_others or not (first.request.options.skip and is_large(replace(first, gpus=(gpu,)))):
        return False
    with suppress(NoSkipping):
        search = choose_search(first)
        on_cpu = (search.fallback or search).first  # a tree that may give up does not outweigh a GPU
        if on_cpu is not None and on_cpu.may_spill:
            lacks_room = not first_pass_of(replace(first, gpus=(gpu,))).has_ample_room()
            return lacks_room and on_cpu.converted(PointPass).outruns_gpu()
    return False


def _device_by_work(first: Pass) -> Placement:
    """Choose the device for a pass of data on the host, by its operations and the bytes to copy."""
    reduction = first.request.reduction
    problem = arguments.build_problem(reduction, first.inputs, describe_result(first), first.attention, None)
    flops = problem.pairs * problem.flops_per_pair
    copied_bytes = problem.output_bytes + sum(prod(operand.shape) * operand.itemsize for operand in problem.operands)
    if devices.gpu_pays(flops, copied_bytes):
        gpu = devices.resolve_device("auto", None)
        if gpu is not None and windows_in(first.attention.mask):  # the GPU may wait for its host most of the time
            return _faster_device(first, problem, gpu)
        return Placement("auto" if gpu else "cpu")

    # Any other call moves to the GPU only if it keeps the accuracy of the CPU, and its budget stays enough.
    reason = _why_gpu_is_not_faster(first, problem)
    if not reason and _widens_16_bits(first):
        reason = "a GPU would give this result the accuracy of 16 bits"
    if reason:
        return Placement("cpu", reason, gpu_would_not_pay=True)
    is_slow_on_cpu = OnGpu.of(reduction).is_slow_on_cpu  # slower than its plan estimates
    options = first.request.options
    if options.durable and options.lanes > 1 and not is_slow_on_cpu:
        return Placement("cpu", "the workers of this job may have no GPU", gpu_would_not_pay=True)

    # This comes last, because it starts CUDA, which processes that are forked later cannot use.
    gpu = devices.resolve_device("auto", None)
    if gpu is None:
        return Placement("cpu")
    if is_slow_on_cpu:
        return Placement("auto", cpu_may_take_over=True)
    return _faster_device(first, problem, gpu)


def _why_gpu_is_not_faster(first: Pass, problem: Problem) -> str:
    """Return the reason for a call whose products alone do not repay a GPU; "" if the rest of its work does."""
    if OnGpu.of(problem.reduction).is_slow_on_cpu:
        elements = sum(prod(source.shape) for source in first.inputs.named.values())
        if elements < MIN_GPU_ELEMENTS:
            return f"a GPU pays from {MIN_GPU_ELEMENTS:.0e} elements of the inputs on, and this call has {elements:.2g}"
        return ""

    flops = problem.pairs * problem.flops_per_pair
    if flops < devices.MIN_GPU_FLOPS:
        return f"a GPU pays from {devices.MIN_GPU_FLOPS:.0e} operations on, and this call has {flops:.2g}"
    uploaded_bytes = sum(prod(operand.shape) * operand.itemsize * operand.box_share for operand in problem.operands)
    flops_per_byte = (flops + problem.pairs * PAIR_OVERHEAD_FLOPS) / (uploaded_bytes + problem.output_bytes)
    if flops_per_byte < devices.MIN_GPU_FLOPS_PER_BYTE:
        return (
            f"a GPU pays from {devices.MIN_GPU_FLOPS_PER_BYTE} operations for each copied byte on, and this call has"
            f" {flops_per_byte:.2g}"
        )
    return ""


def _widens_16_bits(first: Pass) -> bool:
    """Whether the inputs have 16 bits and the result of the call has more."""
    request = first.request
    input_dtype = first.rows.dtype
    if input_dtype.itemsize != 2:
        return False
    if StateOutputs.of(request.reduction).returns_state:  # statistics have the type of the arithmetic
        return True
    targets = given_arrays(request.out)
    requested_dtype = dtype_of(targets, request.dtype) if targets else request.dtype
    return arguments.resolve_dtype(requested_dtype, input_dtype).itemsize > 2


def _faster_device(first: Pass, on_cpu: Problem, gpu: Gpu) -> Placement:
    """Compare the plans of both devices, within the budgets of the call."""
    request = first.request
    on_gpu = arguments.build_problem(request.reduction, first.inputs, on_cpu.result, first.attention, gpu)
    cpu_s = _expected_s(request, on_cpu, None)
    gpu_s = _expected_s(request, on_gpu, gpu)
    if cpu_s < inf and MIN_GPU_SPEEDUP * gpu_s >= cpu_s:
        on_that_gpu = "does not fit the budget" if gpu_s == inf else f"would take {format_seconds(gpu_s)}"
        return Placement("cpu", f"on {gpu.name} this call {on_that_gpu}", gpu_would_not_pay=True)
    # A dry run opens no GPU, and ``verify`` must find the same device whatever is free by then.
    if not request.dry_run and gpu.index is not None and not is_gpu_available(gpu.index):
        obstacle = full_gpu_obstacle(gpu.name)
        devices.warn_of_cpu(obstacle)
        return Placement("cpu", obstacle.cause, gpu_would_not_pay=True)
    return Placement("auto", cpu_may_take_over=True)  # a later pass may not fit the GPU


def _expected_s(request: Request, problem: Problem, gpu: Gpu | None) -> float:
    """Return the time of the plan for one device; infinity if none fits the budget."""
    try:
        budget = arguments.resolve_budget(request.memory, request.options, request.out, (gpu,) if gpu else ())
        return plan_for(problem, budget, request.options, gpu, request.options.lanes).expected_s
    except BudgetError:
        return inf


def _first_target(request: Request) -> Any:
    """Return the first array of ``out``; None if ``out`` is a path or is not given."""
    targets = given_arrays(request.out)
    return targets[0] if targets else None


def may_leave_gpu(request: Request, first: Pass) -> bool:
    """Whether the CPU may take over: neither the caller, nor an array, nor an unfinished job has chosen the GPU."""
    if request.device != "auto" or not request.falls_back:
        return False
    if request.options.durable and not request.options.restart and unfinished_passes(request.out):
        return False
    if request.has_gpu_argument or any(map(is_on_gpu, given_arrays(request.out))):
        return False
    return arguments.gpu_of_arrays(first.inputs, None) is None


@lru_cache(maxsize=1)
def _has_cupy(imported: object) -> bool:
    """Whether CuPy is installed. The answer is cached, because the search takes longer than a small call.

    ``imported`` is the module or None. It is only the cache key: an import of CuPy starts a new search.
    """
    return has_cupy()


def place(checked: Pass, placement: Placement) -> None:
    """Give a pass the GPUs of ``placement``. Raises ArgumentError or DeviceError if they cannot compute it."""
    request = checked.request
    device = placement.device
    checked.device = device
    checked.device_reason = placement.reason
    checked.gpu_would_not_pay = placement.gpu_would_not_pay
    checked.cpu_may_take_over = placement.cpu_may_take_over
    if device == "cpu" and request.device == "auto":  # ``device_for`` chose it, so no array is on a GPU
        return
    if not isinstance(request.reduction, OnGpu):
        if device not in ("auto", "cpu"):
            expected = f"the CPU for {request.reduction}"
            sentence = f"{request.reduction} runs only on the CPU, not on {arguments.shown(device)}"
            raise ArgumentError("device", arguments.shown(device), expected, "Leave it out.", sentence=sentence)
        device = "cpu"
    gpu_of_arrays = arguments.gpu_of_arrays(checked.inputs, _first_target(request))
    checked.gpus = devices.resolve_devices(device, gpu_of_arrays, planned=request.dry_run)

    # Some reductions need cuBLAS, which an installation may lack. A GPU without an index is a model to plan for.
    gpu = checked.gpu
    if gpu is None or gpu.index is None or not OnGpu.of(request.reduction).uses_cublas:
        return
    obstacle = cublas_obstacle()
    if obstacle:
        if device != "auto" or gpu_of_arrays is not None:  # the caller has chosen the GPU
            raise DeviceError(f"{gpu.name}: {obstacle.cause}. {obstacle.remedy} ", USE_THE_CPU)
        devices.warn_of_cpu(obstacle)
        checked.gpus = ()  # the CPU computes instead
