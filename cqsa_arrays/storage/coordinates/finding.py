"""Find the coordinates of an input: those of a DataArray, or those that xarray would find in its files."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from ..disk_array import DiskArray
from ..libraries.sliced import NETCDF_LOCK, chunks_of, read_errors, read_slice
from ..metadata.conventions import library_of, owner_of_attributes
from ..metadata.dimensions import dimension_names, own_dimensions
from ..metadata.encoding import encoding_of
from ..metadata.file_coordinates import LEVELS
from ..metadata.placeholders import is_placeholder
from ..opening.adapters import is_dataset
from ..opening.inspection import Locking, opened
from ..stored_array import JOINED, StoredArray
from ..zarr import store as zarr_store
from .joining import joined_coordinates
from .storable import plain_value, storable
from .variable import BLOCK_OBJECTS, Key, UnfitCoordinateError, Variable, block_elements, blocks_of, omitted_on_error

# A coordinate of at most this many numbers is kept in memory, so that each of many parts is not opened again for it.
MAX_KEPT_NUMBERS = 128

Lengths = Mapping[str, int]
"""The dimensions whose coordinates are wanted, with their lengths."""


class _Node(NamedTuple):
    """An open ``array`` of a file, and how to open it again."""

    array: Any
    reopen: Callable[[], AbstractContextManager[Any]]


def coordinates_of(array: Any, wanted: Lengths) -> dict[str, Variable]:
    """Return the coordinates of ``array`` that have only ``wanted`` dimensions, or none, by name.

    Warns of those that cannot be stored. ``array`` must be in the layout in which it is read.
    """
    library = library_of(array)
    if library == "xarray":
        return _of_data_array(array, wanted)
    if isinstance(array, DiskArray):
        return _of_stored(array.stored, array.locking, wanted)
    names = own_dimensions(array) or ()
    if library == "h5netcdf":
        return _of_dataset(array._h5ds, names, wanted, None)
    if library == "h5py":
        return _of_dataset(owner_of_attributes(array), names, wanted, None)
    if library == "zarr" and hasattr(array.store, "root"):
        file = os.path.abspath(os.path.join(array.store.root, array.path, "zarr.json"))
        return _of_file(array, names, wanted, partial(_zarr_node, file, ""))
    if library == "netCDF4":
        with NETCDF_LOCK:
            return _of_file(array, names, wanted, partial(_netcdf_node, array.group()))
    return {}


def _of_data_array(array: Any, wanted: Lengths) -> dict[str, Variable]:
    variables = {}
    for name, coordinate in getattr(array, "coords", {}).items():
        values = coordinate.variable
        # A file has no MultiIndex, but each of its levels is a coordinate too.
        if not _fits(values.dims, values.shape, wanted) or getattr(values, "level_names", None):
            continue
        with omitted_on_error(name):
            read = partial(_read_labels, coordinate, str(name))
            dtype = read((slice(0, 1),) * values.ndim).dtype
            if not isinstance(values.dtype, np.dtype):  # a type of pandas gives another one where labels are missing
                dtype = np.result_type(*{read(key).dtype for key in blocks_of(values.shape, BLOCK_OBJECTS)})
            elements = block_elements(dtype, chunks_of(values) if values.chunks else None)
            variable = Variable(name, values.dims, values.shape, dtype, values.attrs, read, elements)
            variables[name] = storable(variable, values.encoding)
    return variables


def _read_labels(coordinate: Any, name: str, key: Key) -> np.ndarray:
    values = coordinate.variable
    with read_errors(name, key):
        if getattr(values.dtype, "tz", None) is not None and values.ndim == 1:  # files have no time zones
            return np.asarray(values[key].to_index().tz_convert(None))
        block = np.asarray(values[key].values)
    return _decoded(block, coordinate, name) if block.dtype.kind in "iuf" else block


def _fits(dimensions: tuple[Any, ...], shape: tuple[int, ...], wanted: Lengths) -> bool:
    return tuple(map(wanted.get, dimensions)) == tuple(shape) and len(set(dimensions)) == len(dimensions)


def _of_stored(stored: StoredArray, locking: Locking, wanted: Lengths) -> dict[str, Variable]:
    names = own_dimensions(DiskArray(stored, locking))
    if names is None:
        return {}
    if stored.kind == JOINED:
        tokens = names[stored.layout.name.index("n")]
        return joined_coordinates(_of_parts(stored, tokens, locking, wanted), tokens)
    if stored.kind in zarr_store.KINDS:
        array = zarr_store.open_array(stored.path, stored.name, stored.label)
        return _of_file(array, names, wanted, partial(_zarr_node, stored.path, stored.name))
    with _opened_dataset(stored.path, stored.name, locking) as dataset:
        return _of_dataset(dataset, names, wanted, partial(_opened_dataset, stored.path, locking=locking))


def _of_parts(
    stored: StoredArray, tokens: str, locking: Locking, wanted: Lengths
) -> Iterator[tuple[str, dict[str, Variable]]]:
    for part in stored.parts:
        length = stored.part_tokens(part)
        if length:
            yield part.place, _of_stored(part, locking, {**wanted, tokens: length} if tokens in wanted else wanted)


@contextmanager
def _opened_dataset(path: str, name: str, locking: Locking) -> Iterator[Any]:
    with opened(path, locking) as file:
        from ..h5.links import encoded

        yield file[encoded(name)]


def _last_name(dataset: Any) -> str:
    from ..h5.links import decoded

    return decoded(dataset.name).rpartition("/")[2]


def _of_dataset(
    dataset: Any, names: tuple[str, ...], wanted: Lengths, reopen: Callable[[str], AbstractContextManager[Any]] | None
) -> dict[str, Variable]:
    """Return the coordinates of an h5py data set. Without a way to ``reopen`` them by name, its file stays open."""
    import h5py

    from ..h5.links import decoded

    scales = [axis[0] for axis in dataset.dims if len(axis)] if "DIMENSION_LIST" in dataset.attrs else [dataset]
    scale_by_name = {_last_name(scale): scale for scale in scales if scale.name}

    def find(name: str) -> _Node | None:
        node = scale_by_name.get(name)
        if node is None and "/" not in name and isinstance(dataset.parent.get(name, getlink=True), h5py.HardLink):
            node = dataset.parent[name]
        if node is None or not is_dataset(node) or is_placeholder(node):
            return None
        if node.external or node.is_virtual:  # HDF5 would open other files, and fill in for those that are missing
            raise UnfitCoordinateError("its labels are in other files")
        return _Node(node, partial(nullcontext, node) if reopen is None else partial(reopen, decoded(node.name)))

    return _of_file(dataset, names, wanted, find)


def _zarr_node(file: str, array_name: str, name: str) -> _Node | None:
    place = zarr_store.sibling(file, array_name, name)
    if place is None:
        return None
    return _Node(zarr_store.open_array(*place, name), lambda: nullcontext(zarr_store.open_array(*place, name)))


def _netcdf_node(group: Any, name: str) -> _Node | None:
    if name in group.variables:
        return _Node(group.variables[name], partial(nullcontext, group.variables[name]))
    return None if group.parent is None else _netcdf_node(group.parent, name)


def _attributes(array: Any) -> Mapping[str, Any]:
    return array.__dict__ if library_of(array) == "netCDF4" else array.attrs


def _of_file(
    array: Any, dimensions: tuple[str, ...], wanted: Lengths, find: Callable[[str], _Node | None]
) -> dict[str, Variable]:
    """Return the variables that have the name of a dimension, or that the attribute ``coordinates`` lists."""
    listed = str(plain_value(_attributes(array).get("coordinates", "")))
    variables = {}
    for name in dict.fromkeys([*(name for name in dimensions if name in wanted), *listed.split()]):
        with omitted_on_error(name), read_errors(name, ...):
            node = find(name)
            variable = None if node is None else _variable(name, node, dimensions, wanted)
            if variable is not None:
                variables[name] = variable
    return variables


def _variable(name: str, node: _Node, owner_dimensions: tuple[str, ...], wanted: Lengths) -> Variable | None:
    """Return the coordinate in ``node``; None if it has other dimensions than the ``wanted`` ones."""
    shape = tuple(node.array.shape)
    dimensions = dimension_names(node.array) or (name, "")[: len(shape)]  # a scale of HDF5 has no scales
    # netCDF stores a text of a fixed length as characters along a further dimension.
    has_characters = node.array.dtype == "S1" and bool(shape) and dimensions[-1] not in owner_dimensions
    if has_characters:
        dimensions = dimensions[:-1]
        shape = shape[:-1]
    if not _fits(dimensions, shape, wanted) or LEVELS in _attributes(node.array):  # the copy of a MultiIndex
        return None
    reopen = node.reopen
    kept: Any = None
    if np.dtype(node.array.dtype).kind in "iuf" and math.prod(shape) <= MAX_KEPT_NUMBERS:
        kept = _read_stored(node.array, name, (slice(None),) * len(shape), has_characters)

    def read(key: Key) -> np.ndarray:
        if kept is not None:
            return kept[(*key, ...)]
        with reopen() as array:
            return _read_stored(array, name, key, has_characters)

    sample = _read_stored(node.array, name, (slice(0, 1),) * len(shape), has_characters) if kept is None else kept
    dtype = sample.dtype
    elements = block_elements(dtype, chunks_of(node.array))
    return storable(Variable(name, dimensions, shape, dtype, _attributes(node.array), read, elements), {})


def _read_stored(array: Any, name: str, key: Key, has_characters: bool) -> np.ndarray:
    """Return a block of labels, unpacked."""
    is_numeric = np.dtype(array.dtype).kind in "iuf"
    with read_errors(name, key), NETCDF_LOCK:
        if is_numeric and library_of(array) == "netCDF4":
            return read_slice(array, key, name)
        block = np.asarray(array[(*key, ...)])
    if has_characters and block.ndim > len(key):
        return np.ascontiguousarray(block).view(f"S{block.shape[-1]}")[..., 0]
    if not is_numeric:
        return block if has_characters or block.dtype.kind in "bmM" else block.astype(object)
    return _decoded(block, array, name)


def _decoded(block: np.ndarray, array: Any, name: str) -> np.ndarray:
    """Apply the encoding of ``array``. Valid ranges are ignored, as by xarray: they would hide no element."""
    encoding = encoding_of(array, block.dtype, name)
    return block if encoding is None else replace(encoding, limits=()).decoded(block, name)
