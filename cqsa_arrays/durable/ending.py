"""End a job: publish its output or drop it, and remove its files."""

from __future__ import annotations

import logging
import os
import secrets
from collections.abc import Iterator
from contextlib import suppress
from typing import Never

from ..compat import format1
from ..storage import PART_SUFFIX, OutputFile, describe
from ..storage.zarr import output as zarr_output
from ..system.disks import remove_if_present, sync_directory
from ..system.errors import START_OVER, ArgumentError, StorageError, as_storage_error
from .claims import BEAT_S, STALE_S, Observer, read_worker
from .folder import JOB_FILE, KEY, LEDGER, LEFTOVER_FILE, WORKER, JobFolder, JobPaths, remove_files
from .job_record import JobRecord, read_job_record
from .record_file import GONE, exists_now, link_once, read_record
from .state_files import remove_states
from .stop import Stop
from .waiting import FOR_WORKER, NameWait, Wait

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
    """Whether ``output`` only waits for its final name. Its ordered copy may have taken its place."""
    return output.file.is_at(paths.finished) or (os.path.exists(paths.finished) and not output.file.is_at(paths.output))


def require_active(folder: JobFolder, job: JobRecord, output: OutputFile, *, waits: bool = True) -> None:
    """Raise JobEnded if another process has finished the job, StorageError if the job was moved, dropped or removed.

    By default it ``waits`` for names that a network file system may not show yet.
    """
    paths, wait = job.paths(folder), NameWait(folder.out, job.paths(folder).output)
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
                f"{folder.path}: removed or replaced while the job was running. Its committed work is lost: begin the"
                " job again."
            )


def publish_output(folder: JobFolder, job: JobRecord, *, overwrite: bool) -> None:
    """Rename the output, which is complete and synced, to its final name. Raises JobEnded if that was done already.

    The output is renamed to "finished" first. This can succeed only once, even if other processes finish or drop the
    job at the same time.
    """
    paths = job.paths(folder)
    if not overwrite and os.path.lexists(folder.out) and not was_finished(folder.out, job):
        raise StorageError(f"{folder.out} has appeared meanwhile. Move it away, and resume the job.")
    try:
        os.rename(paths.output, paths.finished)
    except FileNotFoundError:
        if not exists_now(paths.finished):
            if exists_now(folder.out) and was_finished(folder.out, job):
                raise JobEnded from None
            raise StorageError(f"{folder.out}: the job was dropped by another process.") from None
    try:
        if "skipping" in job.problem and exists_now(paths.ordered):
            _remove_part_link(folder, paths)
            with suppress(FileNotFoundError):  # another process was first
                os.replace(paths.ordered, paths.finished)
        if zarr_output.is_zarr_name(folder.out):
            _publish_store(folder, job, overwrite=overwrite)
        elif overwrite:
            os.replace(paths.finished, folder.out)
        elif not link_once(paths.finished, folder.out):
            raise StorageError(f"{folder.out} has appeared meanwhile. Move it away, and resume the job.")
        else:
            sync_directory(os.path.dirname(folder.out))  # sync the new name before the old one is removed
            remove_if_present(paths.finished)
    except FileNotFoundError:
        if not (exists_now(folder.out) and was_finished(folder.out, job)):
            raise StorageError(f"{folder.out}: the job was dropped by another process.") from None
    except OSError as error:
        if isinstance(error, StorageError):
            raise
        raise StorageError(f"{paths.finished} cannot be renamed to {folder.out}: {error.strerror}.") from error
    sync_directory(os.path.dirname(folder.out))


def _publish_store(folder: JobFolder, job: JobRecord, *, overwrite: bool) -> None:
    """Rename the Zarr store of a finished job to its final name, unless that was done already."""
    folder.refresh()
    try:
        if not zarr_output.publish_store(job.paths(folder).directory, folder.out, overwrite=overwrite):
            raise StorageError(f"{folder.out} has appeared meanwhile. Move it away, and resume the job.")
    except OSError as error:
        if error.errno not in GONE:
            raise
        folder.refresh()
        if not was_finished(folder.out, job):
            raise StorageError(f"{folder.out} was finished, and then moved or removed. ", START_OVER) from None


def remove_job(folder: JobFolder, job: JobRecord) -> None:
    """Remove a finished or dropped job. Any process may do so, and repeat it."""
    paths = job.paths(folder)
    with as_storage_error(f"{folder.path}: cannot be removed"):
        if paths.scratch != paths.directory:  # first, because only the record says where they are
            remove_states(paths.scratch, job.key)
        # Fails if another process was first: a job's directory is removed before the next job can begin.
        with suppress(FileNotFoundError, NotADirectoryError):
            os.rename(folder.record, paths.ended)
        _remove_part_link(folder, paths)
        remove_job_directory(paths.directory)
        remove_unused_folder(folder, Observer(folder.path))


def remove_job_directory(directory: str) -> None:
    """Remove a job's directory, renaming it first so that paused processes can no longer use any file in it."""
    gone = f"{directory.removesuffix('.new')}.gone"
    with suppress(FileNotFoundError, NotADirectoryError):
        os.rename(directory, gone)
    remove_files(gone, JOB_FILE)


