"""Run a job: begin or resume it, run its free lanes, and finish the output when all are done."""

from __future__ import annotations

import os
import secrets
from contextlib import ExitStack, closing, nullcontext, suppress
from dataclasses import replace

from ..engine.hidden_queries import HiddenRows
from ..storage import RawFile
from ..storage.arguments.changes import releasing_idle_files
from ..storage.writing import zarr_output
from ..storage.writing.partfile import is_taken
from ..system.disks import copy_file, remove_if_present, sync_directory
from ..system.errors import ArgumentError, CqsaError, DeviceMemoryError
from . import ending
from .ending import JobEnded, is_complete, publish_output, remove_job
from .open_job import HeldByOthers, OpenJob
from .opening import open_job
from .provenance.finished import is_result_of, refuse_other_result
from .records.call_record import other_job_error, unfinished_passes
from .records.folder import Listing, list_files
from .records.job_record import read_job_record
from .records.record_file import GONE, damaged, exists_now, failed, link_once
from .restart import restart
from .setup import Setup, Share
from .workers.attempt import newest_checkpoint_now, read_checkpoint
from .workers.claims import Observer, Worker
from .workers.free_lanes import NO_WORK, Ended, claim_and_run_lanes
from .workers.merge import last_checkpoints, merge_rows
from .workers.stop import Stop


def run_durable(setup: Setup, stop: Stop) -> Ended:
    """Begin or resume the job of ``setup``, run the lanes that no other process runs, and finish it if all are done.

    Does nothing if the output of the same problem and inputs exists already, unless it is to be overwritten. Raises
    JobStopped when ``stop`` asks for it. After this or any other error, the next run resumes from the last commit.
    """
    stop.check()
    setup.folder.refuse_inputs(setup.output.inputs)
    try:
        _prepare_output_path(setup, stop)
        return _join_job(setup, stop)
    except JobEnded:
        return Ended(NO_WORK, _who_finishes(setup))
    except OSError as error:
        if _was_overtaken(setup, error):  # other processes have finished the job, and removed its files
            return Ended(NO_WORK)
        if isinstance(error, CqsaError):  # it has a message for the user already
            raise
        raise failed(error.filename or setup.folder.path, error) from error
    except ArgumentError:
        # The output may exist already because it is the result of this very job. That is a success.
        if setup.restart or setup.overwrite or setup.folder.exists:
            raise
        if not is_result_of(setup):
            refuse_other_result(setup)
            raise
        return Ended(NO_WORK)
    except DeviceMemoryError as error:  # raised before anything is computed
        # Begin again with a smaller plan, unless this process has only a share: then others rely on the present plan.
        if setup.share != Share():
            raise
        return run_durable(begin_smaller(setup, error, stop), stop)


def _was_overtaken(setup: Setup, error: OSError) -> bool:
    """Whether ``error`` only means that other processes have finished the job, and removed its files."""
    is_gone = any(getattr(cause, "errno", None) in GONE for cause in (error, error.__cause__))
    if setup.overwrite or setup.restart or (os.path.isdir(setup.folder.path) and not is_gone):
        return False
    with suppress(OSError):  # the first error is the one to report
        setup.folder.refresh()
    return is_result_of(setup)


def begin_smaller(setup: Setup, error: DeviceMemoryError, stop: Stop) -> Setup:
    """Drop the job, which does not fit the device, and return a setup that does.

    Raises ``error`` if committed work would be lost, or another worker is alive.
    """
    folder = setup.folder
    job = read_job_record(folder)
    try:
        listing = Listing() if job is None else list_files(job.paths(folder).directory)
    except FileNotFoundError:  # another process has just finished or dropped it
        raise error from None
    if listing.done or listing.checkpoints or Observer(folder).live_workers():
        raise error
    ending.drop(folder, stop, overwrite=setup.overwrite)
    return replace(setup, plan=setup.smaller(setup.plan, error), restart=False, resumes=False)


def _who_finishes(setup: Setup) -> tuple[str, ...]:
    """Return ``Ended.others`` after JobEnded: until the output has its name, another process is finishing it."""
    if is_taken(setup.out) and not _awaits_its_name(setup):
        return ()
    return ("the final step is computed by another process",)


def _awaits_its_name(setup: Setup) -> bool:
    """Whether the job has yet to overwrite ``setup.out``, so that the file of that name is an old one."""
    job = read_job_record(setup.folder)
    if job is None or not (setup.overwrite or job.overwrite):
        return False
    paths = job.paths(setup.folder)
    if zarr_output.is_zarr_name(setup.out) and not os.path.exists(paths.store):
        return False
    return os.path.exists(paths.finished)


