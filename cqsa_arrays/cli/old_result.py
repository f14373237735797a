"""Keep a command from exiting with 0 while its output still holds the result that another process will replace."""

from __future__ import annotations

import logging
import os
import time
from dataclasses import replace

from ..calls.request import Request
from ..calls.resumable.share import processes
from ..calls.run import work_on
from ..durable import Ended, JobFolder, JobRecord, Share, Stop, stopped_by
from ..durable.ending import was_finished
from ..durable.records.call_record import unfinished_passes
from ..durable.records.job_record import read_job_record
from ..durable.workers.claims import Observer
from ..durable.workers.free_lanes import NO_WORK
from ..planner import Plan
from ..storage import target_of
from ..storage.writing.partfile import is_taken
from ..system.errors import JobStopped

logger = logging.getLogger("cqsa_arrays")
POLL_S = 0.25


def job_to_wait_for(out: str, ended: Ended) -> JobRecord | None:
    """Return the job that a run has left to another process, if it has one lane and an old file has its name.

    The workers of a job with several lanes are meant to leave as soon as none is free.
    """
    out = target_of(out)
    if not ended.others or not is_taken(out):
        return None
    passes = unfinished_passes(out)
    if passes is not None and any(size.lanes > 1 for size in passes.sizes):
        return None
    job = read_job_record(JobFolder(out))
    return job if job is not None and job.lanes == 1 else None


def wait_or_take_over(request: Request, ended: Ended, plan: Plan, stop: Stop) -> tuple[Ended, Plan]:
    """Go on after ``work_on``, until there is no ``job_to_wait_for``. Raises JobStopped if ``stop`` asks for it."""
    out = target_of(request.out)
    logger.warning("%s still holds an old result, and %s. Waiting for that process", request.out, processes(ended))
    folder = JobFolder(out)
    old_inode = _inode_of(out)
    # The job knows that it may overwrite. Without these options, the request cannot compute a finished job again.
    request = replace(request, options=replace(request.options, overwrite=False, restart=False))
    while (job := job_to_wait_for(out, ended)) is not None:
        _wait_for_workers(folder, job, stop)
        folder.refresh()
        # A new run would not recognize every result, such as that of an input behind a symbolic link.
        if not folder.exists and _inode_of(out) != old_inode and was_finished(out, job):
            return Ended(NO_WORK), plan
        ended, plan = work_on(request, Share(), stop)
    return ended, plan


def _wait_for_workers(folder: JobFolder, job: JobRecord, stop: Stop) -> None:
    """Sleep until the job has ended or has no worker left. This process is none, so others do not wait for it."""
    stop.worked = True  # waiting counts against the time limit
    observer = Observer(folder)
    with stopped_by(stop.signals, stop):
        while True:
            time.sleep(POLL_S)
            if not os.path.isdir(job.paths(folder).directory) or not observer.live_workers():
                return
            reason = stop.reason_within(0.0)
            if reason:
                raise JobStopped(reason)


def _inode_of(path: str) -> int | None:
    try:
        return os.stat(path).st_ino
    except FileNotFoundError:
        return None
