"""Work on a durable call, pass by pass. Any number of processes may do so; a pass begins when the last is finished."""

from __future__ import annotations

import secrets
import time
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace

from ...durable import Ended, InputWatch, JobFolder, Setup, Share, Stop, describe_inputs, stopped_by
from ...durable.call_record import PassesRecord, PassSize, other_job_error, record_path, unfinished_passes
from ...durable.ending import drop_call, remove_ended_passes, remove_remains
from ...durable.finished import is_result_of
from ...durable.inputs import read_known_inputs
from ...durable.job_record import read_job_record
from ...durable.lanes import NO_WORK
from ...durable.opening import check_same_problem, other_device_error
from ...durable.record_file import damaged, exists_now, failed
from ...durable.setup import BEGIN
from ...durable.waiting import Wait
from ...engine import Inputs
from ...planner import Plan
from ...storage import dataset_in
from ...storage.partfile import JOB_SUFFIX, PASSES_SUFFIX, check_target
from ...system.errors import START_OVER, ArgumentError, BudgetError, CqsaError, JobStopped, StorageError
from ..origins import input_paths
from ..prepare import prepared
from ..request import Job, Pending, Request
from .share import JOB_OPTIONS, run_share, setup_of, supervised

# How often a waiting worker looks for the output of a pass. It looks ever more rarely for lanes that others have left,
# because that opens and hashes the inputs.
POLL_S, MAX_WAIT_S = 0.5, 60.0
KEPT_OPTIONS = (*JOB_OPTIONS, "scratch")


def run_durable_passes(passes: list[Job], share: Share, stop: Stop | None) -> tuple[Ended, Plan]:
    """Compute a share of a call of several ``passes``, whose inputs are closed; see ``run.work_on``."""
    request, out = passes[-1].request, passes[-1].request.out
    try:
        with supervised(request, passes[0].began, stop) as stop:
            with stopped_by(stop.signals, stop):
                record, last = _join(passes, stop)
            ended = Ended(NO_WORK)
            if record is not None:
                ended, number = _Worker(record, passes, last, stop).work(share)
                if not record.has_ended:
                    return ended, passes[number].plan
        JobFolder(out).refresh()
        if unfinished_passes(out) or not is_result_of(last, trust_samples=True):
            raise StorageError(f"{out}: the job was dropped by another process.")
        remove_remains(JobFolder(out))
        remove_ended_passes(out)
    except OSError as error:
        if isinstance(error, CqsaError):
            raise
        raise failed(error.filename or out, error) from error
    return replace(ended, others=(), left=0), ended.plan or passes[-1].plan


@dataclass(slots=True)
class _Worker:
    """This process in the call of ``record``. ``last`` describes the last pass, with closed inputs."""

    record: PassesRecord
    passes: list[Job]
    last: Setup
    stop: Stop

    def work(self, share: Share) -> tuple[Ended, int]:
        """Compute ``share``, and also return the number of the pass that the call has reached."""
        total, wait_s, waits = Ended(NO_WORK), POLL_S, dict[int, Wait]()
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
            if share.lane is not None or len(total.lanes) == share.most_lanes or not share.finishes:
                share = BEGIN  # the next pass, so that others find its lanes
            if self._is_over(number):
                wait_s = POLL_S
            elif share == BEGIN or number == len(self.passes) - 1:
                return total, number
            else:
                what = f"other processes to finish pass {number + 1} of {len(self.passes)}"
                self._wait(number, wait_s, waits.setdefault(number, Wait(self.record.out, what)))
                wait_s = min(2 * wait_s, MAX_WAIT_S)
        return total, len(self.passes) - 1

    def _check_earlier_passes(self, number: int) -> None:
        """Raise StorageError if the result of a pass before ``number`` is damaged: that explains any other error."""
        for path, one in zip(self.record.outputs[:number], self.passes, strict=False):
            try:
                for output in one.outputs:
                    dataset_in(path, f"/{output.name}", locking=False)
            except (ArgumentError, StorageError) as error:
                if self._is_over(number):
                    return
                found = f"{path}, the result of an earlier pass, is missing or damaged."
                raise StorageError(found, " Remove it, and the call computes it again. ", START_OVER) from error

    def _is_over(self, number: int) -> bool:
        path = self.record.outputs[number]
        return (path != self.record.out and exists_now(path)) or self.record.has_ended

    def _wait(self, number: int, seconds: float, wait: Wait) -> None:
        self.stop.worked = True  # waiting counts against the time limit
        until = time.monotonic() + seconds
        with stopped_by(self.stop.signals, self.stop):
            while time.monotonic() < until and not self._is_over(number):
                wait.sleep(POLL_S)
                if reason := self.stop.reason_within(0.0):
                    raise JobStopped(reason)

    def _work_on_pass(self, number: int, share: Share) -> Ended:
        request, stored, device = self._request(number), self.record.request, self.last.plan.device
        folder = JobFolder(request.out)
        if request.moves and device != stored["device"]:
            self._run(request, BEGIN)
            self.record = replace(self.record, request=dict(self.last.request))
            self.record.move(self.record.request)
        elif not folder.exists and (device == "cpu") != (stored["device"] == "cpu"):
            if device != "cpu" or not stored["options"]["cpu_lanes"]:
                raise other_device_error(self.record.out, device, device, stored["device"])
            return Ended(NO_WORK, ("a GPU must begin the next pass",), left=self.record.sizes[number].lanes)
        elif not folder.exists:
            first = self._as_recorded(request)
            if (first.memory, first.options) != (request.memory, request.options) or share.lane is not None:
                with suppress(BudgetError):  # too small on this machine: the worker's own budget counts
                    self._run(first, BEGIN)
        most_lanes = max(stored["options"]["lanes"], *(size.lanes for size in self.record.sizes))
        if share.lane is not None and (job := read_job_record(folder)) and share.lane in range(job.lanes, most_lanes):
            share = BEGIN  # this pass has fewer lanes
        ended = self._run(request, share)
        is_last = folder.out == self.record.out
        if is_last and not (folder.exists or request.options.overwrite) and is_result_of(self.last):
            self.record.mark_published()  # perhaps by an equal call, which ended as this one began
        return ended

    def _request(self, number: int) -> Request:
        """Return the request of a pass, with the files of those before it."""
        request, paths = self.passes[number].request, self.record.outputs
        overwrite = paths[number] == self.record.out and (request.options.overwrite or self.record.overwrite)
        skip = self.record.request["options"].get("skip") is True
        options = replace(request.options, restart=False, trace=None, overwrite=overwrite, skip=skip)
        made = {one.name: f"{paths[n]}:/{one.name}" for n in range(number) for one in self.passes[n].outputs}
        return replace(request, out=paths[number], options=options).with_arrays(made)

    def _as_recorded(self, request: Request) -> Request:
        """Return ``request`` with the settings of the call: the plan of a pass must not depend on who begins it."""
        stored, is_full = self.record.request, any("full" in one for one in self.record.inputs.values())
        kept = {name: stored["options"][name] for name in KEPT_OPTIONS}
        options = replace(request.options, **kept, check_inputs="full" if is_full else "sampled")
        return replace(request, memory=stored["memory"], options=options)

    def _run(self, request: Request, share: Share) -> Ended:
        options = replace(request.options, progress=request.options.progress and share != BEGIN)
        with prepared(replace(request, options=options)) as job:
            return run_share(job, share, self.stop, self.record)


