"""Open arrays of netCDF4, h5netcdf, PyTables, TensorStore and Zarr."""

from __future__ import annotations

import os
import posixpath
import sys
from contextlib import ExitStack, suppress
from typing import Any

from ...system.disks import absolute_path
from ...system.errors import ArgumentError
from ...system.wording import type_phrase
from ..base.archives import READ_ERRORS
from ..base.layout import LAYOUTS, LSE_LAYOUTS, Layout, parse_layout
from ..libraries.blosc_chunks import local_folder
from ..libraries.sliced import NETCDF_LOCK, LazyArray
from ..metadata.conventions import dataset_behind, has_base, joined_variables, library_of, missing_marks
from ..metadata.layout_attribute import refuse_doubtful_layout, stated_layout
from ..metadata.netcdf import is_short
from ..sources.box_source import BoxSource
from ..sources.source import TokenSource
from ..zarr import store as zarr_store
from ..zarr.version import require_zarr_3
from .argument import InLibraryFile
from .hdf5 import Hdf5Dataset
from .regions import FileRegion


class NetcdfVariable(InLibraryFile):
    """A variable of netCDF4."""

    @staticmethod
    def accepts(given: Any) -> bool:
        return library_of(given) == "netCDF4"

    def check_open(self) -> None:
        if hasattr(type(self.given), "groups"):
            sentence = "it is a whole file or group, not one of its variables"
            remedy = f'Pass {self.role}["name"].'
            raise ArgumentError(self.role, type_phrase(self.given), "one of its variables", remedy, sentence=sentence)
        try:
            if hasattr(type(self.given), "__getitem__"):
                len(self.given.shape)
        except (*READ_ERRORS, AttributeError, KeyError, TypeError) as error:  # h5netcdf 1.4 raises the last
            raise self._closed_file_error() from error

    @property
    def place(self) -> FileRegion | None:
        if not is_netcdf_variable(self.given):  # one of h5netcdf or of an MFDataset reads from others
            return None
        with NETCDF_LOCK:
            group = self.given.group()
            return FileRegion(absolute_path(group.filepath()), posixpath.join(group.path, self.given.name))

    def places(self) -> list[FileRegion]:
        variables = joined_variables(self.given) if library_of(self.given) == "netCDF4" else []
        return list(filter(None, (NetcdfVariable(variable).place for variable in variables)))


class H5netcdfVariable(NetcdfVariable):
    """A variable of h5netcdf. One that ends before its dimension is read as its dataset: each slice would copy all."""

    @staticmethod
    def accepts(given: Any) -> bool:
        return library_of(given) == "h5netcdf"

    @property
    def _is_read_as_hdf5(self) -> bool:
        dataset = dataset_behind(self.given)
        return dataset is not None and is_short(dataset)

    def check_comparable(self) -> None:
        super().check_comparable()
        missing_marks(self.given, self.role)  # raises if it is packed: its dtype is not that of its values

    def _open_tokens(self, layout: str | Layout | None) -> TokenSource:
        self.check_open()
        if not self._is_read_as_hdf5:
            return super()._open_tokens(layout)
        axes = parse_layout(layout, self.given.ndim, self.role)
        return Hdf5Dataset(dataset_behind(self.given), self.role).tokens(axes)

    def boxes(self, *, expects_gaps: bool = False) -> BoxSource:
        self.check_open()
        if not self._is_read_as_hdf5:
            return super().boxes(expects_gaps=expects_gaps)
        return Hdf5Dataset(dataset_behind(self.given), self.role).boxes()


class TablesArray(InLibraryFile):
    """An array, table or column of PyTables."""

    @staticmethod
    def accepts(given: Any) -> bool:
        return library_of(given) == "tables"

    def check_open(self) -> None:
        if not getattr(self.given, "_v_isopen", True):
            raise self._closed_file_error()

    @property
    def _node(self) -> Any:
        return getattr(self.given, "table", self.given)  # of a column

    @property
    def place(self) -> FileRegion:
        return FileRegion(absolute_path(self._node._v_file.filename), self._node._v_pathname)

    @property
    def may_get_new_times(self) -> bool:
        return bool(self._node._v_file.mode != "r")


class TensorStoreArray(InLibraryFile):
    """A store of TensorStore. It may be a view that is costly to slice, so its integers are read whole."""

    @staticmethod
    def accepts(given: Any) -> bool:
        return library_of(given) == "tensorstore"

    @property
    def place(self) -> FileRegion | None:
        with suppress(AttributeError, KeyError, ValueError):  # an array in memory has no store
            if self.given.kvstore.spec().to_json()["driver"] == "file":
                return FileRegion(absolute_path(self.given.kvstore.path))
        return None

    def stored_integers(self, files: ExitStack) -> LazyArray | None:
        return None


class ZarrArray(InLibraryFile):
    """An array of zarr-python."""

    may_state_layout = True

    @staticmethod
    def accepts(given: Any) -> bool:
        return library_of(given) == "zarr" and hasattr(given, "shape")

    def check_comparable(self) -> None:
        super().check_comparable()
        missing_marks(self.given, self.role)  # raises if it is packed: its dtype is not that of its values

    @property
    def dimensions(self) -> tuple[Any, ...] | None:
        return zarr_store.dimensions(self.given)

    @property
    def optional_layout(self) -> Layout | None:
        """Other programs have attributes of the same name. The axis of a vector depends on the role, as for a name."""
        array = self.given
        if array.ndim <= 1:
            return None
        name, doubt = stated_layout(array.attrs, self.dimensions, array.shape, str(array.store_path))
        refuse_doubtful_layout(doubt)
        is_usable = isinstance(name, str) and name in LAYOUTS + LSE_LAYOUTS and len(name) == array.ndim
        return Layout(name) if is_usable else None

    @property
    def reads_only_its_files(self) -> bool:
        return True

    @property
    def place(self) -> FileRegion:
        require_zarr_3("array")
        store, path = self.given.store, self.given.path
        if type(store).__name__ == "ZipStore" and store.read_only:
            return FileRegion(absolute_path(store.path), path)
        folder = local_folder(store)
        return FileRegion(str(self.given.store_path) if folder is None else absolute_path(os.path.join(folder, path)))

    def shared_name(self) -> str | None:
        store, path = self.given.store, self.given.path
        if hasattr(store, "root"):  # a store in a local folder
            return str(os.path.join(store.root, path))
        if has_base(store, "ZipStore"):
            return f"{store.path}:{path}" if path else str(store.path)
        return super().shared_name()


def is_netcdf_variable(array: object) -> bool:
    """Whether ``array`` is a variable of netCDF4. Does not import that package."""
    netcdf = sys.modules.get("netCDF4")
    return netcdf is not None and isinstance(array, netcdf.Variable)


def is_zarr_array(array: object) -> bool:
    """Whether ``array`` is a Zarr array. Does not import zarr."""
    zarr = sys.modules.get("zarr")
    return zarr is not None and isinstance(array, zarr.Array)
