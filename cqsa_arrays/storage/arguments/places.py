"""Trace an open input, or an array that wraps others, to the places from which it reads."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import numpy as np

from ...system.library_internals import xarray_contents
from ..integrity.byte_samples import own_bytes
from ..kinds.describe import describe_argument
from ..kinds.regions import FileRegion, named_place, places_of_stored
from ..libraries.backing import backing_arrays
from ..libraries.host import MappedInput, memory_owner
from ..libraries.sliced import SlicedInput
from ..metadata.conventions import library_of
from ..parts.sources import PartsInput
from ..sources.source import Source

_READING_LIBRARIES = frozenset(("dask", "h5netcdf", "h5py", "netCDF4", "tables", "tensorstore", "xarray", "zarr"))


def places_of_source(source: Source, *, may_compute: bool = True) -> Iterator[FileRegion]:
    """Yield the places from which ``source`` reads, as far as they can be traced.

    If it ``may_compute``, a small slice of a Dask array helps to trace it.
    """
    source = source.innermost
    path = source.identity.get("path")
    if isinstance(source, PartsInput):
        yield from places_of_stored(source.files.array)
    elif isinstance(path, str) and not isinstance(source, MappedInput):
        yield named_place(path, source.identity.get("dataset"), own_bytes(source))
    elif isinstance(source, SlicedInput) and _uses_dask(source.array) and not may_compute:
        yield from places_behind(source.array)
    elif isinstance(source, SlicedInput):
        for array in source.backing_arrays():
            yield from describe_argument(array).places()
    else:  # an array in memory, or an open dataset whose name does not lead to its file
        array = getattr(source, "dataset" if "opened_as" in source.identity else "array", None)
        yield from describe_argument(array).places()


def places_behind(array: Any) -> Iterator[FileRegion]:
    """Yield the places from which an array of another library reads, as far as they can be traced without a read."""
    for backing in backing_arrays(array):
        yield from describe_argument(backing).places()


def files_read_by(array: Any) -> list[str]:
    """Return the local files and folders that another library reads for ``array``, as far as they can be traced.

    Maps, and files that are open for writing, are left out: they can get new times without new data.
    """
    if library_of(array) not in _READING_LIBRARIES:
        return []
    paths = []
    with suppress(AttributeError, KeyError, TypeError, ValueError):  # a file may be closed
        for backing in map(describe_argument, backing_arrays(array)):
            if not backing.may_get_new_times:
                paths += [place.file for place in backing.places()]
    return list(filter(os.path.exists, dict.fromkeys(paths)))


def files_mapped_by(array: Any) -> list[str]:
    """Return the files of the np.memmap arrays that xarray, pandas or another library wraps in ``array``."""
    owners = (memory_owner(backing) for backing in backing_arrays(array) if isinstance(backing, np.ndarray))
    return [os.fspath(owner.filename) for owner in owners if isinstance(owner, np.memmap) and owner.filename]


def _uses_dask(array: Any) -> bool:
    """Whether it is an array of Dask, or one of xarray that wraps such an array."""
    return "dask" in (library_of(array), library_of(xarray_contents(array)))
