"""Run a durable job on the workers of a cluster: each task takes one lane, and the folder of the job is the truth."""

from __future__ import annotations

import os
import threading
import time
import weakref
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from string import digits
from typing import Any

from ..calls.options import Options
from ..calls.request import Request
from ..calls.results import stored_results
from ..calls.resumable.control import finished, output_path, status, take_lane
from ..calls.run import plan_call, work_on
from ..durable import Share, Stop
from ..durable.call_record import is_unfinished
from ..durable.setup import BEGIN
from ..storage import DiskArray, check_target
from ..storage.inputs import PAIRS
from ..system.errors import ArgumentError, BudgetError, CqsaError
from .copies import Copies
from .inputs import in_files, not_in_a_file
from .supervision import Supervisor

# Runs a function with these arguments at least so many times, on other machines, and returns the results.
Run = Callable[[Callable[..., Any], tuple[Any, ...], int, Supervisor], list[Any]]

# Shares of the work by default: enough for a few workers.
LANES = 16
# Memory of a process beside its budget: see docs/limits.md.
BASE_BYTES, DEVICE_BASE_BYTES, THREAD_BYTES = 300 << 20, 500 << 20, 2 << 20

# A worker process with several threads computes one lane at a time, within the memory of the job.
_ONE_LANE = threading.Lock()


def attend_on(run: Run, request: Request, copies: Copies, retries: int) -> dict[str, DiskArray]:
    """Run the job of ``request`` on the workers to which ``run`` sends functions, and return its outputs.

    It begins on a worker, because the plan is for the devices of workers. There are as many tasks as lanes; if some are
    left because workers have died, they are followed by others. Then as many tasks as are useful finish the output.
    Each task repeats a job's search for near points, so a task of such a job takes lanes until none is free.
    """
    path, progress = os.path.abspath(output_path(request.out)), request.options.progress
    request = _for_workers(replace(request, out=path), copies)
    with closing(Supervisor(path, retries)) as supervisor:
        begun = run(_begin, (request,), 1, supervisor)[0]
        if isinstance(begun, CqsaError):
            raise begun
        left, parts, searches = begun
        if progress and finished(path) is None:
            supervisor.show_progress()
        options, with_function = request.options, None if request.keeps_alive is None else request
        while finished(path) is None:
            share = Share(None if searches else 1, finishes=False) if left else Share(most_lanes=0)
            arguments = path, share, request.memory, options.check_inputs, with_function
            run(_take_lane, arguments, left or parts, supervisor)
            if finished(path) is None:  # else workers have finished it
                left = sum(not lane.done for lane in status(path).lanes)
    return stored_results(path, request.reduction, request.locking)


def process_bytes(budget_bytes: int, threads: int, *, gpu: bool) -> int:
    """Return the host memory that a scheduler should reserve for a worker with this budget on the host."""
    return budget_bytes + (DEVICE_BASE_BYTES if gpu else BASE_BYTES) + threads * THREAD_BYTES


def unsendable(error: Exception) -> ArgumentError:
    """Return the error for arguments that the cluster cannot pickle."""
    found, expected = f"one that cannot be pickled ({error!s:.100})", "arguments that can be sent to workers"
    return ArgumentError("arguments", found, expected, "Let functions refer to no open file, lock or connection.")


def default_lanes(out: str | os.PathLike[str], options: Options) -> int:
    """Return the lanes of a call that names none: those of ``options``, or enough for a cluster if the job is new."""
    is_new = options.restart or not is_unfinished(output_path(out))
    return LANES if is_new and options.lanes == 1 else options.lanes


def _for_workers(request: Request, copies: Copies) -> Request:
    """Return ``request`` with arrays of files as inputs, and paths that are the same for every process."""
    options = request.options
    for name in ("max_time_s", "trace", "cpu_lanes"):
        if given := getattr(options, name):
            raise ArgumentError(name, given, "nothing, on a cluster", "Leave it out. To stop, interrupt the call.")
    check_target(request.out, (), overwrite=True, of_job=True)
    scratch = None if options.scratch is None else os.path.abspath(options.scratch)
    request = replace(request, options=replace(options, scratch=scratch, progress=False))
    return _refer_to_function(in_files(request, copies), None)


def _refer_to_function(request: Request, refer: Callable[[Any], Any] | None) -> Request:
    """Set or remove the weak reference of a reduction to the caller's function: it cannot be pickled."""
    if request.keeps_alive is None:
        return request
    reduction: Any = request.reduction
    return replace(request, reduction=replace(reduction, function=refer and refer(request.keeps_alive)))


def _begin(request: Request) -> tuple[int, int, bool] | CqsaError:
    """Begin the job, unless it exists. Return its lanes to compute, the tasks that can finish it, and if it may search.

    Return an error of the caller instead of raising it: the cluster would only try again.
    """
    request = _refer_to_function(request, weakref.ref)
    try:
        plans = plan_call(request)
        for name, operand in plans[0].problem.named.items():
            if name in PAIRS and not operand.on_disk:  # other workers could not read it
                raise not_in_a_file(name.rstrip(digits), "an array in memory")
        ended, stored = work_on(request, BEGIN, Stop(None, time.monotonic()))
        searches = any(plan.may_skip and plan.problem.attention.bias is None for plan in plans)
        return ended.left, max(1, *(plan.merge_parts for plan in (plans if len(plans) > 1 else [stored]))), searches
    except (ArgumentError, BudgetError) as error:
        return error


def _take_lane(
    out: str, share: Share, memory: int | str | None, check_inputs: str, with_function: Request | None
) -> None:
    """Compute ``share`` of the job: a lane, or a part of the final step. Its record holds all but a function."""
    with _ONE_LANE:
        if share.most_lanes is None and (finished(out) is not None or all(lane.done for lane in status(out).lanes)):
            return
        if with_function is None:
            take_lane(out, share, device=None, memory=memory, options=Options(durable=True, check_inputs=check_inputs))
        elif finished(out) is None:
            options = replace(with_function.options, restart=False, overwrite=False)  # the job has begun
            work_on(_refer_to_function(replace(with_function, options=options), weakref.ref), share)
