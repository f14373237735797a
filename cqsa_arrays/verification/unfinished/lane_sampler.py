"""Read sampled rows from the lanes of an unfinished job, while workers may go on committing."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import numpy as np

from ...calls.prepare import Job
from ...calls.resumable.share import output_spec, plan_of
from ...durable import JobFolder, Listing, Place, SavedJob, SavedLane, require_job
from ...durable.records.near_key_files import require_findings
from ...engine.missing_rows import MissingRows
from ...system.errors import StorageError
from ..sampling.checks import rows_of
from ..sampling.row_search import MAX_PLACES, has_numbers, random_places

# At most this many lanes are checked.
MAX_LANES = 64
# At most this many places are checked in each lane.
PLACES_PER_LANE = 4
# How often to try to read a lane that commits at the same time.
MAX_ATTEMPTS = 100
# Time to wait for a job that is about to end.
ENDING_S = 0.05

# Takes a lane, some of its places and a number of rows for each. Returns the places to check, with their rows.
PlaceChoice = Callable[[SavedLane, Sequence[Place], int], list[tuple[Place, np.ndarray]]]


@dataclass(frozen=True, slots=True)
class LaneSampler:
    """Chooses random lanes, places and rows from the ``saved`` commits of ``job``, and reads them."""

    job: Job
    saved: SavedJob
    rng: np.random.Generator

    @classmethod
    def of(cls, job: Job, path: str, seed: int) -> LaneSampler:
        """Return the sampler of the unfinished ``job`` whose output is ``path``."""
        folder = JobFolder(path)
        require_findings(folder, require_job(folder), job.plan)
        return cls(job, SavedJob.of(path, partial(plan_of, job)), np.random.default_rng(seed))

    def read_lanes[T](self, read: Callable[[SavedLane], list[T]]) -> tuple[int, list[T]]:
        """Call ``read`` on at most ``MAX_LANES`` lanes.

        Return the number of all lanes that have a commit, and the joined results of ``read``.
        """
        try:
            listing = self.saved.look()
        except FileNotFoundError as error:
            self.saved.folder.require()
            raise StorageError(f"{error.filename} was removed while the job was being checked. Try again.") from None
        lanes = sorted(lane for lane in {*listing.done, *listing.checkpoints} if lane < self.saved.fact.lanes)
        chosen = lanes
        if len(lanes) > MAX_LANES:
            chosen = sorted(self.rng.choice(lanes, MAX_LANES, replace=False).tolist())
        return len(lanes), [item for lane in chosen for item in self._read_lane(lane, listing, read)]

    def _read_lane[T](self, number: int, listing: Listing | None, read: Callable[[SavedLane], list[T]]) -> list[T]:
        """Call ``read`` on the last commit of a lane.

        ``listing`` holds the commits that were listed earlier. With None, they are listed now.

        A read may fail because a newer commit has replaced its data, or because the job is ending. Then it starts
        again. If the commit is still the same and no process works on the job, the error of the read is raised.
        """
        saved = self.saved
        for _ in range(MAX_ATTEMPTS):
            tried = None
            try:
                tried = saved.lane(number, listing)
                return read(tried)
            except (FileNotFoundError, StorageError):
                listing = None  # the next attempt lists the commits again
                latest = self._latest_commit(number)
                if tried is None or latest is None or latest.record != tried.record:
                    continue  # the commit may have been replaced
                if saved.is_ending:
                    saved.require_unpublished()  # raises once the output is finished
                    time.sleep(ENDING_S)
                elif saved.is_worked_on:
                    text = f"lane {number}: the last commit cannot be read while a process works on the job. Try again."
                    raise StorageError(text) from None
                else:
                    raise
        raise StorageError(f"lane {number} commits faster than it can be read. Try again when more of it is done.")

    def _latest_commit(self, number: int) -> SavedLane | None:
        """Return the last commit of a lane; None if it was just replaced. Raises ArgumentError if the job has ended."""
        latest = None
        try:
            with suppress(FileNotFoundError):
                latest = self.saved.lane(number)
        finally:
            self.saved.folder.require()
        return latest

    def sample(self, lane: SavedLane, places: Sequence[Place], rows_per_place: int) -> list[tuple[Place, np.ndarray]]:
        """Return at most ``PLACES_PER_LANE`` random ``places``, each with random rows of it, at least one."""
        chosen = [places[index] for index in self._random_indices(len(places), PLACES_PER_LANE)]
        return [(place, place.rows.start + self._random_indices(len(place.rows), rows_per_place)) for place in chosen]

    def search(
        self, lane_count: int, lane: SavedLane, places: Sequence[Place], rows_per_place: int
    ) -> list[tuple[Place, np.ndarray]]:
        """Like ``sample``, for rows that hold numbers. That many lanes share the limit of a search."""
        if not places:
            return []
        group = places[0].group
        places_per_row = min(lane_count, MAX_LANES) * len(group.batch) * len(group.query_heads)
        max_rows = max(1, MAX_PLACES // places_per_row)
        starts = np.cumsum([0, *(len(place.rows) for place in places)])
        candidates = np.sort(random_places(int(starts[-1]), max_rows, self.rng))
        of_places = np.split(candidates, candidates.searchsorted(starts[1:-1]))
        matches: list[tuple[Place, np.ndarray]] = []
        for index in self.rng.permutation(len(places)).tolist():
            place = places[index]
            rows = of_places[index] - starts[index] + place.rows.start
            if rows.size:
                rows = rows[self._has_numbers(lane, place, rows)]
            if rows.size:
                matches.append((place, rows[self._random_indices(len(rows), rows_per_place)]))
            if len(matches) == PLACES_PER_LANE:
                break
        return matches

    def _has_numbers(self, lane: SavedLane, place: Place, rows: np.ndarray) -> np.ndarray:
        """Return which ``rows`` of a place should hold numbers. Patches with a fill tell that without the output."""
        missing = MissingRows.of(self.job.plan.problem, self.job.inputs)
        if missing is not None:
            return ~missing.at(rows)
        if not place.finished:
            return has_numbers(lane.state_of(place, rows)["acc"])
        return np.logical_and.reduce([has_numbers(values) for values in self.finished_rows(lane, place, rows)])

    def _random_indices(self, total: int, count: int) -> np.ndarray:
        return np.sort(self.rng.choice(total, min(total, max(1, count)), replace=False))

    def finished_rows(self, lane: SavedLane, place: Place, rows: np.ndarray) -> list[np.ndarray]:
        """Return finished rows of each output, from the unfinished file and the journals."""
        output, sources = self.saved.rows(lane.record, output_spec(self.job, {}))
        try:
            return [rows_of(source, rows, place.group).astype(source.dtype) for source in sources]
        finally:
            output.keep()


def sampled_lanes_note(lanes: int) -> list[str]:
    """Return a line for a report if only some of the ``lanes`` with a commit are checked, else no line."""
    return [f"{MAX_LANES} of {lanes:,} lanes were checked"] if lanes > MAX_LANES else []
