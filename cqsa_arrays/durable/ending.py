"""End a job or a call of several passes: publish its output or drop it, and remove its files."""

from __future__ import annotations

import logging
import os
import re
import secrets
import shutil
from contextlib import suppress
from glob import escape, glob
from typing import Never

from ..storage import PART_SUFFIX, OutputFile, describe
from ..storage.base.output_names import JOB_SUFFIX, PASSES_SUFFIX
from ..storage.writing import zarr_output
from ..storage.writing.partfile import is_taken
from ..system.binary_tables import NAME as TABLE_NAME
from ..system.disks import remove_if_present, sync_directory
from ..system.errors import START_OVER, ArgumentError, StorageError, as_storage_error
from ..system.platforms import host
from . import format1
from .records.call_record import read_passes, record_path
from .records.folder import JOB_FILE, KEY, LEDGER, LEFTOVER_FILE, NAME, WORKER, JobFolder, JobPaths, remove_files
from .records.job_record import JobRecord, read_job_record
from .records.record_file import GONE, exists_now, link_once, read_record
from .records.state_files import remove_states
from .workers.claims import BEAT_S, STALE_S, Observer
from .workers.stop import Stop
from .workers.waiting import FOR_WORKER, NameWait, Wait

logger = logging.getLogger("cqsa_arrays")


class JobEnded(Exception):
    """The job that this process works on has been finished by another one."""


def was_finished(out: str, job: JobRecord) -> bool:
    """Whether the file ``out`` is the finished output of the job."""
    if not (os.path.isfile(out) or os.path.isdir(out)):
        return False
    try:
        return describe(out, locking=job.locking).attributes.get("job") == job.mark
    except (StorageError, FileNotFoundError):  # another file, or a store that is being replaced
        return False


def is_complete(paths: JobPaths, output: OutputFile) -> bool:
    """Whether ``output`` lacks only its final name. In a sorted job, the ordered copy may have replaced it."""
    return output.file.is_at(paths.finished) or (os.path.exists(paths.finished) and not output.file.is_at(paths.output))


def require_active(folder: JobFolder, job: JobRecord, output: OutputFile, *, waits: bool = True) -> None:
    """Raise JobEnded if another process has finished the job, StorageError if the job was moved, dropped or removed.

    With ``waits``, first wait for missing names, which a network file system may not show yet.
    """
    paths = job.paths(folder)
    wait = NameWait(folder.out, paths.output)
    if os.path.exists(paths.moved(job.moves + 1)):
        raise StorageError(f"{folder.out}: the job was moved to another device by another process.")
    while not (output.file.is_at(paths.output) and exists_now(folder.record)):
        folder.refresh()
        if is_complete(paths, output) or was_finished(folder.out, job):
            raise JobEnded
        if os.path.exists(paths.dropped):
            raise StorageError(f"{folder.out}: the job was dropped by another process.")
        if not (waits and output.file.is_linked and wait.goes_on()):
            raise StorageError(
                f"{folder.path} was removed or replaced while the job ran. Its committed work is lost: begin the"
                " job again."
            )


def publish_output(folder: JobFolder, job: JobRecord, *, overwrite: bool) -> None:
    """Rename the output, which is complete and synced, to its final name. Raises JobEnded if that was done already.

    The output is renamed to "finished" first. This can succeed only once, even if other processes finish or drop the
    job at the same time.
    """
    paths = job.paths(folder)
    appeared_message = (
        f"{folder.out} was created by something else while the job ran. Move it away, and resume the job."
    )
    if not overwrite and is_taken(folder.out) and not was_finished(folder.out, job):
        raise StorageError(appeared_message)
    # If the output has neither name, another process has published or dropped it.
    if not (rename_if_present(paths.output, paths.finished) or exists_now(paths.finished)):
        _require_published(folder, job)
        raise JobEnded
    with as_storage_error(f"{paths.finished} cannot be renamed to {folder.out}"):
        try:
            if "skipping" in job.problem and exists_now(paths.ordered):  # a sorted job publishes its ordered copy
                _remove_part_link(folder, paths)
                with suppress(FileNotFoundError):  # another process was first
                    host.replace(paths.ordered, paths.finished)
            if zarr_output.is_zarr_name(folder.out):
                if not _publish_store(folder, job, overwrite=overwrite):
                    raise StorageError(appeared_message)
            elif overwrite:
                host.inherit_permissions(paths.finished, folder.out)
                host.replace(paths.finished, folder.out)
            elif link_once(paths.finished, folder.out):  # unlike a rename, a link never replaces a file
                sync_directory(os.path.dirname(folder.out))  # sync the new name before the old one is removed
                remove_if_present(paths.finished)
            else:
                raise StorageError(appeared_message)
        except FileNotFoundError:  # another process has taken "finished"
            _require_published(folder, job)
    sync_directory(os.path.dirname(folder.out))


