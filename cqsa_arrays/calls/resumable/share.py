"""Jobs that can be resumed: start a durable run, and restore the request of an unfinished one from its record."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import cache, partial
from typing import Any

from ... import durable
from ...durable import Depth, Ended, Finder, InputWatch, OutputSpec, Setup, Share, Stop, stopped_by, stored_request
from ...durable.provenance.inputs import KnownInput, read_known_inputs
from ...durable.provenance.job_inputs import describe_job_inputs
from ...durable.records.call_record import PassesRecord, is_unfinished
from ...durable.setup import BEGIN
from ...durable.status import needs_its_call
from ...durable.temporary import remove_abandoned
from ...engine import Inputs, Progress, RunReport, make_ready, progress_of_call
from ...engine.nan_sink import NanNote
from ...planner import Plan
from ...planner.reduction import Reduction
from ...scoring.attention import Attention
from ...storage import target_of
from ...storage.sources.inputs import PAIRS
from ...system.devices import Gpu, gpus
from ...system.disks import absolute_path
from ...system.errors import (
    START_OVER,
    ArgumentError,
    CqsaError,
    JobBusyError,
    JobStopped,
    StopReason,
    StorageError,
)
from ...system.trace import recorded
from ...system.units import parse_seconds
from ..arguments import scratch_directory
from ..calibration import learn
from ..earlier_jobs import refuse_misread_job
from ..earlier_masks import is_other_form
from ..inputs.netcdf_caches import fit_netcdf_caches, kept_cache_bytes
from ..options import Options
from ..outputs.origins import input_paths, output_attributes, output_tables
from ..outputs.output_coordinates import file_coordinates
from ..outputs.output_dimensions import file_outputs
from ..plans import adopted_plan, smaller_plan
from ..prepare import copy_lazy_grids, wait_for_inputs
from ..rasters import computed_inputs, has_stacked_plan
from ..request import Job, Request, unfinished_call
from ..skipping import skipping

# The options that a job keeps when it is resumed, by their keys in its record.
JOB_OPTIONS = {
    "host_memory": "host_memory", "cover": "cover", "chunks": "chunks", "threads": "threads", "lanes": "lanes",
    "cpu_lanes": "cpu_lanes", "checkpoint_s": "checkpoint", "scratch": "scratch",
}  # fmt: skip

# A message names at most this many other processes that work on a job.
MAX_PROCESSES_NAMED = 4

ALL_LANES = Share()

CTRL_C = {int(signal.SIGINT): StopReason.INTERRUPTED}


def require_ended(out: str, ended: Ended) -> None:
    """Raise JobBusyError if other processes compute what is left of the job."""
    if ended.others:
        others = processes(ended)
        raise JobBusyError(f"{out}: this process has done its share; {others}. The last process finishes the file")


def run_share(
    job: Job, share: Share, stop: Stop | None = None, call: PassesRecord | None = None, note: NanNote | None = None
) -> Ended:
    """Compute a share of a durable job, which may be a pass of a ``call``. Its rows are added to ``note``.

    After an error, the job keeps its committed progress. It commits and raises JobStopped when ``stop`` asks for it, or
    when one of its signals arrives; see ``supervised``.
    """
    if job.plan.budget.scratch is not None:
        remove_abandoned(job.plan.budget.scratch)  # temporary folders of runs that were killed
    read_before = job.inputs.bytes_read
    with supervised(job.request, job.began, stop) as stop, skipping(job, stop.check) as job:
        first_pass_bytes = job.inputs.bytes_read - read_before  # read by ``skipping``, to find negligible pairs
        make_ready(job.plan)
        if share != Share():  # the default is all free lanes; a worker with a smaller share uses one GPU
            job = _with_gpus(job, job.gpus[:1])
        wait_for_inputs(job)
        with stopped_by(stop.signals, stop):
            copy_lazy_grids(job, stop.check)
            setup = replace(setup_of(job, stop, call, share), hash_limit_s=hash_limit_s(share, stop), note=note)
            if len(job.gpus) < 2:
                ended = durable.run_durable(setup, stop)
            else:  # each GPU works on the job in its own thread, like a worker
                gpu_jobs = [_with_gpus(job, (gpu,)) for gpu in job.gpus]
                setups = [
                    replace(setup, plan=gpu_job.plan, adopt_plan=partial(plan_of, gpu_job)) for gpu_job in gpu_jobs
                ]
                ended = durable.run_together(setups, stop)
        learn(job.plan, job.gpu, ended.report, job.cpu_s)  # calibrates later estimates of time
        return replace(ended, report=_with_all_reads(ended.report, job.plan, first_pass_bytes))


def hash_limit_s(share: Share, stop: Stop) -> float | None:
    """Return the time limit for the default hash. A run that only prepares the job has none: it computes nothing."""
    return None if share == BEGIN else stop.max_time_s


def _with_all_reads(report: RunReport, plan: Plan, first_pass_bytes: int) -> RunReport:
    """Return ``report`` with the bytes that skipping has read too: in its first pass, to sort, and to restore order."""
    order = plan.problem.order
    read_bytes = report.input_read_bytes if order is None else order.bytes_read
    return replace(report, input_read_bytes=first_pass_bytes + read_bytes)


@contextmanager
def supervised(request: Request, began: float, stop: Stop | None) -> Iterator[Stop]:
    """Yield the ``Stop`` of a run, and record its timeline if the options name a file for it.

    If no ``stop`` is given, the run stops at the time limit of the request. It also stops on Ctrl-C, unless the program
    has its own handler, and then raises KeyboardInterrupt.
    """
    has_default_handler = signal.getsignal(signal.SIGINT) is signal.default_int_handler
    signals = CTRL_C if has_default_handler else None
    limit = request.options.max_time
    limit_s = None if limit is None else parse_seconds(limit, "max_time")
    try:
        with recorded(request.options.trace):
            yield stop or Stop(limit_s, began, signals)
    except JobStopped as error:
        if stop is not None or not error.phrase.contains(StopReason.INTERRUPTED):
            raise
        out = os.fspath(request.out)
        if not is_unfinished(out):
            raise KeyboardInterrupt("the job has not begun, and nothing is saved; repeat the call") from None
        text = "progress is committed; to continue, repeat the call"
        if not needs_its_call(out):
            text += f" or use cqsa.resume({out!r})"
        raise KeyboardInterrupt(text) from None


def _with_gpus(job: Job, gpus: tuple[Gpu, ...]) -> Job:
    """Return ``job`` with these of its GPUs."""
    device = ",".join(gpu.name for gpu in gpus) if gpus else "cpu"
    return replace(job, gpus=gpus, plan=replace(job.plan, device=device))


def processes(ended: Ended) -> str:
    """Say which other processes compute what is left of a job."""
    return " and ".join(ended.others[:MAX_PROCESSES_NAMED])


def plan_of(job: Job, record: durable.JobRecord) -> Plan:
    """Return the plan that continues a job: the choices of its first run, with this job's device and budget.

    The caches of netCDF4 inputs are limited if its blocks leave them no room.
    """
    plan = adopted_plan(job.plan.problem, job.plan.budget, job.request.options, job.gpu, job.plan.device, record)
    fit_netcdf_caches(job.inputs, plan, kept_cache_bytes(job.inputs))
    return replace(plan, why_all_pairs=job.plan.why_all_pairs, skipping_disk_bytes=job.plan.skipping_disk_bytes)


def output_spec(job: Job, attributes: Mapping[str, object]) -> OutputSpec:
    """Return the description of the file that the job writes."""
    rows = job.inputs[job.request.reduction.inputs[0].name]
    layout = rows.layout.of_result
    outputs = file_outputs(job)
    inputs = tuple(input_paths(job.inputs))
    find_coordinates = cache(partial(file_coordinates, job, outputs))
    stacked_heads = job.inputs.k.shape[1] if has_stacked_plan(job) else None
    return OutputSpec(outputs, layout, attributes, inputs, find_coordinates, output_tables(job), stacked_heads)


def watch_of(job: Job, inputs: Inputs, given: Mapping[str, Any], share: Share, stop: Stop) -> InputWatch:
    """Return the watch of the ``inputs`` that the caller has ``given``, for a process that joins a job or a call."""
    request = job.request
    trusted: dict[str, KnownInput] = {}
    if share.is_of_worker and not inputs.named.keys().isdisjoint(PAIRS):
        record = unfinished_call(request)
        if record is not None:
            trusted = read_known_inputs(record.inputs, os.fspath(request.out), record.request)
    return _watch(job, inputs, given, stop, trusted, trusts_times=share.is_of_worker)


def _watch(
    job: Job, inputs: Inputs, given: Mapping[str, Any], stop: Stop, trusted: Mapping[str, KnownInput], *,
    trusts_times: bool,
) -> InputWatch:  # fmt: skip
    request = job.request
    depth = request.options.check_inputs
    out = os.fspath(request.out)
    known = describe_job_inputs(inputs, out, given=given, depth=depth, stop=stop, trusted=trusted)
    return InputWatch(
        inputs, known, locking=request.locking, stop=stop, progress=request.options.progress,
        began=job.began, derived=job.plan.problem.reduction.derived_names, trusts_times=trusts_times,
        trusts_user=depth == "trust",
    )  # fmt: skip


def setup_of(job: Job, stop: Stop, call: PassesRecord | None = None, share: Share = ALL_LANES) -> Setup:
    """Return the job as the durable engine expects it, with records of its inputs as they are now.

    ``call`` is the record of the whole call, if the job is one of several passes.
    """
    request = job.request
    options = request.options
    problem = job.plan.problem
    call_inputs = {}
    if call:  # every pass must read the data that the call began with, and names its inputs as the call did
        recorded_inputs = read_known_inputs(call.inputs, call.out, call.request)
        call_inputs = {name: known for name, known in recorded_inputs.items() if name in job.inputs.named}
        # The hashes were compared when this process joined the call.
        watch = _watch(job, job.inputs, request.arrays, stop, call_inputs, trusts_times=True)
        watch.require_same(call_inputs, call.out, trusts_memory=True)
        watch.require_same_times(call_inputs, call.out, call.directory)
    else:
        watch = watch_of(job, job.inputs, request.arrays, share, stop)
    attributes = output_attributes(job, watch.known | call_inputs)

    def progress(done_pairs: int) -> Progress:
        return progress_of_call(options.progress, job.began, problem.pairs, problem.flops, done_pairs)

    return Setup(
        out=os.fspath(request.out),
        inputs=computed_inputs(job),
        watch=watch,
        plan=job.plan,
        output=output_spec(job, attributes),
        request=_request_record(job),
        overwrite=options.overwrite,
        restart=options.restart,
        moves=request.moves,
        resumes=request.resumes and not call,  # a resumed call may still have to begin a pass
        scratch=None if options.scratch is None else os.fspath(options.scratch),
        adopt_plan=partial(plan_of, job),
        is_other_form=partial(is_other_form, mask=job.attention.mask, inputs=job.inputs),
        smaller=partial(smaller_plan, options=options, gpu=job.gpu),
        progress=progress,
        lanes=options.lanes,
        share=share,
        call=call,
        has_fixed_interval=options.checkpoint is not None,
        held_values_hash=request.held_values_hash,
    )


def _request_record(job: Job) -> dict[str, object]:
    """Return the request for JSON, without its inputs. ``resumed`` restores it."""
    request = job.request
    options = request.options
    problem = job.plan.problem
    kept = {key: getattr(options, name) for key, name in JOB_OPTIONS.items() if key != "scratch"}
    kept["reads"] = options.reads
    scratch = None if options.scratch is None else absolute_path(options.scratch)
    return {
        **problem.facts,
        "memory": request.memory,
        "device": job.plan.device,
        "dtype": problem.result.dtype,
        "options": {**kept, "scratch": scratch, "locking": request.locking, "skip": bool(options.skip)},
    }


def _device_here(name: str) -> str:
    """Return the job's device ``name``, or "cuda" if this machine lacks one of its GPUs: equal GPUs give equal bits."""
    if name == "cpu":
        return name
    available = {gpu.name for gpu in gpus()}
    return name if available.issuperset(name.split(",")) else "cuda"


