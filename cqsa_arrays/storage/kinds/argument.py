"""The record of an array argument. Its subclasses say how each kind of array differs from one like NumPy's."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from numbers import Real
from typing import Any, ClassVar, Protocol

import numpy as np

from ...system.errors import ArgumentError
from ...system.wording import type_phrase
from ..base.dtypes import element_dtype
from ..base.kept_files import stop_keeping_files
from ..base.layout import Layout, parse_layout
from ..boxes.copied import copied_if_costly
from ..boxes.sliced import SlicedBoxes
from ..coordinates.file_variables import file_variable
from ..coordinates.stored_labels import StoredLabels, labels_of_variable
from ..libraries.chunk_shapes import decoded_chunks_of
from ..libraries.gpu_import import is_on_gpu
from ..libraries.host import base_memmap
from ..libraries.sliced import (
    NETCDF_LOCK,
    LazyArray,
    SlicedSource,
    element_type,
    has_own_slicing,
    is_frame,
    is_sliced,
    is_sparse,
    read_slice,
    read_values,
    sliceable,
)
from ..libraries.wrappers import mask_of, nested_arrays, unit_of
from ..lookup.inspection import Locking
from ..metadata.advice import conversion_advice
from ..metadata.conventions import dataset_behind, library_of, owner_of_attributes, unapplied_attributes
from ..metadata.encoding import STORING_LIBRARIES, UnappliedType, encoding_of, unapplied_type
from ..metadata.netcdf import default_fill
from ..metadata.shown_numbers import input_encoding
from ..metadata.tensors import refuse_unreadable
from ..opening.backing_checks import check_backing_datasets
from ..opening.disk_array import DiskArray
from ..sources.box_source import BoxSource, decoded_boxes
from ..sources.converted import decoded
from ..sources.source import TokenSource
from ..sources.stored_array import StoredArray
from .memory import as_array, is_plain, memory_boxes, memory_source, name_of_map, refuse_file_names, refuse_mask
from .regions import FileRegion, place_of_map

Positions = Mapping[str, np.ndarray]
# Slices of these libraries are only read. Those of others, such as Dask, may take any time to compute.
_STORING_LIBRARIES = frozenset(
    ("h5netcdf", "h5py", "netCDF4", "numpy", "pandas", "scipy", "tables", "tensorstore", "zarr")
)
_NUMPY_TYPES = np.ndarray, np.memmap


class FileOptions(Protocol):
    """The options of a call that say how to open a file."""

    @property
    def locking(self) -> Locking: ...
    @property
    def follow_links(self) -> bool: ...


@dataclass(frozen=True, eq=False)
class Argument:
    """What the user has ``given`` for the argument ``role``, which errors name. Nothing is read until it is asked for.

    Once its axes are ``matched`` to those of other inputs, it has a ``layout``. ``positions`` then has the indices to
    read along each axis that its labels reorder, by the letter of the axis.

    This class serves arrays that share their memory or take NumPy's slices, and refuses what is no array.
    """

    given: Any
    role: str = "array"
    layout: Layout | None = None
    positions: Positions | None = None

    is_name: ClassVar[bool] = False
    is_patches: ClassVar[bool] = False
    # Whether an attribute of the stored array may state its layout.
    may_state_layout: ClassVar[bool] = False

    @staticmethod
    def accepts(given: Any) -> bool:
        """Whether ``given`` is of this kind. Only its type may count: the array of a closed file answers nothing."""
        return True

    def check_open(self) -> None:
        """Raise ArgumentError if its shape and type are unavailable, as in a file that is closed."""
        if not self.is_numpy:
            refuse_unreadable(self.given, self.role)

    def check_comparable(self) -> None:
        """Raise ArgumentError if its values are not simply its stored elements; StorageError if it cannot be read."""
        refuse_mask(self.given, self.role)

    def opened(self, layout: str | Layout | None, options: FileOptions) -> Argument:
        """Return the array that it names, in this ``layout``, or else itself. Raises ArgumentError or StorageError."""
        self.check_open()
        return self

    # ---- its axes

    @property
    def is_matched(self) -> bool:
        return self.layout is not None

    def matched(self, layout: Layout, positions: Positions | None = None) -> Argument:
        """Return it with its axes settled, whatever the layout of the call."""
        return replace(self, layout=layout, positions=positions)

    def joined_in(self, layout: Layout) -> Argument:
        """Return it with any parts joined along the tokens of ``layout``."""
        return self

    @property
    def cells(self) -> Argument:
        """The array of which it is the patches, or else itself."""
        return self

    @property
    def shape(self) -> tuple[int, ...]:
        """The lengths of its axes, with any records that a netCDF variable lacks."""
        return tuple(map(int, self.given.shape))

    @property
    def stated_shape(self) -> tuple[int, ...]:
        """The shape that it states, unchecked; () if it has none. That of parts need not fit their layout."""
        return tuple(getattr(self.stored or self.given, "shape", None) or ())

    @property
    def dimensions(self) -> tuple[Any, ...] | None:
        """The names of its dimensions; None unless it has one for each."""
        if not hasattr(self.given, "shape"):
            return None
        names = getattr(self.given, "dims", None) or getattr(self.given, "dimensions", None)
        return names if isinstance(names, tuple) and len(names) == len(self.given.shape) else None

    @property
    def own_dimensions(self) -> tuple[Any, ...] | None:
        """Like ``dimensions``, but a coordinate in HDF5, such as "data.nc:/time", names its own dimension."""
        return self.dimensions

    @property
    def has_indexes(self) -> bool:
        """Whether it carries labels by which it can be reordered."""
        return False

    @property
    def indexes(self) -> list[Any]:
        """These labels for each axis; an empty list without them."""
        return []

    @property
    def stored_labels(self) -> list[StoredLabels | None]:
        """The labels that its files have for each axis; an empty list if it is in no such file."""
        variable = file_variable(self.given)
        return [] if variable is None else labels_of_variable(variable, tuple(self.given.shape))

    @property
    def coordinates(self) -> Mapping[Any, Any] | None:
        """The coordinates that a result in memory takes over; None if its results are plain arrays."""
        return None

    @property
    def optional_layout(self) -> Layout | None:
        """The layout that it states, if that is ignored where it does not fit."""
        return None

    @property
    def has_binding_layout(self) -> bool:
        """Whether it states a layout that must hold."""
        return False

    # ---- the meaning of its elements

    @property
    def units(self) -> list[Any]:
        """Its unit, if it has one. A list may have several."""
        if self.is_numpy or isinstance(self.given, Real):
            return []
        if self.is_list:
            return distinct_units(map(unit_of, nested_arrays(self.given)))
        with NETCDF_LOCK:
            return distinct_units([unit_of(self.given)])

    def unapplied_types(self, dtype: np.dtype) -> set[UnappliedType | None]:
        """Return the ``unapplied_type`` of its elements of ``dtype``, or those of its parts."""
        encoding = None
        if dtype.kind == "u" and library_of(self.given) in STORING_LIBRARIES:  # their encoding may apply the sign
            encoding = encoding_of(self.given, dtype, self.role, is_hdf5_input=self._is_read_as_hdf5)
        return {unapplied_type(owner_of_attributes(self.given), dtype, encoding)}

    @property
    def needs_decoding(self) -> bool:
        """Whether its library would not unpack it, or would read its missing elements as data."""
        dataset = dataset_behind(self.given)
        has_default_fill = dataset is not None and default_fill(dataset) is not None
        return has_default_fill or bool(unapplied_attributes(owner_of_attributes(self.given)))

    @property
    def _is_read_as_hdf5(self) -> bool:
        return False

    @property
    def can_mark_missing_flags(self) -> bool:
        """Whether some of its booleans may be missing."""
        return isinstance(self.given, np.ma.MaskedArray)

    # ---- where its elements come from

    @property
    def is_plain(self) -> bool:
        """Whether it is an array in memory whose axes and elements mean what they do in NumPy."""
        return self.layout is None and is_plain(self.given)

    @property
    def is_source(self) -> bool:
        """Whether it is an open source, which stands for the result of an earlier pass."""
        return isinstance(self.given, TokenSource)

    @property
    def is_of_numpy(self) -> bool:
        """Whether it is an array of NumPy or of a subclass, such as a memory map."""
        return isinstance(self.given, np.ndarray)

    @property
    def is_numpy(self) -> bool:
        """Whether it is an array of NumPy, and of no subclass."""
        return type(self.given) is np.ndarray

    @property
    def is_list(self) -> bool:
        """Whether it was given as a list or a tuple."""
        return isinstance(self.given, (list, tuple))

    @property
    def takes_numpy_indices(self) -> bool:
        """Whether ``given[...]`` selects by position, as in NumPy."""
        return not (isinstance(self.given, (list, tuple, range)) or is_frame(self.given))

    def has_attribute(self, name: str) -> bool:
        """Whether it has that attribute of NumPy's arrays, such as "reshape"."""
        return hasattr(self.stored or self.given, name)

    @property
    def is_on_gpu(self) -> bool:
        return is_on_gpu(self.given)

    @property
    def may_be_in_file(self) -> bool:
        """Whether ``plain_tokens`` may find it in a file."""
        return type(self.given) in _NUMPY_TYPES and base_memmap(self.given) is not None

    @property
    def place(self) -> FileRegion | None:
        """Where its elements lie, if that is in a file. No output may overwrite them."""
        return place_of_map(self.given) if self.is_of_numpy else None

    def places(self) -> list[FileRegion]:
        """Return its ``place``, and those of its parts or sources."""
        place = self.place
        return [] if place is None else [place]

    @property
    def may_get_new_times(self) -> bool:
        """Whether its file can get new times without new data: it is mapped, or open for writing."""
        return self.is_of_numpy

    @property
    def stored(self) -> StoredArray | None:
        """Its files, parts and packing, if this package has opened it."""
        return None

    @property
    def locking(self) -> Locking:
        """How these files are locked."""
        return None

    @property
    def label(self) -> str:
        """Its name in messages about its elements."""
        return "the array" if self.stored is None else self.stored.label

    @property
    def identity(self) -> Hashable:
        """A value that is equal for the arguments of a call that are one array."""
        return id(self.given) if self.stored is None else self.stored

    @property
    def is_computed(self) -> bool:
        """Whether a slice of it may be computed, rather than read from a file or from memory."""
        return library_of(self.given) not in _STORING_LIBRARIES

    @property
    def reads_only_its_files(self) -> bool:
        """Whether its library reads its values from files, so that their times tell of any edit."""
        return False

    @property
    def is_copied(self) -> bool:
        """Whether the workers of a cluster read a copy, which its library writes."""
        return False

    def shared_name(self) -> str | None:
        """Return the name under which another process finds an open array, such as "x.h5:/q"; None if it is in no file.

        Raises ArgumentError for an array that is in a file, but that no name would open in the same way.
        """
        is_plain_numpy = self.is_of_numpy and not np.ma.isMaskedArray(self.given)
        owner = base_memmap(self.given) if is_plain_numpy else None
        if owner is None or owner.filename is None:
            return None
        name = name_of_map(self.given, owner)
        if name is None:
            found = "a memory map that is reordered, copy-on-write, or of a file that has changed"
            remedy = "Pass a contiguous slice of a shared map, or save this one with np.save."
            raise not_in_a_file(self.role, found, remedy)
        return name

    def as_parts(self, layout: str | Layout | None = None, *, follow_links: bool = False) -> DiskArray | None:
        """Return an open array as the array of its sources; None unless it consists of other arrays in files."""
        return None

    # ---- reading

    def tokens(self, layout: str | Layout | None = None) -> TokenSource:
        """Open its tokens as they are matched, or else in ``layout``. That defaults to its own, or to the usual one.

        Only lists are copied. Raises ArgumentError for scalars, GPU arrays if CuPy is not installed, elements that are
        not real numbers, and layouts that do not fit.

        >>> Argument(np.zeros((2, 100, 64), "float32"), "q").tokens().shape
        (1, 2, 100, 64)
        """
        return self._open_tokens(self.layout or layout)

    def plain_tokens(self, layout: str | None, options: FileOptions) -> TokenSource | None:
        """Open its tokens if they are in memory or lie uncompressed in one file, and mean no more than their numbers.

        Otherwise return None, at little cost. Raises as ``opened`` and ``tokens`` do.
        """
        if type(self.given) in _NUMPY_TYPES:
            return memory_source(np.asarray(self.given), self.role, layout)
        return self.tokens(layout) if self.is_plain else None

    def _open_tokens(self, layout: str | Layout | None) -> TokenSource:
        array, role = self.given, self.role
        if not self._is_sliced():
            return memory_source(as_array(array, role), role, layout)
        rank = len(array.shape if is_sparse(array) else sliceable(array, role).shape)
        layout = self._layout_of_slices(rank, layout)
        check_backing_datasets(array, role)
        dtype = element_dtype(element_type(array, role), role)
        source = SlicedSource(array, dtype, parse_layout(layout, rank, role), role, positions=self.positions)
        return decoded(source, input_encoding(array, dtype, role), role)

    def _is_sliced(self) -> bool:
        """Whether it must be read by slicing. Raises as ``check_open``."""
        if is_plain(self.given):
            return False
        self.check_open()
        return is_sliced(self.given)

    def _layout_of_slices(self, rank: int, layout: str | Layout | None) -> str | Layout | None:
        return self.optional_layout if layout is None else layout

    def boxes(self, *, expects_gaps: bool = False) -> BoxSource:
        """Open it as a grid with any number of axes. Raises as ``tokens``.

        Whether a lazy array masks any of its integers shows only when they are read. So they are read as floats only if
        the caller ``expects_gaps``. Otherwise they keep their type, which stored jobs have hashed.

        >>> Argument(np.zeros((2, 3, 4, 5, 6))).boxes().shape
        (2, 3, 4, 5, 6)
        """
        array, role = self.given, self.role
        if not self._is_sliced():
            elements = as_array(array, role)
            in_memory = memory_boxes(elements, role)
            if is_plain(array):
                in_memory.is_plain_c_array = elements.flags.c_contiguous
            return in_memory
        check_backing_datasets(array, role)
        dtype = element_dtype(element_type(array, role), role)
        source = SlicedBoxes(array, dtype, role)
        encoding = input_encoding(array, dtype, role)
        if dtype.kind in "iu" and encoding is None:
            source.has_fill_values = expects_gaps or (isinstance(array, np.ma.MaskedArray) and np.ma.is_masked(array))
        return decoded_boxes(copied_if_costly(source), encoding, role)

    def values(self) -> np.ndarray:
        """Return all values of a small array. Raises ArgumentError or StorageError."""
        array, role = self.given, self.role
        self.check_open()
        refuse_file_names(array, role)
        if getattr(array, "shape", None) == () and mask_of(array) is not None and array.mask:
            raise ArgumentError(role, "a masked number", "a number that is not masked")
        if is_sliced(array):
            return read_slice(array, (slice(None),) * len(array.shape or ()), role)
        # These are copied to a NumPy array. ``as_array`` would leave the first on its GPU, and may refuse the second.
        if is_on_gpu(array) or (hasattr(array, "__array__") and not hasattr(array, "__dlpack__")):
            return read_values(array, role)
        return as_array(array, role)

    def sliceable(self) -> Any:
        """Return its elements as an array with a shape, a dtype and NumPy's slices. Raises ArgumentError."""
        array, role = self.given, self.role
        refuse_file_names(array, role)
        if has_own_slicing(array):
            return sliceable(array, role)
        has_slices = hasattr(array, "shape") and hasattr(array, "__getitem__")
        if has_slices and isinstance(getattr(array, "dtype", None), np.dtype):
            return array
        if hasattr(array, "__dlpack__") or is_on_gpu(array) or isinstance(array, (list, tuple)):
            return as_array(array, role)
        stop_keeping_files()  # the user's ``__array__`` may open them in another mode, which HDF5 would refuse
        try:
            return np.asarray(array)
        except (TypeError, ValueError):
            raise ArgumentError(role, type_phrase(array), "an array", conversion_advice(array, role)) from None

    def stored_integers(self, files: ExitStack) -> LazyArray | None:
        """Open its integers, if a block of them costs only its own chunks; else return None. ``files`` closes them."""
        return None


