"""Prepare and run one call: a request becomes a job with open inputs and a plan, and the job computes the result."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from typing import Any

from ..compat.format1 import require_hdf5_name
from ..durable import JobFolder, require_job
from ..durable.temporary import remove_abandoned
from ..engine import (
    Inputs,
    OutputResults,
    Progress,
    ProgressBar,
    RunReport,
    Silent,
    make_ready,
    run_lanes,
)
from ..planner import (
    Problem,
)
from ..planner.reduction import OnGpu, Scored
from ..storage import (
    DeviceSource,
    OutputFile,
    Sink,
    check_name,
    target_of,
)
from ..storage.changes import ChangeWatch
from ..system.devices import Gpu, warn_of_cpu
from ..system.errors import ArgumentError, BudgetError, DeviceError, DeviceMemoryError
from ..system.gpu_health import cublas_obstacle
from ..system.gpu_scope import USE_THE_CPU, gpu_scope
from . import arguments
from .calibration import learn
from .cpu_kernel import with_cpu_kernel, with_kernel_device
from .origins import input_paths, known_inputs, output_attributes
from .out_arrays import given_arrays
from .plans import adopted_plan, plan_for, smaller_plan, with_lanes
from .request import Job as Job
from .request import Request, is_begun, open_inputs
from .results import (
    check_library,
    describe_result,
    file_outputs,
    handed_back,
    result_arrays,
    stored_results,
)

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
    began, request = time.monotonic(), checked_request(request)
    with ExitStack() as stack:
        request, inputs, attention = open_inputs(request, stack)
        if request.layout is None and "q" in inputs.named:
            warn_of_many_heads(*inputs.q.shape[1:3])
        if request.options.durable:
            arguments.check_durable_inputs(inputs)
        gpus = _devices(request, inputs)
        gpu = gpus[0] if gpus else None
        result = describe_result(request, inputs, gpu)
        if request.options.lanes > 1:
            result = arguments.result_of_lanes(result)
        if gpu is None:
            arguments.share_threads(inputs, request.memory, request.options, begun=is_begun(request))
        problem = arguments.build_problem(request.reduction, inputs, result, attention, gpu)
        if Scored.of(request.reduction).needs_pairs:
            arguments.check_visible(problem)
        if gpu is None:
            problem = with_cpu_kernel(request, problem)
        as_statistics = request.out is None and not request.reduction.keeps_library
        alone = as_statistics or request.device == "cuda"  # "cuda" is one GPU where that is soon done
        job = _planned(request, inputs, problem, gpus[:1] if alone else gpus, began)
        if request.device == "cuda" and len(gpus) > 1 and not as_statistics and job.plan.expected_s > WORTH_SHARING_S:
            job = _planned(request, inputs, problem, gpus, began)
        check_library(job)
        yield job


def checked_request(request: Request) -> Request:
    """Check what needs no input, and return the request with the true path of its output. Raises ArgumentError."""
    arguments.check_options(request.options)
    request = with_kernel_device(request)
    arguments.check_durable(request.options, request.out)
    arguments.check_trace(request.options.trace, request.out)
    arguments.check_layout(request.layout)
    if isinstance(request.out, (str, os.PathLike)):
        arguments.check_out_path(request.out)
        request = replace(request, out=target_of(os.fspath(request.out)))
        if not request.options.restart:
            require_hdf5_name(request.out)
        check_name(request.out)
    return request


def _devices(request: Request, inputs: Inputs) -> tuple[Gpu, ...]:
    device, out = request.device, next(iter(given_arrays(request.out)), None)
    if not request.reduction.runs_on_gpu:
        if device not in ("auto", "cpu"):
            raise ArgumentError("device", arguments.shown(device), f"the CPU for {request.reduction}", "Leave it out.")
        device = "cpu"
    gpus = arguments.computing_devices(device, inputs, out, dry_run=request.dry_run)
    needs_cublas = gpus and gpus[0].index is not None and OnGpu.of(request.reduction).uses_cublas
    if needs_cublas and (obstacle := cublas_obstacle()):
        if device != "auto" or arguments.gpu_of_arrays(inputs, out) is not None:
            raise DeviceError(f"{gpus[0].name}: {obstacle.cause}. {obstacle.remedy} ", USE_THE_CPU)
        warn_of_cpu(obstacle)
        return ()
    return gpus


def _planned(request: Request, inputs: Inputs, problem: Problem, gpus: tuple[Gpu, ...], began: float) -> Job:
    """Return the job with its plan. Several GPUs share its lanes, of which each has at least one."""
    gpu, options = gpus[0] if gpus else None, request.options
    lanes = max(options.lanes, len(gpus))
    if len(gpus) > 1:
        problem = arguments.shared_problem(inputs, problem)
    budget = arguments.resolve_budget(request.memory, options, request.out, gpus)
    begun = is_begun(request)
    try:
        plan = with_lanes(plan_for(problem, budget, options, gpu, lanes, begun=begun), options, gpu, lanes)
    except BudgetError:  # the budget may have been enough for the release that began the job
        record = require_job(JobFolder(request.out)) if begun and not options.restart else None
        if record is None or not record.is_of_another_release:
            raise
        plan = adopted_plan(problem, budget, options, gpu, gpu.name if gpu else "cpu", record)
    if len(gpus) > 1:
        plan = replace(plan, device=",".join(gpu.name for gpu in gpus))
    return Job(request, inputs, gpus, replace(plan, device_reason=request.device_reason), began)


def warn_of_many_heads(heads: int, tokens: int) -> None:
    """Log a warning if the axes of heads and tokens were probably mistaken for each other: no check can notice it."""
    if heads >= MANY_HEADS and heads > 8 * tokens:
        logger.warning(
            "q is read as %d heads of %d tokens; if its axes are in another order, pass the layout, such as nhd",
            heads, tokens,
        )  # fmt: skip


def compute(job: Job, watch: ChangeWatch | None = None) -> tuple[dict[str, Any], RunReport]:
    """Run the job. Return its outputs by name (new arrays, the caller's, or those of the new file) and a report.

    A file appears under its name only when it is complete. After an error, nothing of it is left. ``watch`` is that
    of the call, if the job is one of its passes.
    """
    if watch is None:
        with ExitStack() as stack:
            return compute(job, ChangeWatch(stack))
    watch.add(job.inputs)
    request, result = job.request, job.plan.problem.result
    make_ready(job.plan)
    if (scratch := job.plan.budget.scratch) is not None:
        remove_abandoned(scratch)
    if result.place == "file":
        with OutputFile.create(
            request.out, file_outputs(job), attributes=output_attributes(job, known_inputs(job)),
            overwrite=request.options.overwrite, inputs=input_paths(job.inputs), sync=request.options.sync,
        ) as file:  # fmt: skip
            report = _run(job, file)
            watch.check()
            file.finish()
        return stored_results(request.out, request.reduction, request.locking), report
    arrays, sink = result_arrays(job)
    report = _run(job, sink, sink.first if result.holds_states else None)
    watch.check()
    return {name: handed_back(job, name, array) for name, array in arrays.items()}, report


def wait_for_inputs(job: Job) -> None:
    """Wait for the caller's current stream on each GPU that computes or holds an input.

    Work there may still write inputs, also page-locked ones on the host, or use the memory of the result. A run has
    streams and threads of its own, which know nothing of it.
    """
    holders = {source.device_index for source in job.inputs.named.values() if isinstance(source, DeviceSource)}
    for index in {gpu.index for gpu in job.gpus} | holders:
        import cupy

        with gpu_scope(index):
            cupy.cuda.get_current_stream().synchronize()


def _run(job: Job, sink: Sink, accumulator: Any = None) -> RunReport:
    problem = job.plan.problem
    results = OutputResults.of_plan(job.plan, sink, accumulator)
    progress: Progress = ProgressBar(problem.pairs, problem.flops) if job.request.options.progress else Silent()
    with closing(progress), closing(results):
        plan = job.plan
        wait_for_inputs(job)
        while True:
            try:
                report = run_lanes(plan, job.inputs, results, progress)
            except DeviceMemoryError as error:  # raised before anything is computed
                plan = smaller_plan(plan, error, job.request.options, job.gpu)
            else:
                learn(plan, job.gpu, report, job.cpu_s)
                return report
