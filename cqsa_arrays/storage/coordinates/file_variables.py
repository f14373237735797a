"""The variables of an open file as netCDF's data model sees them, whether h5py, netCDF4 or zarr has opened it."""

from __future__ import annotations

import os
import posixpath
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from ...system.disks import absolute_path
from ...system.errors import StorageError, raise_if_refused_thread
from .. import h5
from ..base.archives import READ_ERRORS
from ..libraries.chunk_shapes import chunks_of
from ..libraries.sliced import NETCDF_LOCK
from ..libraries.undecoded import without_decoding
from ..lookup.inspection import Locking, opened_dataset
from ..metadata import netcdf
from ..metadata.conventions import dataset_behind, joined_variables, library_of
from ..metadata.coordinate_variable import Key
from ..metadata.dataset_names import name_in_file
from ..metadata.dataset_storage import attribute_names, has_external_files, is_virtual, prepare_properties
from ..metadata.encoding import Encoding, Undecoded, encoding_of
from ..metadata.placeholders import NAMESAKE_PREFIX, is_placeholder
from ..sources.stored_array import StoredArray
from ..zarr import store as zarr_store

# HDF5 and netCDF keep the structure of a file in these attributes. They take longer to read than most coordinates.
_STRUCTURE = ("CLASS", "NAME", "DIMENSION_LIST", "REFERENCE_LIST", "_Netcdf4Dimid", "_Netcdf4Coordinates")


class Dimension(NamedTuple):
    """A dimension, and the group that defines it. Zarr knows only names, so its groups are empty."""

    name: str
    group: str = ""


_UNKNOWN = Dimension("")


class FileVariable(ABC):
    """The ``array`` at ``path`` in ``file``. ``shape`` has the lengths of its ``dimensions``, which may be unknown."""

    array: Any
    file: str
    path: str

    @property
    def shape(self) -> tuple[int, ...]:
        return tuple(self.array.shape)

    @property
    def written_shape(self) -> tuple[int, ...]:
        """Its shape without unwritten records, if that is quicker to find."""
        return self.shape

    @property
    def chunks(self) -> tuple[int, ...] | None:
        return chunks_of(self.array)

    @property
    def is_external(self) -> bool:
        """Whether its elements are in other files."""
        return False

    @abstractmethod
    def dimensions(self) -> tuple[Dimension, ...]:
        """Return a dimension for each axis, or none at all."""

    @abstractmethod
    def attributes(self) -> dict[str, Any]:
        """Return a copy of its attributes."""

    def group_attributes(self) -> Mapping[str, Any]:
        """Return the attributes of its group, if it is read by h5py or zarr."""
        return {}

    @abstractmethod
    def at(self, path: str) -> FileVariable | None:
        """Return the variable at an absolute ``path`` in the same file, if there is one."""

    @abstractmethod
    def reader(self) -> Callable[[Key], np.ndarray]:
        """Return a function that reads stored elements. It opens the file again if ``opened_variable`` has closed it.

        Raises StorageError if they cannot be read here.
        """

    def encoding(self, name: str) -> Encoding | None:
        """Return how its stored elements stand for values. Raises ArgumentError, naming ``name``."""
        return encoding_of(self.array, np.dtype(self.array.dtype), name)


def file_variable(array: Any) -> FileVariable | None:
    """Return an open array of h5py, h5netcdf, netCDF4 or zarr as a variable; None for all other arrays."""
    dataset = dataset_behind(array)
    if dataset is not None:
        path = name_in_file(dataset)
        return _Hdf5Variable(dataset, path, None) if path else None
    if library_of(array) == "netCDF4":
        return _NetcdfVariable(joined_variables(array)[0])
    if library_of(array) != "zarr":
        return None
    if hasattr(array.store, "root"):
        return _in_folder(array, absolute_path(os.path.join(array.store.root, array.path)))
    return _ZarrVariable(array, repr(array.store), f"/{array.path}", partial(_open_in_store, array.store))


@contextmanager
def opened_variable(stored: StoredArray, locking: Locking) -> Iterator[FileVariable]:
    """Open the array that ``stored`` describes in an HDF5 file or a Zarr store, with its axes as they are stored."""
    if stored.kind not in zarr_store.KINDS:
        reopen = partial(opened_dataset, stored.path, locking)
        with reopen(stored.name) as dataset:
            yield _Hdf5Variable(dataset, dataset.name, reopen)
        return
    array = zarr_store.open_array(stored.path, stored.name, stored.label)
    if stored.kind == zarr_store.KIND:
        yield _in_folder(array, stored.file_or_folder)
    else:
        yield _ZarrVariable(array, stored.path, posixpath.join("/", stored.name), partial(_open_zipped, stored.path))


