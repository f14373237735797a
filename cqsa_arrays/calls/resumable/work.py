"""Work on a durable call of several passes, in any number of processes.

Each pass is a durable job of its own, which begins when the previous one is finished.

The share ``BEGIN`` begins or opens the job of a pass, and computes nothing. A pass is begun if its folder exists.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from typing import Any

from ...durable import Ended, JobFolder, Setup, Share, Stop, stopped_by
from ...durable.ending import remove_ended_passes, remove_remains
from ...durable.opening import check_same_problem, other_device_error
from ...durable.provenance.finished import is_result_of, refuse_other_result
from ...durable.provenance.inputs import KnownInput, read_known_inputs
from ...durable.records.call_record import (
    PassesRecord,
    PassSize,
    other_job_error,
    pass_path,
    record_path,
    unfinished_passes,
)
from ...durable.records.job_record import read_job_record
from ...durable.records.record_file import damaged, exists_now, failed
from ...durable.restart import restart
from ...durable.setup import BEGIN
from ...durable.workers.free_lanes import NO_WORK
from ...durable.workers.waiting import Wait
from ...engine import Inputs
from ...planner import Plan
from ...storage import TokenSource, dataset_in
from ...storage.base.kept_files import stop_keeping_files
from ...storage.base.output_names import JOB_SUFFIX, PASSES_SUFFIX
from ...storage.writing.output import require_output_space
from ...storage.writing.partfile import check_target
from ...system.errors import OR_START_OVER, ArgumentError, BudgetError, CqsaError, JobStopped, StorageError
from ..outputs.origins import input_paths
from ..prepare import prepared
from ..request import Job, Pending, Request
from .share import JOB_OPTIONS, hash_limit_s, run_share, setup_of, supervised, watch_of

# How often a waiting worker looks for the output of a pass.
POLL_S = 0.5
# It also looks for lanes that others have abandoned. That opens and hashes the inputs, so the interval doubles each
# time, up to this limit.
MAX_WAIT_S = 60.0


def run_durable_passes(passes: list[Job], share: Share, stop: Stop | None) -> tuple[Ended, Plan]:
    """Compute a share of a call of several ``passes``, whose inputs are closed; see ``run.work_on``."""
    request = passes[-1].request
    out = request.out
    try:
        with supervised(request, passes[0].began, stop) as stop:
            with stopped_by(stop.signals, stop):
                record, last_setup = _join(passes, share, stop)
            ended = Ended(NO_WORK)
            if record is not None:  # None: the call had ended already
                ended, reached_pass = _Worker(record, passes, last_setup, stop).work(share)
                if not record.has_ended:  # the rest is left to other processes
                    return ended, passes[reached_pass].plan
        # The call has ended. Make sure that the output is its result, and remove the job's files.
        JobFolder(out).refresh()  # a shared file system may have cached an older listing
        if unfinished_passes(out) or not is_result_of(last_setup, trust_samples=True):
            raise StorageError(f"{out}: the job was dropped by another process.")
        remove_remains(JobFolder(out))
        remove_ended_passes(out)
    except OSError as error:
        if isinstance(error, CqsaError):  # a StorageError is an OSError too, and has its message already
            raise
        raise failed(error.filename or out, error) from error
    return replace(ended, others=(), left=0), ended.plan or passes[-1].plan  # no workers and no lanes are left


@dataclass(slots=True)
class _Worker:
    """The work of this process on the call of ``record``. ``last`` is the last pass's setup, with closed inputs."""

    record: PassesRecord
    passes: list[Job]
    last: Setup
    stop: Stop

    def work(self, share: Share) -> tuple[Ended, int]:
        """Compute ``share``, pass after pass. Return how that ended, and the number of the pass that was reached.

        While other processes finish a pass that is not the last, this one waits, unless its share is used up.
        """
        total = Ended(NO_WORK)
        wait_s = POLL_S
        waits: dict[int, Wait] = {}
        while not self.record.has_ended:
            number = self.record.current_pass
            try:
                ended = self._work_on_pass(number, share)
            except (ArgumentError, StorageError):
                if not self._is_over(number):  # otherwise another process has finished it
                    self._check_earlier_passes(number)
                    raise
                ended = Ended(NO_WORK)
            total = replace(ended, report=total.report + ended.report, lanes=(*total.lanes, *ended.lanes))
            # The share was one particular lane, or has reached its number of lanes, or was only to begin the job.
            is_used_up = share.lane is not None or len(total.lanes) == share.most_lanes or not share.finishes
            if is_used_up:
                share = BEGIN  # only begin the next pass, so that others find its lanes
            if self._is_over(number):  # go on to the next pass
                wait_s = POLL_S
            elif share == BEGIN or number == len(self.passes) - 1:  # nothing is left for this process
                return total, number
            else:
                what = f"other processes to finish pass {number + 1} of {len(self.passes)}"
                wait = waits.setdefault(number, Wait(self.record.out, what))
                self._wait(number, wait_s, wait)
                wait_s = min(2 * wait_s, MAX_WAIT_S)
        return total, len(self.passes) - 1

    def _check_earlier_passes(self, number: int) -> None:
        """Raise StorageError if the result of a pass before ``number`` is damaged: that explains any other error."""
        for path, job in zip(self.record.outputs[:number], self.passes, strict=False):
            try:
                for output in job.outputs:
                    dataset_in(path, f"/{output.name}", locking=False)
            except (ArgumentError, StorageError) as error:
                if self._is_over(number):
                    return
                found = f"{path}, the result of an earlier pass, is missing or damaged."
                raise StorageError(found, " Remove it, and the call computes it again. ", OR_START_OVER) from error

    def _is_over(self, number: int) -> bool:
        """Whether pass ``number`` has written its intermediate file, or the whole call has ended."""
        path = self.record.outputs[number]
        return (path != self.record.out and exists_now(path)) or self.record.has_ended

    def _wait(self, number: int, seconds: float, wait: Wait) -> None:
        """Sleep until pass ``number`` is over, for at most ``seconds``. Raises JobStopped if the run must stop."""
        self.stop.worked = True  # waiting counts against the time limit
        stop_keeping_files()  # they hold locks
        until = time.monotonic() + seconds
        with stopped_by(self.stop.signals, self.stop):
            while time.monotonic() < until and not self._is_over(number):
                wait.sleep(POLL_S)
                reason = self.stop.reason_within(0.0)
                if reason:
                    raise JobStopped(reason)

    def _work_on_pass(self, number: int, share: Share) -> Ended:
        """Compute ``share`` of pass ``number``, after moving it to this device or beginning it, if necessary."""
        request = self._request(number)
        stored = self.record.request  # the settings of the call
        device = self.last.plan.device
        folder = JobFolder(request.out)
        if request.moves and device != stored["device"]:
            # Move the pass to this device, and then the record of the call.
            self._run(request, BEGIN)
            self.record = replace(self.record, request=dict(self.last.request))
            self.record.move(self.record.request)
        elif not folder.exists and (device == "cpu") != (stored["device"] == "cpu"):
            # Only the call's kind of device may begin a pass. A CPU that has lanes in the call waits for that.
            if device != "cpu" or not stored["options"]["cpu_lanes"]:
                raise other_device_error(self.record.out, device, device, stored["device"])
            return Ended(NO_WORK, others=("a GPU must begin the next pass",), left=self.record.sizes[number].lanes)
        elif not folder.exists:
            self._begin_as_recorded(request, share)

        max_lanes = max(stored["options"]["lanes"], *(size.lanes for size in self.record.sizes))
        if share.lane is not None:
            pass_record = read_job_record(folder)
            if pass_record is not None and share.lane in range(pass_record.lanes, max_lanes):
                share = BEGIN  # the call has that lane, but this pass has fewer
        ended = self._run(request, share)
        is_last = folder.out == self.record.out
        # The last pass has left no job, and the output is this call's result: end the call.
        if is_last and not (folder.exists or request.options.overwrite) and is_result_of(self.last):
            self.record.mark_published()  # perhaps by an equal call, which ended as this one began
        return ended

    def _begin_as_recorded(self, request: Request, share: Share) -> None:
        """Begin a pass with the call's settings, if this worker has other ones or asks for a particular lane."""
        recorded = self._as_recorded(request)
        has_other_settings = (recorded.memory, recorded.options) != (request.memory, request.options)
        if has_other_settings or share.lane is not None:
            with suppress(BudgetError):  # too small on this machine: the worker's own budget counts
                self._run(recorded, BEGIN)

    def _request(self, number: int) -> Request:
        """Return the request of a pass, with the files of those before it."""
        request = self.passes[number].request
        paths = self.record.outputs
        overwrite = paths[number] == self.record.out and (request.options.overwrite or self.record.overwrite)
        skip = self.record.request["options"].get("skip") is True
        options = replace(request.options, restart=False, trace=None, overwrite=overwrite, skip=skip)
        # The results of earlier passes have no full hashes to compare.
        if options.check_inputs == "full" and not self._has_full_check:
            options = replace(options, check_inputs="sampled")
        earlier_outputs = {}
        for earlier in range(number):
            for output in self.passes[earlier].outputs:
                earlier_outputs[output.name] = f"{paths[earlier]}:/{output.name}"
        return replace(request, out=paths[number], options=options).with_arrays(earlier_outputs)

    @property
    def _has_full_check(self) -> bool:
        """Whether the call was begun with ``check_inputs="full"``."""
        recorded_inputs = read_known_inputs(self.record.inputs, self.record.out, self.record.request)
        return any(known.has_full_check for known in recorded_inputs.values())

    def _as_recorded(self, request: Request) -> Request:
        """Return ``request`` with the settings of the call: the plan of a pass must not depend on who begins it."""
        stored = self.record.request
        kept = {name: stored["options"][key] for key, name in JOB_OPTIONS.items()}
        check_inputs = request.options.check_inputs
        if self._has_full_check and check_inputs != "trust":
            check_inputs = "full"
        options = replace(request.options, **kept, check_inputs=check_inputs)
        return replace(request, memory=stored["memory"], options=options)

    def _run(self, request: Request, share: Share) -> Ended:
        options = replace(request.options, progress=False if share == BEGIN else request.options.progress)
        with prepared(replace(request, options=options)) as job:
            return run_share(replace(job, began=self.passes[0].began), share, self.stop, self.record)


