"""The route of every call and command to its kernel: check, plan, run. Start reading at ``run_call``."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Hashable
from contextlib import ExitStack, closing, nullcontext
from dataclasses import replace
from typing import Any

from ..durable import Ended, Share, Stop
from ..durable.temporary import remove_abandoned, temporary_folder
from ..engine import OutputResults, Progress, ProgressBar, RunReport, Silent, make_ready, run_lanes
from ..planner import Plan
from ..storage import ArraySink, MatchedArray, OutputFile, Sink, check_target, dataset_in
from ..storage.changes import ChangeWatch
from ..system.errors import DeviceMemoryError, StorageError
from ..system.gpu_scope import gpu_scope
from ..system.trace import recorded
from .batches import merged_batches
from .calibration import learn
from .call_cache import describe_call, remember, run_cached
from .origins import input_paths, known_inputs, output_attributes
from .out_arrays import copy_result, given_arrays
from .passes import check_call, plan_passes
from .plans import smaller_plan
from .prepare import checked_request, prepared, wait_for_inputs
from .request import Job, Request
from .results import file_outputs, handed_back, result_arrays, stored_results, uploaded
from .resumable.share import require_ended, run_share
from .resumable.work import run_durable_passes
from .skipping import announced, may_skip, seems_to_skip, skipping
from .whole import plan_whole


def run_call(request: Request) -> dict[str, Any]:
    """Return by name what the reduction of ``request`` returns. A small call like an earlier one only runs."""
    request, restore_batches = merged_batches(checked_request(request))
    described = describe_call(request)
    results = (described and run_cached(request, *described)) or _check_plan_run(request, described)
    return restore_batches({name: results[name] for name in request.reduction.returns})


def _check_plan_run(request: Request, described: tuple[Hashable, dict[str, Any]] | None) -> dict[str, Any]:
    with ExitStack() as opened:
        passes, results, jobs = check_call(request, opened), None, []
        first = may_skip(passes[0])
        if not seems_to_skip(passes[0], first) and (whole := plan_whole(passes)):  # all is in memory, and fits
            call, sources = whole
            results = call.run(passes[-1].request, {}, sources)
            if results is not None and described is not None and first is None:
                remember(*described, passes, call, sources)
        if results is None:
            jobs = plan_passes(request, passes, opened)
            if request.options.durable:
                require_ended(request.out, _run_durable(jobs, opened, Share(), None)[0])
                return stored_results(request.out, request.reduction, request.locking)
            results = _run_jobs(jobs, opened)
        if len(passes) > 1 and (outs := given_arrays(request.out)):  # the last pass has filled only its own
            outputs = {output.name: output for one in passes for output in one.outputs}
            for name, out in zip(request.reduction.returns, outs, strict=True):
                results[name] = copy_result(results[name], outputs[name], out)
        elif jobs and jobs[0].request.earlier_place == "host":
            for output in (one for job in jobs[:-1] for one in job.outputs if one.name in request.reduction.returns):
                results[output.name] = uploaded(jobs[-1], output, results[output.name])
        return results


def plan_call(request: Request) -> tuple[Plan, ...]:
    """Return the plans of the passes that ``run_call`` would run."""
    request = merged_batches(checked_request(replace(request, dry_run=True)))[0]
    with ExitStack() as opened:
        return tuple(map(announced, plan_passes(request, check_call(request, opened), opened)))


def work_on(request: Request, share: Share, stop: Stop | None = None) -> tuple[Ended, Plan]:
    """Compute a share of a durable call, for commands and workers; see ``run_share``.

    Also return the plan of the last pass that it has met.
    """
    request = checked_request(request)
    with ExitStack() as opened:
        jobs = plan_passes(request, check_call(request, opened), opened)
        return _run_durable(jobs, opened, share, stop)


def _run_durable(jobs: list[Job], opened: ExitStack, share: Share, stop: Stop | None) -> tuple[Ended, Plan]:
    if len(jobs) > 1:  # on the disk, they have a record of the call besides their own
        opened.close()
        return run_durable_passes(jobs, share, stop)
    ended = run_share(jobs[0], share, stop)
    return ended, replace(ended.plan or jobs[0].plan, device=jobs[0].plan.device)


def _run_jobs(jobs: list[Job], opened: ExitStack) -> dict[str, Any]:
    """Run the jobs in turn. Of several, each opens its inputs again, with the results of those before it."""
    request, results, made = jobs[-1].request, dict[str, Any](), dict[str, Any]()
    with recorded(request.options.trace), ExitStack() as stack:
        watch, folder = ChangeWatch(stack), None
        if len(jobs) > 1:
            for job in jobs:
                watch.add(job.inputs)
            if request.out is not None and not given_arrays(request.out):
                paths = [path for job in jobs for path in input_paths(job.inputs)]
                check_target(request.out, paths, overwrite=request.options.overwrite, of_job=False)
            opened.close()
            try:
                if jobs[0].request.out is not None:
                    scratch = jobs[-1].plan.budget.scratch or tempfile.gettempdir()
                    folder = opened.enter_context(temporary_folder(scratch))
            except OSError as error:
                remedy = "Choose a writable directory for the results of passes."
                raise StorageError(f"scratch: {error}. {remedy}") from error
        for job in jobs:
            own = job.request.with_arrays(made)
            if in_file := bool(folder) and job is not jobs[-1]:
                out = os.path.join(str(folder), os.path.basename(own.out))
                own = replace(own, out=out, options=replace(own.options, sync=False))
            with prepared(own) if len(jobs) > 1 else nullcontext(job) as ready:
                results |= compute(ready, watch)[0]
            for output in job.outputs if job is not jobs[-1] else ():
                if in_file:
                    results[output.name] = dataset_in(own.out, f"/{output.name}", locking=False, argument=output.name)
                made[output.name] = MatchedArray(results[output.name], output.layout, {})
    return results


def compute(job: Job, watch: ChangeWatch | None = None) -> tuple[dict[str, Any], RunReport]:
    """Run the job. Return its outputs by name (new arrays, the caller's, or those of the new file) and a report.

    A file appears under its name only when it is complete. After an error, nothing of it is left. ``watch`` is that
    of the call, if the job is one of its passes.
    """
    with ExitStack() as stack:
        watch = watch or ChangeWatch(stack)
        watch.add(job.inputs)
        job = stack.enter_context(skipping(job))
        request, result = job.request, job.plan.problem.result
        make_ready(job.plan)
        if (scratch := job.plan.budget.scratch) is not None:
            remove_abandoned(scratch)
        if result.place == "file":
            with OutputFile.create(
                request.out, file_outputs(job), attributes=output_attributes(job, known_inputs(job)),
                overwrite=request.options.overwrite, inputs=input_paths(job.inputs), sync=request.options.sync,
            ) as file:  # fmt: skip
                report = _execute(job, file)
                watch.check()
                file.finish()
            return stored_results(request.out, request.reduction, request.locking), report
        with gpu_scope(job.gpus[0].index) if result.on_device else nullcontext():
            arrays, views = result_arrays(job.outputs, request.out, result.on_device, request.row_array)
        sink = ArraySink(views)
        report = _execute(job, sink, sink.first if result.holds_states else None)
        watch.check()
        return {output.name: handed_back(job, output, arrays[output.name]) for output in job.outputs}, report


def _execute(job: Job, sink: Sink, accumulator: Any = None) -> RunReport:
    problem = job.plan.problem
    results = OutputResults.of_plan(job.plan, sink, accumulator)
    progress: Progress = ProgressBar(problem.pairs, problem.flops) if job.request.options.progress else Silent()
    with closing(progress), closing(results):
        plan, report = job.plan, None
        wait_for_inputs(job)
        while report is None:
            try:
                report = run_lanes(plan, job.inputs, results, progress)
            except DeviceMemoryError as error:  # raised before anything is computed
                plan = smaller_plan(plan, error, job.request.options, job.gpu)
    learn(plan, job.gpu, report, job.cpu_s)
    if problem.order is not None:
        problem.order.restore(sink)
    return report
