"""Jobs that can be resumed: start a durable run, and restore the request of an unfinished one from its record."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

from ... import durable
from ...durable import Depth, Ended, Finder, InputWatch, OutputSpec, Setup, Share, Stop, stopped_by, stored_request
from ...durable.call_record import PassesRecord
from ...durable.inputs import read_known_inputs
from ...durable.temporary import remove_abandoned
from ...engine import Progress, ProgressBar, RunReport, Silent, make_ready
from ...planner import Plan
from ...planner.reduction import Reduction
from ...scoring.attention import Attention
from ...storage import target_of
from ...system.devices import Gpu, gpus
from ...system.errors import (
    START_OVER,
    ArgumentError,
    CqsaError,
    JobBusyError,
    JobStopped,
    StorageError,
)
from ...system.trace import recorded
from ...system.units import parse_seconds
from ..calibration import learn
from ..options import Options
from ..origins import input_paths, known_inputs, output_attributes
from ..plans import adopted_plan, smaller_plan
from ..prepare import wait_for_inputs
from ..request import Job, Request
from ..results import file_outputs
from ..skipping import skipping

# Options that a job keeps when it is resumed. It also keeps the absolute path of the scratch directory.
JOB_OPTIONS = ("host_memory", "cover", "chunks", "threads", "lanes", "cpu_lanes", "checkpoint_s")

# A message names at most this many other processes that work on a job.
MOST_PROCESSES_NAMED = 4

CTRL_C = {int(signal.SIGINT): "interrupted"}


def require_ended(out: str, ended: Ended) -> None:
    """Raise JobBusyError if other processes compute what is left of the job."""
    if ended.others:
        others = processes(ended)
        raise JobBusyError(f"{out}: this process has finished its share; {others}; the last process finishes the file")


def run_share(job: Job, share: Share, stop: Stop | None = None, call: PassesRecord | None = None) -> Ended:
    """Compute a share of a durable job, which may be a pass of a ``call``.

    After an error, the job keeps its committed progress. It commits and raises JobStopped when ``stop`` asks for it, or
    when one of its signals arrives; see ``supervised``.
    """
    read_before = job.inputs.bytes_read
    with supervised(job.request, job.began, stop) as stop, skipping(job) as job:
        first_pass_bytes = job.inputs.bytes_read - read_before
        make_ready(job.plan)
        if (scratch := job.plan.budget.scratch) is not None:
            remove_abandoned(scratch)
        if share != Share():  # a worker that takes one lane uses one GPU
            job = _on(job, job.gpus[:1])
        wait_for_inputs(job)
        with stopped_by(stop.signals, stop):
            setup = replace(setup_of(job, stop, call), share=share)
            if len(job.gpus) < 2:
                ended = durable.run_durable(setup, stop)
            else:
                each = (_on(job, (gpu,)) for gpu in job.gpus)
                setups = [replace(setup, plan=one.plan, adopt_plan=partial(plan_of, one)) for one in each]
                ended = durable.run_together(setups, stop)
        learn(job.plan, job.gpu, ended.report, job.cpu_s)
        return replace(ended, report=_with_all_reads(ended.report, job.plan, first_pass_bytes))


def _with_all_reads(report: RunReport, plan: Plan, first_pass_bytes: int) -> RunReport:
    """Return ``report`` with what the first pass has read, and what was read to sort and to restore the order."""
    order = plan.problem.order
    read_bytes = report.input_read_bytes if order is None else order.bytes_read
    return replace(report, input_read_bytes=first_pass_bytes + read_bytes)


@contextmanager
def supervised(request: Request, began: float, stop: Stop | None) -> Iterator[Stop]:
    """Record the timeline of a run if the options name a file for it, and yield its ``stop``.

    By default the time limit of the request stops it, and so does Ctrl-C, which then raises KeyboardInterrupt.
    """
    limit, is_default = request.options.max_time_s, signal.getsignal(signal.SIGINT) is signal.default_int_handler
    limit_s = None if limit is None else parse_seconds(limit, "max_time_s")
    try:
        with recorded(request.options.trace):
            yield stop or Stop(limit_s, began, CTRL_C if is_default else None)
    except JobStopped as error:
        if stop is not None or str(error) != CTRL_C[signal.SIGINT]:
            raise
        text = f"progress is committed; to continue, repeat the call or use cqsa.resume({os.fspath(request.out)!r})"
        raise KeyboardInterrupt(text) from None


def _on(job: Job, gpus: tuple[Gpu, ...]) -> Job:
    """Return ``job`` with these of its GPUs."""
    return replace(job, gpus=gpus, plan=replace(job.plan, device=",".join(gpu.name for gpu in gpus) or "cpu"))


def processes(ended: Ended) -> str:
    """Say which other processes compute what is left of a job."""
    return " and ".join(ended.others[:MOST_PROCESSES_NAMED])


def plan_of(job: Job, record: durable.JobRecord) -> Plan:
    """Return the plan that continues a job: the choices of its first run, with this job's device and budget."""
    plan = adopted_plan(job.plan.problem, job.plan.budget, job.request.options, job.gpu, job.plan.device, record)
    return replace(plan, why_all_pairs=job.plan.why_all_pairs, skipping_disk_bytes=job.plan.skipping_disk_bytes)


