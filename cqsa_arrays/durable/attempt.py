"""One attempt at a lane: the checkpoint from which it continues, and the files that only it writes."""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable, Collection, Iterable
from contextlib import ExitStack, closing, suppress
from typing import Self

from ..engine.schedule import Schedule
from ..engine.statefile import StateFile
from ..planner import Plan
from ..system.disks import remove_if_present, sync_directory
from ..system.platforms import host
from .folder import MAX_RETRIES, JobPaths, Listing, list_files
from .journal import Extent, Journal
from .lane_record import LaneRecord, parse_lane_record
from .record_file import damaged, link_once, read_record, write_record
from .state_files import attempts_with_states, make_states, open_states, remove_states_of, successors_of

MAX_STATE_BYTES = 1 << 60


class Attempt:
    """An attempt at a lane that continues from the checkpoint ``record``, often of another attempt. A context manager.

    ``claim`` is the number of the claim under which it runs. ``ended`` names attempts that had ended before ``record``
    was found to be the newest checkpoint.
    """

    def __init__(
        self, paths: JobPaths, plan: Plan, record: LaneRecord, claim: int, ended: Collection[str] = ()
    ) -> None:
        self.name, self.claim = new_attempt_name(claim), claim
        self._paths, self._plan, self.record = paths, plan, record
        self._ended, self._is_successor = ended, False
        self._number, self._is_named, self._at_end = 0, False, False
        self.journal = Journal(paths.journal(self.name), self.name)
        self._before, self._path_before = record, paths.states(record.lane, record.attempt)
        self._path = paths.states(record.lane, self.name)

    def __enter__(self) -> Self:
        with ExitStack() as undo:
            undo.callback(self._remove_states)
            lane, adopted = self.record.lane, self._adopt_states()
            self.states = adopted or make_states(self._path, self._plan, lane)
            undo.callback(self.states.close)
            if self.record.versions and not adopted:
                with closing(open_states(self._path_before, self._plan, lane)) as before:
                    self.states.copy_from(before, self.record.versions)
                self.states.sync()  # the next checkpoint may refer to copied states
            self.states.restore(self.record.versions)
            undo.pop_all()
        return self

    def _adopt_states(self) -> StateFile | None:
        """Adopt the state file of an ended attempt by linking it to this attempt's name; None if that is not possible.

        The old checkpoint stays valid until this attempt commits: the states that it names are not overwritten before.
        """
        if not (self.record.attempt in self._ended and self.record.versions):
            return None
        before = self._path_before
        try:
            # Only one attempt can create this link, so the file has one writer. (If the reply is lost, copy the file.)
            host.link(before, f"{before}.heir")
            self._is_successor = True
            host.link(before, self._path)
        except FileExistsError:
            if not (os.path.samefile(before, self._path) if self._is_successor else self._adopt_from_successor()):
                return None
        except OSError:
            if self._is_successor:  # the second link may exist, so that a copy could not have its name
                raise
            return None  # no hard links on this disk
        return open_states(self._path, self._plan, self.record.lane, write=True)

    def _adopt_from_successor(self) -> bool:
        """Adopt the states of a dead successor without a commit; return whether the rename, possible once, worked."""
        for successor in successors_of(self._paths, self.record.lane, self.record.attempt, self._ended):
            states = self._paths.states(self.record.lane, successor)
            if os.path.exists(f"{states}.over"):  # it has committed, but its checkpoint is not visible yet
                return False
            try:
                host.rename(states, self._path)
            except FileNotFoundError:
                if not os.path.exists(self._path):  # else the rename succeeded, but its reply was lost
                    continue
            self._is_successor = True
            return True  # stop here: renaming another successor's file would leave two names for one file
        return False

    def __exit__(self, *_error: object) -> None:
        self.states.close()
        self.journal.close()
        if not self._is_named:
            self._remove_states()
        elif self._number and not self._at_end:
            with suppress(OSError), open(f"{self._path}.over", "xb"):
                pass  # the next attempt may adopt this file

    def _remove_states(self) -> None:
        """Remove the states of this attempt, which has committed nothing, so that another can adopt the old file."""
        remove_if_present(self._path, *([f"{self._path_before}.heir"] if self._is_successor else []))

    def journals(self, extent: Extent) -> tuple[Extent, ...]:
        """The journals that a checkpoint must list if ``extent`` of this attempt's own journal is committed."""
        return (*self._before.journals, extent) if extent.size_bytes else self._before.journals

    def commit(self, record: LaneRecord, *, at_end: bool) -> None:
        """Write ``record`` as the newest checkpoint of this attempt; ``at_end``: also mark the lane as done."""
        path, first = self._paths.checkpoint(record.lane, self.name, self._number + 1), self._number == 0
        if first and self._paths.scratch != self._paths.directory:
            sync_directory(self._paths.scratch)  # checkpoints refer to the state file by its name
        self._is_named = True  # even after an error the checkpoint may exist, and needs the states
        write_record(path, record.to_dict())
        if at_end:
            link_once(path, self._paths.done(record.lane))
        sync_directory(self._paths.directory)
        old = [path] if at_end else []
        if self._number:
            old.append(self._paths.checkpoint(record.lane, self.name, self._number))
        remove_if_present(*old)
        if first and self._is_successor:
            remove_attempts(self._paths, record.lane, list_files(self._paths.directory), [self._before.attempt])
        if at_end:
            left = attempts_with_states(self._paths, record.lane) if self.claim > 1 else [self.name]
            remove_unneeded_states(self._paths, self._plan, record.lane, left)
        self.record, self._number, self._at_end = record, self._number + 1, at_end


