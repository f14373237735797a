"""Check and plan all passes of a call before the first one runs. Most calls have one."""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from ..durable.records.call_record import pass_path
from ..kernels.cuda.failures import warn_of_substitute
from ..planner.protocols import Fusing, StateOutputs
from ..planner.reduction import Reduction
from ..scoring.masking.condition import Condition, GivenArray
from ..storage.base.output_names import PASSES_SUFFIX
from ..storage.grids.patches import cells_of
from ..storage.libraries.changing_rows import refuse_changing_inputs
from ..storage.writing.cache_space import clear_caches
from ..storage.writing.target_sink import writer_bytes
from ..system.errors import BudgetError, CqsaError, GpuKernelError
from ..system.gpu_scope import is_cupy
from ..system.units import format_bytes, parse_bytes
from ..system.wording import Choice
from .advice.skipping_warning import as_one_call
from .masks import gives_differences
from .outputs.destinations import gpu_of_results
from .outputs.out_arrays import check_arrays, disk_targets, dtype_of, given_arrays
from .placement import Placement, device_for, may_leave_gpu, place
from .prepare import check_pass, checked_request, plan_pass
from .request import Job, Pass, Pending, Request, unfinished_call

logger = logging.getLogger("cqsa_arrays")
# The output file that a refusal proposes.
EXAMPLE_OUT = "out.h5"


def check_call(
    request: Request, stack: ExitStack, folder: str | None = None, *, compares_devices: bool = True
) -> list[Pass]:
    """Return the passes of a ``checked_request``, with their devices and open inputs, which ``stack`` closes.

    The results of earlier passes are files in ``folder``, by default beside an output file; or else new arrays.
    If it ``compares_devices``, "auto" takes a GPU only where that pays. Raises ArgumentError, DeviceError or
    StorageError.
    """
    if isinstance(request.out, str):
        folder = f"{request.out}{PASSES_SUFFIX}"
    fused = Fusing.of(request.reduction).fused
    if fused is not None and _may_fuse(request):
        passes = _check_passes(replace(request, reduction=fused), stack, folder, compares_devices, on_cpu=True)
        if passes:
            return passes
    return _check_passes(request, stack, folder, compares_devices)


def arrays_by_role(request: Request) -> Iterator[tuple[str, Any]]:
    """Yield the role and the array of each input and of each array in the mask. Patches give their grid."""
    for argument in request.arguments.values():
        yield argument.role, argument.cells.given
    if isinstance(request.mask, Condition):
        yield from (("mask", part.array) for part in request.mask.arrays if isinstance(part, GivenArray))
    else:
        yield "mask", cells_of(request.mask)


def _may_fuse(request: Request) -> bool:
    """Whether the call allows a fused reduction; see ``Fusing.column_outputs``."""
    options = request.options
    return not options.durable and options.lanes == 1 and not request.row_argument.is_on_gpu


def reductions_of(reduction: Reduction, request: Request) -> list[Reduction]:
    """Return the passes that make the inputs which the caller has not given, in order, and then ``reduction``."""
    reductions: list[Reduction] = []
    for needed in reduction.inputs:
        if needed.made_by is not None and needed.name not in request.arguments:
            reductions += [earlier for earlier in reductions_of(needed.made_by, request) if earlier not in reductions]
    return [*reductions, reduction]


@dataclass(slots=True)
class _EarlierResults:
    """The outputs of the passes so far, and what they take of the budgets of the host and the GPU."""

    pending: dict[str, Pending] = field(default_factory=dict)
    host_bytes: int = 0
    device_bytes: int = 0
    copy_bytes: int = 0  # on the host, to copy them to the caller's arrays on disk

    def add(self, checked: Pass, call: Request, *, in_file: bool) -> None:
        """Count the outputs of a pass of ``call``. Those that it returns on a GPU are outside the budget."""
        returned = call.reduction.returns if call.out is None else ()
        targets = dict(zip(call.reduction.returns, disk_targets(call.out), strict=False))
        gpu = gpu_of_results(checked)
        for output in checked.outputs:
            self.pending[output.name] = Pending(output, in_file, gpu)
            if gpu is None and not in_file:
                self.host_bytes += output.size_bytes
            if gpu is not None and output.name not in returned:
                self.device_bytes += output.size_bytes
            target = targets.get(output.name)
            if target is not None:  # it is copied there at the end
                check_arrays((target,), [output], checked.inputs, call.batch_axes)
                self.copy_bytes += writer_bytes(target, output)


