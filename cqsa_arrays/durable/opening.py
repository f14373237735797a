"""Begin a job, or open an unfinished one after checking that its problem and inputs are those of this call."""

from __future__ import annotations

import hashlib
import json
import logging
import os
import secrets
import time
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from typing import Any

from ..planner import Plan
from ..storage import PART_SUFFIX, OutputFile, remove_leftover
from ..storage.integrity.coordinate_hash import hash_attributes
from ..storage.writing import zarr_output
from ..storage.writing.creation import has_named_dimensions
from ..storage.writing.output import require_output_space
from ..system.disks import absolute_path, rename_folder, sync_directory
from ..system.earlier_releases import Quirks
from ..system.errors import OR_START_OVER, START_OVER, ArgumentError, StorageError
from ..system.platforms import host
from ..system.units import format_bytes
from ..system.wording import Call, Choice, Phrase
from ..version import __version__
from . import ending, format1
from .ending import JobEnded, remove_other_jobs, was_finished
from .open_job import OpenJob
from .provenance.inputs import KnownInput, read_known_inputs
from .records.call_record import unfinished_passes
from .records.earlier_records import is_same_fact, is_unbound
from .records.folder import MAX_RETRIES, JobFolder, JobPaths, list_files
from .records.held_hashes import hashes_agree
from .records.job_record import HELD_VALUES_HASH, JobRecord, choice, read_job_record
from .records.near_key_files import begins_afresh, require_findings, store_findings
from .records.record_file import damaged, exists_now, link_once, write_record, write_record_once
from .records.state_files import require_space
from .records.table_files import store_tables
from .records.versions import record_move_to_gpu, record_version
from .setup import STACKED, Setup
from .workers.claims import Worker
from .workers.retries import Retries
from .workers.stop import Stop
from .workers.waiting import FOR_WORKER, NameWait, Wait

logger = logging.getLogger("cqsa_arrays")
# How often a process tries to begin a job. Each attempt allocates the whole output.
MAX_BEGINNINGS = 10


def stored_request(out: str) -> tuple[dict[str, Any], dict[str, KnownInput], bool]:
    """The stored request and inputs of the unfinished job of ``out``, and whether it may overwrite a file."""
    passes = unfinished_passes(out)
    if passes is not None:
        return passes.request, read_known_inputs(passes.inputs, out, passes.request), passes.overwrite
    folder = JobFolder(out)
    ledger = format1.unmigrated(folder)
    job = ledger.job if ledger else require_job(folder)
    job.require_scratch()
    inputs = ledger.inputs() if ledger else read_known_inputs(job.inputs, out, job.request)
    return job.request, inputs, job.overwrite


def read_job(folder: JobFolder) -> JobRecord | None:
    """Read the folder's job of any format; None if there is none. Raises StorageError if its record is invalid."""
    ledger = format1.unmigrated(folder)
    return ledger.job if ledger else read_job_record(folder)


def require_job(folder: JobFolder) -> JobRecord:
    """Read the job of the folder. Raises ArgumentError if there is none, StorageError if its record is invalid."""
    for _ in range(MAX_RETRIES):
        folder.require()
        job = read_job(folder)
        if job is not None:  # else it has just ended, and another may begin
            return job
    raise StorageError(f"{folder.record} keeps changing while it is read. Check the disk.")


