"""Read-only access to what an unfinished job has committed: which rows have seen which keys, and their states.

Each checkpoint is a consistent snapshot. If the files that it names are gone, its lane has a newer checkpoint.
"""

from __future__ import annotations

import errno
import math
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from functools import partial
from itertools import takewhile

import numpy as np

from ..engine.schedule import Position, Schedule
from ..engine.statefile import StateFile
from ..planner import Group, Plan
from ..scoring.ranges import Range
from ..scoring.state_layout import State, rows_of_state
from ..storage import OutputFile, Rows, copy_elements
from . import format1
from .ending import was_finished
from .opening import require_job
from .records.committed import CommittedOutput
from .records.folder import JobFolder, JobPaths, Listing, list_files
from .records.job_record import JobRecord
from .records.lane_record import LaneRecord
from .records.state_files import open_states
from .setup import OutputSpec
from .workers.attempt import newest_checkpoint
from .workers.claims import Observer


@dataclass(frozen=True, slots=True)
class Place:
    """Rows of a query chunk that have seen the same ``keys``. ``finished`` rows have seen all keys and are written."""

    group: Group
    chunk: Range
    rows: Range
    keys: tuple[Range, ...]
    finished: bool


class SavedRows:
    """A dataset of the unfinished output, including bytes that are only in journals. It is read like a source."""

    def __init__(self, output: OutputFile, rows: Rows, pages: CommittedOutput) -> None:
        self._output = output
        self._rows = rows
        self._pages = pages
        self.shape = rows.shape
        self.dtype = rows.dtype

    def read(self, batch: Range, heads: Range, tokens: Range, out: np.ndarray) -> None:
        """Fill ``out`` with rows, which must be finished."""
        for run in self._rows.runs(batch, heads, tokens):
            stored = np.empty((len(tokens), *self._rows.row_shape), self._rows.dtype)
            flat = stored.reshape(-1).view(np.uint8)
            self._output.file.read_into(flat, run.position)
            self._pages.apply_to(run.position, flat)
            copy_elements(run.of(out), stored[:, run.pick])


@dataclass(frozen=True, slots=True)
class SavedLane:
    """The last commit of a lane."""

    open_states: Callable[[], StateFile]
    plan: Plan
    record: LaneRecord
    places: tuple[Place, ...]

    def state_of(self, place: Place, rows: np.ndarray) -> State:
        """The saved state of ``rows``, (batch, heads, R). Raises StorageError if it has been overwritten since."""
        layout = self.plan.problem.state
        shape = place.group.rows_shape(place.chunk)
        flat = np.empty(math.prod(shape) * layout.row_elements, layout.dtype)
        with closing(self.open_states()) as states:
            states.restore(self.record.versions)
            states.begin(place.group.index)
            states.read(place.chunk, flat)
        return rows_of_state(layout.view(flat, shape), rows - place.chunk.start)


