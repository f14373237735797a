"""Run a durable job on the workers of a cluster. Each task takes one lane; only the job's folder says what is done."""

from __future__ import annotations

import logging
import os
import threading
import time
import weakref
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from string import digits
from typing import Any, NamedTuple

from ..calls.advice.missing_values import explain_infinite_scores, explain_nan, filled_inputs
from ..calls.options import Options
from ..calls.outputs.destinations import stored_results
from ..calls.passes import arrays_by_role
from ..calls.request import Request
from ..calls.resumable.control import finished, output_path, status, take_lane
from ..calls.run import plan_call, work_on
from ..durable import Share, Stop
from ..durable.records.call_record import is_unfinished
from ..durable.setup import BEGIN
from ..storage import DiskArray, check_target
from ..storage.kinds.argument import not_in_a_file
from ..storage.libraries.changing_rows import refuse_changing_inputs
from ..storage.libraries.dask_arrays import computed_in_caller, computing_with
from ..storage.libraries.recomputation import watching_recomputation
from ..storage.sources.inputs import PAIRS
from ..system.disks import absolute_path
from ..system.errors import ArgumentError, BudgetError, CqsaError, StorageError
from .checks import checked_passes, holding_warnings
from .copies import Copies
from .inputs import with_copies, with_files_opened, with_read_backs
from .supervision import Supervisor

logger = logging.getLogger("cqsa_arrays")

# ``run(function, arguments, count, supervisor)`` runs at least ``count`` equal tasks on workers, and returns the
# results.
Run = Callable[[Callable[..., Any], tuple[Any, ...], int, Supervisor], list[Any]]

# The default number of lanes: enough for a few workers.
LANES = 16
# Memory of a process beside its budget: see docs/limits.md.
BASE_BYTES = 300 << 20
DEVICE_BASE_BYTES = 500 << 20
THREAD_BYTES = 2 << 20

# A worker process with several threads computes one lane at a time, within the memory of the job.
_ONE_LANE = threading.Lock()
# A call gives up after this many rounds of tasks in which nothing was committed, and no other process was at work.
MAX_IDLE_ROUNDS = 20


class _BegunJob(NamedTuple):
    """What the caller must know of a job to submit its tasks."""

    lanes_left: int
    # The number of tasks that can work on the final step together.
    merge_parts: int
    # Whether the job may search for near points, in order to skip pairs.
    may_search: bool
    # The worker's warnings about the plan and the output. The caller has already warned about the inputs.
    warnings: list[str]


def attend_on(run: Run, request: Request, copies: Copies, retries: int) -> dict[str, DiskArray]:
    """Run the job of ``request`` on the workers to which ``run`` sends functions, and return its outputs.

    The caller checks the inputs and explains the result as a local call does, because workers may see only copies.
    """
    shows_progress = request.options.progress
    request = with_files_opened(_for_workers(request))
    with watching_recomputation():  # the check and the copy then ask Dask only once for the type of an array
        with computing_with(copies.compute), ExitStack() as opened:
            read_back = with_read_backs(request, copies)
            refuse_changing_inputs(arrays_by_role(read_back))
            passes = checked_passes(read_back, opened)
            may_explain_nan = bool(filled_inputs(passes)) or passes[0].attention.score.formula is not None
        sent = _refer_to_function(with_copies(request, copies), None)
    _run_job(run, sent, retries, shows_progress)
    results = stored_results(request.out, request.reduction, request.locking)
    if may_explain_nan:
        _explain_nan(results, with_read_backs(request, copies))
    return results


def _explain_nan(results: dict[str, DiskArray], request: Request) -> None:
    """Warn of NaN in the ``results`` of a finished job, as a local call does."""
    # The results are complete, even if an input cannot be opened again.
    with suppress(CqsaError), computing_with(computed_in_caller), ExitStack() as opened:
        with holding_warnings():  # they were given before the job
            passes = checked_passes(request, opened)
        explain_nan(results, filled_inputs(passes), passes[0])
        explain_infinite_scores(results, passes)


def _run_job(run: Run, request: Request, retries: int, shows_progress: bool | None) -> None:
    """Finish the job of a ``request`` whose inputs are in files.

    1. A worker begins the job, because the plan must suit the devices of the workers.
    2. One task is submitted for each lane. This is repeated while lanes are left, as after the death of workers.
    3. As many tasks as are useful finish the output.

    Each task repeats a job's search for near points, so a task of such a job takes lanes until none is free.
    """
    path = request.out
    with closing(Supervisor(path, retries)) as supervisor:
        begun = run(_begin, (request,), 1, supervisor)[0]
        if isinstance(begun, CqsaError):  # returned, not raised, so that the cluster does not try again
            raise begun
        lanes_left, merge_parts, may_search, warnings = begun
        for warning in warnings:
            logger.warning("%s", warning)
        if finished(path) is None:
            supervisor.show_progress(shows_progress)
        # Workers restore the request from the job's record, unless it has a function of the caller.
        has_function = request.keeps_alive is not None
        with_function = request if has_function else None
        progress = None
        idle_rounds = 0
        while finished(path) is None:
            if idle_rounds == MAX_IDLE_ROUNDS:
                raise StorageError(
                    f"{path}: {idle_rounds} rounds of tasks have ended without any progress. Check that the workers see"
                    " the same files as this process, and have the kind of device that the remaining lanes need."
                )
            if lanes_left:
                share = Share(most_lanes=None if may_search else 1, finishes=False)
                task_count = lanes_left
            else:
                share = Share(most_lanes=0)  # no lane, only the final step
                task_count = merge_parts
            arguments = (path, share, request.memory, request.options.check_inputs, with_function)
            run(_take_lane, arguments, task_count, supervisor)
            if finished(path) is None:  # else workers have finished it
                now = status(path)
                lanes_left = sum(not lane.done for lane in now.lanes)
                is_idle = not now.running and progress == (now.done_pairs, lanes_left)
                idle_rounds = idle_rounds + 1 if is_idle else 0
                progress = now.done_pairs, lanes_left


