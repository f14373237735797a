"""Find out where in a file the elements of an array are, and whether two arrays are stored in the same place."""

from __future__ import annotations

import os
import posixpath
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from ...scoring.ranges import Range
from ...system.disks import absolute_path
from ...system.errors import CqsaError
from ...system.library_internals import is_of_scipy_engine, scipy_engine_variable, xarray_contents
from ...system.platforms import host
from ...system.platforms.portable import MappedFile
from ..base.overlap import at_address, share_elements
from ..integrity.byte_samples import own_bytes
from ..kinds.hdf5 import Hdf5Dataset, is_dataset
from ..libraries.backing import backing_arrays
from ..libraries.blosc_chunks import local_folder
from ..libraries.host import MappedInput, memory_owner
from ..libraries.sliced import NETCDF_LOCK, SlicedInput
from ..metadata.conventions import joined_variables, library_of
from ..metadata.dataset_names import name_in_file
from ..metadata.dataset_storage import storage_kind
from ..opening.disk_array import DiskArray
from ..parts.sources import PartsInput
from ..sources.source import Source
from ..sources.stored_array import StoredArray
from ..zarr.store import ZARR_METADATA
from ..zarr.version import require_zarr_3

_READING_LIBRARIES = frozenset(("dask", "h5netcdf", "h5py", "netCDF4", "tables", "tensorstore", "xarray", "zarr"))
_FILE_ADDRESS = 1 << 12  # stands for the first byte of a file; an array cannot be at the address 0


class FileBytes(NamedTuple):
    """The bytes of a file that an array with these ``strides`` occupies, if its first element is at ``offset``."""

    offset: int
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    itemsize: int

    @classmethod
    def of_range(cls, span: Range) -> FileBytes:
        return cls(span.start, (len(span),), (1,), 1)

    @property
    def span(self) -> Range:
        """The range from the lowest byte to the highest."""
        low, high = np.lib.array_utils.byte_bounds(self.as_addresses())
        return Range(low - _FILE_ADDRESS, high - _FILE_ADDRESS)

    def as_addresses(self) -> np.ndarray:
        """Return an array whose addresses stand for these bytes, so that NumPy can compare them."""
        return at_address(self, _FILE_ADDRESS + self.offset)


class FileRegion(NamedTuple):
    """The ``file`` that holds an array, and its ``name`` there or its ``elements``, as far as they are known.

    The file of a Zarr array is its folder, or its URL. ``dataset`` is the open h5py dataset, which knows its other
    names.
    """

    file: str
    name: str | None = None
    elements: FileBytes | None = None
    dataset: Any = None

    @property
    def label(self) -> str:
        """Its name in plans and errors."""
        return ":".join(filter(None, (os.path.basename(self.file), self.name)))

    def is_in_file_of(self, other: FileRegion) -> bool:
        with suppress(OSError, ValueError):  # a file in memory, or elsewhere, has only its name
            return os.path.samefile(self.file, other.file)
        return self.file == other.file

    def lies_in(self, path: str) -> bool:
        """Whether ``path`` is its file, or a Zarr store that holds it."""
        if os.path.isdir(path):
            return Path(os.path.realpath(self.file)).is_relative_to(os.path.realpath(path))
        return self.is_in_file_of(FileRegion(path))

    def overlaps(self, other: FileRegion) -> bool:
        """Whether writing to this array may change the ``other``. In doubt, it may."""
        if not self.is_in_file_of(other):
            return False
        if self.name is not None and other.name is not None:
            return self._has_name(other.name)
        if self.elements is not None and other.elements is not None:
            return share_elements(self.elements.as_addresses(), other.elements.as_addresses())
        return True

    def _has_name(self, name: str) -> bool:
        if self.dataset is None:
            return self.name == name
        from ..h5.links import encoded

        return bool(self.dataset.file.get(encoded(name)) == self.dataset)  # also through a link


def place_of_array(array: Any) -> FileRegion | None:
    """Return the place of an array of h5py, netCDF4, PyTables, Zarr or TensorStore, or of mapped memory; else None."""
    if isinstance(array, np.ndarray):
        return place_of_map(array)
    if is_dataset(array):
        from ..h5.file_path import path_of

        size_bytes = array.id.get_storage_size() if storage_kind(array) != "chunked" else 0
        offset = array.id.get_offset() if size_bytes else None
        elements = None if offset is None else FileBytes.of_range(Range(offset, offset + size_bytes))
        return FileRegion(path_of(array.file), name_in_file(array), elements, array)
    if library_of(array) == "tables":
        node = getattr(array, "table", array)  # of a column
        return FileRegion(absolute_path(node._v_file.filename), node._v_pathname)
    if is_netcdf_variable(array):
        with NETCDF_LOCK:
            group = array.group()
            return FileRegion(absolute_path(group.filepath()), posixpath.join(group.path, array.name))
    if is_of_scipy_engine(array):
        file, name = scipy_engine_variable(array)
        # Without a map, SciPy has read all of it.
        return FileRegion(absolute_path(file.filename), f"/{name}") if file.use_mmap else None
    if library_of(array) == "tensorstore":
        return _place_of_tensorstore(array)
    if not is_zarr_array(array):
        return None
    require_zarr_3("array")
    if type(array.store).__name__ == "ZipStore" and array.store.read_only:
        return FileRegion(absolute_path(array.store.path), array.path)
    folder = local_folder(array.store)
    return FileRegion(str(array.store_path) if folder is None else absolute_path(os.path.join(folder, array.path)))


