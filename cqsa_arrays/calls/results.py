"""Where the results of a call go: to new arrays, the caller's arrays or a file."""

from __future__ import annotations

import os
from dataclasses import replace
from typing import Any

import numpy as np

from ..engine import Inputs
from ..planner import Result
from ..planner.reduction import Reduction
from ..scoring.state_layout import Field
from ..storage import (
    ArraySink,
    DiskArray,
    Layout,
    Locking,
    MatchedArray,
    Output,
    TokenSource,
    check_like,
    dataset_in,
    dlpack_importer,
    file_dimensions,
    is_on_gpu,
    like,
    unconverted,
    with_dimensions,
    zarr_output,
)
from ..storage.dimensions import with_row_labels
from ..system.devices import Gpu
from ..system.gpu_scope import gpu_scope, is_cupy, scope_of
from ..system.maps import allocate
from .arguments import FLOATS, check_out_path, compute_dtype, named_array, resolve_dtype
from .out_arrays import check_arrays, dtype_of, given_arrays
from .request import Job, Request

MOVED_ELEMENTS = 1 << 13


def describe_result(request: Request, inputs: Inputs, gpu: Gpu | None) -> Result:
    """Describe the outputs to the planner: their types, and where they are written. Raises ArgumentError."""
    reduction, given = request.reduction, given_arrays(request.out)
    rows, in_file = inputs[reduction.inputs[0].name], request.out is not None and not given
    is_integer = (
        bool(given) and (isinstance(given[0], np.ndarray) or is_cupy(given[0])) and given[0].dtype.kind in "biu"
    )
    dtype = dtype_of(given, request.dtype) if given and not is_integer else resolve_dtype(request.dtype, rows.dtype)
    fields = reduction.outputs(inputs, dtype.name, compute := compute_dtype(rows.dtype), in_file=in_file)
    columns = reduction.column_outputs(inputs, dtype.name)
    outputs = _outputs(reduction, inputs, fields, columns, in_file=in_file)
    if fields[0].dtype in FLOATS:
        dtype = outputs[0].dtype
    if in_file:
        check_out_path(request.out)
        zarr_output.check_writable(os.fspath(request.out), dtype)
        names = " and ".join(f"/{output.name}" for output in outputs)
        # Scalars are written as they are computed.
        staging = max((one.staging_bytes for one in outputs if "d" in one.layout.name), default=0)
        description = f"{os.path.basename(request.out)}:{names}"
        return Result(dtype.name, dtype.itemsize, "file", fields, staging, description, column_outputs=columns)
    on_device = gpu is not None and is_on_gpu(given[0] if given else request.row_array)
    holds_states = reduction.accumulates_in_output and dtype.name == compute and (gpu is None or on_device)
    holds_states &= fields[0].dtype in (*FLOATS, "int64")
    place, description = "new array", "a new array in memory" if len(outputs) == 1 else "new arrays in memory"
    if given:
        check_arrays(given, outputs, inputs)
        place, description = "array", "the array given as out="
    for out in (*given[:1], *given[len(fields) :]):
        together = out.shape[-1] == 1 or out.strides[-1] == out.itemsize  # kernels write whole vectors
        holds_states &= together and (is_cupy(out) or out.flags.aligned)
    return Result(
        dtype.name, dtype.itemsize, place, fields, 0, description, holds_states, on_device, request.earlier_bytes,
        columns,
    )  # fmt: skip


def _output(field: Field, rows: TokenSource, reduction: Reduction) -> Output:
    batch, heads, tokens, _ = rows.shape
    shape = batch, reduction.mixed_heads or heads, reduction.row_count(tokens), field.shape[0] if field.shape else 1
    layout = reduction.result_layout(rows.layout) if field.shape else Layout(rows.layout.lse_name)
    return Output(field.name, shape, np.dtype(field.dtype), layout)


def _outputs(
    reduction: Reduction, inputs: Inputs, of_rows: tuple[Field, ...], of_columns: tuple[Field, ...], *, in_file: bool
) -> list[Output]:
    rows = inputs[reduction.inputs[0].name]
    outputs = [_output(field, rows, reduction) for field in of_rows]
    if in_file:  # scalars have the axes of the vectors beside them
        scalars = Layout(rows.layout.of_result.lse_name)
        outputs = [one if "d" in one.layout.name else replace(one, layout=scalars) for one in outputs]
    return outputs + [_output(field, inputs[reduction.labelled_like(field.name)[0]], reduction) for field in of_columns]


def outputs_of(job: Job) -> tuple[Output, ...]:
    """Return the outputs that the job computes."""
    reduction, result = job.request.reduction, job.plan.problem.result
    return tuple(_outputs(reduction, job.inputs, result.outputs, result.column_outputs, in_file=result.place == "file"))


