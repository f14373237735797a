"""Run the lanes of a job that no other process runs."""

from __future__ import annotations

from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, replace

from ..engine import Progress, RunReport, run
from ..engine.schedule import Schedule
from ..planner import Plan
from ..system.disks import sync_directory
from ..system.errors import ArgumentError
from ..system.units import counted
from .attempt import Attempt, link_done, newest_checkpoint, remove_attempts, remove_unneeded_states
from .checkpoint import LaneCheckpoint
from .ending import JobEnded, require_active
from .folder import MAX_RETRIES, Listing
from .open_job import OpenJob
from .record_file import exists_now
from .state_files import attempts_with_states, ended_attempts, successors_of
from .stop import Stop
from .waiting import FOR_WORKER, Wait

NO_WORK = RunReport(0.0, 0, 0, 0)


class ClaimLost(Exception):
    """Another process has claimed the lane."""


class StaleCheckpoint(Exception):
    """The files that a checkpoint names are gone, because its writer has committed a newer one."""


@dataclass(frozen=True, slots=True)
class Ended:
    """How a run ended: its report, and a text for each process that computes the rest.

    ``lanes`` are those that this process has run to their end. The job is finished unless lanes are ``left``, whether
    others compute them or not. ``plan`` is that of the job, which may not be the one that a new job would get.
    """

    report: RunReport
    others: tuple[str, ...] = ()
    lanes: tuple[int, ...] = ()
    left: int = 0
    plan: Plan | None = None


def run_lanes(opened: OpenJob, stop: Stop, progress: Progress) -> Ended:
    """Run the lanes of this process's share that no other one runs, one after the other, until none is left."""
    share, own = opened.setup.share, opened.job.lanes_for(opened.plan)
    if share.lane is not None and share.lane not in own:
        expected = f"a number from {own[0]} to {own[-1]}"
        raise ArgumentError("lane", share.lane, expected, "Leave it out for the next one.")
    ended, wait = Ended(NO_WORK), None
    with suppress(JobEnded):  # another process has finished the job
        while True:
            listing = opened.list_files()
            left = [lane for lane in range(opened.plan.lanes) if lane not in listing.done]
            mine = [lane for lane in left if lane in own and share.lane in (None, lane)]
            if len(ended.lanes) == share.most_lanes or (not mine and (not left or share.lane is not None)):
                return replace(ended, left=len(left))
            if not mine:
                whose = "processors" if own.start == 0 else "GPUs"
                return replace(ended, others=(f"{counted(len(left), 'lane')} left for {whose}",), left=len(left))
            ran = _run_free_lanes(opened, mine, listing, stop, progress, ended)
            if ran is not None:
                ended, wait = ran, None
                continue
            others = opened.others([f"lane-{lane}" for lane in mine], listing)
            if others is not None:
                return replace(ended, others=others, left=len(left))
            (wait := wait or Wait(opened.setup.name, FOR_WORKER)).sleep()
    return ended


def _run_free_lanes(
    opened: OpenJob, lanes: list[int], listing: Listing, stop: Stop, progress: Progress, ended: Ended
) -> Ended | None:
    """Run those of ``lanes`` that can be claimed, and add them to ``ended``; return None if none can."""
    found = None
    for lane in lanes:
        stop.check()
        if found is not None and len(found.lanes) == opened.setup.share.most_lanes:
            break
        if opened.claims.take(f"lane-{lane}", listing):
            claim = listing.claims.get(f"lane-{lane}", 0) + 1
            with suppress(ClaimLost):
                report, found = _run_lane(opened, lane, claim, stop, progress), found or ended
                if report is not None:
                    found = replace(found, report=found.report + report, lanes=(*found.lanes, lane))
                if not exists_now(opened.paths.done(lane)):
                    with suppress(JobEnded):  # the others have finished the job since
                        raise opened.unstable_files_error(lane)
                    break
    return found


def _run_lane(opened: OpenJob, lane: int, claim: int, stop: Stop, progress: Progress) -> RunReport | None:
    """Run a lane to its end; return None if another process had done so."""
    paths = opened.paths
    for _ in range(MAX_RETRIES):
        # The first claim of a lane finds no files. Skip the listing, which would cost time quadratic in the lanes.
        # List the ended attempts before the checkpoints: an ended attempt cannot add a newer one after that.
        ended = ended_attempts(paths, lane) if claim > 1 else frozenset()
        listing = opened.list_afresh() if claim > 1 else Listing()
        try:
            record = newest_checkpoint(paths, opened.plan, lane, listing)
            if lane in listing.done:
                return None
            if record.position == Schedule.of(opened.plan).end:
                link_done(paths, lane, listing, record)
                remove_unneeded_states(paths, opened.plan, lane, attempts_with_states(paths, lane))
                return NO_WORK
        except FileNotFoundError:  # the lane has a newer checkpoint: list the files again
            continue
        if claim > 1:
            sync_directory(paths.directory)  # other workers' renames may not be on the disk yet; act on them only then
        remove_attempts(
            paths, lane, listing, ended - {record.attempt, *successors_of(paths, lane, record.attempt, ended)}
        )
        attempt = Attempt(paths, opened.plan, record, claim, ended)
        with suppress(StaleCheckpoint):
            return _run_attempt(opened, attempt, claim, stop, progress)
    raise opened.unstable_files_error(lane)


def _run_attempt(opened: OpenJob, attempt: Attempt, claim: int, stop: Stop, progress: Progress) -> RunReport:
    plan, setup, record = opened.plan, opened.setup, attempt.record
    with closing(opened.reopen_output()) as output_now:
        opened.committed_output([record]).check(output_now, plan.chosen.residency.threads, stop.check)

    def check() -> None:
        setup.watch.check()
        # If this process was not paused, its claim holds, and no other process can have ended the job.
        require_active(opened.folder, opened.job, opened.output, waits=opened.claims.worker.was_paused)
        check_mine()

    def check_mine() -> None:
        if not opened.claims.is_mine(f"lane-{record.lane}", claim):
            raise ClaimLost

    with ExitStack() as stack:
        try:
            stack.enter_context(attempt)
        except OSError:
            if opened.newest_checkpoint(record.lane) == record:
                raise
            raise StaleCheckpoint from None
        checkpoint = stack.enter_context(closing(LaneCheckpoint(plan, attempt, opened.output, check, stop)))
        results = stack.enter_context(closing(opened.results(attempt.journal)))
        try:
            report = run(plan, setup.inputs, results, progress, checkpoint, record.lane)
        except OSError:  # the process that has claimed the lane since may have removed the files
            check_mine()
            raise
        done = attempt.record.pairs - record.pairs
    return replace(report, flops=plan.problem.flops * done // max(1, plan.problem.pairs))
