"""Describe the contents of a file, as a table or JSON, with the properties that decide how each data set is read."""

from __future__ import annotations

import json
import math
import os
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Any

import numpy as np

from ..system.errors import CqsaError, one_line
from ..system.tables import html_of_text
from ..system.units import format_bytes
from . import flat
from .disk_array import Locking, opened, split_reference
from .stored_array import WHOLE_FILE
from .zarr import store as zarr_store

SHOWN_CHARACTERS = 60


@dataclass(frozen=True, slots=True)
class DatasetInfo:
    """One data set. ``note`` says why it is not mapped or cannot be used here; None if it is mapped."""

    name: str
    shape: tuple[int, ...]
    layout: str
    dtype: str
    kind: str
    offset: int | None
    stored_bytes: int
    note: str | None

    @property
    def mapped(self) -> bool:
        """Whether it is read by position or mapped, without h5py."""
        return self.note is None


@dataclass(frozen=True, slots=True)
class FileInfo:
    """The result of ``describe``. ``str()`` gives a table."""

    path: str
    size_bytes: int
    datasets: tuple[DatasetInfo, ...]
    attributes: dict[str, object]

    def to_json(self) -> str:
        """The description as JSON text."""
        return json.dumps(asdict(self), indent=2)

    def __str__(self) -> str:
        rows = [("data set", "shape", "layout", "dtype", "storage", "offset", "size", "memory-mapped")]
        for one in self.datasets:
            shape = " x ".join(map(str, one.shape))
            offset = "-" if one.offset is None else str(one.offset)
            mapped = "yes" if one.note is None else f"no: {one_line(one.note)}"
            size = format_bytes(one.stored_bytes)
            rows.append((one_line(one.name), shape, one.layout, one.dtype, one.kind, offset, size, mapped))
        widths = [max(len(row[i]) for row in rows) for i in range(len(rows[0]))]
        lines = [f"{one_line(self.path)}, {format_bytes(self.size_bytes)}"]
        lines += ["  ".join(text.ljust(w) for text, w in zip(row, widths, strict=True)).rstrip() for row in rows]
        for name, value in self.attributes.items():
            text = one_line(str(value))
            short = text if len(text) <= SHOWN_CHARACTERS else f"{text[:SHOWN_CHARACTERS]}... ({len(text)} characters)"
            lines.append(f"{one_line(name)} = {short}")
        return "\n".join(lines)

    def __repr__(self) -> str:
        return f"<FileInfo {self.path!r}: {len(self.datasets)} data sets, {format_bytes(self.size_bytes)}>"

    def _repr_html_(self) -> str:
        return html_of_text(str(self))


def describe(path: str | os.PathLike[str], *, locking: Locking = None) -> FileInfo:
    """Describe the arrays and attributes of the file at ``path``, without reading elements.

    ``path`` may also say what a raw file holds, as ``flat.raw`` describes. Raises StorageError for a file that cannot
    be read. Arrays that cannot be used here are listed with the reason.

    >>> print(describe("qkv.h5"))                                     # doctest: +SKIP
    """
    path = os.fspath(path)
    if (known := _describe_shards(path) or _describe_flat(path) or _describe_zarr(path)) is not None:
        return known
    with opened(path, locking) as file:
        from .h5.links import datasets, decoded

        found = tuple(_describe(name, one) for name, one in datasets(file) if not _names_dimension(one))
        attributes = {decoded(name): _attribute(file, name) for name in file.attrs}
    return FileInfo(path, os.stat(path).st_size, found, attributes)


def _describe_shards(path: str) -> FileInfo | None:
    """Describe the arrays that an index of shards names; None for other files."""
    if (shards := flat.read_index(path)) is None:
        return None
    files = [_describe_flat(shard) for shard in set(shards.values())]
    present = {(file.path, row.name): row for file in files if file is not None for row in file.datasets}
    rows = tuple(
        present.get((shard, name)) or DatasetInfo(name, (), "-", "-", "-", None, 0, f"not found in the shard {shard}")
        for name, shard in shards.items()
    )
    return FileInfo(path, sum(row.stored_bytes for row in rows), rows, {})