def _check_passes(
    request: Request, stack: ExitStack, folder: str | None, compares_devices: bool, *, on_cpu: bool = False
) -> list[Pass]:
    """Check each pass and choose its device. Return no passes if they must be ``on_cpu`` but a GPU would compute.

    ``check_call`` explains ``folder`` and ``compares_devices``.
    """
    if "dask" in sys.modules:
        refuse_changing_inputs(arrays_by_role(request), is_plan=request.dry_run)
    reductions = reductions_of(request.reduction, request)
    passes: list[Pass] = []
    earlier = _EarlierResults()  # stands in for the results of earlier passes, which have not run
    placement = Placement.requested(request)
    for number, reduction in enumerate(reductions):
        is_last = reduction is request.reduction
        pass_request = request if len(reductions) == 1 else _request_of(request, reduction, earlier)
        if folder and not is_last:
            options = replace(pass_request.options, overwrite=False)
            pass_request = replace(pass_request, out=pass_path(folder, number), options=options)
        checked = check_pass(pass_request, stack)
        if compares_devices and number == 0:  # the first pass decides for all
            placement = device_for(request, checked)
        place(checked, placement)
        if on_cpu and checked.gpus:
            _abandon([*passes, checked])
            return []
        if not is_last:
            earlier.add(checked, request, in_file=folder is not None)
        # Results that wait on the GPU for a later pass count against the budget of this one.
        if earlier.device_bytes and request.state.earlier_place == "gpu":
            checked.request = checked.request.with_state(earlier_device_bytes=earlier.device_bytes)
        passes.append(checked)
    if len(passes) > 1:
        _check_given_arrays(request, passes)
    return passes


def _abandon(passes: list[Pass]) -> None:
    """Free the disk space of passes that will not run. Their inputs stay open until the call ends."""
    for checked in passes:
        clear_caches(checked.inputs.named.values())


def _check_given_arrays(request: Request, passes: list[Pass]) -> None:
    """Check the arrays of ``out`` against the outputs and inputs of all passes."""
    targets = given_arrays(request.out)
    if not targets:
        return
    outputs = {output.name: output for checked in passes for output in checked.outputs}
    returned = [outputs[name] for name in request.reduction.returns]
    for checked in passes:
        check_arrays(targets, returned, checked.inputs, request.batch_axes)


def _request_of(request: Request, reduction: Reduction, earlier: _EarlierResults) -> Request:
    """Return the request of one of several passes. The last gets the arrays of ``out`` that it computes itself."""
    out = request.out
    dtype = request.dtype
    targets = given_arrays(out)
    if targets:
        out = _computed_targets(request, targets)
        dtype = dtype_of(targets, dtype)
    has_implied_dtype = request.dtype is None or request.state.has_implied_dtype
    state = replace(request.state, earlier_bytes=earlier.host_bytes, has_implied_dtype=has_implied_dtype)
    if reduction is request.reduction:
        state = replace(state, earlier_bytes=earlier.host_bytes + earlier.copy_bytes, earlier_place="gpu")
    else:
        state = replace(state, is_earlier_pass=True, call_out=out if isinstance(out, str) else None)
        out = None
    return replace(request, reduction=reduction, dtype=dtype, out=out, state=state).with_arrays(earlier.pending)


def _computed_targets(request: Request, targets: Sequence[Any]) -> tuple[Any, ...] | None:
    """The arrays of ``out`` for the results that are not copied from inputs; None if their number is wrong."""
    names = request.reduction.returns
    if len(targets) != len(names):
        return None
    copied = {needed.name for needed in request.reduction.inputs if needed.copied}
    return tuple(array for name, array in zip(names, targets, strict=True) if name not in copied)


