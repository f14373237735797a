"""Arrays in files that this package reads itself: those of ``cqsa.open``, results, and names."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from typing import IO, Any

import numpy as np

from ...system.errors import ArgumentError
from .. import flat, h5
from ..base.archives import open_data
from ..base.dtypes import element_dtype
from ..base.layout import DEFAULT_LAYOUTS, PAIR_INPUTS, Layout, parse_layout
from ..base.signatures import is_hdf5
from ..coordinates.stored_labels import StoredLabels
from ..flat.array import FlatArray
from ..libraries.sliced import LazyArray
from ..libraries.wrappers import unit_of
from ..lookup.inspection import Locking, array_names, inspect_array, opened, opened_dataset
from ..metadata.dataset_storage import is_virtual
from ..metadata.encoding import UnappliedType
from ..metadata.layout_attribute import refuse_doubtful_layout
from ..opening.disk_array import DiskArray
from ..opening.named import dataset as named_dataset
from ..opening.named import refuse_parts
from ..opening.references import only_name, parse_reference, resolve_reference
from ..parts.patterns import is_pattern
from ..sources.box_source import BoxSource
from ..sources.flags import refuse_boolean_parts, refuse_flags
from ..sources.source import TokenSource
from ..sources.stored_array import HDF5_KINDS, JOINED, StoredArray, refuse_reversed_array
from ..zarr import store as zarr_store
from .argument import Argument, FileOptions, distinct_units, has_integers
from .file_libraries import ZarrArray
from .hdf5 import Hdf5Dataset
from .regions import FileRegion, places_of_stored


class OpenedArray(Argument):
    """A DiskArray."""

    may_state_layout = True

    @staticmethod
    def accepts(given: Any) -> bool:
        return isinstance(given, DiskArray)

    @property
    def _array(self) -> DiskArray:
        array: DiskArray = self.given
        return array

    def check_comparable(self) -> None:
        self._array.check_axes(self.role)

    def joined_in(self, layout: Layout) -> Argument:
        return replace(self, given=self._array.in_layout(layout))

    @property
    def dimensions(self) -> tuple[Any, ...] | None:
        return self._array.stored.dimensions

    @property
    def own_dimensions(self) -> tuple[Any, ...] | None:
        if self.dimensions is not None or self._array.ndim != 1:
            return self.dimensions
        stored = self._array.first_part().stored
        if stored.kind not in HDF5_KINDS:
            return None
        with opened_dataset(stored.path, self.locking, stored.name) as dataset:
            return Hdf5Dataset(dataset, self.role).own_dimensions

    @property
    def stored_labels(self) -> list[StoredLabels | None]:
        """Parts are joined in its present layout."""
        return self._array.labels()

    @property
    def has_binding_layout(self) -> bool:
        return self._array.layout != DEFAULT_LAYOUTS.get(self._array.ndim)

    @property
    def units(self) -> list[Any]:
        return distinct_units([self._array.stored.units])

    def unapplied_types(self, dtype: np.dtype) -> set[UnappliedType | None]:
        return {file.unapplied_type for file in self._array.stored.files}

    @property
    def stored(self) -> StoredArray:
        return self._array.stored

    def places(self) -> list[FileRegion]:
        return list(places_of_stored(self.stored))

    @property
    def locking(self) -> Locking:
        return self._array.locking

    @property
    def is_computed(self) -> bool:
        return False

    @property
    def may_be_in_file(self) -> bool:
        return True

    def plain_tokens(self, layout: str | None, options: FileOptions) -> TokenSource | None:
        return self.tokens(layout) if self.stored.is_plain else None

    def _open_tokens(self, layout: str | Layout | None) -> TokenSource:
        array, role = self._array, self.role
        element_dtype(array.dtype, role)
        refuse_flags(array.stored, role)
        array.check_has_tokens(role)
        if layout is None:
            refuse_doubtful_layout(array.stored.layout_doubt)
        if layout is not None or array.ndim <= 1:  # the axis of a vector depends on the role
            if not isinstance(layout, str):  # only the user's own layout settles the order of MATLAB's axes
                refuse_reversed_array(array.stored, role)
            array = array.in_layout(parse_layout(layout, array.ndim, role))
        if role in PAIR_INPUTS and array.layout.name not in ("n", "d"):  # it has more than queries or keys
            remedy = "Join them in a virtual dataset, or store each with a single axis, that of the keys."
            refuse_parts(array.stored, role, remedy)
        if role == "bias":
            refuse_boolean_parts(array.stored)
        array.check_axes(role)
        return array.source()

    def boxes(self, *, expects_gaps: bool = False) -> BoxSource:
        element_dtype(self._array.dtype, self.role)
        return self._array.boxes(self.role)

    @property
    def _as_parameter(self) -> DiskArray:
        is_joined = self._array.stored.kind == JOINED
        return joined_along_tokens(self._array, self.role) if is_joined else self._array

    def values(self) -> np.ndarray:
        return self._as_parameter.read_parameter()

    def stored_integers(self, files: ExitStack) -> LazyArray | None:
        return _of_disk_array(self._as_parameter)


class Name(Argument):
    """The name of an array in a file. That of an input is ``opened`` with the options of its call."""

    is_name = True

    @staticmethod
    def accepts(given: Any) -> bool:
        return isinstance(given, (str, os.PathLike))

    def opened(self, layout: str | Layout | None, options: FileOptions) -> Argument:
        reference = os.fspath(self.given)
        check_local(reference, self.role)
        array = named_dataset(
            reference, layout=layout, argument=self.role, locking=options.locking, follow_links=options.follow_links
        )
        return OpenedArray(array, self.role)

    @property
    def may_be_in_file(self) -> bool:
        return True

    def plain_tokens(self, layout: str | None, options: FileOptions) -> TokenSource | None:
        reference = os.fspath(self.given)
        if not isinstance(reference, str):
            return None
        path, name, transposed = parse_reference(reference, options.locking)
        if transposed or not os.path.isfile(path):  # a pattern or a Zarr store
            return None
        stored = inspect_array(
            path, only_name(path, self.role, options.locking) if name is None else name, layout=layout,
            locking=options.locking, argument=self.role, follow_links=options.follow_links, finds_sources=False,
        )  # fmt: skip
        # It has the layout already.
        return OpenedArray(DiskArray(stored, options.locking), self.role).plain_tokens(None, options)

    @property
    def units(self) -> list[Any]:
        return distinct_units([self._unit()])

    def _unit(self) -> Any:
        indirect = self.indirect_array()
        if indirect is not None:
            return indirect.stored.units
        path, name = self._place()
        if flat.raw.described(name) is not None and not is_hdf5(path):
            return None
        if array_names(path) is None:
            with self._dataset(path, name) as dataset:
                return unit_of(dataset.given)
        place = zarr_store._locate(path, name, self.role)  # None for the other formats, which have no attributes
        return None if place is None else unit_of(zarr_store.open_array(*place, self.role))

    def values(self) -> np.ndarray:
        indirect = self.indirect_array()
        if indirect is not None:
            return indirect.read_parameter()
        path, name = self._place()
        for read_elements in (flat.elements, zarr_store.elements):  # each returns None for a file of another format
            array = read_elements(path, name, self.role)
            if array is not None:
                return array
        with self._dataset(path, name) as dataset:
            return dataset.values()

    def stored_integers(self, files: ExitStack) -> LazyArray | None:
        indirect = self.indirect_array()
        if indirect is not None:
            return _of_disk_array(indirect)
        path, name = self._place()
        shard = flat.shard_of(path, name, self.role)
        match = flat.flat_array(shard, name, self.role)
        if match is not None:
            return _of_flat_array(shard, match[1], files)
        place = zarr_store._locate(path, name, self.role)
        if place is not None:
            return ZarrArray(zarr_store.open_array(*place, self.role), self.role).stored_integers(files)
        return files.enter_context(self._dataset(path, name)).stored_integers(files)

    def files(self) -> list[str]:
        """Return the files that ``values`` reads. Raises as it does."""
        indirect = self.indirect_array()
        if indirect is not None:
            return [indirect.stored.path, *indirect.stored.linked_from, *indirect.stored.paths]
        path, name = self._place()
        return [path, flat.shard_of(path, name, self.role)]

    def indirect_array(self) -> DiskArray | None:
        """Open a pattern, a name with ".T", an external link or a virtual dataset. Return None for other names."""
        reference = os.fspath(self.given)
        path, name, transposed = parse_reference(reference)
        has_sources = False
        if not (transposed or is_pattern(path)):
            if name is None or array_names(path) is not None or flat.raw.described(name) is not None:
                return None
            with opened(path, None) as file:
                target = h5.links.find(file, name, self.role)
                has_sources = not isinstance(target, h5.links.External) and is_virtual(target)
                if not (has_sources or isinstance(target, h5.links.External)):
                    return None
        # The functions that take such names have no argument follow_links, so they read any virtual dataset.
        array = named_dataset(reference, argument=self.role, follow_links=has_sources)
        return joined_along_tokens(array, self.role)

    def _place(self) -> tuple[str, str]:
        """Return its file, and its name in that."""
        return resolve_reference(os.fspath(self.given), self.role)

    @contextmanager
    def _dataset(self, path: str, name: str) -> Iterator[Hdf5Dataset]:
        with opened(path, None) as file:  # with its default locking
            yield Hdf5Dataset(h5.links.find(file, name, self.role), self.role)


def check_local(path: str, argument: str) -> None:
    """Raise ArgumentError for a URL, and for a path that only a shell would expand."""
    if not isinstance(path, str) or os.path.lexists(path.partition("/")[0]):
        return
    if path.startswith("~/"):
        sentence = f"the path {path!r} begins with ~, which is not expanded"
        remedy = f"Pass {os.path.expanduser(path)!r}."
        raise ArgumentError(argument, repr(path), "a path without ~", remedy, sentence=sentence)
    if re.match(r"(https?|ftp|s3|gs|gcs|az|abfs|hdfs|hf)://", path):
        remedy = "Open it with zarr or xarray and pass the array, or download the file."
        if argument == "out":
            remedy = "Write a local file, and upload it afterwards."
        raise ArgumentError(argument, f"the URL {path!r}", "a local path", remedy)


def joined_along_tokens(array: DiskArray, argument: str) -> DiskArray:
    """Return ``array`` with any parts joined along its tokens, which segment ids have last. Raises ArgumentError."""
    if array.ndim == 2 and argument in ("query_ids", "key_ids") and array.stored.kind == JOINED:
        array = array.in_layout(Layout("bn"))
        array.check_axes(argument)
    elif array.ndim > 1:
        refuse_parts(array.stored, argument)
    return array


def _of_disk_array(array: DiskArray) -> LazyArray | None:
    stored = array.stored
    if not has_integers(stored):
        return None
    chunks = stored.chunks
    if stored.has_parts:
        chunks = stored.oriented(max(stored.files, key=lambda part: part.chunk_bytes)).chunks
    if chunks is not None and len(chunks) != array.ndim:  # the sources of a virtual dataset may have other axes
        chunks = None
    return LazyArray(array.shape, stored.dtype, array.parameter_reader(), chunks)


def _of_flat_array(path: str, array: FlatArray, files: ExitStack) -> LazyArray | None:
    if array.unusable is not None or not has_integers(array):
        return None
    file = files.enter_context(open_data(path, array.compressed_member))
    chunks = (*array.shape[:-1], 1) if array.fortran else None  # these make each block contiguous in the file
    return LazyArray(array.shape, array.dtype, partial(_read_contiguous, file, array), chunks)


def _read_contiguous(file: IO[bytes], array: FlatArray, key: tuple[slice, ...]) -> np.ndarray:
    """Read a box whose elements follow each other in ``file``."""
    order: Any = "F" if array.fortran else "C"
    first = np.ravel_multi_index([axis.start for axis in key], array.shape, order=order)
    shape = [axis.stop - axis.start for axis in key]
    file.seek(array.offset + int(first) * array.dtype.itemsize)
    elements = np.frombuffer(file.read(math.prod(shape) * array.dtype.itemsize), array.dtype)
    return elements.reshape(shape, order=order)
