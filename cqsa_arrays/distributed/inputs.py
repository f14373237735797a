"""Turn the inputs of a call on a cluster into arrays in files, which every worker can open."""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import replace
from typing import Any

import numpy as np

from ..calls.arguments import named_array
from ..calls.masks import with_arrays
from ..calls.request import Request
from ..planner.groups import WHOLE
from ..storage import DiskArray, dataset, place_of
from ..storage.adapters import check_open, is_dataset
from ..storage.conventions import library_of
from ..storage.flat import raw
from ..storage.libraries.host import base_memmap
from ..system.errors import ArgumentError, CqsaError
from .copies import Copies


def in_files(request: Request, copies: Copies) -> Request:
    """Return ``request`` with DiskArrays as inputs. Raises ArgumentError for those that workers cannot reach."""

    def opened(array: Any, argument: str, layout: str | None = None) -> Any:
        array = copies.place_of(array, argument, request) or _place_of_open(array, argument) or array
        return named_array(array, argument, layout, request.options)

    inputs = {}
    for one in request.reduction.all_inputs:
        if one.made_by is None or one.name in request.arrays:
            layout = None if one.scalars or one.layouts or one.along == WHOLE else request.layout
            array = inputs[one.name] = opened(request.arrays.get(one.name), one.name, layout)
            if one.made_by is not None and not isinstance(array, DiskArray):  # only attention_backward takes these
                raise not_in_a_file("forward", "statistics in memory", "Pass the file that attention has written.")
            if not isinstance(array, DiskArray):
                raise not_in_a_file(one.name, type(array).__name__)
    mask = with_arrays(request.mask, lambda array: opened(array, "mask"))
    return replace(request.with_arrays(inputs), mask=mask, bias=opened(request.bias, "bias"))


def not_in_a_file(argument: str, found: str, remedy: str = "Write it to a file that all workers see.") -> ArgumentError:
    """Return the error for an input that only the caller's process can read."""
    return ArgumentError(argument, found, "an array in a file", remedy)


def _place_of_open(array: Any, argument: str) -> str | None:
    """Return the name of an array that h5py, zarr or NumPy has opened; None if it is in no file."""
    library = library_of(array)
    if is_dataset(array):
        return _place_of_dataset(array, argument)
    if library == "zarr" and hasattr(array, "shape"):
        if hasattr(array.store, "root"):
            return os.path.join(array.store.root, array.path)
        if type(array.store).__name__ == "ZipStore":
            return f"{array.store.path}:{array.path}" if array.path else str(array.store.path)
    elif isinstance(array, np.ndarray) and not np.ma.isMaskedArray(array):
        owner = base_memmap(array)
        if owner is None or owner.filename is None:
            return None
        if (place := _place_of_map(array, owner)) is not None:
            return place
        found = "a memory map that is reordered, copy-on-write, or of a file that has changed"
        raise not_in_a_file(argument, found, "Pass a contiguous slice of a shared map, or save this one with np.save.")
    if library in ("h5netcdf", "netCDF4", "tables", "tensorstore", "zarr"):
        remedy = f'Pass the name of its file, such as "file.nc:/{argument}", or the array as xarray opens it.'
        raise not_in_a_file(argument, f"an array of {library} that workers cannot open in the same way", remedy)
    return None


def _place_of_dataset(array: Any, argument: str) -> str | None:
    from ..storage.h5.stored import inspect

    check_open(array, argument)
    stored = inspect(array, argument, "bhnd"[-array.ndim :] if array.ndim > 1 else None)
    if not stored.on_disk:
        return None
    place = place_of(stored.path, stored.name)
    if array.file.mode != "r":  # HDF5 locks the file, and holds back what was written
        raise not_in_a_file(argument, "a file that is open for writing", f"Close it, and pass {place!r}.")
    return place


def _place_of_map(array: np.ndarray, owner: np.memmap) -> str | None:
    """Return the name under which a file has the elements of ``array``, a view of ``owner``; None if there is none."""
    if owner.mode == "c":  # its changes are in no file
        return None
    if owner.mode != "r":
        owner.flush()
    path, offset = str(owner.filename), owner.offset + array.ctypes.data - owner.ctypes.data
    for place in (path, f"{path}:{raw.name_of(array.shape, array.dtype.name, offset)}"):
        with suppress(CqsaError):
            stored = (opened := dataset(place)).stored
            is_in_order = array.flags.f_contiguous if stored.fortran else array.flags.c_contiguous
            is_alike = (stored.offset, stored.shape, stored.dtype) == (offset, array.shape, array.dtype)
            # The path may lead to another file by now.
            if is_in_order and is_alike and opened[...].flat[:256].tobytes() == array.flat[:256].tobytes():
                return place
    return None
