"""Find out where in a file the elements of an array are, and whether two arrays are stored in the same place."""

from __future__ import annotations

import os
import posixpath
import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, NamedTuple

import numpy as np

from ...scoring.ranges import Range
from ..converted import unconverted
from ..integrity.byte_samples import own_bytes
from ..metadata.conventions import library_of
from ..opening.adapters import is_dataset
from ..parts.sources import PartsSource
from ..source import TokenSource
from .backing import backing_arrays
from .host import MemmapSource, base_memmap
from .sliced import NETCDF_LOCK

_ZARR_METADATA = ("zarr.json", ".zarray")


class Place(NamedTuple):
    """The ``file`` that holds an array, its ``name`` there, and the ``span`` of its bytes, as far as they are known.

    The file of a Zarr array is its folder, or its URL. ``owner`` is the memory map of which an array is a view.
    """

    file: str
    name: str | None = None
    span: Range | None = None
    owner: np.memmap | None = None

    def is_in_file_of(self, other: Place) -> bool:
        with suppress(OSError, ValueError):  # a file in memory, or elsewhere, has only its name
            return os.path.samefile(self.file, other.file)
        return self.file == other.file


def place_of_array(array: Any) -> Place | None:
    """Return the place of an array of h5py, netCDF4, Zarr or TensorStore, or of a memory map; None for any other."""
    if isinstance(array, np.ndarray):
        return _place_of_map(array)
    if is_dataset(array):
        from ..h5.open_virtual import path_of

        return Place(path_of(array.file), array.name)
    if is_netcdf_variable(array):
        with NETCDF_LOCK:
            group = array.group()
            return Place(os.path.abspath(group.filepath()), posixpath.join(group.path, array.name))
    if library_of(array) == "tensorstore":
        return _place_of_tensorstore(array)
    if not is_zarr_array(array):
        return None
    folder = _local_folder(array.store)
    return Place(str(array.store_path) if folder is None else os.path.abspath(os.path.join(folder, array.path)))


def _local_folder(store: Any) -> str | None:
    """Return the folder of a Zarr store; None if it is not local. Dask opens local stores through fsspec too."""
    protocols = getattr(getattr(store, "fs", None), "protocol", ())
    if "local" in protocols:
        return str(store.path)
    return getattr(store, "root", None)


def _place_of_tensorstore(array: Any) -> Place | None:
    with suppress(AttributeError, KeyError, ValueError):  # an array in memory has no store
        if array.kvstore.spec().to_json()["driver"] == "file":
            return Place(os.path.abspath(array.kvstore.path))
    return None


def is_netcdf_variable(array: object) -> bool:
    """Whether ``array`` is a variable of netCDF4. Does not import that package."""
    netcdf = sys.modules.get("netCDF4")
    return netcdf is not None and isinstance(array, netcdf.Variable)


def is_zarr_array(array: object) -> bool:
    """Whether ``array`` is a Zarr array. Does not import zarr."""
    zarr = sys.modules.get("zarr")
    return zarr is not None and isinstance(array, zarr.Array)


def _place_of_map(array: np.ndarray) -> Place | None:
    owner = base_memmap(array)
    if owner is None or owner.filename is None:
        return None
    low, high = np.lib.array_utils.byte_bounds(array)
    file_address = owner.ctypes.data - owner.offset  # where the first byte of the file would be mapped
    return Place(os.fspath(owner.filename), span=Range(low - file_address, high - file_address), owner=owner)


def places_of_source(source: TokenSource) -> Iterator[Place]:
    """Yield the places from which ``source`` reads, as far as they can be traced."""
    source = unconverted(source)
    path = source.identity.get("path")
    if isinstance(source, PartsSource):
        yield from (_named_place(file.path, file.name) for file in source.files.array.files)
    elif isinstance(path, str) and not isinstance(source, MemmapSource):
        yield _named_place(path, source.identity.get("dataset"), own_bytes(source))
    else:  # an open data set whose name does not lead to its file, or an array of another library
        array = getattr(source, "dataset" if "opened_as" in source.identity else "array", None)
        yield from filter(None, map(place_of_array, backing_arrays(array)))


def _named_place(path: str, name: Any, span: Range | None = None) -> Place:
    if os.path.basename(path) in _ZARR_METADATA:
        return Place(os.path.dirname(path))
    return Place(path, name, span)