def process_bytes(budget_bytes: int, threads: int, *, gpu: bool) -> int:
    """Return the host memory that a scheduler should reserve for a worker with this budget on the host."""
    return budget_bytes + (DEVICE_BASE_BYTES if gpu else BASE_BYTES) + threads * THREAD_BYTES


def unsendable(error: Exception) -> ArgumentError:
    """Return the error for arguments that the cluster cannot pickle."""
    found = f"one that cannot be pickled ({error!s:.100})"
    expected = "arguments that can be sent to workers"
    sentence = f"one of them cannot be pickled, so it cannot be sent to the workers ({error!s:.100})"
    remedy = "Functions must not refer to open files, locks or connections."
    return ArgumentError("arguments", found, expected, remedy, sentence=sentence)


def default_lanes(out: str | os.PathLike[str], options: Options) -> int:
    """Return the lanes of a call that names none: those of ``options``, or enough for a cluster if the job is new."""
    is_new = options.restart or not is_unfinished(output_path(out))
    return LANES if is_new and options.lanes == 1 else options.lanes


def _for_workers(request: Request) -> Request:
    """Return ``request`` with paths that are the same for every process. Raises ArgumentError for some options."""
    out = absolute_path(output_path(request.out))
    options = request.options
    for name in ("max_time", "trace", "cpu_lanes"):
        given = getattr(options, name)
        if given:
            sentence = "this option does not apply on a cluster"
            remedy = "Leave it out. To stop, interrupt the call."
            raise ArgumentError(name, given, "nothing, on a cluster", remedy, sentence=sentence)
    check_target(out, (), overwrite=True, of_job=True)
    scratch = None if options.scratch is None else absolute_path(options.scratch)
    return replace(request, out=out, options=replace(options, scratch=scratch, progress=False))


def _refer_to_function(request: Request, refer: Callable[[Any], Any] | None) -> Request:
    """Set the reduction's weak reference to the caller's function with ``refer``, or remove it if that is None.

    A weak reference cannot be pickled, so it is removed before a request is sent, and workers make it again.
    """
    if request.keeps_alive is None:
        return request
    reduction: Any = request.reduction
    function = None if refer is None else refer(request.keeps_alive)
    return replace(request, reduction=replace(reduction, function=function))


def _begin(request: Request) -> _BegunJob | CqsaError:
    """Begin the job on a worker, unless it exists.

    A mistake of the caller is returned, not raised: the cluster would only try the task again.
    """
    request = _refer_to_function(request, weakref.ref)
    try:
        with holding_warnings() as input_warnings, ExitStack() as opened:  # the caller has given these
            checked_passes(request, opened)
        with holding_warnings() as warnings:
            plans = plan_call(request)
            for name, operand in plans[0].problem.named.items():
                if name in PAIRS and not operand.on_disk:  # other workers could not read it
                    raise not_in_a_file(name.rstrip(digits), "an array in memory")
            ended, stored_plan = work_on(request, BEGIN, Stop(None, time.monotonic()), explains_nan=False)
    except (ArgumentError, BudgetError) as error:
        return error
    may_search = any(plan.may_skip and plan.problem.attention.bias is None for plan in plans)
    if len(plans) == 1:  # an existing job may have another plan than a new one
        plans = (stored_plan,)
    merge_parts = max(1, *(plan.merge_parts for plan in plans))
    new_warnings = [warning for warning in dict.fromkeys(warnings) if warning not in input_warnings]
    return _BegunJob(ended.left, merge_parts, may_search, new_warnings)


def _take_lane(
    out: str, share: Share, memory: float | str | None, check_inputs: str, with_function: Request | None
) -> None:
    """Compute ``share`` of the job on a worker: lanes, or a part of the final step.

    A job's record cannot hold a function of the caller. If the job has one, ``with_function`` is its request.
    """
    with _ONE_LANE:
        if share.most_lanes is None and (finished(out) is not None or all(lane.done for lane in status(out).lanes)):
            return  # no lane is left, so do not repeat the search for near points
        if with_function is None:
            options = Options(durable=True, check_inputs=check_inputs, progress=False)
            take_lane(out, share, device=None, memory=memory, options=options, explains_nan=False)
        elif finished(out) is None:
            options = replace(with_function.options, restart=False, overwrite=False)  # the job has begun
            request = replace(with_function, options=options)
            work_on(_refer_to_function(request, weakref.ref), share, explains_nan=False)
