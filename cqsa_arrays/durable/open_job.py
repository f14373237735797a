"""An open job: what this process sees of its files and of the other workers."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from ..engine import OutputResults
from ..planner import Plan
from ..storage import OutputFile, RawFile
from ..system.errors import StorageError
from .attempt import newest_checkpoint_now
from .claims import Claims, holder, read_worker
from .committed import CommittedOutput
from .ending import require_active
from .folder import JobFolder, JobPaths, Listing
from .job_record import JobRecord
from .journal import Journal, PagedFile
from .lane_record import LaneRecord
from .record_file import refresh_names
from .setup import Setup
from .stop import Stop
from .waiting import FOR_WORKER, Wait


@dataclass(frozen=True, slots=True)
class OpenJob:
    """A job that this process works on."""

    setup: Setup
    folder: JobFolder
    paths: JobPaths
    claims: Claims
    output: OutputFile
    job: JobRecord
    plan: Plan

    def list_files(self) -> Listing:
        """List the files of the job. Raises JobEnded if another process has finished it."""
        with self.detecting_end():
            return self.paths.list_files()

    def list_afresh(self) -> Listing:
        """Like ``list_files``, but never from the cache of a network file system."""
        refresh_names(self.paths.directory)
        return self.list_files()

    def require_active(self) -> None:
        """Raise JobEnded if another process has finished the job, StorageError if it was moved or dropped."""
        require_active(self.folder, self.job, self.output)

    @contextmanager
    def detecting_end(self) -> Iterator[None]:
        """Raise JobEnded instead of an OSError that occurs because another process has finished the job."""
        try:
            yield
        except OSError:
            self.require_active()
            raise

    def claim_next(
        self, left: Callable[[Listing], list[str]], stop: Stop
    ) -> tuple[tuple[str, int] | None, tuple[str, ...]]:
        """Claim the first free item of those that are ``left``; return it with the number of the claim.

        Return None instead if nothing is left, or if live workers hold the rest, which the second value describes.
        """
        wait = Wait(self.setup.name, FOR_WORKER)
        while True:
            stop.check()
            listing = self.list_files()
            if not (items := left(listing)):
                return None, ()
            with self.detecting_end():
                mine = next((item for item in items if self.claims.take(item, listing)), None)
            if mine is not None:
                return (mine, listing.claims.get(mine, 0) + 1), ()
            if (others := self.others(items, listing)) is not None:
                return None, others
            wait.sleep()

    def others(self, items: list[str], listing: Listing) -> tuple[str, ...] | None:
        """Describe the workers that have claimed all ``items``; None until all of them are known to be alive."""
        names = {item: holder(self.claims.directory, item, listing.claims.get(item, 1)) for item in items}
        holders, observer = set(names.values()), self.claims.observer
        if self.claims.worker.name in holders or any(map(observer.is_gone, holders)):
            return None
        if not all(map(observer.is_known_alive, holders)):
            return None
        found = []
        for item, name in names.items():
            with suppress(FileNotFoundError):
                who = read_worker(self.folder.path, name)[0] or "another process"
                found.append(f"{_described(item)} is computed by {who}")
        return tuple(found) or None  # they have ended since

    def newest_checkpoint(self, lane: int, listing: Listing | None = None) -> LaneRecord:
        """The newest checkpoint of a lane. If it is removed meanwhile, there is a newer one: look again."""
        found = newest_checkpoint_now(self.paths, self.plan, lane, listing or self.list_afresh(), self.list_afresh)
        if found is None:
            raise self.unstable_files_error(lane)
        return found

    def unstable_files_error(self, lane: int) -> StorageError:
        """Return the error for files that keep changing. Raises JobEnded if that is why."""
        self.require_active()
        return StorageError(
            f"{self.paths.directory}: files of lane {lane} keep changing while they are read. Check the disk."
        )

    def reopen_output(self) -> RawFile:
        """Open the output again: on a network file system, a file that was opened earlier may show stale data."""
        return RawFile(self.paths.output, self.output.file.label, write=True)

    def results(self, journal: Journal) -> OutputResults:
        """Return the destination of finished rows, which writes them to the output and to ``journal``."""
        return OutputResults.of_plan(self.plan, self.output.through(PagedFile(self.output.file, journal)))

    def committed_output(self, records: list[LaneRecord]) -> CommittedOutput:
        """Return the parts of the output that the journals of ``records`` say were committed."""
        extents = (extent for record in records for extent in record.journals)
        return CommittedOutput(extents, self.paths.journal, self.output.place)


def _described(item: str) -> str:
    """Say what the claim of ``item`` stands for."""
    kind, _, number = item.partition("-")
    return {"finish": "the final step", "merge": f"part {number} of the final step"}.get(kind, f"lane {number}")