def open_job(setup: Setup, worker: Worker, stop: Stop) -> OpenJob:
    """Open the job of ``setup``, or begin it. Close its output with ``keep``.

    Raises JobEnded if another process has finished it.
    """
    folder = setup.folder
    if folder.is_old:  # a job of format 1
        _migrate(setup, stop)
    wait = Wait(setup.out, f"the job to be begun, or for {FOR_WORKER}")
    beginnings = 0
    retries = Retries(folder.path, "the files of the job keep appearing and disappearing")
    while True:  # other processes may begin or end the job at any time, so read its record again after each step
        stop.check()
        job = read_job_record(folder)
        if job is None:
            if setup.resumes:  # ``resume`` never begins a job
                ending.raise_no_job(folder)
            if worker.claim(folder.path, "begin", list_files(folder.path)):
                if beginnings == MAX_BEGINNINGS:
                    raise StorageError(
                        f"{folder.path}: the job was begun {beginnings} times, and each time its files were gone at"
                        " once. Check that no other program removes them, and that their paths are not too long."
                    )
                beginnings += 1
                _create_job(setup)
            else:  # another worker is beginning it
                wait.sleep()
        elif job.paths(folder).find_output():
            if setup.problem.get("skipping") == job.problem.get("skipping") or not begins_afresh(folder, job):
                return _open_output(setup, job, worker, stop)
            _drop_for_new_search(setup, job)
            retries.count()
        elif _has_ended(folder, job, stop):
            _remove_ended_job(setup, job)
            setup.check_target()  # the ended job may have published an output that must not be overwritten
            retries.count()
        else:  # its output has appeared after all
            retries.count()


def _drop_for_new_search(setup: Setup, job: JobRecord) -> None:
    """Drop a job that ``begins_afresh``, if it is that of this call. Several workers may do so at once."""
    _check_same_inputs(setup, job)
    check_same_problem(_without_skipping(setup.problem), _without_skipping(job.problem), setup.name)
    logger.info("the job has lost its list of near keys and has committed nothing, so it begins afresh")
    paths = job.paths(setup.folder)
    ending.rename_if_present(paths.output, paths.dropped)
    ending.remove_job(setup.folder, job)


def _remove_ended_job(setup: Setup, job: JobRecord) -> None:
    """Remove a job that was finished or dropped. Raises JobEnded if it has published the result of this call."""
    is_our_result = False
    if not os.path.exists(job.paths(setup.folder).dropped) and was_finished(setup.out, job):
        with suppress(ArgumentError, StorageError):  # it was the job of another call
            _check_same(setup, job)
            is_our_result = True
    if is_our_result:
        setup.mark_published()
    ending.remove_job(setup.folder, job)
    if is_our_result:
        raise JobEnded


def _migrate(setup: Setup, stop: Stop) -> None:
    """Migrate a job of format 1, if this call can continue it. Raises JobEnded if its output was published."""
    with format1.locked(setup.folder, stop) as ledger:
        if ledger is None:
            return
        # Format 1 has recorded neither the instruction set nor today's hashes of the inputs.
        same_kind = (ledger.job.device == "cpu") == (setup.plan.device == "cpu")
        unhashed = {name: replace(now, full=None, is_read_unchanged=None) for name, now in setup.watch.known.items()}
        inputs = {name: known.record for name, known in unhashed.items()}
        job = replace(ledger.job, arithmetic=setup.plan.arithmetic if same_kind else "", inputs=inputs)
        _check_same(setup, job)
        if os.path.exists(ledger.output) or not was_finished(setup.out, job):
            job.require_scratch()
            format1.migrate(ledger, setup, job, setup.adopt_plan(job), stop)
            return
    raise JobEnded


def _has_ended(folder: JobFolder, job: JobRecord, stop: Stop) -> bool:
    """Whether a job without an output was finished or dropped; False if its output has appeared after all.

    Waits for names that a network file system may not show yet. Raises StorageError if the output was lost otherwise.
    """
    paths = job.paths(folder)
    wait = NameWait(folder.out, paths.output)
    while not (os.path.exists(paths.dropped) or was_finished(folder.out, job)):
        current = read_job_record(folder)
        if current is None or current.key != job.key:
            return True
        if paths.find_output():
            return False
        stop.check()
        if not wait.goes_on():
            raise StorageError(f"{paths.output}: the unfinished output is gone. ", START_OVER)
    return True


