"""Run the lanes of a job that no other process runs."""

from __future__ import annotations

import os
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, replace

from ..engine import Progress, RunReport, run
from ..engine.schedule import Schedule
from ..planner import Plan
from ..system.disks import sync_directory
from ..system.errors import ArgumentError
from ..system.units import counted
from .attempt import Attempt, newest_checkpoint, newest_checkpoint_now, remove_attempts, remove_unneeded_states
from .checkpoint import LaneCheckpoint
from .claims import claim_path
from .ending import JobEnded, require_active
from .folder import MAX_RETRIES, Listing
from .open_job import HeldByOthers, OpenJob
from .record_file import exists_now, link_once
from .state_files import attempts_with_states, ended_attempts, successors_of

NO_WORK = RunReport(0.0, 0, 0, 0)


class ClaimLost(Exception):
    """Another process has claimed the lane."""


@dataclass(frozen=True, slots=True)
class Ended:
    """How a run ended: its report, and a text for each process that computes the rest.

    ``lanes`` are those that this process has run to their end. The job is finished unless lanes are ``left``, whether
    others compute them or not. ``plan`` is that of the job, which may not be the one that a new job would get.
    ``done_pairs`` were committed before the run.
    """

    report: RunReport
    others: tuple[str, ...] = ()
    lanes: tuple[int, ...] = ()
    left: int = 0
    plan: Plan | None = None
    done_pairs: int = 0


def run_lanes(opened: OpenJob, progress: Progress) -> Ended:
    """Run the lanes of this process's share that no other one runs, one after the other, until none is left."""
    share, own = opened.setup.share, opened.job.lanes_for(opened.plan)
    if share.lane is not None and share.lane not in own:
        expected = f"a number from {own[0]} to {own[-1]}"
        raise ArgumentError("lane", share.lane, expected, "Leave it out for the next one.")
    mine = {f"lane-{lane}": lane for lane in own if share.lane in (None, lane)}
    claims = opened.claim_each(lambda listing: [item for item, lane in mine.items() if lane not in listing.done])
    report, lanes, left = NO_WORK, list[int](), 0
    others: tuple[str, ...] = ()
    with suppress(JobEnded):  # another process has finished the job
        try:
            while len(lanes) != share.most_lanes and (claimed := next(claims, None)):
                lane, claim = mine[claimed[0]], claimed[1]
                with suppress(ClaimLost):
                    if (of_lane := _run_lane(opened, lane, claim, progress)) is not None:
                        report += of_lane
                        lanes.append(lane)
                    if not exists_now(opened.paths.done(lane)):
                        raise opened.unstable_files_error(lane)
        except HeldByOthers as held:
            others = held.args
        left = len(set(range(opened.plan.lanes)) - opened.list_files().done)
    if left and not others and share.lane is None and len(lanes) != share.most_lanes:
        others = (f"{counted(left, 'lane')} left for {'GPUs' if own.start else 'processors'}",)
    return Ended(report, others if left else (), tuple(lanes), left, opened.plan)


def _run_lane(opened: OpenJob, lane: int, claim: int, progress: Progress) -> RunReport | None:
    """Run a lane to its end; return None if another process had done so."""
    paths, plan = opened.paths, opened.plan
    for _ in range(MAX_RETRIES):
        # The first claim of a lane finds no files. Skip the listing, which would cost time quadratic in the lanes.
        # List the ended attempts before the checkpoints: an ended attempt cannot add a newer one after that.
        ended = ended_attempts(paths, lane) if claim > 1 else frozenset()
        listing = opened.list_afresh() if claim > 1 else Listing()
        try:
            record = newest_checkpoint(paths, plan, lane, listing)
            if lane in listing.done:
                return None
            if record.position == Schedule.of(plan).end:  # its attempt has died before it marked the lane as done
                number = max(number for attempt, number in listing.checkpoints[lane] if attempt == record.attempt)
                link_once(paths.checkpoint(lane, record.attempt, number), paths.done(lane))
                sync_directory(paths.directory)
                remove_unneeded_states(paths, plan, lane, attempts_with_states(paths, lane))
                return NO_WORK
        except FileNotFoundError:  # the lane has a newer checkpoint, or is done: list the files again
            continue
        if claim > 1:
            sync_directory(paths.directory)  # other workers' renames may not be on the disk yet; act on them only then
        remove_attempts(
            paths, lane, listing, ended - {record.attempt, *successors_of(paths, lane, record.attempt, ended)}
        )
        with closing(opened.reopen_output()) as output_now:
            opened.committed_output([record]).check(output_now, plan.chosen.residency.threads, opened.stop.check)
        with ExitStack() as stack:
            try:
                attempt = stack.enter_context(Attempt(paths, plan, record, claim, ended))
            except OSError:
                if newest_checkpoint_now(paths, plan, lane, opened.list_afresh(), opened.list_afresh) == record:
                    raise
                continue  # the files that it names are gone, because its writer has committed a newer one
            return _run_attempt(opened, attempt, progress)
    raise opened.unstable_files_error(lane)


def _run_attempt(opened: OpenJob, attempt: Attempt, progress: Progress) -> RunReport:
    plan, setup, before = opened.plan, opened.setup, attempt.record

    def check() -> None:
        setup.watch.check()
        # If this process was not paused, its claim holds, and no other process can have ended the job.
        require_active(setup.folder, opened.job, opened.output, waits=opened.worker.was_paused)
        check_mine()

    def check_mine() -> None:
        if os.path.exists(claim_path(opened.paths.directory, f"lane-{before.lane}", attempt.claim + 1)):
            raise ClaimLost

    checkpoint = LaneCheckpoint(plan, attempt, opened.output, check, opened.stop)
    with closing(checkpoint), closing(opened.results(attempt.journal)) as results:
        try:
            report = run(plan, setup.inputs, results, progress, checkpoint, before.lane)
        except OSError:  # the process that has claimed the lane since may have removed the files
            check_mine()
            raise
    done_pairs = attempt.record.last.pairs - before.last.pairs
    return replace(report, flops=plan.problem.flops * done_pairs // max(1, plan.problem.pairs))
