"""Run a job: begin or resume it, run its free lanes, and finish the output when all are done."""

from __future__ import annotations

import os
import secrets
import shutil
from contextlib import ExitStack, closing, suppress
from dataclasses import replace

from ..storage import RawFile, check_target
from ..storage.zarr import output as zarr_output
from ..system.disks import remove_if_present, sync_directory
from ..system.errors import START_OVER, ArgumentError, CqsaError, DeviceMemoryError, StorageError
from .call_record import drop_passes, other_job_error, remove_ended_passes, unfinished_passes
from .claims import Claims, Observer, Worker
from .ending import (
    JobEnded,
    drop,
    is_complete,
    live_workers,
    publish_output,
    raise_no_job,
    remove_job,
    remove_remains,
    remove_unused_folder,
)
from .finished import is_result_of
from .folder import JobFolder
from .job_record import read_job_record
from .lanes import NO_WORK, Ended, run_lanes
from .merge import last_checkpoints, merge_rows, merged_records
from .open_job import OpenJob
from .opening import open_job
from .record_file import GONE, damaged, exists_now, link_once
from .setup import Setup, Share
from .stop import Stop


def run_durable(setup: Setup, stop: Stop) -> Ended:
    """Begin or resume the job of ``setup``, run the lanes that no other process runs, and finish it if all are done.

    Does nothing if the output of the same problem and inputs exists already, unless it is to be overwritten. Raises
    JobStopped when ``stop`` asks for it. After this or any other error, the next run resumes from the last commit.
    """
    stop.check()
    folder = JobFolder(setup.out)
    folder.refuse_inputs(setup.output.inputs)
    try:
        _prepare_output_path(setup, folder, stop)
        return _join_job(setup, folder, stop)
    except JobEnded:
        return Ended(NO_WORK, _finishing(setup))
    except OSError as error:
        if _was_overtaken(setup, folder, error):
            return Ended(NO_WORK)
        if isinstance(error, CqsaError):
            raise
        remedy = (" ", START_OVER) if isinstance(error, FileNotFoundError) else ()
        raise StorageError(
            f"{error.filename or folder.path}: {error.strerror}. The job keeps its files there.", *remedy
        ) from error
    except ArgumentError:
        if setup.restart or setup.overwrite or folder.exists or not is_result_of(setup):
            raise
        return Ended(NO_WORK)
    except DeviceMemoryError as error:  # raised before anything is computed
        if setup.share != Share():  # others work on the job, or are about to begin
            raise
        return run_durable(begin_smaller(setup, error, stop), stop)


def _was_overtaken(setup: Setup, folder: JobFolder, error: OSError) -> bool:
    """Whether ``error`` only means that other processes have finished the job, and removed its files."""
    is_gone = any(getattr(one, "errno", None) in GONE for one in (error, error.__cause__))
    if setup.overwrite or setup.restart or (os.path.isdir(folder.path) and not is_gone):
        return False
    with suppress(OSError):  # the first error is the one to report
        folder.refresh()
    return is_result_of(setup)


def begin_smaller(setup: Setup, error: DeviceMemoryError, stop: Stop) -> Setup:
    """Drop the job, which does not fit the device, and return one that does. Raises ``error`` if work would be lost."""
    folder = JobFolder(setup.out)
    if not _is_new(folder) or any(live_workers(folder, Observer(folder.path))):
        raise error
    drop(folder, stop, overwrite=setup.overwrite)
    return replace(setup, plan=setup.smaller(setup.plan, error), restart=False, resumes=False)


def _finishing(setup: Setup) -> tuple[str, ...]:
    """Say who finishes a job that has ended for this process."""
    return () if os.path.exists(setup.out) else ("the final step is computed by another process",)


def _prepare_output_path(setup: Setup, folder: JobFolder, stop: Stop) -> None:
    """Drop an existing job if a restart was asked for. Raises ArgumentError if the output may not be created."""
    if setup.restart:
        check_target(setup.out, setup.output.inputs, overwrite=setup.overwrite, of_job=True)
        drop(folder, stop, overwrite=setup.overwrite)
        drop_passes(setup.out, stop)
    if setup.call is None:
        if unfinished_passes(setup.out):
            raise other_job_error(setup.out)
        remove_ended_passes(setup.out)
    if not folder.exists:
        if setup.resumes:
            raise_no_job(folder)
        if os.path.lexists(setup.out) and not setup.overwrite:
            remove_remains(folder)
        check_target(setup.out, setup.output.inputs, overwrite=setup.overwrite, of_job=True)


