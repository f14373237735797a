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
from .placeholders import DIMENSION_MARK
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
        for info in self.datasets:
            shape = " x ".join(map(str, info.shape))
            offset = "-" if info.offset is None else str(info.offset)
            mapped = "yes" if info.note is None else f"no: {one_line(info.note)}"
            size = format_bytes(info.stored_bytes)
            rows.append((one_line(info.name), shape, info.layout, info.dtype, info.kind, offset, size, mapped))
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
    for describe_format in (_describe_shards, _describe_flat, _describe_zarr):
        info = describe_format(path)
        if info is not None:
            return info
    with opened(path, locking) as file:
        from .h5.links import datasets, decoded

        rows = tuple(
            _describe_dataset(name, dataset) for name, dataset in datasets(file) if not _is_dimension_only(dataset)
        )
        attributes = {decoded(name): _attribute(file, name) for name in file.attrs}
    return FileInfo(path, os.stat(path).st_size, rows, attributes)


def _describe_shards(path: str) -> FileInfo | None:
    """Describe the arrays that an index of shards names; None for other files."""
    shards = flat.read_index(path)
    if shards is None:
        return None
    files = [_describe_flat(shard) for shard in set(shards.values())]
    present = {(file.path, row.name): row for file in files if file is not None for row in file.datasets}
    rows = tuple(
        present.get((shard, name)) or DatasetInfo(name, (), "-", "-", "-", None, 0, f"not found in the shard {shard}")
        for name, shard in shards.items()
    )
    return FileInfo(path, sum(row.stored_bytes for row in rows), rows, {})


def _describe_flat(path: str) -> FileInfo | None:
    """Describe an .npy, .npz, safetensors or raw file; None for other files."""
    path, raw_name = split_reference(path)
    header = flat.flat_file(path)
    if header is None and raw_name is not None:
        raw = flat.flat_array(path, raw_name, "path")
        if raw is not None:
            kind, array = raw
            header = flat.FlatFile(kind, {raw_name: array})
    if header is None:
        return None
    rows = tuple(_describe_array(path, name, header.kind, array) for name, array in header.arrays.items())
    return FileInfo(path, os.stat(path).st_size, rows, dict(header.attributes))


def _describe_zarr(path: str) -> FileInfo | None:
    """Describe a Zarr array or group; None if ``path`` is neither. Sizes are those of the elements, uncompressed."""
    names = zarr_store.names(path)
    if names is None:
        return None
    rows = []
    for name in names:
        try:
            stored = zarr_store.stored(path, name, name, None)
            assert stored is not None
        except CqsaError as error:
            rows.append(DatasetInfo(name, (), "-", "-", zarr_store.KIND, None, 0, str(error)))
            continue
        size = math.prod(stored.shape) * stored.dtype.itemsize
        rows.append(
            DatasetInfo(name, stored.shape, stored.layout.name, stored.dtype.name, stored.kind, None, size, "in chunks")
        )
    return FileInfo(path, sum(row.stored_bytes for row in rows), tuple(rows), zarr_store.root_attributes(path))


def _describe_array(path: str, name: str, kind: str, array: flat.FlatArray) -> DatasetInfo:
    dtype = array.dtype.name
    size = array.nbytes
    try:
        argument = "array" if name == WHOLE_FILE else name
        stored = flat.stored_from(path, name, kind, array, argument=argument, layout=None)
    except CqsaError as error:
        return DatasetInfo(name, array.shape, "-", dtype, kind, array.offset, size, str(error))
    if array.compressed_member:
        return DatasetInfo(name, array.shape, stored.layout.name, dtype, kind, None, size, "compressed")
    return DatasetInfo(name, array.shape, stored.layout.name, dtype, kind, array.offset, size, None)


def _is_dimension_only(dataset: Any) -> bool:
    """Whether an h5py data set only names a dimension of others, and has no elements."""
    from .h5.links import H5PY_ERRORS

    if isinstance(dataset, CqsaError):
        return False
    with suppress(*H5PY_ERRORS):  # damaged: the description says so
        return str(_json_value(dataset.attrs.get("NAME"))).startswith(DIMENSION_MARK)
    return False


def _describe_dataset(name: str, dataset: Any) -> DatasetInfo:
    """Describe an h5py data set, or the error that was raised when it was opened."""
    from .h5.links import storage_errors
    from .h5.stored import inspect, storage_kind

    shape: tuple[int, ...] = ()
    kind = "-"
    stored_bytes = 0
    try:
        if isinstance(dataset, CqsaError):
            raise dataset  # reported below, like the errors of ``inspect``
        with storage_errors(name):
            # One assignment, so that an error leaves all three at their defaults.
            shape, kind, stored_bytes = tuple(dataset.shape or ()), storage_kind(dataset), dataset.id.get_storage_size()
        stored = inspect(dataset, name, None)
    except CqsaError as error:
        return DatasetInfo(name, shape, "-", "-", kind, None, stored_bytes, str(error))
    layout = stored.layout.name
    dtype = stored.dtype.name
    note = stored.unreadable or stored.not_mapped
    return DatasetInfo(name, shape, layout, dtype, kind, stored.offset, stored_bytes, note)


def _attribute(file: Any, name: str | bytes) -> object:
    """Return an attribute of ``file`` as a value that JSON can represent."""
    from h5py import Empty

    from .h5.links import decoded, storage_errors

    try:
        with storage_errors(f"attribute {decoded(name)}"):
            value = file.attrs[name]
            return "" if isinstance(value, Empty) else _json_value(value)
    except CqsaError as error:
        return str(error)


def _json_value(value: object) -> object:
    if isinstance(value, (np.generic, np.ndarray)):
        return _json_value(value.tolist())
    if isinstance(value, (list, tuple)):
        return [_json_value(item) for item in value]
    if isinstance(value, bytes):
        return value.decode("utf-8", "backslashreplace")
    if isinstance(value, float) and not math.isfinite(value):
        return str(value)
    return value if isinstance(value, (str, int, float, bool)) else str(value)
