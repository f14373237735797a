"""Choose the coordinates of an output file: those that its arrays would have as DataArrays in memory."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from ..planner.protocols import Reshaping
from ..storage import DiskArray, Output
from ..storage.coordinates.finding import coordinates_of, own_dimensions
from ..storage.coordinates.joining import are_equal
from ..storage.coordinates.variable import Variable, omitted_on_error, warn_of_omission
from ..storage.metadata.dimensions import is_file_name
from .arguments import named_array
from .request import Job


def file_coordinates(job: Job, outputs: Sequence[Output]) -> list[Variable]:
    """Return the coordinates of the ``outputs`` of ``job``, which have their dimensions. Warns of any that is lost."""
    if job.request.state.is_earlier_pass:
        return []
    arrays = labelling_arrays(job, outputs)
    coordinates: dict[str, Variable] = {}
    contested = set()
    for array, lengths, has_scalars in _wanted(job, outputs, arrays):
        found = {}
        with omitted_on_error(", ".join(lengths)):
            found = coordinates_of(array, lengths)
        for name, variable in found.items():
            if (variable.dimensions or has_scalars) and not are_equal(coordinates.setdefault(name, variable), variable):
                contested.add(name)
    dimensions = {name for output in outputs for name in output.dimensions}
    kept = []
    for name, variable in coordinates.items():
        if name in contested:
            warn_of_omission(name, "two inputs have different labels of that name")
        elif not _has_usable_name(variable, outputs):
            warn_of_omission(name, "the file cannot have a variable of that name")
        elif name not in dimensions or variable.dimensions == (name,):
            kept.append(variable)
    return kept


def labelling_arrays(job: Job, outputs: Sequence[Output]) -> dict[str, Any]:
    """Return the inputs that give ``outputs`` their dimensions and labels, by name, as they are read."""
    request = job.request
    names = {name for output in outputs for name in request.reduction.labelled_like(output.name) if name}
    arrays = {}
    for name in sorted(names):
        array = named_array(request.arrays.get(name), name, request.layout, request.options)
        arrays[name] = array.in_layout(job.inputs[name].layout) if isinstance(array, DiskArray) else array
    return arrays


def _wanted(job: Job, outputs: Sequence[Output], arrays: Mapping[str, Any]) -> list[tuple[Any, dict[str, int], bool]]:
    """Return each array that has labels for ``outputs``, the lengths of their dimensions, and whether it gives rows."""
    reduction = job.request.reduction
    distinct = {name: array.stored if isinstance(array, DiskArray) else id(array) for name, array in arrays.items()}
    lengths: dict[object, dict[str, int]] = {}
    row_arrays = set()
    for output in outputs:
        row_input, feature_input = reduction.labelled_like(output.name)
        for letter, dimension, length in zip(
            output.layout.name, output.dimensions, output.physical_shape, strict=False
        ):
            is_new_axis = Reshaping.of(reduction).mixed_heads if letter == "h" else letter == "d" and not feature_input
            if is_new_axis:
                continue
            owner = row_input
            if letter == "d":
                names = own_dimensions(arrays[feature_input]) or ()
                if ("d", dimension) in zip(job.inputs[feature_input].layout.name, names, strict=False):
                    owner = feature_input
            else:
                row_arrays.add(distinct[owner])
            lengths.setdefault(distinct[owner], {})[dimension] = length
    array_by_key = {distinct[name]: array for name, array in arrays.items()}
    return [(array_by_key[key], own, key in row_arrays) for key, own in lengths.items()]


def _has_usable_name(variable: Variable, outputs: Sequence[Output]) -> bool:
    """The attribute ``coordinates`` separates the names of auxiliary coordinates by spaces."""
    name = variable.name
    is_listable = name in variable.dimensions or len(str(name).split()) == 1
    return is_file_name(name) and is_listable and name not in (output.name for output in outputs)
