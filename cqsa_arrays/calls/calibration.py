"""Measurements of this machine, kept in the user's cache folder for each version of the package.

``cqsa doctor`` and long runs of plain arithmetic measure a speed: the machine's rate divided by the reference rate that
the planner assumes. Speeds correct expected times, and never change which plan is chosen. ``cqsa tune`` tries the plans
of one problem, and the fastest is chosen from then on.
"""

from __future__ import annotations

import json
import math
import os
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
    kernel_of,
    rate_source,
    visible_pair_s,
)
from ..planner.cost import kernel_s
from ..planner.groups import COLUMNS, ROWS
from ..planner.kernel import GpuCode
from ..planner.protocols import Compiled, OnGpu
from ..planner.symmetry import is_symmetric
from ..scoring.masking.condition import Condition
from ..scoring.masking.intervals import Causal, Full, Window
from ..system.codefiles import CodeFile, home_folder
from ..system.devices import Gpu
from ..system.gpu_models import model_key
from ..system.json_text import record_hash
from ..version import __version__

DEFAULT_FOLDER = "~/.cache/cqsa_arrays"
# Shorter or smaller runs say little about a machine.
MIN_BUSY_S = 3.0
MIN_ROWS = 1000
MIN_KEYS = 1000
# Shorter chunks spend their time in Python, and even more so under a narrow window in a grid.
MIN_CHUNK = 1000
MIN_WINDOW_CHUNK = 1 << 15
# A stored speed is replaced only if it has changed by more than this fraction.
MIN_CHANGE = 0.1
# Threads that ran for a smaller share of the time have waited for other programs.
MIN_CPU_SHARE = 0.7
# A CUDA kernel is about equally efficient for vectors up to this length. Longer ones have much smaller tiles.
MAX_SHORT_DIM = 128
DISK_READ = "disk read"
DISK_WRITE = "disk write"
# The time to create, sync and publish an output file of any size.
FILE_S = 0.06


def cache_folder() -> str:
    """Return the folder in which measurements are saved. A relative XDG_CACHE_HOME is invalid by its specification."""
    cache_home = os.environ.get("XDG_CACHE_HOME", "")
    return os.path.join(cache_home, "cqsa_arrays") if os.path.isabs(cache_home) else DEFAULT_FOLDER


def _file(name: str, *folders: str) -> CodeFile:
    paths = [path for folder in folders for path in home_folder(folder)]
    return CodeFile(paths, name, __version__.encode(), "")


@cache
def stored(name: str) -> Mapping[str, Any]:
    """Return the entries of the file ``name``; none if it is missing or damaged."""
    file = _file(name, cache_folder(), DEFAULT_FOLDER)  # the latter is read until the first measurement is saved
    try:
        return dict(json.loads(file.load() or b"{}"))
    except ValueError:
        return {}


def _update(name: str, entries: Mapping[str, Any]) -> bool:
    """Store ``entries`` for this and later processes. A value of None removes its entry. Return success."""
    stored.cache_clear()  # other processes may have added some
    merged = {key: value for key, value in {**stored(name), **entries}.items() if value is not None}
    is_saved = _file(name, cache_folder()).save(json.dumps(merged).encode())
    stored.cache_clear()
    return is_saved


def name_of(gpu: Gpu | None, dtype: str) -> str:
    """Return the name under which the stored files list a device with an element type."""
    if gpu is None:
        return f"{processor_name()} {this_instruction_set()} {dtype}"
    return f"{model_key(gpu.model) or gpu.model} {dtype}"


def speeds() -> Mapping[str, float]:
    """Return the speeds measured so far, by ``speed_key``. A speed of 1 is the rate that plans assume."""
    return {name: float(share) for name, share in stored("speeds.json").items() if share > 0}


def remember(measured: Mapping[str, float]) -> bool:
    """Store ``measured`` speeds, by ``speed_key``. Return whether that worked."""
    return _update("speeds.json", measured)


