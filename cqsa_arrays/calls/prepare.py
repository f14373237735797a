"""Check and plan one pass: a ``Request`` becomes a ``Pass`` with open inputs, and then a ``Job`` with a plan."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import fields, replace
from functools import partial

import numpy as np

from ..durable.format1 import require_hdf5_name
from ..engine import Inputs
from ..planner import Plan, Problem
from ..planner.protocols import OnGpu, Scored
from ..storage import Check, check_name, never_stop, target_of
from ..storage.grids.gather import load_gather_loops
from ..storage.grids.source import copy_lazy_arrays, share_decoded_chunks
from ..system.devices import Gpu
from ..system.errors import ArgumentError, BudgetError
from ..system.gpu_capture import refuse_in_capture
from ..system.gpu_scope import gpu_scope
from ..system.units import counted
from ..system.wording import Choice, Named
from . import arguments
from .advice.chunks import with_chunk_advice
from .advice.missing_values import must_count_empty_rows
from .checks.distance_units import with_checked_units
from .checks.misread_values import refuse_misread_values
from .checks.shapes import order_advice, query_order_advice
from .cpu_kernel import with_cpu_kernel, with_kernel_device
from .empty_rows import with_empty_rows
from .first_pass import may_gather_tables
from .gpu_kernel import plan_with_sound_kernel
from .grids import has_patches, share_missing_cells, watch_overflow
from .inputs.large_reads import plan_with_large_reads, with_reads
from .inputs.netcdf_caches import empty_netcdf_caches, fit_netcdf_caches, kept_cache_bytes
from .inputs.open_inputs import open_inputs
from .inputs.parts import with_parts_opened
from .options import DEFAULTS
from .outputs.destinations import checked_outputs, describe_result
from .outputs.disk_space import limit_caches
from .outputs.out_arrays import with_disk_targets
from .placement import Placement, place
from .plans import adopted_plan, plan_for
from .rasters import as_searched
from .request import Job as Job
from .request import Pass, Request, earlier_job, is_begun, unfinished_job

logger = logging.getLogger("cqsa_arrays")
# No model has this many heads.
MANY_HEADS = 1024
# The device "cuda" means all equal GPUs if a single one would take longer than this.
WORTH_SHARING_S = 1.0
# The count of empty rows serves only a warning. It may multiply the time of a GPU by this, and add this much.
MAX_COUNTING_SLOWDOWN = 1.1
FREE_COUNTING_S = 0.002


@contextmanager
def prepared(request: Request) -> Iterator[Job]:
    """Check and plan ``request``, and yield its job. The inputs are closed at the end. Nothing is computed or written.

    Raises ArgumentError, BudgetError, DeviceError or StorageError if the request cannot be run.
    """
    request = checked_request(request)
    with ExitStack() as stack:
        checked = check_pass(request, stack)
        place(checked, Placement.requested(request))
        yield plan_pass(checked)


def checked_request(request: Request) -> Request:
    """Check the request's options, layout, units and output path. Return it with ``out`` resolved."""
    if request.options is not DEFAULTS:
        arguments.check_options(request.options, request.out)
        request = with_kernel_device(request)
    arguments.check_layout(request.layout)
    if request.out is not None and isinstance(request.out, (str, os.PathLike)):
        arguments.check_out_path(request.out)
        request = replace(request, out=target_of(os.fspath(request.out)))
        if not request.options.restart:
            require_hdf5_name(request.out)
        check_name(request.out)
    elif request.out is not None and request.row_argument.is_patches:
        request = replace(request, out=with_disk_targets(request.out, of_grid=True))
    elif request.out is not None and type(request.out) is not np.ndarray:
        out = with_disk_targets(request.out)
        if out is not request.out:
            request = replace(request, out=out)
    return with_checked_units(with_parts_opened(request))


