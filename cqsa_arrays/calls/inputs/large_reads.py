"""Let the inputs of a pass take more memory for fewer reads, but only if its budget has room for that."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from ...engine import Inputs
from ...planner import Budget, Plan, Problem
from ...storage.libraries.recomputation import note_spare_memory
from ...storage.sources.inputs import PAIRS
from ...system.devices import Gpu
from ...system.errors import BudgetError, CqsaError
from ..arguments import operand_of, piece_memory
from ..plans import adopted_plan
from ..request import Pass, Request, unfinished_job

# Large reads leave less room for blocks. That may lengthen the estimate, which lacks their gain, by this factor.
MAX_SLOWDOWN = 1.5


def plan_with_large_reads(
    checked: Pass, problem: Problem, budget: Budget, gpu: Gpu | None, plan_of: Callable[[Problem], Plan]
) -> Plan:
    """Return the plan with large reads if it has room, or else without. Raises BudgetError for that without them."""
    plan = _best_plan(checked, problem, budget, gpu, plan_of)
    if budget.host_bytes is None:
        note_spare_memory(budget.memory_bytes - plan.memory_bytes)
    else:
        note_spare_memory(budget.host_bytes - budget.devices * plan.chosen.host_bytes)
    return plan


def _best_plan(
    checked: Pass, problem: Problem, budget: Budget, gpu: Gpu | None, plan_of: Callable[[Problem], Plan]
) -> Plan:
    lean = with_reads(problem, checked.inputs, gpu, has_room=False)
    large = with_reads(problem, checked.inputs, gpu, has_room=True)
    if large.inputs == lean.inputs:
        return plan_of(large)
    large_plan = None
    if _suits_unfinished_job(checked.request, large, budget, gpu):
        with suppress(BudgetError):
            large_plan = plan_of(large)
    if large_plan is not None and gpu is None and large_plan.memory_bytes <= budget.memory_bytes // 2:
        return large_plan  # the budget has not limited its blocks

    with_reads(problem, checked.inputs, gpu, has_room=False)
    lean_plan = plan_of(lean)
    if large_plan is None or large_plan.chosen.estimated_s > MAX_SLOWDOWN * lean_plan.chosen.estimated_s:
        return lean_plan
    with_reads(problem, checked.inputs, gpu, has_room=True)
    return large_plan


def with_reads(problem: Problem, inputs: Inputs, gpu: Gpu | None, *, has_room: bool) -> Problem:
    """Tell the ``inputs`` whether there is room for large reads, and return their ``problem`` with that memory."""
    changed = {}
    for name, operand in problem.inputs:
        if operand.in_place:
            continue
        inputs[name].use_large_reads(has_room=has_room)
        new = operand_of(inputs[name], problem.compute_dtype, gpu)
        # Inputs other than masks and biases may share a cache, which only the first of them counts.
        held_bytes = new.held_bytes if name in PAIRS else operand.held_bytes
        updated = replace(operand, staging_bytes=new.staging_bytes, held_bytes=held_bytes, description=new.description)
        if updated != operand:
            pieces = None if operand.pieces is None else piece_memory(inputs[name], problem.compute_dtype, gpu)
            changed[name] = replace(updated, pieces=pieces)
    return problem.with_operands(**changed) if changed else problem


def _suits_unfinished_job(request: Request, problem: Problem, budget: Budget, gpu: Gpu | None) -> bool:
    """Whether the blocks of the job that ``request`` continues, which cannot shrink, fit. True if there is none."""
    try:
        record = unfinished_job(request)
        if record is None:
            return True
        if "skipping" in record.problem and problem.skipping is None:  # its problem comes after the first pass
            return False
        adopted_plan(problem, budget, request.options, gpu, gpu.name if gpu else "cpu", record, may_exceed=False)
    except (CqsaError, KeyError, TypeError, ValueError, ZeroDivisionError):  # opening the job reports a damaged record
        return False
    return True
