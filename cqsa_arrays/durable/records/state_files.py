"""State files: partial states of one attempt at a lane, each file with a single writer."""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Iterable
from contextlib import suppress

from ...engine.schedule import Schedule
from ...engine.statefile import StateFile, by_rows
from ...planner import Plan, state_rows
from ...storage import RawFile, reserve
from ...system.atomic_files import create_unique
from ...system.disks import NO_ROOM_ERRNOS, remove_if_present, require_free_space
from ...system.errors import OR_START_OVER, START_OVER, StorageError
from ...system.units import format_bytes
from ...system.wording import Choice
from ..workers.claims import read_claim
from .folder import ATTEMPT, STATES, JobPaths


def require_space(directory: str, plan: Plan, other_bytes: int = 0) -> None:
    """Raise StorageError if the disk has no space for the states of one lane, or of all if they are merged.

    Other files take ``other_bytes`` more before then, or free that much if it is negative.
    """
    needed = plan.durability.disk_bytes if plan.durability else 0
    try:
        require_free_space(directory, needed + other_bytes)
    except OSError as error:
        raise _no_space_error(os.path.join(directory, ""), needed, error) from error


def make_states(path: str, plan: Plan, lane: int, allowed_bits: int = 0o777) -> StateFile:
    """Create a state file and reserve its disk space. Without space, remove it and raise StorageError."""
    try:
        descriptor = create_unique(path, allowed_bits)
    except OSError as error:
        raise _no_space_error(path, 0, error) from error
    states = _state_file(RawFile.of_descriptor(descriptor, "states"), plan, lane)
    try:
        require_free_space(os.path.dirname(path), states.size_bytes)
        reserve(descriptor, 0, states.size_bytes)
    except OSError as error:
        states.close()
        remove_if_present(path)
        raise _no_space_error(path, states.size_bytes, error) from error
    return states


def open_states(path: str, plan: Plan, lane: int, *, write: bool = False) -> StateFile:
    """Open the states of an attempt. Raises StorageError if the file is missing or truncated."""
    try:
        file = RawFile(path, "states", write=write)
    except StorageError as error:
        if getattr(error.__cause__, "errno", None) != errno.ENOENT:
            raise
        raise StorageError(error.phrase, ". If you have a copy, put it back. ", OR_START_OVER) from error.__cause__
    states = _state_file(file, plan, lane)
    if os.fstat(file.descriptor).st_size < states.size_bytes:
        states.close()
        raise StorageError(f"{path} is shorter than its reserved size: the file is damaged. ", START_OVER)
    return states


def remove_states(directory: str, key: str) -> None:
    """Remove the state files of all attempts of a job."""
    pattern = re.compile(key + STATES)
    with suppress(FileNotFoundError, NotADirectoryError):
        for name in os.listdir(directory):
            if pattern.fullmatch(name):
                remove_if_present(os.path.join(directory, name))


def attempts_with_states(paths: JobPaths, lane: int) -> list[str]:
    """The attempts at a lane that have state files, or leftover ".heir" or ".over" files."""
    pattern = re.compile(rf"{paths.key}-{lane}-({ATTEMPT})\.states(?:\.heir|\.over)?")
    matches = map(pattern.fullmatch, os.listdir(paths.scratch))
    return sorted({match[1] for match in matches if match})


def ended_attempts(paths: JobPaths, lane: int) -> frozenset[str]:
    """The attempts whose states are no longer written: they closed their file, or their process is certainly dead.

    Another mount of a network file system has a cache of its own, which may send pages long after their writer's death.
    """

    def is_over(attempt: str) -> bool:
        if os.path.exists(f"{paths.states(lane, attempt)}.over"):
            return True
        claim_number = int(attempt.partition("-")[0])
        claim = read_claim(paths.directory, f"lane-{lane}", claim_number)
        return claim.process is not None and claim.process.is_dead and claim.mount == os.stat(paths.directory).st_dev

    return frozenset(filter(is_over, attempts_with_states(paths, lane)))


def successors_of(paths: JobPaths, lane: int, attempt: str, attempts: Iterable[str]) -> list[str]:
    """Those of ``attempts`` that have adopted the state file of ``attempt``.

    They share its file. An earlier attempt may share it, too, but has had a successor itself. It is left out, because
    adopting the file from it would give the file a second writer.
    """
    path = paths.states(lane, attempt)

    def is_successor(other: str) -> bool:
        other_path = paths.states(lane, other)
        with suppress(OSError):  # an attempt whose file is gone is no successor
            return other != attempt and not os.path.lexists(f"{other_path}.heir") and os.path.samefile(path, other_path)
        return False

    return sorted(filter(is_successor, attempts))


def remove_states_of(paths: JobPaths, lane: int, attempt: str) -> None:
    """Remove the states of one attempt, with their ".heir" and ".over" files."""
    path = paths.states(lane, attempt)
    remove_if_present(path, f"{path}.heir", f"{path}.over")  # in this order: ``successors_of`` looks for ".heir"


def _state_file(file: RawFile, plan: Plan, lane: int) -> StateFile:
    """Lay out the states of a lane in ``file``, by a function from a chunk's group and first token to its row there.

    If lanes share rows, the states of all groups must stay until they are merged. The file then has room only for the
    chunks that this lane computes.
    """
    row_bytes = plan.chosen.residency.state_row_bytes
    if not plan.lanes_share_rows:
        # The "cqs" cover keeps each chunk at its first token. The rectangular one keeps a single tile, at row 0.
        first_row = by_rows if plan.cover_name == "cqs" else lambda group, start: 0
        return StateFile(file, state_rows(plan.problem, plan.chosen), row_bytes, first_row)
    # The first row of the slot of each query chunk, by its group and its first token.
    first_rows: dict[tuple[int, int], int] = {}
    rows = 0
    for work in Schedule.of(plan, lane).works():
        if work.step is None:  # the task only completes rows that see no key
            continue
        key = (work.group.index, work.step.queries.start)
        if key not in first_rows:
            first_rows[key] = rows
            rows += len(work.step.queries)

    def first_row_of(group: int, start: int) -> int:
        if (group, start) not in first_rows:
            raise StorageError(
                f"the checkpoint of lane {lane} lists states of another lane: it is damaged. ", START_OVER
            )
        return first_rows[group, start]

    return StateFile(file, rows, row_bytes, first_row_of, all_groups=True)


def _no_space_error(path: str, size_bytes: int, error: OSError) -> StorageError:
    alternative = "a directory with enough free space" if error.errno in NO_ROOM_ERRNOS else "another directory"
    return StorageError(
        f"scratch: cannot reserve {format_bytes(size_bytes)} for states in {os.path.dirname(path)}: {error.strerror}."
        f" Name {alternative}: ", Choice("scratch", ..., rare=True), ".",
    )  # fmt: skip
