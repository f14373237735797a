"""Run the lanes of a job that no other process runs."""

from __future__ import annotations

import os
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, replace

from ...engine import Progress, RunReport, run
from ...engine.schedule import Schedule
from ...planner import Plan
from ...system.disks import sync_directory
from ...system.errors import ArgumentError
from ...system.platforms import host
from ...system.units import counted
from ..ending import JobEnded, require_active
from ..open_job import HeldByOthers, OpenJob
from ..records.folder import MAX_RETRIES, Listing
from ..records.record_file import exists_now, link_once
from ..records.state_files import attempts_with_states, ended_attempts, successors_of
from .attempt import Attempt, newest_checkpoint, newest_checkpoint_now, remove_attempts, remove_unneeded_states
from .checkpoint import LaneCheckpoint
from .claims import claim_path

NO_WORK = RunReport(0.0, 0, 0, 0)


class ClaimLost(Exception):
    """Another process has claimed the lane."""


@dataclass(frozen=True, slots=True)
class Ended:
    """How a run ended.

    ``others`` says, in words, which other processes compute the rest. ``lanes`` are those that this process has run to
    their end. ``left`` counts the unfinished lanes, whether others compute them or not; if there are none, the job is
    finished. ``plan`` is that of the job, which may not be the one that a new job would get. ``done_pairs`` were
    committed before the run.
    """

    report: RunReport
    others: tuple[str, ...] = ()
    lanes: tuple[int, ...] = ()
    left: int = 0
    plan: Plan | None = None
    done_pairs: int = 0


def claim_and_run_lanes(opened: OpenJob, progress: Progress) -> Ended:
    """Run the lanes of this process's share that no other one runs, one after the other, until none is left."""
    share = opened.setup.share
    device_lanes = opened.job.lanes_for(opened.plan)  # a job may divide its lanes between GPUs and processors
    if share.lane is not None and share.lane not in device_lanes:
        expected = f"a number from {device_lanes[0]} to {device_lanes[-1]}"
        raise ArgumentError("lane", share.lane, expected, "Leave it out to compute the next free lane.")
    # The lanes that this process may run, by the name under which each is claimed.
    lane_of = {f"lane-{lane}": lane for lane in device_lanes if share.lane in (None, lane)}
    claims = opened.claim_each(lambda listing: [item for item, lane in lane_of.items() if lane not in listing.done])
    report = NO_WORK
    completed: list[int] = []
    others: tuple[str, ...] = ()
    left = 0
    with suppress(JobEnded):  # another process has finished the job
        try:
            while len(completed) != share.most_lanes:  # None is no limit
                claimed = next(claims, None)
                if claimed is None:
                    break
                item, claim = claimed
                lane = lane_of[item]
                with suppress(ClaimLost):  # another process has taken the lane over: go on with the next
                    lane_report = _run_lane(opened, lane, claim, progress)
                    if lane_report is not None:
                        report += lane_report
                        completed.append(lane)
                    if not exists_now(opened.paths.done(lane)):  # whoever has ended it must have marked it
                        raise opened.unstable_files_error(lane)
        except HeldByOthers as held:
            others = held.args  # texts that say who computes each remaining lane
        left = len(set(range(opened.plan.lanes)) - opened.list_files().done)
    if not left:
        others = ()
    elif not others and share.lane is None and len(completed) != share.most_lanes:
        # The remaining lanes are for the other kind of device. Those of the GPU come first.
        other_devices = "GPUs" if device_lanes.start > 0 else "processors"
        others = (f"{counted(left, 'lane')} left for {other_devices}",)
    return Ended(report, others, tuple(completed), left, opened.plan)


def _run_lane(opened: OpenJob, lane: int, claim: int, progress: Progress) -> RunReport | None:
    """Run a lane from its newest checkpoint to its end; return None if another process had done so.

    ``claim`` counts the claims of this lane from 1. An earlier holder may still be running, and replace its checkpoint.
    The lookup then starts again.
    """
    paths = opened.paths
    plan = opened.plan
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
                _mark_done(opened, lane, record.attempt, listing)
                return NO_WORK
        except FileNotFoundError:  # the lane has a newer checkpoint, or is done: list the files again
            continue
        if claim > 1:
            sync_directory(paths.directory)  # other workers' renames may not be on the disk yet; act on them only then
        # The states of the newest checkpoint are needed, also under the names of attempts that have adopted them.
        needed = {record.attempt, *successors_of(paths, lane, record.attempt, ended)}
        remove_attempts(paths, lane, listing, ended - needed)
        # Verify the rows that the lane has committed, so that damage is found before more work is done.
        with closing(opened.reopen_output()) as output_now:
            opened.committed_output([record]).check(output_now, plan.chosen.residency.threads, opened.stop.check)
        allowed_bits = host.allowed_bits(opened.setup.name, paths.scratch)
        with ExitStack() as stack:
            try:
                attempt = stack.enter_context(Attempt(paths, plan, record, claim, ended, allowed_bits))
            except OSError:
                if newest_checkpoint_now(paths, plan, lane, opened.list_afresh(), opened.list_afresh) == record:
                    raise  # no newer checkpoint explains the error
                continue  # the files that it names are gone, because its writer has committed a newer one
            return _run_attempt(opened, attempt, progress)
    raise opened.unstable_files_error(lane)


def _mark_done(opened: OpenJob, lane: int, attempt: str, listing: Listing) -> None:
    """Mark a lane as done with the last checkpoint of ``attempt``, and remove the states that no merge needs."""
    paths = opened.paths
    last_number = max(number for writer, number in listing.checkpoints[lane] if writer == attempt)
    link_once(paths.checkpoint(lane, attempt, last_number), paths.done(lane))
    sync_directory(paths.directory)
    remove_unneeded_states(paths, opened.plan, lane, attempts_with_states(paths, lane))


def _run_attempt(opened: OpenJob, attempt: Attempt, progress: Progress) -> RunReport:
    """Compute the rest of the lane, with commits. Raises ClaimLost if another process claims the lane meanwhile."""
    plan = opened.plan
    setup = opened.setup
    resumed_from = attempt.record

    def check_before_commit() -> None:
        setup.watch.check()
        # If this process was not paused, its claim holds, and no other process can have ended the job.
        require_active(setup.folder, opened.job, opened.output, waits=opened.worker.was_paused)
        check_claim()

    def check_claim() -> None:
        # A process takes a lane over by creating the claim with the next number.
        if os.path.exists(claim_path(opened.paths.directory, f"lane-{resumed_from.lane}", attempt.claim + 1)):
            raise ClaimLost

    checkpoint = LaneCheckpoint(
        plan, attempt, opened.output, check_before_commit, opened.stop, has_fixed_interval=setup.has_fixed_interval
    )
    read_before = setup.inputs.bytes_read
    with closing(checkpoint), closing(opened.results(attempt.journal)) as results:
        search_bytes = setup.inputs.bytes_read - read_before  # read to find the missing cells of q
        try:
            report = run(plan, setup.inputs, results, progress, checkpoint, resumed_from.lane)
        except OSError:  # the process that has claimed the lane since may have removed the files
            check_claim()
            raise
    report = replace(report, input_read_bytes=report.input_read_bytes + search_bytes)
    # Report only the operations of this attempt: its share of the pairs of the job.
    done_pairs = attempt.record.last.pairs - resumed_from.last.pairs
    return replace(report, flops=plan.problem.flops * done_pairs // max(1, plan.problem.pairs))