def resumed(
    out: str,
    *,
    device: str | None,
    memory: float | str | None,
    options: Options,
    named: Mapping[str, Any] | None = None,
    depth: Depth = "sampled",
    moves: bool | None = None,
    is_lane: bool = False,
) -> Request:
    """Return the request that continues the unfinished job of ``out``, from the record of the job.

    ``options`` gives the progress bar, the time limit and ``check_inputs``; its ``locking`` replaces that of the job if
    it is set. ``named`` gives new places of inputs. The others are looked for at their old place relative to the
    output, then at the path that was given. ``depth`` is how thoroughly they are compared here; the run itself compares
    them as ``options.check_inputs`` says. ``moves`` lets the job move to ``device``; by default it may if a device is
    given. A run that ``is_lane`` does not hash a long mask or bias whose times are as recorded.

    Raises ArgumentError if there is no such job, or if its inputs were not files. Raises StorageError if an input is
    missing or has changed, or if the record or the states of the job are damaged or missing.
    """
    out = target_of(out)
    stored, stored_inputs, overwrite = stored_request(out)
    if moves is None:
        moves = device is not None
    try:
        new_places = durable.named_inputs(named or {}, stored_inputs)
        # An input without a dataset was an array in memory, which cannot be found again.
        if any(record.dataset is None and name not in new_places for name, record in stored_inputs.items()):
            remedy = "Repeat the call that started it, with the same arrays."
            sentence = f"the job of {out} was begun with arrays in memory, so it cannot find its inputs"
            raise ArgumentError("out", f"a job of arrays in memory, {out}", "a job of files", remedy, sentence=sentence)
        # The budget of a GPU says nothing about a host, so it is kept only on the same kind of device.
        is_same_kind = device is None or (device == "cpu") == (stored["device"] == "cpu")
        locking = stored["options"].get("locking") if options.locking is None else options.locking
        options = replace(options, durable=True, overwrite=overwrite, restart=False, locking=locking)
        options = _with_stored_options(options, stored["options"])
        finder = Finder(out, "resume", locking, depth, scratch_directory(options, out), trusts_times=is_lane)
        arrays = {name: finder.find(name, record, new_places.get(name)) for name, record in stored_inputs.items()}
        attention = Attention.from_dict(stored)
        durable.refuse_unused_places(out, named or {}, stored_inputs, attention)
        keeps_budget = memory is None and not moves and is_same_kind
        request = Request(
            reduction=Reduction.from_dict(stored),
            attention=attention,
            memory=stored["memory"] if keeps_budget else memory,
            device=device or _device_here(stored["device"]),
            dtype=stored["dtype"],
            out=out,
            options=options,
            moves=moves,
            resumes=True,
        )
        request = request.with_arrays(arrays)
    except (KeyError, TypeError, ValueError, AttributeError, OverflowError) as error:
        if isinstance(error, CqsaError):  # the library's own errors derive from these types, and say what is wrong
            raise
        raise StorageError(f"{out}.job: its record is damaged ({error!r}). ", START_OVER) from error
    refuse_misread_job(request, stored_inputs)
    return request


def _with_stored_options(options: Options, stored: Mapping[str, Any]) -> Options:
    """Return ``options`` with those that a job keeps, from the ``stored`` options of its record."""
    stored = {"cpu_lanes": 0, **stored}  # records of formats 1 and 3 have no lanes for CPUs
    kept = {name: stored[key] for key, name in JOB_OPTIONS.items()}
    return replace(options, reads=stored.get("reads", "auto"), skip=stored.get("skip") is True, **kept)
