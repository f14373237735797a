"""Tell whether an input is read unchanged from files, so that their times show any edit. In doubt, it is not."""

from __future__ import annotations

import os
from collections.abc import Container
from contextlib import suppress
from typing import Any

import numpy as np

from ...system.disks import absolute_path
from ...system.library_internals import dask_task_parts, xarray_selected_indices
from ..kinds.file_libraries import is_netcdf_variable
from ..libraries.backing import backing_arrays
from ..libraries.dask_arrays import dask_array_in
from ..libraries.host import memory_owner
from ..libraries.sliced import NETCDF_LOCK
from ..libraries.transposed import is_evenly_spaced
from ..metadata.conventions import library_of
from ..parts.sources import PartsInput
from ..sources.source import Source
from .changes import files_behind
from .places import places_behind

# The functions and locks with which Dask reads, slices, transposes, rechunks and joins arrays.
_DASK_READERS = frozenset((
    "getter", "getter_inline", "getter_nofancy", "getitem", "transpose", "concatenate3", "concatenate_shaped",
    "_execute_subgraph", "to_container", "SerializableLock",
))  # fmt: skip


def is_read_unchanged(source: Source) -> bool:
    """Whether all elements of ``source`` come from local files, and not from memory or from a computation."""
    if isinstance(source, PartsInput) or "path" in source.identity:
        return bool(getattr(source, "is_shared", True))
    return only_reads(getattr(source, "array", None), set(filter(os.path.exists, files_behind(source))))


def flush_open_file(source: Source) -> None:
    """Let h5py or netCDF4 write the edits that it holds back. Without any, the file keeps its time."""
    array: Any = getattr(source, "dataset", getattr(source, "array", None))
    if library_of(array) == "h5py" and source.is_writable:
        for dataset in backing_arrays(array):
            dataset.file.flush()
    elif is_netcdf_variable(array):
        with NETCDF_LOCK, suppress(RuntimeError):  # whoever reads a closed file reports that
            array.group().sync()


def only_reads(array: Any, files: Container[str]) -> bool:
    """Whether ``array`` has nothing but elements of these ``files``."""
    if not files:
        return False
    lazy = dask_array_in(array)
    if lazy is not None:
        # An array that is used twice may be cut apart and joined again, at places that no sample shows.
        is_used_twice = any(len(users) > 1 for users in getattr(lazy.dask, "dependents", {}).values())
        return not is_used_twice and all(_is_part_of_read(part, files) for part in dask_task_parts(lazy))
    if not all(map(is_evenly_spaced, xarray_selected_indices(array))):
        return False  # unlike a slice, a list of indices can change between the samples
    backings = list(backing_arrays(array))
    return bool(backings) and all(_is_in(backing, files) for backing in backings)


def _is_part_of_read(part: Any, files: Container[str]) -> bool:
    """Whether a function or an argument of Dask's tasks leaves the values in the ``files`` as they are."""
    if part is None or part is list or isinstance(part, (int, str, slice)):
        return True
    if hasattr(type(part), "__getitem__"):
        return only_reads(part, files)
    package = str(getattr(part, "__module__", "")).partition(".")[0]
    return package in ("dask", "numpy") and getattr(part, "__name__", type(part).__name__) in _DASK_READERS


def _is_in(array: Any, files: Container[str]) -> bool:
    if not isinstance(array, np.ndarray):
        return any(absolute_path(place.file) in files for place in places_behind(array))
    owner = memory_owner(array)
    if np.ma.isMaskedArray(array) or not isinstance(owner, np.memmap) or owner.filename is None:
        return False
    return owner.mode != "c" and absolute_path(owner.filename) in files
