"""Store the order of the points and the near keys with a job, so that other processes need not search again."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

from ...planner import Plan
from ...skipping.search.findings_file import file_checksum
from ...skipping.verdict import VERSION, WINDOW
from ...system.atomic_files import new_file
from ...system.errors import OR_START_OVER, StorageError
from ...system.platforms import host
from ..workers.attempt import newest_checkpoint_now
from .folder import JobFolder, JobPaths, list_files
from .job_record import JobRecord


def store_findings(paths: JobPaths, plan: Plan) -> None:
    """Write the findings of the plan's search, unless it has none or the file is intact. Raises OSError.

    All processes write the same bytes, and the job's record has their checksum. So any of them may replace the file.
    """
    verdict = plan.problem.skipping
    if verdict is None or verdict.findings is None or _is_intact(paths, verdict.checksum):
        return
    with new_file(paths.findings, sync=True) as descriptor, open(descriptor, "wb", closefd=False) as file:
        verdict.findings.write(file)


def begins_afresh(folder: JobFolder, job: JobRecord) -> bool:
    """Whether a new job replaces this one: it has lost the findings of an earlier search, and has committed nothing."""
    stored = job.problem.get("skipping")
    if not isinstance(stored, dict) or stored.get("version") not in range(VERSION) or not _has_lost(folder, job):
        return False
    try:
        return not _has_committed_pairs(job.paths(folder))
    except FileNotFoundError:  # the job has just committed or ended
        return False


def require_findings(folder: JobFolder, job: JobRecord, plan: Plan) -> None:
    """Raise StorageError if the job has lost its findings, and the search of ``plan`` has not found them again."""
    verdict = plan.problem.skipping
    is_repeated = verdict is not None and verdict.to_dict() == job.problem.get("skipping")
    if not is_repeated and _has_lost(folder, job):
        raise StorageError(
            f"{job.paths(folder).findings}: the job's list of near keys is missing or damaged, and a new search does"
            f" not find the same. Put the file back, or finish the job with cqsa_arrays {job.package} and the inputs"
            " that it began with. ", OR_START_OVER,
        )  # fmt: skip


def _has_lost(folder: JobFolder, job: JobRecord) -> bool:
    """Whether the job has stored findings that are no longer intact. Those without a version have stored none."""
    stored = job.problem.get("skipping")
    if not isinstance(stored, dict) or "version" not in stored or stored.get("method") == WINDOW:
        return False
    return not _is_intact(job.paths(folder), stored.get("checksum"))


def _has_committed_pairs(paths: JobPaths) -> bool:
    """Whether any lane has committed work. One that was stopped at once has a checkpoint without any."""
    list_again = partial(list_files, paths.directory)
    listing = list_again()
    lanes = sorted({*listing.done, *listing.checkpoints})
    records = (newest_checkpoint_now(paths, None, lane, listing, list_again) for lane in lanes)
    return any(record is None or record.last.pairs > 0 for record in records)


def _is_intact(paths: JobPaths, checksum: object) -> bool:
    with suppress(OSError), open(paths.findings, "rb", opener=host.open_file) as stored:
        return file_checksum(stored) == checksum
    return False
