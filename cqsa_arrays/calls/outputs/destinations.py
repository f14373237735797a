"""Where the results of a call go: to new arrays, the caller's arrays or a file."""

from __future__ import annotations

import os
import sys
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from ...durable.provenance.finished import call_hash
from ...engine import Inputs
from ...engine.missing_rows import filled_queries
from ...planner import Result
from ...planner.protocols import Fusing, Reshaping, Scored, StateOutputs
from ...planner.reduction import Reduction
from ...scoring.state_layout import Field
from ...storage import (
    DiskArray,
    Layout,
    Locking,
    Output,
    TokenSource,
    check_like,
    dataset_in,
    like,
    with_dimensions,
    zarr_output,
)
from ...storage.arguments.dimensions import with_row_labels
from ...storage.arguments.result_arrays import empty_for
from ...storage.base.dtypes import dtype_name
from ...storage.grids.source import patches_in
from ...storage.writing.partfile import check_netcdf_dtype
from ...storage.writing.target_sink import writer_bytes
from ...storage.writing.targets import DiskTarget
from ...storage.writing.waiting import must_wait_for_inputs
from ...system.errors import ArgumentError
from ...system.gpu_scope import gpu_scope, is_cupy, scope_of, to_host
from ..arguments import FLOATS, check_out_path, compute_dtype, resolve_dtype
from ..grids import check_file_rank, with_grid
from ..request import Pass, Request
from .out_arrays import check_arrays, copy_result, disk_targets, dtype_of, given_arrays
from .output_dimensions import new_axes, with_grid_labels

# A result is reordered in blocks of about this many elements.
REORDER_BLOCK_ELEMENTS = 1 << 13


class _Fields(NamedTuple):
    """The float type that the caller asks for, and the outputs along the rows and along the columns."""

    dtype: str
    of_rows: tuple[Field, ...]
    of_columns: tuple[Field, ...]


def checked_outputs(request: Request, inputs: Inputs, rows: TokenSource) -> list[Output]:
    """Return the outputs that a pass computes. Raises ArgumentError unless ``out``, or new arrays, can hold them."""
    reduction = request.reduction
    targets = given_arrays(request.out)
    fields = _fields(request, inputs, rows, targets)
    outputs = [_output(field, rows, reduction) for field in fields.of_rows]
    if patches_in(rows) is not None:
        outputs = [with_grid(output, inputs, reduction) for output in outputs]
    for field in fields.of_columns:  # only a fused pass has these, such as the gradients of k and v
        column_input, _ = reduction.labelled_like(field.name)
        outputs.append(_output(field, inputs[column_input], reduction))

    if targets:  # the caller's arrays
        check_arrays(targets, outputs, inputs, request.batch_axes)
        _check_order(request, outputs)
    elif request.out is None:  # new arrays
        _check_library_has_dtype(request, rows, outputs[0].dtype)
    else:  # a file
        check_out_path(request.out)
        zarr_output.check_writable(os.fspath(request.out), outputs[0].dtype)
        for output in outputs:
            check_netcdf_dtype(os.fspath(request.out), output.dtype)
            check_file_rank(output, os.fspath(request.out))
        # In a file, outputs of scalars have the same axes as the outputs of vectors, without the last, "d".
        scalar_layout = Layout(rows.layout.of_result.lse_name)
        outputs = [output if "d" in output.layout.name else replace(output, layout=scalar_layout) for output in outputs]
    return outputs


def _check_order(request: Request, outputs: list[Output]) -> None:
    """Raise ArgumentError if an array on disk would have to be put into the order of its input's labels."""
    if not disk_targets(request.out):
        return
    reordered = {name for name, _ in request.state.result_positions}
    for output in outputs:
        if output.name in reordered:
            row_input, _ = request.reduction.labelled_like(output.name)
            expected = f"the same order, which {output.name} will have on disk"
            remedy = "Reorder it first, with reindex(), after set_xindex() if its coordinate has no index."
            found = "labels in another order than the other inputs"
            sentence = (
                f"its labels are in another order than those of the other inputs, but {output.name} needs one order on"
                " disk"
            )
            raise ArgumentError(row_input, found, expected, remedy, sentence=sentence)


def _check_library_has_dtype(request: Request, rows: TokenSource, dtype: np.dtype) -> None:
    """Check that the library of the rows can return floats of ``dtype``, by converting a result of one element."""
    stored_rows = rows.innermost
    if dtype == stored_rows.dtype or not request.reduction.keeps_library:
        return
    cells = request.row_argument.cells
    model = cells.given
    if cells.is_numpy or is_cupy(model) or dtype_name(dtype) not in FLOATS:
        return
    sample = Output("", (1, 1, 1, 1), dtype, Layout("bhnd"))
    gpu = stored_rows.device_index
    with nullcontext() if gpu is None else gpu_scope(gpu):
        _, views = result_arrays([sample], None, on_gpu=gpu is not None, model=model)
        check_like(views[sample.name], model)