class _Hdf5Variable(FileVariable):
    """The h5py dataset at ``path``. ``reopen`` opens one by its path; it is None if the caller keeps the file open."""

    def __init__(self, dataset: Any, path: str | bytes, reopen: Callable[[str], Any] | None, file: Any = None) -> None:
        self.array = dataset
        self._file = dataset.file if file is None else file
        # A call shares one handle, which may have been opened by a relative name.
        self.file = self._file.filename if reopen is None else absolute_path(self._file.filename)
        self.path = h5.links.decoded(path)
        self._reopen = reopen

    @property
    def shape(self) -> tuple[int, ...]:
        return netcdf.netcdf_shape(self.array) or ()

    @property
    def written_shape(self) -> tuple[int, ...]:
        return self.array.shape or ()

    @property
    def chunks(self) -> tuple[int, ...] | None:
        return self.array.chunks if prepare_properties(self.array) else None

    @property
    def is_external(self) -> bool:
        return has_external_files(self.array) or is_virtual(self.array)

    def dimensions(self) -> tuple[Dimension, ...]:
        scales = netcdf.scales_of(self.array)
        if scales is not None:
            return tuple(map(self._dimension_of, scales))
        if not (self.array.shape and self.array.is_scale):
            return ()
        # A scale of several axes cannot have scales itself, so netCDF lists the numbers of its dimensions.
        numbers = np.ravel(self.array.attrs.get("_Netcdf4Coordinates", [-1] * self.array.ndim))
        if self.array.dtype == "S1" and self.array.ndim == 2:  # the characters need no name
            return self._dimension_of(self.array), _UNKNOWN
        return self._dimension_of(self.array), *map(self._numbered_dimension, numbers[1:])

    def _dimension_of(self, scale: Any) -> Dimension:
        path = self.path if scale is self.array else h5.links.decoded(scale.name or "")
        group, name = posixpath.split(path)
        return Dimension(name, group)

    def _numbered_dimension(self, number: int) -> Dimension:
        import h5py

        for group in enclosing_groups(self.path):
            for name in self._file[group]:
                node = self._node(posixpath.join(group, name))
                if isinstance(node, h5py.Dataset) and node.is_scale and node.attrs.get("_Netcdf4Dimid") == number:
                    return self._dimension_of(node)
        return _UNKNOWN

    def attributes(self) -> dict[str, Any]:
        attributes = {}
        stored = self.array.attrs
        for name in attribute_names(self.array):
            if name not in _STRUCTURE:
                with suppress(OSError, TypeError):  # a type that h5py cannot read
                    attributes[name] = stored[name]
        return attributes

    def group_attributes(self) -> Mapping[str, Any]:
        return self._file[posixpath.dirname(self.path)].attrs

    def at(self, path: str) -> FileVariable | None:
        import h5py

        group, name = posixpath.split(path)
        for node_path in (path, posixpath.join(group, NAMESAKE_PREFIX + name)):
            node = self._node(node_path)
            if isinstance(node, h5py.Dataset) and not is_placeholder(node):
                return _Hdf5Variable(node, node.name, self._reopen, self._file)
        return None

    def _node(self, path: str) -> Any:
        """Return the object at ``path``; None unless hard links lead there. Others may lead to other files."""
        import h5py

        node = self._file
        for name in filter(None, h5.links.encoded(path).split(b"/")):
            if not isinstance(node, h5py.Group) or not node.id.links.exists(name):
                return None
            if node.id.links.get_info(name).type != h5py.h5l.TYPE_HARD:
                return None
            node = node[name]
        return node

    def reader(self) -> Callable[[Key], np.ndarray]:
        obstacle = h5.filters.missing_filters(self.array) if prepare_properties(self.array) else None
        if obstacle is not None:
            raise StorageError(obstacle)
        return self._read

    def _read(self, key: Key) -> np.ndarray:
        if self.array or self._reopen is None:
            return netcdf.read_padded(self.array, key)
        with self._reopen(self.path) as dataset:
            return netcdf.read_padded(dataset, key)


