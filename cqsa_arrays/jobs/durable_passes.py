"""Work on a durable call, pass by pass. Any number of processes may do so; a pass begins when the last is finished."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

from ..calls.job import checked_request, prepared
from ..calls.passes import Pass, planned_passes, reductions_of
from ..calls.request import Pending, Request
from ..durable import Ended, InputWatch, JobFolder, Share, Stop, describe_inputs, stopped_by
from ..durable.ending import drop, raise_no_job
from ..durable.finished import is_result_of
from ..durable.inputs import read_known_inputs
from ..durable.lanes import NO_WORK
from ..durable.opening import check_same_problem
from ..durable.passes import SUFFIX, PassesRecord, read_passes, remove_passes, stamp_of, unfinished_passes
from ..durable.setup import problem_fields
from ..engine import Inputs
from ..planner import Plan
from ..storage import check_target
from ..system.errors import START_OVER, ArgumentError, JobStopped, StorageError
from ..system.trace import recorded
from .resumable import NO_SIGNALS, run_share, setup_of, stopping

# How often a worker looks whether the others have finished a pass.
POLL_S = 0.5


def work_on(
    request: Request, share: Share, stop: Stop | None = None, signals: Mapping[int, str] = NO_SIGNALS
) -> tuple[Ended, Plan]:
    """Compute a share of a durable call; see ``run_share``. Also return the plan of the last pass that it has met."""
    began, request = time.monotonic(), checked_request(request)
    if len(reductions_of(request)) == 1:
        with prepared(request) as job:
            return run_share(job, share, stop, signals), job.plan
    options = replace(request.options, restart=False, trace=None)
    passes = planned_passes(request, request.out + SUFFIX)
    with recorded(request.options.trace), stopping(request, began, stop, signals) as (stop, signals):
        with stopped_by(signals, stop):
            record = _join(passes, stop)
        total, made = Ended(NO_WORK), dict[str, Any]()
        for one in passes if record else ():
            assert record is not None
            overwrite = one is passes[-1] and (options.overwrite or record.overwrite)
            own = replace(one.request, options=replace(options, overwrite=overwrite)).with_arrays(made)
            while True:
                own = replace(own, resumes=request.resumes and JobFolder(own.out).exists)
                if _is_done(record, own.out):
                    break
                ended = _work_on_pass(record, own, share, stop, signals)
                total = replace(ended, report=total.report + ended.report, lanes=(*total.lanes, *ended.lanes))
                has_had_its_share = share != Share() and bool(total.lanes or share.lane is not None)
                if _is_done(record, own.out):
                    share = Share(most_lanes=0) if has_had_its_share else share  # it still begins the next pass
                elif one is passes[-1] or has_had_its_share or share.most_lanes == 0 or not share.finishes:
                    return total, one.plan
                else:
                    _wait(stop, signals)
            made |= {output.name: f"{own.out}:/{output.name}" for output in one.outputs}
        remove_passes(request.out, stop)
    return replace(total, others=(), left=0), passes[-1].plan


def _is_done(record: PassesRecord, path: str) -> bool:
    return (path != record.out and os.path.exists(path)) or record.is_finished


def _work_on_pass(
    record: PassesRecord, request: Request, share: Share, stop: Stop, signals: Mapping[int, str]
) -> Ended:
    try:
        with prepared(request) as job:
            return run_share(job, share, stop, signals)
    except (ArgumentError, StorageError):
        if not _is_done(record, request.out):  # otherwise another process has finished it
            raise
        return Ended(NO_WORK)


def _wait(stop: Stop, signals: Mapping[int, str]) -> None:
    stop.worked = True  # waiting counts against the time limit
    with stopped_by(signals, stop):
        time.sleep(POLL_S)
    if reason := stop.reason_within(0.0):
        raise JobStopped(reason)


def _join(passes: list[Pass], stop: Stop) -> PassesRecord | None:
    """Begin the call, or check that it is the unfinished one. Return its record; None if its output exists already."""
    request = passes[-1].request
    out, options, folder = request.out, request.options, JobFolder(request.out)
    with ExitStack() as stack:
        jobs = [stack.enter_context(prepared(one.request)) for one in passes]
        given = {
            name: array for job in jobs for name, array in job.request.arrays.items() if not isinstance(array, Pending)
        }
        inputs = Inputs(
            **{name: one for job in reversed(jobs) for name, one in job.inputs.named.items() if name in given}
        )
        known = describe_inputs(inputs, out, given=given, full=options.check_inputs == "full", check=stop.check)
        setup = setup_of(jobs[-1], stop)
        problem = problem_fields(setup.plan.problem, setup.output.layout) | {"inputs": sorted(known)}
        if options.restart or unfinished_passes(out) is None:
            if not (options.restart or options.overwrite or folder.exists) and is_result_of(setup):
                return None
            if request.resumes:
                raise_no_job(folder)
            check_target(
                out, [one.path for one in known.values() if one.path], overwrite=options.overwrite, of_job=True
            )
            if options.restart:
                drop(folder, stop, overwrite=options.overwrite)
            elif folder.exists and read_passes(out) is None:
                raise ArgumentError("out", f"{out}, which another job has not finished", "a new name", START_OVER)
            if options.restart or ((earlier := read_passes(out)) is not None and earlier.is_finished):
                remove_passes(out, stop)
            work = [[one.plan.problem.pairs, one.plan.problem.flops] for one in passes]
            records = {name: one.record for name, one in known.items()}
            PassesRecord(out, dict(setup.request), problem, records, options.overwrite, stamp_of(out), work).write()
        if (record := read_passes(out)) is not None:
            check_same_problem(problem, record.problem, out)
            watch = InputWatch(inputs, known, locking=request.locking, interrupted=stop.check)
            watch.require_same(read_known_inputs(record.inputs, out), out)
        return record