def _require_published(folder: JobFolder, job: JobRecord) -> None:
    """For a job whose output is gone: raise StorageError unless another process has published it."""
    if not (exists_now(folder.out) and was_finished(folder.out, job)):
        raise StorageError(f"{folder.out}: the job was dropped by another process.") from None


def _publish_store(folder: JobFolder, job: JobRecord, *, overwrite: bool) -> bool:
    """Rename the Zarr store of a finished job, unless that was done already. Return False if its name is taken."""
    folder.refresh()
    try:
        return zarr_output.publish_store(job.paths(folder).directory, folder.out, overwrite=overwrite)
    except OSError as error:
        if error.errno not in GONE:
            raise
    folder.refresh()
    if not was_finished(folder.out, job):
        raise StorageError(f"{folder.out} was finished, and then moved or removed. ", START_OVER)
    return True


def rename_if_present(source: str, target: str) -> bool:
    """Rename a file or directory. Return False if it is gone: another process was first, or the reply was lost."""
    with suppress(FileNotFoundError, NotADirectoryError):
        host.rename(source, target)
        return True
    return False


def remove_job(folder: JobFolder, job: JobRecord) -> None:
    """Remove a finished or dropped job. Any process may do so, any number of times."""
    paths = job.paths(folder)
    with as_storage_error(f"{folder.path} cannot be removed"):
        if job.owns_scratch_states(folder):  # first, because only the record says where the states are
            remove_states(paths.scratch, job.key)
        # Fails if another process was first: a job's directory is removed before the next job can begin.
        rename_if_present(folder.record, paths.ended)
        _remove_ended_directory(folder, paths)
        remove_unused_folder(Observer(folder))


def _remove_ended_directory(folder: JobFolder, paths: JobPaths) -> None:
    """Remove the directory of an ended job.

    On Windows it stays while another worker has one of its files open. That worker removes it when it leaves.
    """
    try:
        _remove_directory(folder, paths)
    except OSError as error:
        if not host.is_held_open(error):
            raise


def _remove_directory(folder: JobFolder, paths: JobPaths) -> None:
    """Remove a job's directory, renaming it first so that paused processes can no longer use any file in it."""
    _remove_part_link(folder, paths)
    gone = f"{paths.directory.removesuffix('.new')}.gone"
    rename_if_present(paths.directory, gone)
    remove_files(gone, JOB_FILE)


def remove_other_jobs(folder: JobFolder, own: str = "") -> bool:
    """Remove all job directories except ``own``; if one of them has become the job, return False and remove none.

    Their records are renamed first, so that none of them can become the job after the check. A directory that
    has become the job already is not affected: the folder has its own link to the record.
    """
    others = [JobPaths(directory) for directory in folder.directories() if directory != own]
    for paths in others:
        rename_if_present(paths.record, paths.void)
    if exists_now(folder.record):
        return False
    for paths in (*others, *map(JobPaths, folder.directories(".new"))):
        _remove_directory(folder, paths)
    return True


