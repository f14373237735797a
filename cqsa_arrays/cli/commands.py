"""The subcommands of ``cqsa``. Each takes the parsed arguments and prints its result.

A subcommand with several outcomes returns a key of ``main.EXIT_CODES``. None means success.
"""

from __future__ import annotations

import json
import logging
import math
import shutil
import sys
import time
from argparse import Namespace
from collections.abc import Mapping
from contextlib import ExitStack, closing
from dataclasses import asdict
from typing import Any, Literal

import numpy as np

from ..calls.arguments import resolve_dtype
from ..calls.grids import max_file_rank
from ..calls.options import Options
from ..calls.outputs.destinations import stored_results
from ..calls.request import Request
from ..calls.resumable.control import finished, lane_of, take_lane
from ..calls.resumable.control import status as job_status
from ..calls.resumable.share import processes, require_ended, resumed
from ..calls.run import plan_call, work_on
from ..diagnostics.doctor import examine
from ..diagnostics.reading import reading_cost
from ..diagnostics.tuning import try_plans
from ..distributed import forecast
from ..distributed.slurm import submit_script, task_array, write_script
from ..durable import Ended, Share, Stop, refuse_unused_places_in_output
from ..durable.setup import BEGIN
from ..durable.status import JobStatus
from ..engine import ProgressBar, RunReport
from ..planner import INPUTS, Plan
from ..plotting.figures import use_agg_backend
from ..storage import DiskArray, dataset, describe, make_inputs, open_file
from ..storage.flat.array import listed_names
from ..storage.metadata.conventions import trusting_scale_factors
from ..storage.writing.creation import extension_of, is_netcdf_name
from ..system.errors import ArgumentError, StorageError, one_line
from ..system.units import counted, format_bytes, format_seconds
from ..verification.api import verify as verify_file
from ..verification.device_check import check_devices
from ..verification.files.computed_by import computed_by, origin_lines
from ..verification.partial import verify_partial
from ..verification.recomputation import compare_with_device
from ..verification.reports.tolerance import Report, Verdict
from ..verification.spot_check import Skipped, SpotCheck
from ..verification.two_outputs import compare_files
from . import gpu_check
from .completion import script
from .conversion import check_copyable, check_later_parts, source_to_copy, unit_to_copy
from .conversion import convert as copy_arrays
from .image_conversion import ARRAY_NAME, ImageFiles, check_series_option, convert_image, image_files
from .kept_settings import warn_of_kept_settings
from .old_result import job_to_wait_for, wait_or_take_over
from .parser import build_parser, mask_references
from .process import REASONS
from .requests import request_of
from .synthetic_inputs import spec_to_make

logger = logging.getLogger("cqsa_arrays")

WATCH_EVERY_S = 3.0
ALREADY_FINISHED = "already finished, nothing to compute (--overwrite computes it again)"
FINISHED_BY_ANOTHER = "finished by the other process"


def _text(arguments: Namespace, report: Any) -> str:
    return report.to_json() if arguments.json else str(report)


def attend(arguments: Namespace) -> Verdict | None:
    """Start or continue the job that writes the output file, or only begin it, and print a summary."""
    if arguments.prepare:
        _prepare(arguments)
        return None
    request = request_of(arguments, progress=not arguments.quiet)
    return _run(request, arguments, {**request.arrays, "mask": mask_references(arguments) or None}, may_wait=True)


def operation(arguments: Namespace) -> Verdict | None:
    """Run the job of another operation as ``attend`` does, or print its plans."""
    if not arguments.dry_run:
        return attend(arguments)
    plans = plan_call(request_of(arguments))
    if arguments.json:
        print(json.dumps({"passes": [json.loads(of_pass.to_json()) for of_pass in plans]}, indent=1))
    else:
        print(*plans, sep="\n\n")
    return None


