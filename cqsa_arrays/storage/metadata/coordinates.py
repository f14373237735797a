"""Labels in files: the coordinate variables of netCDF and Zarr, and the dimension scales of HDF5.

They can be as long as the tokens, so they are only read in slices.
"""

from __future__ import annotations

import os
import posixpath
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from typing import Any

import numpy as np

from ...system.errors import StorageError
from ..disk_array import DiskArray
from ..libraries.sliced import NETCDF_LOCK, read_errors
from ..opening.adapters import is_dataset
from ..opening.inspection import opened
from ..zarr import store as zarr_store
from .conventions import library_of
from .placeholders import is_placeholder
from .unit_names import measure_of

# The attribute in which a copy of a MultiIndex keeps the names of its levels.
LEVELS = "cqsa_levels"
_LONGEST_STEP_S = 7 * 86400  # months and years have no fixed length


@dataclass(frozen=True, slots=True, eq=False)
class Coordinate:
    """The labels of one axis: the ``variable`` at ``place``, with its ``attributes``."""

    place: str
    variable: Any
    attributes: Mapping[str, Any]

    def __len__(self) -> int:
        return self.variable.shape[0]

    @property
    def names(self) -> list[Any]:
        """The names of the levels, if the labels are a copy of a MultiIndex."""
        names = self.attributes.get(LEVELS)
        return names if isinstance(names, list) else []

    def __getitem__(self, part: slice) -> np.ndarray:
        with read_errors(self.place, part), NETCDF_LOCK:
            labels = np.asarray(self.variable[part])
        if labels.dtype.kind not in "iufMm":
            return np.array([_text(label) for label in labels], object)
        # Convert times to dates, because each file counts from its own origin.
        measure = measure_of(_text(self.attributes.get("units")))
        if measure and isinstance(measure.origin, np.datetime64) and measure.size <= _LONGEST_STEP_S:
            with np.errstate(invalid="ignore"):
                microseconds = labels.astype(np.float64) * (measure.size * 1e6)
                return measure.origin + microseconds.round().astype("m8[us]")
        return labels


def _text(value: object) -> str:
    return value.decode(errors="replace") if isinstance(value, bytes) else str(value)


def stored_coordinates(array: Any, names: tuple[Any, ...], stack: ExitStack) -> list[Coordinate | None]:
    """Return the coordinate that the file of ``array`` has for each dimension in ``names``; ``stack`` closes it."""
    if isinstance(array, DiskArray) and array.stored.transposed:
        return stored_coordinates(array.T, names[::-1], stack)[::-1]
    coordinates: list[Coordinate | None] = []
    if isinstance(array, DiskArray) and array.stored.kind not in zarr_store.KINDS:
        from ..h5.links import encoded

        hdf5_file = stack.enter_context(opened(array.stored.path, array.locking))
        array = hdf5_file[encoded(array.stored.name)]
    if isinstance(array, DiskArray):
        coordinates = [_in_zarr(array.stored.path, array.stored.name, name) for name in names]
    elif library_of(array) == "zarr" and hasattr(array.store, "root"):
        file = os.path.abspath(os.path.join(array.store.root, array.path, "zarr.json"))
        coordinates = [_in_zarr(file, "", name) for name in names]
    elif is_dataset(array):
        coordinates = [_of_scale(axis[0]) for axis in array.dims]
    elif library_of(array) == "netCDF4":
        with NETCDF_LOCK:
            coordinates = [_in_netcdf(axis.group(), axis.name) for axis in array.get_dims()]
    pairs = zip(coordinates, array.shape, strict=False)
    return [labels if labels is not None and labels.variable.shape == (length,) else None for labels, length in pairs]


def _of_scale(scale: Any) -> Coordinate | None:
    # External and virtual scales would open other files, and a placeholder has no labels.
    if scale.external or scale.is_virtual or is_placeholder(scale):
        return None
    return Coordinate(f"{scale.file.filename}:{scale.name}", scale, scale.attrs)


def _in_netcdf(group: Any, name: str) -> Coordinate | None:
    variable = group.variables.get(name)
    if variable is None:
        return None
    return Coordinate(f"{group.filepath()}:{posixpath.join(group.path, name)}", variable, variable.__dict__)


def _in_zarr(file: str, array_name: str, name: str) -> Coordinate | None:
    place = zarr_store.sibling(file, array_name, name)
    if place is None:
        return None
    with suppress(StorageError):  # zarr does not read every type of labels, such as pickled objects
        variable = zarr_store.open_array(*place, name)
        return Coordinate(":".join(place), variable, variable.attrs)
    return None