def check_pass(request: Request, stack: ExitStack) -> Pass:
    """Open the inputs of a checked ``request``, which ``stack`` closes, and check them and its outputs."""
    began = time.monotonic()
    request, inputs, attention = open_inputs(request, stack)
    request, attention = with_empty_rows(request, attention)
    names_budget = request.memory is not None or request.options.host_memory is not None
    if names_budget and not request.dry_run:
        stack.callback(empty_netcdf_caches, inputs)
    rows = inputs.named[request.reduction.inputs[0].name]
    if request.layout is None and "q" in inputs.named:
        _note_swapped_axes(request, inputs)
    if request.options.durable:
        arguments.check_durable_inputs(inputs)
        if not request.resumes:
            refuse_misread_values(request, inputs)
    outputs = checked_outputs(request, inputs, rows)
    if has_patches(inputs):
        load_gather_loops()
        share_decoded_chunks(inputs.named.values())
        share_missing_cells(inputs)
        watch_overflow(inputs, outputs)
    return Pass(request, inputs, rows, attention, outputs, began)


def may_have_swapped_axes(heads: int, tokens: int) -> bool:
    """Whether q has so many heads that they are more likely its tokens."""
    return heads >= MANY_HEADS and heads > 8 * tokens


def _note_swapped_axes(request: Request, inputs: Inputs) -> None:
    """Log a remark if the heads of ``q`` may be its tokens. Such shapes are valid, so no check can refuse them."""
    _, heads, tokens, _ = inputs.q.shape
    if not may_have_swapped_axes(heads, tokens):
        return
    order = order_advice(request, inputs)
    advice = query_order_advice(request, inputs) if order is None else order.spelled(_in_words)
    logger.info("q is read as %d heads of %s%s", heads, counted(tokens, "token"), f". {advice}" if advice else "")


def _in_words(choice: Named) -> str:
    """Return a setting as words that suit both Python and the command line, which does not spell log messages."""
    return f"the {choice.name} {choice.value}" if isinstance(choice, Choice) else str(choice)


def problem_of(checked: Pass, *, saves_memory: bool = False) -> Problem:
    """Return the pass as the planner sees it. Raises ArgumentError, or DeviceError if no kernel works on the CPU.

    If it ``saves_memory``, threads that decode its inputs get none of their own.
    """
    request = checked.request
    result = describe_result(checked)
    if request.options.lanes > 1:
        result = arguments.result_of_lanes(result)
    if not checked.gpus:
        may_spend = not (saves_memory or is_begun(request))  # a job that has begun has assigned its budget
        arguments.share_threads(checked.inputs, request.memory, request.options, may_spend=may_spend)
    problem = arguments.build_problem(request.reduction, checked.inputs, result, checked.attention, checked.gpu)
    has_tokens = all(problem.rows.shape) and problem.key_tokens > 0
    if Scored.of(request.reduction).needs_pairs and has_tokens and not problem.pairs:
        remedy = "If it has an offset, check it: 0 aligns the first query with the first key."
        found = f"{problem.definition}, which hides all keys"
        sentence = f"it hides all keys ({problem.definition})"
        raise ArgumentError("mask", found, "one that shows some", remedy, sentence=sentence)
    if checked.gpus:
        return problem
    return with_cpu_kernel(request, problem)


def plan_pass(checked: Pass) -> Job:
    """Return the pass with its plan. Raises BudgetError, and the errors of ``problem_of``."""
    request = replace(checked.request, device=checked.device).with_state(device_reason=checked.device_reason)
    problem = problem_of(checked)

    # Statistics in memory, the results that do not take the caller's library, use one GPU. The device "cuda" is planned
    # for one too, and gets the others if that plan takes long.
    returns_statistics = request.out is None and not request.reduction.keeps_library
    gpus = checked.gpus
    if returns_statistics or request.device == "cuda":
        gpus = gpus[:1]
    try:
        plan = plan_problem(checked, problem, gpus)
    except BudgetError:
        if gpus:
            raise
        if has_patches(checked.inputs):
            problem = problem_of(checked, saves_memory=True)
        elif may_gather_tables(as_searched(checked)):  # this plan of all pairs only stands in until the first pass
            problem = replace(problem, gathers_tables=True)
        else:
            raise
        plan = plan_problem(checked, problem, gpus)
    may_add_gpus = request.device == "cuda" and len(checked.gpus) > 1 and not returns_statistics
    if may_add_gpus and plan.expected_s > WORTH_SHARING_S and not _slides_on_one_gpu(request, plan):
        gpus = checked.gpus
        plan = plan_problem(checked, problem, gpus)
    if gpus and must_count_empty_rows(checked):
        plan = _counting_if_cheap(checked, problem, gpus, plan)

    known = {field.name: getattr(checked, field.name) for field in fields(Pass)}
    job = replace(Job(**known, plan=plan), request=request, gpus=gpus)
    limit_caches(job)
    fit_netcdf_caches(job.inputs, plan)
    return job