def _fields(request: Request, inputs: Inputs, rows: TokenSource, targets: tuple[Any, ...]) -> _Fields:
    """Ask the reduction for its outputs. The arrays of ``out`` give the float type, unless they hold integers."""
    if targets and not _holds_integers(targets[0]):
        dtype = dtype_name(dtype_of(targets, request.dtype))
    else:
        dtype = dtype_name(resolve_dtype(request.dtype, rows.dtype))
    reduction = request.reduction
    in_file = request.out is not None and not targets
    is_rounded = request.state.keeps_float32_results and Scored.of(reduction).may_round_results
    of_rows = reduction.outputs(inputs, dtype, "float32" if is_rounded else compute_dtype(rows.dtype), in_file=in_file)
    of_columns = Fusing.of(reduction).column_outputs(inputs, dtype)
    return _Fields(dtype, of_rows, of_columns)


def _holds_integers(array: Any) -> bool:
    """Whether it is a NumPy or CuPy array, or a disk target, of integers or booleans."""
    return (isinstance(array, (np.ndarray, DiskTarget)) or is_cupy(array)) and array.dtype.kind in "biu"


def _output(field: Field, rows: TokenSource, reduction: Reduction) -> Output:
    """Return the output that holds ``field`` for each of the ``rows``."""
    reshaping = Reshaping.of(reduction)
    batch, heads, tokens, _ = rows.shape
    width = 1 if field.width is None else field.width
    shape = (batch, reshaping.mixed_heads or heads, reduction.row_count(tokens), width)
    if field.width is None or StateOutputs.of(reduction).returns_state:  # heads before tokens, whatever the layout
        layout = Layout(rows.layout.lse_name + "d" * len(field.shape))
    else:
        layout = reshaping.result_layout(rows.layout)
    return Output(field.name, shape, np.dtype(field.dtype), layout)


def gpu_of_results(checked: Pass) -> int | None:
    """Return the number of the GPU that holds the results; None if they are on the host or in a file."""
    request = checked.request
    if request.out is not None:
        return next((array.device.id for array in given_arrays(request.out) if is_cupy(array)), None)
    if request.state.earlier_place == "host":
        return None
    return checked.rows.innermost.device_index


def describe_result(checked: Pass) -> Result:
    """Describe the outputs to the planner: their types, and where they are written."""
    request = checked.request
    outputs = checked.outputs
    targets = given_arrays(request.out)
    fields = _fields(request, checked.inputs, checked.rows, targets)
    first_dtype = fields.of_rows[0].dtype
    dtype = first_dtype if first_dtype in FLOATS else fields.dtype  # the result's type is always one of floats
    result = partial(
        Result, dtype=dtype, itemsize=np.dtype(dtype).itemsize, outputs=fields.of_rows,
        column_outputs=fields.of_columns, earlier_bytes=request.state.earlier_bytes,
        earlier_device_bytes=request.state.earlier_device_bytes,
    )  # fmt: skip

    on_disk = disk_targets(request.out)
    if on_disk or (request.out is not None and not targets):  # ``out`` is on disk, or is a path
        bytes_of_writer = partial(writer_bytes, may_miss_cells=filled_queries(checked.inputs) is not None)
        return result(
            place="file",
            # Scalars, which have no axis "d", need no staging: they are written as they are computed.
            staging_bytes=max((output.staging_bytes for output in outputs if "d" in output.layout.name), default=0),
            description=_description_on_disk(checked),
            writer_bytes=sum(map(bytes_of_writer, on_disk, outputs)),
        )

    # The output can hold the states if it is on the device that computes, and has the type of the arithmetic.
    on_device = gpu_of_results(checked) is not None
    # ``targets`` has the outputs along the rows, then those along the columns. Kernels would accumulate in the first
    # output along the rows, and in every output along the columns.
    column_targets = targets[len(fields.of_rows) :]
    accumulated_targets = (*targets[:1], *column_targets)
    holds_states = (
        request.reduction.accumulates_in_output
        and (on_device or not checked.gpus)
        and dtype == compute_dtype(checked.rows.dtype)
        and first_dtype in (*FLOATS, "int64")
        and all(map(_kernels_can_write, accumulated_targets))
    )
    if targets:
        description = "the array given as out="
    else:
        description = "a new array in memory" if len(outputs) == 1 else "new arrays in memory"
    return result(
        place="array" if targets else "new array",
        staging_bytes=0,
        description=description,
        holds_states=holds_states,
        on_device=on_device,
    )


def _description_on_disk(checked: Pass) -> str:
    """Name the output file and its datasets, or the caller's arrays on disk."""
    out = checked.request.out
    targets = disk_targets(out)
    if not targets:
        datasets = " and ".join(f"/{output.name}" for output in checked.outputs)
        return f"{os.path.basename(out)}:{datasets}"
    description = f"{' and '.join(target.label for target in targets)}, given as out="
    if must_wait_for_inputs(targets, checked.inputs):
        description += ", copied from a temporary file once the inputs are read"
    return description


