"""Where the results of a call go: to new arrays, the caller's arrays or a file."""

from __future__ import annotations

import os
import sys
from contextlib import nullcontext
from dataclasses import replace
from typing import Any

import numpy as np

from ..engine import Inputs
from ..planner import Result
from ..planner.protocols import Fusing, Reshaping, StateOutputs
from ..planner.reduction import Reduction
from ..scoring.state_layout import Field
from ..storage import (
    DiskArray,
    Layout,
    Locking,
    MatchedArray,
    Output,
    TokenSource,
    check_like,
    dataset_in,
    file_dimensions,
    like,
    unconverted,
    with_dimensions,
    zarr_output,
)
from ..storage.adapters import is_plain
from ..storage.dimensions import with_row_labels
from ..storage.dtypes import dtype_name
from ..storage.libraries.results import empty_for
from ..system.gpu_scope import gpu_scope, is_cupy, scope_of
from .arguments import FLOATS, check_out_path, compute_dtype, named_array, resolve_dtype
from .out_arrays import check_arrays, copy_result, dtype_of, given_arrays
from .request import Job, Pass, Request

MOVED_ELEMENTS = 1 << 13


def checked_outputs(request: Request, inputs: Inputs, rows: TokenSource) -> list[Output]:
    """Return the outputs that a pass computes. Raises ArgumentError unless ``out``, or new arrays, can hold them."""
    reduction, given = request.reduction, given_arrays(request.out)
    _, of_rows, of_columns = _fields(request, inputs, rows, given)
    outputs = [_output(field, rows, reduction) for field in of_rows]
    for field in of_columns:
        outputs.append(_output(field, inputs[reduction.labelled_like(field.name)[0]], reduction))
    if given:
        check_arrays(given, outputs, inputs)
    elif request.out is not None:
        check_out_path(request.out)
        zarr_output.check_writable(os.fspath(request.out), outputs[0].dtype)
        scalars = Layout(rows.layout.of_result.lse_name)  # they have the axes of the vectors beside them
        return [one if "d" in one.layout.name else replace(one, layout=scalars) for one in outputs]
    elif (dtype := outputs[0].dtype) != unconverted(rows).dtype and reduction.keeps_library:
        model, gpu = request.row_array, unconverted(rows).device_index
        if type(model) is not np.ndarray and not is_cupy(model) and dtype_name(dtype) in FLOATS:
            sample = Output("", (1, 1, 1, 1), dtype, Layout("bhnd"))  # the library of the rows may lack its type
            with nullcontext() if gpu is None else gpu_scope(gpu):
                check_like(result_arrays([sample], None, gpu is not None, model)[1][""], model)
    return outputs


def _fields(
    request: Request, inputs: Inputs, rows: TokenSource, given: tuple[Any, ...]
) -> tuple[str, tuple[Field, ...], tuple[Field, ...]]:
    """Return the float type that is asked for, and the outputs along the rows and along the columns."""
    if given and not ((isinstance(given[0], np.ndarray) or is_cupy(given[0])) and given[0].dtype.kind in "biu"):
        dtype = dtype_name(dtype_of(given, request.dtype))
    else:
        dtype = dtype_name(resolve_dtype(request.dtype, rows.dtype))
    reduction, in_file = request.reduction, request.out is not None and not given
    of_rows = reduction.outputs(inputs, dtype, compute_dtype(rows.dtype), in_file=in_file)
    return dtype, of_rows, Fusing.of(reduction).column_outputs(inputs, dtype)


def _output(field: Field, rows: TokenSource, reduction: Reduction) -> Output:
    (batch, heads, tokens, _), layout = rows.shape, rows.layout
    shape = (
        batch,
        Reshaping.of(reduction).mixed_heads or heads,
        reduction.row_count(tokens),
        1 if field.width is None else field.width,
    )
    if field.width is None or StateOutputs.of(reduction).returns_state:  # heads before tokens, whatever the layout
        return Output(field.name, shape, np.dtype(field.dtype), Layout(layout.lse_name + "d" * len(field.shape)))
    return Output(field.name, shape, np.dtype(field.dtype), Reshaping.of(reduction).result_layout(layout))


def gpu_of_results(one: Pass) -> int | None:
    """Return the number of the GPU that holds the results; None if they are on the host or in a file."""
    if (out := one.request.out) is None:
        return None if one.request.state.earlier_place == "host" else unconverted(one.rows).device_index
    return next((array.device.id for array in given_arrays(out) if is_cupy(array)), None)


