"""Find the coordinates of an input: those of a DataArray, or those that xarray would find in its files."""

from __future__ import annotations

import posixpath
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from ..coordinates.file_variables import FileVariable, file_variable, opened_variable
from ..coordinates.joining import joined_coordinates
from ..coordinates.reading import Coordinates
from ..coordinates.stored_labels import LEVELS
from ..kinds.describe import describe_argument
from ..libraries.chunk_shapes import chunks_of
from ..libraries.dask_arrays import loaded
from ..libraries.sliced import read_errors
from ..lookup.inspection import Locking
from ..metadata.attached import BOUNDS_ATTRIBUTES, with_grid_mappings
from ..metadata.conventions import joined_variables, library_of
from ..metadata.coordinate_variable import (
    BLOCK_OBJECTS,
    Bounds,
    Key,
    UnfitCoordinateError,
    Variable,
    block_elements,
    blocks_of,
    omitted_on_error,
    plain_value,
    without_masks,
)
from ..metadata.encoding import encoding_of
from ..metadata.storable import storable, with_readable_gaps
from ..metadata.valid_range import limit_attributes, xarray_limits
from ..opening.disk_array import DiskArray
from ..sources.stored_array import JOINED, StoredArray

Lengths = Mapping[str, int]
"""The dimensions whose coordinates are wanted, with their lengths."""


def coordinates_of(array: Any, wanted: Lengths) -> dict[str, Variable]:
    """Return the coordinates of ``array`` that have only ``wanted`` dimensions, or none, by name.

    Their cell bounds and grid mappings are among them. Warns of those that cannot be stored. ``array`` must be in the
    layout in which it is read.
    """
    variables = {}
    for name, variable in _of_array(array, wanted).items():
        with omitted_on_error(name, variable.role):
            variables[name] = _with_valid_range(with_readable_gaps(variable))
    return {
        name: variable
        for name, variable in variables.items()
        if not isinstance(variable.role, Bounds) or variable.role.coordinate in variables
    }


def _with_valid_range(variable: Variable) -> Variable:
    """State the limits of ``variable`` in its attributes, now that it has its final type and unit."""
    return replace(variable, attributes={**variable.attributes, **limit_attributes(variable.limits, variable.dtype)})


def _of_array(array: Any, wanted: Lengths) -> dict[str, Variable]:
    library = library_of(array)
    if library == "xarray":
        return _of_data_array(array, wanted)
    if isinstance(array, DiskArray):
        return _of_stored(array.stored, array.locking, wanted)
    if library == "netCDF4" and len(joined_variables(array)) > 1:
        return _of_joined_variables(joined_variables(array), array.dimensions[0], wanted)
    owner = file_variable(array)
    return {} if owner is None else _of_file(owner, owner.shape, wanted)


def _of_data_array(array: Any, wanted: Lengths) -> dict[str, Variable]:
    variables = {}
    for name, coordinate in getattr(array, "coords", {}).items():
        values = coordinate.variable
        # A file has no MultiIndex, but each of its levels is a coordinate too.
        if not _fits(values.dims, values.shape, wanted) or getattr(values, "level_names", None):
            continue
        with omitted_on_error(name):
            read = partial(_read_labels, _sliceable(coordinate), str(name))
            dtype = read((slice(0, 1),) * values.ndim).dtype
            if not isinstance(values.dtype, np.dtype):  # a type of pandas gives another one where labels are missing
                dtype = np.result_type(*{read(key).dtype for key in blocks_of(values.shape, BLOCK_OBJECTS)})
            elements = block_elements(dtype, chunks_of(values) if values.chunks else None)
            limits = xarray_limits(values)
            variable = Variable(name, values.dims, values.shape, dtype, values.attrs, read, elements, limits=limits)
            variables[name] = storable(without_masks(variable), values.encoding)
    if not hasattr(array, "coords"):
        return variables
    attribute = array.encoding.get("grid_mapping", array.attrs.get("grid_mapping", ""))
    return with_grid_mappings(variables, attribute, _last_two(array.dims, wanted), partial(_attributes_in, array))


def _attributes_in(array: Any, name: str) -> Mapping[str, Any]:
    if name not in array.coords:
        raise UnfitCoordinateError('the DataArray does not have it. Open its file with decode_coords="all"')
    return array.coords[name].attrs


