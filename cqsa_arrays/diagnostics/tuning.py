"""Try the best plans of a problem for real, and keep the fastest for later calls."""

from __future__ import annotations

import json
import logging
import os
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from tempfile import TemporaryDirectory

import numpy as np

from ..calls import arguments
from ..calls.calibration import remember_choices
from ..calls.plans import with_kernel
from ..calls.prepare import Job, prepared
from ..calls.request import Request
from ..calls.run import compute
from ..planner import DISK, HOST, MEMORY, Candidate, Machine, choices_of, estimated_on, rivals, same_for
from ..planner.paging import choose_on
from ..planner.spare import with_spare_memory
from ..system.disks import absolute_path
from ..system.units import counted, format_seconds

logger = logging.getLogger("cqsa_arrays")
MAX_PLANS = 4
# Plans are run in at most this many rounds, and in fewer if all rounds would take longer than ``ENOUGH_S``.
MAX_ROUNDS = 5
ENOUGH_S = 10.0
# Another plan is kept only if it saves this share of the time, which is more than measurements vary.
MIN_GAIN = 0.03


@dataclass(frozen=True, slots=True)
class Tried:
    """A plan, the median of the seconds that it took, and those that were expected."""

    plan: str
    seconds: float
    expected_s: float
    fastest: bool = False


@dataclass(frozen=True, slots=True)
class TuningReport:
    """All plans that were tried, first the usual one. ``kept``: later runs use the fastest."""

    tried: tuple[Tried, ...]
    kept: bool

    def __str__(self) -> str:
        width = max(len(trial.plan) for trial in self.tried)
        lines = [f"{'plan':<{width}}{'time':>12}{'expected':>12}"]
        for trial in self.tried:
            times = f"{format_seconds(trial.seconds):>12}{format_seconds(trial.expected_s):>12}"
            lines.append(f"{trial.plan:<{width}}{times}{'  fastest' if trial.fastest else ''}")
        if self.tried[0].fastest:
            lines.append(f"the usual plan stays: no other saves {MIN_GAIN:.0%}")
        else:
            lines.append("kept for problems like this one" if self.kept else "not kept: no folder can be written")
        return "\n".join(lines)

    def to_json(self) -> str:
        """Return the report as JSON."""
        return json.dumps(asdict(self))


def try_plans(request: Request) -> TuningReport:
    """Run ``request``, whose result is a file, with each of a few plans, and keep the fastest for later ones.

    Plan 0 is the planner's usual choice. It stays unless another saves at least the share ``MIN_GAIN`` of its time.
    The results are written beside the output file, and removed.
    """
    folder = os.path.dirname(absolute_path(request.out))
    options = replace(request.options, skip=False, overwrite=True)
    with (
        TemporaryDirectory(prefix=".cqsa-tune-", dir=folder) as place,
        prepared(replace(request, out=os.path.join(place, "out.h5"), options=options)) as job,
    ):
        machine = replace(arguments.machine(options, job.gpu), threads=job.plan.chosen.residency.threads)
        plans = _plans_to_try(job, machine)
        times_s = seconds_of(job, plans)
        best = min(range(len(plans)), key=times_s.__getitem__)
        if times_s[best] > (1 - MIN_GAIN) * times_s[0]:
            best = 0
        choices = None if best == 0 else choices_of(plans[best])  # None drops the result of an earlier tuning
        kept = remember_choices(job.plan, machine, job.gpu, choices)
        tried = (
            Tried(_description(plan), seconds, plan.estimated_s, number == best)
            for number, (plan, seconds) in enumerate(zip(plans, times_s, strict=True))
        )
        return TuningReport(tuple(tried), kept)


def _plans_to_try(job: Job, machine: Machine) -> list[Candidate]:
    """Return the planner's usual choice, and then its best rivals."""
    problem = job.plan.problem
    budget = job.plan.budget
    usual = choose_on(
        problem, budget, machine, gpu=job.gpu, cover="auto", chunks=None, device=job.plan.device, durable=True, lanes=1,
        interval_s=None,
    ).chosen  # fmt: skip
    others = (rival for rival in rivals(problem, budget, machine, MAX_PLANS) if same_for(rival) != same_for(usual))
    plans = [usual, *others][:MAX_PLANS]
    if job.gpu is None:
        return plans
    plans = [with_spare_memory(problem, plan, machine, budget) for plan in plans]
    return [estimated_on(job.gpu, problem, plan, machine) for plan in plans]


def seconds_of(job: Job, plans: Sequence[Candidate]) -> list[float]:
    """Return the seconds that each plan takes.

    The speed of a machine varies. So the plans take turns, and each is compared with the mean of its round.
    The first run loads the kernels, and reads the files for the first time. It counts only if it takes long.
    """

    def run(plan: Candidate) -> float:
        tried = replace(job.plan, chosen=plan, alternative=None, measured_s=(), durability=None)
        start = time.perf_counter()
        compute(replace(job, plan=with_kernel(tried, job.gpu)))
        return time.perf_counter() - start

    first = run(plans[0])
    if first > ENOUGH_S:
        logger.info("a run takes %s; %d other plans are tried once", format_seconds(first), len(plans) - 1)
        return [first, *map(run, plans[1:])]
    rounds = max(1, min(MAX_ROUNDS, int(ENOUGH_S / max(first, 1e-3) / len(plans))))
    times_s = np.array([[run(plan) for plan in plans] for _ in range(rounds)])
    round_means_s = times_s.mean(axis=1, keepdims=True)
    relative = np.median(times_s / round_means_s, axis=0)
    return [float(seconds) for seconds in relative * np.median(round_means_s)]


def _description(plan: Candidate) -> str:
    parts = counted(plan.query_parts, "chunk")
    if plan.cover != "cqs":
        parts = f"{counted(plan.query_parts, 'query tile')}, {counted(plan.key_parts, 'key block')}"
    places = {MEMORY: "in memory", HOST: "in memory of the host", DISK: "on disk"}
    return f"{plan.cover}: {parts}, {counted(plan.batches * plan.heads, 'head')} together, states {places[plan.states]}"
