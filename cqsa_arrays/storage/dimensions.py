"""Names of dimensions, such as "time", which xarray, netCDF, Zarr and HDF5 have. Results keep those of the queries."""

from __future__ import annotations

import re
import sys
from typing import Any

from . import zarr_store
from .adapters import is_dataset
from .hdf5 import DiskArray

# Names of data sets: no slashes, which separate groups, no surrogates, and not "." and "..".
_NAME = re.compile(r"(?!\.+$)[^/\x00-\x1f\ud800-\udfff]+")
# What else is in outputs, and what is looked for in every file.
_TAKEN = ("out", "lse", "q", "k", "v")


def dimension_names(array: Any) -> tuple[Any, ...] | None:
    """Return the names of the dimensions of ``array``; None unless it has one for each."""
    if isinstance(array, DiskArray):
        return array.stored.dimensions
    if is_dataset(array):
        from .stored import dimensions

        return dimensions(array)
    if type(array).__module__.partition(".")[0] == "zarr":
        return zarr_store.dimensions(array)
    found = getattr(array, "dims", None) or getattr(array, "dimensions", None)  # of xarray, of netCDF4 and h5netcdf
    return found if isinstance(found, tuple) and len(found) == len(array.shape) else None


def file_dimensions(q: Any, v: Any, width: int) -> tuple[str, ...]:
    """Return the names that an HDF5 file keeps for a result: those of ``result_dimensions``, or none at all.

    There are none if one of them cannot be the name of a data set of its own beside /out and /lse.
    """
    found = result_dimensions(q, v, width) or ()
    usable = all(isinstance(name, str) and _NAME.fullmatch(name) and name not in _TAKEN for name in found)
    return found if usable and len(set(found)) == len(found) else ()


def result_dimensions(q: Any, v: Any, width: int) -> tuple[Any, ...] | None:
    """Return the names for a result of ``q`` and ``v`` with vectors of length ``width``: None if ``q`` has none.

    They are those of ``q``, and along the last axis that of ``v``.
    """
    if (names := dimension_names(q)) is None:
        return None
    if len(names) == 1:
        return (*names, "value_dim")
    last = _owner_of_last(q, v)
    found = dimension_names(last)
    return (*names[:-1], found[-1] if found is not None and last.shape[-1] == width else "value_dim")


def with_dimensions(array: Any, q: Any, v: Any) -> Any:
    """Return ``array``, a result of ``q`` and ``v``, as an xarray.DataArray if ``q`` is one; otherwise unchanged.

    It has the dimensions and coordinates of ``q``, and those of ``v`` along the last axis.
    """
    xarray = sys.modules.get("xarray")
    if xarray is None or not isinstance(q, xarray.DataArray):
        return array
    names = result_dimensions(q, v, array.shape[-1])
    assert names is not None
    coords = {key: one for key, one in q.coords.items() if set(one.dims) <= set(names[:-1])}
    if isinstance(last := _owner_of_last(q, v), xarray.DataArray):
        coords |= {key: one for key, one in last.coords.items() if one.dims == names[-1:]}
    return xarray.DataArray(array, coords=coords, dims=names)


def _owner_of_last(q: Any, v: Any) -> Any:
    """Return ``v`` if its last dimension has a name that no outer one of ``q`` has; otherwise ``q``."""
    names, others = dimension_names(q), dimension_names(v)
    return v if names is not None and others is not None and others[-1] not in names[:-1] else q
