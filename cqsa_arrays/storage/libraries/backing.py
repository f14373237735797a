"""Trace the arrays of dask, xarray, pandas and other wrappers to the arrays from which they read."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import numpy as np

from ..metadata.conventions import library_of
from .views import viewed_dataset

_UNTRACEABLE = (AttributeError, KeyError, TypeError, ValueError, OSError)


def backing_arrays(array: Any) -> Iterator[Any]:
    """Yield the arrays of other libraries behind ``array``, as far as they can be traced; or else ``array`` itself."""
    # An array without these attributes is not traced, and one whose file is gone raises when it is read.
    with suppress(*_UNTRACEABLE):
        match library_of(array):
            case "h5py":
                viewed = viewed_dataset(array)
                dataset = array if viewed is None else viewed
                if dataset and hasattr(type(dataset), "is_virtual"):
                    yield dataset
            case "dask":
                for sliced in sliced_by_dask(array):
                    yield from backing_arrays(sliced)
            case "xarray" if hasattr(array, "variable"):
                yield from backing_arrays(array.variable._data)
            case "xarray" if is_of_scipy_engine(array):
                yield array
            case "xarray":  # lazy indexers around the array of a backend
                yield from backing_arrays(array.get_array() if hasattr(array, "get_array") else array.array)
            case "h5netcdf":
                yield from backing_arrays(array._h5ds)
            case "cqsa_arrays" if getattr(array, "base", None) is not None:
                yield from backing_arrays(array.base)
            case "pandas":
                yield from _arrays_of_pandas(array)
            case "scipy" if hasattr(array, "indptr"):  # other sparse formats are copied
                yield from (array.data, array.indices, array.indptr)
            case _:
                yield array


def is_of_scipy_engine(array: Any) -> bool:
    """Whether ``array`` is xarray's handle of a variable in a classic netCDF file that SciPy has opened."""
    return type(array).__name__ == "ScipyArrayWrapper"


def _arrays_of_pandas(array: Any) -> Iterator[Any]:
    """Yield the NumPy arrays in a table or a column. pandas has no public way to them that never makes a copy."""
    if hasattr(type(array), "iloc"):
        for block in array._mgr.blocks:
            yield from backing_arrays(block.values)
    elif hasattr(array, "__arrow_array__") and hasattr(array, "_pa_array"):
        buffers = (buffer for chunk in array._pa_array.chunks for buffer in chunk.buffers())
        yield from (np.frombuffer(buffer, np.uint8) for buffer in buffers if buffer is not None)
    else:
        yield array.sp_values if hasattr(array, "sp_values") else array._data  # sparse, or with a mask


def sliced_by_dask(array: Any) -> Iterator[Any]:
    """Yield the arrays that a Dask array slices. Each has a key of its own, or is an argument of a layer if inlined."""
    with suppress(*_UNTRACEABLE):
        for key, layer in array.dask.layers.items():
            if key.startswith("original-"):
                yield array.dask[key]
            for argument, _ in getattr(layer, "indices", ()):
                if hasattr(argument, "shape") and not isinstance(argument, (np.ndarray, np.generic)):
                    yield argument


def backing_datasets(array: Any) -> Iterator[Any]:
    """Yield the open h5py data sets behind ``array``, as far as they can be traced."""
    for backing in backing_arrays(array):
        if library_of(backing) == "h5py":
            yield backing
        elif library_of(backing) == "netCDF4":
            with suppress(*_UNTRACEABLE):
                yield from _datasets_of_netcdf(backing)


def _datasets_of_netcdf(variable: Any) -> Iterator[Any]:
    """Yield the data set of a variable of netCDF4. That package hides its handles, so the file is opened again."""
    import h5py

    from ..h5.links import H5PY_ERRORS

    with suppress(*H5PY_ERRORS):
        group = variable.group()
        path = group.filepath()
        if os.path.isfile(path):
            with h5py.File(path, locking=False) as file:  # netCDF4 may hold the lock
                yield from backing_datasets(file[group.path][variable.name])
