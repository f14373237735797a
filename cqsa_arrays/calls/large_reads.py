"""Let the inputs of a pass take more memory for fewer reads, but only if its budget has room for that."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from ..engine import Inputs
from ..planner import Budget, Plan, Problem
from ..system.devices import Gpu
from ..system.errors import BudgetError, CqsaError
from .arguments import operand_of
from .plans import adopted_plan
from .request import Pass, Request, unfinished_job


def plan_with_large_reads(
    checked: Pass, problem: Problem, budget: Budget, gpu: Gpu | None, plan_of: Callable[[Problem], Plan]
) -> Plan:
    """Return the plan with large reads if it fits, or else without. Raises BudgetError for the plan without them."""
    large = with_reads(problem, checked.inputs, gpu, has_room=True)
    if not _suits_unfinished_job(checked.request, large, budget, gpu):
        return plan_of(with_reads(problem, checked.inputs, gpu, has_room=False))
    try:
        return plan_of(large)
    except BudgetError:
        lean = with_reads(problem, checked.inputs, gpu, has_room=False)
        if lean.inputs == large.inputs:
            raise
    return plan_of(lean)


def with_reads(problem: Problem, inputs: Inputs, gpu: Gpu | None, *, has_room: bool) -> Problem:
    """Tell the ``inputs`` whether there is room for large reads, and return their ``problem`` with that memory."""
    changed = {}
    for name, operand in problem.inputs:
        if operand.in_place:
            continue
        inputs[name].use_large_reads(has_room=has_room)
        new = operand_of(inputs[name], problem.compute_dtype, gpu)
        if (new.staging_bytes, new.description) != (operand.staging_bytes, operand.description):
            changed[name] = replace(operand, staging_bytes=new.staging_bytes, description=new.description)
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