def new_attempt_name(claim: int) -> str:
    """A unique name for an attempt under the claim of that number."""
    return f"{claim}-{secrets.token_hex(4)}"


def remove_unneeded_states(paths: JobPaths, plan: Plan, lane: int, attempts: list[str]) -> None:
    """Remove the states of ``attempts`` at a finished lane, even if one is still running; keep those to be merged."""
    needed = read_checkpoint(paths.done(lane), paths.key, lane).attempt if plan.lanes_share_rows else ""
    for attempt in attempts:
        if attempt != needed:
            remove_states_of(paths, lane, attempt)


def remove_attempts(paths: JobPaths, lane: int, listing: Listing, attempts: Iterable[str]) -> None:
    """Remove the checkpoints and states of ended ``attempts``, which another attempt has passed."""
    for attempt in attempts:
        for _, number in filter(lambda found: found[0] == attempt, listing.checkpoints.get(lane, ())):
            remove_if_present(paths.checkpoint(lane, attempt, number))
        remove_states_of(paths, lane, attempt)


def newest_checkpoint(paths: JobPaths, plan: Plan | None, lane: int, listing: Listing) -> LaneRecord:
    """Return the newest checkpoint of a lane: of all attempts, the one with the highest position.

    Raises FileNotFoundError if a checkpoint in ``listing`` has been removed since, because there must be a newer one;
    StorageError if a checkpoint is invalid.
    """
    if lane in listing.done:
        return read_checkpoint(paths.done(lane), paths.key, lane, plan)
    files = (paths.checkpoint(lane, *checkpoint) for checkpoint in listing.checkpoints.get(lane, ()))
    records = (read_checkpoint(path, paths.key, lane, plan) for path in files)
    return max(records, key=lambda record: (record.position, record.attempt), default=LaneRecord(paths.key, lane))


def newest_checkpoint_now(
    paths: JobPaths, plan: Plan | None, lane: int, listing: Listing, list_afresh: Callable[[], Listing]
) -> LaneRecord | None:
    """Like ``newest_checkpoint``, but ``list_afresh`` if a file was removed; None after MAX_RETRIES failures."""
    for _ in range(MAX_RETRIES):
        with suppress(FileNotFoundError):
            return newest_checkpoint(paths, plan, lane, listing)
        listing = list_afresh()
    return None


def read_checkpoint(path: str, key: str, lane: int, plan: Plan | None = None) -> LaneRecord:
    """Read a checkpoint of the job ``key``, and check it against the ``plan`` if one is given."""
    record = parse_lane_record(read_record(path), key, lane)
    return record if plan is None else validated(record, plan, path)


def validated(record: LaneRecord, plan: Plan, path: str) -> LaneRecord:
    """Return ``record`` if its position and states are valid for the plan; else raise StorageError."""
    rows = plan.problem.query_tokens
    for (group, start), version in record.versions.items():
        if group >= len(plan.groups) or max(start, version.rows) > rows or version.size_bytes > MAX_STATE_BYTES:
            raise damaged(path, f"it lists an invalid state, of group {group} and row {start}")
    try:
        known = Schedule.of(plan, record.lane).may_begin(record.position)
    except (IndexError, ValueError):
        known = False
    if not known:
        raise damaged(path, f"{record.position} is not a valid position in lane {record.lane}")
    return record