def learn(plan: Plan, gpu: Gpu | None, report: RunReport, cpu_s: float = math.inf) -> None:
    """Store the speed of the device in a finished run, if the run was representative. It took ``cpu_s`` of CPU time."""
    if not _is_representative(plan, gpu, report, cpu_s):
        return
    key = speed_key(plan.problem, plan.chosen, gpu)
    speed = speed_of(plan, gpu, report)
    stored_speed = speeds().get(key, math.inf)
    if abs(speed / stored_speed - 1) > MIN_CHANGE:
        remember({key: speed})


def _is_representative(plan: Plan, gpu: Gpu | None, report: RunReport, cpu_s: float) -> bool:
    """Whether a run shows the speed of its device: it was long, spent its time on arithmetic, and had the machine."""
    problem = plan.problem
    if plan.lanes != 1 or problem.skipping is not None:
        return False
    if report.busy_s < MIN_BUSY_S or problem.query_tokens < MIN_ROWS:
        return False
    if gpu is not None:
        # Speeds are kept for each kernel and hook. So conditions, scores, biases and the window kernel have theirs.
        has_window_kernel = OnGpu.of(problem.reduction).walked_window(problem) is not None
        return not problem.on_disk_bytes and (has_window_kernel or _has_long_rows(problem))
    # The speed of a processor is that of ordinary attention.
    if not Compiled.of(problem.reduction).calibrates or is_symmetric(problem, plan.chosen.residency):
        return False
    return _is_plain_arithmetic(plan) and had_processors(plan, report, cpu_s)


def _is_plain_arithmetic(plan: Plan) -> bool:
    """Whether the time of a run on the CPU goes into plain pairs, and not into a mask, a score, a bias or Python."""
    problem = plan.problem
    sizes = plan.chosen.residency
    attention = problem.attention
    if isinstance(attention.mask, Condition) or attention.bias is not None or problem.bias is not None:
        return False
    if attention.score.formula is not None:
        return False
    if Compiled.of(problem.reduction).diagonals(problem):  # that kernel has a speed of its own
        return min(sizes.query_chunk, sizes.key_chunk) >= MIN_WINDOW_CHUNK
    # Other masks may leave most of a computed tile hidden.
    if not isinstance(attention.mask, (Full, Causal, Window)) or not attention.score.is_product:
        return False
    return _has_long_rows(problem) and min(sizes.query_chunk, sizes.key_chunk) >= MIN_CHUNK


def _has_long_rows(problem: Problem) -> bool:
    """Whether a row sees so many keys that its own cost, and the hidden pairs at its ends, do not matter."""
    return problem.pairs >= MIN_KEYS * problem.batch * problem.query_heads * problem.query_tokens


def had_processors(plan: Plan, report: RunReport, cpu_s: float) -> bool:
    """Whether the threads of a run on the CPU, which took ``cpu_s`` of CPU time, did not wait for other programs."""
    return cpu_s >= MIN_CPU_SHARE * plan.chosen.residency.threads * report.busy_s


def speed_of(plan: Plan, gpu: Gpu | None, report: RunReport) -> float:
    """Return how fast the device has computed the pairs of a run, as a share of what plans assume."""
    problem = plan.problem
    if gpu is None:
        threads = plan.chosen.residency.threads
        rows = problem.batch * problem.query_heads * problem.query_tokens
        pair_s = kernel_s(problem, Rates(), threads, rows) / problem.pairs
    else:
        pair_s = visible_pair_s(problem, plan.chosen, gpu)
    return report.computed_pairs * pair_s / report.busy_s


def speed_key(problem: Problem, candidate: Candidate, gpu: Gpu | None) -> str:
    """Return the name under which a speed is kept. On a GPU it holds for one kernel with one hook."""
    if gpu is None:
        compiled = Compiled.of(problem.reduction)
        name = name_of(None, "numba" if compiled.uses_numba else problem.compute_dtype)
        return f"{name} diagonals" if compiled.diagonals(problem) else name  # loads limit that kernel, not arithmetic
    kernel = kernel_of(problem, candidate, gpu)
    if isinstance(kernel, GpuCode):
        return f"{name_of(gpu, problem.rows.dtype)} {kernel.source}"
    dim = max(MAX_SHORT_DIM, kernel.head_dim, kernel.value_dim)
    return " ".join([name_of(gpu, kernel.element), kernel.source, str(dim), *kernel.hook])


