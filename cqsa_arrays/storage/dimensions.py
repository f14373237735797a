"""Names of dimensions, such as "time", which xarray, netCDF, Zarr and HDF5 have. Results keep those of the queries."""

from __future__ import annotations

import re
import sys
from typing import Any

from .adapters import is_dataset
from .conventions import library_of
from .disk_array import DiskArray
from .layout import Layout
from .libraries.sliced import is_frame
from .libraries.views import viewed_dataset
from .source import TokenSource
from .zarr import store as zarr_store

# Names of data sets: no slashes, which separate groups, no surrogates, and not "." and "..".
_NAME = re.compile(r"(?!\.+$)[^/\x00-\x1f\ud800-\udfff]+")
# What else is in outputs, and what is looked for in every file.
_TAKEN = ("out", "lse", "q", "k", "v")


def dimension_names(array: Any) -> tuple[Any, ...] | None:
    """Return the names of the dimensions of ``array``; None unless it has one for each."""
    if isinstance(array, DiskArray):
        return array.stored.dimensions
    if is_frame(array) or not hasattr(array, "shape"):
        return None
    if (dataset := viewed_dataset(array)) is not None and not array.dtype.shape:
        array = dataset
    if is_dataset(array):
        from .h5.stored import dimensions

        return dimensions(array)
    if library_of(array) == "zarr":
        return zarr_store.dimensions(array)
    found = getattr(array, "dims", None) or getattr(array, "dimensions", None)  # of xarray, of netCDF4 and h5netcdf
    return found if isinstance(found, tuple) and len(found) == len(array.shape) else None


def file_dimensions(q: Any, v: Any, q_source: TokenSource, v_source: TokenSource) -> tuple[str, ...]:
    """Return the names that an HDF5 file keeps for a result: those of ``result_dimensions``, or none at all.

    There are none if one of them cannot be the name of a data set of its own beside /out and /lse.
    """
    found = result_dimensions(q, v, q_source, v_source) or ()
    usable = all(isinstance(name, str) and _NAME.fullmatch(name) and name not in _TAKEN for name in found)
    return found if usable and len(set(found)) == len(found) else ()


def result_dimensions(q: Any, v: Any, q_source: TokenSource, v_source: TokenSource) -> tuple[Any, ...] | None:
    """Return the names for a result of ``q`` and ``v``, which these sources read: None if ``q`` has none.

    They are those of ``q``, and along the last axis that of ``v``.
    """
    if not (of_q := _name_by_axis(q, q_source)):
        return None
    outer = [of_q.get(axis, f"axis_{axis}") for axis in q_source.layout.of_result.name[:-1]]
    last = _name_by_axis(v, v_source).get("d")
    if last is None or last in outer:
        last = of_q.get("d") if q_source.shape[3] == v_source.shape[3] else None
    return (*outer, "value_dim" if last is None else last)


def with_dimensions(array: Any, q: Any, v: Any, q_source: TokenSource, v_source: TokenSource) -> Any:
    """Return ``array``, a result of ``q`` and ``v``, as an xarray.DataArray if ``q`` is one; otherwise unchanged.

    It has the dimensions and coordinates of ``q``, and those of ``v`` along the last axis.
    """
    xarray = sys.modules.get("xarray")
    if xarray is None or not isinstance(q, xarray.DataArray):
        return array
    names = result_dimensions(q, v, q_source, v_source)
    assert names is not None
    coords = {key: one for key, one in q.coords.items() if set(one.dims) <= set(names[:-1])}
    last = v if _name_by_axis(v, v_source).get("d") == names[-1] else q
    if isinstance(last, xarray.DataArray):
        coords |= {key: one for key, one in last.coords.items() if one.dims == names[-1:]}
    return xarray.DataArray(array, coords=coords, dims=names)


def with_row_labels(array: Any, layout: Layout, q: Any, q_source: TokenSource, new_axes: dict[str, str]) -> Any:
    """Like ``with_dimensions``, for a result in ``layout`` whose ``new_axes`` have these names, and no coordinates."""
    xarray = sys.modules.get("xarray")
    if xarray is None or not isinstance(q, xarray.DataArray):
        return array
    kept = {axis: name for axis, name in _name_by_axis(q, q_source).items() if axis not in new_axes}
    names = {axis: name for axis, name in new_axes.items() if name not in kept.values()} | kept
    lengths = dict(zip(layout.name, array.shape, strict=True))  # heads may have been repeated
    same = {name for axis, name in kept.items() if q.sizes[name] == lengths[axis]}
    coords = {key: one for key, one in q.coords.items() if set(one.dims) <= same}
    dims = [names.get(axis, f"axis_{axis}") for axis in layout.name]
    return xarray.DataArray(array, {key: one for key, one in coords.items() if one.dims or key not in dims}, dims)


def _name_by_axis(array: Any, source: TokenSource) -> dict[str, Any]:
    return dict(zip(source.layout.name, dimension_names(array) or (), strict=False))
