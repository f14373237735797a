"""Merge the saved states of rows that several lanes have computed. Any number of workers do so, each some rows.

A worker reads its rows from the files of all lanes, and writes them to the output. No worker sends anything to another.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from contextlib import closing

import numpy as np

from ..engine.lanes import StatesOf, merge_lanes
from ..engine.schedule import Schedule
from ..planner import Group, Plan
from ..scoring.ranges import Range
from ..storage import RawFile
from ..system.disks import sync_directory
from ..system.errors import START_OVER, StorageError
from .attempt import new_attempt_name, newest_checkpoint, read_checkpoint
from .claims import this_process
from .folder import JobPaths, Listing
from .journal import Journal
from .lane_record import LaneRecord
from .open_job import OpenJob
from .record_file import damaged, write_record_once
from .state_files import open_states
from .stop import Stop


def merge_rows(opened: OpenJob, stop: Stop) -> tuple[str, ...]:
    """Merge ranges of rows until none is free. Return descriptions of the processes that merge the rest."""

    def left(listing: Listing) -> list[str]:
        return [f"merge-{part}" for part in range(opened.plan.merge_parts) if part not in listing.merged]

    states_of: StatesOf | None = None
    while True:
        claimed, others = opened.claim_next(left, stop)
        if claimed is None:
            return others
        with opened.detecting_end():
            if states_of is None:
                records = last_checkpoints(opened, opened.list_files(), stop)
                states_of = lane_states(opened.plan, records, opened.paths, stop)
            _merge_part(opened, int(claimed[0].removeprefix("merge-")), claimed[1], states_of, stop)


def _merge_part(opened: OpenJob, part: int, claim: int, states_of: StatesOf, stop: Stop) -> None:
    """Merge one range of rows, and record its journal. Two workers that do so write the same bytes."""
    plan, paths, output, name = opened.plan, opened.paths, opened.output, new_attempt_name(claim)
    with closing(Journal(paths.journal(name), name)) as journal:
        with closing(opened.results(journal)) as results:
            merge_lanes(plan, states_of, results, stop.check, part)
        extent = journal.seal()
        output.sync()
        journal.sync()
    journals = (extent,) if extent.size_bytes else ()
    record = LaneRecord(paths.key, part, name, this_process(), Schedule.of(plan).end, journals=journals)
    write_record_once(paths.merged(part), record.to_dict())
    sync_directory(paths.directory)


def merged_records(opened: OpenJob, listing: Listing) -> list[LaneRecord]:
    """Return the records of all ranges of rows that were merged."""
    return [read_checkpoint(opened.paths.merged(part), opened.paths.key, part) for part in sorted(listing.merged)]


def last_checkpoints(opened: OpenJob, listing: Listing, stop: Stop) -> list[LaneRecord]:
    """Return the last checkpoint of each lane. Raises StorageError if one is not at the end of its lane."""
    records = []
    for lane in range(opened.plan.lanes):
        stop.check()
        records.append(newest_checkpoint(opened.paths, opened.plan, lane, listing))
        if records[-1].position != Schedule.of(opened.plan).end:
            raise damaged(opened.paths.done(lane), "its position is not the end of the lane")
    return records


def lane_states(plan: Plan, records: list[LaneRecord], paths: JobPaths, stop: Stop) -> StatesOf:
    """Return the reader of saved states for ``merge_lanes``. It raises StorageError if a checksum does not match."""
    table = _table(plan, records, paths, stop)

    def states_of(group: Group, chunk: Range, flat: np.ndarray) -> Iterator[None]:
        for lane, position, size_bytes, checksum in _locations(table, group.index, chunk.start):
            with closing(RawFile(paths.states(lane, records[lane].attempt), "states")) as file:
                if size_bytes == flat.nbytes:
                    file.read_into(flat, position)
            if size_bytes != flat.nbytes or zlib.crc32(flat.view(np.uint8).data) != checksum:
                raise StorageError(
                    f"states: the state of lane {lane} for the rows from {chunk.start} on differs from what was"
                    " committed: the file is damaged. ", START_OVER,
                )  # fmt: skip
            yield

    return states_of


def _table(plan: Plan, records: list[LaneRecord], paths: JobPaths, stop: Stop) -> np.ndarray:
    """A sorted table with a row for each state: group, first row, lane, position in the lane's file, size, checksum."""
    parts = [np.empty((0, 6), np.int64)]
    for record in records:
        stop.check()
        if record.versions:
            with closing(open_states(paths.states(record.lane, record.attempt), plan, record.lane)) as states:
                where = states.where(record.versions)
            rows = [
                (*key, record.lane, where[key], version.size_bytes, version.checksum)
                for key, version in record.versions.items()
            ]
            parts.append(np.array(rows, np.int64))
    table = np.concatenate(parts)
    return table[np.lexsort(table[:, 2::-1].T)]


def _locations(table: np.ndarray, group: int, start: int) -> Iterator[tuple[int, int, int, int]]:
    """Yield lane, position, size in bytes and checksum of each state of a query chunk, in the order of the lanes."""
    of_group = slice(*np.searchsorted(table[:, 0], (group, group + 1)))
    first, last = np.searchsorted(table[of_group, 1], (start, start + 1))
    for row in table[of_group][first:last].tolist():
        yield row[2], row[3], row[4], row[5]