def calibrated(plan: Plan, machine: Machine, gpu: Gpu | None) -> Plan:
    """Return ``plan`` with the times of its kernel on its device. Its choices do not change.

    On a GPU, the times are estimated again for that model. If the kernel's speed on this machine is known, the plan
    also gets ``measured_s``.
    """
    problem = plan.problem
    candidates = [candidate for candidate in (plan.chosen, plan.alternative) if candidate is not None]
    if gpu is not None:
        plan = _with_gpu_estimates(plan, machine, gpu)
    if speed_key(problem, plan.chosen, gpu) not in speeds():
        return plan
    measured_s = tuple(_measured_s(problem, candidate, machine, gpu) for candidate in candidates)
    return replace(plan, measured_s=measured_s, rate_source="this kernel on this machine")


def _with_gpu_estimates(plan: Plan, machine: Machine, gpu: Gpu) -> Plan:
    problem = plan.problem
    chosen = estimated_on(gpu, problem, plan.chosen, machine)
    alternative = plan.alternative
    if alternative is not None:
        alternative = estimated_on(gpu, problem, alternative, machine)
    source = rate_source(kernel_of(problem, chosen, gpu), gpu)
    reason = plan.reason
    if plan.reason_quotes_times:  # the choice was made with other times than the plan shows
        reason += ", at fixed reference rates"
    return replace(plan, chosen=chosen, alternative=alternative, reason=reason, rate_source=source)


def _measured_s(problem: Problem, candidate: Candidate, machine: Machine, gpu: Gpu | None) -> float:
    """Return the expected time of ``candidate`` at the measured speeds."""
    speed = speeds().get(speed_key(problem, candidate, gpu), 1.0)
    if gpu is not None:
        return estimated_on(gpu, problem, candidate, machine, speed).estimated_s
    rates = _with_disk(problem, machine).computing(speed)
    seconds = expected_s(problem, candidate, replace(machine, rates=rates))
    if problem.result.place == "file":
        seconds += FILE_S
    return seconds


def _with_disk(problem: Problem, machine: Machine) -> Rates:
    """Return the rates with those of the measured disk. Inputs that fit the page cache are assumed to be there."""
    rates = machine.rates
    is_cached = problem.distinct_bytes(ROWS, COLUMNS) <= machine.cache_bytes
    read_rate = rates.cached_bytes if is_cached else rates.disk_read_bytes * speeds().get(DISK_READ, 1.0)
    write_rate = rates.disk_write_bytes * speeds().get(DISK_WRITE, 1.0)
    return replace(rates, disk_read_bytes=read_rate, disk_write_bytes=write_rate)


def tuned(problem: Problem, budget: Budget, machine: Machine, gpu: Gpu | None) -> Mapping[str, Any] | None:
    """Return what ``cqsa tune`` has found best for such a problem, with this budget and these threads, if anything."""
    # Only problems that write a file are tuned. Computing a key takes time, so avoid it if nothing is stored.
    if problem.result.place != "file" or not stored("plans.json"):
        return None
    return stored("plans.json").get(_tuning_key(problem, budget, machine, gpu))


def remember_choices(plan: Plan, machine: Machine, gpu: Gpu | None, choices: Mapping[str, Any] | None) -> bool:
    """Keep ``choices`` for problems like that of ``plan``, or forget them. Return whether that was possible."""
    return _update("plans.json", {_tuning_key(plan.problem, plan.budget, machine, gpu): choices})


def _tuning_key(problem: Problem, budget: Budget, machine: Machine, gpu: Gpu | None) -> str:
    """Return a hash of everything that the time of a plan depends on. File names do not count."""
    described = problem.json_record()
    for name in (*problem.named, "result"):
        described[name] = {key: value for key, value in described[name].items() if key != "description"}
    limits = budget.memory_bytes, budget.host_bytes, machine.threads
    return record_hash([described, limits, name_of(gpu, problem.rows.dtype)])