def withdraw(folder: JobFolder, paths: JobPaths) -> None:
    """Remove the directory of a job that could not be begun, unless it has become the job after all.

    A link that has reported an error may exist, and other workers may have committed work since.
    """
    remove_files(f"{paths.directory}.new", JOB_FILE)
    rename_if_present(paths.record, paths.void)
    job = read_job_record(folder) if exists_now(folder.record) else None
    if job is None or job.key != paths.key:
        _remove_directory(folder, paths)


def remove_unused_folder(observer: Observer) -> None:
    """Remove the observer's folder if it holds no job and no worker that may be alive."""
    folder = observer.folder
    _remove_ended_jobs(folder)
    for name in folder.names():
        if (match := WORKER.fullmatch(name)) and observer.is_gone(match[1]):
            remove_if_present(os.path.join(folder.path, name))
    is_used = any(name in ("job", LEDGER) or WORKER.fullmatch(name) for name in folder.names())
    if not (is_used or folder.directories()):
        remove_files(folder.path, LEFTOVER_FILE)


def _remove_ended_jobs(folder: JobFolder) -> None:
    """Remove the directories of ended jobs, even if a paused process still has one open."""
    for paths in map(JobPaths, folder.directories()):
        if os.path.exists(paths.ended):
            _remove_ended_directory(folder, paths)
    for directory in folder.directories(".gone"):
        remove_files(directory, JOB_FILE)


def _remove_part_link(folder: JobFolder, paths: JobPaths) -> None:
    """Remove ``out.h5.part`` if it is a link to this job's output, not another file of that name."""
    part = folder.out + PART_SUFFIX
    for output_path in (paths.output, paths.finished, paths.dropped, folder.out):
        with suppress(FileNotFoundError):
            if os.path.samefile(output_path, part):
                host.remove(part)
                return


def remove_remains(folder: JobFolder) -> None:
    """Remove the files of runs that were killed before a job began, or after its output was published."""
    if folder.exists or not os.path.isdir(folder.path):
        return
    _remove_ended_jobs(folder)
    if Observer(folder).live_workers():  # a live worker is beginning a job
        return
    if remove_other_jobs(folder):
        remove_unused_folder(Observer(folder))


def raise_no_job(folder: JobFolder) -> Never:
    """Raise JobEnded if the output is published and its job gone, ArgumentError if there is no such output."""
    if not (exists_now(folder.out) and is_taken(folder.out)):
        folder.require()
    remove_remains(folder)
    raise JobEnded


def drop(folder: JobFolder, stop: Stop, *, overwrite: bool) -> None:
    """Remove an unfinished job in any state, but publish its output first if that is complete.

    Raises ArgumentError while a process works on the job.
    """
    if not os.path.isdir(folder.path):
        return
    folder.make()  # raises an error if the folder holds other files
    if folder.is_old:  # a job of format 1
        format1.discard(folder, stop)
    require_idle(folder, stop, "restart", "True")
    try:
        job = read_job_record(folder)
    except StorageError as error:
        logger.info("dropping a job whose record cannot be read: %s", error)
        _remove_record(folder, key="")
        job = None
    if job is None:
        remove_remains(folder)
        return
    paths = job.paths(folder)
    rename_if_present(paths.output, paths.dropped)  # does nothing if the output has been renamed to "finished"
    # Publish a complete output. For a Zarr output, only while its store is still in the job's directory.
    if os.path.exists(paths.finished) and (not zarr_output.is_zarr_name(folder.out) or exists_now(paths.store)):
        with suppress(JobEnded):
            publish_output(folder, job, overwrite=overwrite or job.overwrite)
    if not os.path.isdir(paths.directory):
        _remove_record(folder, job.key)  # the job's directory was removed by hand
    remove_job(folder, job)


def _remove_record(folder: JobFolder, key: str) -> None:
    """Remove the record of the job with this key ("": an unreadable record), but never that of a later job."""
    # Move the record aside before reading it, and put it back if it belongs to another job.
    aside = f"{folder.record}.new-{secrets.token_hex(4)}"
    with suppress(FileNotFoundError):
        host.rename(folder.record, aside)
        try:
            stored_key = read_record(aside).text("key", KEY)
        except StorageError:
            stored_key = ""
        if stored_key != key:
            link_once(aside, folder.record)
        remove_if_present(aside)