class _NetcdfVariable(FileVariable):
    """A variable of the package netCDF4, which also reads netCDF-3. ``Coordinates`` holds ``NETCDF_LOCK``."""

    def __init__(self, variable: Any) -> None:
        self.array = variable
        with NETCDF_LOCK:
            group = variable.group()
            self.file = group.filepath()
            self.path = posixpath.join(group.path, variable.name)
        while group.parent is not None:
            group = group.parent
        self._root = group

    @property
    def shape(self) -> tuple[int, ...]:
        with NETCDF_LOCK:
            # MFDataset replaces the unlimited dimension of its first file by one that lists the lengths in all files.
            return tuple(getattr(axis, "dimlens", [len(axis)])[0] for axis in self.array.get_dims())

    def dimensions(self) -> tuple[Dimension, ...]:
        dimensions = []
        for name in self.array.dimensions:
            group = self.array.group()
            while name not in group.dimensions:
                group = group.parent
            dimensions.append(Dimension(name, group.path))
        return tuple(dimensions)

    def attributes(self) -> dict[str, Any]:
        return dict(self.array.__dict__)

    def at(self, path: str) -> FileVariable | None:
        *group_names, name = path.lstrip("/").split("/")
        group = self._root
        for group_name in group_names:
            group = group.groups.get(group_name)
            if group is None:
                return None
        return file_variable(group.variables[name]) if name in group.variables else None

    def encoding(self, name: str) -> Encoding | None:
        dtype = np.dtype(self.array.dtype)
        return encoding_of(Undecoded(self.attributes(), dtype), dtype, name)

    def reader(self) -> Callable[[Key], np.ndarray]:
        return self._read

    def _read(self, key: Key) -> np.ndarray:
        with without_decoding(self.array):
            return np.asarray(self.array[(*key, ...)])


class _ZarrVariable(FileVariable):
    """An array of zarr. ``open_at`` opens one by its path, or returns None."""

    def __init__(self, array: Any, store: str, path: str, open_at: Callable[[str], Any]) -> None:
        self.array = array
        self.file = store
        self.path = path
        self._open_at = open_at

    def dimensions(self) -> tuple[Dimension, ...]:
        names = zarr_store.dimensions(self.array)
        if names is None and self.array.ndim == 1:  # an array that has the name of a dimension needs no other sign
            names = (posixpath.basename(self.path),)
        return tuple(map(Dimension, names or ()))

    def attributes(self) -> dict[str, Any]:
        return dict(self.array.attrs)

    def group_attributes(self) -> Mapping[str, Any]:
        import zarr

        group = posixpath.dirname(self.path).lstrip("/")
        if hasattr(self.array.store, "root"):  # the array may be the root of its own store
            return zarr_store.group_attributes(os.path.join(self.file, group))
        with suppress(FileNotFoundError):  # an array needs no group
            return zarr.Group.open(zarr.storage.StorePath(self.array.store, group), zarr_format=None).attrs
        return {}

    def at(self, path: str) -> FileVariable | None:
        array = self._open_at(path)
        return None if array is None else _ZarrVariable(array, self.file, path, self._open_at)

    def reader(self) -> Callable[[Key], np.ndarray]:
        return partial(_read_zarr, self._open_at, self.path)  # an open array would keep its archive open


def _read_zarr(open_at: Callable[[str], Any], path: str, key: Key) -> np.ndarray:
    return np.asarray(open_at(path)[(*key, ...)])


def _in_folder(array: Any, folder: str) -> FileVariable:
    """Return the Zarr ``array`` in ``folder`` as a variable of the outermost group around it."""
    root = folder
    while root != os.path.dirname(root) and zarr_store.is_group(os.path.dirname(root)):
        root = os.path.dirname(root)
    path = posixpath.normpath("/" + os.path.relpath(folder, root).replace(os.sep, "/"))
    return _ZarrVariable(array, root, path, partial(_open_in_folder, root))


def _open_in_folder(root: str, path: str) -> Any:
    file = zarr_store.metadata_file(root, path)
    return None if file is None else zarr_store.open_array(file, "/", path)


def _open_zipped(archive: str, path: str) -> Any:
    name = path.lstrip("/")
    return zarr_store.open_array(archive, name, path) if name in (zarr_store.names(archive) or ()) else None


def _open_in_store(store: Any, path: str) -> Any:
    import zarr

    try:
        return zarr.open_array(zarr.storage.StorePath(store, path.lstrip("/")))
    except (*READ_ERRORS, KeyError) as error:
        raise_if_refused_thread(error)
        return None  # there is no array


def enclosing_groups(path: str) -> Iterator[str]:
    """Yield the groups around the variable at ``path``, from its own to the root.

    >>> list(enclosing_groups("/run/ocean/sst"))
    ['/run/ocean', '/run', '/']
    """
    while path != posixpath.dirname(path):
        path = posixpath.dirname(path)
        yield path
