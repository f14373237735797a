"""Decides whether the masks and biases of the keys are paged with the blocks of keys, or held whole."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from ..system.errors import BudgetError
from .plan import Budget, Plan
from .problem import Problem
from .whole_plan import MAX_UPLOADED_ELEMENTS

# A longer vector is paged, because each page-locked staging buffer would have to hold all of it. A whole call on a GPU
# uploads vectors up to this length, and must have the same plan.
MAX_WHOLE_KEYS = MAX_UPLOADED_ELEMENTS


def plan_whole_or_paged(problem: Problem, budget: Budget, plan_of: Callable[[Problem], Plan]) -> Plan:
    """Return the plan with the preferred way to hold the key vectors, or with the other if only that fits.

    Raises the BudgetError of the way that needs less.
    """
    if not problem.pageable_names:
        return plan_of(problem)
    prefers_paging = _prefers_paging(problem, budget)
    refusals = []
    for is_paged in (prefers_paging, not prefers_paging):
        try:
            return plan_of(replace(problem, pages_key_vectors=is_paged))
        except BudgetError as refusal:
            refusals.append(refusal)
    raise min(refusals, key=lambda refusal: (refusal.needed_bytes, refusal.needed_host_bytes))


def _prefers_paging(problem: Problem, budget: Budget) -> bool:
    """Whether to try paging first: for vectors that exceed the budget, or have over ``MAX_WHOLE_KEYS``.

    A single vector under a grid window stays whole while it fits, because each of a step's many blocks would launch.
    """
    keys = problem.k.shape[2]
    vectors = [problem.named[name] for name in problem.pageable_names]
    if any(keys * vector.itemsize > budget.memory_bytes for vector in vectors):
        # Skip the search for a plan with whole vectors, which cannot fit.
        return True
    is_on_cpu = budget.host_bytes is None
    if is_on_cpu and any(vector.pieces is not None and vector.pieces.chunks.span_heads for vector in vectors):
        # Each group of heads would decode these chunks again, and a CPU has no page-locked memory to save.
        return False
    return keys > MAX_WHOLE_KEYS and not all(map(problem.serves_all_tiles, vectors))
