"""Choose the plan of a pass, and complete it with this machine's measurements, its kernel, lanes and commits."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from ..durable import JobRecord
from ..kernels.cpu.processor import this_instruction_set
from ..kernels.numba.processor import numba_target
from ..planner import Budget, Machine, Plan, Problem, adopt_plan, durability, fit_threads, kernel_of, lanes_of
from ..planner.kernel import GENERAL, NUMBA
from ..planner.key_vectors import plan_whole_or_paged
from ..planner.launches import with_short_launches, with_short_parts
from ..planner.paging import choose_on
from ..planner.protocols import Compiled, Scored
from ..planner.spare import with_spare_memory
from ..planner.symmetry import SYMMETRIC, is_symmetric
from ..planner.threads import with_long_tiles
from ..scoring.scores.score import Distance
from ..system.devices import Gpu
from ..system.errors import ArgumentError, BudgetError, DeviceMemoryError
from ..system.gpu_scope import USE_THE_CPU
from ..system.units import format_bytes, parse_seconds
from ..system.wording import Choice
from . import arguments
from .calibration import calibrated, tuned
from .options import Options

logger = logging.getLogger("cqsa_arrays")
# Share of a device's free memory that a smaller plan may use. The driver needs the rest.
FREE_SHARE = 0.9
# Plans fill their budgets, and the scratch of kernels differs between releases. The job of another release may exceed
# its budget by this much, with a warning, because its blocks cannot be made smaller.
UPGRADE_BYTES_PER_THREAD = 1 << 20
# Unless the caller sets the threads, at most this many get that allowance. Beyond it, the job uses fewer threads.
MAX_UPGRADE_THREADS = 8


def plan_for(
    problem: Problem, budget: Budget, options: Options, gpu: Gpu | None, lanes: int, *, begun: bool = False
) -> Plan:
    """Choose a plan with at most ``lanes`` lanes. Raises BudgetError.

    If the options leave the choice open, a result of ``cqsa tune`` replaces the planner's choice. A job that was
    ``begun`` already has its plan, so later tuning does not count for it.
    """
    plan_of = partial(_plan_as_posed, budget=budget, options=options, gpu=gpu, lanes=lanes, begun=begun)
    return plan_whole_or_paged(problem, budget, plan_of)


def _plan_as_posed(
    problem: Problem, budget: Budget, options: Options, gpu: Gpu | None, lanes: int, begun: bool
) -> Plan:
    """Do the work of ``plan_for``, for a problem that says whether its key vectors are paged."""
    chunks = None if options.chunks is None else int(options.chunks)
    if gpu is not None:
        problem = with_short_launches(problem, gpu)  # a launch cannot be interrupted
    plan_on = partial(  # a function of the machine, so that several numbers of threads can be tried
        _choose_within,
        problem,
        budget,
        gpu=gpu,
        cover=options.cover,
        chunks=chunks,
        device=gpu.name if gpu else "cpu",
        durable=options.durable,
        lanes=lanes,
        interval_s=_interval_s(options) if gpu else None,
    )
    leaves_choice_open = options.cover == "auto" and chunks is None and lanes == 1 and not begun
    is_tunable = problem.skipping is None and not Compiled.of(problem.reduction).uses_numba
    plan, machine = _with_threads(plan_on, problem, options, gpu, lanes)
    if gpu is None:
        plan = with_long_tiles(plan, plan_on, machine)
        machine = replace(machine, threads=plan.chosen.residency.threads)
    tuned_choices = tuned(problem, budget, machine, gpu) if leaves_choice_open and is_tunable else None
    if tuned_choices:
        plan = adopt_plan(problem, budget, machine, plan.device, tuned_choices, "the fastest that cqsa tune has tried")
    if gpu is not None:
        plan = with_short_parts(plan, machine, gpu)  # fewer heads in a group, if parts would still take too long
    return _completed(plan, machine, options, gpu, lanes_of(problem, plan.chosen, int(lanes)))


def _choose_within(problem: Problem, budget: Budget, machine: Machine, **choices: Any) -> Plan:
    """Like ``choose_on``, but if a GPU shares the RAM and the plan exceeds it, plan again with what the host leaves."""
    plan = choose_on(problem, budget, machine, **choices)
    host_bytes = plan.chosen.host_bytes
    if budget.shared_bytes is None or plan.memory_bytes + host_bytes <= budget.shared_bytes:
        return plan
    origin = f"what the host leaves of {format_bytes(budget.shared_bytes)} of shared RAM"
    rest = replace(budget, memory_bytes=max(0, budget.shared_bytes - host_bytes), origin=origin, host_bytes=host_bytes)
    try:
        return choose_on(problem, rest, machine, **choices)
    except BudgetError as error:  # a GPU gets more than that share only if both budgets are given
        host_budget = Choice("host_memory", budget.host_bytes, rare=True)
        raise error.with_advice(" The GPU shares the RAM, so also pass ", host_budget, ".") from None


def _with_threads(
    plan_on: Callable[[Machine], Plan], problem: Problem, options: Options, gpu: Gpu | None, lanes: int
) -> tuple[Plan, Machine]:
    """Return a plan and its machine. On the CPU, it has the threads of the options, or else as many as fit.

    A call that may skip distant points uses fewer threads than it is given if these do not fit, so that the threads
    never decide which pairs it computes.
    """
    machine = arguments.machine(options, gpu)
    if gpu is None and not options.threads:
        plan = fit_threads(plan_on, machine, lanes)
    else:
        try:
            plan = plan_on(machine)
        except BudgetError:
            if gpu is not None or not (options.skip and isinstance(problem.definition.score, Distance)):
                raise
            plan = fit_threads(plan_on, machine, lanes)
    return plan, replace(machine, threads=plan.chosen.residency.threads)


def with_kernel(plan: Plan, gpu: Gpu | None) -> Plan:
    """Return ``plan`` with the name of the kernel that computes it on ``gpu``, or on the CPU."""
    if Compiled.of(plan.problem.reduction).uses_numba:
        return replace(plan, kernel="plain Numba loops in float64", arithmetic=f"{NUMBA} {numba_target()}")
    if gpu is None and is_symmetric(plan.problem, plan.chosen.residency):
        kernel_name = "symmetric: one weight serves both directions"
        return replace(plan, kernel=kernel_name, arithmetic=f"{this_instruction_set()} {SYMMETRIC}")
    if gpu is None:
        return replace(plan, arithmetic=this_instruction_set())
    kernel = kernel_of(plan.problem, plan.chosen, gpu)
    major, minor = gpu.capability
    source = GENERAL + kernel.source if plan.problem.general_kernel else kernel.source
    return replace(plan, kernel=str(kernel), arithmetic=f"sm_{major}{minor} {source}")


def adopted_plan(
    problem: Problem, budget: Budget, options: Options, gpu: Gpu | None, device: str, job: JobRecord, *,
    may_exceed: bool = True,
) -> Plan:  # fmt: skip
    """Return the plan with the cover, lanes and assignment of the unfinished ``job``. Raises BudgetError.

    That of another release ``may_exceed`` the budget a little.
    """
    problem = replace(problem, pages_key_vectors=job.chosen.get("pages_key_vectors", False))
    if gpu is not None:
        problem = with_short_launches(problem, gpu)
    threads = arguments.machine(options, gpu).threads
    if gpu is None and not options.threads:
        threads = min(threads, MAX_UPGRADE_THREADS)
    allowance = threads * UPGRADE_BYTES_PER_THREAD if may_exceed and job.is_of_another_release else 0
    plan_on = partial(adopt_plan, problem, budget, device=device, stored=job.chosen, allowance_bytes=allowance)
    plan, machine = _with_threads(plan_on, problem, options, gpu, job.lanes)
    return _completed(replace(plan, deal=job.deal), machine, options, gpu, job.lanes)


def _completed(plan: Plan, machine: Machine, options: Options, gpu: Gpu | None, lanes: int) -> Plan:
    """Return ``plan`` with optional buffers, times and kernel, in ``lanes``, and with commits if it is durable."""
    plan = replace(plan, chosen=with_spare_memory(plan.problem, plan.chosen, machine, plan.budget))
    plan = calibrated(plan, machine, gpu)
    plan = with_kernel(plan, gpu)
    plan = replace(plan, reads=options.reads, thread_reason=arguments.thread_reason(options, gpu))
    if lanes == 1 and not options.durable:
        return plan
    # Only some devices split the first and the last group of heads. Turn that off, because all workers of a job must
    # divide the work in the same way.
    plan = replace(plan, lanes=lanes, chosen=replace(plan.chosen, edge_tiles=1))
    if not options.durable:
        return plan
    plan = replace(plan, durability=durability(plan.problem, plan.chosen, machine.rates, lanes, _interval_s(options)))
    if gpu is None or not options.cpu_lanes:
        return plan
    if options.cpu_lanes >= lanes:
        found = f"{options.cpu_lanes} of {lanes} lanes"
        sentence = f"it reserves {found} for CPUs, which leaves none for the GPU"
        raise ArgumentError("cpu_lanes", found, "fewer than there are lanes", "Ask for more lanes.", sentence=sentence)
    return replace(plan, cpu_lanes=options.cpu_lanes, cpu_arithmetic=this_instruction_set())


def _interval_s(options: Options) -> float | None:
    return None if options.checkpoint is None else parse_seconds(options.checkpoint, "checkpoint")


def smaller_plan(plan: Plan, error: DeviceMemoryError, options: Options, gpu: Gpu | None) -> Plan:
    """Return a plan for the memory that is free on the device. Raises ``error`` if that is not less than planned."""
    free_bytes = int(error.free_bytes * FREE_SHARE) + plan.problem.result.earlier_device_bytes
    if free_bytes >= plan.memory_bytes:
        raise error
    budget = replace(plan.budget, memory_bytes=free_bytes, origin=f"what {plan.device} had left")
    problem = plan.problem
    scored = Scored.of(problem.reduction)
    if scored.counts_empty_rows:  # the count serves only a warning, and may need more memory than is left
        problem = replace(problem, reduction=scored.with_nan_for_empty_rows())
    try:
        smaller = plan_for(problem, budget, options, gpu, plan.lanes)
    except BudgetError:  # its advice, a larger budget, would not help
        raise BudgetError(f"{error} No smaller plan fits {budget.origin}. Free memory there. ", USE_THE_CPU) from None
    logger.info("%s Going on with a smaller plan of %s.", error, format_bytes(smaller.memory_bytes))
    return replace(smaller, device=plan.device)