@dataclass(frozen=True, slots=True)
class SavedJob:
    """An unfinished job. ``fact`` is its record. It has a ``ledger`` only if it is of format 1."""

    folder: JobFolder
    fact: JobRecord
    plan: Plan
    ledger: format1.Ledger | None = None

    @classmethod
    def of(cls, out: str, plan_of: Callable[[JobRecord], Plan]) -> SavedJob:
        """The job of ``out``; ``plan_of(record)`` returns its plan. Raises as ``require_job`` does."""
        folder = JobFolder(out)
        ledger = format1.unmigrated(folder)
        record = ledger.job if ledger else require_job(folder)
        return cls(folder, record, plan_of(record), ledger)

    @property
    def paths(self) -> JobPaths:
        return self.fact.paths(self.folder)

    def look(self) -> Listing:
        """List the commits of the job. Raises FileNotFoundError if it has ended."""
        return self.ledger.listing() if self.ledger else list_files(self.paths.directory)

    def lane(self, number: int, listing: Listing | None = None) -> SavedLane:
        """The last commit of a lane, according to ``listing`` or else to a new listing.

        Raises FileNotFoundError if the lane has a newer commit, or the job has ended.
        """
        if self.ledger:
            record = self.ledger.checkpoint(number, self.plan)
            open_lane_states = partial(self.ledger.open_states, self.plan, number)
        else:
            record = newest_checkpoint(self.paths, self.plan, number, listing or self.look())
            open_lane_states = partial(open_states, self.paths.states(number, record.attempt), self.plan, number)
        places = (*_finished_places(self.plan, record), *_unfinished_places(self.plan, record))
        return SavedLane(open_lane_states, self.plan, record, places)

    def rows(self, record: LaneRecord, spec: OutputSpec) -> tuple[OutputFile, list[SavedRows]]:
        """The rows of the outputs that a lane has written. Close the returned file with ``keep``.

        Raises FileNotFoundError if it is published already.
        """
        path = self.ledger.output if self.ledger else self.paths.find_output()
        if path is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), self.paths.output)
        output = spec.reopen(self.folder.out, self.fact.mark, path, write=False)
        with ExitStack() as undo:
            undo.callback(output.keep)
            pages = CommittedOutput(record.journals, self.paths.journal, output.place)
            undo.pop_all()
        return output, [SavedRows(output, rows, pages) for rows in output.data_sets]

    @property
    def is_ending(self) -> bool:
        """Whether the output is complete and about to be published."""
        return was_finished(self.folder.out, self.fact) if self.ledger else not os.path.exists(self.paths.output)

    def require_unpublished(self) -> None:
        """Raise ArgumentError if the output is published, and only the job's folder is left."""
        if self.is_ending and not os.path.exists(self.paths.finished) and was_finished(self.folder.out, self.fact):
            raise self.folder.no_job_error("path")

    @property
    def is_worked_on(self) -> bool:
        """Whether a process may be working on the job. This looks once, and does not wait for heartbeats."""
        return bool(Observer(self.folder).live_workers())


def _finished_places(plan: Plan, record: LaneRecord) -> Iterator[Place]:
    """The rows that the tasks before the lane's position have finished; none if lanes must be merged."""
    if plan.lanes_share_rows:
        return
    all_keys = (Range(0, plan.problem.key_tokens),)
    position = record.position
    schedule = Schedule.of(plan, record.lane)
    for index in takewhile(lambda index: index <= position.group, schedule.own_groups()):
        group = plan.groups[index]
        cover = schedule.cover_of(index)
        for task in schedule.tasks(index):
            if (index, task) >= (position.group, position.task):
                break
            for rows in cover.finished_by(task):
                yield Place(group, rows, rows, all_keys, finished=True)


def _unfinished_places(plan: Plan, record: LaneRecord) -> Iterator[Place]:
    """The rows with a saved state, and the keys that they have seen. Replays the schedule up to the lane's position."""
    schedule = Schedule.of(plan, record.lane)
    position = record.position
    # The rectangular cover keeps states only for its current task.
    first_task = position.task if plan.cover_name == "rectangular" else 0
    for index in sorted({index for index, _ in record.versions}):  # states are keyed by group and first row
        group = plan.groups[index]
        seen_keys: dict[Range, list[Range]] = {}  # by query chunk
        for work in schedule.works(Position(index, first_task)):
            if work.position >= position or work.position.group != index:
                break
            if work.step is None:  # the task only completes rows that see no key
                continue
            chunk = work.step.queries
            if (index, chunk.start) not in record.versions:
                continue
            # Compare the positions without their rows: is this the step of the lane's position?
            if position.rows and work.position == replace(position, rows=work.position.rows):
                # The lane has stopped within this step: only the rows before ``split`` have seen its keys.
                split = chunk.start + position.rows
                earlier_keys = tuple(seen_keys.pop(chunk, ()))
                yield Place(group, chunk, Range(chunk.start, split), (*earlier_keys, *work.step.keys), finished=False)
                if earlier_keys:
                    yield Place(group, chunk, Range(split, chunk.stop), earlier_keys, finished=False)
            else:
                seen_keys.setdefault(chunk, []).extend(work.step.keys)
        for chunk, keys in seen_keys.items():
            yield Place(group, chunk, chunk, tuple(keys), finished=False)