def _is_new(folder: JobFolder) -> bool:
    """Whether the job has no commits yet."""
    job = read_job_record(folder)
    if job is None:
        return True
    try:
        listing = job.paths(folder).list_files()
    except FileNotFoundError:  # another process has just finished or dropped it
        return False
    return not listing.done and not listing.checkpoints


def _join_job(setup: Setup, folder: JobFolder, stop: Stop) -> Ended:
    with ExitStack() as stack:
        observer = Observer(folder.path)
        stack.callback(remove_unused_folder, folder, observer)
        worker = stack.enter_context(Worker(folder))
        list(live_workers(folder, observer))  # start observing now: by the end, paused workers are known to be gone
        return _run_job(open_job(setup, folder, Claims(folder.path, worker, observer), stop, stack), stop)


def _run_job(opened: OpenJob, stop: Stop) -> Ended:
    with opened.detecting_end():
        done = _done_pairs(opened, stop)
        with closing(opened.setup.progress(done)) as progress:
            ended = replace(run_lanes(opened, stop, progress), plan=opened.plan)
    if ended.left or not opened.setup.share.finishes:
        return ended
    try:
        return replace(ended, others=_finish(opened, stop))
    except JobEnded:
        return replace(ended, others=_finishing(opened.setup))


def _done_pairs(opened: OpenJob, stop: Stop) -> int:
    """The number of visible (query, key) pairs committed by all lanes."""
    listing, pairs = opened.paths.list_files(), 0
    for lane in {*listing.done, *listing.checkpoints}:
        stop.check()
        if lane < opened.plan.lanes:
            pairs += opened.newest_checkpoint(lane, listing).pairs
    return pairs


def _finish(opened: OpenJob, stop: Stop) -> tuple[str, ...]:
    """Assemble and publish the output. If other processes do so, return descriptions of them instead."""
    if not is_complete(opened.paths, opened.output) and (others := merge_rows(opened, stop)):
        return others
    claimed, others = opened.claim_next(lambda _: ["finish"], stop)
    if claimed is None:
        return others
    if not is_complete(opened.paths, opened.output):
        with opened.detecting_end():
            _assemble_output(opened, stop)
            result = _in_order(opened)
            if zarr_output.is_zarr_name(opened.folder.out):
                zarr_output.write_store(result, opened.paths.directory, stop.check)
    publish_output(opened.folder, opened.job, overwrite=opened.setup.overwrite or opened.job.overwrite)
    opened.setup.mark_published()
    remove_job(opened.folder, opened.job)
    return ()


def _assemble_output(opened: OpenJob, stop: Stop) -> None:
    """Write the border pages, verify all pages, and sync the output. May be repeated after a crash."""
    plan, output, listing = opened.plan, opened.output, opened.list_files()
    pages = opened.committed_output([*last_checkpoints(opened, listing, stop), *merged_records(opened, listing)])
    if pages.size_bytes != (expected := sum(len(rows.place) for rows in output.data_sets)):
        raise damaged(opened.paths.directory, f"its lanes have written {pages.size_bytes} of {expected} bytes")
    output.sync()
    with closing(opened.reopen_output()) as output_now:
        pages.check(output_now, plan.chosen.residency.threads, stop.check)
        pages.compose(output_now, os.fstat(output_now.descriptor).st_size, stop.check)
        opened.setup.watch.check()
        output_now.sync()


def _in_order(opened: OpenJob) -> str:
    """Return the path of the assembled output in the caller's order. Sorted rows stay: commits have their checksums."""
    paths, order = opened.paths, opened.plan.problem.order
    if order is None:
        return paths.output
    if not exists_now(paths.ordered):
        copy = f"{paths.ordered}.new-{secrets.token_hex(4)}"
        try:
            shutil.copy(paths.output, copy)
            with closing(RawFile(copy, opened.output.file.label, write=True)) as file:
                order.restore_file(opened.output, file)
                file.sync()
            link_once(copy, paths.ordered)
        finally:
            remove_if_present(copy)
    sync_directory(paths.directory)
    return paths.ordered
