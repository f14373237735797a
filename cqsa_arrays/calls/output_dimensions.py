"""List the arrays of an output file, and name their dimensions after those of the inputs."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from ..planner.protocols import Reshaping
from ..planner.reduction import Reduction
from ..storage import DiskArray, Layout, Output, file_dimensions, unconverted, zarr_output
from ..storage.metadata.default_dimensions import completed_dimensions
from ..storage.writing.creation import is_netcdf_name
from .arguments import named_array
from .request import Job


def file_outputs(job: Job) -> tuple[Output, ...]:
    """Return the arrays of the job's file: those computed, then those copied from inputs.

    They get the names of their dimensions from the inputs, unless these names conflict.
    """
    request = job.request
    outputs = list(job.outputs)
    for spec in request.reduction.inputs:
        if spec.copied:
            source = unconverted(job.inputs[spec.name])
            layout = Layout(source.layout.lse_name) if spec.scalars else source.layout.of_result
            outputs.append(Output(spec.name, source.shape, source.dtype, layout, source=source))
    arrays = labelling_arrays(job, outputs)
    named = [replace(output, dimensions=_dimensions(job, output, arrays)) for output in outputs]
    named = _with_distinct_dimensions(named, request.reduction)
    if not _names_conflict(named):
        outputs = named
    out = os.fspath(request.out)
    if is_netcdf_name(out) or zarr_output.is_zarr_name(out):
        forms = [(output.layout_name, output.physical_shape) for output in outputs]
        completed = completed_dimensions([output.dimensions for output in outputs], forms)
        outputs = [replace(output, dimensions=names) for output, names in zip(outputs, completed, strict=True)]
    return tuple(outputs)


def labelling_arrays(job: Job, outputs: Sequence[Output]) -> dict[str, Any]:
    """Return the inputs that give ``outputs`` their dimensions and labels, by name, as they are read."""
    request = job.request
    names = {name for output in outputs for name in request.reduction.labelled_like(output.name) if name}
    arrays = {}
    for name in sorted(names):
        array = named_array(request.arrays.get(name), name, request.layout, request.options)
        arrays[name] = array.in_layout(job.inputs[name].layout) if isinstance(array, DiskArray) else array
    return arrays


def returned_first(outputs: Sequence[Output], reduction: Reduction) -> list[Output]:
    """Return ``outputs`` in the order in which the call returns them, followed by those that it does not return."""
    by_name = {output.name: output for output in outputs}
    return [by_name[name] for name in dict.fromkeys([*reduction.returns, *by_name]) if name in by_name]


def _with_distinct_dimensions(outputs: Sequence[Output], reduction: Reduction) -> list[Output]:
    """Append the name of the input to a dimension that an earlier output has with another length: "time_k"."""
    file_names: dict[tuple[str, int], str] = {}
    for output in returned_first(outputs, reduction):
        row_input, _ = reduction.labelled_like(output.name)
        for name, length in _axes(output):
            file_names.setdefault((name, length), f"{name}_{row_input}" if name in file_names.values() else name)
    return [replace(output, dimensions=tuple(file_names[axis] for axis in _axes(output))) for output in outputs]


def _axes(output: Output) -> list[tuple[str, int]]:
    """Return the name and the length of each dimension; nothing if it has no names."""
    return list(zip(output.dimensions, output.physical_shape, strict=False))


def _names_conflict(outputs: Sequence[Output]) -> bool:
    """Whether a dimension has two lengths, or the name of an output. Each dimension is a data set of its own."""
    axes = {axis for output in outputs for axis in _axes(output)}
    names = [name for name, _ in axes] + [output.name for output in outputs]
    return len(set(names)) < len(names)


def _dimensions(job: Job, output: Output, arrays: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the names of the axes of ``output``; none if its inputs have none."""
    reduction = job.request.reduction
    row_input, feature_input = reduction.labelled_like(output.name)
    last_input = feature_input or row_input  # it names the last axis
    rows = job.inputs[row_input]
    names = file_dimensions(arrays[row_input], arrays[last_input], rows, job.inputs[last_input])
    if not names:
        return ()
    name_by_axis = dict(zip(rows.layout.of_result.name, names, strict=False))
    name_by_axis |= new_axes(reduction, feature_input)
    return tuple(name_by_axis[axis] for axis in output.layout.name)


def new_axes(reduction: Reduction, feature_input: str) -> dict[str, str]:
    """Return names for the axes that no input has, by their letters."""
    reshaping = Reshaping.of(reduction)
    names = {}
    if not feature_input:
        names["d"] = reshaping.new_axis
    if reshaping.mixed_heads:
        names["h"] = "head"
    return names