def _prepare_output_path(setup: Setup, stop: Stop) -> None:
    """Drop an existing job if a restart was asked for. Raises ArgumentError if the output may not be created."""
    setup.folder.check_path_lengths(setup.plan.lanes, setup.scratch, restarts=setup.restart)
    if setup.restart:
        restart(setup, stop, [setup.plan])
    if setup.call is None:
        if unfinished_passes(setup.out):
            raise other_job_error(setup.out)
        ending.remove_ended_passes(setup.out)
    if not setup.folder.exists:
        if setup.resumes:
            ending.raise_no_job(setup.folder)
        if os.path.lexists(setup.out) and not setup.overwrite:
            ending.remove_remains(setup.folder)
        setup.check_target()


def _join_job(setup: Setup, stop: Stop) -> Ended:
    """Open or begin the job as a new worker, run its free lanes, and finish it if none is left."""
    with ExitStack() as stack:
        observer = Observer(setup.folder)
        stack.callback(ending.remove_unused_folder, observer)
        worker = stack.enter_context(Worker(observer))
        observer.live_workers()  # start observing now: by the end, paused workers are known to be gone
        opened = open_job(setup, worker, stop)
        stack.callback(opened.output.keep)  # closes the output without removing it
        done_pairs = _done_pairs(opened)
        progress = setup.progress(done_pairs)
        progress_scope = nullcontext() if setup.share.has_siblings else closing(progress)  # siblings share the display
        with opened.detecting_end(), progress_scope, releasing_idle_files(setup.inputs.named.values()):
            ended = replace(claim_and_run_lanes(opened, progress), done_pairs=done_pairs)
        try:
            if setup.share.finishes and not ended.left:
                _finish(opened)
        except HeldByOthers as held:  # its arguments say which processes finish the job
            return replace(ended, others=held.args)
        except JobEnded:
            return replace(ended, others=_who_finishes(setup))
        return ended


def _done_pairs(opened: OpenJob) -> int:
    """The number of visible (query, key) pairs committed by all lanes."""
    listing = opened.list_files()
    pairs = 0
    with opened.detecting_end():
        committed_lanes = {*listing.done, *listing.checkpoints}
        for lane in committed_lanes.intersection(range(opened.plan.lanes)):
            opened.stop.check()
            record = newest_checkpoint_now(opened.paths, opened.plan, lane, listing, opened.list_afresh)
            if record is not None:
                pairs += record.last.pairs
    return pairs


def _finish(opened: OpenJob) -> None:
    """Assemble and publish the output. Raises HeldByOthers if other processes do so."""
    setup = opened.setup
    paths = opened.paths
    if not is_complete(paths, opened.output):
        merge_rows(opened)
    next(opened.claim_each(lambda _: ["finish"]))  # returns once this worker holds the claim
    if not is_complete(paths, opened.output):
        with opened.detecting_end():
            _assemble_output(opened)
            result = _ordered_output(opened)
            if zarr_output.is_zarr_name(setup.out):
                zarr_output.write_store(result, paths.directory, opened.stop.check)
    opened.output.keep()  # Windows neither replaces an open file nor renames its directory
    publish_output(setup.folder, opened.job, overwrite=setup.overwrite or opened.job.overwrite)
    setup.mark_published()
    remove_job(setup.folder, opened.job)


def _assemble_output(opened: OpenJob) -> None:
    """Write the border pages, verify all pages, and sync the output. May be repeated after a crash."""
    plan = opened.plan
    paths = opened.paths
    output = opened.output
    stop = opened.stop
    listing = opened.list_files()
    merged = (read_checkpoint(paths.merged(part), paths.key, part) for part in sorted(listing.merged))
    pages = opened.committed_output([*last_checkpoints(opened, listing), *merged])
    expected = sum(len(rows.place) for rows in output.data_sets)
    if pages.size_bytes != expected:
        raise damaged(paths.directory, f"its lanes have written {pages.size_bytes} of {expected} bytes")
    output.sync()
    with closing(opened.reopen_output()) as output_now:
        pages.check(output_now, plan.chosen.residency.threads, stop.check)
        pages.compose(output_now, os.fstat(output_now.descriptor).st_size, stop.check)
        opened.setup.watch.check_at_end()
        output_now.sync()


def _ordered_output(opened: OpenJob) -> str:
    """Return the path of the assembled output in the caller's order.

    A sorted job reorders a copy. The output itself must not change, because the commits hold its checksums.
    """
    paths = opened.paths
    order = opened.plan.problem.order
    if order is None:
        return paths.output
    if not exists_now(paths.ordered):
        copy = f"{paths.ordered}.new-{secrets.token_hex(4)}"
        try:
            copy_file(paths.output, copy)
            with closing(RawFile(copy, opened.output.file.label, write=True)) as file:
                order.restore_file(opened.output, file)
                hidden = HiddenRows.of_problem(opened.plan.problem, opened.setup.inputs)
                if hidden is not None:
                    hidden.zero_file(opened.output, file)
                file.sync()
            link_once(copy, paths.ordered)
        finally:
            remove_if_present(copy)
    sync_directory(paths.directory)
    return paths.ordered
