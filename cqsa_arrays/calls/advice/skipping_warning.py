"""Warn before a long call computes far more pairs than it needs, if the user can change the cause."""

from __future__ import annotations

import logging
import math
from dataclasses import replace

from ...planner.problem import visible_pairs
from ...scoring.masking.condition import intervals_of
from ...scoring.ranges import Range
from ...skipping.accounting import HELD_SHARE
from ...skipping.errors import NoRoomToRead, NoRoomToSkip, NoSkipping
from ...skipping.first_pass import FirstPass, falls_with_distance, pair_flops
from ...skipping.obstacles import lacking_bytes, obstacles_of
from ...skipping.verdict import Verdict
from ...system.units import counted, format_seconds
from ...system.wording import Choice
from ..first_pass import choose_search, first_pass_at_best, is_large
from ..prepare import wait_for_inputs
from ..rasters import as_searched, has_short_heads, why_not_stacked
from ..request import Job, LongCall, Pass

logger = logging.getLogger("cqsa_arrays")
# Shorter calls get no warning.
LONG_CALL_S = 10.0
COARSE_DOUBLINGS = 2  # so do calls whose leaves have doubled less often
# The same for a call whose budget is too small for any first pass. A few more MiB would cure it.
BELOW_FLOOR_S = 1.0
# No plan for the CPU expects fewer operations than this in a second, even with a costly formula.
MIN_FLOPS_PER_S = 1e10
# Short heads that cannot be stacked get a warning from this many operations on, about a second of one core.
SHORT_HEADS_FLOPS = 3e10


def may_need_warning(first: Pass) -> bool:
    """Whether a call that begins with this pass may be so long that it needs plans, which estimate its time."""
    if _may_lose_by_short_heads(first):
        return True
    first = as_searched(first)
    attention = first.attention
    if first.gpus or not (falls_with_distance(attention) and first.request.options.skip and is_large(first)):
        return False
    batch, heads, queries, dim = first.inputs.q.shape
    pairs = intervals_of(attention.mask).of(0, 0).work(Range(0, queries), Range(0, first.inputs.k.shape[2]))
    value_dim = first.inputs.v.shape[3] if "v" in first.inputs.named else 0
    longest_s = batch * heads * pairs * pair_flops(attention.score, dim, value_dim) / MIN_FLOPS_PER_S
    return longest_s > LONG_CALL_S or (longest_s > BELOW_FLOOR_S and _is_below_floor(first))


def _is_below_floor(first: Pass) -> bool:
    try:
        return first.request.memory is not None and not first_pass_at_best(first).fits
    except NoSkipping:
        return False


def as_one_call(jobs: list[Job]) -> list[Job]:
    """Return the jobs of the passes of a call, so that they share their estimate and one warning."""
    if len(jobs) == 1 or not falls_with_distance(jobs[0].attention):
        return jobs
    array_bytes = sum(math.prod(source.shape) * source.dtype.itemsize for source in jobs[-1].inputs.named.values())
    array_bytes += sum(output.size_bytes for job in jobs for output in job.outputs)
    call = LongCall(sum(job.plan.expected_s for job in jobs), array_bytes)
    return [replace(job, request=job.request.with_state(long_call=call)) for job in jobs]


def warn_of_most_pairs(job: Job, reason: NoSkipping) -> None:
    """Warn if a ``job`` that computes most of its pairs for this ``reason`` is long, and need not be."""
    call = job.request.state.long_call or LongCall()
    expected_s = call.expected_s or job.plan.expected_s
    long_s = min(BELOW_FLOOR_S, LONG_CALL_S) if isinstance(reason, NoRoomToRead) else LONG_CALL_S
    if call.has_warned or expected_s <= long_s or not job.request.options.skip:
        return
    causes = _causes(job, reason)
    if causes:
        call.has_warned = True
        duration = format_seconds(expected_s)
        logger.warning("this call computes most of its pairs, in about %s, but could skip them: %s", duration, causes)