def _join(passes: list[Job], share: Share, stop: Stop) -> tuple[PassesRecord | None, Setup]:
    """Begin the call, or check that it is the same as the unfinished one.

    Return the record of the call (None if it has ended), and the setup of its last pass.
    """
    request = passes[-1].request
    out = request.out
    options = request.options
    with ExitStack() as stack:
        jobs = [stack.enter_context(prepared(job.request)) for job in passes]
        # A call is identified by the problem of its last pass, and by the records of the caller's inputs.
        given, inputs = _given_inputs(jobs)
        watch = watch_of(replace(jobs[-1], began=passes[0].began), inputs, given, share, stop)
        known = dict(watch.known)
        last = setup_of(jobs[-1], stop, share=share)
        problem = last.problem | {"inputs": sorted(known)}

        added_characters = len(pass_path(f"{record_path('')}-{'0' * 16}", len(passes) - 2))
        lanes = max(job.plan.lanes for job in passes)
        last.folder.check_path_lengths(lanes, last.scratch, added_characters=added_characters, restarts=last.restart)

        # Begin a new call, unless one is unfinished or its result exists.
        if not request.resumes and _make_room(passes, last, input_paths(inputs), stop):
            _require_space(passes, last)
            sizes = [PassSize(job.plan.problem.pairs, job.plan.problem.flops, job.plan.lanes) for job in passes]
            watch.add_default_hashes([job.plan for job in passes], hash_limit_s(share, stop))
            input_records = {name: known_input.record for name, known_input in watch.known.items()}
            key = secrets.token_hex(8)
            has_tables = bool(last.output.tables)
            PassesRecord(
                out, key, dict(last.request), problem, input_records, options.overwrite, sizes, has_tables=has_tables
            ).begin()

        # Read the record back: another process may have begun the call first.
        record = unfinished_passes(out)
        if record is not None:
            if any(known_input.parts for known_input in known.values()):
                watch.require_same_parts(read_known_inputs(record.inputs, out, record.request), out)
            check_same_problem(problem, record.problem, out)
            if len(record.sizes) != len(passes) or record.inputs.keys() != known.keys() or not _has_settings(record):
                raise damaged(record_path(out), "it is incomplete")
            recorded_inputs = read_known_inputs(record.inputs, out, record.request)
            watch.require_same(recorded_inputs, out)
            record.join(dict(last.request))
            watch.require_same_times(recorded_inputs, out, record.directory)
            record = _with_present_times(record, known)
        return record, last


