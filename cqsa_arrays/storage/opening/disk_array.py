"""Arrays in files, as users see them: open("qkv.h5").q can be sliced, and passed as an input of attention."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from numbers import Number
from typing import Any

import numpy as np

from ...system.caches import lazy_attribute
from ...system.errors import ArgumentError, CqsaError, one_line
from ...system.limits import machine_bytes
from ...system.tables import grid_drawing, html_table
from ...system.units import format_bytes
from .. import h5
from ..base.layout import MAX_FILE_RANK, NO_LAYOUT, Layout
from ..base.placement import Indices
from ..base.selection import gathers_rows, select
from ..coordinates.stored_labels import StoredLabels, labels_in_file
from ..lookup.inspection import Locking, input_names, inspect_array, opened_dataset
from ..lookup.joining import check_fit, parts_fit, with_encodings
from ..metadata.encoding import Encoding, MissingIntegersError
from ..parts.agreement import PartLabels
from ..reading.positioned import read_by_position
from ..sources.box_source import BoxSource
from ..sources.source import TokenSource
from ..sources.stored_array import JOINED, StoredArray, refuse_reversed_array
from ..zarr import store as zarr_store
from .array_reading import Gatherer, memory_map, open_source, read_wanted
from .stored_boxes import open_stored

# A slice checks all files of an array of up to this many parts, and otherwise only those that it reads.
MAX_PARTS_CHECKED = 256
# A slice of a memory map is copied if it takes at most this share of the machine's memory.
MAX_COPIED_SHARE = 0.25


class DiskArray:
    """An array in a file, or in several files, that is read only when it is sliced.

    `open` returns such arrays, and so does every operation whose ``out`` is a path. Pass one to any operation as an
    input, slice it to get a NumPy array, or read all of it with ``np.array``.

    Indexing works as in NumPy, except that an array in a Zarr store accepts the same indices as the zarr package. In
    every format, an array of indices of any shape gathers rows, with only a few chunks in memory at a time.

    A slice is a copy, as in h5py. The exception is a slice of contiguous data that takes more than a quarter of the
    memory of the machine or container: it is a read-only view of a memory map. ``np.asarray`` copies at any size, but
    returns such a view with ``copy=False``, and raises ValueError if the values cannot be mapped. A contiguous array
    that was sliced keeps its map, and with it a file descriptor and address space, until it and its views are deleted.

    Pickling stores only the location of the data, so the array can be sent to any process that can read the same files.

    Packed values are unpacked, and missing ones are NaN. A slice of integers with missing elements is therefore an
    array of floats.

    With a number or a NumPy array, ``==`` and ``!=`` compare each element, which reads the whole array into memory. Two
    of these arrays are equal only if they are the same object. To compare the values of two results, use `compare`.

    Reading raises StorageError if a file was removed or changed after the array was opened. For a Zarr array, only
    changes to its metadata are detected. A view that you took earlier is not protected: it shows the current contents
    of the file, and crashes the process if the file has become shorter.

    Examples
    --------
    >>> import numpy as np, cqsa_arrays as cqsa
    >>> x = np.ones((100, 16), "float32")
    >>> result = cqsa.attention(x, x, x, out="result.h5")
    >>> result.shape, result[:2].shape, np.array(result).dtype
    ((100, 16), (2, 16), dtype('float32'))
    """

    def __init__(
        self, stored: StoredArray, locking: Locking = None, is_from_pickle: bool = False, is_checked: bool = False
    ) -> None:
        self.stored = stored
        self._is_from_pickle = is_from_pickle  # another machine may see other inodes
        self.locking = locking  # passed to h5py whenever the file is opened
        self._map: np.memmap | None = None
        self._parts_fit = False
        self._part_labels = PartLabels(locking, checked_axes=[stored.token_axis] if is_checked else [])

    @property
    def shape(self) -> tuple[int, ...]:
        """The lengths of the axes. Raises ArgumentError if the array has parts that do not fit together."""
        if not self._parts_fit:
            check_fit(self.stored, "array")
            self._parts_fit = True
        return self.stored.shape

    @property
    def T(self) -> DiskArray:
        """The array with its axes reversed, for files that store the tokens along the last axis. No data is read.

        A layout then refers to the reversed axes. If the array has parts, each part is reversed before they are joined.
        """
        return self._viewed_as(self.stored.reversed())

    @property
    def dtype(self) -> np.dtype:
        """The dtype of the values, after unpacking. For bfloat16 it is ``ml_dtypes.bfloat16``, however it is stored."""
        return self.stored.value_dtype

    @property
    def ndim(self) -> int:
        """The number of axes."""
        return len(self.stored.shape)

    @property
    def size(self) -> int:
        """The number of elements. Raises ArgumentError if the array has parts that do not fit together."""
        return math.prod(self.shape)

    @property
    def layout(self) -> Layout:
        """The order of the axes. It names none for a grid of five axes."""
        return self.stored.layout

    @property
    def nbytes(self) -> int:
        """The total size of the values in bytes."""
        return self.stored.nbytes // self.stored.dtype.itemsize * self.dtype.itemsize

    def __len__(self) -> int:
        return self.shape[0]

    def __iter__(self) -> Iterator[np.ndarray]:
        """Yield the rows. Without this method, pandas takes the array for a single value."""
        for row in range(len(self)):
            yield self[row]

    def __eq__(self, other: object) -> Any:
        if not isinstance(other, Number):
            return NotImplemented  # a NumPy array then makes the comparison
        return self.read_without_copy(...) == other

    def __ne__(self, other: object) -> Any:
        if not isinstance(other, Number):
            return NotImplemented
        return self.read_without_copy(...) != other

    __hash__ = object.__hash__  # defining __eq__ would remove it

    def __getitem__(self, key: Any) -> np.ndarray:
        values = self.read_without_copy(key)
        # A view would be lost when its file is written, as by np.save under the same name.
        if _is_view(values) and values.nbytes <= MAX_COPIED_SHARE * machine_bytes():
            return values.copy(order="K")
        return values

    def read_without_copy(self, key: Any) -> np.ndarray:
        """Return a slice, as a read-only view of the file if possible. It is valid until the file is written."""
        try:
            return self._values(key)
        except MissingIntegersError:
            return self._with_encodings(Encoding.as_floats)._values(key)

    def read_parameter(self) -> np.ndarray:
        """Return all values. Integers keep their type, even if they have a fill value: none of them may be missing."""
        return self.parameter_reader()(...)

    def parameter_reader(self) -> Callable[[Any], np.ndarray]:
        """Return a function that reads a slice as ``read_parameter`` reads all values."""
        return self._with_encodings(Encoding.as_integers)._values

    def _with_encodings(self, change: Callable[[Encoding], Encoding]) -> DiskArray:
        return self._viewed_as(with_encodings(self.stored, change))

    def _values(self, key: Any) -> np.ndarray:
        self.stored.check_readable()
        if len(self.stored.parts) <= MAX_PARTS_CHECKED:
            self._check_unchanged()
        if self.stored.has_parts:
            shape = self.shape
            self._part_labels.check(self.stored, "array")
            return select(shape, self.dtype, key, self._read_parts)
        if self.stored.offset is not None:
            return self._mapped_values(key)
        is_zarr = self.stored.kind in zarr_store.KINDS
        if self.stored.transposed or (is_zarr and gathers_rows(key, self.ndim)):  # zarr refuses such a key
            return select(self.shape, self.dtype, key, partial(read_wanted, self.stored, self.locking))
        if is_zarr:
            return zarr_store.read_values(self.stored, key)
        with opened_dataset(self.stored.path, self.locking, self.stored.name) as dataset:
            elements = h5.indexing.read_selection(dataset, key, self.stored.dtype, self.stored.shape)
        return self._decoded(elements)

    def _mapped_values(self, key: Any) -> np.ndarray:
        mapped = self._mapped_elements()
        if mapped is None:
            elements = select(self.stored.shape, self.stored.dtype, key, partial(read_by_position, self.stored))
        else:
            elements = mapped[key]
        if self._are_values(elements):
            return elements  # a view, which may be larger than memory
        return self._decoded(elements)

    def _mapped_elements(self) -> np.ndarray | None:
        """Return a view of an array that has an offset; None if its disk has no maps."""
        if self._map is None:
            self._map = memory_map(self.stored)
        return None if self._map is None else self._map.view(np.ndarray)

    def _are_values(self, elements: np.ndarray) -> bool:
        """Whether decoding would leave these ``elements`` as they are."""
        encoding = self.stored.encoding
        return encoding is None or (encoding.only_marks and not encoding.has_missing(elements))

    def _decoded(self, elements: np.ndarray) -> np.ndarray:
        values = self.stored.decoded(elements)
        return values[()] if isinstance(elements, np.generic) else values

    def _read_parts(self, wanted: list[Indices]) -> np.ndarray:
        return self.stored.decoded(self._gatherer.read(wanted))

    @lazy_attribute
    def _gatherer(self) -> Gatherer:
        return Gatherer(self.stored, partial(self.stored.unchanged_part, inodes=not self._is_from_pickle), self.locking)

    def __array__(self, dtype: np.dtype | None = None, copy: bool | None = None) -> np.ndarray:
        values = self._view() if copy is False else self.read_without_copy(...)
        if copy is None and _is_view(values):
            copy = True
        return np.array(values, dtype=dtype, copy=copy)

    def _view(self) -> np.ndarray:
        """Return all values as a view of the file. Raises ValueError, as NumPy does, if that needs a copy."""
        self._check_readable()
        if 0 in self.shape:
            return self.read_without_copy(...)
        elements = None if self.stored.offset is None else self._mapped_elements()
        if elements is None or not self._are_values(elements):
            raise ValueError(f"{self.stored.label} cannot be viewed without a copy. Slice it, or leave out copy=False.")
        return elements

    def __repr__(self) -> str:
        if self.stored.unreadable is not None:
            how = f"not readable: {self.stored.unreadable}"
        elif self.stored.offset is not None:
            how = "can be mapped"
        else:
            how = self.stored.parts_summary or f"read by blocks: {self.stored.not_mapped}"
        shape = self.stored.shape if parts_fit(self.stored) else "(parts of different shapes)"
        form = f"{self.layout}{shape} {self.dtype.name}"
        return f"<DiskArray {one_line(self.stored.label)} {form}, {one_line(how)}>"

    def _repr_html_(self) -> str:
        """A table with a drawing of the chunks, for notebooks."""
        stored = self.stored
        how = "can be mapped" if stored.offset is not None else f"read by blocks: {stored.not_mapped}"
        rows = [
            ("axes", stored.layout.axes), ("shape", " x ".join(map(str, stored.shape))), ("type", self.dtype.name),
            ("size", format_bytes(self.nbytes)), ("storage", stored.unreadable or stored.parts_summary or how),
        ]  # fmt: skip
        if not stored.chunks:
            return html_table(stored.label, rows)
        rows.append(("chunks", " x ".join(map(str, stored.chunks))))
        return html_table(stored.label, rows) + grid_drawing(self.shape, stored.chunks)

    def __reduce__(self) -> tuple[type[DiskArray], tuple[StoredArray, Locking, bool, bool]]:
        """Pickle the location of the array without its elements: another process opens the file again."""
        return type(self), (self.stored, self.locking, True, self._passes_check_of_parts())

    def _passes_check_of_parts(self) -> bool:
        """Check the labels here, so that each unpickled copy need not open all parts. A refusal waits for a read."""
        if not self.stored.has_parts or self.stored.is_recorded:
            return False
        try:
            self.check_axes("array")
        except CqsaError:
            return False
        return True

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Read a pickle of dc534db, which holds the attributes."""
        DiskArray.__init__(self, state["stored"], state["_locking"])

    def in_layout(self, layout: Layout) -> DiskArray:
        """The same array, with its axes interpreted as ``layout``."""
        return self._viewed_as(self.stored.in_layout(layout))

    def with_given_layout(self) -> DiskArray:
        """The same array as the input of a call with a layout, which chooses the axis along which parts are joined."""
        return self._viewed_as(replace(self.stored, has_given_layout=True)) if self.stored.kind == JOINED else self

    def as_recorded(self) -> DiskArray:
        """The same array as the input of a stored job or output, which is not refused for its parts."""
        return self._viewed_as(replace(self.stored, is_recorded=True)) if self.stored.has_parts else self

    def _viewed_as(self, stored: StoredArray) -> DiskArray:
        view = DiskArray(stored, self.locking, self._is_from_pickle)
        view._part_labels = self._part_labels
        return view

    def first_part(self) -> DiskArray:
        """The first part of a pattern or a list that is not empty, with the axes of the whole; else this array.

        A part that names its dimensions precedes those that do not.
        """
        stored = self.stored
        if stored.kind != JOINED:
            return self
        parts = [part for part in stored.parts if 0 not in part.shape]
        # Releases before 0.6.0 chose the layout of a job by the very first part.
        named = [] if stored.is_recorded else [part for part in parts if part.dimensions]
        part = stored.oriented((named or parts)[0])
        return DiskArray(replace(part, reversed_by=stored.reversed_by), self.locking).as_recorded()

    def labels(self) -> list[StoredLabels | None]:
        """The labels of each axis. Parts that do not fit the layout have none."""
        if not self.stored.has_parts:
            return labels_in_file(self.stored, self.locking)
        if not parts_fit(self.stored):
            return [None] * self.ndim
        labels = self._part_labels.labels(self.stored)
        return labels[::-1] if self.stored.transposed else labels

    def check_axes(self, argument: str) -> None:
        """Raise ArgumentError if the order of its axes is in doubt, or if its parts do not fit that order.

        Also raises as ``PartLabels.check`` does.
        """
        refuse_reversed_array(self.stored, argument)
        check_fit(self.stored, argument)
        if self.stored.has_parts:
            self._part_labels.check(self.stored, argument)

    def source(self) -> TokenSource:
        """Open a token source for this array; the caller closes it. Raises StorageError if a file has changed."""
        self.check_has_tokens("array")
        self.check_axes("array")
        self._check_readable()
        return open_source(self.stored, self.locking)

    def check_has_tokens(self, argument: str) -> None:
        """Raise ArgumentError if it has so many axes that it can only be a grid."""
        if self.ndim > MAX_FILE_RANK:
            remedy = "If it is a grid, pass its cqsa.patches. Otherwise store it with some of its axes merged."
            raise ArgumentError(argument, f"{self.ndim} dimensions", f"at most {MAX_FILE_RANK}", remedy)

    def boxes(self, argument: str = "array") -> BoxSource:
        """Open a source of boxes for this array; the caller closes it. Raises as ``source``."""
        self.check_axes(argument)
        self._check_readable()
        stored = self.stored if self.stored.has_parts else replace(self.stored, layout=NO_LAYOUT)
        return open_stored(stored, self.locking)

    def _check_readable(self) -> None:
        """Raise StorageError if a filter is missing, or if a file has changed: offsets may be out of date."""
        self.stored.check_readable()
        self._check_unchanged()

    def _check_unchanged(self) -> None:
        self.stored.check_unchanged(inodes=not self._is_from_pickle)
        if self._is_from_pickle and not self.stored.has_parts:  # from now on, the inode on this machine counts
            self.stored = replace(self.stored, file_inode=os.stat(self.stored.path).st_ino)
            self._is_from_pickle = False


def _is_view(values: np.ndarray | np.generic) -> bool:
    """Whether the result of a read shows the file itself. Only its memory map is read-only."""
    return isinstance(values, np.ndarray) and not values.flags.writeable


def dataset_in(
    path: str,
    name: str,
    *,
    layout: str | Layout | None = None,
    locking: Locking = None,
    argument: str = "array",
    follow_links: bool = False,
    undecoded: bool = False,
    is_part: bool = False,
) -> DiskArray:
    """Open the array ``name`` of the file ``path``, which may contain any characters. Raises as open_file does.

    The sources of an ``undecoded`` array give the stored values, and ignore scales, offsets and fill values.
    """
    inspect_named = partial(
        inspect_array, path, layout=layout, locking=locking, argument=argument, follow_links=follow_links,
        undecoded=undecoded, is_part=is_part,
    )  # fmt: skip
    try:
        return DiskArray(inspect_named(name), locking)
    except ArgumentError:
        # The file may spell q, k and v differently, such as "query".
        usual = name.lstrip("/")
        if usual not in ("q", "k", "v"):
            raise
        spelled = input_names(path, locking).get(usual, usual)
        if spelled == usual:
            raise
    return DiskArray(inspect_named(f"/{spelled}"), locking)
