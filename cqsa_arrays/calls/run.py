"""Run a call, in as many passes as its reduction needs."""

from __future__ import annotations

import os
import tempfile
from contextlib import ExitStack, closing
from dataclasses import replace
from typing import Any

import numpy as np

from ..durable import Share
from ..durable.temporary import temporary_folder
from ..planner import Plan
from ..planner.buffers import STAGING_BYTES
from ..scoring.ranges import Range
from ..storage import ArraySink, MatchedArray, Output, as_array, as_source, check_target, dataset_in
from ..storage.changes import ChangeWatch
from ..storage.output import copy_output
from ..system.errors import StorageError
from ..system.gpu_scope import is_cupy, scope_of, synchronize
from ..system.trace import recorded
from .arguments import resolve_budget
from .batches import merged_batches
from .direct import run_request_directly
from .origins import input_paths
from .out_arrays import check_arrays, given_arrays
from .passes import fused, plan_passes, reductions_of
from .placement import placed
from .prepare import checked_request, compute, prepared
from .request import Request
from .results import stored_results
from .resumable.share import require_ended, run_job
from .resumable.work import work_on


def run_call(request: Request) -> dict[str, Any]:
    """Check, plan and run ``request``, and return by name what its reduction ``returns``."""
    request, restored = merged_batches(request)
    if (results := run_request_directly(request)) is not None:
        return restored(results)
    asked, request = request.device, fused(placed(request))
    if request.device is not asked and (results := run_request_directly(request)) is not None:
        return restored(results)
    if len(reductions_of(request)) == 1:
        with prepared(request) as job:
            results = run_job(job)[0]
    elif (request := checked_request(request)).options.durable:
        require_ended(request.out, work_on(request, Share())[0])
        results = stored_results(request.out, request.reduction, request.locking)
    else:
        with recorded(request.options.trace), ExitStack() as stack:
            results = _run_passes(request, stack)
    return restored({name: results[name] for name in request.reduction.returns})


def plan_call(request: Request) -> tuple[Plan, ...]:
    """Return the plans of the passes that ``run_call`` would run."""
    request = checked_request(fused(placed(merged_batches(replace(request, dry_run=True))[0])))
    return tuple(one.plan for one in plan_passes(request))


def _run_passes(request: Request, stack: ExitStack) -> dict[str, Any]:
    passes, outs, names = plan_passes(request), given_arrays(request.out), request.reduction.returns
    outputs = {output.name: output for one in passes for output in one.outputs}
    watch, has_files = ChangeWatch(stack), any(type(array) is not np.ndarray for array in request.arrays.values())
    for one in passes if request.out is not None or has_files else ():
        with prepared(one.request) as job:
            watch.add(job.inputs)  # each pass opens its files again
            if outs:
                check_arrays(outs, [outputs[name] for name in names], job.inputs)
            elif request.out is not None:
                check_target(request.out, input_paths(job.inputs), overwrite=request.options.overwrite, of_job=False)
    folder = passes[0].request.out and _temporary_folder(request, stack)
    results: dict[str, Any] = {}
    for one in passes:
        own = one.request.with_arrays({name: MatchedArray(a, outputs[name].layout, {}) for name, a in results.items()})
        if in_file := bool(folder) and one is not passes[-1]:
            own = replace(
                own, out=os.path.join(folder, os.path.basename(own.out)), options=replace(own.options, sync=False)
            )
        with prepared(own) as job:
            results |= compute(job, watch)[0]
        for output in one.outputs if in_file else ():
            results[output.name] = dataset_in(own.out, f"/{output.name}", locking=False, argument=output.name)
    for name, out in zip(names, outs, strict=False):
        if results[name] is not out:
            _copy(results[name], outputs[name], out)
    return results | dict(zip(names, outs, strict=False))


def _temporary_folder(request: Request, stack: ExitStack) -> str:
    scratch = resolve_budget(request.memory, request.options, request.out, ()).scratch
    try:
        return stack.enter_context(temporary_folder(scratch or tempfile.gettempdir()))
    except OSError as error:
        raise StorageError(f"scratch: {error}. Choose a writable directory for the results of passes.") from error


def _copy(result: Any, output: Output, out: Any) -> None:
    """Copy the ``result`` of an earlier pass to the caller's array."""
    if is_cupy(out):
        with scope_of(out):
            _copy_to_gpu(as_array(result, output.name), out)
        return
    with closing(as_source(result, output.name, output.layout)) as source:
        copy_output(replace(output, source=source), ArraySink({output.name: output.layout.logical(out)}))


def _copy_to_gpu(array: Any, out: Any) -> None:
    """Copy in slices: ``asarray`` takes device memory and page-locked memory, which CuPy's pools then keep."""
    import cupy

    if array.nbytes <= STAGING_BYTES or (is_cupy(array) and array.device == out.device):
        out[...] = cupy.asarray(array)
        synchronize(out)  # for the next slice to reuse the memory, and for callers on other streams
        return
    for part in Range(0, len(out)).split(max(1, len(out) * STAGING_BYTES // array.nbytes)):
        at = part.slice if len(part) > 1 else (part.start, ...)
        _copy_to_gpu(array[at], out[at])
