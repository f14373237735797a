"""Commit the progress of a lane. The order of the writes makes it safe; see ``LaneCheckpoint._commit``."""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import replace

from ...engine.resident import Resident
from ...engine.schedule import Position, Schedule, Work
from ...engine.statefile import Version
from ...planner import Plan, Rates
from ...planner.durability import MAX_COMMIT_SHARE
from ...storage import OutputFile
from ...system.compile_time import compile_time_s
from ...system.errors import JobStopped
from ...system.trace import span
from ...system.waits import result_of
from ...system.workers import Pool
from ..records.lane_record import RECENT, LaneRecord, Moment
from .attempt import Attempt
from .claims import this_process
from .stop import Stop


class LaneCheckpoint:
    """``Checkpoint`` of one lane: commits at the plan's interval, and stops the run when ``stop`` asks for it.

    The computing thread waits only until the states are written to the page cache. Another thread syncs and commits
    them while the computation continues. ``close`` waits for a pending commit. ``check`` raises an error if an input
    has changed, or the job was finished, moved or removed. Slow saves lengthen the interval, unless it is fixed.
    """

    def __init__(
        self,
        plan: Plan,
        attempt: Attempt,
        output: OutputFile,
        check: Callable[[], None],
        stop: Stop,
        *,
        has_fixed_interval: bool,
    ) -> None:
        self._plan = plan
        self._attempt = attempt
        self._output = output
        self._check = check
        self._stop = stop
        self.start = attempt.record.position
        self.states = attempt.states
        self._end = Schedule.of(plan).end
        self._planned_interval_s = plan.durability.interval_s if plan.durability else 0.0
        self._interval_s = self._planned_interval_s
        self._has_fixed_interval = has_fixed_interval
        # When this run began, last saved its states, and last left ``reached``.
        self._begun_at = self._saved_at = self._reached_at = time.perf_counter()
        self._compile_time_s = compile_time_s()  # before this run
        self._pairs = attempt.record.last.pairs
        self._earlier_runs_s = attempt.record.last.computed_s
        # The duration of the last commit. The first is estimated from the plan's rates.
        self._commit_s = plan.durability.checkpoint_bytes / Rates().saved_bytes if plan.durability else 0.0
        self._pool = Pool(1, "commit")
        self._pending: Future[None] | None = None

    def done(self, work: Work) -> None:
        self._pairs += work.pairs(self._plan.problem.attention)
        if work.step is not None:
            self._stop.worked = True

    def reached(self, position: Position, resident: Resident) -> None:
        """Commit if the interval has passed or the lane has ended. To stop the run, commit and raise JobStopped."""
        if self._pending is not None and self._pending.done():
            self._wait()
        # Stop now if the next part and its commit would end after the time limit.
        last_part_s = time.perf_counter() - self._reached_at
        stop_reason = self._stop.reason_within(last_part_s + self._commit_s)
        at_end = position == self._end
        has_advanced = position != self._attempt.record.position
        # An interval of 0 commits at every position, even if that must wait for the previous commit.
        may_commit = self._pending is None or self._planned_interval_s == 0
        is_due = may_commit and time.perf_counter() - self._saved_at >= self._interval_s
        if at_end or (has_advanced and (is_due or stop_reason)):
            self._save(position, resident)
            if stop_reason or at_end:
                self._wait()
        if stop_reason and not at_end:
            raise JobStopped(stop_reason)
        self._reached_at = time.perf_counter()

    def _save(self, position: Position, resident: Resident) -> None:
        """Write the states and the journal to the page cache, and begin their commit."""
        self._wait()
        resident.synchronize()  # not counted as waiting: the device finishes queued work meanwhile
        attempt = self._attempt
        began = time.perf_counter()
        with span("save states"):
            resident.save()
        moment = Moment(time.time(), self._pairs, self._earlier_runs_s + self._computed_s())
        journals = attempt.journals(attempt.journal.seal())
        written, kept = self.states.seal()
        record = replace(
            attempt.record, attempt=attempt.name, position=position, versions=kept, journals=journals,
            moments=(*attempt.record.moments, moment)[-RECENT:],
        )  # fmt: skip
        self._pending = self._pool.submit(self._commit, record, written, time.perf_counter() - began)
        self._saved_at = time.perf_counter()
        # On a slow disk, lengthen the interval: the computing thread waits for at most MAX_COMMIT_SHARE of the time.
        if not self._has_fixed_interval:
            self._interval_s = max(self._planned_interval_s, (self._saved_at - began) / MAX_COMMIT_SHARE)

    def _computed_s(self) -> float:
        """The seconds since this run began, without those of compiling. ``status`` finds the time left from them."""
        compiled_s = compile_time_s() - self._compile_time_s
        return max(0.0, time.perf_counter() - self._begun_at - compiled_s)

    def _wait(self) -> None:
        """Wait for the pending commit, and raise its error if it failed."""
        if self._pending is not None:
            pending, self._pending = self._pending, None
            result_of(pending)

    @span("commit")
    def _commit(self, record: LaneRecord, written: dict[tuple[int, int], Version], saving_s: float) -> None:
        """Write ``record``, with the states just ``written``, after everything that it refers to is on the disk.

        1. States were written to slots without a committed state (``StateFile.write``), rows to output and journal.
        2. Read the states back to compute their checksums.
        3. Sync output, journal and states.
        4. Check that the inputs have not changed: else the results may mix old and new data.
        5. Write, sync and rename the checkpoint.
        6. Release the slots of the previous commit.

        Runs in the commit thread. ``written`` is keyed by group and first row; ``record`` has only the older states.
        ``saving_s`` is the time that step 1 took in the computing thread.
        """
        attempt = self._attempt
        began = time.perf_counter()
        try:
            versions = self.states.checked(written)
            if record.journals != attempt.record.journals:  # rows were written since the last commit
                self._output.sync()
                attempt.journal.sync()
            if versions:
                self.states.sync()
            self._check()
            # A later run needs the states of finished groups only if lanes must be merged.
            first_group = 0 if self._plan.lanes_share_rows else record.position.group
            all_versions = {**record.versions, **versions}
            needed = {(group, row): version for (group, row), version in all_versions.items() if group >= first_group}
            attempt.commit(replace(record, by=this_process(), versions=needed), at_end=record.position == self._end)
        except BaseException as error:
            self.states.failed(error)  # the computing thread gets the error at its next read or write of a state
            raise
        self.states.committed(versions)
        self._commit_s = saving_s + time.perf_counter() - began

    def close(self) -> None:
        """Wait for the pending commit. Its error is ignored: the error that ended the run matters more."""
        self._pool.close()
