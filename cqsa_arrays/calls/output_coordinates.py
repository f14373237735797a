"""Choose the coordinates of an output file: those that its arrays would have as DataArrays in memory."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from ..storage import DiskArray, Output, zarr_output
from ..storage.coordinates.finding import coordinates_of
from ..storage.coordinates.joining import are_equal
from ..storage.coordinates.variable import Variable, omitted_on_error, warn_of_omission
from ..storage.metadata.dimensions import is_file_name, own_dimensions
from ..storage.writing.creation import FLAT_FORMATS, extension_of
from .output_dimensions import labelling_arrays, new_axes, returned_first
from .request import Job

# The limit of most file systems for the name of a folder. That of netCDF for a variable is 256.
MAX_NAME_BYTES = 255


@dataclass(slots=True)
class _Donor:
    """An input that labels axes of the outputs. Its dimensions are the keys of ``lengths`` and ``file_names``."""

    name: str
    array: Any
    lengths: dict[str, int] = field(default_factory=dict)
    file_names: dict[str, str] = field(default_factory=dict)
    row_dimensions: set[str] = field(default_factory=set)  # those that are not the last axis of a vector

    def coordinates(self) -> list[Variable]:
        """Return its coordinates on these axes, with the dimensions of the file."""
        found = {}
        with omitted_on_error(", ".join(self.lengths)):
            found = coordinates_of(self.array, self.lengths)
        return [self._in_file(variable) for variable in found.values() if self._is_kept(variable.dimensions)]

    def _is_kept(self, dimensions: Sequence[str]) -> bool:
        """As in memory, scalars come with the rows, and a coordinate of the last axis has no other dimension."""
        return len(dimensions) == 1 or (bool(self.row_dimensions) and self.row_dimensions.issuperset(dimensions))

    def _in_file(self, variable: Variable) -> Variable:
        dimensions = tuple(self.file_names[name] for name in variable.dimensions)
        if dimensions == variable.dimensions:
            return variable
        name = self.file_names.get(variable.name, f"{variable.name}_{self.name}")
        return replace(variable, name=name, dimensions=dimensions)


def file_coordinates(job: Job, outputs: Sequence[Output]) -> list[Variable]:
    """Return the coordinates of the ``outputs`` of ``job``, which have their dimensions. Warns of any that is lost."""
    out = os.fspath(job.request.out)
    has_coordinates = zarr_output.is_zarr_name(out) or extension_of(out) not in FLAT_FORMATS
    if job.request.state.is_earlier_pass or not has_coordinates:
        return []
    # For each name, its distinct coordinates by the first input that has each.
    variants: dict[str, dict[str, Variable]] = {}
    for donor in _donors(job, outputs):
        for variable in donor.coordinates():
            earlier = variants.setdefault(variable.name, {})
            if not any(are_equal(other, variable) for other in earlier.values()):
                earlier[donor.name] = variable
    kept: dict[str, Variable] = {}
    for by_input in variants.values():
        for input_name, variable in by_input.items():
            if len(by_input) > 1:  # none of them labels all the outputs
                variable = replace(variable, name=f"{variable.name}_{input_name}")
            if _has_usable_name(variable, outputs) and variable.name not in kept:
                kept[variable.name] = variable
            else:
                warn_of_omission(variable.name, "the file cannot have a variable of that name")
    return list(kept.values())


def _donors(job: Job, outputs: Sequence[Output]) -> list[_Donor]:
    """Return the inputs that label ``outputs``. An array that is several inputs occurs once."""
    reduction = job.request.reduction
    arrays = labelling_arrays(job, outputs)
    dimension_by_axis = {
        name: dict(zip(job.inputs[name].layout.name, own_dimensions(array) or (), strict=False))
        for name, array in arrays.items()
    }
    donors: dict[object, _Donor] = {}
    for output in returned_first(outputs, reduction):
        row_input, feature_input = reduction.labelled_like(output.name)
        for axis, file_name, length in zip(output.layout.name, output.dimensions, output.physical_shape, strict=False):
            if axis in new_axes(reduction, feature_input):
                continue
            candidates = (feature_input, row_input) if axis == "d" else (row_input,)
            name = _namesake(file_name, {candidate: dimension_by_axis[candidate].get(axis) for candidate in candidates})
            if name is None:
                continue
            array = arrays[name]
            dimension = dimension_by_axis[name][axis]
            key = array.stored if isinstance(array, DiskArray) else id(array)
            donor = donors.setdefault(key, _Donor(name, array))
            donor.lengths[dimension] = length
            donor.file_names[dimension] = file_name
            if axis != "d":
                donor.row_dimensions.add(dimension)
    return list(donors.values())


def _namesake(file_name: str, dimension_by_input: Mapping[str, str | None]) -> str | None:
    """Return the first input whose dimension is called ``file_name`` in the file, where it may have gained a suffix."""
    without_suffix = file_name.rpartition("_")[0]
    for name, dimension in dimension_by_input.items():
        if dimension in (file_name, without_suffix):
            return name
    return None


def _has_usable_name(variable: Variable, outputs: Sequence[Output]) -> bool:
    name = variable.name
    if not is_file_name(name) or len(name.encode()) > MAX_NAME_BYTES or "\\" in name or name == zarr_output.METADATA:
        return False
    if variable.dimensions == (name,):
        return True
    is_taken = any(name.lower() == output.name or name in output.dimensions for output in outputs)
    return not is_taken and name.split() == [name]  # the attribute ``coordinates`` separates names by spaces
