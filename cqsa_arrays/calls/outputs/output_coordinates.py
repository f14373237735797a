"""Choose the coordinates of an output file. A coordinate of an input applies if all its dimensions do."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from typing import Any, NamedTuple

from ...storage import Output, unconverted, zarr_output
from ...storage.arguments.coordinates import coordinates_of
from ...storage.base.output_names import RESERVED_NAMES, is_storable_name
from ...storage.coordinates.joining import are_equal
from ...storage.metadata.coordinate_variable import Bounds, GridMapping, Variable, omitted_on_error, warn_of_omission
from ...storage.writing.creation import has_named_dimensions, is_netcdf_name
from ...system.caches import lazy_attribute
from ..request import Job
from .output_dimensions import OutputAxis, labelling_arrays, output_axes


@dataclass(eq=False)
class _Donor:
    """An input that has ``axes`` of the outputs. The keys of all its dicts are the names of its own dimensions."""

    name: str
    array: Any
    axes: dict[str, OutputAxis] = field(default_factory=dict)
    file_names: dict[str, str] = field(default_factory=dict)
    # The name of the input that labels each axis. References would form cycles, which keep the arrays in memory.
    labellers: dict[str, str] = field(default_factory=dict)
    reordered: set[str] = field(default_factory=set)  # the axes that are read in the order of another input's labels

    @lazy_attribute
    def coordinates(self) -> dict[str, Variable]:
        """Its coordinates that have no other dimensions than its ``axes``, and the variables attached to them."""
        with omitted_on_error(", ".join(map(str, self.axes))):
            return coordinates_of(self.array, {name: axis.length for name, axis in self.axes.items()})
        return {}

    def contradicted_axes(self, donors: Mapping[str, _Donor]) -> set[str]:
        """Return the axes that another input labels, and on which this one may have other tokens, heads or features."""
        contradicted = set()
        for dimension, labeller in self.labellers.items():
            if labeller == self.name:
                continue
            own = self.coordinates.get(dimension)
            wanted = donors[labeller].coordinates.get(dimension)
            if own is not None and wanted is not None:
                is_same = are_equal(own, wanted)
            else:
                is_same = self.axes[dimension].letter != "n"  # only labels can show that the keys are the queries
            if not is_same:
                contradicted.add(dimension)
        return contradicted

    def labels(self, variable: Variable) -> bool:
        """Whether all the dimensions of ``variable`` get their labels from this input."""
        return all(self.labellers[dimension] == self.name for dimension in variable.dimensions)

    def in_file(self, variable: Variable, taken: set[str]) -> Variable:
        """Return ``variable`` under the names that it gets in the output file, whose dimensions are ``taken``.

        Suppose that q and k both have a dimension "time", and that the file calls that of k "time_k". Then the
        coordinate "time" of k becomes "time_k". Its coordinate "month" becomes "month_k", because q may have one too.
        """
        name = variable.name
        shares_dimension_name = any(own in taken and own != self.file_names[own] for own in variable.dimensions)
        if name in variable.dimensions:
            name = self.file_names[name]
        elif shares_dimension_name:
            name = f"{name}_{self.name}"
        role = variable.role
        if isinstance(role, GridMapping):
            listed = [self.coordinates[own] for own in role.coordinates if own in self.coordinates]
            names = tuple(self.in_file(coordinate, taken).name for coordinate in listed)
            role = GridMapping(self.renamed(role.dimensions), names, role.is_coordinate)
        return replace(variable, name=name, dimensions=self.renamed(variable.dimensions), role=role)

    def renamed(self, dimensions: Sequence[str]) -> tuple[str, ...]:
        """Return the names that its ``dimensions`` have in the output file."""
        return tuple(self.file_names[own] for own in dimensions)


class _Copy(NamedTuple):
    """A ``variable`` of the file, which is the coordinate ``own_name`` of its ``donor``."""

    variable: Variable
    donor: _Donor
    own_name: str


def file_coordinates(job: Job, outputs: Sequence[Output]) -> list[Variable]:
    """Return the coordinates of the ``outputs`` of ``job``, which have their dimensions. Warns of any that is lost."""
    out = os.fspath(job.request.out)
    if job.request.state.is_earlier_pass or not has_named_dimensions(out):
        return []
    dimensions = {name for output in outputs for name in output.dimensions}
    kept: dict[str, Variable] = {}

    def keep(variable: Variable) -> bool:
        if not _has_usable_name(variable, outputs, out) or variable.name in kept:
            warn_of_omission(variable.name, "the file cannot have a variable of that name", variable.role)
            return False
        kept[variable.name] = variable
        return True

    bounds = []
    for variants in _variants(_donors(job, outputs), dimensions).values():
        for copy in variants:
            if len(variants) > 1:  # none of them labels all the outputs
                copy = copy._replace(variable=replace(copy.variable, name=f"{copy.variable.name}_{copy.donor.name}"))
            if keep(copy.variable):
                bounds += _bounds_of(copy)

    taken = {*dimensions, *kept, *(variable.name for variable in bounds), *(output.name for output in outputs)}
    vertex_counts: dict[str, int] = {}
    for variable in bounds:
        vertices = _vertex_dimension(variable, taken, vertex_counts, out)
        vertex_counts[vertices] = variable.shape[-1]
        keep(replace(variable, dimensions=(*variable.axes, vertices)))
    return list(kept.values())


def _bounds_of(copy: _Copy) -> list[Variable]:
    """Return the cell bounds of a coordinate of the file. They come from its input, and get any suffix that it has."""
    coordinate = copy.variable
    bounds = []
    for own in copy.donor.coordinates.values():
        if isinstance(own.role, Bounds) and own.role.coordinate == copy.own_name:
            name = own.name if coordinate.name == copy.own_name else f"{own.name}_{copy.donor.name}"
            dimensions = (*coordinate.dimensions, own.dimensions[-1])
            role = own.role._replace(coordinate=coordinate.name)
            bounds.append(replace(own, name=name, dimensions=dimensions, role=role))
    return bounds


def _vertex_dimension(bounds: Variable, taken: set[str], vertex_counts: Mapping[str, int], out: str) -> str:
    """Return a name for the last dimension of ``bounds``. Bounds share it if they have equally many vertices."""
    name = bounds.dimensions[-1]
    count = bounds.shape[-1]
    if not is_storable_name(name, is_netcdf=is_netcdf_name(out)):
        name = "vertex"
    while name in taken or name in RESERVED_NAMES or vertex_counts.get(name, count) != count:
        name = f"{name}_{count}"
    return name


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
                donor = donors.setdefault(array.identity, _Donor(name, array.given))
                labeller = labeller or donor.name
                if donor.labellers.get(axis.name) == donor.name:  # it labels this axis of an earlier output
                    continue
                donor.axes[axis.name] = axis
                donor.file_names[axis.name] = file_name
                donor.labellers[axis.name] = labeller
                if axis.letter in unconverted(job.inputs[name]).positions:
                    donor.reordered.add(axis.name)
    return list(donors.values())


def _variants(donors: Sequence[_Donor], dimensions: set[str]) -> dict[str, list[_Copy]]:
    """Return, for each name, the distinct coordinates and grid mappings that apply, from the first input that has each.

    On an axis that another input labels, an input only adds coordinates with new names.
    """
    candidates = [(donor, variable) for donor in donors for variable in donor.coordinates.values()]
    candidates = [(donor, variable) for donor, variable in candidates if not isinstance(variable.role, Bounds)]
    candidates.sort(key=lambda pair: not pair[0].labels(pair[1]))  # those of the labelling inputs come first
    by_name = {donor.name: donor for donor in donors}

    @cache  # comparing reads all labels
    def contradicted(donor: _Donor) -> set[str]:
        return donor.contradicted_axes(by_name)

    variants: dict[str, list[_Copy]] = {}
    for donor, own in candidates:
        variable = donor.in_file(own, dimensions)
        if not own.axes and not _gives_scalars(donor, donors):
            continue
        if isinstance(own.role, GridMapping) and own.axes and contradicted(donor).issuperset(own.axes):
            continue
        if variable.name in variants and not donor.labels(own):
            continue
        if donor.reordered.intersection(own.dimensions):
            warn_of_omission(own.name, f"{donor.name} has its labels in another order than the other inputs")
            continue
        if not donor.labels(own) and contradicted(donor).intersection(own.dimensions):
            continue
        earlier = variants.setdefault(variable.name, [])
        if not any(are_equal(other.variable, variable) for other in earlier):
            earlier.append(_Copy(variable, donor, own.name))
    return variants


def _gives_scalars(donor: _Donor, donors: Sequence[_Donor]) -> bool:
    """As in memory, coordinates without dimensions come with the rows, unless these have no names."""
    labels_rows = any(axis.letter == "n" and donor.labellers[name] == donor.name for name, axis in donor.axes.items())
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
