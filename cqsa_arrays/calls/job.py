"""Prepare and run one call: a request becomes a job with open inputs and a plan, and the job computes the result."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from typing import Any

import numpy as np

from ..durable import JobFolder, require_hdf5_name, require_job
from ..engine import (
    Inputs,
    OutputResults,
    Progress,
    ProgressBar,
    RunReport,
    Silent,
    StatisticsResults,
    make_ready,
    run_lanes,
)
from ..planner import (
    Problem,
    Result,
    output_block_rows,
)
from ..scoring.block_statistics import BlockStatistics
from ..storage import (
    ArraySink,
    DeviceSource,
    OutputFile,
    Sink,
    check_like,
    check_name,
    dataset_in,
    dlpack_importer,
    is_on_gpu,
    like,
    output_staging_bytes,
    target_of,
    with_dimensions,
)
from ..storage.zarr import output as zarr_output
from ..system.devices import Gpu
from ..system.errors import ArgumentError, BudgetError, DeviceMemoryError
from ..system.gpu_scope import gpu_scope, is_cupy
from ..system.maps import allocate
from ..system.trace import recorded
from . import arguments
from .calibration import learn
from .origins import input_paths, known_inputs, output_attributes, output_dimensions
from .plans import adopted_plan, plan_for, smaller_plan, with_lanes
from .request import Job as Job
from .request import Request, is_begun, open_inputs

logger = logging.getLogger("cqsa_arrays")
# No model has as many heads.
MANY_HEADS = 1024
# Whoever asks for "cuda" gets all equal GPUs if one would need longer than this.
WORTH_SHARING_S = 1.0


@contextmanager
def prepared(request: Request, *, as_statistics: bool = False) -> Iterator[Job]:
    """Check and plan ``request``, and yield its job. The inputs are closed at the end. Nothing is computed or written.

    Raises ArgumentError, BudgetError, DeviceError or StorageError if the request cannot be run.
    """
    began = time.monotonic()
    arguments.check_options(request.options)
    arguments.check_durable(request.options, request.out)
    arguments.check_trace(request.options.trace, request.out)
    arguments.check_layout(request.layout)
    if isinstance(request.out, (str, os.PathLike)):
        arguments.check_out_path(request.out)
        request = replace(request, out=target_of(os.fspath(request.out)))
        if not request.options.restart:
            require_hdf5_name(request.out)
        check_name(request.out)
    with ExitStack() as stack:
        request, inputs, attention = open_inputs(request, stack)
        if request.layout is None:
            _warn_of_many_heads(*inputs.q.shape[1:3])
        if request.options.durable:
            arguments.check_durable_inputs(inputs)
        gpus = arguments.computing_devices(request.device, inputs, request.out, dry_run=request.dry_run)
        gpu = gpus[0] if gpus else None
        result = _statistics_result(inputs) if as_statistics else _result(inputs, request)
        result = _locate(result, gpu, _stays_on_device(request))
        if request.options.lanes > 1:
            result = arguments.result_of_lanes(result)
        if gpu is None:
            arguments.share_threads(inputs, request.memory, request.options, begun=is_begun(request))
        problem = arguments.build_problem(inputs, result, attention, gpu)
        if not as_statistics:  # those of a part of the keys may be empty
            arguments.check_visible(problem)
        alone = as_statistics or request.device == "cuda"  # "cuda" is one GPU where that is soon done
        job = _planned(request, inputs, problem, gpus[:1] if alone else gpus, began)
        if request.device == "cuda" and len(gpus) > 1 and not as_statistics and job.plan.expected_s > WORTH_SHARING_S:
            job = _planned(request, inputs, problem, gpus, began)
        if request.out is None and not as_statistics:
            check_like(_empty(job, (1, 1, 1, 1), _dtype(job)), request.q)
        yield job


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
    return Job(request, inputs, gpus, plan, began)


def _warn_of_many_heads(heads: int, tokens: int) -> None:
    """Log a warning if the axes of heads and tokens were probably mistaken for each other: no check can notice it."""
    if heads >= MANY_HEADS and heads > 8 * tokens:
        logger.warning(
            "q is read as %d heads of %d tokens; if its axes are in another order, pass the layout, such as nhd",
            heads, tokens,
        )  # fmt: skip


def _locate(result: Result, gpu: Gpu | None, stays: bool) -> Result:
    """Return ``result`` marked as on the GPU if it ``stays`` there. Otherwise a GPU cannot keep states in it."""
    if gpu is None:
        return result
    return replace(result, on_device=stays, holds_states=result.holds_states and stays)


def _stays_on_device(request: Request) -> bool:
    """Return whether the result is an array on the GPU: because ``out`` is, or without ``out``, because ``q`` is."""
    return is_on_gpu(request.q if request.out is None else request.out)


def _statistics_result(inputs: Inputs) -> Result:
    compute = arguments.compute_dtype(inputs.q.dtype)
    return Result(compute, np.dtype(compute).itemsize, "new array", 2, 0, "statistics in memory", True)


def _result(inputs: Inputs, request: Request) -> Result:
    """Describe the output to the planner: its type, and where it is written."""
    shape, layout, out = arguments.result_shape(inputs), inputs.q.layout.of_result, request.out
    if isinstance(out, np.ndarray) or is_on_gpu(out):
        if not isinstance(out, np.ndarray) and not is_cupy(out):
            view = "cupy.from_dlpack(out)" if hasattr(out, "__dlpack__") else "cupy.asarray(out), made on its GPU"
            remedy = f"Pass {view}, which shares its memory."
            raise ArgumentError("out", f"type {type(out).__name__} on a GPU", "a CuPy array there", remedy)
        arguments.check_out_array(out, layout.physical_shape(shape), layout, inputs)
        if request.dtype is not None and arguments.resolve_dtype(request.dtype, out.dtype) != out.dtype:
            raise ArgumentError("dtype", repr(request.dtype), f"{out.dtype}, as out has", "Leave dtype out.")
        aligned = out.flags.aligned if isinstance(out, np.ndarray) else True
        together = out.shape[-1] == 1 or out.strides[-1] == out.itemsize  # kernels write whole vectors
        holds_states = out.dtype.name == arguments.compute_dtype(inputs.q.dtype) and aligned and together
        return Result(out.dtype.name, out.dtype.itemsize, "array", 0, 0, "the array given as out=", holds_states)
    dtype = arguments.resolve_dtype(request.dtype, inputs.q.dtype)
    if out is None:
        holds_states = dtype.name == arguments.compute_dtype(inputs.q.dtype)
        return Result(dtype.name, dtype.itemsize, "new array", 0, 0, "a new array in memory", holds_states)
    arguments.check_out_path(out)
    zarr_output.check_writable(os.fspath(out), dtype)
    staging = output_staging_bytes(shape, dtype, layout)
    return Result(dtype.name, dtype.itemsize, "file", 1, staging, f"{os.path.basename(os.fspath(out))}:/out and /lse")


def compute(job: Job) -> tuple[Any, RunReport]:
    """Run the job. Return its output (an array like q, ``out``, or the data set /out of the new file) and a report.

    A file appears under its name only when it is complete. After an error, nothing of it is left.
    """
    request, problem, inputs = job.request, job.plan.problem, job.inputs
    layout, shape = inputs.q.layout.of_result, arguments.result_shape(inputs)
    dtype = _dtype(job)
    make_ready(job.plan)
    if problem.result.place == "file":
        with OutputFile.create(
            request.out, shape=shape, dtype=dtype, layout=layout, lse_dtype=np.dtype(problem.compute_dtype),
            attributes=output_attributes(job, known_inputs(job)), overwrite=request.options.overwrite,
            dimensions=output_dimensions(job), inputs=input_paths(inputs),
        ) as file:  # fmt: skip
            report = _run(job, _output_results(job, file, None))
            file.finish()
        return dataset_in(os.fspath(request.out), "/out", locking=request.locking, argument="out"), report
    given = problem.result.place == "array"
    array = request.out if given else _empty(job, layout.physical_shape(shape), dtype)
    plain = array if is_cupy(array) else array.view(np.ndarray)  # not an np.matrix
    accumulator = layout.logical(plain) if problem.result.holds_states else None
    report = _run(job, _output_results(job, ArraySink(plain, None, layout), accumulator))
    if not given:
        array = with_dimensions(like(array, request.q), request.q, request.v, inputs.q, inputs.v)
    return array, report


def collect_statistics(job: Job) -> BlockStatistics:
    """Run the job and return the statistics of all rows, without the axes that the layout of q lacks."""
    shape = arguments.result_shape(job.inputs)
    if job.gpu is not None:
        make_ready(job.plan)
    with _on_device(job) as xp:
        results = StatisticsResults(shape[:3], shape[3], job.plan.problem.compute_dtype, xp)
    with recorded(job.request.options.trace):
        _run(job, results)
    found, rows = results.statistics, job.inputs.q.layout.lse_shape(shape)
    return BlockStatistics(found.acc.reshape(*rows, shape[3]), found.m.reshape(rows), found.l.reshape(rows))


@contextmanager
def _on_device(job: Job) -> Iterator[Any]:
    """Yield the array module of the result: CuPy, with its GPU selected, if the result stays there; otherwise NumPy."""
    if job.gpu is None or not job.plan.problem.result.on_device:
        yield np
        return
    import cupy

    with gpu_scope(job.gpu.index):
        yield cupy


def _dtype(job: Job) -> np.dtype:
    """Return the element type of the output."""
    return arguments.resolve_dtype(job.plan.problem.result.dtype, job.inputs.q.dtype)


def _empty(job: Job, shape: tuple[int, ...], dtype: np.dtype) -> Any:
    """Return a new array for the result."""
    with _on_device(job) as xp:
        if xp is np and dlpack_importer(job.request.q) is not None:
            return allocate(shape, dtype)  # page-aligned: JAX copies arrays that are not aligned to 64 bytes
        return xp.empty(shape, dtype)


def _output_results(job: Job, sink: Sink, accumulator: np.ndarray | None) -> OutputResults:
    residency = job.plan.chosen.residency
    return OutputResults(sink, output_block_rows(job.plan.problem, residency), residency.threads, accumulator)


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


def _run(job: Job, results: OutputResults | StatisticsResults) -> RunReport:
    problem = job.plan.problem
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
                learn(plan, job.gpu, report)
                return report
