"""Descriptions of one array in a file: an input as it was when the file was opened, or an output to be created."""

from __future__ import annotations

import math
import os
from collections.abc import Mapping
from dataclasses import MISSING, dataclass, field, fields, replace
from operator import attrgetter
from typing import Any, NamedTuple

import numpy as np

from ...system.caches import lazy_attribute
from ...system.errors import StorageError
from ...system.pickles import defaults_for_new_fields, without_stored_bytes
from ...system.wording import Phrase
from ..base.dtypes import dtype_name
from ..base.layout import Layout, Shape4
from ..base.placement import Virtual
from ..base.rows import Rows
from ..metadata.conventions import refuse_reversed
from ..metadata.encoding import Encoding, UnappliedType
from ..metadata.times import TimeUnit
from .source import TokenSource

WHOLE_FILE = "/"
"""The name of the only array of a file that has no names, such as an .npy file."""

# The kinds of arrays in parts: those of a pattern or a list, and the sources of a virtual dataset.
JOINED = "parts"
VIRTUAL = "virtual"
HDF5_KINDS = ("compact", "contiguous", "chunked")


class Flaw(NamedTuple):
    """The texts of an ArgumentError about an array that would be misread."""

    found: str
    expected: str
    remedy: str | Phrase


def place_of(path: str, name: str) -> str:
    """The array ``name`` of a file, as users name it.

    >>> place_of("qkv.h5", "/q"), place_of("q.npy", WHOLE_FILE)
    ('qkv.h5:/q', 'q.npy')
    """
    return path if name == WHOLE_FILE else f"{path}:{name}"


def attributes_time_ns(path: str) -> int | None:
    """Return when the attributes of a Zarr 2 array were written, or 0 if it has none. None for any other ``path``."""
    if not path.endswith(".zarray"):
        return None
    try:
        return os.stat(os.path.join(os.path.dirname(path), ".zattrs")).st_mtime_ns
    except OSError:
        return 0


def _with_earlier_types[Class: type](cls: Class) -> Class:
    """Decorate ``StoredArray``, so that it reads pickles with a number as ``encoding``."""
    set_state = cls.__setstate__  # type: ignore[attr-defined]

    def set_any_state(self: Any, state: list[Any]) -> None:
        set_state(self, state)
        if isinstance(self.encoding, (int, float)):
            object.__setattr__(self, "encoding", Encoding.of_default_fill(self.dtype, self.encoding))

    cls.__setstate__ = set_any_state  # type: ignore[attr-defined]
    return cls


