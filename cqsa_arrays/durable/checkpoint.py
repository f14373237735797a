"""Commit the progress of a lane. The order of the writes makes it safe; see ``LaneCheckpoint._commit``."""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, replace

from ..engine.checkpoint import Saving
from ..engine.schedule import Position, Schedule, Work
from ..engine.statefile import StateFile, Version
from ..planner import Plan, Rates
from ..planner.durability import MAX_COMMIT_SHARE
from ..scoring.ranges import Range
from ..storage import OutputFile
from ..system.errors import JobStopped
from ..system.trace import span
from ..system.workers import Pool
from .attempt import Attempt
from .claims import this_process
from .journal import Extent
from .lane_record import RECENT, Moment
from .stop import Stop


@dataclass(frozen=True, slots=True)
class _PendingCommit:
    """The content of one commit: everything before ``position`` is done."""

    position: Position
    moment: Moment
    written: dict[tuple[int, int], Version]
    kept: dict[tuple[int, int], Version]
    journals: tuple[Extent, ...]
    saving_s: float


class LaneCheckpoint:
    """``Checkpoint`` of one lane: commits at the plan's interval, and stops the run when ``stop`` asks for it.

    The computing thread waits only until the states are written to the page cache. Another thread syncs and commits
    them while the computation continues. ``close`` waits for a pending commit. ``check`` raises an error if an input
    has changed, or the job was finished, moved or removed.
    """

    def __init__(self, plan: Plan, attempt: Attempt, output: OutputFile, check: Callable[[], None], stop: Stop) -> None:
        self._plan, self._attempt, self._output, self._check, self._stop = plan, attempt, output, check, stop
        self._record, self._end = attempt.record, Schedule.of(plan).end
        self._interval_s = self._asked_s = plan.durability.interval_s if plan.durability else 0.0
        self._begun = self._last = time.perf_counter()
        self._pairs, self._before_s = self._record.pairs, self._record.computed_s
        # Durations of the last part and the last commit. The first commit is estimated from the plan's rates.
        self._part_s = 0.0
        self._commit_s = plan.durability.checkpoint_bytes / Rates().saved_bytes if plan.durability else 0.0
        self._reached = self._begun
        self._pool = Pool(1, "commit")
        self._pending: Future[None] | None = None

    @property
    def start(self) -> Position:
        return self._record.position

    @property
    def states(self) -> StateFile:
        return self._attempt.states

    def done(self, work: Work) -> None:
        self._pairs += work.pairs(self._plan.problem.attention)
        if work.step is not None:
            self._stop.worked = True

    def finished(self, group: int, rows: Range) -> None:
        """Nothing to do: the journal has recorded the rows."""

    def reached(self, position: Position, resident: Saving) -> None:
        """Commit if the interval has passed or the lane has ended. To stop the run, commit and raise JobStopped."""
        self._part_s = time.perf_counter() - self._reached
        try:
            self._reach(position, resident)
        finally:
            self._reached = time.perf_counter()

    def _reach(self, position: Position, resident: Saving) -> None:
        if self._pending is not None and self._pending.done():
            self._wait()
        # Stop now if the next part and its commit would end after the time limit.
        reason, at_end = self._stop.reason_within(self._part_s + self._commit_s), position == self._end
        if position == self._record.position and not at_end:  # nothing new to commit
            if reason:
                raise JobStopped(reason)
            return
        # An interval of 0 commits at every position, even if that must wait for the previous commit.
        free = self._pending is None or self._asked_s == 0
        due = free and time.perf_counter() - self._last >= self._interval_s
        if not (due or reason or at_end):
            return
        self._wait()
        resident.synchronize()  # not counted as waiting: the device finishes queued work meanwhile
        began = time.perf_counter()
        with span("save states"):
            resident.save()
        moment = Moment(time.time(), self._pairs, self._before_s + time.perf_counter() - self._begun)
        attempt = self._attempt
        journals = attempt.journals(attempt.journal.seal())
        pending = _PendingCommit(position, moment, *attempt.states.seal(), journals, time.perf_counter() - began)
        self._pending = self._pool.submit(self._commit, pending)
        self._last = time.perf_counter()
        # On a slow disk, lengthen the interval: the computing thread waits for at most MAX_COMMIT_SHARE of the time.
        self._interval_s = max(self._asked_s, (self._last - began) / MAX_COMMIT_SHARE if self._asked_s else 0.0)
        if reason or at_end:
            self._wait()
        if reason and not at_end:
            raise JobStopped(reason)

    def _wait(self) -> None:
        """Wait for the pending commit, and raise its error if it failed."""
        if self._pending is not None:
            pending, self._pending = self._pending, None
            pending.result()

    @span("commit")
    def _commit(self, pending: _PendingCommit) -> None:
        """Write a checkpoint after everything that it refers to is on the disk.

        1. States were written to slots without a committed state (``StateFile.write``), rows to output and journal.
        2. Read the states back to compute their checksums.
        3. Sync output, journal and states.
        4. Check that the inputs have not changed: else the results may mix old and new data.
        5. Write, sync and rename the checkpoint.
        6. Release the slots of the previous commit.
        """
        attempt, began = self._attempt, time.perf_counter()
        try:
            versions = attempt.states.checked(pending.written)
            if pending.journals != self._record.journals:
                self._output.sync()
                attempt.journal.sync()
            if versions:
                attempt.states.sync()
            self._check()
            record = replace(
                self._record, attempt=attempt.name, by=this_process(), position=pending.position,
                moments=(*self._record.moments, pending.moment)[-RECENT:],
                versions=self._kept(pending.position, {**pending.kept, **versions}), journals=pending.journals,
            )  # fmt: skip
            attempt.commit(record, at_end=pending.position == self._end)
        except BaseException as error:
            attempt.states.failed(error)
            raise
        attempt.states.committed(versions)
        self._record, self._commit_s = record, pending.saving_s + time.perf_counter() - began

    def _kept(self, position: Position, versions: dict[tuple[int, int], Version]) -> dict[tuple[int, int], Version]:
        """The states that a later run needs: those of finished groups only if lanes must be merged."""
        first = 0 if self._plan.lanes_share_rows else position.group
        return {key: version for key, version in versions.items() if key[0] >= first}

    def close(self) -> None:
        """Wait for the pending commit. Its error is ignored: the error that ended the run matters more."""
        self._pool.close()
