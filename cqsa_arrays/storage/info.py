"""Describe the contents of a file, as a table or JSON, with the properties that decide how each dataset is read."""

from __future__ import annotations

import json
import math
import os
import textwrap
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from typing import Any

import numpy as np

from ..system.errors import ArgumentError, CqsaError, one_line
from ..system.pickles import defaults_for_new_fields
from ..system.tables import html_of_text
from ..system.units import format_bytes
from . import flat, h5
from .base.dtypes import NAMES
from .grids.geometry import PatchGeometry, shape_text
from .lookup.inspection import Locking, inspect_array, opened, with_sources
from .lookup.joining import check_fit, parts_fit, token_spans
from .metadata.dataset_storage import has_variable_length, storage_kind
from .metadata.placeholders import DIMENSION_MARK
from .opening.named import Opener
from .opening.references import Reference, parse_reference, split_reference
from .parts.patterns import is_pattern, matches
from .sources.stored_array import JOINED, VIRTUAL, WHOLE_FILE, StoredArray, refuse_reversed_array
from .zarr import store as zarr_store

SHOWN_CHARACTERS = 60
# A longer note does not fit the table. It stands below it, in lines of NOTE_WIDTH characters.
MAX_CELL_CHARACTERS = 32
NOTE_WIDTH = 100
# The table shows only this beginning of a note.
UNSUPPORTED = "unsupported dtype"


@defaults_for_new_fields
@dataclass(frozen=True, slots=True)
class DatasetInfo:
    """One dataset. ``note`` says why it is not mapped or cannot be used here; None if it is mapped.

    ``parts`` are the places of its parts or sources, and ``link`` is the target of its external link, as it is stored.
    ``dimensions`` are the names of its axes, if it has any.
    """

    name: str
    shape: tuple[int, ...]
    layout: str
    dtype: str
    kind: str
    offset: int | None
    stored_bytes: int
    note: str | None
    parts: tuple[str, ...] = ()
    link: str | None = None
    dimensions: tuple[str, ...] = ()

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

    @property
    def grid(self) -> tuple[int, ...]:
        """The shape of the grid of q, if this file is the output of a call on patches; otherwise empty."""
        try:
            queries = json.loads(str(self.attributes["inputs"]))["q"]
            return PatchGeometry.from_dict(queries["patches"]).grid
        except (LookupError, TypeError, ValueError, RecursionError):
            return ()

    def to_json(self) -> str:
        """The description as JSON text."""
        return json.dumps(asdict(self), indent=2)

    def __str__(self) -> str:
        rows = [("dataset", "shape", "layout", "dtype", "storage", "offset", "size", "can be mapped")]
        long_notes = []
        grid = self.grid
        for info in self.datasets:
            shape = " x ".join(map(str, info.shape))
            offset = "-" if info.offset is None else str(info.offset)
            mapped = "yes" if info.note is None else f"no: {one_line(info.note)}"
            if mapped.startswith(f"no: {UNSUPPORTED}"):
                mapped = f"no: {UNSUPPORTED}"
            if len(mapped) > MAX_CELL_CHARACTERS:
                long_notes += _wrapped(one_line(f"{info.name}: {info.note}"))
                mapped = "no: see below"
            size = format_bytes(info.stored_bytes)
            layout = info.layout or "grid"  # only a grid has no layout
            if grid:  # the other arrays of such an output are its coordinates
                layout = "grid" if info.shape[: len(grid)] == grid else "-"
            rows.append((one_line(info.name), shape, layout, info.dtype, info.kind, offset, size, mapped))
        widths = [max(len(row[i]) for row in rows) for i in range(len(rows[0]))]
        lines = [f"{one_line(self.path)}, {format_bytes(self.size_bytes)}"]
        lines += ["  ".join(text.ljust(w) for text, w in zip(row, widths, strict=True)).rstrip() for row in rows]
        lines += long_notes
        if grid:
            lines.append(f"the results begin with the axes of a grid of {shape_text(grid)} cells")
        for info in self.datasets:
            if len(info.dimensions) > 1:
                lines.append(one_line(f"{info.name} has the axes {', '.join(info.dimensions)}"))
            if info.link is not None:
                lines.append(one_line(f"{info.name} is an external link to {info.link}"))
            if len(info.parts) == 1:
                lines.append(one_line(f"{info.name} has 1 part, {info.parts[0]}"))
            elif info.parts:
                lines.append(
                    one_line(f"{info.name} has {len(info.parts)} parts, from {info.parts[0]} to {info.parts[-1]}")
                )
        for name, value in self.attributes.items():
            text = one_line(str(value))
            short = text if len(text) <= SHOWN_CHARACTERS else f"{text[:SHOWN_CHARACTERS]}... ({len(text)} characters)"
            lines.append(f"{one_line(name)} = {short}")
        return "\n".join(lines)

    def __repr__(self) -> str:
        return f"<FileInfo {self.path!r}: {len(self.datasets)} datasets, {format_bytes(self.size_bytes)}>"

    def _repr_html_(self) -> str:
        return html_of_text(str(self))


