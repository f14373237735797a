"""Where the results of a call go: to new arrays, the caller's arrays or a file."""

from __future__ import annotations

import os
from dataclasses import replace
from itertools import combinations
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
    overlaps_itself,
    refuse_mask,
    share_elements,
    unconverted,
    with_dimensions,
    zarr_output,
)
from ..storage.dimensions import with_row_labels
from ..system.devices import Gpu
from ..system.errors import ArgumentError
from ..system.gpu_scope import gpu_scope, is_cupy
from ..system.maps import allocate
from ..system.units import counted
from .arguments import FLOATS, check_out_path, compute_dtype, named_array, resolve_dtype
from .request import Job, Request


def describe_result(request: Request, inputs: Inputs, gpu: Gpu | None) -> Result:
    """Describe the outputs to the planner: their types, and where they are written. Raises ArgumentError."""
    reduction, given = request.reduction, given_arrays(request.out)
    rows, in_file = inputs[reduction.inputs[0].name], request.out is not None and not given
    dtype = dtype_of(given, request.dtype) if given else resolve_dtype(request.dtype, rows.dtype)
    fields = reduction.outputs(inputs, dtype.name, compute := compute_dtype(rows.dtype), in_file=in_file)
    columns = reduction.column_outputs(inputs, dtype.name)
    outputs = [*(_output(field, rows, reduction) for field in fields), *_column_outputs(reduction, columns, inputs)]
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


def given_arrays(out: Any) -> tuple[Any, ...]:
    """Return the arrays of the argument ``out``: one, a tuple with one for each output, or none."""
    arrays = out if isinstance(out, tuple) else (out,)
    return arrays if all(isinstance(one, np.ndarray) or is_on_gpu(one) for one in arrays) else ()


def _output(field: Field, rows: TokenSource, reduction: Reduction) -> Output:
    batch, heads, tokens, _ = rows.shape
    shape = batch, reduction.mixed_heads or heads, reduction.row_count(tokens), field.shape[0] if field.shape else 1
    layout = reduction.result_layout(rows.layout) if field.shape else Layout(rows.layout.lse_name)
    return Output(field.name, shape, np.dtype(field.dtype), layout)


def _column_outputs(reduction: Reduction, fields: tuple[Field, ...], inputs: Inputs) -> tuple[Output, ...]:
    return tuple(_output(field, inputs[reduction.labelled_like(field.name)[0]], reduction) for field in fields)


def outputs_of(job: Job) -> tuple[Output, ...]:
    """Return the outputs that the job computes."""
    columns = _column_outputs(job.request.reduction, job.plan.problem.result.column_outputs, job.inputs)
    return *_row_outputs(job), *columns


def _row_outputs(job: Job) -> tuple[Output, ...]:
    reduction, result = job.request.reduction, job.plan.problem.result
    rows = job.inputs[reduction.inputs[0].name]
    outputs = tuple(_output(field, rows, reduction) for field in result.outputs)
    if result.place == "file":  # scalars have the axes of the vectors beside them
        scalars = Layout(rows.layout.of_result.lse_name)
        return tuple(one if "d" in one.layout.name else replace(one, layout=scalars) for one in outputs)
    return outputs


def file_outputs(job: Job) -> tuple[Output, ...]:
    """Return the arrays of the job's file, with the names of their dimensions: those computed, then those carried."""
    request, outputs = job.request, list(outputs_of(job))
    for one in request.reduction.inputs:
        if one.carried:
            source = unconverted(job.inputs[one.name])
            layout = Layout(source.layout.lse_name) if one.scalars else source.layout.of_result
            outputs.append(Output(one.name, source.shape, source.dtype, layout, source=source))
    lengths: dict[str, int] = {}
    named = []
    for output in outputs:
        tokens, features = request.reduction.labelled_like(output.name)
        arrays = (
            named_array(request.arrays.get(name), name, request.layout, request.options)
            for name in (tokens, features or tokens)
        )
        source = job.inputs[tokens]
        names = file_dimensions(next(arrays), next(arrays), source, job.inputs[features or tokens])
        by_axis = dict(zip(source.layout.of_result.name, names, strict=False)) | (
            {} if features else {"d": request.reduction.new_axis}
        )
        by_axis |= {"h": "head"} if request.reduction.mixed_heads else {}
        dimensions = tuple(by_axis[axis] for axis in output.layout.name if names)
        for name, length in zip(dimensions, output.physical_shape, strict=False):
            # A dimension is a data set of its own, and has one length.
            if lengths.setdefault(name, length) != length or any(name == other.name for other in outputs):
                return tuple(outputs)
        named.append(replace(output, dimensions=dimensions))
    return tuple(named)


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
    if request.out is not None or not request.reduction.keeps_library:
        return array
    given = {key: one.array if isinstance(one, MatchedArray) else one for key, one in request.arrays.items()}
    sources = (job.inputs[tokens], job.inputs[features or tokens])
    array, reduction = like(array, given[tokens]), request.reduction
    if features:
        return with_dimensions(array, given[tokens], given[features], *sources)
    [layout] = (output.layout for output in outputs_of(job) if output.name == name)
    new_axes = {"d": reduction.new_axis} | ({"h": "head"} if reduction.mixed_heads else {})
    return with_row_labels(array, layout, given[tokens], sources[0], new_axes)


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