def warn_of_large_leaves(job: Job, first: FirstPass, verdict: Verdict) -> None:
    """Warn if a ``job`` that is planned with the ``verdict`` is long, and a larger budget would save many pairs."""
    call = job.request.state.long_call or LongCall()
    if call.has_warned or verdict.leaf_doublings < COARSE_DOUBLINGS or job.plan.expected_s <= LONG_CALL_S:
        return
    call.has_warned = True
    text = "this call takes about %s, because the budget is too small for a precise search of the near keys. %s"
    logger.warning(text, format_seconds(job.plan.expected_s), budget_remedy(job, first, verdict))


def _may_lose_by_short_heads(checked: Pass) -> bool:
    """Whether a long call has short heads that cannot be stacked, and would have a first pass if they could."""
    if not (checked.request.options.skip and has_short_heads(checked) and why_not_stacked(checked)):
        return False
    pairs = visible_pairs(checked.attention.mask, *checked.inputs.lengths.values())
    flops = pairs * pair_flops(checked.attention.score, checked.inputs.q.shape[3], 0)
    return flops > SHORT_HEADS_FLOPS


def warn_of_short_heads(job: Job) -> None:
    """Warn if the kernel of a new ``job`` is narrow, but its queries are many short heads that cannot be stacked."""
    call = job.request.state.long_call or LongCall()
    if call.has_warned or job.request.dry_run or job.request.resumes or not _may_lose_by_short_heads(job):
        return
    wait_for_inputs(job)
    try:
        if not first_pass_at_best(job).with_equal_values.seems_sparse():
            return
    except NoSkipping:
        return
    call.has_warned = True
    _, heads, queries, dim = job.inputs.q.shape
    logger.warning(
        "q is read as %d heads of %s, which cannot skip distant keys together because %s. If they are one set of"
        " points, such as a raster, the call is much faster with q reshaped to %s",
        heads, counted(queries, "point"), why_not_stacked(job), (heads * queries, dim),
    )  # fmt: skip


def _causes(job: Job, reason: NoSkipping) -> str:
    """Return sentences with each cause and its remedy; none if the kernel is too wide anyway."""
    try:
        if not first_pass_at_best(job).could_gain():
            return ""
    except NoSkipping:
        return ""
    first, obstacle, *_ = choose_search(job)
    if first is None:
        return f"{obstacle}. {obstacle.remedy}" if obstacle and obstacle.remedy else ""

    sentences = []
    for cause in obstacles_of(first, reason, job.values or first.values()):
        remedy = cause.remedy
        if isinstance(cause, NoRoomToSkip):
            remedy = budget_remedy(job, first, least_bytes=cause.needed_bytes)
        sentences.append(f"{cause}. {remedy}")
    return ". Also, ".join(sentences)


def budget_remedy(job: Job, first: FirstPass, coarse: Verdict | None = None, *, least_bytes: int = 0) -> str:
    """Name a budget of the host in which all passes of the call have room; see ``lacking_bytes``."""
    call = job.request.state.long_call or LongCall()
    if call.later_bytes:  # another pass may transpose the mask
        first = replace(first.without_spilling(), keys_are_rows=True)
    more_bytes = (lacking_bytes(first, coarse) + call.later_bytes / HELD_SHARE) / call.budget_share
    budget = job.plan.budget
    size_bytes = (budget.host_bytes or budget.memory_bytes) + more_bytes
    if not job.gpus:  # a GPU's plan may have lacked the memory of the device
        size_bytes = max(size_bytes, least_bytes)
    size = f"{math.ceil(size_bytes / (1 << 20))}MiB"
    is_of_host = isinstance(budget.origin, Choice) and budget.origin.name == "host_memory"
    choice = Choice("host_memory", size, rare=True) if job.gpus or is_of_host else Choice("memory", size)
    return f"A larger budget would do, such as {choice}"
