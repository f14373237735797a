"""Wrappers that add a mask or a unit to an array, such as those of astropy and pint. ``np.asarray`` drops both."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import numpy.ma  # NumPy imports it only on first use

from ...scoring.recipes import has_labels
from ...system.library_internals import dask_prototype, xarray_contents
from ..metadata.conventions import library_of, owner_of_attributes
from ..metadata.quantities import is_unit, stated_unit

# The attributes by which an array says more than its elements do.
MEANINGS = frozenset(("mask", "unit", "units", "attrs"))
_NUMBERS = frozenset((float, int, bool))


def mask_of(array: Any) -> Any:
    """Return the attribute ``mask`` of ``array`` if it is an array, which is true for missing elements; else None."""
    if has_labels(array):  # xarray also shows a coordinate of that name
        return None
    mask = getattr(array, "mask", None)
    if isinstance(mask, list) or (mask is True and library_of(array) != "netCDF4"):  # there it is a setting
        return np.asarray(mask)
    return mask if hasattr(mask, "shape") and hasattr(mask, "dtype") else None


def unit_of(array: Any) -> Any:
    """Return the unit of a quantity, or else the attribute ``units`` of an array in a file; None if it has neither."""
    array = owner_of_attributes(array)
    inner = _inner_array(array)
    unit = None if inner is None else unit_of(inner)
    if unit is not None:
        return unit
    if not has_labels(array):  # pandas and xarray also show columns and coordinates of these names
        for name in ("unit", "units"):
            unit = getattr(array, name, None)
            if isinstance(unit, (str, bytes, list, tuple)) or type(unit) is np.ndarray:
                return stated_unit({"units": unit, "calendar": getattr(array, "calendar", None)})
            if is_unit(unit) and not callable(unit):
                return unit
    attributes = getattr(array, "attrs", None)
    return stated_unit(attributes) if hasattr(attributes, "__contains__") else None


def _inner_array(array: Any) -> Any:
    """Return the array in a container that hides its unit, without reading or computing it; None for all else."""
    if isinstance(array, np.ma.MaskedArray):
        return array.data
    if library_of(array) == "xarray":
        return xarray_contents(array)
    if library_of(array) == "dask":
        return dask_prototype(array)
    return None


def without_unit(array: Any) -> Any:
    """Return the array in a quantity that is itself no NumPy array, as pint's is. Others are returned as they are."""
    return array.magnitude if hasattr(type(array), "magnitude") and hasattr(array, "units") else array


def nested_arrays(values: Sequence[Any]) -> Iterator[Any]:
    """Yield the items of nested lists that are neither lists nor Python's numbers."""
    if _NUMBERS.issuperset(map(type, values)):
        return
    for item in values:
        if isinstance(item, (list, tuple)):
            yield from nested_arrays(item)
        elif type(item) is not np.ndarray and not isinstance(item, (float, int, np.generic)):
            yield item