@_with_earlier_types
@without_stored_bytes
@defaults_for_new_fields
@dataclass(frozen=True, slots=True)
class StoredArray:
    """Properties of one array in a file.

    ``offset`` is the byte offset of the elements if they can be read by position or mapped; otherwise it is None, and
    ``not_mapped`` is the reason. ``file_size`` is 0 if ``path`` is not the file that holds the data. For the parts
    of a pattern or a list, ``path`` is the folder that contains them all.
    """

    path: str
    name: str
    shape: tuple[int, ...]
    layout: Layout
    dtype: np.dtype
    kind: str
    chunks: tuple[int, ...] | None
    filters: tuple[str, ...]
    offset: int | None
    not_mapped: str | None
    file_size: int
    file_mtime_ns: int
    opaque: bool = False
    """Whether the elements are taken for bfloat16 only because of their size."""
    unreadable: str | None = None
    """Why the elements cannot be read here: filters that are not installed."""
    linked_from: tuple[str, ...] = ()
    """Files whose external links, or index of shards, led here."""
    dimensions: tuple[str, ...] | None = None
    """Names of the dimensions, if all have one."""
    fortran: bool = False
    """Whether the first axis varies fastest in the file."""
    compressed_member: str | None = None
    """The compressed member of a zip archive that holds the array. ``offset`` then counts in the unpacked member."""
    encoding: Encoding | None = None
    """How its elements of ``dtype`` stand for its values. Parts are decoded before they are joined."""
    ignored_encoding: str = ""
    """Attributes such as scales that are not applied, because the release that began the job ignored them."""
    units: str | None = None
    """Its attribute ``units``."""
    transposed: bool = False
    """Whether the axes are the reverse of those that its format shows. All other fields refer to the reversed axes."""
    reversed_by: str = ""
    """The program that shows the axes in reverse order, such as "MATLAB", unless a layout has settled their order."""
    parts: tuple[StoredArray, ...] = ()
    """Its parts or sources, with their axes as they are stored."""
    pattern: str = ""
    """The pattern that has matched the parts, as the user typed it."""
    virtual: Virtual | None = None
    """Where the sources of a virtual dataset lie."""
    file_inode: int = field(default=0, compare=False)
    """The inode of its file, or 0. It means something only on the machine that has opened the file."""
    flaw: Flaw | None = field(default=None, compare=False)
    """Why it would be misread as a part, or as a virtual dataset. The first read raises this as an error."""
    is_recorded: bool = field(default=False, compare=False)
    """Whether a stored job or output has it as an input. It is then read whatever its flaws and labels are."""
    written_shape: tuple[int, ...] | None = None
    """The shape that HDF5 stores, if it is a netCDF variable that ends before its unlimited dimension does."""
    quirks: object = field(default=None, compare=False)
    """Unused. Pickles list the fields by position, so it keeps its place."""
    is_grid: bool = field(default=False, compare=False)
    """Whether its parts were joined for patches. Messages about them then speak of axes, and advise no layout."""
    unapplied_type: UnappliedType | None = field(default=None, compare=False)
    """What xarray would make of its integers. Only the checks of a new call use it."""
    call_hash: str = field(default="", compare=False)
    """If a call has returned it, the hash of that call's record. A new file may get the inode of a removed one."""
    time_unit: TimeUnit | None = field(default=None, compare=False)
    """What its ``units`` and its calendar mean, if it has times. That of joined parts is set if they were shifted."""
    holds_flags: bool = False
    """Whether its integers are stored as an enum of false and true, or as a bit field. Only a mask may have them."""
    nan_fill: str = field(default="", compare=False)
    """The attribute that declares NaN as a fill value. That needs no ``encoding``: it only explains NaN in results."""
    matched_by: str = field(default="", compare=False)
    """The pattern that has matched it, if it is a part, and that pattern is an item of a list."""
    has_given_layout: bool = field(default=False, compare=False)
    """Whether the user has passed a layout for its parts, and so has chosen the axis along which they are joined."""
    calendar: str = field(default="", compare=False)
    """The attribute ``calendar`` of times, for a copy. Its ``units`` name only the calendars of models."""
    attributes_mtime_ns: int | None = field(default=None, compare=False)
    """The time of the file in which a Zarr 2 array has its attributes; see ``attributes_time_ns``."""
    matched_name: str = field(default="", compare=False)
    """The name by which a pattern has sorted it. The parts of a stored job have none: their order is settled."""
    layout_doubt: str = field(default="", compare=False)
    """Why its default layout would miss its tokens. A call then needs a layout, but its elements can be read."""

    @property
    def has_parts(self) -> bool:
        return self.kind in (JOINED, VIRTUAL)

    @property
    def is_plain(self) -> bool:
        """Whether its elements lie uncompressed in one file, and mean what they would in an array of NumPy."""
        is_in_one_file = self.offset is not None or self.kind in HDF5_KINDS
        return is_in_one_file and not self.filters and _meanings_of(self) == _NO_MEANINGS

    @property
    def is_joined_along_keys(self) -> bool:
        """Whether it is a mask or bias with one axis, in the parts of a pattern or a list."""
        return self.kind == JOINED and self.layout.name == "d"

    def reversed(self) -> StoredArray:
        """Return the array with its axes reversed. The letters of the layout stay in place."""
        chunks = self.chunks and self.chunks[::-1]
        dimensions = self.dimensions and self.dimensions[::-1]
        fortran = self.offset is not None and len(self.shape) > 1 and not self.fortran
        array = replace(
            self, shape=self.shape[::-1], chunks=chunks, dimensions=dimensions, fortran=fortran,
            transposed=not self.transposed, written_shape=self.written_shape and self.written_shape[::-1],
        )  # fmt: skip
        return array._joined_again()

    def as_written(self) -> StoredArray:
        """Return the array without the records that a short netCDF variable lacks."""
        return self if self.written_shape is None else replace(self, shape=self.written_shape, written_shape=None)

    def in_layout(self, layout: Layout) -> StoredArray:
        """Return the array with its axes interpreted as ``layout``, which leaves no doubt about their order."""
        return replace(self, layout=layout, reversed_by="", layout_doubt="")._joined_again()

    def _joined_again(self) -> StoredArray:
        """Return the array with the shape that its parts have if they are joined along its present token axis."""
        if self.kind != JOINED:
            return self
        shape = list(next(part.shape for part in self.parts if 0 not in part.shape))
        shape[self.token_axis] = sum(map(self.part_tokens, self.parts))
        return replace(self, shape=tuple(shape[::-1] if self.transposed else shape))

    @property
    def as_stored(self) -> StoredArray:
        """The same tokens, with the axes in the order of its format, and a layout that names them."""
        if not self.transposed:
            return self
        return replace(self, layout=Layout(self.layout.name[::-1])).reversed()

    @property
    def token_axis(self) -> int:
        """The number of the token axis as it is stored. The only axis of a mask stands in for it."""
        letters = self.layout.name[::-1] if self.transposed else self.layout.name
        return max(0, letters.find("n"))

    def part_tokens(self, part: StoredArray) -> int:
        """Return the number of tokens of a part. An empty one may have any rank."""
        return part.shape[self.token_axis] if len(part.shape) == len(self.layout.name) else 0

    def oriented(self, part: StoredArray) -> StoredArray:
        """Return ``part`` with the axes of this array."""
        if len(part.shape) != len(self.shape):
            return part
        if part.layout != self.layout:
            part = replace(part, layout=self.layout)
        return part.reversed() if self.transposed else part

    def part(self, number: int) -> StoredArray:
        """Return a part with the axes of this array."""
        return self.oriented(self.parts[number])

    @property
    def files(self) -> list[StoredArray]:
        """The arrays in whose files its elements and mappings are: itself, and its parts at any depth."""
        own = [] if self.kind == JOINED else [self]
        return own + [file for part in self.parts for file in part.files]

    @property
    def first_flaw(self) -> Flaw | None:
        """The first flaw of any of its ``files``."""
        return next((file.flaw for file in self.files if file.flaw is not None), None)

    @property
    def paths(self) -> list[str]:
        """The paths of ``files``, and of the files whose links led to them."""
        return [path for file in self.files for path in (file.path, *file.linked_from)]

    def check_unchanged(self, *, inodes: bool = False) -> None:
        """Raise StorageError if one of its files was removed or changed since it was described.

        ``inodes`` also notices another file of the same size and time.
        """
        for file in self.files:
            if file.kind == VIRTUAL and not file.file_mtime_ns:  # the caller's file, which is open for writing
                continue
            try:
                status = os.stat(file.path)
            except OSError as error:
                raise StorageError(f"{file.label}: {error.strerror}. The file is no longer accessible.") from error
            is_replaced = inodes and file.file_inode not in (0, status.st_ino)
            is_written = (status.st_size, status.st_mtime_ns) != (file.file_size, file.file_mtime_ns)
            has_new_attributes = file.attributes_mtime_ns not in (None, attributes_time_ns(file.path))
            if is_replaced or has_new_attributes or is_written:
                raise StorageError(f"{file.label}: the file has changed since it was opened. Open it again.")

    def unchanged_part(self, number: int, *, inodes: bool = False) -> StoredArray:
        """Return a part as it is stored. Raises as ``check_unchanged`` does for it."""
        self.parts[number].check_unchanged(inodes=inodes)
        return self.parts[number]

    @property
    def nbytes(self) -> int:
        shapes = [part.shape for part in self.parts] if self.kind == JOINED else [self.shape]
        return sum(map(math.prod, shapes)) * self.dtype.itemsize

    @property
    def chunk_bytes(self) -> int:
        """The size of a decoded chunk; 0 if it has none."""
        return math.prod(self.chunks or (0,)) * self.dtype.itemsize

    @property
    def chunks_note(self) -> str:
        """Its chunks as they are stored, for errors; "" if it has none."""
        stored = self.as_stored
        return f"{stored.label} has chunks of {' x '.join(map(str, stored.chunks))}" if stored.chunks else ""

    @property
    def parts_summary(self) -> str:
        """The number of its parts, with the first and the last; "" if it has none."""
        if not self.parts:
            return ""
        folder = self.path if self.kind == JOINED else os.path.dirname(self.path)
        first, last = (part.name_within(folder) for part in (self.parts[0], self.parts[-1]))
        summary = f"1 part, {first}" if len(self.parts) == 1 else f"{len(self.parts)} parts, from {first} to {last}"
        return summary if self.kind == JOINED else f"virtual, {summary}"

    def name_within(self, folder: str) -> str:
        """Return the name of its file or Zarr folder, without ``folder`` if it is in or below that."""
        return self.file_or_folder.removeprefix(os.path.join(folder, ""))

    @property
    def file_or_folder(self) -> str:
        """Its file, or the folder of a Zarr array."""
        return os.path.dirname(self.path) if self.kind == "zarr" else self.path

    @property
    def place(self) -> str:
        """Like ``label``, with the whole path, and without ".T"."""
        return os.path.dirname(self.path) if self.kind == "zarr" else place_of(self.path, self.name)

    @property
    def reference(self) -> str:
        """A text by which the user can name it; "" for a list of parts."""
        if self.kind != JOINED:
            return self.place
        return self.pattern and place_of(self.pattern, self.name)

    @property
    def value_dtype(self) -> np.dtype:
        return self.dtype if self.encoding is None else self.encoding.dtype

    def decoded(self, elements: np.ndarray) -> np.ndarray:
        """Return the values of some of its ``elements``. Raises as ``Encoding.decode``."""
        return elements if self.encoding is None else self.encoding.decoded(elements, self.label)

    @property
    def label(self) -> str:
        """File and array, for errors and plans: "qkv.h5:/q", "store.zarr/q", "part-*.npy", "x.mat:/x.T"."""
        return f"{self._stored_label}.T" if self.transposed else self._stored_label

    @property
    def _stored_label(self) -> str:
        if self.kind == JOINED:
            return self.reference or "a list of files"
        folder, file = os.path.split(self.path)
        if self.kind != "zarr":
            return place_of(file, self.name)
        parts = folder.split(os.sep)
        store = next((i for i, part in enumerate(parts) if part.endswith(".zarr")), len(parts) - 1)
        return "/".join(parts[store:])

    @property
    def short_name(self) -> str:
        """The last part of its name, or else the name of its file without an extension: "q" for "model.h5:/0/q"."""
        is_raw = (self.parts[0] if self.kind == JOINED else self).kind == "raw"
        if self.name != WHOLE_FILE and not is_raw:
            return self.name.rpartition("/")[2]
        if self.kind == JOINED:  # without the number of the first part
            return self.parts[0].short_name.rstrip("0123456789-_. ") or "x"
        folder, file = os.path.split(self.path)
        return os.path.splitext(os.path.basename(folder) if self.kind == "zarr" else file)[0]

    @property
    def description(self) -> str:
        """The label, and any assumption about the elements, for plans."""
        return f"{self.label}, opaque values read as bfloat16" if self.opaque else self.label

    @property
    def logical_shape(self) -> Shape4:
        """(batch, heads, tokens, head_dim)."""
        return self.layout.logical_shape(self.shape)

    def check_readable(self) -> None:
        """Raise StorageError if the elements cannot be read here."""
        if self.unreadable is not None:
            raise StorageError(f"{self.label} cannot be read: {self.unreadable}.")

    @property
    def on_disk(self) -> bool:
        """Whether ``path`` is the file that holds the data. False for files in memory, in parts or without a name."""
        return self.file_size > 0

    @property
    def content_key(self) -> StoredArray | None:
        """A key that is equal only for arrays with the same elements; None if the data are not in a file on disk."""
        if not self.on_disk:
            return None
        # The offset identifies a contiguous array, which may have several names.
        return replace(self, name=self.name if self.offset is None else "")

    @property
    def identity(self) -> dict[str, object]:
        """Values that distinguish this dataset from others and from later versions, ready for JSON.

        If the data cannot be found again by ``path``, ``opened_as`` takes its place: the name under which the file was
        opened.
        """
        facts: dict[str, object] = {
            "dataset": self.name,
            "offset": self.offset,
            "shape": list(self.shape),
            "dtype": dtype_name(self.dtype),
            "linked_from": list(self.linked_from),
        }
        if self.transposed:
            facts["transposed"] = True
        if self.ignored_encoding:
            facts["undecoded"] = True
        if self.encoding is not None and self.encoding.fingerprint:
            facts["encoding"] = self.encoding.fingerprint
        if self.encoding is not None and self.encoding.time_shift:
            facts["encoding"] = f"{self.encoding.fingerprint} shifted by {self.encoding.time_shift}"
        if not self.on_disk:
            return {"opened_as": self.path, **facts}
        return {"path": self.path, "size": self.file_size, "mtime_ns": self.file_mtime_ns, **facts}


