"""List the arrays of an output file, and name the dimensions of results after those of the inputs."""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from ...planner.protocols import Reshaping
from ...planner.reduction import Reduction
from ...storage import Argument, Layout, Output, unconverted, zarr_output
from ...storage.arguments.dimensions import data_array
from ...storage.base.output_names import is_storable_name
from ...storage.grids.source import patches_in
from ...storage.writing.creation import has_named_dimensions, is_netcdf_name
from ..grids import axis_origins
from ..request import Job, Pass

logger = logging.getLogger("cqsa_arrays")

# The names of axes that the inputs do not name.
NAME_BY_AXIS = {"b": "batch", "h": "head", "n": "token", "d": "value_dim"}


class OutputAxis(NamedTuple):
    """An axis of an output, with its ``letter`` in the layout.

    ``inputs`` are those that have it as their dimension ``name``. The first of them labels it. If there is none, the
    name is made up.
    """

    name: Any
    length: int
    letter: str
    inputs: tuple[str, ...] = ()


def file_outputs(job: Job) -> tuple[Output, ...]:
    """Return the arrays of the job's file: those computed, then those copied from inputs.

    They have named dimensions if the format needs them, or if it allows them and an input has them.
    """
    request = job.request
    outputs = list(job.outputs)
    for spec in request.reduction.inputs:
        if spec.copied:
            source = unconverted(job.inputs[spec.name])
            layout = Layout(source.layout.lse_name) if spec.scalars else source.layout.of_result
            outputs.append(Output(spec.name, source.shape, source.dtype, layout, source=source))
    out = os.fspath(request.out)
    if not has_named_dimensions(out):
        return tuple(outputs)
    axes = output_axes(job, outputs, labelling_arrays(job, outputs))
    needs_names = is_netcdf_name(out) or zarr_output.is_zarr_name(out)
    if not needs_names and not any(axis.inputs for own in axes.values() for axis in own):
        return tuple(outputs)
    dimensions = _file_dimensions(axes, out)
    return tuple(replace(output, dimensions=dimensions[output.name]) for output in outputs)


def labelling_arrays(job: Pass, outputs: Sequence[Output]) -> dict[str, Argument]:
    """Return the inputs that give ``outputs`` their dimensions and labels, by name, as they are read."""
    request = job.request
    names = {name for output in outputs for name in request.reduction.labelled_like(output.name) if name}
    return {name: request.opened(name).joined_in(job.inputs[name].layout).cells for name in sorted(names)}


def output_axes(job: Pass, outputs: Sequence[Output], arrays: Mapping[str, Argument]) -> dict[str, list[OutputAxis]]:
    """Return the axes of each output by its name, from the ``labelling_arrays``. Returned outputs come first."""
    dimensions_by_input = {}
    for name, array in arrays.items():
        dimensions = array.own_dimensions or ()
        is_ambiguous = len(set(dimensions)) < len(dimensions)
        dimensions_by_input[name] = () if is_ambiguous else dimensions
    by_name = {output.name: output for output in outputs}
    order = dict.fromkeys([*job.request.reduction.returns, *by_name])
    axes_of = _axes_of if outputs[0].grid is None else _grid_axes_of
    return {name: axes_of(job, by_name[name], dimensions_by_input) for name in order if name in by_name}


def _grid_axes_of(job: Pass, output: Output, dimensions_by_input: Mapping[str, Sequence[Any]]) -> list[OutputAxis]:
    """Return the axes of an ``output`` with a grid, from the dimensions of the array of each input."""
    reduction = job.request.reduction
    axes: list[OutputAxis] = []
    for origin, length in zip(axis_origins(output, job.inputs, reduction), output.physical_shape, strict=True):
        dimensions = dimensions_by_input.get(origin.input, ())
        if dimensions and dimensions[origin.number] not in [axis.name for axis in axes]:
            axes.append(OutputAxis(dimensions[origin.number], length, origin.letter, (origin.input,)))
        elif origin.is_of_cells:
            axes.append(OutputAxis(f"dim_{len(axes)}", length, origin.letter))  # as in xarray
        else:
            _, feature_input = reduction.labelled_like(output.name)
            axes.append(OutputAxis(new_axes(reduction, feature_input).get("d", NAME_BY_AXIS["d"]), length, "d"))
    return axes


