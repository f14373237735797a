"""The number of threads of a run on the CPU if the caller names none: their memory counts against the budget."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable
from dataclasses import replace
from functools import cache

from ..system.errors import BudgetError
from .lane_division import lanes_of
from .machine import Machine
from .memory_table import needed_bytes
from .plan import Plan

# Threads that take more of a budget may leave blocks so short that fewer threads are faster.
MAX_THREAD_SHARE = 0.5
# Estimates are too coarse to give up threads for a smaller gain.
MIN_SPEEDUP = 1.1
# A tile of near points has a fixed cost that estimates leave out. It is small if the tile's states take this much.
MIN_NEAR_TILE_BYTES = 32 << 10


def fit_threads(plan_on: Callable[[Machine], Plan], machine: Machine, lanes: int = 1) -> Plan:
    """Return ``plan_on(machine)``, with fewer threads if all do not fit, or leave too little room to be of use.

    Raises the BudgetError of a single thread.
    """

    @cache
    def attempt(threads: int) -> Plan | None:
        try:
            return plan_on(replace(machine, threads=threads))
        except BudgetError:
            return None

    best = attempt(machine.threads)
    if best is None:
        # The counts before the first that fails all fit, so its index is the largest count that fits.
        max_threads = bisect_left(range(1, machine.threads), True, key=lambda threads: attempt(threads) is None)
        best = plan_on(replace(machine, threads=max(1, max_threads)))  # raises if not even one thread fits
    if _thread_bytes(best) <= MAX_THREAD_SHARE * best.budget.memory_bytes:
        return best

    # Try ever fewer threads. Take the most threads that lose no lane and are nearly as fast as the fastest plan.
    plans = [best]
    threads = best.chosen.residency.threads
    while threads > 1:
        threads = threads * 3 // 4
        with_fewer = attempt(threads)
        if with_fewer is not None:
            plans.append(with_fewer)
    min_lanes = lanes_of(best.problem, best.chosen, lanes)
    plans = [plan for plan in plans if lanes_of(plan.problem, plan.chosen, lanes) >= min_lanes]
    fastest_s = min(plan.chosen.estimated_s for plan in plans)
    return next(plan for plan in plans if plan.chosen.estimated_s <= MIN_SPEEDUP * fastest_s)


def with_long_tiles(plan: Plan, plan_on: Callable[[Machine], Plan], machine: Machine) -> Plan:
    """Return the ``plan`` of a CPU with fewer threads, if they leave room only for short tiles of near points.

    Both plans must give the same bits: each row sees all keys in one step, and no sum goes across the rows.
    """
    verdict = plan.problem.skipping
    if verdict is None or verdict.findings is None or verdict.strip_rows or plan.problem.tree_rows is not None:
        return plan
    if not _has_short_tiles(plan) or plan.chosen.key_parts > 1 or plan.problem.result.column_outputs:
        return plan
    threads = plan.chosen.residency.threads
    while threads > 1:
        threads = threads * 7 // 8
        with_fewer = plan_on(replace(machine, threads=threads))
        if with_fewer.chosen.key_parts == 1 and not _has_short_tiles(with_fewer):
            return with_fewer
    return plan


def _has_short_tiles(plan: Plan) -> bool:
    sizes = plan.chosen.residency
    tile_bytes = sizes.query_heads * sizes.query_chunk * plan.problem.state.row_bytes
    return plan.chosen.query_parts > 1 and tile_bytes < MIN_NEAR_TILE_BYTES


def _thread_bytes(plan: Plan) -> int:
    """Return the memory that the plan takes for all threads but one."""
    return plan.memory_bytes - needed_bytes(plan.problem, replace(plan.chosen.residency, threads=1), gpu=False)