def describe_result(one: Pass) -> Result:
    """Describe the outputs to the planner: their types, and where they are written."""
    request, outputs, given = one.request, one.outputs, given_arrays(one.request.out)
    dtype, fields, columns = _fields(request, one.inputs, one.rows, given)
    dtype = fields[0].dtype if fields[0].dtype in FLOATS else dtype
    itemsize = np.dtype(dtype).itemsize
    if request.out is not None and not given:
        # Scalars are written as they are computed.
        staging = max((output.staging_bytes for output in outputs if "d" in output.layout.name), default=0)
        description = f"{os.path.basename(request.out)}:{' and '.join(f'/{output.name}' for output in outputs)}"
        return Result(dtype, itemsize, "file", fields, staging, description, column_outputs=columns)
    on_device = gpu_of_results(one) is not None
    holds_states = request.reduction.accumulates_in_output and (on_device or not one.gpus)
    holds_states &= dtype == compute_dtype(one.rows.dtype) and fields[0].dtype in (*FLOATS, "int64")
    place, description = "new array", "a new array in memory" if len(outputs) == 1 else "new arrays in memory"
    if given:
        place, description = "array", "the array given as out="
    for out in (*given[:1], *given[len(fields) :]):
        together = out.shape[-1] == 1 or out.strides[-1] == out.itemsize  # kernels write whole vectors
        holds_states &= together and (is_cupy(out) or out.flags.aligned)
    return Result(
        dtype, itemsize, place, fields, 0, description, holds_states, on_device, request.state.earlier_bytes, columns,
        request.state.earlier_device_bytes,
    )  # fmt: skip


def file_outputs(job: Job) -> tuple[Output, ...]:
    """Return the arrays of the job's file, with the names of their dimensions: those computed, then those copied."""
    request, outputs = job.request, list(job.outputs)
    for one in request.reduction.inputs:
        if one.copied:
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
    return ({} if features else {"d": Reshaping.of(reduction).new_axis}) | (
        {"h": "head"} if Reshaping.of(reduction).mixed_heads else {}
    )


def stored_results(out: str, reduction: Reduction, locking: Locking) -> dict[str, DiskArray]:
    """Return the arrays of the finished file ``out`` that a call returns."""
    return {name: dataset_in(out, f"/{name}", locking=locking, argument="out") for name in reduction.returns}


def result_arrays(outputs: list[Output], out: Any, on_gpu: bool, model: Any) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return by name the arrays of ``out``, or new ones on the current GPU or for the library of ``model``.

    Also return their views (batch, heads, tokens), with any fourth axis.
    """
    given, arrays, views = given_arrays(out), {}, {}
    for number, output in enumerate(outputs):
        if given:
            array = given[number]
        else:
            shape = output.physical_shape
            array = sys.modules["cupy"].empty(shape, output.dtype) if on_gpu else empty_for(model, shape, output.dtype)
        view = output.layout.logical(array.view(np.ndarray) if given and not on_gpu else array)  # not an np.matrix
        arrays[output.name], views[output.name] = array, view if "d" in output.layout.name else view[..., 0]
    return arrays, views


def handed_back(one: Pass, output: Output, array: Any) -> Any:
    """Return the ``array`` of an ``output`` in the caller's order, and a new one in the caller's library and labels."""
    request = one.request
    for axis, letter in enumerate(output.layout.name) if request.state.result_positions else ():
        if (positions := request.state.result_positions.get((output.name, letter))) is not None:
            _move(array, axis, positions)
    if request.out is not None or not request.reduction.keeps_library or request.state.earlier_place == "host":
        return array
    tokens, features = request.reduction.labelled_like(output.name)
    if is_plain(model := request.argument(tokens)):
        return like(array, model)
    given = {key: each.array if isinstance(each, MatchedArray) else each for key, each in request.arrays.items()}
    array, source = like(array, given[tokens]), one.inputs[tokens]
    if features:
        return with_dimensions(array, given[tokens], given[features], source, one.inputs[features])
    return with_row_labels(array, output.layout, given[tokens], source, _new_axes(request.reduction, features))


def uploaded(last: Pass, output: Output, array: np.ndarray) -> Any:
    """Return a result that an earlier pass has left on the host, as the ``last`` one returns its own."""
    index = gpu_of_results(last)
    assert index is not None
    with gpu_scope(index):
        copy = copy_result(array, output, result_arrays([output], None, True, None)[0][output.name])
    return handed_back(replace(last, request=last.request.with_state(result_positions={})), output, copy)


def _move(array: Any, axis: int, positions: np.ndarray) -> None:
    """Move the elements along ``axis`` to ``positions``, in place: the budget has no room for a copy."""
    lines = (array if is_cupy(array) else array.view(np.ndarray))[None].swapaxes(axis + 1, -1)
    lines, step = lines.swapaxes(int(np.argmax(lines.shape[:-1])), -2), max(1, MOVED_ELEMENTS // len(positions))
    with scope_of(array):
        for at in np.ndindex(lines.shape[:-2]):
            for start in range(0, lines.shape[-2], step):
                block = lines[at][start : start + step]
                block[:, positions] = block.copy()
