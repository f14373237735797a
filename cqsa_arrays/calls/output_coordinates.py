"""Choose the coordinates of an output file. A coordinate of an input applies if all its dimensions do."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from ..storage import DiskArray, Output, unconverted, zarr_output
from ..storage.coordinates.finding import coordinates_of
from ..storage.coordinates.joining import are_equal
from ..storage.coordinates.variable import Variable, omitted_on_error, warn_of_omission
from ..storage.writing.creation import has_named_dimensions, is_netcdf_name
from ..storage.writing.names import RESERVED_NAMES, is_storable_name
from ..system.caches import lazy_attribute
from .output_dimensions import OutputAxis, labelling_arrays, output_axes
from .request import Job


@dataclass(eq=False)
class _Donor:
    """An input that has ``axes`` of the outputs. The keys of all its dicts are the names of its own dimensions."""

    name: str
    array: Any
    axes: dict[str, OutputAxis] = field(default_factory=dict)
    file_names: dict[str, str] = field(default_factory=dict)
    labellers: dict[str, _Donor] = field(default_factory=dict)  # the input that labels each axis: this one, or another
    reordered: set[str] = field(default_factory=set)  # the axes that are read in the order of another input's labels

    @lazy_attribute
    def coordinates(self) -> dict[str, Variable]:
        """Its coordinates that have no other dimensions than its ``axes``."""
        with omitted_on_error(", ".join(map(str, self.axes))):
            return coordinates_of(self.array, {name: axis.length for name, axis in self.axes.items()})
        return {}

    @lazy_attribute
    def contradicted(self) -> set[str]:
        """The axes that another input labels, and on which this one may have other tokens, heads or features."""
        contradicted = set()
        for dimension, labeller in self.labellers.items():
            if labeller is self:
                continue
            own = self.coordinates.get(dimension)
            wanted = labeller.coordinates.get(dimension)
            if own is not None and wanted is not None:
                is_same = are_equal(own, wanted)
            else:
                is_same = self.axes[dimension].letter != "n"  # only labels can show that the keys are the queries
            if not is_same:
                contradicted.add(dimension)
        return contradicted

    def labels(self, variable: Variable) -> bool:
        """Whether all the dimensions of ``variable`` get their labels from this input."""
        return all(self.labellers[dimension] is self for dimension in variable.dimensions)

    def in_file(self, variable: Variable, taken: set[str]) -> Variable:
        """Return ``variable`` with the dimensions of the file, all of which are in ``taken``."""
        name = variable.name
        if name in variable.dimensions:
            name = self.file_names[name]
        elif any(own in taken and own != self.file_names[own] for own in variable.dimensions):
            name = f"{name}_{self.name}"  # another input has the dimension of that name, and may have this coordinate
        return replace(variable, name=name, dimensions=tuple(self.file_names[own] for own in variable.dimensions))


def file_coordinates(job: Job, outputs: Sequence[Output]) -> list[Variable]:
    """Return the coordinates of the ``outputs`` of ``job``, which have their dimensions. Warns of any that is lost."""
    out = os.fspath(job.request.out)
    if job.request.state.is_earlier_pass or not has_named_dimensions(out):
        return []
    dimensions = {name for output in outputs for name in output.dimensions}
    kept: dict[str, Variable] = {}
    for by_input in _variants(_donors(job, outputs), dimensions).values():
        for input_name, variable in by_input.items():
            if len(by_input) > 1:  # none of them labels all the outputs
                variable = replace(variable, name=f"{variable.name}_{input_name}")
            if _has_usable_name(variable, outputs, out) and variable.name not in kept:
                kept[variable.name] = variable
            else:
                warn_of_omission(variable.name, "the file cannot have a variable of that name")
    return list(kept.values())


def _donors(job: Job, outputs: Sequence[Output]) -> list[_Donor]:
    """Return the inputs that have axes of ``outputs``. An array that is several inputs occurs once."""
    arrays = labelling_arrays(job, outputs)
    file_dimensions = {output.name: output.dimensions for output in outputs}
    donors: dict[object, _Donor] = {}
    for output_name, axes in output_axes(job, outputs, arrays).items():
        for axis, file_name in zip(axes, file_dimensions[output_name], strict=False):
            labeller = None
            for name in axis.inputs:
                array = arrays[name]
                key = array.stored if isinstance(array, DiskArray) else id(array)
                donor = donors.setdefault(key, _Donor(name, array))
                labeller = labeller or donor
                if donor.labellers.get(axis.name) is donor:  # it labels this axis of an earlier output
                    continue
                donor.axes[axis.name] = axis
                donor.file_names[axis.name] = file_name
                donor.labellers[axis.name] = labeller
                if axis.letter in unconverted(job.inputs[name]).positions:
                    donor.reordered.add(axis.name)
    return list(donors.values())


def _variants(donors: Sequence[_Donor], dimensions: set[str]) -> dict[str, dict[str, Variable]]:
    """Return, for each name, the distinct coordinates that apply, by the first input that has each.

    On an axis that another input labels, an input only adds coordinates with new names.
    """
    candidates = [(donor, variable) for donor in donors for variable in donor.coordinates.values()]
    candidates.sort(key=lambda pair: not pair[0].labels(pair[1]))  # those of the labelling inputs come first
    variants: dict[str, dict[str, Variable]] = {}
    for donor, own in candidates:
        variable = donor.in_file(own, dimensions)
        if not own.dimensions and not _gives_scalars(donor, donors):
            continue
        if variable.name in variants and not donor.labels(own):
            continue
        if donor.reordered.intersection(own.dimensions):
            warn_of_omission(own.name, f"{donor.name} has its labels in another order than the other inputs")
            continue
        if not donor.labels(own) and donor.contradicted.intersection(own.dimensions):
            continue
        earlier = variants.setdefault(variable.name, {})
        if not any(are_equal(other, variable) for other in earlier.values()):
            earlier[donor.name] = variable
    return variants


def _gives_scalars(donor: _Donor, donors: Sequence[_Donor]) -> bool:
    """As in memory, coordinates without dimensions come with the rows, unless these have no names."""
    labels_rows = any(axis.letter == "n" and donor.labellers[name] is donor for name, axis in donor.axes.items())
    return labels_rows or len(donors) == 1


def _has_usable_name(variable: Variable, outputs: Sequence[Output], out: str) -> bool:
    name = variable.name
    if not is_storable_name(name, is_netcdf=is_netcdf_name(out)) or "\\" in name or name == zarr_output.METADATA:
        return False
    if variable.dimensions == (name,):
        return True
    if name in RESERVED_NAMES or name.split() != [name]:  # the attribute ``coordinates`` separates names by spaces
        return False
    return not any(name.lower() == output.name or name in output.dimensions for output in outputs)