def file_outputs(job: Job) -> tuple[Output, ...]:
    """Return the arrays of the job's file, with the names of their dimensions: those computed, then those carried."""
    request, outputs = job.request, list(outputs_of(job))
    for one in request.reduction.inputs:
        if one.carried:
            source = unconverted(job.inputs[one.name])
            layout = Layout(source.layout.lse_name) if one.scalars else source.layout.of_result
            outputs.append(Output(one.name, source.shape, source.dtype, layout, source=source))
    labelled = {name for one in outputs for name in request.reduction.labelled_like(one.name) if name}
    arrays = {name: named_array(request.arrays.get(name), name, request.layout, request.options) for name in labelled}
    named = tuple(replace(output, dimensions=_dimensions(job, output, arrays)) for output in outputs)
    # A dimension is a data set of its own, so it needs a free name and a single length.
    lengths = {pair for one in named for pair in zip(one.dimensions, one.physical_shape, strict=False)}
    names = [*(name for name, _ in lengths), *(one.name for one in outputs)]
    return named if len(set(names)) == len(names) else tuple(outputs)


def _dimensions(job: Job, output: Output, arrays: dict[str, Any]) -> tuple[str, ...]:
    """Return the names of the axes of ``output``; none if the input ``arrays`` have none."""
    request, (tokens, features) = job.request, job.request.reduction.labelled_like(output.name)
    last = features or tokens
    if not (names := file_dimensions(arrays[tokens], arrays[last], job.inputs[tokens], job.inputs[last])):
        return ()
    by_axis = dict(zip(job.inputs[tokens].layout.of_result.name, names, strict=False))
    by_axis |= _new_axes(request.reduction, features)
    return tuple(by_axis[axis] for axis in output.layout.name)


def _new_axes(reduction: Reduction, features: str) -> dict[str, str]:
    """Return names for the axes that no input has."""
    return ({} if features else {"d": reduction.new_axis}) | ({"h": "head"} if reduction.mixed_heads else {})


def stored_results(out: str, reduction: Reduction, locking: Locking) -> dict[str, DiskArray]:
    """Return the arrays of the finished file ``out`` that a call returns."""
    return {name: dataset_in(out, f"/{name}", locking=locking, argument="out") for name in reduction.returns}


def result_arrays(job: Job) -> tuple[dict[str, Any], ArraySink]:
    """Return the caller's arrays or new ones by name, and the sink that writes to them."""
    outputs = outputs_of(job)
    if job.request.reduction.returns_state:  # heads before tokens, whatever the layout
        rows = job.inputs[job.request.reduction.inputs[0].name].layout.lse_name
        outputs = tuple(replace(one, layout=Layout(rows + "d" * ("d" in one.layout.name))) for one in outputs)
    arrays = given_arrays(job.request.out) or [_empty(job, one.physical_shape, one.dtype) for one in outputs]
    views = {}
    for output, array in zip(outputs, arrays, strict=True):
        view = output.layout.logical(array if is_cupy(array) else array.view(np.ndarray))  # not an np.matrix
        views[output.name] = view if "d" in output.layout.name else view[..., 0]
    return dict(zip(views, arrays, strict=True)), ArraySink(views)


def handed_back(job: Job, name: str, array: Any) -> Any:
    """Return the new ``array`` of the output ``name`` in the caller's library, with any labels."""
    request, (tokens, features) = job.request, job.request.reduction.labelled_like(name)
    for output in outputs_of(job) if request.result_positions else ():
        for axis, letter in enumerate(output.layout.name if output.name == name else ""):
            if (positions := request.result_positions.get((name, letter))) is not None:
                _move(array, axis, positions)
    if request.out is not None or not request.reduction.keeps_library:
        return array
    given = {key: one.array if isinstance(one, MatchedArray) else one for key, one in request.arrays.items()}
    sources = (job.inputs[tokens], job.inputs[features or tokens])
    array, reduction = like(array, given[tokens]), request.reduction
    if features:
        return with_dimensions(array, given[tokens], given[features], *sources)
    [layout] = (output.layout for output in outputs_of(job) if output.name == name)
    return with_row_labels(array, layout, given[tokens], sources[0], _new_axes(reduction, features))


def _move(array: Any, axis: int, positions: np.ndarray) -> None:
    """Move the elements along ``axis`` to ``positions``, in place: the budget has no room for a copy."""
    lines = (array if is_cupy(array) else array.view(np.ndarray))[None].swapaxes(axis + 1, -1)
    lines, step = lines.swapaxes(int(np.argmax(lines.shape[:-1])), -2), max(1, MOVED_ELEMENTS // len(positions))
    with scope_of(array):
        for at in np.ndindex(lines.shape[:-2]):
            for start in range(0, lines.shape[-2], step):
                block = lines[at][start : start + step]
                block[:, positions] = block.copy()


def check_library(job: Job) -> None:
    """Raise ArgumentError if the caller's library could not hold new results."""
    if job.request.out is None and job.request.reduction.keeps_library:
        check_like(_empty(job, (1, 1, 1, 1), np.dtype(job.plan.problem.result.dtype)), job.request.row_array)


def _empty(job: Job, shape: tuple[int, ...], dtype: np.dtype) -> Any:
    if job.gpu is not None and job.plan.problem.result.on_device:
        import cupy

        with gpu_scope(job.gpu.index):
            return cupy.empty(shape, dtype)
    if dlpack_importer(job.request.row_array) is not None:
        return allocate(shape, dtype)  # page-aligned: JAX copies arrays that are not aligned to 64 bytes
    return np.empty(shape, dtype)