def remove_other_jobs(folder: JobFolder, own: str = "") -> bool:
    """Remove all job directories except ``own``; if one of them has become the job, return False and remove none.

    Their records are renamed first, so that none of them can become the job after the check.
    """
    others = [directory for directory in folder.directories() if directory != own]
    for directory in others:
        _void(JobPaths(directory))
    if exists_now(folder.record):
        return False
    for directory in (*others, *folder.directories(".new")):
        _remove_part_link(folder, JobPaths(directory))
        remove_job_directory(directory)
    return True


def withdraw(folder: JobFolder, paths: JobPaths) -> None:
    """Remove the directory of a job that could not be begun, unless it has become the job after all.

    A link that has reported an error may exist, and other workers may have committed work since.
    """
    _void(paths)
    job = read_job_record(folder) if exists_now(folder.record) else None
    if job is None or job.key != paths.key:
        remove_job_directory(paths.directory)


def _void(paths: JobPaths) -> None:
    """Keep a directory from becoming the job. If it is the job already, it stays so."""
    with suppress(FileNotFoundError, NotADirectoryError):
        os.rename(paths.record, paths.void)


def remove_unused_folder(folder: JobFolder, observer: Observer) -> None:
    """Remove the folder if it holds no job and no worker that ``observer`` takes for alive."""
    try:
        names = os.listdir(folder.path)
    except FileNotFoundError:
        return
    _remove_ended_jobs(folder)
    for name in names:
        if (found := WORKER.fullmatch(name)) and observer.is_gone(found[1]):
            remove_if_present(os.path.join(folder.path, name))
    is_used = any(name in ("job", LEDGER) or WORKER.fullmatch(name) for name in folder.names())
    if not (is_used or folder.directories()):
        remove_files(folder.path, LEFTOVER_FILE)


def _remove_ended_jobs(folder: JobFolder) -> None:
    """Remove the directories of ended jobs, even if a paused process still has one open."""
    for directory in folder.directories():
        if os.path.exists(JobPaths(directory).ended):
            _remove_part_link(folder, JobPaths(directory))
            remove_job_directory(directory)
    for directory in folder.directories(".gone"):
        remove_files(directory, JOB_FILE)


def _remove_part_link(folder: JobFolder, paths: JobPaths) -> None:
    """Remove ``out.h5.part`` if it is a link to this job's output, not another file of that name."""
    part = folder.out + PART_SUFFIX
    for own in (paths.output, paths.finished, paths.dropped, folder.out):
        with suppress(FileNotFoundError):
            if os.path.samefile(own, part):
                os.remove(part)
                return


def remove_remains(folder: JobFolder) -> None:
    """Remove the files of runs that were killed before a job began, or after its output was published."""
    if folder.exists or not os.path.isdir(folder.path):
        return
    _remove_ended_jobs(folder)
    if any(live_workers(folder, Observer(folder.path))):
        return  # another process is beginning a job
    if remove_other_jobs(folder):
        remove_unused_folder(folder, Observer(folder.path))


def raise_no_job(folder: JobFolder) -> Never:
    """Raise JobEnded if the output is published and its job gone, ArgumentError if there is no such output."""
    if not exists_now(folder.out):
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
    if folder.is_old:
        format1.discard(folder, stop)
    require_idle(folder, stop, "restart", "True")
    try:
        job = read_job_record(folder)
    except StorageError as error:
        logger.info("dropping a job whose record cannot be read: %s", error)
        _remove_record(folder, "")
        job = None
    if job is None:
        remove_remains(folder)
        return
    paths = job.paths(folder)
    with suppress(FileNotFoundError):
        os.rename(paths.output, paths.dropped)
    if os.path.exists(paths.finished) and (not zarr_output.is_zarr_name(folder.out) or exists_now(paths.store)):
        with suppress(JobEnded):
            publish_output(folder, job, overwrite=overwrite or job.overwrite)
    if not os.path.isdir(paths.directory):
        _remove_record(folder, job.key)  # the job's directory was removed by hand
    remove_job(folder, job)


def _remove_record(folder: JobFolder, key: str) -> None:
    """Remove the record of the job with this key ("": an unreadable record), but never that of a later job."""
    aside = f"{folder.record}.new-{secrets.token_hex(4)}"
    with suppress(FileNotFoundError):
        os.rename(folder.record, aside)
        try:
            found = read_record(aside).text("key", KEY)
        except StorageError:
            found = ""
        if found != key:
            link_once(aside, folder.record)
        remove_if_present(aside)


def require_idle(folder: JobFolder, stop: Stop, argument: str, found: str, own: str = "") -> None:
    """Raise ArgumentError if a worker other than ``own`` works on the job. Takes up to STALE_S + 2 BEAT_S seconds."""
    observer, wait = Observer(folder.path), Wait(folder.out, FOR_WORKER)
    while alive := [name for name in live_workers(folder, observer) if name != own]:
        stop.check()
        for name in filter(observer.is_known_alive, alive):
            with suppress(FileNotFoundError):
                who = read_worker(folder.path, name)[0] or "another process"
                what = f"{found} for {folder.out}, which {who} computes"
                raise ArgumentError(argument, what, "a job that is not running", "Stop that process first.")
        if wait.elapsed_s > STALE_S + 2 * BEAT_S:
            return
        wait.sleep()


def live_workers(folder: JobFolder, observer: Observer) -> Iterator[str]:
    """The names of the workers that are not known to be gone."""
    for name in folder.names():
        if (found := WORKER.fullmatch(name)) and not observer.is_gone(found[1]):
            yield found[1]
