"""Warn before a long call computes most of its pairs, if the user can change the cause."""

from __future__ import annotations

import logging
from dataclasses import replace

from ..planner import Plan
from ..scoring.masking.condition import intervals_of
from ..scoring.ranges import Range
from ..skipping.errors import NoRoomToSkip, NoSkipping
from ..skipping.first_pass import falls_with_distance, pair_flops
from ..skipping.obstacles import lacking_bytes, obstacles_of
from ..system.arithmetic import ceil_div
from ..system.units import format_seconds
from ..system.wording import Choice
from .first_pass import first_pass_at_best, first_pass_of, is_large
from .request import Job, LongCall, Pass

logger = logging.getLogger("cqsa_arrays")
# Shorter calls get no warning.
LONG_CALL_S = 10.0
# No plan for the CPU expects fewer operations than this in a second, even with a costly formula.
MIN_FLOPS_PER_S = 1e10


def may_need_warning(first: Pass) -> bool:
    """Whether a call that begins with this pass may be so long that it needs plans, which estimate its time."""
    attention = first.attention
    if first.gpus or not (falls_with_distance(attention) and first.request.options.skip and is_large(first)):
        return False
    batch, heads, queries, dim = first.inputs.q.shape
    pairs = intervals_of(attention.mask).of(0, 0).work(Range(0, queries), Range(0, first.inputs.k.shape[2]))
    value_dim = first.inputs.v.shape[3] if "v" in first.inputs.named else 0
    return batch * heads * pairs * pair_flops(attention.score, dim, value_dim) > LONG_CALL_S * MIN_FLOPS_PER_S


def as_one_call(jobs: list[Job]) -> list[Job]:
    """Return the jobs of the passes of a call, so that they share their estimate and one warning."""
    if len(jobs) == 1 or not falls_with_distance(jobs[0].attention):
        return jobs
    call = LongCall(sum(job.plan.expected_s for job in jobs))
    return [replace(job, request=job.request.with_state(long_call=call)) for job in jobs]


def warn_of_most_pairs(job: Job, reason: NoSkipping) -> None:
    """Warn if a ``job`` that computes most of its pairs for this ``reason`` is long, and need not be."""
    call = job.request.state.long_call or LongCall(job.plan.expected_s)
    if call.has_warned or call.expected_s <= LONG_CALL_S or not job.request.options.skip:
        return
    causes = _causes(job, reason)
    if causes:
        call.has_warned = True
        duration = format_seconds(call.expected_s)
        logger.warning("this call computes most of its pairs, in about %s, but could skip them: %s", duration, causes)


def _causes(job: Job, reason: NoSkipping) -> str:
    """Return sentences with each cause and its remedy; none if the kernel is too wide anyway."""
    try:
        if not first_pass_at_best(job).could_gain():
            return ""
    except NoSkipping:
        return ""
    try:
        first = first_pass_of(job)
    except NoSkipping as obstacle:
        return f"{obstacle}. {obstacle.remedy}" if obstacle.remedy else ""

    sentences = []
    for cause in obstacles_of(first, reason, job.values or first.values()):
        remedy = cause.remedy
        if isinstance(cause, NoRoomToSkip):
            remedy = f"A larger budget would do, such as {_budget_with(job.plan, lacking_bytes(first))}"
        sentences.append(f"{cause}. {remedy}")
    return ". Also, ".join(sentences)


def _budget_with(plan: Plan, more_bytes: int) -> Choice:
    """Return the setting for a budget of the host that is larger by ``more_bytes``."""
    budget = plan.budget
    size = f"{ceil_div((budget.host_bytes or budget.memory_bytes) + more_bytes, 1 << 20)}MiB"
    is_of_host = isinstance(budget.origin, Choice) and budget.origin.name == "host_memory"
    if plan.device != "cpu" or is_of_host:
        return Choice("host_memory", size, rare=True)
    return Choice("memory", size)