def _wrapped(note: str) -> list[str]:
    """Break ``note`` into lines, but only at spaces, so that paths and options can be copied."""
    return textwrap.wrap(note, NOTE_WIDTH, subsequent_indent="  ", break_long_words=False, break_on_hyphens=False)


def _note_of(error: CqsaError) -> str:
    """Return why an array cannot be used. Names and tables are normal in a file, so they get no advice."""
    if isinstance(error, ArgumentError) and error.expected.startswith(NAMES):
        return f"{UNSUPPORTED}: {error.found}"
    return str(error)


def describe(path: str | os.PathLike[str], *, locking: Locking = None, follow_links: bool = False) -> FileInfo:
    """Describe the arrays and attributes of the file at ``path``, without reading elements.

    ``path`` may also say what a raw file holds, as ``flat.raw`` describes. Raises StorageError for a file that cannot
    be read. Arrays that cannot be used here are listed with the reason. A pattern describes the arrays of its parts.
    External links and virtual datasets are followed as by ``open_file``.

    >>> print(describe("qkv.h5"))                                     # doctest: +SKIP
    """
    path = os.fspath(path)
    if not os.path.exists(path):
        reference = parse_reference(path, locking)
        if reference.transposed or is_pattern(reference.path):
            return _describe_joined(path, reference, Opener(None, locking, "path", follow_links))
    for describe_format in (_describe_shards, _describe_flat, _describe_zarr):
        info = describe_format(path)
        if info is not None:
            return info
    with opened(path, locking) as file:
        rows = tuple(
            _describe_dataset(path, name, dataset, locking, follow_links)
            for name, dataset in h5.links.datasets(file)
            if not _is_dimension_only(dataset)
        )
        attributes = _root_attributes(file)
    return FileInfo(path, os.stat(path).st_size, rows, attributes)


def output_attributes(path: str, locking: Locking = None) -> dict[str, object]:
    """Return the ``attributes`` that ``describe`` gives for an output, without the time that its arrays take."""
    if zarr_store.is_store(path):
        return zarr_store.root_attributes(path)
    info = _describe_flat(path)
    if info is not None:
        return info.attributes
    with opened(path, locking) as file:
        return _root_attributes(file)


def _root_attributes(file: Any) -> dict[str, object]:
    return {h5.links.decoded(name): _attribute(file, name) for name in file.attrs}


def _describe_joined(text: str, parsed: Reference, opener: Opener) -> FileInfo:
    """Describe a pattern or a name with ".T": the array that it names, or else those that its first file has."""
    files = [parsed.path]
    if is_pattern(parsed.path):
        files = opener.inputs_among(matches(parsed.path).files, parsed.path, parsed.name)
    if parsed.name is not None:
        rows = [_describe_stored(parsed.name, opener.array(parsed).stored)]
    else:
        rows = []
        first = opener.first_input(parsed.path) if is_pattern(parsed.path) else parsed.path
        for row in describe(first, locking=opener.locking, follow_links=opener.follow_links).datasets:
            try:
                rows.append(_describe_stored(row.name, opener.array(parsed._replace(name=row.name)).stored))
            except CqsaError as error:
                rows.append(DatasetInfo(row.name, (), "-", "-", JOINED, None, 0, _note_of(error), tuple(files)))
    return FileInfo(text, sum(row.stored_bytes for row in rows), tuple(rows), {})