def dtype_of(given: tuple[Any, ...], dtype: Any) -> np.dtype:
    """Return the float type of the caller's arrays, which is that of the first."""
    for out in given:
        if not isinstance(out, np.ndarray) and not is_cupy(out):
            view = "cupy.from_dlpack(out)" if hasattr(out, "__dlpack__") else "cupy.asarray(out), made on its GPU"
            remedy = f"Pass {view}, which shares its memory."
            raise ArgumentError("out", f"type {type(out).__name__} on a GPU", "a CuPy array there", remedy)
    if (own := given[0].dtype).name not in FLOATS or not own.isnative:
        raise ArgumentError("out", f"dtype {own}", f"one of {', '.join(FLOATS)}", "Pass a float array.")
    if resolve_dtype(dtype, own) != own:
        raise ArgumentError("dtype", repr(dtype), f"{own}, as out has", "Leave dtype out.")
    return own


def check_arrays(given: tuple[Any, ...], outputs: list[Output], inputs: Inputs) -> None:
    """Raise ArgumentError unless the arrays of ``out`` can take the ``outputs``."""
    if len(given) != len(outputs):
        expected = f"one for each of {', '.join(output.name for output in outputs)}"
        raise ArgumentError("out", counted(len(given), "array"), expected, "Pass them as a tuple, or pass a path.")
    for out, output in zip(given, outputs, strict=True):
        _check_array(out, output, inputs)
    if len({out.device.id if is_cupy(out) else None for out in given}) > 1:
        raise ArgumentError("out", "arrays on several devices", "arrays on one", "Allocate them in the same place.")
    if any(share_elements(*pair) for pair in combinations(given, 2)):
        raise ArgumentError("out", "arrays that share memory", "separate arrays", "Pass np.empty(...) for each.")


def _check_array(out: Any, output: Output, inputs: Inputs) -> None:
    """Raise ArgumentError unless ``out`` is a writable array for ``output``, separate from the ``inputs``."""
    refuse_mask(out, "out")
    shape, layout = output.physical_shape, output.layout
    if out.shape != shape:
        raise ArgumentError("out", f"shape {out.shape}", f"{shape}, layout {layout}", "Pass an array of that shape.")
    if out.dtype != output.dtype:
        expected = f"{output.dtype} for {output.name}"
        raise ArgumentError("out", f"dtype {out.dtype}", expected, "Pass an array of that type.")
    if overlaps_itself(out):
        raise ArgumentError("out", "an array whose elements overlap", "separate elements", "Pass np.empty(...).")
    if any(source.overlaps(out) for source in inputs.named.values()):
        raise ArgumentError("out", "memory of an input", "an array of its own", "Inputs are never overwritten.")
    if not isinstance(out, np.ndarray):
        if out.shape[-1] > 1 and out.strides[-1] != out.itemsize:
            raise ArgumentError(
                "out", "an array whose vectors are scattered", "contiguous vectors", "Pass cupy.empty(...)."
            )
        return
    if not out.flags.writeable:
        raise ArgumentError("out", "a read-only array", "a writable one", "Pass an array that can be written to.")
    if isinstance(out, np.memmap):
        raise ArgumentError("out", "a memory map", "an array in memory or a path", "Pass the path of a new HDF5 file.")