def resume(arguments: Namespace) -> Verdict | None:
    """Continue an unfinished job. If it is finished, print its status."""
    final_status = finished(arguments.out)
    if final_status is None:
        try:
            with trusting_scale_factors(arguments.check_inputs):
                request = resumed(arguments.out, **_changes(arguments))
            return _run(request, arguments, request.arrays, may_wait=False)
        except (ArgumentError, StorageError):
            final_status = finished(arguments.out)  # another process may have finished it meanwhile
            if final_status is None:
                raise
    else:
        refuse_unused_places_in_output(arguments.out, _moved_inputs(arguments))
    check = gpu_check.check_gpu_output(arguments, _moved_inputs(arguments), _stop(arguments))
    if arguments.json:
        print(json.dumps(json.loads(final_status.to_json()) | gpu_check.json_fields(check)))
    elif not arguments.quiet:
        print(_finished_text(final_status, check))
    return gpu_check.conclude(arguments, check)


def _finished_text(final_status: JobStatus, check: SpotCheck | Skipped | None = None) -> str:
    """Return the status of a finished job, with what has computed it and the outcome of its ``check``."""
    out = one_line(final_status.out)
    origin = computed_by(final_status.out, locking=False) or f"computed on {final_status.device}"
    lines = [f"{out}: finished, {origin}"]
    if isinstance(check, Skipped):
        lines.append(f"  {gpu_check.summary_line(check)}")
    lines.append(f"  check it: cqsa verify {out}")
    if isinstance(check, SpotCheck):
        lines.append(gpu_check.summary_line(check))
    return "\n".join(lines)


def _origin_suffix(arguments: Namespace) -> str:
    """Return the end of a line about the finished output, which names what has computed it."""
    origin = computed_by(arguments.out, locking=arguments.locking)
    return "" if origin is None else f"; {origin}"


def _prepare(arguments: Namespace) -> None:
    """Begin the job, and compute nothing."""
    ended, first_plan = work_on(request_of(arguments), BEGIN, _stop(arguments))
    warn_of_kept_settings(arguments)
    if arguments.json:
        print(json.dumps({"out": arguments.out, "left": ended.left, "plan": first_plan.to_dict()}))
    elif not arguments.quiet:
        out = one_line(arguments.out)
        to_do = f"{counted(ended.left, 'lane')} to compute" if ended.left else "all lanes are done"
        hint = _origin_suffix(arguments) if finished(arguments.out) else f"; each worker runs: cqsa resume {out}"
        print(f"{out}: {to_do}{hint}")


def lane(arguments: Namespace) -> str | None:
    """Run a lane of a job, and print how many are left."""
    share = Share(1, arguments.lane)
    ended = take_lane(arguments.out, share, **_changes(arguments), stop=_stop(arguments))
    done = lane_of(ended, arguments.lane)
    if arguments.json:
        print(json.dumps({"out": arguments.out, "lane": done, "left": ended.left, **asdict(ended.report)}))
    elif not arguments.quiet:
        origin = _origin_suffix(arguments) if not ended.lanes and finished(arguments.out) else ""
        print(f"{_lane_summary(ended, done)}; {_what_is_left(ended, one_line(arguments.out))}{origin}")
    return "no lane" if done is None else None


def _lane_summary(ended: Ended, done: int | None) -> str:
    if done is None:
        return "no lane is free"
    if not ended.lanes:
        return f"lane {done} was already done"
    return f"lane {done}: {format_seconds(ended.report.elapsed_s)}, {ended.report.rate / 1e9:.1f} GFLOP/s"


def _what_is_left(ended: Ended, out: str) -> str:
    if ended.others:
        return processes(ended)
    return f"{counted(ended.left, 'lane')} left" if ended.left else f"{out} is finished"


def _changes(arguments: Namespace) -> dict[str, Any]:
    """Return the settings that a command passes to a job that it continues."""
    options = Options(
        progress=not arguments.quiet, locking=arguments.locking, check_inputs=arguments.check_inputs,
        trace=arguments.trace,
    )  # fmt: skip
    named = _moved_inputs(arguments)
    return {"device": arguments.device, "memory": arguments.memory, "options": options, "named": named}