def plan_passes(request: Request, passes: list[Pass], stack: ExitStack) -> list[Job]:
    """Return the job of each of the ``passes`` of ``request``. Raises the BudgetError of the one that needs most."""
    attempt = _plan_on_working_device(request, passes, stack)
    if attempt.refusal is not None and gives_differences(passes[-1].request) and unfinished_call(request) is None:
        attempt = _plan_with_conditions(request, stack, attempt.refusal)
    if attempt.refusal is not None:
        raise _with_advice(attempt.refusal, request, passes) from None
    return as_one_call(attempt.jobs)


def _plan_with_conditions(request: Request, stack: ExitStack, refusal: BudgetError) -> _Attempt:
    """Plan windows over sorted positions as conditions, after the ``refusal`` of their intervals.

    Conditions are slower, but have smaller plans, so they serve small budgets.
    """
    request = request.with_state(computes_differences=True)
    attempt = _plan_on_working_device(request, check_call(request, stack), stack)
    if attempt.refusal is None or 0 < attempt.refusal.needed_bytes < refusal.needed_bytes:
        return attempt
    return _Attempt([], refusal)


def _with_advice(error: BudgetError, request: Request, passes: list[Pass]) -> BudgetError:
    """Add what the planner of one pass cannot know: that a second budget is too small, or that a file would help."""
    budgets = {"memory": request.memory, "host_memory": request.options.host_memory}
    is_too_small = [size is not None and parse_bytes(size, name) < error.needed_bytes for name, size in budgets.items()]
    if all(is_too_small) and not passes[0].gpus:
        both = Choice("memory", error.needed_bytes), " and ", Choice("host_memory", error.needed_bytes, rare=True)
        error = error.with_advice(" Both budgets apply to the CPU, so pass ", *both, ".")
    if _fits_with_output_file(request):
        outputs = [output for checked in passes for output in checked.outputs]
        size = format_bytes(sum(output.size_bytes for output in outputs if output.name in request.reduction.returns))
        out = Choice("out", EXAMPLE_OUT)
        error = error.with_advice(" Or pass ", out, f", so that the result ({size}) is not kept in memory.")
    return error


def _fits_with_output_file(request: Request) -> bool:
    """Whether a call that returns new arrays has a plan in the same budgets if it writes a file instead."""
    if request.out is not None or StateOutputs.of(request.reduction).returns_state:  # statistics have no ``out``
        return False
    try:
        with ExitStack() as stack:
            to_file = checked_request(replace(request, out=EXAMPLE_OUT, dry_run=True))
            attempt = _plan_on_working_device(to_file, check_call(to_file, stack), stack)
    except CqsaError:
        return False
    return attempt.refusal is None


class _Attempt(NamedTuple):
    """The ``jobs`` of all passes of a call. If a pass does not fit its budget, there is a ``refusal`` and no jobs."""

    jobs: list[Job]
    refusal: BudgetError | None = None


def _plan_on_working_device(request: Request, passes: list[Pass], stack: ExitStack) -> _Attempt:
    """Plan the passes. If no kernel works on the GPU, plan them for the CPU, unless the call is bound to that GPU."""
    try:
        return _plan_within_budget(request, passes, stack)
    except GpuKernelError as failure:
        if not may_leave_gpu(request, passes[0]):
            raise
        warn_of_substitute(failure, "The CPU")
    _abandon(passes)
    on_cpu = replace(request, device="cpu").with_state(device_reason="no kernel works on the GPU")
    return _plan_within_budget(on_cpu, check_call(on_cpu, stack), stack)


