"""Find the labels that files have for an array of any library, also if it consists of parts."""

from __future__ import annotations

import os
import posixpath
from contextlib import ExitStack
from typing import Any

from ..disk_array import DiskArray
from ..libraries.sliced import NETCDF_LOCK
from ..opening.adapters import is_dataset
from .conventions import library_of
from .file_coordinates import Coordinate, StoredLabels, coordinate_in_zarr, coordinate_of_scale, fitting, is_output


def stored_coordinates(array: Any, names: tuple[Any, ...], stack: ExitStack) -> list[StoredLabels | None]:
    """Return the labels that the files of ``array`` have for each dimension in ``names``; ``stack`` closes them.

    Parts are joined in the present layout of ``array``.
    """
    if isinstance(array, DiskArray):
        return array.coordinates(stack)
    coordinates: list[Coordinate | None] = []
    if library_of(array) == "zarr" and hasattr(array.store, "root"):
        file = os.path.abspath(os.path.join(array.store.root, array.path, "zarr.json"))
        coordinates = [coordinate_in_zarr(file, "", name) for name in names]
    elif is_dataset(array):
        coordinates = [coordinate_of_scale(axis[0]) for axis in array.dims]
    elif library_of(array) == "netCDF4":
        with NETCDF_LOCK:
            coordinates = [_in_netcdf(axis.group(), axis.name) for axis in array.get_dims()]
    return list(fitting(coordinates, array.shape))


def _in_netcdf(group: Any, name: str) -> Coordinate | None:
    variable = group.variables.get(name)
    if variable is None:
        return None
    place = f"{group.filepath()}:{posixpath.join(group.path, name)}"
    return Coordinate(place, variable, variable.__dict__, is_output(group.__dict__))