def _moved_inputs(arguments: Namespace) -> dict[str, Any]:
    """Return the new place of each input of a job, or None if no option names one."""
    return {name: getattr(arguments, name) for name in (*INPUTS, "mask")} | dict(arguments.inputs or ())


def _stop(arguments: Namespace) -> Stop:
    """Return the ``Stop`` for the time limit and for signals. A signal that has arrived already counts too."""
    stop = Stop(arguments.max_time, arguments.began, REASONS)
    if arguments.termination.reason is not None:
        stop.ask(arguments.termination.reason)
    return stop


def _run(request: Request, arguments: Namespace, places: Mapping[str, Any], *, may_wait: bool) -> Verdict | None:
    """Run a durable job whose inputs are at ``places``, check a GPU's result, and print a summary.

    A signal or the time limit makes the job commit its progress and stop. A command that ``may_wait`` does not leave
    an old result in place while another process computes the only lane.
    """
    stop = _stop(arguments)
    ended, last_plan = work_on(request, Share(), stop)
    waits = may_wait and job_to_wait_for(arguments.out, ended) is not None
    if waits:
        ended, last_plan = wait_or_take_over(request, ended, last_plan, stop)
    require_ended(arguments.out, ended)
    prints_text = not (arguments.json or arguments.quiet)
    if prints_text:
        print(_results_line(request, arguments.out, last_plan))
        if ended.report.elapsed_s:
            summary_text = _summary(ended.report, last_plan)
        else:
            summary_text = f"{FINISHED_BY_ANOTHER if waits else ALREADY_FINISHED}{_origin_suffix(arguments)}"
        print(summary_text, flush=True)
    check = gpu_check.check_gpu_output(arguments, places, stop)
    if arguments.json:
        summary = {"out": arguments.out, **asdict(ended.report), "plan": last_plan.to_dict()}
        origin = None if ended.report.elapsed_s else computed_by(arguments.out, locking=arguments.locking)
        if origin is not None:  # the output was finished, so the plan of this command says nothing about it
            summary["computed_by"] = asdict(origin)
        print(json.dumps(summary | gpu_check.json_fields(check)))
    elif prints_text:
        if check is not None:
            print(gpu_check.summary_line(check))
        if not isinstance(check, SpotCheck):
            print(f"check it: cqsa verify {one_line(arguments.out)}")
    return gpu_check.conclude(arguments, check)


def _results_line(request: Request, out: str, plan: Plan) -> str:
    """Return the name of the finished output ``out``, and its arrays."""
    arrays = stored_results(out, request.reduction, request.locking)
    has_grid = request.argument("q").is_patches
    layouts = {name: "" if has_grid else array.layout for name, array in arrays.items()}
    shown = [f"/{name} {layouts[name]}{array.shape} {array.dtype.name}" for name, array in arrays.items()]
    shown += [f"and /{output.name}" for output in plan.problem.result.outputs if output.name not in arrays]
    return f"{one_line(out)}: {', '.join(shown)}"


def _summary(report: RunReport, plan: Plan) -> str:
    summary = (
        f"{format_seconds(report.elapsed_s)}, {report.rate / 1e9:.1f} GFLOP/s, {plan.cover_name} cover,"
        f" {counted(plan.chosen.query_parts, 'task')}, read {format_bytes(report.input_read_bytes)} of inputs,"
        f" moved {format_bytes(report.state_moved_bytes)} of partial results,"
        f" used at most {format_bytes(plan.memory_bytes)} of memory on {plan.device}"
    )
    if plan.problem.tree_rows is not None:  # it does not count the pairs that it measures
        return f"{summary}\nskipped {plan.problem.skipping}"
    if plan.problem.skipping is not None:
        return f"{summary}\nskipped {plan.problem.skipping}: {plan.problem.pairs:.3g} pairs are left"
    if not plan.why_all_pairs or plan.problem.grid is not None:  # a window in a grid leaves nothing to skip
        return summary
    computed = "every pair that the mask shows" if plan.problem.has_mask else "all pairs"
    return f"{summary}\ncomputed {computed}: {plan.why_all_pairs}"