def _plan_within_budget(request: Request, passes: list[Pass], stack: ExitStack) -> _Attempt:
    """Plan the first of the ``_alternatives`` that fits the budgets."""
    refusals = []
    for alternative in _alternatives(request, passes, stack):
        attempt = _plan_each(alternative)
        if attempt.refusal is None:
            return attempt
        refusals.append(attempt.refusal)
    if passes[0].cpu_may_take_over:
        on_cpu = replace(request, device="cpu").with_state(device_reason="no plan for the GPU fits the budget")
        attempt = _plan_within_budget(on_cpu, check_call(on_cpu, stack), stack)
        if attempt.refusal is None:
            return attempt
    if _has_earlier_on_gpu(passes):
        return _plan_beside_budget(request, stack, on_gpu=refusals[0], on_host=refusals[-1])
    return _Attempt([], refusals[-1])


def _alternatives(request: Request, passes: list[Pass], stack: ExitStack) -> Iterator[list[Pass]]:
    """Yield ``passes``, and then the same call with other places for its earlier results, or on another device."""
    yield passes
    if _has_earlier_on_gpu(passes):
        request = request.with_state(earlier_place="host")
        passes = check_call(request, stack)
        yield passes
    if _may_use_files(request, passes):
        yield _with_earlier_in_files(request, passes, stack)
    if passes[0].gpu_would_not_pay:  # a slower plan on the GPU is better than none
        passes = check_call(request, stack, compares_devices=False)
        yield passes
        if _may_use_files(request, passes):
            yield _with_earlier_in_files(request, passes, stack)


def _has_earlier_on_gpu(passes: list[Pass]) -> bool:
    return passes[-1].request.state.earlier_device_bytes > 0


def _may_use_files(request: Request, passes: list[Pass]) -> bool:
    """Whether earlier results are in memory, and may go to files because ``out`` is arrays on the host."""
    targets = given_arrays(request.out)
    has_host_targets = bool(targets) and not is_cupy(targets[0])
    has_earlier_in_memory = len(passes) > 1 and passes[0].request.out is None
    return has_host_targets and has_earlier_in_memory


def _with_earlier_in_files(request: Request, passes: list[Pass], stack: ExitStack) -> list[Pass]:
    """Check the call again for the device of ``passes``, with the earlier results in files."""
    # Any name of a folder plans them as files: the run makes the real folder.
    return check_call(request, stack, "scratch", compares_devices=passes[0].device != request.device)


def _plan_beside_budget(request: Request, stack: ExitStack, *, on_gpu: BudgetError, on_host: BudgetError) -> _Attempt:
    """Leave the earlier results on the GPU, uncounted, after the plans that count them there or on the host failed.

    A budget that holds each pass is thus never refused for the results between them.
    """
    host_needs_less = 0 < on_host.needed_bytes < on_gpu.needed_bytes
    refusal = on_host if host_needs_less else on_gpu
    uncounted = _plan_each(check_call(request.with_state(earlier_place="beside the budget"), stack))
    if uncounted.refusal is None:
        text = "the results of earlier passes stay on the GPU, outside the budget, which is too small for them: %s"
        logger.warning(text, refusal)
        return uncounted
    # If the host is too small even without them, a larger budget of the GPU would not help.
    if refusal.needed_bytes and on_host.needed_host_bytes and uncounted.refusal.needed_host_bytes:
        return _Attempt([], on_host)
    return _Attempt([], refusal)


def planned_passes(request: Request, folder: str | None, *, compares_devices: bool = False) -> list[Job]:
    """Return the jobs of the passes of ``request`` as it is, not fused, with closed inputs; see ``check_call``."""
    with ExitStack() as stack:
        attempt = _plan_each(_check_passes(checked_request(request), stack, folder, compares_devices))
    if attempt.refusal is not None:
        raise attempt.refusal
    return attempt.jobs


def _plan_each(passes: list[Pass]) -> _Attempt:
    """Plan every pass as it is. If several do not fit, the refusal is that of the pass that needs most."""
    jobs = []
    refusals = []
    for checked in passes:
        try:
            jobs.append(plan_pass(checked))
        except BudgetError as refusal:
            refusals.append(refusal)
    if refusals:
        _abandon(passes)
        return _Attempt([], max(refusals, key=lambda refusal: (refusal.needed_bytes, refusal.needed_host_bytes)))
    return _Attempt(jobs)
