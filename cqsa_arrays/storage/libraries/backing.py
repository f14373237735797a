"""Trace the arrays of dask, xarray, pandas and other wrappers to the arrays from which they read."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any

from ...system.library_internals import (
    dask_inlined,
    dask_optimized_sources,
    dask_originals,
    h5netcdf_dataset,
    is_of_scipy_engine,
    pandas_contents,
    xarray_wrapped,
)
from .. import h5
from ..metadata.conventions import library_of, owner_of_attributes

# An array whose file is closed or gone cannot be traced. It raises an error when it is read.
_UNTRACEABLE = (KeyError, TypeError, ValueError, OSError)


def backing_arrays(array: Any) -> Iterator[Any]:
    """Yield the arrays of other libraries behind ``array``, as far as they can be traced; or else ``array`` itself."""
    with suppress(*_UNTRACEABLE):
        match library_of(array):
            case "h5py":
                dataset = owner_of_attributes(array)
                if dataset and hasattr(type(dataset), "is_virtual"):
                    yield dataset
            case "dask":
                yield from _traced(sliced_by_dask(array))
            case "xarray" if is_of_scipy_engine(array):
                yield array
            case "xarray":
                yield from _traced([xarray_wrapped(array)])
            case "h5netcdf":
                yield from _traced([h5netcdf_dataset(array)])
            case "cqsa_arrays" if getattr(array, "base", None) is not None:
                yield from backing_arrays(array.base)
            case "pandas":
                yield from _traced(pandas_contents(array))
            case "scipy" if hasattr(array, "indptr"):  # other sparse formats are copied
                yield from (array.data, array.indices, array.indptr)
            case _:
                yield array


def _traced(inner_arrays: Iterable[Any]) -> Iterator[Any]:
    """Yield the ``backing_arrays`` of the arrays inside a wrapper. None stands for one that is unknown."""
    for array in inner_arrays:
        if array is not None:
            yield from backing_arrays(array)


def sliced_by_dask(array: Any) -> Iterator[Any]:
    """Yield the arrays that a Dask array slices, as far as they can be traced."""
    with suppress(*_UNTRACEABLE):
        yield from dask_originals(array)
        yield from dask_inlined(array)
        yield from dask_optimized_sources(array)


def backing_datasets(array: Any) -> Iterator[Any]:
    """Yield the open h5py datasets behind ``array``, as far as they can be traced."""
    for backing in backing_arrays(array):
        if library_of(backing) == "h5py":
            yield backing
        elif library_of(backing) == "netCDF4" and hasattr(type(backing), "group"):  # not of an MFDataset
            with suppress(*_UNTRACEABLE):
                yield from _datasets_of_netcdf(backing)


def _datasets_of_netcdf(variable: Any) -> Iterator[Any]:
    """Yield the dataset of a variable of netCDF4."""
    with suppress(*h5.links.H5PY_ERRORS):
        group = variable.group()
        path = group.filepath()
        if os.path.isfile(path):
            with h5.slabs.open_beside_netcdf(path) as file:
                yield from backing_datasets(file[group.path][variable.name])
