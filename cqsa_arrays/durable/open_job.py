"""An open job: what this process sees of its files and of the other workers."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass

from ..engine import OutputResults
from ..engine.hidden_queries import zeroing_sink
from ..engine.nan_sink import watched_sink
from ..planner import Plan
from ..storage import OutputFile, RawFile
from ..system.atomic_files import refresh_names
from ..system.errors import StorageError
from .ending import require_active
from .records.committed import CommittedOutput
from .records.folder import JobPaths, Listing, list_files
from .records.job_record import JobRecord
from .records.journal import Journal, PagedFile
from .records.lane_record import LaneRecord
from .setup import Setup
from .workers.claims import Worker, read_claim
from .workers.stop import Stop
from .workers.waiting import FOR_WORKER, Wait

_ITEM_TEXTS = {"lane": "lane {}", "merge": "part {} of the final step", "finish": "the final step"}


class HeldByOthers(Exception):
    """Live workers have claimed all remaining work. Each argument says what one of them computes."""


@dataclass(frozen=True, slots=True)
class OpenJob:
    """A job that this process works on, until ``stop`` asks otherwise."""

    setup: Setup
    stop: Stop
    paths: JobPaths
    worker: Worker
    output: OutputFile
    job: JobRecord
    plan: Plan

    def list_files(self) -> Listing:
        """List the files of the job. Raises JobEnded if another process has finished it."""
        with self.detecting_end():
            return list_files(self.paths.directory)

    def list_afresh(self) -> Listing:
        """Like ``list_files``, but never from the cache of a network file system."""
        refresh_names(self.paths.directory)
        return self.list_files()

    def detecting_end(self) -> AbstractContextManager[None]:
        """Raise JobEnded instead of an OSError that occurs because another process has finished the job."""
        return _EndDetector(self)

    def claim_each(self, left: Callable[[Listing], list[str]]) -> Iterator[tuple[str, int]]:
        """Claim free items one at a time, and yield each with the number of its claim.

        ``left(listing)`` returns the unfinished items. The iterator ends when there are none. Raises HeldByOthers once
        all their holders are known to be alive.
        """
        wait = None
        while True:
            listing = self.list_files()
            items = left(listing)
            if not items:
                return
            if wait is None:
                wait = Wait(self.setup.name, FOR_WORKER)
            for item in items:  # all with one listing: a new one for each would cost time quadratic in the lanes
                self.stop.check()
                with self.detecting_end():
                    claim = self.worker.claim(self.paths.directory, item, listing)
                if claim:
                    yield item, claim
                    wait = None
            if wait is not None:  # this round has claimed nothing
                self._raise_if_held(items, listing)
                wait.sleep()

    def _raise_if_held(self, items: list[str], listing: Listing) -> None:
        """Raise HeldByOthers if each item is claimed by another worker that is known to be alive."""
        names = [read_claim(self.paths.directory, item, listing.claims.get(item, 1)).name for item in items]
        holders = set(names)
        observer = self.worker.observer
        if self.worker.name in holders or any(map(observer.is_gone, holders)):
            return
        if all(map(observer.is_known_alive, holders)):
            texts = []
            for item, name in zip(items, names, strict=True):
                kind, _, number = item.partition("-")
                texts.append(f"{_ITEM_TEXTS[kind].format(number)} is computed by {observer.last_seen(name)}")
            raise HeldByOthers(*texts)

    def unstable_files_error(self, lane: int) -> StorageError:
        """Return the error for files that keep changing. Raises JobEnded if that is why."""
        require_active(self.setup.folder, self.job, self.output)
        return StorageError(
            f"{self.paths.directory}: files of lane {lane} keep changing while they are read. Check the disk."
        )

    def reopen_output(self) -> RawFile:
        """Open the output again: on a network file system, a file that was opened earlier may show stale data."""
        return RawFile(self.paths.output, self.output.file.label, write=True)

    def results(self, journal: Journal) -> OutputResults:
        """Return the destination of finished rows, which writes them to the output and to ``journal``."""
        sink = self.output.through(PagedFile(self.output.file, journal))
        zeroing = zeroing_sink(sink, self.plan.problem, self.setup.inputs)
        watched = watched_sink(zeroing, self.plan.problem, self.setup.inputs, self.setup.note)
        return OutputResults.of_plan(self.plan, watched)

    def committed_output(self, records: list[LaneRecord]) -> CommittedOutput:
        """Return the parts of the output that the journals of ``records`` say were committed."""
        extents = (extent for record in records for extent in record.journals)
        return CommittedOutput(extents, self.paths.journal, self.output.place)


class _EndDetector(AbstractContextManager[None]):
    """The context of ``OpenJob.detecting_end``. It is a class for the same reason as ``as_storage_error``."""

    def __init__(self, opened: OpenJob) -> None:
        self._opened = opened

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, OSError):
            require_active(self._opened.setup.folder, self._opened.job, self._opened.output)