def submit(arguments: Namespace) -> None:
    """Write a script for SLURM, and submit it if asked."""
    array = task_array(
        arguments.out, tasks=arguments.tasks, cpus=arguments.cpus, time_s=arguments.time_s,
        directives=tuple(arguments.directives),
    )  # fmt: skip
    path = write_script(array)
    outcome = submit_script(path) if arguments.go else f"{one_line(path)}: submit it with sbatch"
    print(f"{outcome}, {counted(array.tasks, 'task')}")


def status(arguments: Namespace) -> str | None:
    """Print the status of a job, once or again and again."""
    if not arguments.watch:
        print(_status_text(arguments, job_status(arguments.out)))
        return None
    try:
        _watch(arguments)
    except KeyboardInterrupt:  # without the usual message, which would suggest that the job has stopped
        return "interrupted"
    return None


def _status_text(arguments: Namespace, current: JobStatus) -> str:
    return _finished_text(current) if current.finished and not arguments.json else _text(arguments, current)


def _watch(arguments: Namespace) -> None:
    """Print the status until the job is finished, in place if standard output is a terminal."""
    height = 0
    while True:
        current = job_status(arguments.out)
        text = _status_text(arguments, current)
        # Move the cursor to the first line of the last text, and clear from there on.
        print(f"\x1b[{height}F\x1b[J{text}" if height else text, flush=True)
        if current.finished:
            return
        if sys.stdout.isatty():
            columns = shutil.get_terminal_size().columns
            height = sum(max(1, math.ceil(len(line) / columns)) for line in text.splitlines())
        time.sleep(WATCH_EVERY_S)


def plan(arguments: Namespace) -> None:
    """Print the plan."""
    [chosen] = plan_call(request_of(arguments))
    for_workers = None if arguments.workers is None else forecast(chosen, arguments.workers)
    if arguments.json:
        described = json.loads(chosen.to_json())
        if for_workers is not None:
            described["workers"] = asdict(for_workers)
        print(json.dumps(described, indent=1))
    elif for_workers is None:
        print(chosen)
    else:
        print(chosen, for_workers, sep="\n\n")


def verify(arguments: Namespace) -> Verdict:
    """Print the error report of an output file."""
    check = verify_partial if arguments.partial else verify_file
    report = check(
        arguments.path, rows=arguments.rows, seed=arguments.seed, tolerance=arguments.tolerance,
        locking=arguments.locking, check_inputs=arguments.check_inputs, progress=not arguments.quiet,
        **{name: getattr(arguments, name) for name in (*INPUTS, "mask")},
        inputs=dict(arguments.inputs or ()),
    )  # fmt: skip
    print(_text(arguments, report))
    return report.verdict


def compare(arguments: Namespace) -> Verdict:
    """Print the report on two outputs or datasets, or on an output and its recomputation on another device."""
    expected = "a dataset, or --against cpu"
    if arguments.reference is not None and arguments.device is not None:
        sentence = "pass either a reference or --against, but not both"
        raise ArgumentError("reference", "both a reference and --against", expected, sentence=sentence)
    if arguments.reference is None and arguments.device is None:
        remedy = "Name a second output or array, or pass --against cpu to compute some rows again."
        raise ArgumentError("reference", "none", expected, remedy, sentence="there is nothing to compare with")
    if arguments.device is not None and arguments.tolerance is not None:
        remedy = f"Leave it out, or run: cqsa verify {one_line(arguments.result)} --tolerance {arguments.tolerance}"
        sentence = "it does not apply to --against"
        raise ArgumentError("tolerance", arguments.tolerance, "none beside --against", remedy, sentence=sentence)
    shared = {"seed": arguments.seed, "locking": arguments.locking}
    if arguments.device is not None:
        report: Any = compare_with_device(arguments.result, arguments.device, rows=arguments.rows, **shared)
    else:
        report = compare_files(
            arguments.result, arguments.reference, tolerance=arguments.tolerance, layout=arguments.layout,
            follow_links=arguments.follow_links, progress=True, **shared,
        )  # fmt: skip
    if arguments.json:
        print(_comparison_json(arguments, report))
        return report.verdict
    print(report)
    if arguments.device is not None:  # the report on two files has these lines itself
        for line in origin_lines([arguments.result], locking=arguments.locking):
            print(f"  {line}")
    return report.verdict


