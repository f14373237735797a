"""Open datasets of h5py, and their lazy views."""

from __future__ import annotations

import sys
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from ...scoring.ranges import Range
from ...system.errors import CqsaError
from .. import h5
from ..base.kept_files import stop_keeping_files
from ..base.layout import MAX_FILE_RANK, NO_LAYOUT, Layout, file_rank_error
from ..boxes.copied import copied_if_costly
from ..boxes.records import recorded_layout
from ..coordinates.file_variables import file_variable
from ..coordinates.stored_labels import StoredLabels, labels_of_variable
from ..libraries.sliced import LazyArray, read_errors, read_slice
from ..lookup.inspection import require_sources, with_sources
from ..metadata.conventions import is_hdf5_text
from ..metadata.dataset_names import name_in_file
from ..metadata.dataset_storage import is_virtual, storage_kind
from ..metadata.encoding import encoding_of
from ..metadata.layout_attribute import refuse_doubtful_layout
from ..metadata.netcdf import netcdf_shape, read_padded
from ..metadata.views import viewed_dataset
from ..opening.array_reading import read_wanted
from ..opening.disk_array import DiskArray
from ..sources.box_source import BoxSource, decoded_boxes
from ..sources.converted import decoded
from ..sources.flags import refuse_flags
from ..sources.source import TokenSource
from ..sources.stored_array import StoredArray, place_of, refuse_reversed_array
from .argument import FileOptions, InLibraryFile, has_integers, not_in_a_file
from .regions import FileBytes, FileRegion, places_of_stored


class Hdf5View(InLibraryFile):
    """A view such as ``dataset.astype("f8")``. The attributes of its dataset apply to it."""

    may_state_layout = True

    @staticmethod
    def accepts(given: Any) -> bool:
        return viewed_dataset(given) is not None

    @property
    def _dataset(self) -> Any:
        return viewed_dataset(self.given)

    def check_open(self) -> None:
        if not self._dataset:
            raise self._closed_file_error("a dataset")

    def check_comparable(self) -> None:
        super().check_comparable()
        h5.stored.check_meaning(self._dataset, self.role)
        require_sources(self._dataset, self.role)

    @property
    def dimensions(self) -> tuple[Any, ...] | None:
        if not hasattr(self.given, "shape") or self.given.dtype.shape:  # a field of vectors has further axes
            return None
        return Hdf5Dataset(self._dataset, self.role).dimensions

    def shared_name(self) -> str | None:
        return None

    def _layout_of_slices(self, rank: int, layout: str | Layout | None) -> str | Layout | None:
        return h5.stored.view_layout(self._dataset, rank, self.role, layout)

    def boxes(self, *, expects_gaps: bool = False) -> BoxSource:
        if self._is_sliced():
            h5.stored.check_view(self._dataset, self.role)
        return super().boxes(expects_gaps=expects_gaps)

    def values(self) -> np.ndarray:
        self.check_open()
        require_sources(self._dataset, self.role)
        return super().values()

    def stored_integers(self, files: ExitStack) -> LazyArray | None:
        return None