# Any other optional field, also a new one, says that an array is not plain.
_PLAIN_FIELDS = "opaque", "linked_from", "file_inode", "call_hash"
_MEANINGS = [each for each in fields(StoredArray) if each.default is not MISSING and each.name not in _PLAIN_FIELDS]
_meanings_of = attrgetter(*(each.name for each in _MEANINGS))
_NO_MEANINGS = tuple(each.default for each in _MEANINGS)


class GridAxes(NamedTuple):
    """The axes of a result that keeps a grid: those of its ``cells``, and then those of each cell's ``vector``."""

    cells: tuple[int, ...]
    vector: tuple[int, ...]


@dataclass(frozen=True)
class Output:
    """An array of a result, of logical ``shape``. HDF5 and Zarr keep the names of its ``dimensions``.

    One with a ``source`` is not computed: it is copied from there when its file is created. One with a ``grid`` has
    those axes in place of the axes of its layout, with the same elements in the same order.
    """

    name: str
    shape: Shape4
    dtype: np.dtype
    layout: Layout
    dimensions: tuple[str, ...] = ()
    source: TokenSource | None = None
    attributes: Mapping[str, object] = field(default_factory=dict, compare=False)  # in HDF5, beside the layout
    grid: GridAxes | None = None

    @lazy_attribute
    def physical_shape(self) -> tuple[int, ...]:
        if self.grid is not None:
            return self.grid.cells + self.grid.vector
        return self.layout.physical_shape(self.shape)

    def logical(self, array: Any) -> Any:
        """Return a view of its ``array`` as (batch, heads, tokens, dim). With a grid, the array must be contiguous."""
        return self.layout.logical(array) if self.grid is None else array.reshape(self.shape)

    @property
    def size_bytes(self) -> int:
        return math.prod(self.shape) * self.dtype.itemsize

    @property
    def layout_name(self) -> str | None:
        """The layout that files record; a grid has none. "bnd" is "hnd": users can name that, and it computes alike."""
        if self.grid is not None:
            return None
        return self.layout.name.replace("bnd", "hnd")

    @property
    def staging_bytes(self) -> int:
        """Maximum bytes that one write to a file allocates besides its block."""
        rows = self.rows(0)
        return rows.slice_tokens * rows.row_bytes

    def rows(self, offset: int) -> Rows:
        """Return where its rows are, if it begins at that ``offset`` of a file."""
        return Rows(self.shape, self.dtype, offset, self.layout.tokens_outside_heads and self.shape[1] > 1)


def refuse_reversed_array(stored: StoredArray, argument: str) -> None:
    """Raise ArgumentError if the program that wrote ``stored`` reverses its axes, unless it has been transposed."""
    if stored.reversed_by and not stored.transposed:
        example = next((part for part in stored.parts if part.reversed_by), stored)
        refuse_reversed(stored.reversed_by, example.shape, example.place, stored.reference, argument)