def _counting_if_cheap(checked: Pass, problem: Problem, gpus: tuple[Gpu, ...], plan: Plan) -> Plan:
    """Return a plan that counts the empty rows if it fits and is about as fast as ``plan``; else one like that."""
    reduction = Scored.of(problem.reduction).with_nan_for_empty_rows(counts_them=True)
    with suppress(BudgetError):
        counting = plan_problem(checked, replace(problem, reduction=reduction), gpus)
        if counting.chosen.estimated_s <= MAX_COUNTING_SLOWDOWN * plan.chosen.estimated_s + FREE_COUNTING_S:
            return counting
    return plan_problem(checked, problem, gpus)  # again, because each plan sets how the inputs are read


def _slides_on_one_gpu(request: Request, plan: Plan) -> bool:
    """Whether ``plan`` slides planes through a grid, and no unfinished job has several lanes instead.

    Lanes cannot slide. They would upload each row several times, and together take longer than one GPU.
    """
    is_walked = OnGpu.of(request.reduction).walked_window(plan.problem) is not None
    if not (is_walked and plan.chosen.residency.slides and plan.lanes == 1):
        return False
    record = unfinished_job(request)
    return record is None or record.lanes == 1


def plan_problem(checked: Pass, problem: Problem, gpus: tuple[Gpu, ...]) -> Plan:
    """Return the plan, on a GPU with a kernel that works there. Raises BudgetError or DeviceError."""
    if not gpus:
        return _plan_on(checked, gpus, problem)
    return plan_with_sound_kernel(checked.request, problem, gpus[0], partial(_plan_on, checked, gpus))


def _plan_on(checked: Pass, gpus: tuple[Gpu, ...], problem: Problem) -> Plan:
    """Return the plan. Several GPUs share its lanes, and each GPU gets at least one."""
    request = checked.request
    options = request.options
    gpu = gpus[0] if gpus else None
    lanes = max(options.lanes, len(gpus))
    if len(gpus) > 1:
        problem = arguments.shared_problem(checked.inputs, problem)
    budget = arguments.resolve_budget(request.memory, options, request.out, gpus)
    for source in checked.inputs.named.values():
        source.use_scratch(budget.scratch)
    plan_of = partial(plan_for, budget=budget, options=options, gpu=gpu, lanes=lanes, begun=is_begun(request))
    try:
        plan = plan_with_large_reads(checked, problem, budget, gpu, plan_of)
    except BudgetError as error:  # the budget may have been enough for the release that began the job
        record = earlier_job(request)
        if record is None:
            raise with_chunk_advice(error, checked.inputs, on_gpu=gpu is not None) from None
        lean = with_reads(problem, checked.inputs, gpu, has_room=False)
        plan = adopted_plan(lean, budget, options, gpu, gpu.name if gpu else "cpu", record)
    for source in checked.inputs.named.values():
        source.innermost.release_unplanned()
    if len(gpus) > 1:
        plan = replace(plan, device=",".join(gpu.name for gpu in gpus))
    return replace(plan, device_reason=checked.device_reason)


def copy_lazy_grids(job: Job, check: Check = never_stop) -> None:
    """Read the lazy arrays of patches before the run allocates its buffers, so that their slices have the budget."""
    budget = job.plan.budget
    held_bytes = job.plan.problem.result.earlier_bytes + sum(source.held_bytes for source in job.inputs.named.values())
    spare_bytes = (budget.host_bytes or budget.memory_bytes) - held_bytes - kept_cache_bytes(job.inputs)
    copy_lazy_arrays(job.inputs.named.values(), spare_bytes, check)


def wait_for_inputs(job: Pass) -> None:
    """Wait for the caller's current stream on each GPU that computes or holds an input.

    Work queued on that stream may still write inputs, including page-locked ones on the host, or use the memory of the
    result. A run has its own streams and threads, which would not wait for that work.
    """
    input_gpus = {source.innermost.device_index for source in job.inputs.named.values()} - {None}
    for index in {gpu.index for gpu in job.gpus} | input_gpus:
        import cupy

        with gpu_scope(index):
            refuse_in_capture("waits for the GPU")
            cupy.cuda.get_current_stream().synchronize()
