"""Open arrays of netCDF4, h5netcdf, PyTables, TensorStore and Zarr."""

from __future__ import annotations

import os
from contextlib import ExitStack
from typing import Any

from ...system.errors import ArgumentError
from ...system.wording import type_phrase
from ..base.archives import READ_ERRORS
from ..base.layout import LAYOUTS, LSE_LAYOUTS, Layout, parse_layout
from ..libraries.sliced import LazyArray
from ..metadata.conventions import dataset_behind, has_base, library_of, missing_marks
from ..metadata.layout_attribute import refuse_doubtful_layout, stated_layout
from ..metadata.netcdf import is_short
from ..sources.box_source import BoxSource
from ..sources.source import TokenSource
from ..zarr import store as zarr_store
from .argument import InLibraryFile
from .hdf5 import Hdf5Dataset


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


class TensorStoreArray(InLibraryFile):
    """A store of TensorStore. It may be a view that is costly to slice, so its integers are read whole."""

    @staticmethod
    def accepts(given: Any) -> bool:
        return library_of(given) == "tensorstore"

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

    def shared_name(self) -> str | None:
        store, path = self.given.store, self.given.path
        if hasattr(store, "root"):  # a store in a local folder
            return str(os.path.join(store.root, path))
        if has_base(store, "ZipStore"):
            return f"{store.path}:{path}" if path else str(store.path)
        return super().shared_name()