def _join(passes: list[Job], stop: Stop) -> tuple[PassesRecord | None, Setup]:
    """Begin the call, or check that it is the unfinished one. Return its record, unless it has ended, and last pass."""
    request = passes[-1].request
    out, options = request.out, request.options
    with ExitStack() as stack:
        jobs = [stack.enter_context(prepared(one.request)) for one in passes]
        given = {
            name: array for job in jobs for name, array in job.request.arrays.items() if not isinstance(array, Pending)
        }
        inputs = Inputs(
            **{name: one for job in reversed(jobs) for name, one in job.inputs.named.items() if name in given}
        )
        known = describe_inputs(inputs, out, given=given, full=options.check_inputs == "full", check=stop.check)
        last = setup_of(jobs[-1], stop)
        problem = last.problem | {"inputs": sorted(known)}
        if not request.resumes and _make_room(last, input_paths(inputs), stop):
            sizes = [PassSize(one.plan.problem.pairs, one.plan.problem.flops, one.plan.lanes) for one in passes]
            records, key = {name: one.record for name, one in known.items()}, secrets.token_hex(8)
            PassesRecord(out, key, dict(last.request), problem, records, options.overwrite, sizes).begin()
        if (record := unfinished_passes(out)) is not None:
            check_same_problem(problem, record.problem, out)
            if len(record.sizes) != len(passes) or record.inputs.keys() != known.keys() or not _has_settings(record):
                raise damaged(record_path(out), "it is incomplete")
            watch = InputWatch(inputs, known, locking=request.locking, interrupted=stop.check)
            watch.require_same(read_known_inputs(record.inputs, out, record.request), out)
            record.join()
        return record, last


def _has_settings(record: PassesRecord) -> bool:
    match record.request:
        case {"memory": _, "device": str(), "options": {"lanes": int()} as options}:
            return options.keys() >= set(KEPT_OPTIONS)
    return False


def _make_room(last: Setup, inputs: list[str], stop: Stop) -> bool:
    """Remove what is in the way of a new call. Return False if a call is unfinished, or the result exists already."""
    out, folder = last.out, last.folder
    for suffix in (JOB_SUFFIX, PASSES_SUFFIX):
        folder.refuse_inputs(inputs, suffix)
    if last.restart:
        check_target(out, inputs, overwrite=last.overwrite, of_job=True)
        drop_call(out, stop, overwrite=last.overwrite)
    had_job = folder.exists  # before and after, because another process may begin or end the last pass
    if unfinished_passes(out) is not None:
        return False
    if had_job and folder.exists:
        raise other_job_error(out)
    remove_ended_passes(out)
    if not (last.restart or last.overwrite) and is_result_of(last):
        return False
    check_target(out, inputs, overwrite=last.overwrite, of_job=True)
    return True