def output_spec(job: Job, attributes: Mapping[str, object]) -> OutputSpec:
    """Return the description of the file that the job writes."""
    layout = job.inputs[job.request.reduction.inputs[0].name].layout.of_result
    return OutputSpec(file_outputs(job), layout, attributes, tuple(input_paths(job.inputs)))


def setup_of(job: Job, stop: Stop, call: PassesRecord | None = None) -> Setup:
    """Return the job as the durable engine expects it, with records of its inputs as they are now."""
    request, problem, inputs = job.request, job.plan.problem, job.inputs
    options = request.options
    watch = InputWatch(inputs, known_inputs(job, stop.check), locking=request.locking, interrupted=stop.check)
    at_start = {}
    if call:  # every pass must read what the call was begun with, and names it as the call did
        of_call = read_known_inputs(call.inputs, call.out, call.request)
        at_start = {name: one for name, one in of_call.items() if name in watch.known}
        watch.require_same(at_start, call.out)

    def progress(done_pairs: int) -> Progress:
        return ProgressBar(problem.pairs, problem.flops, done_pairs) if options.progress else Silent()

    return Setup(
        out=os.fspath(request.out), inputs=inputs, watch=watch, plan=job.plan,
        output=output_spec(job, output_attributes(job, watch.known | at_start)), request=_request_record(job),
        overwrite=options.overwrite, restart=options.restart, moves=request.moves, resumes=request.resumes and not call,
        scratch=None if options.scratch is None else os.fspath(options.scratch), adopt_plan=partial(plan_of, job),
        smaller=partial(smaller_plan, options=options, gpu=job.gpu), progress=progress, lanes=options.lanes, call=call,
    )  # fmt: skip


def _request_record(job: Job) -> dict[str, object]:
    """Return the request for JSON, without its inputs. ``resumed`` restores it."""
    request, problem, options = job.request, job.plan.problem, job.request.options
    kept = {name: getattr(options, name) for name in (*JOB_OPTIONS, "reads")}
    scratch = None if options.scratch is None else os.path.abspath(options.scratch)
    return {
        **problem.facts,
        "memory": request.memory,
        "device": job.plan.device,
        "dtype": problem.result.dtype,
        "options": {**kept, "scratch": scratch, "locking": request.locking, "skip": bool(options.skip)},
    }


def _device_here(name: str) -> str:
    """Return the device of a job, or any GPUs if the machine lacks one of them: equal ones give the same bits."""
    return "cuda" if name != "cpu" and not set(name.split(",")) <= {gpu.name for gpu in gpus()} else name


def resumed(
    out: str,
    *,
    device: str | None,
    memory: int | str | None,
    options: Options,
    named: Mapping[str, Any] | None = None,
    depth: Depth = "sampled",
    moves: bool | None = None,
) -> Request:
    """Return the request that continues the unfinished job of ``out``, from the record of the job.

    ``options`` gives the progress bar, the time limit and ``check_inputs``; its ``locking`` replaces that of the job if
    it is set. ``named`` gives new places of inputs. The others are looked for at their old place relative to the
    output, then at the path that was given. ``depth`` is how thoroughly they are compared here; the run itself compares
    them as ``options.check_inputs`` says. ``moves``: the job may move to ``device``, by default if one is given.

    Raises ArgumentError if there is no such job, or if its inputs were not files. Raises StorageError if an input is
    missing or has changed, or if the record or the states of the job are damaged or missing.
    """
    stored, known, overwrite = stored_request(out := target_of(out))
    moves = device is not None if moves is None else moves
    try:
        named = durable.named_inputs(named or {}, known)
        if any(one.dataset is None and name not in named for name, one in known.items()):
            remedy = "Repeat the call that started it, with the same arrays."
            raise ArgumentError("out", f"a job of arrays in memory, {out}", "a job of files", remedy)
        # Budgets of GPUs say nothing of hosts.
        alike = device is None or (device == "cpu") == (stored["device"] == "cpu")
        locking = stored["options"].get("locking") if options.locking is None else options.locking
        finder = Finder(out, "resume", locking, depth)
        arrays = {name: finder.find(name, one, named.get(name)) for name, one in known.items()}
        kept = {"cpu_lanes": 0, **stored["options"]}  # formats 1 and 3 have no lanes for processors
        chosen = replace(
            options, durable=True, overwrite=overwrite, restart=False, locking=locking,
            reads=kept.get("reads", "auto"), skip=kept.get("skip") is True,
            **{name: kept[name] for name in (*JOB_OPTIONS, "scratch")},
        )  # fmt: skip
        return Request(
            reduction=Reduction.from_dict(stored), attention=Attention.from_dict(stored),
            memory=stored["memory"] if memory is None and not moves and alike else memory,
            device=device or _device_here(stored["device"]), dtype=stored["dtype"], out=out, options=chosen,
            moves=moves, resumes=True,
        ).with_arrays(arrays)  # fmt: skip
    except (KeyError, TypeError, ValueError, AttributeError, OverflowError) as error:
        if isinstance(error, CqsaError):
            raise
        raise StorageError(f"{out}.job: its record is damaged ({error!r}). ", START_OVER) from error
