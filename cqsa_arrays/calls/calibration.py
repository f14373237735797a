"""What was measured on this machine, kept in ``~/.cache/cqsa_arrays`` for each version of the package.

``cqsa doctor`` measures how fast it is beside the rates by which plans are chosen, and so does each long run. That
corrects expected times, never a choice. ``cqsa tune`` tries the plans of one problem, and the fastest is chosen from
then on.
"""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Mapping
from dataclasses import replace
from functools import cache
from typing import Any

from ..engine import RunReport
from ..kernels.cpu.processor import processor_name, this_instruction_set
from ..planner import (
    Budget,
    Candidate,
    Machine,
    Plan,
    Problem,
    Rates,
    estimated_on,
    expected_s,
    gpu_pair_s,
    kernel_of,
    rate_source,
)
from ..planner.cost import kernel_s
from ..planner.groups import COLUMNS, ROWS
from ..planner.kernel import GpuCode
from ..planner.protocols import Compiled
from ..planner.symmetry import is_symmetric
from ..system.codefiles import CodeFile, home_folder
from ..system.devices import Gpu
from ..system.gpu_models import model_key
from ..version import __version__

FOLDER = "~/.cache/cqsa_arrays"
# Shorter runs say little about a machine; what changes less is not written again.
LEAST_BUSY_S, LEAST_ROWS, LEAST_CHANGE = 3.0, 1000, 0.1
# Threads that ran for less of the time have waited for other programs.
MIN_CPU_SHARE = 0.7
# A CUDA kernel is about equally efficient for vectors up to this length. Longer ones have much smaller tiles.
MAX_SHORT_DIM = 128
DISK_READ, DISK_WRITE = "disk read", "disk write"
# Creating, syncing and publishing an output file of any size.
FILE_S = 0.06


def _file(name: str) -> CodeFile:
    return CodeFile(home_folder(FOLDER), name, __version__.encode(), "")


@cache
def stored(name: str) -> Mapping[str, Any]:
    """Return the entries of the file ``name``; none if it is missing or damaged."""
    try:
        return dict(json.loads(_file(name).load() or b"{}"))
    except ValueError:
        return {}


def _update(name: str, entries: Mapping[str, Any]) -> bool:
    """Store ``entries`` for later processes and this one; None removes one. Return whether that worked."""
    stored.cache_clear()  # other processes may have added some
    merged = {key: value for key, value in {**stored(name), **entries}.items() if value is not None}
    is_saved = _file(name).save(json.dumps(merged).encode())
    stored.cache_clear()
    return is_saved


def name_of(gpu: Gpu | None, dtype: str) -> str:
    """Return the name of a device and an element type in the file."""
    if gpu is None:
        return f"{processor_name()} {this_instruction_set()} {dtype}"
    return f"{model_key(gpu.model) or gpu.model} {dtype}"


def speeds() -> Mapping[str, float]:
    """Return how fast devices are beside what plans assume, by ``speed_key``; nothing if nothing was measured."""
    return {name: float(share) for name, share in stored("speeds.json").items() if share > 0}


def remember(measured: Mapping[str, float]) -> bool:
    """Keep ``measured`` shares, by ``speed_key``. Return whether that worked."""
    return _update("speeds.json", measured)


def learn(plan: Plan, gpu: Gpu | None, report: RunReport, cpu_s: float = math.inf) -> None:
    """Remember how fast the device has computed a long run, unless it waited for a disk or shared the machine."""
    problem = plan.problem
    alone = plan.lanes == 1 and problem.skipping is None and (gpu is None or not problem.on_disk_bytes)
    # The speed of a processor is that of ordinary attention.
    if gpu is None and (not Compiled.of(problem.reduction).calibrates or is_symmetric(problem, plan.chosen.residency)):
        return
    alone &= gpu is not None or cpu_s >= MIN_CPU_SHARE * plan.chosen.residency.threads * report.busy_s
    if not alone or report.busy_s < LEAST_BUSY_S or problem.query_tokens < LEAST_ROWS:
        return
    name, share = speed_key(problem, plan.chosen, gpu), speed_of(plan, gpu, report)
    if abs(share / speeds().get(name, math.inf) - 1) > LEAST_CHANGE:
        remember({name: share})