def _open_output(setup: Setup, job: JobRecord, worker: Worker, stop: Stop) -> OpenJob:
    """Join an existing job: check that it is that of this call, adopt its plan, and open its output."""
    job.require_scratch()
    # Another process may link the output to its final name at any moment, or was killed after it had done so.
    setup.check_target(overwrite=job.overwrite or not os.path.lexists(setup.out) or was_finished(setup.out, job))
    _check_same(setup, job)
    paths = job.paths(setup.folder)
    if setup.call is None:  # a call of several passes has compared the times for all
        recorded_inputs = read_known_inputs(job.inputs, setup.out, job.request)
        setup.watch.require_same_times(recorded_inputs, setup.name, paths.directory)
    plan = _plan_to_resume(setup, job)
    _warn_if_over_budget(plan)
    # ``_check_same`` has refused another device, unless the caller allows the job to move.
    if not job.uses_device_of(plan) or (setup.moves and job.device != plan.device):
        job = _move_job(setup, job, plan, worker, stop)
    if is_unbound(job.arithmetic):
        logger.warning("this job has not recorded its processor: on another model, the last bits may differ")
    record_version(paths, job.package, partial(_upgraded_attributes, setup, job))
    # Restore the results of the search for pairs to skip, if their file is missing or damaged. They only save work.
    with suppress(OSError):
        store_findings(paths, plan)
    if job.has_tables:  # likewise: this process has them in memory
        with suppress(OSError):
            store_tables(paths.directory, setup.output.tables)
    output = _reopen_output(setup, job, paths, paths.output)
    with suppress(OSError):  # no hard links on this disk, or the link exists
        host.link(paths.output, setup.out + PART_SUFFIX)  # where users expect it; nothing depends on that name
    return OpenJob(setup, stop, paths, worker, output, job, plan)


def _upgraded_attributes(setup: Setup, job: JobRecord) -> dict[str, object]:
    """Return the attributes that the output of an earlier release's job lacks, or has in an outdated form."""
    if job.package.endswith(format1.VERSION_SUFFIX):  # it names its inputs by absolute paths and times
        return {"inputs": setup.output.attributes["inputs"]}
    # A Zarr store gets its attributes when the job ends.
    is_hdf5 = has_named_dimensions(setup.out) and not zarr_output.is_zarr_name(setup.out)
    if is_hdf5 and Quirks.of_version(job.package).leaves_bounds_unmarked:
        from ..storage.h5.create import missing_root_attributes

        return {**missing_root_attributes(job.paths(setup.folder).output, setup.output.outputs)}
    return {}


def _warn_if_over_budget(plan: Plan) -> None:
    host_excess = 0 if plan.budget.host_bytes is None else plan.chosen.host_bytes - plan.budget.host_bytes
    excess = max(host_excess, plan.memory_bytes - plan.budget.memory_bytes)
    if excess > 0:
        logger.warning("in this version, the plan of the job takes %s more than its budget", format_bytes(excess))


def _move_job(setup: Setup, job: JobRecord, plan: Plan, worker: Worker, stop: Stop) -> JobRecord:
    """Move the job to the device of ``plan``, and return its new record. No other worker may be alive."""
    paths = job.paths(setup.folder)
    ending.require_idle(setup.folder, stop, "device", plan.device, worker.name)
    is_last_pass = setup.call is None or setup.call.out == setup.out
    if job.device == "cpu" and plan.device != "cpu" and is_last_pass:
        record_move_to_gpu(paths, plan.device)
    moved = job.moved(plan, setup.request)
    if moved.has_tables:  # an earlier release may have begun the job, and stored them as text
        store_tables(paths.directory, setup.output.tables)
        sync_directory(paths.directory)
    if not write_record_once(paths.moved(moved.moves), moved.to_dict()):
        raise StorageError(f"{setup.out}: the job was moved to another device by another process.")
    sync_directory(paths.directory)
    return moved


def _reopen_output(setup: Setup, job: JobRecord, paths: JobPaths, path: str) -> OutputFile:
    """Open the output at ``path``, or follow it if another process renames it. Raises JobEnded once it is published."""
    try:
        return setup.output.reopen(setup.out, job.mark, path)
    except StorageError:
        if path == paths.output and exists_now(paths.finished):
            return _reopen_output(setup, job, paths, paths.finished)
        if exists_now(setup.out) and was_finished(setup.out, job):
            raise JobEnded from None
        raise


