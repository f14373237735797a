"""The variables that CF attaches to others: grid mappings (section 5.6) and cell bounds (sections 7.1 and 7.4).

An input names them in attributes. They are copied like coordinates, and the output gets such attributes again.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from .coordinate_variable import Bounds, GridMapping, Variable, auxiliary_names, omitted_on_error, plain_value
from .storable import storable

BOUNDS_ATTRIBUTES = ("bounds", "climatology")

_HORIZONTAL_NAMES = re.compile(r"(grid_)?(latitude|longitude)|projection_[xy](_angular)?_coordinate")
_HORIZONTAL_UNITS = re.compile(r"degrees?_?(north|east|N|E)")
# CF requires the first of a grid mapping. Some programs write only the second.
_MAPPING_MARKS = ("grid_mapping_name", "crs_wkt")
# These do not define the projection. GDAL's GeoTransform is the corner of a file, so the first part's holds for all.
_DESCRIPTIONS = ("long_name", "comment", "history", "GeoTransform")


def with_grid_mappings(
    coordinates: Mapping[str, Variable],
    attribute: object,
    last_dimensions: Sequence[str],
    attributes_of: Callable[[str], Mapping[str, Any] | None],
) -> dict[str, Variable]:
    """Return the ``coordinates`` of an array, and those of its grid mappings that apply to them.

    ``attribute`` is its ``grid_mapping``. ``attributes_of`` returns the attributes of a variable, or None if there is
    none. If no coordinate is marked as horizontal, a mapping applies to the ``last_dimensions``, if there are any.
    """
    variables = dict(coordinates)
    listed_by_reference = parse_grid_mapping(str(plain_value(attribute))) or _unnamed_mapping(coordinates)
    for reference, listed in listed_by_reference.items():
        names = tuple(name for name in map(posixpath.basename, listed) if name in coordinates)
        if listed:
            dimensions = _dimensions_of(coordinates[name] for name in names)
            applies = bool(names)
        else:
            horizontal = [coordinate for coordinate in coordinates.values() if _is_horizontal(coordinate)]
            dimensions = _dimensions_of(horizontal) if horizontal else tuple(dict.fromkeys(last_dimensions))
            applies = bool(horizontal or last_dimensions)
        if not applies:
            continue
        name = posixpath.basename(reference)
        role = GridMapping(dimensions, names, is_coordinate=name in coordinates)
        with omitted_on_error(name, role):
            variable = coordinates.get(name) or _container(name, attributes_of(reference))
            if variable is not None:
                variables[name] = replace(variable, role=role)
    return variables


def _dimensions_of(variables: Iterable[Variable]) -> tuple[str, ...]:
    """Return each dimension of the ``variables`` once, in order."""
    return tuple(dict.fromkeys(dimension for variable in variables for dimension in variable.dimensions))


def parse_grid_mapping(text: str) -> dict[str, list[str]]:
    """Return the variables that the attribute ``grid_mapping`` names, each with the coordinates that it lists for it.

    >>> parse_grid_mapping("crs"), parse_grid_mapping("osgb: x y wgs84: lat lon")
    ({'crs': []}, {'osgb': ['x', 'y'], 'wgs84': ['lat', 'lon']})
    """
    if ":" not in text:
        return {text.strip(): []} if text.strip() else {}
    _, *pieces = re.split(r"([^\s:]+)\s*:", text)
    return {name: listed.split() for name, listed in zip(pieces[::2], pieces[1::2], strict=True)}


def _unnamed_mapping(coordinates: Mapping[str, Variable]) -> dict[str, list[str]]:
    """Find the one grid mapping among the ``coordinates``. Arithmetic in xarray keeps it, but drops the attribute."""
    names = [name for name, own in coordinates.items() if any(mark in own.attributes for mark in _MAPPING_MARKS)]
    return {names[0]: []} if len(names) == 1 else {}


def _is_horizontal(coordinate: Variable) -> bool:
    if coordinate.role is not None:
        return False
    attributes = coordinate.attributes
    has_axis = str(attributes.get("axis")) in ("X", "Y")
    has_name = _HORIZONTAL_NAMES.fullmatch(str(attributes.get("standard_name"))) is not None
    has_units = _HORIZONTAL_UNITS.fullmatch(str(attributes.get("units"))) is not None
    return has_axis or has_name or has_units


def _container(name: str, attributes: Mapping[str, Any] | None) -> Variable | None:
    """Return a variable that only holds ``attributes``. The value of a grid mapping means nothing."""
    if attributes is None:
        return None
    zero = np.zeros((), np.int32)
    return storable(Variable(name, (), (), zero.dtype, attributes, lambda key: zero, 1), {})


def is_same_projection(first: Variable, second: Variable) -> bool:
    """Whether two grid mappings have the same parameters. One file may hold them in single precision."""
    for name in (first.attributes.keys() | second.attributes.keys()) - set(_DESCRIPTIONS):
        own = np.asarray(first.attributes.get(name))
        other = np.asarray(second.attributes.get(name))
        if own.shape != other.shape:
            return False
        are_numbers = own.dtype.kind in "iuf" and other.dtype.kind in "iuf"
        if are_numbers and np.float32 in (own.dtype, other.dtype):
            own = own.astype(np.float32)
            other = other.astype(np.float32)
        if own.tolist() != other.tolist():
            return False
    return True


def link_attributes(
    written: Sequence[Variable], dimensions_by_result: Mapping[str, Sequence[str]]
) -> dict[str, dict[str, str]]:
    """Return the attributes that name ``written`` variables, for each of these and for each result in their file."""
    links: dict[str, dict[str, str]] = {variable.name: {} for variable in written}
    for variable in written:
        if isinstance(variable.role, Bounds) and variable.role.coordinate in links:
            links[variable.role.coordinate][variable.role.attribute] = variable.name
    coordinates = {variable.name: variable.dimensions for variable in written if variable.is_coordinate}
    for name, dimensions in dimensions_by_result.items():
        attributes = {
            "coordinates": auxiliary_names(coordinates, dimensions),
            "grid_mapping": _grid_mapping_attribute(written, dimensions),
        }
        links[name] = {attribute: text for attribute, text in attributes.items() if text}
    return links


def root_attributes(
    dimensions_by_name: Mapping[str, Sequence[str]], result_attributes: Iterable[Mapping[str, Any]]
) -> dict[str, str]:
    """Return the attribute of a file that marks its copied variables as coordinates, unless something else does.

    These are cell bounds and grid mappings, which xarray would take for data. It lists such coordinates in the same
    way. Among the ``coordinates`` of a result, CF does not allow bounds, and CDO warns of grid mappings.

    >>> root_attributes({"time": ["time"], "height": [], "crs": []}, [{"coordinates": "height"}])
    {'coordinates': 'crs'}
    """
    listed = {name for own in result_attributes for name in str(plain_value(own.get("coordinates", ""))).split()}
    unmarked = [name for name, own in dimensions_by_name.items() if name not in listed and name not in own]
    return {"coordinates": " ".join(sorted(unmarked))} if unmarked else {}


def _grid_mapping_attribute(written: Sequence[Variable], dimensions: Sequence[str]) -> str:
    """Return the attribute ``grid_mapping`` of a result; "" if it has none, or if its inputs contradict each other."""
    own = {variable.name: variable for variable in written if set(variable.axes) <= set(dimensions)}
    of_grid = []  # the mappings that list no coordinates, and so apply to the whole grid
    entries = []  # the others, in the form "crs: x y"
    for variable in own.values():
        if not isinstance(variable.role, GridMapping):
            continue
        listed = [name for name in variable.role.coordinates if name in own]
        if listed:
            entries.append(f"{variable.name}: {' '.join(listed)}")
        elif not variable.role.coordinates:
            of_grid.append(variable)
    if entries:
        return " ".join(entries)
    if of_grid and all(is_same_projection(of_grid[0], other) for other in of_grid[1:]):
        return of_grid[0].name
    return ""
