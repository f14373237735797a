"""One attempt at a lane: the checkpoint from which it continues, and the files that only it writes."""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable, Collection, Iterable
from contextlib import ExitStack, closing, suppress
from typing import Self

from ...engine.schedule import Schedule
from ...engine.statefile import StateFile
from ...planner import Plan
from ...system.disks import remove_if_present, sync_directory
from ...system.platforms import host
from ..records.folder import MAX_RETRIES, JobPaths, Listing, list_files
from ..records.journal import Journal, JournalExtent
from ..records.lane_record import LaneRecord, parse_lane_record
from ..records.record_file import NO_LINKS, damaged, link_once, read_record, write_record
from ..records.state_files import attempts_with_states, make_states, open_states, remove_states_of, successors_of

MAX_STATE_BYTES = 1 << 60


class Attempt:
    """An attempt at a lane that continues from the checkpoint ``record``, often of another attempt. A context manager.

    ``claim`` is the number of the claim under which it runs. ``ended`` names attempts that had ended before ``record``
    was found to be the newest checkpoint. ``allowed_bits`` limit the permissions of a new state file.
    """

    def __init__(
        self, paths: JobPaths, plan: Plan, record: LaneRecord, claim: int, ended: Collection[str] = (),
        allowed_bits: int = 0o777,
    ) -> None:  # fmt: skip
        self.name = new_attempt_name(claim)
        self.claim = claim
        self._paths = paths
        self._plan = plan
        self.record = record
        self._ended = ended
        self._allowed_bits = allowed_bits
        self._is_successor = False  # whether it has taken the right to adopt the old state file
        self._commits = 0
        self._may_have_checkpoint = False
        self._at_end = False
        self.journal = Journal(paths.journal(self.name), self.name)
        self._resumed_from = record
        self._old_states_path = paths.states(record.lane, record.attempt)
        self._states_path = paths.states(record.lane, self.name)

    def __enter__(self) -> Self:
        with ExitStack() as undo:
            undo.callback(self._remove_states)
            lane = self.record.lane
            adopted = self._adopt_states()
            self.states = adopted or make_states(self._states_path, self._plan, lane, self._allowed_bits)
            undo.callback(self.states.close)
            if self.record.versions and not adopted:
                with closing(open_states(self._old_states_path, self._plan, lane)) as old_states:
                    self.states.copy_from(old_states, self.record.versions)
                self.states.sync()  # the next checkpoint may refer to copied states
            self.states.restore(self.record.versions)
            undo.pop_all()
        return self

    def _adopt_states(self) -> StateFile | None:
        """Adopt the state file of an ended attempt by linking it to this attempt's name; None if that is not possible.

        The old checkpoint stays valid until this attempt commits: the states that it names are not overwritten before.
        """
        # An attempt that has not ended may still write its file. Without ``versions``, no states were saved.
        if not (self.record.attempt in self._ended and self.record.versions):
            return None
        old_path = self._old_states_path
        try:
            # The link ".heir" is the right to adopt. Only one attempt can create it, so the file has one writer.
            # If a network file system loses the reply, the caller copies the file instead.
            host.link(old_path, f"{old_path}.heir")
            self._is_successor = True
            host.link(old_path, self._states_path)
        except FileExistsError:
            if self._is_successor:  # the second link exists: it may be ours, with a lost reply
                is_adopted = os.path.samefile(old_path, self._states_path)
            else:  # the first link exists: an earlier successor has adopted the file
                is_adopted = self._adopt_from_successor()
            if not is_adopted:
                return None
        except OSError as error:
            # Unless it was refused, the second link may exist despite the error, so a copy cannot use its name.
            if self._is_successor and error.errno not in NO_LINKS:
                raise
            return None  # no hard links on this disk
        return open_states(self._states_path, self._plan, self.record.lane, write=True)

    def _adopt_from_successor(self) -> bool:
        """Adopt the state file from a successor that ended without a commit. Return whether that worked.

        The file is renamed, which only one attempt can do.
        """
        for successor in successors_of(self._paths, self.record.lane, self.record.attempt, self._ended):
            states = self._paths.states(self.record.lane, successor)
            if os.path.exists(f"{states}.over"):  # it has committed, but its checkpoint is not visible yet
                return False
            try:
                host.rename(states, self._states_path)
            except FileNotFoundError:
                if not os.path.exists(self._states_path):  # else the rename succeeded, but its reply was lost
                    continue
            self._is_successor = True
            return True  # stop here: renaming another successor's file would leave two names for one file
        return False

    def __exit__(self, *_error: object) -> None:
        self.states.close()
        self.journal.close()
        if not self._may_have_checkpoint:
            self._remove_states()
        elif self._commits and not self._at_end:
            with suppress(OSError), open(f"{self._states_path}.over", "xb"):
                pass  # the next attempt may adopt this file

    def _remove_states(self) -> None:
        """Remove the states of this attempt, which has committed nothing, so that another can adopt the old file."""
        paths = [self._states_path]
        if self._is_successor:
            paths.append(f"{self._old_states_path}.heir")
        remove_if_present(*paths)

    def journals(self, extent: JournalExtent) -> tuple[JournalExtent, ...]:
        """The journals that a checkpoint must list if ``extent`` of this attempt's own journal is committed."""
        return (*self._resumed_from.journals, extent) if extent.size_bytes else self._resumed_from.journals

    def commit(self, record: LaneRecord, *, at_end: bool) -> None:
        """Write ``record`` as the newest checkpoint of this attempt; ``at_end``: also mark the lane as done."""
        path = self._paths.checkpoint(record.lane, self.name, self._commits + 1)
        is_first = self._commits == 0
        if is_first and self._paths.scratch != self._paths.directory:
            sync_directory(self._paths.scratch)  # checkpoints refer to the state file by its name
        self._may_have_checkpoint = True  # even after an error the checkpoint may exist, and needs the states
        write_record(path, record.to_dict())
        if at_end:
            link_once(path, self._paths.done(record.lane))
        sync_directory(self._paths.directory)
        # The commit is durable now. Remove the files that it has replaced.
        obsolete = [path] if at_end else []  # at the end, the link "done" takes the place of this checkpoint
        if self._commits:
            obsolete.append(self._paths.checkpoint(record.lane, self.name, self._commits))
        remove_if_present(*obsolete)
        if is_first and self._is_successor:  # until now, the checkpoint of the adopted attempt had to stay valid
            listing = list_files(self._paths.directory)
            remove_attempts(self._paths, record.lane, listing, [self._resumed_from.attempt])
        if at_end:
            # Under the first claim of a lane there are no earlier attempts to list.
            attempts = attempts_with_states(self._paths, record.lane) if self.claim > 1 else [self.name]
            remove_unneeded_states(self._paths, self._plan, record.lane, attempts)
        self.record = record
        self._commits += 1
        self._at_end = at_end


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
    """Remove the checkpoints and states of ended ``attempts``, which another attempt has overtaken."""
    for attempt in attempts:
        for writer, number in listing.checkpoints.get(lane, ()):
            if writer == attempt:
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
    """Like ``newest_checkpoint``, but list again if a file was removed. Return None after MAX_RETRIES failures."""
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
        is_valid_position = Schedule.of(plan, record.lane).may_begin(record.position)
    except (IndexError, ValueError):
        is_valid_position = False
    if not is_valid_position:
        raise damaged(path, f"{record.position} is not a valid position in lane {record.lane}")
    return record
