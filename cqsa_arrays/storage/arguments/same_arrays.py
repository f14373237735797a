"""Refuse a comparison whose sides are one array, as after two calls that have shared their ``out``.

Users compare large results tile by tile, so only cheap and certain cases count. Two maps of one path do not: the file
may have been replaced between them.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

import numpy as np

from ...system.errors import ArgumentError
from ...system.gpu_scope import is_cupy
from ..kinds.file_libraries import ZarrArray, is_zarr_array
from ..kinds.hdf5 import is_dataset
from ..metadata.conventions import library_of
from ..opening.disk_array import DiskArray
from ..sources.stored_array import StoredArray


def refuse_same_array(pairs: Iterable[tuple[Any, Any]]) -> None:
    """Raise ArgumentError if a result and its reference are the same array, in any of the ``pairs``."""
    if any(_are_same(out, reference) for out, reference in pairs):
        sentence = "an array is compared with itself, which checks nothing"
        remedy = "Give each result its own file or array."
        raise ArgumentError("reference", "the result itself", "another array", remedy, sentence=sentence)


def _are_same(first: Any, second: Any) -> bool:
    if _variable_of(first) is _variable_of(second):
        return not isinstance(first, (tuple, int, float))  # Python shares equal constants
    if isinstance(first, DiskArray) and isinstance(second, DiskArray):
        return _are_stored_as_one(first.stored, second.stored)
    if is_dataset(first) and is_dataset(second):
        return bool(first == second)  # h5py compares the identities
    if is_zarr_array(first) and is_zarr_array(second):
        return ZarrArray(first).place == ZarrArray(second).place
    memory = _memory_of(first)
    return memory is not None and memory == _memory_of(second)


def _variable_of(array: Any) -> Any:
    """Return the variable of a DataArray, which xarray wraps anew at each access; any other ``array`` as it is."""
    return getattr(array, "variable", array) if library_of(array) == "xarray" else array


def _memory_of(array: Any) -> tuple[object, ...] | None:
    """Return what two views of the same elements have in common; None unless it is an array of NumPy or CuPy."""
    if isinstance(array, np.ndarray):
        return "host", array.ctypes.data, array.shape, array.strides, array.dtype
    if is_cupy(array):
        return "gpu", array.data.ptr, array.shape, array.strides, array.dtype
    return None


def _are_stored_as_one(first: StoredArray, second: StoredArray) -> bool:
    """Whether both have the same parts, and the same order of their axes."""
    if first.transposed != second.transposed or len(first.files) != len(second.files):
        return False
    return all(map(_have_same_place, first.files, second.files))


def _have_same_place(first: StoredArray, second: StoredArray) -> bool:
    if first.name != second.name:
        return False
    with suppress(OSError, ValueError):  # a virtual dataset in memory has no file
        return os.path.samefile(first.path, second.path)
    return False
