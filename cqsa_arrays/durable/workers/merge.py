"""Merge the saved states of rows that several lanes have computed. Workers share this work by ranges of rows.

A worker reads its rows from the files of all lanes, and writes them to the output. No worker sends anything to another.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from contextlib import closing

import numpy as np

from ...engine.lanes import StatesOf, merge_lanes
from ...engine.schedule import Schedule
from ...planner import Group
from ...scoring.ranges import Range
from ...storage import RawFile
from ...system.disks import sync_directory
from ...system.errors import START_OVER, StorageError
from ..open_job import OpenJob
from ..records.folder import Listing
from ..records.journal import Journal
from ..records.lane_record import LaneRecord
from ..records.record_file import damaged, exists_now, write_record_once
from ..records.state_files import open_states
from .attempt import new_attempt_name, newest_checkpoint
from .claims import this_process


def merge_rows(opened: OpenJob) -> None:
    """Merge ranges of rows until none is left. Raises HeldByOthers if other processes merge the rest."""
    part_of = {f"merge-{part}": part for part in range(opened.plan.merge_parts)}

    def unmerged(listing: Listing) -> list[str]:
        return [item for item, part in part_of.items() if part not in listing.merged]

    states_of = None
    for item, claim in opened.claim_each(unmerged):
        part = part_of[item]
        with opened.detecting_end():
            if claim > 1 and exists_now(opened.paths.merged(part)):
                continue  # the previous holder has merged it and left
            if states_of is None:
                states_of = _lane_states(opened)
            _merge_part(opened, part, claim, states_of)


def _merge_part(opened: OpenJob, part: int, claim: int, states_of: StatesOf) -> None:
    """Merge one range of rows, and record its journal. Two workers that do so write the same bytes."""
    plan = opened.plan
    paths = opened.paths
    output = opened.output
    attempt = new_attempt_name(claim)
    with closing(Journal(paths.journal(attempt), attempt)) as journal:
        with closing(opened.results(journal)) as results:
            merge_lanes(plan, states_of, results, opened.stop.check, part)
        extent = journal.seal()
        output.sync()
        journal.sync()
    journals = (extent,) if extent.size_bytes else ()
    record = LaneRecord(paths.key, part, attempt, this_process(), Schedule.of(plan).end, journals=journals)
    write_record_once(paths.merged(part), record.to_dict())
    sync_directory(paths.directory)


def last_checkpoints(opened: OpenJob, listing: Listing) -> list[LaneRecord]:
    """Return the last checkpoint of each lane. Raises StorageError if one is not at the end of its lane."""
    records = []
    for lane in range(opened.plan.lanes):
        opened.stop.check()
        records.append(newest_checkpoint(opened.paths, opened.plan, lane, listing))
        if records[-1].position != Schedule.of(opened.plan).end:
            raise damaged(opened.paths.done(lane), "its position is not the end of the lane")
    return records


def _lane_states(opened: OpenJob) -> StatesOf:
    """Return the reader of saved states for ``merge_lanes``. It raises StorageError if a checksum does not match."""
    paths = {}  # the path of each lane's state file
    # A table with a row for each state: group, first row, lane, position in the lane's file, size, checksum.
    lane_tables = [np.empty((0, 6), np.int64)]
    for lane, record in enumerate(last_checkpoints(opened, opened.list_files())):
        opened.stop.check()
        if record.versions:
            paths[lane] = opened.paths.states(lane, record.attempt)
            with closing(open_states(paths[lane], opened.plan, lane)) as states:
                positions = states.where(record.versions)
            entries = [
                (group, start, lane, positions[group, start], version.size_bytes, version.checksum)
                for (group, start), version in record.versions.items()
            ]
            lane_tables.append(np.array(entries, np.int64))
    table = np.concatenate(lane_tables)
    # Sort by group, then first row, then lane. ``lexsort`` takes these three columns in reverse order.
    table = table[np.lexsort(table[:, 2::-1].T)]

    def states_of(group: Group, chunk: Range, flat: np.ndarray) -> Iterator[None]:
        """Read each lane's state of ``chunk`` into ``flat``, in lane order, and yield after each."""
        group_states = _rows_with(table, column=0, value=group.index)
        chunk_states = _rows_with(group_states, column=1, value=chunk.start)
        for _, _, lane, position, size_bytes, checksum in chunk_states.tolist():
            with closing(RawFile(paths[lane], "states")) as file:
                if size_bytes == flat.nbytes:
                    file.read_into(flat, position)
            if size_bytes != flat.nbytes or zlib.crc32(flat.view(np.uint8).data) != checksum:
                raise StorageError(
                    f"the state of lane {lane} for the rows from {chunk.start} on differs from what was"
                    " committed: the file is damaged. ", START_OVER,
                )  # fmt: skip
            yield

    return states_of


def _rows_with(table: np.ndarray, column: int, value: int) -> np.ndarray:
    """The rows of ``table`` that have ``value`` in ``column``. The table must be sorted by that column."""
    start, stop = table[:, column].searchsorted((value, value + 1))
    return table[start:stop]