def _describe_stored(name: str, stored: StoredArray, stored_bytes: int | None = None) -> DatasetInfo:
    """Describe an array that was opened. Its size is that of its elements, unless ``stored_bytes`` is given."""
    note = stored.unreadable or stored.not_mapped
    if stored.has_parts and stored.unreadable is None:
        unmapped = next((part for part in stored.parts if part.offset is None and 0 not in part.shape), None)
        note = None if unmapped is None else f"{unmapped.label} is {unmapped.kind}"
        if token_spans(stored) is None:
            note = "its sources are not joined along the tokens, and are gathered block by block"
    layout = stored.layout.name
    try:
        refuse_reversed_array(stored, name)
        check_fit(stored, name)
    except CqsaError as error:
        layout = "-"
        note = str(error)
    shape = stored.shape if parts_fit(stored) else ()
    size = stored.nbytes if stored_bytes is None else stored_bytes
    parts = tuple(part.place for part in stored.parts)
    info = DatasetInfo(name, shape, layout, stored.dtype.name, stored.kind, stored.offset, size, note, parts)
    return replace(info, dimensions=stored.dimensions or ())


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
            rows.append(DatasetInfo(name, (), "-", "-", zarr_store.KIND, None, 0, _note_of(error)))
            continue
        size = math.prod(stored.shape) * stored.dtype.itemsize
        row = DatasetInfo(
            name, stored.shape, stored.layout.name, stored.dtype.name, stored.kind, None, size, "in chunks"
        )
        rows.append(replace(row, dimensions=stored.dimensions or ()))
    return FileInfo(path, sum(row.stored_bytes for row in rows), tuple(rows), zarr_store.root_attributes(path))


def _describe_array(path: str, name: str, kind: str, array: flat.FlatArray) -> DatasetInfo:
    dtype = array.dtype.name
    size = array.nbytes
    try:
        argument = "array" if name == WHOLE_FILE else name
        stored = flat.stored_from(path, name, kind, array, argument=argument, layout=None)
    except CqsaError as error:
        return DatasetInfo(name, array.shape, "-", dtype, kind, array.offset, size, _note_of(error))
    if array.compressed_member:
        return DatasetInfo(name, array.shape, stored.layout.name, dtype, kind, None, size, "compressed")
    return DatasetInfo(name, array.shape, stored.layout.name, dtype, kind, array.offset, size, None)


def _is_dimension_only(dataset: Any) -> bool:
    """Whether an h5py dataset only names a dimension of others, and has no elements."""
    if isinstance(dataset, (CqsaError, h5.links.External)):
        return False
    with suppress(*h5.links.H5PY_ERRORS):  # damaged: the description says so
        return str(_json_value(dataset.attrs.get("NAME"))).startswith(DIMENSION_MARK)
    return False


def _describe_dataset(path: str, name: str, dataset: Any, locking: Locking, follow_links: bool) -> DatasetInfo:
    """Describe an h5py dataset of the file ``path``, an external link, or the error of opening either."""
    if isinstance(dataset, h5.links.External):
        try:
            stored = inspect_array(path, name, locking=locking, argument=name, follow_links=follow_links)
            row = _describe_stored(name, stored)
        except CqsaError as error:
            row = DatasetInfo(name, (), "-", "-", "link", None, 0, _note_of(error))
        return replace(row, link=f"{dataset.file}:{dataset.name}")
    sources: tuple[str, ...] = ()
    shape: tuple[int, ...] = ()
    kind = "-"
    stored_bytes = 0
    try:
        if isinstance(dataset, CqsaError):
            raise dataset  # reported below, like the errors of ``inspect``
        with h5.links.storage_errors(name):
            # One assignment, so that an error leaves all three at their defaults.
            shape, kind, stored_bytes = tuple(dataset.shape or ()), storage_kind(dataset), dataset.id.get_storage_size()
            if kind == VIRTUAL and not has_variable_length(dataset.id):
                sources = h5.virtual.source_names(dataset, name)
            if dataset.shape == ():  # such as a grid mapping, which needs no advice about axes
                return DatasetInfo(name, shape, "-", "-", kind, None, stored_bytes, "a single value", sources)
        stored = with_sources(h5.stored.inspect(dataset, name, None), dataset, name, locking, follow_links=follow_links)
    except CqsaError as error:
        return DatasetInfo(name, shape, "-", "-", kind, None, stored_bytes, _note_of(error), sources)
    return replace(_describe_stored(name, stored, None if kind == VIRTUAL else stored_bytes), parts=sources)


def _attribute(file: Any, name: str | bytes) -> object:
    """Return an attribute of ``file`` as a value that JSON can represent."""
    from h5py import Empty

    try:
        with h5.links.storage_errors(f"attribute {h5.links.decoded(name)}"):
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