class InLibraryFile(Argument):
    """An array that its library reads from a file, in a way that no name of the file stands for."""

    def shared_name(self) -> str | None:
        found = f"an array of {library_of(self.given)} that workers cannot open in the same way"
        remedy = f'Pass the name of its file, such as "file.nc:/{self.role}", or the array as xarray opens it.'
        raise not_in_a_file(self.role, found, remedy)

    def stored_integers(self, files: ExitStack) -> LazyArray | None:
        self.check_open()
        if not has_integers(self.given):
            return None
        read = partial(read_slice, self.given, argument=self.role)
        return LazyArray(tuple(map(int, self.given.shape)), self.given.dtype, read, decoded_chunks_of(self.given))

    def _closed_file_error(self, found: str = "an array") -> ArgumentError:
        remedy = 'Use it while its file is open, or pass "file.h5:/name".'
        found = f"{found} of a closed file"
        return ArgumentError(self.role, found, "an open one", remedy, sentence="its file is closed")


def distinct_units(units: Iterable[Any]) -> list[Any]:
    """Return each of these units once, without None."""
    return list({str(unit): unit for unit in units if unit is not None}.values())


def has_integers(array: Any) -> bool:
    """Whether ``array`` has axes, and stores a single integer in each element."""
    dtype = getattr(array, "dtype", None)
    return isinstance(dtype, np.dtype) and dtype.kind in "iu" and bool(array.shape)


def not_in_a_file(argument: str, found: str, remedy: str = "Write it to a file that all workers see.") -> ArgumentError:
    """Return the error for an input that only the caller's process can read."""
    sentence = f"workers can only read arrays in files, but this is {found}"
    return ArgumentError(argument, found, "an array in a file", remedy, sentence=sentence)