def _comparison_json(arguments: Namespace, report: Report) -> str:
    """Return the ``report`` as JSON, with what has computed each output."""
    paths = {role: getattr(arguments, role) for role in ("result", "reference")}
    recorded = {role: computed_by(path, locking=arguments.locking) for role, path in paths.items() if path is not None}
    origins = {role: origin for role, origin in recorded.items() if origin is not None}
    fields = json.loads(report.to_json())
    if origins:
        fields["computed_by"] = {role: asdict(origin) for role, origin in origins.items()}
    return json.dumps(fields)


def make(arguments: Namespace) -> None:
    """Write synthetic inputs, and print what the file holds."""
    spec = spec_to_make(arguments)
    with closing(ProgressBar(spec.size_bytes, spec.size_bytes, what="make", unit="B")) as bar:
        make_inputs(arguments.path, spec, overwrite=arguments.overwrite, progress=lambda done, _: bar.reach(done))
    print(_text(arguments, describe(arguments.path, locking=arguments.locking)))


def convert(arguments: Namespace) -> None:
    """Copy arrays to a new file, and print what it holds."""
    has_file = arguments.source is not None
    if has_file == any(getattr(arguments, name) is not None for name in "qkv"):
        found = "both a file and arrays" if has_file else "nothing to copy"
        sentence = "pass either a file or single arrays, but not both" if has_file else "there is nothing to copy"
        remedy = "" if has_file else "Name a file, or name arrays with --q, --k and --v."
        raise ArgumentError("source", found, "a file, or arrays", remedy, sentence=sentence)
    images = image_files(arguments.source, arguments.out) if has_file else None
    if images is not None:
        check_series_option(images, arguments.series)
        _convert_image(images, arguments)
        return
    arrays = _to_convert(arguments)  # first, to report a file that is missing
    check_series_option(None, arguments.series)
    with ExitStack() as stack:
        check_copyable(arrays, keeps_type=arguments.dtype == "same")
        sources = {name: stack.enter_context(closing(source_to_copy(array))) for name, array in arrays.items()}
        total_bytes = sum(array.nbytes for array in arrays.values())
        bar = stack.enter_context(closing(ProgressBar(total_bytes, total_bytes, what="convert", unit="B")))
        dtype = _copy_dtype(arguments)
        inputs = [path for array in arrays.values() for path in array.stored.paths]
        units = {name: unit_to_copy(array) for name, array in arrays.items()}
        if is_netcdf_name(arguments.out) and any(array.stored.dimensions for array in arrays.values()):
            logger.warning("the copy has only the values, without the dimension names and coordinates of its source")
        copy_arrays(
            sources, arguments.out, inputs=inputs, dtype=dtype, units=units, overwrite=arguments.overwrite,
            progress=lambda done, _: bar.reach(done),
        )  # fmt: skip
    print(_text(arguments, describe(arguments.out, locking=arguments.locking)))


def _copy_dtype(arguments: Namespace) -> np.dtype | Literal["same"] | None:
    if arguments.dtype in (None, "same"):
        return arguments.dtype
    return resolve_dtype(arguments.dtype, np.dtype("f4"))


