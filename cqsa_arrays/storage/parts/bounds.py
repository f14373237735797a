"""The cell bounds of times state no unit: by the CF conventions, they have that of their coordinate."""

from __future__ import annotations

import posixpath
from dataclasses import replace

from ..coordinates.file_variables import opened_variable
from ..coordinates.reading import Coordinates
from ..lookup.inspection import Locking
from ..metadata.attached import BOUNDS_ATTRIBUTES
from ..metadata.coordinate_variable import plain_value
from ..metadata.quantities import stated_unit
from ..metadata.times import counts_time, time_unit
from ..sources.stored_array import HDF5_KINDS, StoredArray
from ..zarr import store as zarr_store


def with_unit_of_bounds(array: StoredArray, locking: Locking) -> StoredArray:
    """Return ``array`` with the unit of the times whose bounds it has. Other arrays are returned as they are."""
    shape = array.as_stored.shape
    has_form = len(shape) == 2 and 2 in shape and array.dimensions and array.kind in HDF5_KINDS + zarr_store.KINDS
    if array.units is not None or not has_form:
        return array
    with opened_variable(array, locking) as variable:
        coordinates = Coordinates(variable, shape)
        # Bounds need not name an auxiliary coordinate, but they are usually named after it.
        for reference in filter(None, (*coordinates.references(), array.short_name.rpartition("_")[0])):
            attributes = coordinates.attributes_of(reference) or {}
            names = [posixpath.basename(str(plain_value(attributes.get(key, ""))).strip()) for key in BOUNDS_ATTRIBUTES]
            if array.short_name in names and counts_time(attributes):
                return replace(array, units=stated_unit(attributes), time_unit=time_unit(attributes))
    return array
