"""Descriptions of one array in a file: an input as it was when the file was opened, or an output to be created."""

from __future__ import annotations

import math
import os
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

import numpy as np

from ..system.errors import StorageError
from ..system.lazy import lazy_attribute
from ..system.pickles import defaults_for_new_fields, without_stored_bytes
from .layout import Layout, Shape4
from .rows import Rows
from .source import TokenSource

WHOLE_FILE = "/"
"""The name of the only array of a file that has no names, such as an .npy file."""


def place_of(path: str, name: str) -> str:
    """The array ``name`` of a file, as users name it.

    >>> place_of("qkv.h5", "/q"), place_of("q.npy", WHOLE_FILE)
    ('qkv.h5:/q', 'q.npy')
    """
    return path if name == WHOLE_FILE else f"{path}:{name}"


@without_stored_bytes
@defaults_for_new_fields
@dataclass(frozen=True, slots=True)
class StoredArray:
    """Properties of one array in a file.

    ``offset`` is the byte offset of the elements if they can be read by position or mapped; otherwise it is None, and
    ``not_mapped`` is the reason. ``file_size`` is 0 if ``path`` is not the file that holds the data.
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
    netcdf_fill: float | None = None
    """The default fill value of netCDF, if that marks missing elements."""
    ignored_encoding: str = ""
    """Attributes such as scales that are not applied, because the release that began the job ignored them."""
    units: str | None = None
    """Its attribute ``units``."""

    @property
    def missing_marks(self) -> dict[str, float]:
        """``netcdf_fill`` as the attribute that it stands for."""
        return {} if self.netcdf_fill is None else {"_FillValue": self.netcdf_fill}

    @property
    def label(self) -> str:
        """File and array, for errors and plans: "qkv.h5:/q", "store.zarr/q"."""
        folder, file = os.path.split(self.path)
        if self.kind != "zarr":
            return place_of(file, self.name)
        parts = folder.split(os.sep)
        store = next((i for i, part in enumerate(parts) if part.endswith(".zarr")), len(parts) - 1)
        return "/".join(parts[store:])

    @property
    def short_name(self) -> str:
        """The last part of its name, or else the name of its file without an extension: "q" for "model.h5:/0/q"."""
        if self.name != WHOLE_FILE and self.kind != "raw":
            return self.name.rpartition("/")[2]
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
        """Values that distinguish this data set from others and from later versions, ready for JSON.

        If the data cannot be found again by ``path``, ``opened_as`` takes its place: the name under which the file was
        opened.
        """
        facts: dict[str, object] = {
            "dataset": self.name,
            "offset": self.offset,
            "shape": list(self.shape),
            "dtype": self.dtype.name,
            "linked_from": list(self.linked_from),
        }
        if self.ignored_encoding:
            facts["undecoded"] = True
        if not self.on_disk:
            return {"opened_as": self.path, **facts}
        return {"path": self.path, "size": self.file_size, "mtime_ns": self.file_mtime_ns, **facts}


@dataclass(frozen=True)
class Output:
    """An array of a result, of logical ``shape``. HDF5 and Zarr keep the names of its ``dimensions``.

    One with a ``source`` is not computed: it is copied from there when its file is created.
    """

    name: str
    shape: Shape4
    dtype: np.dtype
    layout: Layout
    dimensions: tuple[str, ...] = ()
    source: TokenSource | None = None
    attributes: Mapping[str, object] = field(default_factory=dict, compare=False)  # in HDF5, beside the layout

    @lazy_attribute
    def physical_shape(self) -> tuple[int, ...]:
        return self.layout.physical_shape(self.shape)

    @property
    def size_bytes(self) -> int:
        return math.prod(self.shape) * self.dtype.itemsize

    @property
    def layout_name(self) -> str:
        """The layout that files record. "bnd" is recorded as "hnd": users can name that, and it computes the same."""
        return self.layout.name.replace("bnd", "hnd")

    @property
    def staging_bytes(self) -> int:
        """Maximum bytes that one write to a file allocates besides its block."""
        rows = self.rows(0)
        return rows.slice_tokens * rows.row_bytes

    def rows(self, offset: int) -> Rows:
        """Return where its rows are, if it begins at that ``offset`` of a file."""
        return Rows(self.shape, self.dtype, offset, self.layout.tokens_outside_heads and self.shape[1] > 1)
