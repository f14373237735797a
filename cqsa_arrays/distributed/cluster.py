"""Run a durable job on the workers of a cluster: each task takes one lane, and the folder of the job is the truth."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import replace
from string import digits
from typing import Any

from ..calls.arguments import named_array
from ..calls.job import Job, prepared
from ..calls.masks import with_arrays
from ..calls.options import Options
from ..calls.request import Request
from ..calls.results import stored_results
from ..durable import SavedJob, Share, Stop
from ..durable.passes import is_unfinished
from ..durable.setup import BEGIN
from ..engine import ProgressBar
from ..jobs.control import finished, output_path, status
from ..jobs.durable_passes import work_on
from ..jobs.passes import plan_call
from ..jobs.resumable import plan_of
from ..jobs.workers import take_lane
from ..planner.groups import WHOLE
from ..storage import DiskArray, check_target
from ..storage.inputs import PAIRS
from ..system.errors import ArgumentError, BudgetError, CqsaError, StorageError

# Runs a function with these arguments so many times at once, on other machines, and returns the results. Calls the last
# argument from time to time.
Look = Callable[[], None]
Run = Callable[[Callable[..., Any], tuple[Any, ...], int, Look], list[Any]]
# Writes an array that is not in a file to one beside the output, if it can. Returns its path, or the array.
Write = Callable[[Any, Request], Any]

# Shares of the work by default: enough for a few workers.
LANES = 16
# So often the progress bar looks at the job, and new workers get a task.
LOOK_S = 3.0

# A worker process with several threads computes one lane at a time, within the memory of the job.
_ONE_LANE = threading.Lock()


def attend_on(run: Run, request: Request, write: Write = lambda array, request: array) -> dict[str, DiskArray]:
    """Run the job of ``request`` on the workers to which ``run`` sends functions, and return its outputs.

    It begins on a worker, because the plan is for the devices of workers. There are as many tasks as lanes; if some are
    left because workers have died, they are followed by others. Then as many tasks as are useful finish the output.
    """
    request = _for_workers(request, write)
    path, options = os.fspath(request.out), request.options
    (begun,) = run(_begin, (replace(request, options=replace(options, progress=False)),), 1, lambda: None)
    if isinstance(begun, CqsaError):
        raise begun
    left, parts = begun
    with closing(_Progress(path, shown=options.progress and finished(path) is None)) as progress:
        while finished(path) is None:
            share = Share(1, finishes=False) if left else Share(most_lanes=0)
            run(_take_lane, (path, share, request.memory, options.check_inputs), left or parts, progress.look)
            if finished(path) is None:  # else workers have finished it
                left = sum(not lane.done for lane in status(path).lanes)
    return stored_results(path, request.reduction, request.locking)


def default_lanes(out: str | os.PathLike[str], options: Options) -> int:
    """Return the lanes of a call that names none: those of ``options``, or enough for a cluster if the job is new."""
    is_new = options.restart or not is_unfinished(output_path(out))
    return LANES if is_new and options.lanes == 1 else options.lanes


def _for_workers(request: Request, write: Write) -> Request:
    """Return ``request`` with arrays of files as inputs, and paths that are the same for every process."""
    options = request.options
    for name in ("max_time_s", "trace", "cpu_lanes"):
        if given := getattr(options, name):
            raise ArgumentError(name, given, "nothing, on a cluster", "Leave it out. To stop, interrupt the call.")
    out = os.path.abspath(output_path(request.out))
    check_target(out, (), overwrite=True, of_job=True)
    scratch = None if options.scratch is None else os.path.abspath(options.scratch)
    request = replace(request, out=out, options=replace(options, scratch=scratch))
    inputs = {}
    for one in request.reduction.all_inputs:
        if one.made_by is None or one.name in request.arrays:
            layout = None if one.scalars or one.along == WHOLE else request.layout
            array = inputs[one.name] = named_array(
                write(request.arrays.get(one.name), request), one.name, layout, options
            )
            if not isinstance(array, DiskArray):
                raise _not_in_a_file(one.name, type(array).__name__)
    mask = with_arrays(request.mask, lambda array: named_array(write(array, request), "mask", None, options))
    return replace(
        request.with_arrays(inputs), mask=mask, bias=named_array(write(request.bias, request), "bias", None, options)
    )


def _not_in_a_file(argument: str, found: str) -> ArgumentError:
    return ArgumentError(argument, found, "an array in a file", "Write it to a file that all workers see.")


def _begin(request: Request) -> tuple[int, int] | CqsaError:
    """Begin the job, unless it exists. Return the numbers of lanes to compute, and of tasks that can finish it.

    Return an error of the caller instead of raising it: the cluster would only try again.
    """
    try:
        plans = plan_call(request)
        for name, operand in plans[0].problem.named.items():
            if name in PAIRS and not operand.on_disk:  # other workers could not read it
                raise _not_in_a_file(name.rstrip(digits), "an array in memory")
        left = work_on(request, BEGIN, Stop(None, time.monotonic()))[0].left
        if len(plans) > 1:
            return left, max(1, *(plan.merge_parts for plan in plans))
        with prepared(request) as job:
            return left, _merge_parts(request.out, job)
    except (ArgumentError, BudgetError) as error:
        return error


def _merge_parts(out: str, job: Job) -> int:
    """Return how many workers can merge the lanes of the job at the same time, at least 1."""
    try:
        saved = SavedJob.of(out, lambda record: plan_of(job, record))
    except (ArgumentError, StorageError):  # it is finished
        return 1
    return max(1, saved.plan.merge_parts)


def _take_lane(out: str, share: Share, memory: int | str | None, check_inputs: str) -> None:
    """Compute ``share`` of the job: a lane, or a part of the final step."""
    with _ONE_LANE:
        take_lane(out, share, device=None, memory=memory, options=Options(durable=True, check_inputs=check_inputs))


class _Progress:
    """A progress bar that follows the records of a job."""

    def __init__(self, out: str, *, shown: bool) -> None:
        self._out, self._bar = out, None
        if shown:
            found = status(out)
            self._done = found.done_pairs
            self._bar = ProgressBar(found.pairs, found.flops, self._done)

    def look(self) -> None:
        """Show what has been committed since the last look."""
        if self._bar is None:
            return
        with suppress(CqsaError):  # the job changes while it is read
            now = status(self._out).done_pairs
            self._bar.advance(max(0, now - self._done))
            self._done = max(now, self._done)

    def close(self) -> None:
        if self._bar is not None:
            self._bar.close()
