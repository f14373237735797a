"""Tell whether a file holds more arrays than a call reads from it."""

from __future__ import annotations

import os
import posixpath
from collections.abc import Collection, Generator, Iterator, Mapping, Sequence
from contextlib import closing
from typing import Any

import numpy as np

from ...scoring.ranges import Range
from .. import flat, h5
from ..kinds.hdf5 import Hdf5Dataset
from ..kinds.regions import FileBytes, FileRegion
from ..lookup.inspection import opened
from ..metadata.attached import BOUNDS_ATTRIBUTES
from ..metadata.coordinate_variable import plain_value
from ..metadata.placeholders import NAMESAKE_PREFIX
from ..zarr import store as zarr_store

# By these attributes, netCDF names the variables that only describe others.
_NAMING_ATTRIBUTES = ("coordinates", "grid_mapping", *BOUNDS_ATTRIBUTES)


def first_other_array(path: str, places: Sequence[FileRegion], results: Collection[str]) -> str | None:
    """Return the name of an array of a file or a Zarr store that lies in none of its ``places``; None if all do.

    Coordinates, bounds and grid mappings do not count, nor do the arrays at its root that ``results`` names. Raises
    StorageError if the file cannot be listed.
    """
    read_names = {place.name for place in places}
    with closing(_arrays_in(path)) as arrays:
        for name, place in arrays:
            if name.removeprefix("/") in results:
                continue
            if name.replace(NAMESAKE_PREFIX, "") in read_names:  # far quicker than a comparison with every place
                continue
            if place is None or not any(map(place.overlaps, places)):
                return name
    return None


def _arrays_in(path: str) -> Generator[tuple[str, FileRegion | None], None, None]:
    """Yield the name and the place of each array. A link to another file and a damaged dataset have no place."""
    header = flat.flat_file(path)
    if header is not None:
        for name, array in header.arrays.items():
            span = Range(array.offset, array.offset + array.nbytes)
            yield name, FileRegion(path, elements=FileBytes.of_range(span))
    elif os.path.isdir(path):
        coordinates = zarr_store.coordinate_names(path)
        for name in zarr_store.names(path) or ():
            if name not in coordinates:
                yield name, FileRegion(os.path.join(path, name))
    else:
        yield from _hdf5_arrays(path)


def _hdf5_arrays(path: str) -> Iterator[tuple[str, FileRegion | None]]:
    with opened(path, locking=False) as file:  # the library that reads the input may hold the lock
        import h5py

        with h5.links.storage_errors(path):
            nodes = dict(h5.links.datasets(file))
            describing_names = _names_in(file.attrs)  # xarray lists here the coordinates that no variable uses
            for node in nodes.values():
                if isinstance(node, h5py.Dataset):
                    describing_names |= _names_in(node.attrs)
            for name, node in nodes.items():
                if not isinstance(node, h5py.Dataset):
                    yield name, None
                elif not node.is_scale and posixpath.basename(name) not in describing_names:
                    yield name, Hdf5Dataset(node).place


def _names_in(attributes: Mapping[str, Any]) -> set[str]:
    """Return the names of the variables to which these attributes refer, without their groups."""
    references = []
    for attribute in _NAMING_ATTRIBUTES:
        for text in np.ravel(attributes.get(attribute, ())):
            references += str(plain_value(text)).split()
    return {posixpath.basename(reference).removesuffix(":") for reference in references}  # as in "crs: x y"