def with_grid_labels(array: Any, checked: Pass, output: Output) -> Any:
    """Return a result with a grid as a DataArray if its rows are the patches of one; otherwise unchanged."""
    if checked.request.row_argument.cells.coordinates is None:
        return array
    arrays = labelling_arrays(checked, [output])
    axes = output_axes(checked, [output], arrays)[output.name]
    dimensions = [axis.name for axis in axes]
    coordinates: dict[Any, Any] = {}
    for name, owner in arrays.items():
        owned = owner.coordinates or {}
        kept = {axis.name for axis in axes if name in axis.inputs}
        for key, coordinate in owned.items():
            is_kept_scalar = name in axes[0].inputs and key not in dimensions
            if kept.issuperset(coordinate.dims) and (coordinate.dims or is_kept_scalar):
                coordinates.setdefault(key, coordinate)
    return data_array(array, coordinates, dimensions)


def _axes_of(job: Pass, output: Output, dimensions_by_input: Mapping[str, Sequence[Any]]) -> list[OutputAxis]:
    """Return the axes of ``output``, from the dimensions of the array of each input."""
    names_by_input = {}  # by their letters
    for name, dimensions in dimensions_by_input.items():
        letters = "" if patches_in(job.inputs[name]) else job.inputs[name].layout.name
        names_by_input[name] = dict(zip(letters, dimensions, strict=False))
    reduction = job.request.reduction
    row_input, feature_input = reduction.labelled_like(output.name)
    row_names = names_by_input[row_input]
    created = new_axes(reduction, feature_input)
    axes: list[OutputAxis] = []
    for letter, length in zip(output.layout.name, output.physical_shape, strict=True):
        if letter in created:
            axes.append(OutputAxis(created[letter] if row_names else NAME_BY_AXIS[letter], length, letter))
            continue
        owner = feature_input if letter == "d" else row_input
        others = [name for name in names_by_input if job.inputs[name].shape["bhnd".index(letter)] == length]
        if letter in "nd":  # unlike batch entries and heads, these are not the same in all inputs
            others = [name for name in others if name in (row_input, feature_input)]
        names = {name: names_by_input[name][letter] for name in (owner, *others) if letter in names_by_input[name]}
        taken = [axis.name for axis in axes if axis.inputs]
        names = {name: dimension for name, dimension in names.items() if dimension not in taken}
        if not names or (letter == "n" and owner not in names):
            default = f"axis_{letter}" if row_names and letter != "d" else NAME_BY_AXIS[letter]
            axes.append(OutputAxis(default, length, letter))
            continue
        dimension = next(iter(names.values()))
        axes.append(OutputAxis(dimension, length, letter, tuple(name for name in names if names[name] == dimension)))
    return axes


def _file_dimensions(axes: Mapping[str, Sequence[OutputAxis]], out: str) -> dict[str, tuple[str, ...]]:
    """Return the names that the ``axes`` of each output get in the file ``out``.

    A dimension has one length, and its name is also that of a variable. So a name that is taken gets a suffix: that of
    its input, as in "time_k", or else its length.
    """
    all_axes = [axis for own in axes.values() for axis in own]
    file_names: dict[tuple[object, ...], str] = {}
    for axis in sorted(all_axes, key=lambda axis: not axis.inputs):  # the names of the inputs have priority
        if _identity(axis) in file_names:
            continue
        is_storable = is_storable_name(axis.name, is_netcdf=is_netcdf_name(out))
        name = axis.name if is_storable else NAME_BY_AXIS[axis.letter]
        while name in axes or name in file_names.values():
            name = f"{name}_{axis.inputs[0] if axis.inputs else axis.length}"
        if not is_storable or axis.name in axes:
            logger.warning("the output cannot have a dimension named %r, so it is renamed to %r", axis.name, name)
        file_names[_identity(axis)] = name
    return {name: tuple(file_names[_identity(axis)] for axis in own) for name, own in axes.items()}


def _identity(axis: OutputAxis) -> tuple[object, ...]:
    """Return what is equal for the axes that are one dimension of the file."""
    return axis.name, axis.length, bool(axis.inputs)


def new_axes(reduction: Reduction, feature_input: str) -> dict[str, str]:
    """Return names for the axes that no input has, by their letters."""
    reshaping = Reshaping.of(reduction)
    names = {}
    if not feature_input:
        names["d"] = reshaping.new_axis
    if reshaping.mixed_heads:
        names["h"] = "head"
    return names