def _describe_flat(path: str) -> FileInfo | None:
    """Describe a file that is not HDF5; None if it is."""
    path, described = split_reference(path)
    found = flat.flat_file(path)
    if found is None and described is not None and (raw := flat.flat_array(path, described, "path")) is not None:
        found = flat.FlatFile(raw[0], {described: raw[1]})
    if found is None:
        return None
    rows = tuple(_describe_array(path, name, found.kind, one) for name, one in found.arrays.items())
    return FileInfo(path, os.stat(path).st_size, rows, dict(found.attributes))


def _describe_zarr(path: str) -> FileInfo | None:
    """Describe a Zarr array or group; None if ``path`` is neither. Sizes are those of the elements, uncompressed."""
    if (names := zarr_store.names(path)) is None:
        return None
    rows = []
    for name in names:
        try:
            found = zarr_store.stored(path, name, name, None)
            assert found is not None
        except CqsaError as error:
            rows.append(DatasetInfo(name, (), "-", "-", zarr_store.KIND, None, 0, str(error)))
            continue
        size = math.prod(found.shape) * found.dtype.itemsize
        rows.append(
            DatasetInfo(name, found.shape, found.layout.name, found.dtype.name, found.kind, None, size, "in chunks")
        )
    return FileInfo(path, sum(row.stored_bytes for row in rows), tuple(rows), zarr_store.root_attributes(path))


def _describe_array(path: str, name: str, kind: str, array: flat.FlatArray) -> DatasetInfo:
    dtype, size = array.dtype.name, array.nbytes
    try:
        argument = "array" if name == WHOLE_FILE else name
        stored = flat.stored_from(path, name, kind, array, argument=argument, layout=None)
    except CqsaError as error:
        return DatasetInfo(name, array.shape, "-", dtype, kind, array.offset, size, str(error))
    offset, note = (None, "compressed") if array.compressed_member else (array.offset, None)
    return DatasetInfo(name, array.shape, stored.layout.name, dtype, kind, offset, size, note)


def _names_dimension(found: Any) -> bool:
    """Whether an h5py data set only names a dimension of others, and has no elements."""
    from .h5.create import DIMENSION_MARK
    from .h5.links import H5PY_ERRORS

    if isinstance(found, CqsaError):
        return False
    with suppress(*H5PY_ERRORS):  # damaged: the description says so
        return str(_plain(found.attrs.get("NAME"))).startswith(DIMENSION_MARK)
    return False


def _describe(name: str, found: Any) -> DatasetInfo:
    """Describe an h5py data set, or the error that was raised when it was opened."""
    from .h5.links import storage_errors
    from .h5.stored import inspect, storage_kind

    shape: tuple[int, ...] = ()
    kind, stored_bytes = "-", 0
    try:
        if isinstance(found, CqsaError):
            raise found
        with storage_errors(name):
            shape, kind, stored_bytes = tuple(found.shape or ()), storage_kind(found), found.id.get_storage_size()
        stored = inspect(found, name, None)
    except CqsaError as error:
        return DatasetInfo(name, shape, "-", "-", kind, None, stored_bytes, str(error))
    layout, dtype = stored.layout.name, stored.dtype.name
    note = stored.unreadable or stored.not_mapped
    return DatasetInfo(name, shape, layout, dtype, kind, stored.offset, stored_bytes, note)


def _attribute(file: Any, name: str | bytes) -> object:
    """Return an attribute of ``file`` as a value that JSON can represent."""
    from h5py import Empty

    from .h5.links import decoded, storage_errors

    try:
        with storage_errors(f"attribute {decoded(name)}"):
            value = file.attrs[name]
            return "" if isinstance(value, Empty) else _plain(value)
    except CqsaError as error:
        return str(error)


def _plain(value: object) -> object:
    if isinstance(value, (np.generic, np.ndarray)):
        return _plain(value.tolist())
    if isinstance(value, (list, tuple)):
        return [_plain(one) for one in value]
    if isinstance(value, bytes):
        return value.decode("utf-8", "backslashreplace")
    if isinstance(value, float) and not math.isfinite(value):
        return str(value)
    return value if isinstance(value, (str, int, float, bool)) else str(value)