def _convert_image(images: ImageFiles, arguments: Namespace) -> None:
    """Copy an image to a new file, and print what it holds and the name by which to use it."""
    if arguments.layout is not None:
        sentence = "it does not apply to an image"
        raise ArgumentError("layout", repr(arguments.layout), "none for an image", "Leave it out.", sentence=sentence)
    out = arguments.out
    dtype = _copy_dtype(arguments)
    new_dtype = None if isinstance(dtype, str) else dtype
    shape = convert_image(images, out, dtype=new_dtype, series=arguments.series, overwrite=arguments.overwrite)
    print(_text(arguments, describe(out, locking=arguments.locking)))
    if len(shape) > max_file_rank(out):
        text = "the copy has %d axes, but a grid in such a file may have %d. Open it in Python, and pass a slice"
        logger.info(text, len(shape), max_file_rank(out))
    elif not arguments.json:
        name = out if extension_of(out) == ".npy" else f"{out}:/{ARRAY_NAME}"
        print(f"Use it as {one_line(name)}")


def _to_convert(arguments: Namespace) -> dict[str, DiskArray]:
    """Return the arrays to copy by name."""
    options = {"layout": arguments.layout, "locking": arguments.locking, "follow_links": arguments.follow_links}
    options["output"] = arguments.out
    named = {name: getattr(arguments, name) for name in "qkv" if getattr(arguments, name) is not None}
    if named:
        return {name: dataset(place, argument=name, **options) for name, place in named.items()}
    opened = open_file(arguments.source, **options)
    if isinstance(opened, DiskArray):
        return {opened.stored.short_name: opened}
    arrays = {name: opened[name] for name in opened}
    if not arrays:
        described = describe(arguments.source, locking=arguments.locking, follow_links=arguments.follow_links)
        present = listed_names([row.name for row in described.datasets])
        found = f"{arguments.source} without /q, /k and /v"
        sentence = f"{arguments.source} has none of /q, /k and /v"
        remedy = f"Name one of its arrays: {present}."
        raise ArgumentError("source", found, "a file that has them", remedy, sentence=sentence)
    check_later_parts(arrays)
    return arrays


def info(arguments: Namespace) -> None:
    """Print the datasets of a file, and what it costs to read them."""
    file_info = describe(arguments.path, locking=arguments.locking, follow_links=arguments.follow_links)
    cost = None
    if arguments.json or not file_info.grid:  # a reader would take the cost for that of the patches that they plan
        cost = reading_cost(file_info, arguments.locking, arguments.follow_links)
    if arguments.json:
        reading = None if cost is None else asdict(cost)
        print(json.dumps({**asdict(file_info), "reading": reading}, indent=2))
    else:
        print(file_info)
        if cost is not None:
            print(cost)


def demo(arguments: Namespace) -> Verdict:
    """Run the demonstration on real data."""
    from ..demo import run_demo

    use_agg_backend()
    report = run_demo(
        arguments.directory, samples=arguments.samples, memory=arguments.memory, keep=arguments.keep, progress=True
    )
    print(_text(arguments, report))
    return report.verdict


def completion(arguments: Namespace) -> None:
    """Print a shell completion script."""
    print(script(build_parser(), arguments.shell), end="")


def plot(arguments: Namespace) -> None:
    """Draw what another command has written as JSON."""
    from ..plotting.timeline import plot_file

    use_agg_backend()
    plot_file(arguments.path, arguments.out)


def doctor(arguments: Namespace) -> str | None:
    """Print what this machine offers, or check its devices."""
    measure = not arguments.quick
    if not arguments.check:
        print(_text(arguments, examine(measure=measure)))
        return None
    report = check_devices(measure=measure)
    print(_text(arguments, report))
    return None if report.passed else "failed"


def tune(arguments: Namespace) -> None:
    """Try some plans, and print how long each has taken."""
    print(_text(arguments, try_plans(request_of(arguments))))
