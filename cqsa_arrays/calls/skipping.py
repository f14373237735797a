"""Makes the first pass of a job, and plans it again without the pairs that cannot matter."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from ..durable.folder import JobFolder
from ..durable.job_record import JobRecord
from ..planner import Plan
from ..planner.groups import ROWS
from ..planner.protocols import Compiled, Scored
from ..planner.symmetry import SYMMETRIC, gains_by_symmetry, q_is_k
from ..skipping.errors import NoSkipping
from ..skipping.first_pass import FirstPass, falls_with_distance, pass_pairs, require_bounds
from ..skipping.first_verdicts import pass_for
from ..skipping.points import PointPass
from ..skipping.reading import Side
from ..skipping.verdict import SORTED, Verdict
from ..skipping.visibility import Visibility
from ..skipping.window import WindowPass
from ..storage.inputs import PAIRS
from ..system.errors import ArgumentError, BudgetError, StorageError
from ..system.gpu_scope import USE_THE_CPU
from ..system.lazy import clear_plan_caches
from . import arguments
from .prepare import plan_problem, wait_for_inputs
from .request import Job, Pass, unfinished_job
from .results import gpu_of_results

logger = logging.getLogger("cqsa_arrays")
# Symmetric mode computes all pairs in the time that this share of them takes under a sparse mask.
SYMMETRIC_BREAK_EVEN = 0.55


def may_skip(one: Pass) -> FirstPass | None:
    """Return the first pass if it may pay, by shapes and parameters alone. Most calls are ruled out at once."""
    if not (falls_with_distance(one.attention) and _is_large(one)):
        return None
    try:
        first = _first_pass(one)
        first.check_shapes()
    except NoSkipping as reason:
        logger.debug("every pair is computed: %s", reason)
        return None
    return first


def seems_to_skip(one: Pass, first: FirstPass | None) -> bool:
    """Whether the pass ``first``, from ``may_skip``, is allowed, and worth making by a sample of the inputs."""
    if first is None or not one.request.options.skip:
        return False
    wait_for_inputs(one)
    try:
        first.check_sample()
    except NoSkipping as reason:
        logger.debug("every pair is computed: %s", reason)
        return False
    return True


def announced(job: Job) -> Plan:
    """Return the plan, with what its run may skip, or why a large one will not. Nothing is read."""
    if not _is_large(job):
        return job.plan
    try:
        first = _allowed_pass(job)
    except NoSkipping as reason:
        return replace(job.plan, why_all_pairs=str(reason))
    return replace(job.plan, may_skip=first.describe(), skipping_disk_bytes=_disk_bytes(job, first))


@contextmanager
def skipping(job: Job) -> Iterator[Job]:
    """Yield the job without the pairs that cannot matter, if that pays. An unfinished one continues as it began."""
    if not (falls_with_distance(job.attention) and (job.request.options.durable or _is_large(job))):
        yield job
        return
    record = _record(job)
    decided = job
    try:
        if record is None and _is_large(job) and not _is_refused(job):
            decided = _decided(job)
            record = _record(job)  # another process may have begun the job meanwhile
        if record is not None and not _agrees(decided, record):
            decided = job  # frees the sorted inputs
            decided = _as_recorded(job, record)
        yield decided
    finally:
        if job.attention.bias is None:
            clear_plan_caches()


def _is_large(one: Pass) -> bool:
    """Whether the reduction can leave out pairs, and has enough of them for a first pass."""
    if Scored.of(one.request.reduction).relevance is None:
        return False
    shape = one.inputs.q.shape
    keys = one.inputs.k.shape[2]
    cost = pass_pairs(one.attention.score, shape, keys, _value_dim(one), on_gpu=bool(one.gpus))
    return shape[0] * shape[1] * shape[2] * keys > cost


def _value_dim(one: Pass) -> int:
    return one.inputs.v.shape[3] if "v" in one.inputs.named else 0


def _allowed_pass(job: Job) -> FirstPass:
    """Return the first pass if it is allowed and may pay, by shapes and parameters. Raises NoSkipping."""
    if not job.request.options.skip:
        raise NoSkipping("the options ask for that")
    first = _first_pass(job)
    first.check_shapes()
    return first


def _first_pass(one: Pass) -> FirstPass:
    """Return the first pass of a reduction that has a relevance. Raises NoSkipping if its scores have no bounds."""
    request, inputs, reduction = one.request, one.inputs, one.request.reduction
    relevance = Scored.of(reduction).relevance
    assert relevance is not None
    require_bounds(one.attention)
    dtype = arguments.compute_dtype(inputs.q.dtype)
    visibility = Visibility.of(one.attention.mask, inputs, dtype)
    axes = {name: reduction.axis_of(name) for name in inputs.named if name not in PAIRS}
    queries, keys = (
        Side({name: inputs[name] for name in (points, *axes) if axes[name] == axes[points]}, dtype) for points in "qk"
    )
    outputs = {output.name: reduction.labelled_like(output.name)[0] in keys.sources for output in one.outputs}
    budget = arguments.resolve_budget(request.memory, request.options, request.out, one.gpus)
    threads = arguments.machine(request.options, None).threads
    room_bytes = (budget.host_bytes or budget.memory_bytes) - request.state.earlier_bytes
    room_bytes -= sum(source.held_bytes + source.touched_bytes for source in inputs.named.values())
    if request.out is None and gpu_of_results(one) is None:
        room_bytes -= sum(output.size_bytes for output in one.outputs)
    may_sort = not (one.gpus and relevance.bits is None)  # top_k breaks ties by the caller's indices only on the CPU
    return (PointPass if one.attention.bias is None else WindowPass)(
        one.attention, relevance, queries, keys, visibility, outputs, room_bytes, threads, bool(one.gpus), may_sort,
        budget.scratch, keys_are_rows=axes["k"] == ROWS, break_even=SYMMETRIC_BREAK_EVEN if _is_symmetric(one) else 1.0,
    )  # fmt: skip


def _is_symmetric(one: Pass) -> bool:
    """Whether one weight would serve two pairs without skipping."""
    if one.gpus or one.inputs.bias is not None or SYMMETRIC not in Compiled.of(one.request.reduction).cpu_kernels:
        return False
    return q_is_k(one.inputs) and gains_by_symmetry(one.attention, one.inputs.q.shape, _value_dim(one))


def _disk_bytes(job: Job, first: FirstPass) -> int:
    sizes = {output.name: output.size_bytes for output in job.outputs}
    return first.disk_bytes(sizes, durable=job.request.options.durable)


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


def _decided(job: Job) -> Job:
    """Return the job after its first pass, or with the reason why it computes every pair."""
    try:
        first = _allowed_pass(job)
        wait_for_inputs(job)
        first.check_sample()
        if job.request.options.progress:
            logger.info("reading the inputs once, to find the pairs that cannot matter")
        return _planned(job, first, first.run())
    except NoSkipping as reason:
        logger.debug("every pair is computed: %s", reason)
        return _with_all_pairs(job, str(reason))
    except BudgetError as error:
        logger.info("every pair is computed, because the budget is too small to skip: %s", error)
        return _with_all_pairs(job, "the budget is too small for a plan beside the sorted points or their mask")


def _with_all_pairs(job: Job, reason: str) -> Job:
    return replace(job, plan=replace(job.plan, why_all_pairs=reason))


def _agrees(job: Job, record: JobRecord) -> bool:
    """Whether this process has decided as the job of ``record`` did."""
    verdict = job.plan.problem.skipping
    if verdict is None:
        return "skipping" not in record.problem and bool(job.plan.why_all_pairs)
    return record.problem.get("skipping") == verdict.to_dict()


def _as_recorded(job: Job, record: JobRecord) -> Job:
    """Return the job with the verdict of ``record``. If it cannot have that, opening the job explains why."""
    if (stored := record.problem.get("skipping")) is None:
        return _with_all_pairs(job, "the job began that way") if _is_large(job) else job
    if Scored.of(job.request.reduction).relevance is None:
        return job
    try:
        first = pass_for(_first_pass(job), stored)
    except NoSkipping:
        return job
    if isinstance(stored, dict) and stored.get("method") == SORTED and not first.may_sort:
        raise ArgumentError("device", job.plan.device, "the CPU, where this job has sorted its points", USE_THE_CPU)
    if job.request.options.progress and job.attention.bias is None:
        logger.info("restoring the order of the points and the list of near keys")
    wait_for_inputs(job)
    verdict = first.repeat(stored, record.paths(JobFolder(os.fspath(job.request.out))).findings)
    return job if verdict is None else _planned(job, first, verdict)


def _planned(job: Job, first: FirstPass, verdict: Verdict) -> Job:
    problem, inputs = job.plan.problem, job.inputs if verdict.order is None else verdict.order.inputs
    problem = arguments.build_problem(
        problem.reduction, inputs, problem.result, replace(problem.definition, mask=verdict.live), job.gpu
    )
    plan = plan_problem(replace(job, inputs=inputs), replace(problem, skipping=verdict), job.gpus)
    return replace(job, plan=replace(plan, skipping_disk_bytes=_disk_bytes(job, first)))
