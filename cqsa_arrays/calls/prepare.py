"""Check and plan one pass: a request becomes a ``Pass`` with open inputs, and that a ``Job`` with a plan."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial

from ..durable.format1 import require_hdf5_name
from ..planner import Plan, Problem
from ..planner.protocols import Scored
from ..storage import check_name, target_of, unconverted
from ..system.devices import Gpu
from ..system.errors import ArgumentError, BudgetError
from ..system.gpu_scope import gpu_scope
from . import arguments
from .cpu_kernel import with_cpu_kernel, with_kernel_device
from .gpu_kernel import plan_with_sound_kernel
from .open_inputs import open_inputs
from .options import DEFAULTS
from .placement import place
from .plans import adopted_plan, plan_for
from .request import Job as Job
from .request import Pass, Request, earlier_job, is_begun
from .results import checked_outputs, describe_result

logger = logging.getLogger("cqsa_arrays")
# No model has as many heads.
MANY_HEADS = 1024
# Whoever asks for "cuda" gets all equal GPUs if one would need longer than this.
WORTH_SHARING_S = 1.0


@contextmanager
def prepared(request: Request) -> Iterator[Job]:
    """Check and plan ``request``, and yield its job. The inputs are closed at the end. Nothing is computed or written.

    Raises ArgumentError, BudgetError, DeviceError or StorageError if the request cannot be run.
    """
    request = checked_request(request)
    with ExitStack() as stack:
        place(one := check_pass(request, stack), request.device, request.state.device_reason)
        yield plan_pass(one)


def checked_request(request: Request) -> Request:
    """Check what needs no input, and return the request with the true path of its output. Raises ArgumentError."""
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
    return request


def check_pass(request: Request, stack: ExitStack) -> Pass:
    """Open the inputs of a checked ``request``, which ``stack`` closes, and check them and its outputs."""
    began = time.monotonic()
    request, inputs, attention = open_inputs(request, stack)
    rows = inputs.named[request.reduction.inputs[0].name]
    if request.layout is None and "q" in inputs.named:
        _, heads, tokens, _ = inputs.q.shape
        if heads >= MANY_HEADS and heads > 8 * tokens:  # no check can notice that these axes were mistaken
            logger.warning(
                "q is read as %d heads of %d tokens; if its axes are in another order, pass the layout, such as nhd",
                heads, tokens,
            )  # fmt: skip
    if request.options.durable:
        arguments.check_durable_inputs(inputs)
    return Pass(request, inputs, rows, attention, checked_outputs(request, inputs, rows), began)


def problem_of(one: Pass) -> Problem:
    """Return the pass as the planner sees it. Raises ArgumentError, or DeviceError if the CPU has no sound kernel."""
    request, result = one.request, describe_result(one)
    if request.options.lanes > 1:
        result = arguments.result_of_lanes(result)
    if not one.gpus:
        arguments.share_threads(one.inputs, request.memory, request.options, begun=is_begun(request))
    problem = arguments.build_problem(request.reduction, one.inputs, result, one.attention, one.gpu)
    has_tokens = all(problem.rows.shape) and problem.key_tokens
    if Scored.of(request.reduction).needs_pairs and has_tokens and not problem.pairs:
        remedy = "Check its offset: 0 aligns the first query with the first key."
        raise ArgumentError("mask", f"{problem.definition}, which hides all keys", "one that shows some", remedy)
    return problem if one.gpus else with_cpu_kernel(request, problem)


def plan_pass(one: Pass) -> Job:
    """Return the pass with its plan. Raises BudgetError, and as ``problem_of`` does."""
    request = replace(one.request, device=one.device).with_state(device_reason=one.device_reason)
    problem, gpus = problem_of(one), one.gpus
    as_statistics = request.out is None and not request.reduction.keeps_library
    alone = as_statistics or request.device == "cuda"  # "cuda" is one GPU where that is soon done
    plan = plan_problem(one, problem, used := gpus[:1] if alone else gpus)
    if request.device == "cuda" and len(gpus) > 1 and not as_statistics and plan.expected_s > WORTH_SHARING_S:
        plan = plan_problem(one, problem, used := gpus)
    placed = used, one.device, one.device_reason
    return Job(request, one.inputs, one.rows, one.attention, one.outputs, one.began, *placed, plan=plan)


def plan_problem(one: Pass, problem: Problem, gpus: tuple[Gpu, ...]) -> Plan:
    """Return the plan, on a GPU with a kernel that works there. Raises BudgetError or DeviceError."""
    if not gpus:
        return _plan_on(one, gpus, problem)
    return plan_with_sound_kernel(one.request, problem, gpus[0], partial(_plan_on, one, gpus))


def _plan_on(checked: Pass, gpus: tuple[Gpu, ...], problem: Problem) -> Plan:
    """Return the plan. Several GPUs share its lanes, of which each has at least one."""
    request = checked.request
    options = request.options
    gpu = gpus[0] if gpus else None
    lanes = max(options.lanes, len(gpus))
    if len(gpus) > 1:
        problem = arguments.shared_problem(checked.inputs, problem)
    budget = arguments.resolve_budget(request.memory, options, request.out, gpus)
    try:
        plan = plan_for(problem, budget, options, gpu, lanes, begun=is_begun(request))
    except BudgetError:  # the budget may have been enough for the release that began the job
        if (record := earlier_job(request)) is None:
            raise
        plan = adopted_plan(problem, budget, options, gpu, gpu.name if gpu else "cpu", record)
    if len(gpus) > 1:
        plan = replace(plan, device=",".join(gpu.name for gpu in gpus))
    return replace(plan, device_reason=checked.device_reason)


def wait_for_inputs(job: Pass) -> None:
    """Wait for the caller's current stream on each GPU that computes or holds an input.

    Work there may still write inputs, also page-locked ones on the host, or use the memory of the result. A run has
    streams and threads of its own, which know nothing of it.
    """
    holders = {unconverted(source).device_index for source in job.inputs.named.values()} - {None}
    for index in {gpu.index for gpu in job.gpus} | holders:
        import cupy

        with gpu_scope(index):
            cupy.cuda.get_current_stream().synchronize()
