"""Names of dimensions, such as "time", which xarray, netCDF, Zarr and HDF5 have. Results keep those of the queries."""

from __future__ import annotations

import re
import sys
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from ...scoring.ranges import Range
from ..base.layout import Layout
from ..base.output_names import RESERVED_NAMES, is_storable_name
from ..coordinates.file_variables import file_variable
from ..coordinates.stored_labels import StoredLabels, UnreadableLabelsError, as_labels, labels_of_variable
from ..libraries.dask_arrays import dask_array_in, loaded
from ..libraries.sliced import is_frame
from ..lookup.inspection import opened
from ..metadata.conventions import library_of
from ..metadata.dataset_names import name_in_file
from ..metadata.views import viewed_dataset
from ..opening.adapters import is_dataset
from ..opening.disk_array import DiskArray
from ..sources.source import TokenSource
from ..sources.stored_array import HDF5_KINDS
from ..zarr import store as zarr_store

# Names that xarray and netCDF give to unnamed dimensions: equal ones need not be the same axis.
_GENERATED = re.compile(r"(phony_)?dim_\d+")
# A longer coordinate without an index is not loaded, because it would take memory outside the budget.
MAX_LOADED_LABELS = 1 << 20
# It is read in blocks of this many labels, because each read of a lazy array has a fixed cost.
BLOCK_LABELS = 1 << 16


class CoordinateLabels(StoredLabels):
    """The labels of a coordinate of xarray that is too long or unfit for a pandas index. They reorder nothing."""

    def __init__(self, coordinate: Any) -> None:
        self._coordinate = coordinate
        lazy = dask_array_in(coordinate)
        self.place = f"coordinate {id(coordinate)}" if lazy is None else lazy.name
        self.dimension = coordinate.dims[0]
        self._block: tuple[Range, np.ndarray] | None = None

    def __len__(self) -> int:
        return len(self._coordinate)

    def __getitem__(self, part: slice) -> np.ndarray:
        start, stop, _ = part.indices(len(self))
        block = self._block
        if block is None or start < block[0].start or stop > block[0].stop:
            block = self._read(Range(start, min(len(self), max(stop, start + BLOCK_LABELS))))
            self._block = block
        indices, labels = block
        return labels[start - indices.start : stop - indices.start]

    def _read(self, indices: Range) -> tuple[Range, np.ndarray]:
        try:
            labels = np.asarray(loaded(self._coordinate[indices.slice]).values)
        except Exception as error:  # a lazy array may run any code
            raise UnreadableLabelsError(f"the coordinate {self.dimension!r} cannot be read: {error!r}") from error
        return indices, as_labels(labels, {}) if labels.dtype.kind in "SU" else labels

    @property
    def reordering_advice(self) -> str:
        by_label = f"To pair them by label, give the coordinate an index, with set_xindex({self.dimension!r})."
        return f"{by_label} To pair them by position, pass .values."


def dimension_names(array: Any) -> tuple[Any, ...] | None:
    """Return the names of the dimensions of ``array``; None unless it has one for each."""
    if isinstance(array, DiskArray):
        return array.stored.dimensions
    if is_frame(array) or not hasattr(array, "shape"):
        return None
    dataset = viewed_dataset(array)
    if dataset is not None and not array.dtype.shape:
        array = dataset
    if is_dataset(array):
        from ..h5.stored import dimensions

        return dimensions(array)
    if library_of(array) == "zarr":
        return zarr_store.dimensions(array)
    # xarray has ``dims``; netCDF4 and h5netcdf have ``dimensions``.
    names = getattr(array, "dims", None) or getattr(array, "dimensions", None)
    return names if isinstance(names, tuple) and len(names) == len(array.shape) else None


def own_dimensions(array: Any) -> tuple[Any, ...] | None:
    """Like ``dimension_names``, but a coordinate in HDF5, such as "data.nc:/time", names its own dimension."""
    names = dimension_names(array)
    if names is not None:
        return names
    if isinstance(array, DiskArray) and array.ndim == 1:
        stored = array.first_part().stored
        if stored.kind in HDF5_KINDS:
            from ..h5.links import encoded

            with opened(stored.path, array.locking) as file:
                return own_dimensions(file[encoded(stored.name)])
    if is_dataset(array) and array.ndim == 1 and array.is_scale:
        from ..h5.links import decoded

        path = name_in_file(array)
        if path:
            return (decoded(path).rpartition("/")[2],)
    return None


def is_generated(name: Any) -> bool:
    """Whether xarray or netCDF made up the name of this dimension."""
    return bool(_GENERATED.match(str(name)))


def indexes_of(array: Any) -> list[Any]:
    """Return the labels of each axis of an xarray or pandas array; an empty list for other arrays."""
    if library_of(array) == "xarray" and hasattr(type(array), "xindexes"):
        return [_labels_of(array, name) for name in dimension_names(array) or ()]
    return list(array.axes) if is_frame(array) else []


def pandas_index(array: Any, dimension: Any) -> Any:
    """Return the pandas index of a dimension of a DataArray; None if it has no index, or one of another kind."""
    index = array.xindexes.get(dimension)
    if index is None:
        return None
    try:
        return index.to_pandas_index()
    except TypeError:
        return None


def _labels_of(array: Any, dimension: Any) -> Any:
    """Return the labels of a dimension of a DataArray, from its index or else its coordinate; None if it has none."""
    index = pandas_index(array, dimension)
    if index is not None:
        return index
    coordinate = array.coords.variables.get(dimension)
    if coordinate is None or coordinate.dims != (dimension,):
        return None
    if len(coordinate) > MAX_LOADED_LABELS:
        return CoordinateLabels(coordinate)
    try:
        index = loaded(coordinate).to_index().to_flat_index()
        if index.dtype == object:
            hash(tuple(index))  # labels must be hashable to be matched
    except Exception:  # noqa: BLE001 - labels may be any objects, and must not end a call that needs none
        return CoordinateLabels(coordinate)
    return index


def stored_labels_of(array: Any) -> list[StoredLabels | None]:
    """Return the labels that the files of ``array`` have for each axis; an empty list if it is in no such file.

    Parts are joined in the present layout of ``array``.
    """
    if isinstance(array, DiskArray):
        return array.labels()
    variable = file_variable(array)
    if variable is None:
        return []
    return labels_of_variable(variable, variable.shape if is_dataset(array) else tuple(array.shape))


def is_file_name(name: object) -> bool:
    """Whether a dimension or a coordinate can have this name. It becomes a dataset, or a folder of a Zarr store."""
    return is_storable_name(name) and name not in RESERVED_NAMES


def file_dimensions(q: Any, v: Any, q_source: TokenSource, v_source: TokenSource) -> tuple[str, ...]:
    """Return the names of dimensions that an HDF5 file stores for a result: those of ``result_dimensions``.

    HDF5 stores each name as a dataset beside /out and /lse. If any name is unfit for that, no names are returned.
    """
    names = result_dimensions(q, v, q_source, v_source) or ()
    return names if all(map(is_file_name, names)) and len(set(names)) == len(names) else ()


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
        labels = _labels_of(owner, dimension)
        result_labels = _labels_of(result, dimension)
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
    return dict(zip(source.layout.name, own_dimensions(array) or (), strict=False))