def require_idle(folder: JobFolder, stop: Stop, argument: str, found: str, own: str = "") -> None:
    """Raise ArgumentError if a worker other than ``own`` works on the job. Takes up to STALE_S + 2 BEAT_S seconds.

    The error is about the caller's ``argument``, which has the value ``found``.
    """
    observer = Observer(folder)
    wait = Wait(folder.out, FOR_WORKER)
    while alive := [name for name in observer.live_workers() if name != own]:
        stop.check()
        for name in filter(observer.is_known_alive, alive):
            conflict = f"{found} for {folder.out}, which {observer.last_seen(name)} computes"
            expected = "a job that is not running"
            sentence = f"the job of {folder.out} is still being computed by {observer.last_seen(name)}"
            raise ArgumentError(argument, conflict, expected, "Stop that process first.", sentence=sentence)
        if wait.elapsed_s > STALE_S + 2 * BEAT_S:
            return
        wait.sleep()


def drop_call(out: str, stop: Stop, *, overwrite: bool) -> None:
    """Like ``drop``, for the job of ``out`` and any earlier passes. The record of the call may be damaged."""
    drop(JobFolder(out), stop, overwrite=overwrite)
    for jobs in jobs_of_calls(out).values():
        for job in jobs:
            drop(job, stop, overwrite=True)
    if os.path.isfile(record_path(out)):
        remove_if_present(record_path(out))
    remove_ended_passes(out)


def remove_ended_passes(out: str) -> None:
    """Remove the earlier passes that finished and dropped calls have left beside ``out``.

    Any process may do so at any time. The passes of an unfinished call stay, and so do files that no call has written.
    """
    folder = out + PASSES_SUFFIX
    if not os.path.isdir(folder):
        return
    with suppress(FileNotFoundError):  # another process was first
        record = read_passes(out)
        if record is not None and record.is_finished:
            # This cannot take the record of the next call, which removes the directory before it begins.
            host.rename(record_path(out), os.path.join(record.directory, "ended"))
            sync_directory(folder)
    # List first: a directory is made after its record, so if there is no record afterwards, all these are unused.
    calls = jobs_of_calls(out)
    if exists_now(record_path(out)):  # a call is unfinished, or has just begun
        return
    for directory, jobs in calls.items():
        for job in jobs:
            with suppress(StorageError):
                leftover = read_job_record(job)
                if leftover is not None:
                    remove_job(job, leftover)  # with its states in a scratch directory
        shutil.rmtree(directory, ignore_errors=True)
    _remove_unused_tables(out)
    remove_files(folder, re.compile(rf"(call|table-{TABLE_NAME})\.new-{NAME}"))  # temporary names


def _remove_unused_tables(out: str) -> None:
    """Remove the tables beside the record of a call, unless a call has begun meanwhile.

    Each is moved aside before the check. A call whose record appears after the check writes it again in ``join``.
    """
    for path in glob(JobPaths(escape(out + PASSES_SUFFIX)).table("[0-9a-f]" * 32)):
        aside = f"{path}.new-{secrets.token_hex(4)}"
        with suppress(FileNotFoundError):  # another process was first
            host.rename(path, aside)
            if exists_now(record_path(out)):
                host.replace(aside, path)
                sync_directory(out + PASSES_SUFFIX)
                return
            host.remove(aside)


def jobs_of_calls(out: str) -> dict[str, list[JobFolder]]:
    """The jobs of earlier passes, by the directory of their call."""
    calls = {}
    for directory in glob(f"{record_path(escape(out))}-{'[0-9a-f]' * 16}"):
        if not os.path.islink(directory):
            job_folders = glob(f"{escape(directory)}/pass-*{JOB_SUFFIX}")
            calls[directory] = [JobFolder(path.removesuffix(JOB_SUFFIX)) for path in job_folders]
    return calls
