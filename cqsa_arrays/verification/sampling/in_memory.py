"""Verify a result in memory against the arguments of the call that computed it."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from inspect import Parameter, signature
from typing import Any

import numpy as np

from ... import api
from ...calls.batches import merged_batches
from ...calls.cached.call_cache import release_long_tables
from ...calls.checks.result_labels import check_result_labels
from ...calls.cpu_kernel import with_cpu_kernel
from ...calls.inputs.large_integers import centred, has_large_integers
from ...calls.options import Options, option_advice, torch_advice
from ...calls.passes import arrays_by_role, planned_passes
from ...calls.prepare import Job, checked_request, prepared, wait_for_inputs
from ...calls.request import Request
from ...calls.run import run_call
from ...engine import Inputs
from ...planner.kernel import NUMBA
from ...planner.protocols import Compiled, StateOutputs, Verified
from ...scoring.block_statistics import BlockStatistics
from ...storage import DiskArray, Output, TokenSource, as_array, describe_argument, is_on_gpu, is_sliced
from ...storage.grids.geometry import PatchGeometry
from ...storage.grids.patches import Patches
from ...storage.libraries.changing_rows import refuse_changing_inputs
from ...storage.libraries.dask_arrays import loaded
from ...storage.libraries.recomputation import watching_recomputation
from ...storage.libraries.sliced import NETCDF_LOCK, LazyArray, element_type, read_slice
from ...system.errors import ArgumentError
from ...system.gpu_scope import synchronize, to_host
from ...system.units import counted
from ...system.wording import joined_words
from ..reading.sources import exact_sources
from ..reports.error_report import ErrorReport
from ..reports.outputs_report import OutputsReport
from .checks import Computation, RowChoice, computation_of
from .samples import check_sample

# Memory budget for plans that only tell what was computed, and are not run.
NO_LIMIT = 1 << 60


@watching_recomputation()  # so that its Dask arrays are examined once
def verify_result(
    result: Any, asked: Request, rows: RowChoice, *, seed: int | None = None, tolerance: float | None = None,
    progress: bool | None = False,
) -> ErrorReport | OutputsReport:  # fmt: skip
    """Return the errors of the ``result`` of the call ``asked``.

    The call is planned again, but not run. Its passes tell the shapes of the results, and the device and kernel that
    computed them.
    """
    asked = checked_request(asked)
    refuse_changing_inputs(arrays_by_role(asked))
    arrays = _arrays(result, asked)
    # The results take the place of ``out``, so that their batch axes are merged like those of the inputs.
    request, _ = merged_batches(replace(asked, out=tuple(arrays.values())))
    # Nothing runs, so no budget or choice of cover may make the planning fail.
    options = replace(asked.options, host_memory=NO_LIMIT, lanes=1, cpu_lanes=0, cover="auto", chunks=None)
    unlimited = replace(request, out=None, memory=NO_LIMIT, options=options, dry_run=True)
    passes = planned_passes(unlimited, None, compares_devices=True)
    # If the CPU was the second choice, a wide ``out`` may have kept the call there.
    if passes[0].cpu_may_take_over and _is_wider_than_planned(arrays, passes[-1]):
        passes = planned_passes(replace(unlimited, dtype="float32"), None, compares_devices=True)
    labelled = dict(zip(arrays, result if isinstance(result, tuple) else (result,), strict=False))
    check_result_labels(passes, labelled, "the result")
    with ExitStack() as stack:
        stack.callback(release_long_tables, passes[0])
        job = stack.enter_context(prepared(passes[-1].request))
        if passes[0].cpu_may_take_over:  # perhaps because the planned GPU cannot be opened
            wait_for_inputs(replace(job, gpus=()))
        else:
            wait_for_inputs(job)
        device = "cuda" if any(map(is_on_gpu, request.out)) else job.plan.device
        computation = replace(computation_of(job), device=device, by_numba=_uses_numba(job))
        if has_large_integers(computation.attention.score, computation.inputs.named):  # a plan does not centre them
            computation = replace(computation, inputs=centred(computation.inputs))
        expected = {output.name: output for planned in passes for output in planned.outputs}
        if isinstance(result, BlockStatistics):  # checked as output and log-sum-exp, which have these shapes
            expected = {"out": expected["acc"], "lse": expected["m"]}
        outputs = {
            name: stack.enter_context(closing(_source(array, name, expected[name], job.request)))
            for name, array in zip(arrays, request.out, strict=True)
        }
        # Gradients and column sums: their files also hold statistics of the first pass, which calls do not return.
        if any(declared.copied for declared in request.reduction.inputs):
            outputs |= _forward_statistics(passes[0], computation)
        return check_sample(computation, Inputs(**outputs), rows, seed=seed, tolerance=tolerance, progress=progress)


def _is_wider_than_planned(arrays: Mapping[str, Any], last: Job) -> bool:
    """Whether one of the ``arrays`` of a result has more than the 16 bits that the ``last`` pass would give it."""
    names = [output.name for output in last.outputs if output.dtype.itemsize == 2 and output.name in arrays]
    return any(element_type(arrays[name], name).itemsize > 2 for name in names)


def request_of(result: Any, arguments: Sequence[Any], keywords: Mapping[str, Any]) -> Request:
    """Return the request that gave ``result``, without the settings that only store it or speed it up.

    ``arguments`` begin with the function of the operation. For attention and its statistics it may be left out.
    """
    function: Any = api.statistics if isinstance(result, BlockStatistics) else api.attention
    if arguments and callable(arguments[0]):
        describe_argument(arguments[0], "q").check_open()  # a delayed value of dask would pass for a function
        function, *arguments = arguments
    if not hasattr(function, "request"):  # ``operation`` gives this method to the function of each operation
        found = f"the function {getattr(function, '__name__', function)}"
        sentence = f"{getattr(function, '__name__', function)} is not one of the operations, such as cqsa.top_k"
        remedy = "To compare two arrays, use cqsa.compare."
        raise ArgumentError("arguments", found, "an operation, such as cqsa.top_k", remedy, sentence=sentence)
    keywords = {name: value for name, value in keywords.items() if name not in ("out", "forward")}
    try:
        signature(function).bind(*arguments, **keywords)
    except TypeError as error:
        raise _arguments_error(function, error, keywords) from None
    request = function.request(*arguments, **keywords)
    if isinstance(request.options, Options):  # anything else is refused when the request is checked
        options = replace(request.options, durable=False, restart=False, max_time=None, trace=None)
        request = replace(request, options=options)
    return request


def _arguments_error(function: Any, error: TypeError, keywords: Collection[str]) -> ArgumentError:
    """Return the error for arguments that ``function`` does not take. ``error`` is what Python says about them."""
    name = function.__name__
    parameters = signature(function).parameters
    example = [key for key, parameter in parameters.items() if parameter.default is Parameter.empty]
    if function not in (api.attention, api.statistics):
        example.insert(0, f"cqsa.{name}")
    unknown = [key for key in keywords if key not in parameters]
    if unknown:
        sentence = f"{name} has no argument {unknown[0]!r}"
        remedy = " ".join([*option_advice(unknown, parameters), *torch_advice(unknown, parameters)]) or "Leave it out."
    else:
        sentence = f"verify needs the same inputs that {name} was called with"
        remedy = f"Pass them after the result, as in verify(out, {', '.join(example)})."
    return ArgumentError("arguments", str(error), f"those of {name}", remedy, sentence=sentence)


def _arrays(result: Any, request: Request) -> dict[str, Any]:
    """Return the arrays of ``result`` by name."""
    names = request.reduction.returns
    if StateOutputs.of(request.reduction).returns_state and isinstance(result, BlockStatistics):
        names = ("out", "lse")
        result = (result.output(), result.lse())
    parts = result if isinstance(result, tuple) else (result,)
    if len(parts) != len(names):
        found = f"a result of {len(parts)} arrays"
        expected = f"{len(names)}: {', '.join(names)}"
        sentence = f"the result has {counted(len(parts), 'array')}, but this operation returns {joined_words(names)}"
        remedy = "Pass everything that the call has returned, and then the function that was called."
        raise ArgumentError("path", found, expected, remedy, sentence=sentence)
    for part in parts:
        describe_argument(part, "path").check_open()
    # xarray and pandas have ``to_numpy``.
    arrays = [loaded(part).to_numpy() if hasattr(part, "to_numpy") else part for part in parts]
    arrays = [
        array if isinstance(array, DiskArray) or is_sliced(array) else as_array(array, "path") for array in arrays
    ]
    for array in filter(is_on_gpu, arrays):
        synchronize(array)
    return dict(zip(names, arrays, strict=True))


def _source(array: Any, name: str, output: Output, request: Request) -> TokenSource:
    """Return the source of an array of the result, in the order in which it was computed."""
    shape = tuple(array.shape)
    if request.batch_axes and not (isinstance(array, DiskArray) or is_sliced(array)):  # merged like the inputs
        shape = (*request.batch_axes, *shape[1:])
    if len(array.shape) > len(output.physical_shape) and output.layout.name.startswith("b"):
        array = _with_one_batch_axis(array, name, len(output.physical_shape) - 1)
    if tuple(array.shape) != output.physical_shape:
        wanted = output.physical_shape
        if request.batch_axes:
            wanted = (*request.batch_axes, *wanted[1:])
        found = f"{name} of shape {shape}"
        remedy = "Pass the arguments of the call that computed it."
        expected = f"{wanted}, as these arguments give"
        sentence = f"{name} has the shape {shape}, but these arguments give {wanted}"
        raise ArgumentError("path", found, expected, remedy, sentence=sentence)
    if output.grid is not None:
        array = Patches(array, PatchGeometry.of_cells(output.physical_shape, len(output.grid.cells)))
    for axis, letter in enumerate(output.layout.name):
        positions = request.state.result_positions.get((name, letter))
        if positions is not None:
            array = array[(slice(None),) * axis + (positions,)]
    source = describe_argument(array, name).tokens(output.layout)
    if (source.dtype.kind in "biu") != (output.dtype.kind in "biu"):
        source.close()
        sentence = f"{name} has the dtype {source.dtype}, but these arguments give {output.dtype}"
        remedy = "Pass the result without converting it."
        raise ArgumentError("path", f"{name} of dtype {source.dtype}", f"{output.dtype}", remedy, sentence=sentence)
    return source


def _with_one_batch_axis(array: Any, name: str, inner_rank: int) -> LazyArray:
    """Merge the batch axes of an array on disk, which cannot be reshaped."""
    batch_axes = tuple(array.shape[:-inner_rank])

    def read(key: tuple[slice, ...]) -> np.ndarray:
        batch, *inner = key
        indices = np.transpose(np.unravel_index(np.arange(batch.start, batch.stop), batch_axes))
        with NETCDF_LOCK:
            return np.stack([read_slice(array, (*index, *inner), name) for index in indices.tolist()])

    return LazyArray((math.prod(batch_axes), *array.shape[-inner_rank:]), element_type(array, name), read)


def _uses_numba(job: Job) -> bool:
    """Whether the call asks for the Numba kernel, or gets it in this process."""
    if job.gpus or NUMBA not in Compiled.of(job.request.reduction).cpu_kernels:
        return False
    request = with_cpu_kernel(replace(job.request, dry_run=False), job.plan.problem)
    return Compiled.of(request.reduction).uses_numba


def _forward_statistics(first: Job, computation: Computation) -> dict[str, TokenSource]:
    """Run the first pass again, for the statistics of each query. The reference needs them; a file would hold them."""
    options = replace(first.request.options, host_memory=None, progress=False, skip=False)
    results = run_call(replace(first.request, memory=None, options=options, dry_run=False))
    arrays = {
        output.name: output.layout.logical(to_host(as_array(results[output.name], output.name)))
        for output in first.outputs
    }
    inputs = exact_sources(computation.inputs)
    arrays = Verified.of(computation.reduction).row_statistics(arrays, inputs, computation.arithmetic)
    return {name: describe_argument(array, name).tokens() for name, array in arrays.items()}
