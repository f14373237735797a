"""Makes the first pass of a job, and plans it again without the pairs that cannot matter."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from ..durable.job_record import JobRecord
from ..planner import Plan
from ..planner.groups import ROWS
from ..planner.reduction import Scored
from ..skipping.first_pass import FirstPass, has_bounds
from ..skipping.points import PointPass
from ..skipping.reading import Side
from ..skipping.verdict import SORTED, Verdict
from ..skipping.window import WindowPass
from ..system.errors import ArgumentError, BudgetError, StorageError
from ..system.gpu_scope import USE_THE_CPU
from ..system.lazy import clear_plan_caches
from . import arguments
from .prepare import plan_problem, wait_for_inputs
from .request import Job, Pass, unfinished_job
from .results import gpu_of_results

logger = logging.getLogger("cqsa_arrays")


def may_skip(one: Pass) -> FirstPass | None:
    """Return the first pass if it may pay, by shapes and parameters alone. Most calls are ruled out at once."""
    return first if (first := _first_pass(one)) is not None and first.may_pay() else None


def seems_to_skip(one: Pass, first: FirstPass | None) -> bool:
    """Whether the pass ``first``, from ``may_skip``, is allowed, and worth making by a sample of the inputs."""
    if first is None or not one.request.options.skip:
        return False
    wait_for_inputs(one)
    return first.sample_pays()


def announced(job: Job) -> Plan:
    """Return the plan, with what its run may skip. Nothing is read."""
    first = may_skip(job) if job.request.options.skip else None
    return job.plan if first is None else replace(job.plan, may_skip=first.describe())


@contextmanager
def skipping(job: Job) -> Iterator[Job]:
    """Yield the job without the pairs that cannot matter, if that pays. An unfinished one continues as it began."""
    if (first := _first_pass(job, at_any_size=job.request.options.durable)) is None:
        yield job
        return
    record, decided = _record(job), job
    tried = record is None and not _is_refused(job) and first.may_pay() and seems_to_skip(job, first)
    try:
        if tried:
            decided = _decided(job, first)
            record = _record(job)  # another process may have begun the job meanwhile
        verdict = decided.plan.problem.skipping
        if record is not None and record.problem.get("skipping") != (verdict and verdict.to_dict()):
            decided, verdict = job, None  # frees the sorted inputs
            decided = _as_recorded(job, first, record)
        yield decided
    finally:
        if job.attention.bias is None and (record is not None or tried):
            clear_plan_caches()


def _first_pass(one: Pass, *, at_any_size: bool = False) -> FirstPass | None:
    """Return the first pass of ``one``, if its scores have bounds."""
    request, inputs, reduction = one.request, one.inputs, one.request.reduction
    if not has_bounds(one.attention, inputs, on_gpu=bool(one.gpus), at_any_size=at_any_size):
        return None
    if (relevance := Scored.of(reduction).relevance) is None:
        return None
    dtype, axes = arguments.compute_dtype(inputs.q.dtype), {name: reduction.axis_of(name) for name in inputs.named}
    queries, keys = (
        Side({name: inputs[name] for name in (points, *axes) if axes[name] == axes[points]}, dtype) for points in "qk"
    )
    outputs = {output.name: reduction.labelled_like(output.name)[0] in keys.sources for output in one.outputs}
    budget = arguments.resolve_budget(request.memory, request.options, request.out, one.gpus)
    threads = arguments.machine(request.options, None).threads
    room_bytes = (budget.host_bytes or budget.memory_bytes) - request.earlier_bytes
    room_bytes -= sum(source.held_bytes + source.touched_bytes for source in inputs.named.values())
    if request.out is None and gpu_of_results(one) is None:
        room_bytes -= sum(output.size_bytes for output in one.outputs)
    may_sort = not (one.gpus and relevance.bits is None)  # top_k breaks ties by the caller's indices only on the CPU
    return (PointPass if one.attention.bias is None else WindowPass)(
        one.attention, relevance, queries, keys, outputs, room_bytes, threads, bool(one.gpus), may_sort, budget.scratch,
        keys_are_rows=axes["k"] == ROWS,
    )  # fmt: skip


def _record(job: Job) -> JobRecord | None:
    """Return the record of the unfinished job that ``job`` continues."""
    try:
        return unfinished_job(job.request)
    except StorageError:  # opening the job explains it
        return None


def _is_refused(job: Job) -> bool:
    """Whether the output exists already, so that nothing will be computed."""
    out = job.request.out
    return job.plan.problem.result.place == "file" and not job.request.options.overwrite and os.path.lexists(out)


def _decided(job: Job, first: FirstPass) -> Job:
    if job.request.options.progress:
        logger.info("reading the inputs once, to find the pairs that cannot matter")
    if (verdict := first.run()) is None:
        return job
    try:
        return _planned(job, verdict)
    except BudgetError as error:
        logger.info("every pair is computed, because the budget is too small to skip: %s", error)
        return job


def _as_recorded(job: Job, first: FirstPass, record: JobRecord) -> Job:
    if (stored := record.problem.get("skipping")) is None:
        return job
    if isinstance(stored, dict) and stored.get("method") == SORTED and not first.may_sort:
        raise ArgumentError("device", job.plan.device, "the CPU, where this job has sorted its points", USE_THE_CPU)
    if job.request.options.progress and job.attention.bias is None:
        logger.info("reading the inputs once, to find the near points again")
    wait_for_inputs(job)
    verdict = first.repeat(stored)
    return job if verdict is None else _planned(job, verdict)  # opening the job explains any difference


def _planned(job: Job, verdict: Verdict) -> Job:
    problem, inputs = job.plan.problem, job.inputs if verdict.order is None else verdict.order.inputs
    problem = arguments.build_problem(
        problem.reduction, inputs, problem.result, replace(problem.definition, mask=verdict.live), job.gpu
    )
    return replace(job, plan=plan_problem(replace(job, inputs=inputs), replace(problem, skipping=verdict), job.gpus))