def _last_two(dimensions: Sequence[str], wanted: Lengths) -> Sequence[str]:
    """Return the dimensions that are horizontal in the order that CF recommends; none unless both are wanted."""
    last_two = dimensions[-2:]
    return last_two if all(name in wanted for name in last_two) else ()


def _sliceable(coordinate: Any) -> Any:
    """Return ``coordinate`` with objects in place of the strings of pandas 3, which xarray cannot slice."""
    if type(coordinate.dtype).__name__ != "StringDtype":
        return coordinate
    return coordinate.copy(data=coordinate.values)


def _read_labels(coordinate: Any, name: str, key: Key) -> np.ndarray:
    values = coordinate.variable
    with read_errors(name, key):
        if getattr(values.dtype, "tz", None) is not None and values.ndim == 1:  # files have no time zones
            return np.asarray(values[key].to_index().tz_convert(None))
        block = np.asarray(loaded(values[key]).values)
    encoding = encoding_of(coordinate, block.dtype, name) if block.dtype.kind in "iuf" else None
    return block if encoding is None else encoding.with_gaps(block)


def _fits(dimensions: tuple[Any, ...], shape: tuple[int, ...], wanted: Lengths) -> bool:
    return tuple(map(wanted.get, dimensions)) == tuple(shape) and len(set(dimensions)) == len(dimensions)


def _of_stored(stored: StoredArray, locking: Locking, wanted: Lengths) -> dict[str, Variable]:
    names = describe_argument(DiskArray(stored, locking)).own_dimensions
    if names is None:
        return {}
    if stored.kind == JOINED:
        tokens = names[stored.layout.name.index("n")]
        return joined_coordinates(_of_parts(stored, tokens, locking, wanted), tokens)
    with opened_variable(stored, locking) as owner:
        return _of_file(owner, stored.as_stored.shape, wanted)


def _of_parts(
    stored: StoredArray, tokens: str, locking: Locking, wanted: Lengths
) -> Iterator[tuple[str, dict[str, Variable]]]:
    for part in stored.parts:
        length = stored.part_tokens(part)
        if length:
            yield part.place, _of_stored(part, locking, _with_length(wanted, tokens, length))


def _of_joined_variables(variables: list[Any], records: str, wanted: Lengths) -> dict[str, Variable]:
    """Return the coordinates of a variable of netCDF4.MFDataset, whose files are joined along ``records``."""
    parts = []
    for owner in filter(None, map(file_variable, variables)):
        shape = owner.shape
        if shape[0]:
            parts.append((owner.file, _of_file(owner, shape, _with_length(wanted, records, shape[0]))))
    return joined_coordinates(parts, records)


def _with_length(wanted: Lengths, dimension: str, length: int) -> Lengths:
    return {**wanted, dimension: length} if dimension in wanted else wanted


def _of_file(owner: FileVariable, shape: tuple[int, ...], wanted: Lengths) -> dict[str, Variable]:
    coordinates = Coordinates(owner, shape)
    dimensions = [dimension.name for dimension in coordinates.dimensions]
    unwanted = set(dimensions) - wanted.keys()
    variables: dict[str, Variable] = {}
    bounds: dict[str, Variable] = {}
    for reference in coordinates.references():
        name = posixpath.basename(reference)
        if reference in unwanted:
            continue
        with omitted_on_error(name):
            variable = coordinates.read(reference)
            if variable is None or not _fits(variable.dimensions, variable.shape, wanted):
                continue
            if name in variables and variables[name].place != variable.place:
                raise UnfitCoordinateError(f"{reference} has the name of a coordinate in another group")
            if LEVELS not in variable.attributes:  # the copy of a MultiIndex
                variables[name] = storable(without_masks(variable), {})
                bounds |= _bounds_of(variable, coordinates)
    attribute = coordinates.attributes.get("grid_mapping", "")
    return with_grid_mappings(variables | bounds, attribute, _last_two(dimensions, wanted), coordinates.attributes_of)


def _bounds_of(coordinate: Variable, coordinates: Coordinates) -> dict[str, Variable]:
    """Return the cell bounds of ``coordinate`` by name, if it has any."""
    variables = {}
    for attribute in BOUNDS_ATTRIBUTES:
        reference = str(plain_value(coordinate.attributes.get(attribute, ""))).strip()
        role = Bounds(coordinate.name, attribute)
        with omitted_on_error(reference, role):
            bounds = coordinates.read_bounds(coordinate, reference) if reference else None
            if bounds is not None:
                variables[bounds.name] = replace(storable(without_masks(bounds), {}), role=role)
    return variables
