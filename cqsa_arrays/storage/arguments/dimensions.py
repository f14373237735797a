"""Names of dimensions, such as "time", which xarray, netCDF, Zarr and HDF5 have. Results keep those of the queries."""

from __future__ import annotations

import re
import sys
from collections.abc import Mapping, Sequence
from typing import Any

from ..base.layout import Layout
from ..base.output_names import RESERVED_NAMES, is_storable_name
from ..kinds.describe import describe_argument
from ..kinds.labelled import labels_of_dimension
from ..libraries.dask_arrays import dask_array_in, loaded
from ..sources.source import TokenSource

# Names that xarray and netCDF give to unnamed dimensions: equal ones need not be the same axis.
_GENERATED = re.compile(r"(phony_)?dim_\d+")


def is_generated(name: Any) -> bool:
    """Whether xarray or netCDF made up the name of this dimension."""
    return bool(_GENERATED.match(str(name)))


def is_file_name(name: object) -> bool:
    """Whether a dimension or a coordinate can have this name. It becomes a dataset, or a folder of a Zarr store."""
    return is_storable_name(name) and name not in RESERVED_NAMES


def result_dimensions(q: Any, v: Any, q_source: TokenSource, v_source: TokenSource) -> tuple[Any, ...] | None:
    """Return the names of the dimensions of a result of ``q`` and ``v``; None if ``q`` has no names.

    The last axis takes its name from ``v``, and the others from ``q``.
    """
    q_names = _name_by_axis(q, q_source)
    if not q_names:
        return None
    outer = [q_names.get(axis, f"axis_{axis}") for axis in q_source.layout.of_result.name[:-1]]
    last = _name_by_axis(v, v_source).get("d")
    if last is None or last in outer:
        last = q_names.get("d") if q_source.shape[3] == v_source.shape[3] else None
    return (*outer, "value_dim" if last is None else last)


def with_dimensions(array: Any, q: Any, v: Any, q_source: TokenSource, v_source: TokenSource) -> Any:
    """Return ``array``, a result of ``q`` and ``v``, as an xarray.DataArray if ``q`` is one; otherwise unchanged.

    It has the dimensions of ``q`` and the last one of ``v``, and the coordinates of both that apply to them.
    """
    xarray = sys.modules.get("xarray")
    if xarray is None or not isinstance(q, xarray.DataArray):
        return array
    names = result_dimensions(q, v, q_source, v_source)
    assert names is not None
    last_axis_owner = v if _name_by_axis(v, v_source).get("d") == names[-1] else q
    if (names, array.shape) == (q.dims, q.shape) and _has_indexes_of(q, last_axis_owner):
        result = q.copy(deep=False, data=array)  # several times faster than building the indexes again
        result.name = None
        result.attrs = {}
        result.encoding = {}
        return result
    coords = {key: coord for key, coord in q.coords.items() if set(coord.dims) <= set(names[:-1])}
    if isinstance(last_axis_owner, xarray.DataArray):
        coords |= {key: coord for key, coord in last_axis_owner.coords.items() if coord.dims == names[-1:]}
    result = data_array(array, coords, names)
    tokens = names[q_source.layout.of_result.name.index("n")]
    _add_spanning_coordinates(result, q, None)
    if isinstance(v, xarray.DataArray):
        _add_spanning_coordinates(result, v, tokens)
    return result


def _add_spanning_coordinates(result: Any, owner: Any, tokens: Any) -> None:
    """Give ``result`` the coordinates of ``owner`` that span its last axis and others, unless their labels differ.

    Only labels can show that the keys are the queries, so both must have labels on the dimension ``tokens``.
    """

    def is_shared(dimension: Any) -> bool:
        if owner.sizes[dimension] != result.sizes.get(dimension):
            return False
        labels = labels_of_dimension(owner, dimension)
        result_labels = labels_of_dimension(result, dimension)
        if all(hasattr(index, "equals") for index in (labels, result_labels)):
            return bool(labels.equals(result_labels))
        return bool(dimension != tokens)

    for name, coordinate in owner.coords.variables.items():
        is_spanning = coordinate.ndim > 1 and result.dims[-1] in coordinate.dims
        is_new = name not in result.dims and name not in result.coords
        if is_spanning and is_new and all(map(is_shared, coordinate.dims)):
            result.coords[name] = coordinate


def _has_indexes_of(q: Any, last_axis_owner: Any) -> bool:
    """Whether both DataArrays have no coordinates but the indexes of their dimensions, with the same last one of ``q``.

    A result can share such coordinates with ``q``, because they are immutable.
    """
    if not type(q) is type(last_axis_owner) is sys.modules["xarray"].DataArray:
        return False
    for array in (q, last_axis_owner):
        if not set(array.coords) == set(array.xindexes) <= set(array.dims):
            return False
    own = q.coords.variables.get(q.dims[-1])
    other = last_axis_owner.coords.variables.get(q.dims[-1])
    if own is None or other is None:
        return own is other
    return own.dtype == other.dtype and own.identical(other) and own.encoding == other.encoding


def with_row_labels(array: Any, layout: Layout, q: Any, q_source: TokenSource, new_axes: dict[str, str]) -> Any:
    """Like ``with_dimensions``, for a result in ``layout`` whose ``new_axes`` have these names, and no coordinates."""
    xarray = sys.modules.get("xarray")
    if xarray is None or not isinstance(q, xarray.DataArray):
        return array
    kept = {axis: name for axis, name in _name_by_axis(q, q_source).items() if axis not in new_axes}
    names = {axis: name for axis, name in new_axes.items() if name not in kept.values()} | kept
    # Coordinates are kept only along axes of unchanged length: heads may have been repeated.
    lengths = dict(zip(layout.name, array.shape, strict=True))
    unchanged = {name for axis, name in kept.items() if q.sizes[name] == lengths[axis]}
    coords = {key: coord for key, coord in q.coords.items() if set(coord.dims) <= unchanged}
    dims = [names.get(axis, f"axis_{axis}") for axis in layout.name]
    # Drop scalar coordinates that have the name of a dimension.
    coords = {key: coord for key, coord in coords.items() if coord.dims or key not in dims}
    return data_array(array, coords, dims)


def data_array(array: Any, coordinates: Mapping[Any, Any], dimensions: Sequence[Any]) -> Any:
    """Return a result as a DataArray with these ``coordinates`` of its inputs."""
    coordinates = dict(coordinates)
    for name in coordinates.keys() & set(dimensions):
        if dask_array_in(coordinates[name]) is not None:  # to index it, xarray would compute it on Dask's threads
            coordinates[name] = loaded(coordinates[name].variable)
    return sys.modules["xarray"].DataArray(array, coordinates, dimensions)


def _name_by_axis(array: Any, source: TokenSource) -> dict[str, Any]:
    return dict(zip(source.layout.name, describe_argument(array).own_dimensions or (), strict=False))