def speed_of(plan: Plan, gpu: Gpu | None, report: RunReport) -> float:
    """Return how fast the device has computed the pairs of a run, as a share of what plans assume."""
    problem, rates = plan.problem, Rates()
    if gpu is None:
        threads, rows = plan.chosen.residency.threads, problem.batch * problem.query_heads * problem.query_tokens
        pair_s = kernel_s(problem, rates, threads, rows) / problem.pairs
    else:
        pair_s = gpu_pair_s(problem, plan.chosen, gpu)
    return report.computed_pairs * pair_s / report.busy_s


def speed_key(problem: Problem, candidate: Candidate, gpu: Gpu | None) -> str:
    """Return the name under which a speed is kept. On a GPU it holds for one kernel with one hook."""
    if gpu is None:
        return name_of(None, "numba" if Compiled.of(problem.reduction).uses_numba else problem.compute_dtype)
    kernel = kernel_of(problem, candidate, gpu)
    if isinstance(kernel, GpuCode):
        return f"{name_of(gpu, problem.rows.dtype)} {kernel.source}"
    dim = max(MAX_SHORT_DIM, kernel.head_dim, kernel.value_dim)
    return " ".join([name_of(gpu, kernel.element), kernel.source, str(dim), *kernel.hook])


def calibrated(plan: Plan, machine: Machine, gpu: Gpu | None) -> Plan:
    """Return ``plan``, as it was chosen, with the times of its kernel on its device: estimated, and as measured."""
    problem, candidates = plan.problem, [one for one in (plan.chosen, plan.alternative) if one is not None]

    def measured_s(candidate: Candidate) -> float:
        share = speeds().get(speed_key(problem, candidate, gpu), 1.0)
        if gpu is None:
            measured = replace(machine, rates=_with_disk(problem, machine).computing(share))
            return expected_s(problem, candidate, measured) + FILE_S * (problem.result.place == "file")
        return estimated_on(gpu, problem, candidate, machine, share).estimated_s

    if gpu is not None:
        chosen, *others = (estimated_on(gpu, problem, one, machine) for one in candidates)
        source = rate_source(kernel_of(problem, chosen, gpu), gpu)
        # A reason may quote the times of the choice, which are not those that the plan shows.
        reason = plan.reason + (", at fixed reference rates" if "estimated" in plan.reason else "")
        plan = replace(plan, chosen=chosen, alternative=next(iter(others), None), reason=reason, rate_source=source)
    if speed_key(problem, plan.chosen, gpu) not in speeds():
        return plan
    return replace(plan, measured_s=tuple(map(measured_s, candidates)), rate_source="this kernel on this machine")


def _with_disk(problem: Problem, machine: Machine) -> Rates:
    """Return the rates with those of the measured disk. Inputs that fit the page cache are assumed to be there."""
    rates, is_cached = machine.rates, problem.distinct_bytes(ROWS, COLUMNS) <= machine.cache_bytes
    read = rates.cached_bytes if is_cached else rates.disk_read_bytes * speeds().get(DISK_READ, 1.0)
    return replace(rates, disk_read_bytes=read, disk_write_bytes=rates.disk_write_bytes * speeds().get(DISK_WRITE, 1.0))


def tuned(problem: Problem, budget: Budget, machine: Machine, gpu: Gpu | None) -> Mapping[str, Any] | None:
    """Return what ``cqsa tune`` has found best for such a problem, with this budget and these threads, if anything."""
    if problem.result.place != "file" or not stored("plans.json"):  # only those are tried, and names take time
        return None
    return stored("plans.json").get(_name(problem, budget, machine, gpu))


def remember_choices(plan: Plan, machine: Machine, gpu: Gpu | None, choices: Mapping[str, Any] | None) -> bool:
    """Keep ``choices`` for problems like that of ``plan``, or forget them. Return whether that was possible."""
    return _update("plans.json", {_name(plan.problem, plan.budget, machine, gpu): choices})


def _name(problem: Problem, budget: Budget, machine: Machine, gpu: Gpu | None) -> str:
    """Return a name for what the time of a plan depends on; names of files do not count."""
    described: dict[str, Any] = problem.to_dict()
    for name in (*problem.named, "result"):
        described[name] = {key: value for key, value in described[name].items() if key != "description"}
    limits = budget.memory_bytes, budget.host_bytes, machine.threads
    text = json.dumps([described, limits, name_of(gpu, problem.rows.dtype)], sort_keys=True, default=str)
    return hashlib.sha256(text.encode()).hexdigest()