def _kernels_can_write(target: Any) -> bool:
    """Whether an array of ``out`` is aligned and has contiguous vectors. Kernels write whole vectors."""
    has_contiguous_vectors = target.shape[-1] == 1 or target.strides[-1] == target.itemsize
    return has_contiguous_vectors and (is_cupy(target) or target.flags.aligned)


def stored_results(out: str, reduction: Reduction, locking: Locking) -> dict[str, DiskArray]:
    """Return the arrays of the finished file ``out`` that a call returns."""
    arrays = {name: dataset_in(out, f"/{name}", locking=locking, argument="out") for name in reduction.returns}
    digest = call_hash(out, locking)
    return {name: DiskArray(replace(array.stored, call_hash=digest), locking) for name, array in arrays.items()}


def result_arrays(outputs: list[Output], out: Any, on_gpu: bool, model: Any) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the array of each output by name, and also the views that kernels write.

    The arrays are those of ``out``, or else new ones: on the current GPU, or on the host for the library of ``model``.
    The views have the axes (batch, heads, tokens), and a fourth for vectors.
    """
    targets = given_arrays(out)
    arrays = {}
    views = {}
    for number, output in enumerate(outputs):
        if targets:
            array = targets[number]
        elif on_gpu:
            array = sys.modules["cupy"].empty(output.physical_shape, output.dtype)
        else:
            array = empty_for(model, output.physical_shape, output.dtype)
        arrays[output.name] = array
        if targets and not on_gpu:
            array = array.view(np.ndarray)  # the caller's array may be a subclass, such as np.matrix
        view = output.logical(array)
        views[output.name] = view if "d" in output.layout.name else view[..., 0]
    return arrays, views


def result_for_caller(checked: Pass, output: Output, array: Any) -> Any:
    """Return the computed ``array`` of an ``output`` as the caller expects it.

    Its elements are put into the order of the caller's labels. A new array also gets the library, the names of
    dimensions and the labels of the caller's inputs.
    """
    request = checked.request
    reduction = request.reduction
    if request.state.result_positions:
        for axis, letter in enumerate(output.layout.name):
            positions = request.state.result_positions.get((output.name, letter))
            if positions is not None:
                _reorder(array, axis, positions)
    # Leave the caller's own array, statistics, and a result that waits on the host for ``upload_result`` as they are.
    is_labelled = reduction.keeps_library or output.grid is not None
    if request.out is not None or not is_labelled or request.state.earlier_place == "host":
        return array

    row_input, feature_input = reduction.labelled_like(output.name)
    if output.name in reduction.returns:  # a pass has all its results in one place, but dv belongs where v is
        array = _moved(array, output, checked.inputs[row_input].innermost.device_index)
    rows = request.argument(row_input)
    array = like(array, rows.cells.given)
    if output.grid is not None:
        return with_grid_labels(array, checked, output)
    if rows.is_plain:  # it has no names or labels, only a library
        return array
    source = checked.inputs[row_input]
    if feature_input:  # the input that labels the last axis, such as v for attention
        features = request.argument(feature_input)
        return with_dimensions(array, rows.given, features.given, source, checked.inputs[feature_input])
    return with_row_labels(array, output.layout, rows.given, source, new_axes(reduction, feature_input))


def _moved(array: Any, output: Output, index: int | None) -> Any:
    """Return the result ``array`` on GPU ``index``, or on the host for None. It is copied unless it is there."""
    if index is None:
        return to_host(array)
    if is_cupy(array) and array.device.id == index:
        return array
    with gpu_scope(index):
        arrays, _ = result_arrays([output], None, on_gpu=True, model=None)
        return copy_result(array, output, arrays[output.name])


def upload_result(last: Pass, output: Output, array: np.ndarray) -> Any:
    """Copy a result that an earlier pass has left on the host to its GPU, and return it like those of ``last``."""
    already_ordered = last.request.with_state(result_positions={})
    return result_for_caller(replace(last, request=already_ordered), output, array)


def _reorder(array: Any, axis: int, positions: np.ndarray) -> None:
    """Move the elements along ``axis`` to ``positions``, in place: the budget has no room for a copy."""
    plain = array if is_cupy(array) else array.view(np.ndarray)
    # View the array as (..., lines, elements): ``axis`` comes last, and the longest other axis just before it.
    # A new first axis ensures that there is another one.
    lines = plain[None].swapaxes(axis + 1, -1)
    longest_axis = int(np.argmax(lines.shape[:-1]))
    lines = lines.swapaxes(longest_axis, -2)
    block_lines = max(1, REORDER_BLOCK_ELEMENTS // len(positions))
    with scope_of(array):
        for index in np.ndindex(lines.shape[:-2]):
            for start in range(0, lines.shape[-2], block_lines):
                block = lines[index][start : start + block_lines]
                block[:, positions] = block.copy()
