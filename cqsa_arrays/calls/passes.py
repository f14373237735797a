"""Check and plan all passes of a call before the first one runs. Most calls have one."""

from __future__ import annotations

import logging
from contextlib import ExitStack
from dataclasses import replace

from ..durable.call_record import pass_path
from ..kernels.cuda.failures import warn_of_substitute
from ..planner.reduction import Fusing, Reduction
from ..storage import is_on_gpu
from ..storage.partfile import PASSES_SUFFIX
from ..system.errors import BudgetError, GpuKernelError
from ..system.gpu_scope import is_cupy
from .out_arrays import check_arrays, dtype_of, given_arrays
from .placement import BEGUN_THERE, device_for, may_leave_gpu, place
from .prepare import check_pass, checked_request, plan_pass
from .request import Job, Pass, Pending, Request
from .results import gpu_of_results

logger = logging.getLogger("cqsa_arrays")


def check_call(request: Request, stack: ExitStack, folder: str | None = None, *, weighs: bool = True) -> list[Pass]:
    """Return the passes of a ``checked_request``, with their devices and open inputs, which ``stack`` closes.

    The results of earlier passes are files in ``folder``, by default beside an output file; or else new arrays.
    ``weighs``: "auto" asks whether a GPU would pay. Raises ArgumentError, DeviceError or StorageError.
    """
    if request.out is not None and not given_arrays(request.out):
        folder = f"{request.out}{PASSES_SUFFIX}"
    fused, options = Fusing.of(request.reduction).fused, request.options
    if fused is not None and not options.durable and options.lanes == 1 and not is_on_gpu(request.row_array):
        passes = _check_passes(replace(request, reduction=fused), stack, folder, weighs, on_cpu=True)
        if passes:  # see ``Fusing.column_outputs``
            return passes
    return _check_passes(request, stack, folder, weighs)


def reductions_of(reduction: Reduction, request: Request) -> list[Reduction]:
    """Return the passes that make the inputs which the caller has not given, in order, and then ``reduction``."""
    makers = (one.made_by for one in reduction.inputs if one.made_by and request.argument(one.name) is None)
    return [*dict.fromkeys(earlier for maker in makers for earlier in reductions_of(maker, request)), reduction]


def _check_passes(
    request: Request, stack: ExitStack, folder: str | None, weighs: bool, *, on_cpu: bool = False
) -> list[Pass]:
    """Return the passes; none if they must be ``on_cpu``, but a GPU computes."""
    reductions, outs, passes = reductions_of(request.reduction, request), given_arrays(request.out), list[Pass]()
    pending, earlier_bytes, device = dict[str, Pending](), 0, (request.device, request.device_reason)
    returned, device_bytes = request.reduction.returns if request.out is None else (), 0
    for number, reduction in enumerate(reductions):
        own = request if len(reductions) == 1 else _request_of(request, reduction, pending, earlier_bytes)
        if reduction is not request.reduction and folder:
            own = replace(own, out=pass_path(folder, number), options=replace(own.options, overwrite=False))
        passes.append(one := check_pass(own, stack))
        if weighs and not number:
            device = device_for(request, one)
        place(one, *device)
        if on_cpu and one.gpus:
            return []
        for output in one.outputs if reduction is not request.reduction else ():
            pending[output.name] = Pending(output, folder is not None, gpu := gpu_of_results(one))
            earlier_bytes += 0 if folder or gpu is not None else output.size_bytes
            device_bytes += 0 if gpu is None or output.name in returned else output.size_bytes
        if device_bytes and request.earlier_place == "gpu":
            one.request = replace(one.request, earlier_device_bytes=device_bytes)
    if outs and len(passes) > 1:
        outputs = {output.name: output for one in passes for output in one.outputs}
        for one in passes:
            check_arrays(outs, [outputs[name] for name in request.reduction.returns], one.inputs)
    return passes


def _request_of(request: Request, reduction: Reduction, pending: dict[str, Pending], earlier_bytes: int) -> Request:
    """Return the request of one of several passes. The last gets the arrays of ``out`` that it computes itself."""
    out, dtype, names = request.out, request.dtype, request.reduction.returns
    is_last = reduction is request.reduction
    if outs := given_arrays(out):
        copied = {one.name for one in request.reduction.inputs if one.copied}
        computed = tuple(array for name, array in zip(names, outs, strict=False) if name not in copied)
        out, dtype = computed if len(outs) == len(names) else None, dtype_of(outs, dtype)
    return replace(
        request, reduction=reduction, others={**request.others, **pending}, earlier_bytes=earlier_bytes, dtype=dtype,
        out=out if is_last else None, earlier_place="gpu" if is_last else request.earlier_place,
    )  # fmt: skip


def plan_passes(request: Request, passes: list[Pass], stack: ExitStack) -> list[Job]:
    """Return the job of each of the ``passes`` of ``request``. Raises the BudgetError of the one that needs most.

    Earlier results for which the budget has no room go from a GPU to the host, and beside ``out`` from there to files.
    A call that is too small for a GPU goes there all the same if only its plan fits. One for which no kernel
    works there goes to the CPU, if it may.
    """
    try:
        return _plan_each(passes)
    except GpuKernelError as failure:
        if not may_leave_gpu(request, passes[0]):
            raise
        warn_of_substitute(failure.cause, "The CPU")
        request = replace(request, device="cpu", device_reason="no kernel works on the GPU")
        passes = check_call(request, stack)
    except BudgetError as error:
        outs, first = given_arrays(request.out), passes[0]
        if passes[-1].request.earlier_device_bytes:
            return _plan_without_room(request, stack, error)
        if len(passes) > 1 and outs and not is_cupy(outs[0]) and first.request.out is None:
            passes = check_call(request, stack, "scratch", weighs=first.device != request.device)
        elif first.device_reason not in (request.device_reason, BEGUN_THERE):
            passes = check_call(request, stack, weighs=False)
        else:
            raise
    return plan_passes(request, passes, stack)


def _plan_without_room(request: Request, stack: ExitStack, refusal: BudgetError) -> list[Job]:
    """Return the jobs of a call whose earlier results do not fit the budget of its GPU, as ``refusal`` says."""
    try:
        on_host = replace(request, earlier_place="host")
        return plan_passes(on_host, check_call(on_host, stack), stack)
    except BudgetError as error:
        refusal = error if 0 < error.needed_bytes < refusal.needed_bytes else refusal
        try:  # version 0.2.0 did not count them, and its budgets must stay enough
            jobs = _plan_each(check_call(replace(request, earlier_place="beside the budget"), stack))
        except BudgetError:
            raise refusal from None
        logger.warning("the results of earlier passes stay on the GPU, outside the budget. To count them: %s", refusal)
        return jobs


def planned_passes(request: Request, folder: str | None, *, weighs: bool = False) -> list[Job]:
    """Return the jobs of the passes of ``request`` as it is, not fused, with closed inputs; see ``check_call``."""
    with ExitStack() as stack:
        return _plan_each(_check_passes(checked_request(request), stack, folder, weighs))


def _plan_each(passes: list[Pass]) -> list[Job]:
    jobs, errors = [], []
    for one in passes:
        try:
            jobs.append(plan_pass(one))
        except BudgetError as error:
            errors.append(error)
    if errors:
        raise max(errors, key=lambda error: error.needed_bytes)
    return jobs