class Hdf5Dataset(Hdf5View):
    """A dataset. Contiguous data in a file that is open read-only are read by position.

    All others are read through h5py, which may hold changes that are not in the file yet.
    """

    @staticmethod
    def accepts(given: Any) -> bool:
        return is_dataset(given)

    @property
    def _dataset(self) -> Any:
        return self.given

    @property
    def _is_read_as_hdf5(self) -> bool:
        return True

    @property
    def shape(self) -> tuple[int, ...]:
        return netcdf_shape(self.given)

    @property
    def dimensions(self) -> tuple[Any, ...] | None:
        return h5.stored.dimensions(self.given)

    @property
    def own_dimensions(self) -> tuple[Any, ...] | None:
        names = self.dimensions
        if names is None and self.given.ndim == 1 and self.given.is_scale:
            path = name_in_file(self.given)
            if path:
                return (h5.links.decoded(path).rpartition("/")[2],)
        return names

    @property
    def stored_labels(self) -> list[StoredLabels | None]:
        variable = file_variable(self.given)
        return [] if variable is None else labels_of_variable(variable, variable.shape)

    @property
    def has_binding_layout(self) -> bool:
        return "layout" in self.given.attrs

    @property
    def place(self) -> FileRegion:
        dataset = self.given
        size_bytes = dataset.id.get_storage_size() if storage_kind(dataset) != "chunked" else 0
        offset = dataset.id.get_offset() if size_bytes else None
        elements = None if offset is None else FileBytes.of_range(Range(offset, offset + size_bytes))
        return FileRegion(h5.file_path.path_of(dataset.file), name_in_file(dataset), elements, dataset)

    def places(self) -> list[FileRegion]:
        virtual = None
        with suppress(CqsaError):  # the library that wraps it may read what we would refuse
            virtual = self.as_parts()
        return [self.place] if virtual is None else [self.place, *places_of_stored(virtual.stored)]

    @property
    def may_get_new_times(self) -> bool:
        return bool(self.given.file.mode != "r")

    def shared_name(self) -> str | None:
        self.check_open()
        stored = h5.stored.inspect(self.given, self.role, NO_LAYOUT)
        if not stored.on_disk:
            return None
        name = place_of(stored.path, stored.name)
        if self.given.file.mode != "r":  # HDF5 locks the file, and holds back what was written
            raise not_in_a_file(self.role, "a dataset whose file is open for writing", f"Close it, and pass {name!r}.")
        return name

    def as_parts(self, layout: str | Layout | None = None, *, follow_links: bool = False) -> DiskArray | None:
        dataset = self.given
        if not (dataset and is_virtual(dataset)):
            return None
        stop_keeping_files()  # as in ``flaw_of_sources``
        is_writable = dataset.file.mode != "r"
        if is_writable:
            dataset.file.flush()  # it may hold sources too, which are opened by name
        own = h5.stored.inspect(dataset, self.role, layout)
        stored = with_sources(own, dataset, self.role, follow_links=follow_links)
        if stored.unreadable is None and h5.open_virtual.may_have_other_sources(dataset, own):
            h5.open_virtual.check_same_sources(dataset, own, stored, partial(read_wanted, stored, None))
        return DiskArray(replace(stored, file_mtime_ns=0) if is_writable else stored)

    def _open_tokens(self, layout: str | Layout | None) -> TokenSource:
        self.check_open()
        virtual = self.as_parts(layout)
        if virtual is not None:
            refuse_flags(virtual.stored, self.role)
            virtual.check_axes(self.role)
            return virtual.source()
        return self._tokens_of(h5.stored.inspect(self.given, self.role, layout))

    @property
    def may_be_in_file(self) -> bool:
        return True

    def plain_tokens(self, layout: str | None, options: FileOptions) -> TokenSource | None:
        self.check_open()
        if h5.stored.has_scales(self.given):  # before ``inspect``, which may warn of them
            return None
        stored = h5.stored.inspect(self.given, self.role, layout)
        return self._tokens_of(stored) if stored.is_plain else None

    def _tokens_of(self, stored: StoredArray) -> TokenSource:
        refuse_flags(stored, self.role)
        DiskArray(stored).check_has_tokens(self.role)
        refuse_reversed_array(stored, self.role)
        refuse_doubtful_layout(stored.layout_doubt)
        if stored.offset is not None:
            return DiskArray(stored).source()
        stored.check_readable()
        return decoded(h5.chunked.ChunkedSource(self.given, stored, owns_file=False), stored.encoding, self.role)

    def boxes(self, *, expects_gaps: bool = False) -> BoxSource:
        self.check_open()
        dataset = self.given
        if is_virtual(dataset):
            if dataset.ndim > MAX_FILE_RANK:
                raise file_rank_error(dataset.ndim, self.role)
            virtual = self.as_parts(recorded_layout(dataset.shape))
            assert virtual is not None
            return virtual.boxes(self.role)
        stored = h5.stored.inspect(dataset, self.role, NO_LAYOUT)
        if stored.offset is not None:
            return DiskArray(stored).boxes(self.role)
        stored.check_readable()
        return decoded_boxes(
            copied_if_costly(h5.boxes.Hdf5Boxes(dataset, stored, owns_file=False)), stored.encoding, self.role
        )

    def values(self) -> np.ndarray:
        """Return its values, with any records that a short netCDF variable lacks."""
        self.check_open()
        dataset, role = self.given, self.role
        require_sources(dataset, role)
        with read_errors(role, ...):
            # h5py reads the booleans of PyTables as uint8. The other arguments need numbers, and so accept them.
            if role == "blocks" and h5.stored.holds_pytables_booleans(dataset):
                return read_slice(dataset, (), role).astype(bool, copy=False)
            shape = self.shape
            if shape == dataset.shape or is_hdf5_text(dataset):  # padding would read the strings
                return read_slice(dataset, (), role)
            elements = read_padded(dataset, tuple(slice(0, length) for length in shape))
        encoding = encoding_of(dataset, elements.dtype, role)
        return elements if encoding is None else encoding.decoded(elements, role)

    def stored_integers(self, files: ExitStack) -> LazyArray | None:
        self.check_open()
        require_sources(self.given, self.role)
        with read_errors(self.role, ...):
            if not has_integers(self.given) or self.shape != self.given.shape:  # ``values`` pads a short variable
                return None
        return InLibraryFile.stored_integers(self, files)


def is_dataset(array: object) -> bool:
    """Whether ``array`` is an h5py dataset. Does not import h5py."""
    h5py = sys.modules.get("h5py")
    return h5py is not None and isinstance(array, h5py.Dataset)
