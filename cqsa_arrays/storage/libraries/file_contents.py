"""Tell whether a file holds more arrays than a call reads from it."""

from __future__ import annotations

import os
import posixpath
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from ...scoring.ranges import Range
from .. import flat
from ..coordinates.attached import BOUNDS_ATTRIBUTES
from ..coordinates.variable import plain_value
from ..opening.inspection import opened
from ..zarr import store as zarr_store
from .places import FileBytes, FileRegion, place_of_array

# By these attributes, netCDF names the variables that only describe others.
_NAMING_ATTRIBUTES = ("coordinates", "grid_mapping", *BOUNDS_ATTRIBUTES)


def other_arrays(path: str, places: Sequence[FileRegion]) -> list[str]:
    """Return the names of the arrays of a file or a Zarr store that lie in none of the ``places``.

    Coordinates, bounds and grid mappings do not count. Raises StorageError if the file cannot be listed.
    """
    names = []
    for name, place in _arrays_in(path):
        if place is None or not any(map(place.overlaps, places)):
            names.append(name)
    return names


def _arrays_in(path: str) -> Iterator[tuple[str, FileRegion | None]]:
    """Yield the name and the place of each array. A link to another file and a damaged dataset have no place."""
    header = flat.flat_file(path)
    if header is not None:
        for name, array in header.arrays.items():
            span = Range(array.offset, array.offset + array.nbytes)
            yield name, FileRegion(path, elements=FileBytes.of_range(span))
    elif os.path.isdir(path):
        for name in zarr_store.names(path) or ():
            yield name, FileRegion(os.path.join(path, name))
    else:
        yield from _hdf5_arrays(path)


def _hdf5_arrays(path: str) -> Iterator[tuple[str, FileRegion | None]]:
    with opened(path, locking=False) as file:  # the library that reads the input may hold the lock
        import h5py

        from ..h5.links import datasets, storage_errors

        with storage_errors(path):
            nodes = dict(datasets(file))
            describing_names = _names_in(file.attrs)  # xarray lists the coordinates of no variable here
            for node in nodes.values():
                if isinstance(node, h5py.Dataset):
                    describing_names |= _names_in(node.attrs)
            for name, node in nodes.items():
                if not isinstance(node, h5py.Dataset):
                    yield name, None
                elif not node.is_scale and posixpath.basename(name) not in describing_names:
                    yield name, place_of_array(node)


def _names_in(attributes: Mapping[str, Any]) -> set[str]:
    """Return the names of the variables to which these attributes refer, without their groups."""
    references = []
    for attribute in _NAMING_ATTRIBUTES:
        for text in np.ravel(attributes.get(attribute, ())):
            references += str(plain_value(text)).split()
    return {posixpath.basename(reference).removesuffix(":") for reference in references}  # as in "crs: x y"