def _create_job(setup: Setup) -> None:
    """Create the job directory, then link its record into the folder, which begins the job.

    Another process may get there first. After such an early return, as after an error, the directory is withdrawn. The
    caller reads the folder's record to learn which job has begun.
    """
    _check_may_begin(setup)
    spec = setup.output
    require_output_space(setup.out, spec.outputs, spec.tables, spec.table_bytes)  # before the hashes, which take long
    setup = setup.with_default_hashes()  # only the worker that begins the job reads the inputs for that
    folder = setup.folder
    job = _new_job_record(setup)
    paths = job.paths(folder)
    with ExitStack() as undo:
        undo.callback(ending.withdraw, folder, paths)
        try:
            if not _create_job_directory(setup, job, paths.directory):
                return  # another process, which considered this one gone, has removed the directory
            remove_leftover(setup.out + PART_SUFFIX, of_job=True)
            if not (remove_other_jobs(folder, paths.directory) and link_once(paths.record, folder.record)):
                return  # another process has begun the job first
        except FileNotFoundError:
            if os.path.exists(paths.record):
                raise
            return  # another process has removed the directory
        undo.pop_all()
    sync_directory(folder.path)
    sync_directory(os.path.dirname(folder.path))
    folder.refresh()  # a network file system must not answer the next check from its cache
    try:
        _check_may_begin(setup)  # again, now that no other job can begin
    except ArgumentError:  # another job has finished meanwhile, and its output must not be overwritten
        ending.rename_if_present(paths.output, paths.dropped)
        ending.remove_job(folder, job)
        raise


def _check_may_begin(setup: Setup) -> None:
    setup.check_target()
    if setup.call:
        setup.call.require_unpublished()


def _create_job_directory(setup: Setup, job: JobRecord, directory: str) -> bool:
    """Build the job's directory with its output and record under a temporary name, sync it, and rename it.

    Return False if another process, which considered this one gone, has removed the directory meanwhile.
    """
    spec = setup.output
    new = JobPaths(f"{directory}.new")
    with suppress(FileExistsError):  # the call succeeded, but its reply was lost
        os.mkdir(new.directory, host.allowed_bits(setup.out))
    try:
        coordinates = spec.find_coordinates()
        attributes = {**spec.attributes, **hash_attributes(job.coordinates_hash), "job": job.mark}
        if job.held_values_hash:
            attributes[HELD_VALUES_HASH] = job.held_values_hash
        OutputFile.create(
            setup.out, spec.outputs, attributes=attributes, coordinates=coordinates, tables=spec.tables,
            overwrite=setup.overwrite, inputs=spec.inputs, part=new.output,
        ).keep()  # fmt: skip
        if zarr_output.is_zarr_name(setup.out):
            with suppress(FileExistsError):
                os.mkdir(new.store)  # only here: a late process must not be able to create the store again
            zarr_output.write_coordinates(new.output, new.directory, coordinates)
        require_space(job.states or new.directory, setup.plan)  # for the states; ``job.states`` is a scratch directory
        store_findings(new, setup.plan)  # the results of the search for pairs to skip, if there was one
        store_tables(new.directory, spec.tables)
        write_record(new.record, job.to_dict())
        sync_directory(new.directory)
        rename_folder(new.directory, directory)
    except OSError:
        if os.path.isdir(new.directory):
            raise
        return False
    return True