def _place_of_tensorstore(array: Any) -> FileRegion | None:
    with suppress(AttributeError, KeyError, ValueError):  # an array in memory has no store
        if array.kvstore.spec().to_json()["driver"] == "file":
            return FileRegion(absolute_path(array.kvstore.path))
    return None


def is_netcdf_variable(array: object) -> bool:
    """Whether ``array`` is a variable of netCDF4. Does not import that package."""
    netcdf = sys.modules.get("netCDF4")
    return netcdf is not None and isinstance(array, netcdf.Variable)


def is_zarr_array(array: object) -> bool:
    """Whether ``array`` is a Zarr array. Does not import zarr."""
    zarr = sys.modules.get("zarr")
    return zarr is not None and isinstance(array, zarr.Array)


def place_of_map(array: np.ndarray, *, is_written: bool = False) -> FileRegion | None:
    """Return the place of an array whose memory is mapped from a file; None for any other.

    A map that ``is_written`` counts only if the writes reach its file. Linux tells this for any memory. Elsewhere, the
    array must be a view of an np.memmap.
    """
    owner = memory_owner(array)
    if isinstance(owner, np.ndarray) and owner.flags.owndata:
        return None
    address = array.ctypes.data
    mapped = host.mapped_file(address)
    if mapped is None:
        if not isinstance(owner, np.memmap) or owner.filename is None:
            return None
        mapped = MappedFile(os.fspath(owner.filename), owner.offset + address - owner.ctypes.data, owner.mode != "c")
    if is_written and not mapped.is_shared:
        return None
    return FileRegion(mapped.path, elements=FileBytes(mapped.offset, array.shape, array.strides, array.itemsize))


def places_of_source(source: Source, *, may_compute: bool = True) -> Iterator[FileRegion]:
    """Yield the places from which ``source`` reads, as far as they can be traced.

    If it ``may_compute``, a small slice of a Dask array helps to trace it.
    """
    source = source.innermost
    path = source.identity.get("path")
    if isinstance(source, PartsInput):
        yield from _places_of_stored(source.files.array)
    elif isinstance(path, str) and not isinstance(source, MappedInput):
        yield _named_place(path, source.identity.get("dataset"), own_bytes(source))
    elif isinstance(source, SlicedInput) and _uses_dask(source.array) and not may_compute:
        yield from places_behind(source.array)
    elif isinstance(source, SlicedInput):
        for array in source.backing_arrays():
            yield from _places_of_array(array)
    else:  # an array in memory, or an open dataset whose name does not lead to its file
        yield from _places_of_array(getattr(source, "dataset" if "opened_as" in source.identity else "array", None))


def places_behind(array: Any) -> Iterator[FileRegion]:
    """Yield the places from which an array of another library reads, as far as they can be traced without a read."""
    for backing in backing_arrays(array):
        yield from _places_of_array(backing)


def files_read_by(array: Any) -> list[str]:
    """Return the local files and folders that another library reads for ``array``, as far as they can be traced.

    Maps, and files that are open for writing, are left out: they can get new times without new data.
    """
    if library_of(array) not in _READING_LIBRARIES:
        return []
    paths = []
    with suppress(AttributeError, KeyError, TypeError, ValueError):  # a file may be closed
        for backing in filter(_is_only_read, backing_arrays(array)):
            paths += [place.file for place in _places_of_array(backing)]
    return list(filter(os.path.exists, dict.fromkeys(paths)))


def files_mapped_by(array: Any) -> list[str]:
    """Return the files of the np.memmap arrays that xarray, pandas or another library wraps in ``array``."""
    owners = (memory_owner(backing) for backing in backing_arrays(array) if isinstance(backing, np.ndarray))
    return [os.fspath(owner.filename) for owner in owners if isinstance(owner, np.memmap) and owner.filename]


def _is_only_read(array: Any) -> bool:
    if is_dataset(array):
        return bool(array.file.mode == "r")
    if library_of(array) == "tables":
        return bool(getattr(array, "table", array)._v_file.mode == "r")
    return not isinstance(array, np.ndarray)


def _uses_dask(array: Any) -> bool:
    """Whether it is an array of Dask, or one of xarray that wraps such an array."""
    return "dask" in (library_of(array), library_of(xarray_contents(array)))


def _places_of_array(array: Any) -> Iterator[FileRegion]:
    """Yield the place of ``array``, and those of its parts or sources."""
    arrays = joined_variables(array) if library_of(array) == "netCDF4" else [array]
    yield from filter(None, map(place_of_array, arrays))
    if is_dataset(array):
        with suppress(CqsaError):  # the library that wraps it may read what we would refuse
            array = Hdf5Dataset(array, "out").as_parts()
    if isinstance(array, DiskArray):
        yield from _places_of_stored(array.stored)


def _places_of_stored(stored: StoredArray) -> Iterator[FileRegion]:
    for file in stored.files:
        span = None
        if file.offset is not None and file.compressed_member is None:
            span = Range(file.offset, file.offset + file.nbytes)
        yield _named_place(file.path, file.name, span)


def _named_place(path: str, name: Any, span: Range | None) -> FileRegion:
    if os.path.basename(path) in ZARR_METADATA:
        return FileRegion(os.path.dirname(path))
    return FileRegion(path, name, None if span is None else FileBytes.of_range(span))
