"""Choose the plan of a call: what was tuned and measured on this machine, its kernel, its lanes and how it is saved."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from ..durable import JobRecord
from ..kernels.cpu.processor import this_instruction_set
from ..kernels.plain.processor import numba_target
from ..planner import Budget, Machine, Plan, Problem, adopt_plan, choose, durability, fit_threads, kernel_of, lanes_of
from ..planner.kernel import GENERAL, NUMBA
from ..planner.launches import with_short_launches, with_short_parts
from ..planner.protocols import Compiled, StateOutputs
from ..planner.symmetry import SYMMETRIC, is_symmetric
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
# If the number of threads is free, at most this many count: a larger excess is avoided by fewer threads.
MAX_UPGRADE_THREADS = 8


def plan_for(
    problem: Problem, budget: Budget, options: Options, gpu: Gpu | None, lanes: int, *, begun: bool = False
) -> Plan:
    """Choose a plan of up to ``lanes``. That of a job that was ``begun`` is known: later tuning does not count."""
    chunks = None if options.chunks is None else int(options.chunks)
    if gpu is not None:
        problem = with_short_launches(problem, gpu)
    plan_on = partial(
        _choose_within, problem, budget, cover=options.cover, chunks=chunks, device=gpu.name if gpu else "cpu",
        durable=options.durable, lanes=lanes, interval_s=_interval_s(options) if gpu else None,
    )  # fmt: skip
    try:
        plan, machine = _with_threads(plan_on, options, gpu, lanes)
        free = options.cover == "auto" and chunks is None and lanes == 1 and not begun and problem.skipping is None
        if free and not Compiled.of(problem.reduction).uses_numba and (choices := tuned(problem, budget, machine, gpu)):
            reason = "the fastest that cqsa tune has tried"
            plan = adopt_plan(problem, budget, machine, plan.device, choices, reason)
    except BudgetError as error:
        # The result could go to a file instead, but statistics cannot.
        if problem.result.place != "new array" or StateOutputs.of(problem.reduction).returns_state:
            raise
        if gpu and (error.needed_bytes or problem.result.on_device):  # only the host's budget counts a result
            raise
        if error.needed_bytes - problem.output_bytes > budget.memory_bytes:  # a file would not help
            raise
        size = format_bytes(problem.output_bytes)
        place = Choice("out", "out.h5")
        advised = BudgetError(error.phrase, " Or pass ", place, f": then the result, {size}, is not in memory.")
        advised.needed_bytes = error.needed_bytes
        raise advised from None
    if gpu is not None:
        plan = with_short_parts(plan, machine, gpu)
    return _completed(plan, machine, options, gpu, lanes_of(problem, plan.chosen, int(lanes)))


def _choose_within(problem: Problem, budget: Budget, machine: Machine, **choices: Any) -> Plan:
    """Like ``choose``. A GPU that shares the RAM gets only what the host's part of the plan leaves of both budgets."""
    plan = choose(problem, budget, machine, **choices)
    host_bytes = plan.chosen.host_bytes
    if budget.shared_bytes is None or plan.memory_bytes + host_bytes <= budget.shared_bytes:
        return plan
    origin = f"what the host leaves of {format_bytes(budget.shared_bytes)} of shared RAM"
    rest = replace(budget, memory_bytes=max(0, budget.shared_bytes - host_bytes), origin=origin, host_bytes=host_bytes)
    return choose(problem, rest, machine, **choices)


def _with_threads(
    plan_on: Callable[[Machine], Plan], options: Options, gpu: Gpu | None, lanes: int
) -> tuple[Plan, Machine]:
    """Return a plan and the machine that it is for: with the threads of the options, or else as many as fit."""
    machine = arguments.machine(options, gpu)
    plan = plan_on(machine) if gpu or options.threads else fit_threads(plan_on, machine, lanes)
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
    kernel, (major, minor) = kernel_of(plan.problem, plan.chosen, gpu), gpu.capability
    source = GENERAL + kernel.source if plan.problem.general_kernel else kernel.source
    return replace(plan, kernel=str(kernel), arithmetic=f"sm_{major}{minor} {source}")


def adopted_plan(
    problem: Problem, budget: Budget, options: Options, gpu: Gpu | None, device: str, job: JobRecord
) -> Plan:
    """Return the plan with the cover, lanes and assignment of the unfinished ``job``. Raises BudgetError."""
    threads = arguments.machine(options, gpu).threads
    threads = threads if gpu or options.threads else min(threads, MAX_UPGRADE_THREADS)
    allowance = threads * UPGRADE_BYTES_PER_THREAD if job.is_of_another_release else 0
    plan_on = partial(adopt_plan, problem, budget, device=device, stored=job.chosen, allowance_bytes=allowance)
    plan, machine = _with_threads(plan_on, options, gpu, job.lanes)
    return _completed(replace(plan, deal=job.deal), machine, options, gpu, job.lanes)


def _completed(plan: Plan, machine: Machine, options: Options, gpu: Gpu | None, lanes: int) -> Plan:
    """Return ``plan`` with its times and kernel, divided into ``lanes``, and with commits if it is durable."""
    plan = replace(with_kernel(calibrated(plan, machine, gpu), gpu), reads=options.reads)
    if lanes == 1 and not options.durable:
        return plan
    # Only some devices cut the first and the last group of heads: all workers of a job must divide it alike.
    plan = replace(plan, lanes=lanes, chosen=replace(plan.chosen, edge_tiles=1))
    if not options.durable:
        return plan
    plan = replace(plan, durability=durability(plan.problem, plan.chosen, machine.rates, lanes, _interval_s(options)))
    if gpu is None or not options.cpu_lanes:
        return plan
    if options.cpu_lanes >= lanes:
        found, expected = f"{options.cpu_lanes} of {lanes} lanes", "fewer than there are lanes"
        raise ArgumentError("cpu_lanes", found, expected, "Ask for more lanes.")
    return replace(plan, cpu_lanes=options.cpu_lanes, cpu_arithmetic=this_instruction_set())


def _interval_s(options: Options) -> float | None:
    return None if options.checkpoint_s is None else parse_seconds(options.checkpoint_s, "checkpoint_s")


def smaller_plan(plan: Plan, error: DeviceMemoryError, options: Options, gpu: Gpu | None) -> Plan:
    """Return a plan for the memory that is free on the device. Raises ``error`` if that is not less than planned."""
    free = int(error.free_bytes * FREE_SHARE) + plan.problem.result.earlier_device_bytes
    if free >= plan.memory_bytes:
        raise error
    budget = replace(plan.budget, memory_bytes=free, origin=f"what {plan.device} had left")
    try:
        smaller = plan_for(plan.problem, budget, options, gpu, plan.lanes)
    except BudgetError:  # its advice, a larger budget, would not help
        raise BudgetError(f"{error} No smaller plan fits {budget.origin}. Free memory there. ", USE_THE_CPU) from None
    logger.info("%s Going on with a smaller plan of %s.", error, format_bytes(smaller.memory_bytes))
    return replace(smaller, device=plan.device)