def _new_job_record(setup: Setup) -> JobRecord:
    """Return the record of a new job. Its ``mark`` identifies its output; its random ``key`` names its directory."""
    plan = setup.plan
    inputs = setup.watch.known
    # The mark is equal for equal jobs in any folder and at any time.
    content = json.dumps([plan.identity, {name: known.content for name, known in inputs.items()}], sort_keys=True)
    return JobRecord(
        mark=hashlib.sha256(content.encode()).hexdigest()[:16],
        key=secrets.token_hex(8),
        package=__version__,
        identity=plan.identity,
        device=plan.device,
        arithmetic=plan.arithmetic,
        lanes=plan.lanes,
        chosen=choice(plan),  # the cover and sizes that a resumed run must adopt
        problem=setup.problem,
        inputs={name: known.record for name, known in inputs.items()},
        request=dict(setup.request),
        states=absolute_path(setup.scratch) if setup.scratch else "",
        overwrite=setup.overwrite,
        pairs=plan.problem.pairs,
        flops=plan.problem.flops,
        begun=time.time(),
        cpu_lanes=plan.cpu_lanes,
        cpu_arithmetic=plan.cpu_arithmetic,
        deal=plan.deal,  # how tasks are assigned to lanes
        coordinates_hash=setup.coordinates_hash(),
        held_values_hash=setup.held_values_hash,
        first_out=absolute_path(setup.out) if setup.scratch else "",
        has_tables=bool(setup.output.tables),
    )


def _check_same(setup: Setup, job: JobRecord) -> None:
    """Raise ArgumentError or StorageError if this call differs from the unfinished job in problem, inputs or device."""
    _check_same_inputs(setup, job)
    require_findings(setup.folder, job, setup.plan)
    check_same_problem(setup.problem, job.problem, setup.name)
    # Early releases have recorded no values.
    if job.held_values_hash and not hashes_agree(job.held_values_hash, setup.held_values_hash):
        sentence = f"it holds other numbers, text or arrays than when the job of {setup.name} began"
        remedy = Phrase.of("Restore them to continue the job. ", OR_START_OVER)
        raise ArgumentError("function", "other values", "those of the unfinished job", remedy, sentence=sentence)
    plan = setup.plan
    is_same_gpu = plan.device != "cpu" and job.arithmetic.split()[:1] == plan.arithmetic.split()[:1]
    if is_same_gpu and not job.uses_device_of(plan):  # the chunks of another budget may have another kernel
        plan = _adopted_plan(setup, job)
    if not job.uses_device_of(plan) and not setup.moves:
        found, expected = plan.device, job.device
        if plan.device.partition(":")[0] == job.device.partition(":")[0]:  # only the arithmetic tells them apart
            found += f" with {plan.arithmetic}"
            expected += f" with {job.arithmetic}"
        raise other_device_error(setup.name, plan.device, found, expected)
    # A job may have fewer lanes than were asked for, perhaps because of another budget. It is still the same job.
    same_lanes = setup.lanes in (1, job.request.get("options", {}).get("lanes")) or setup.plan.lanes == job.lanes
    if not (same_lanes or setup.resumes):
        remedy = Phrase.of("Leave it out to continue the job. ", OR_START_OVER)
        expected = f"{job.lanes}, as in the unfinished job"
        sentence = f"it is {setup.plan.lanes}, but the unfinished job has {job.lanes}"
        raise ArgumentError("lanes", setup.plan.lanes, expected, remedy, sentence=sentence)


def _check_same_inputs(setup: Setup, job: JobRecord) -> None:
    """Like ``_check_same``, for the inputs and the facts of the problem that do not depend on their content."""
    if any(known.parts for known in setup.watch.known.values()):
        setup.watch.require_same_parts(read_known_inputs(job.inputs, setup.out, job.request), setup.name)
    # The fingerprint of a function covers its results for the first rows, so a changed input changes it, too.
    # The same goes for the pairs that are skipped. So these two are compared after the inputs.
    check_same_problem(_without_fingerprint(setup.problem), _without_fingerprint(job.problem), setup.name)
    setup.watch.require_same(read_known_inputs(job.inputs, setup.out, job.request), setup.name)
    # Another release may choose or store the coordinates in another way.
    if job.package == __version__ and setup.coordinates_hash() != job.coordinates_hash:
        raise StorageError(
            f"{setup.name}: the inputs have other coordinates than the unfinished job has copied from them. Restore"
            " these, or start over with ", Choice("restart", True, rare=True), ".",
        )  # fmt: skip