def _earlier_bytes(passes: list[Job], last: Setup) -> int:
    """Return the space that a call takes beside the job of its last pass."""
    table_bytes = len(passes) * last.output.table_bytes  # in each earlier output, and beside the record of the call
    return table_bytes + sum(output.size_bytes for job in passes[:-1] for output in job.outputs)


def _require_space(passes: list[Job], last: Setup) -> None:
    """Raise StorageError now if a later pass would lack room for its output. Earlier outputs stay until the end."""
    out = last.out
    spec = last.output
    try:
        require_output_space(out, passes[-1].outputs, spec.tables, _earlier_bytes(passes, last) + spec.table_bytes)
    except StorageError:
        if unfinished_passes(out) is None:  # otherwise another process has just begun the call, and taken some of it
            raise


def _with_present_times(record: PassesRecord, known: Mapping[str, KnownInput]) -> PassesRecord:
    """Return ``record`` with the times of the files that were just compared, so that no pass hashes them again."""
    inputs = {name: fields | known[name].time_fields for name, fields in record.inputs.items()}
    return replace(record, inputs=inputs)


def _given_inputs(jobs: list[Job]) -> tuple[dict[str, Any], Inputs]:
    """Return the inputs of all passes that come from the caller, not from a pass: as arguments, and opened."""
    given: dict[str, Any] = {}
    for job in jobs:
        given |= {name: array for name, array in job.request.arrays.items() if not isinstance(array, Pending)}
    sources: dict[str, TokenSource] = {}
    for job in reversed(jobs):  # the earliest pass with an input gives its source
        sources |= {name: source for name, source in job.inputs.named.items() if name in given}
    return given, Inputs(**sources)


def _has_settings(record: PassesRecord) -> bool:
    """Whether the record has the settings from which workers begin a pass."""
    match record.request:
        case {"memory": _, "device": str(), "options": {"lanes": int()} as options}:
            return options.keys() >= JOB_OPTIONS.keys()
    return False


def _make_room(passes: list[Job], last: Setup, inputs: list[str], stop: Stop) -> bool:
    """Remove what is in the way of a new call. Return False if a call is unfinished, or the result exists already."""
    out = last.out
    folder = last.folder
    for suffix in (JOB_SUFFIX, PASSES_SUFFIX):
        folder.refuse_inputs(inputs, suffix)
    if last.restart:
        check_target(out, inputs, overwrite=last.overwrite, of_job=True)
        restart(last, stop, [job.plan for job in passes], _earlier_bytes(passes, last))
    # Look for a job before and after the record, because another process may begin or end the last pass meanwhile.
    had_job = folder.exists
    if unfinished_passes(out) is not None:
        return False
    if had_job and folder.exists:
        raise other_job_error(out)
    remove_ended_passes(out)
    if not (last.restart or last.overwrite):
        if is_result_of(last):
            return False
        refuse_other_result(last)
    check_target(out, inputs, overwrite=last.overwrite, of_job=True)
    return True