def _without_skipping(problem: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in problem.items() if name not in ("skipping", STACKED)}


def _without_fingerprint(problem: dict[str, Any]) -> dict[str, Any]:
    """The problem without the facts that depend on the content of the inputs."""
    problem = _without_skipping(problem)
    reduction = problem.get("reduction")
    if not isinstance(reduction, dict):
        return problem
    return problem | {"reduction": {name: value for name, value in reduction.items() if name != "fingerprint"}}


def other_device_error(out: str, device: str, found: str, expected: str) -> ArgumentError:
    """Return the error that the job of ``out`` is not for ``device``."""
    move = Call("resume", out, (Choice("device", device),))
    remedy = Phrase.of("To move the job to this device, use ", move, ". ", OR_START_OVER)
    sentence = f"the unfinished job runs on {expected}, not on {found}"
    return ArgumentError("device", found, f"{expected}, as in the unfinished job", remedy, sentence=sentence)


def check_same_problem(asked: dict[str, Any], stored: dict[str, Any], out: str) -> None:
    """Raise ArgumentError unless the ``Setup.problem`` of a call is that of the unfinished job of ``out``."""
    for name in {"reduction": None, **asked, **stored}:  # all names, "reduction" first
        now, before = asked.get(name), stored.get(name)
        if not is_same_fact(name, now, before):
            argument = name.removeprefix("distance_")
            expected = f"{_shown(before)}, as in the unfinished job of {out}"
            found = _shown(now)
            difference = f"this call: {found}; the job: {_shown(before)}"
            if _without_tables(now) == _without_tables(before):
                found += ", with another table"
                difference = "a table has other numbers"
            sentence = f"the unfinished job of {out} has another one ({difference})"
            remedy = Phrase.of("To continue that job, repeat its arguments. ", OR_START_OVER)
            raise ArgumentError(argument, found, expected, remedy, sentence=sentence)


def _without_tables(fact: object) -> object:
    """Return a fact of a problem without the numbers of the tables in its formulas."""
    match fact:
        case ["table", index, _]:
            return ["table", _without_tables(index)]
        case list():
            return [_without_tables(part) for part in fact]
        case dict():
            return {name: _without_tables(part) for name, part in fact.items()}
    return fact


def _shown(value: object) -> str:
    """Return a fact of a problem for an error message; long tables are cut."""
    if value is None:
        return "none"
    if isinstance(value, dict):  # a mask or a bias
        return ", ".join(str(part) if name == "kind" else f"{name} {str(part)[:60]}" for name, part in value.items())
    if isinstance(value, list) and value and isinstance(value[0], list):  # the shape and the dtype of an input
        return f"{value[-1]} of shape {tuple(value[0])}"
    return " ".join(str(part) for part in value) if isinstance(value, list) else str(value)


def _adopted_plan(setup: Setup, job: JobRecord) -> Plan:
    """The plan of this call with the job's choices. Raises BudgetError, or StorageError if they are invalid."""
    try:
        return setup.adopt_plan(job)
    except ArgumentError:
        raise
    except (KeyError, TypeError, ValueError, ZeroDivisionError) as error:
        raise damaged(setup.folder.record, f"its plan is incomplete ({error!r})") from error


def _plan_to_resume(setup: Setup, job: JobRecord) -> Plan:
    """The plan to resume the job with: this call's plan if it is the same, else one that adopts the job's choices."""
    if setup.plan.identity == job.identity and setup.plan.chosen.states == job.chosen["states"]:
        return setup.plan
    plan = _adopted_plan(setup, job)
    moved = ""
    if not job.uses_device_of(plan):
        moved = f" on {plan.device}: results may differ in the last bits from here on"
    logger.info("resuming with the job's original plan%s", moved)
    return plan
