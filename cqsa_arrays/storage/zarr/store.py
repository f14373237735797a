"""Zarr arrays in folders and zip archives: "store.zarr/q", "store.zip:q". The package zarr, an extra, reads them.

In records, a Zarr array is its metadata file or its archive, so that it can be found again like any other file.
"""

from __future__ import annotations

import json
import math
import os
import posixpath
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from itertools import filterfalse
from pathlib import Path
from typing import IO, Any

import numpy as np

from ...system.arithmetic import ceil_div
from ...system.disks import absolute_path
from ...system.errors import ArgumentError, is_refused_thread, thread_error
from ...system.library_internals import reset_zarr_loop_without_thread
from ..base.archives import READ_ERRORS, ZIP_SIGNATURE, open_archive
from ..base.dtypes import BFLOAT16, element_dtype
from ..base.kept_files import kept_file, remembered
from ..base.layout import NO_LAYOUT, Layout, is_grid_only, stored_layout
from ..base.output_names import is_table_name
from ..base.signatures import first_bytes
from ..boxes.sliced import SlicedBoxes
from ..flat.array import MAX_AXES, MAX_HEADER_BYTES, damaged, missing_array
from ..integrity.content import BLOCKS
from ..libraries.blosc_chunks import with_checked_chunks
from ..libraries.chunk_shapes import chunks_of
from ..libraries.sliced import SlicedInput, SlicedSource, element_type, read_errors, read_slice
from ..metadata.conventions import (
    describe_encoding,
    names_bfloat16,
    nan_fill_of,
    refuse_nullable_column,
    stated_calendar,
    zarr_dimensions,
)
from ..metadata.encoding import Encoding, encoding_of, unapplied_type
from ..metadata.layout_attribute import StatedLayout, stated_layout
from ..metadata.quantities import stated_unit
from ..metadata.times import time_unit
from ..sources.box_source import BoxSource
from ..sources.converted import decoded
from ..sources.source import Source, TokenSource
from ..sources.stored_array import WHOLE_FILE, StoredArray, attributes_time_ns
from .version import require_zarr_3

KIND, ZIPPED_KIND = KINDS = "zarr", "zipped zarr"
# Memory for the entry of one chunk in the directory of an open archive.
_ZIP_ENTRY_BYTES = 700
# Rough costs on a network disk: reading a small chunk takes as long as 16 calls of stat, and one such call takes as
# long as decoding 64 KiB.
_STATS_PER_READ = 16
_BYTES_PER_STAT = 64 << 10
# The names of the metadata files of an array and of a group, in versions 3 and 2 of the format.
ZARR_METADATA = ("zarr.json", ".zarray")
_GROUP_METADATA = ("zarr.json", ".zgroup")
# The attribute of an output that lists its coordinates.
COORDINATES = "cqsa_coordinates"
_EMPTY_CHUNKS = "its chunks have an axis of length 0"


def metadata_file(path: str, name: str = WHOLE_FILE) -> str | None:
    """Return the metadata file of the array ``name`` in the folder ``path``; None if there is no Zarr array.

    ``path`` may also be that file.
    """
    folder = os.path.dirname(path) if os.path.basename(path) in ZARR_METADATA else os.path.join(path, name.strip("/"))
    for file_name in ZARR_METADATA:
        file = os.path.join(folder, file_name)
        if os.path.isfile(file) and remembered(file, "is array", partial(_is_array_metadata, file)):
            return file
    return None


def is_group(path: str) -> bool:
    """Whether the folder ``path`` is a Zarr group."""
    return metadata_file(path) is None and any(os.path.isfile(os.path.join(path, name)) for name in _GROUP_METADATA)


def is_store(path: str) -> bool:
    """Whether the folder ``path`` is a Zarr array or group."""
    if not (os.path.isdir(path) or path.endswith(ZARR_METADATA)):  # one look at the disk instead of six
        return False
    return metadata_file(path) is not None or is_group(path)


def root_attributes(path: str) -> dict[str, object]:
    """Return the attributes of the Zarr 3 store in the folder ``path``; none if it has no readable ones."""
    file = os.path.join(path, "zarr.json")
    if is_store(path) and os.path.isfile(file):  # is_store has checked the size of the file
        with suppress(OSError, ValueError, RecursionError, LookupError, TypeError), open(file, "rb") as opened:
            return dict(json.load(opened, parse_constant=str)["attributes"])
    return {}


def coordinate_names(path: str) -> set[str]:
    """Return the names of the coordinates of the output ``path``; none for any other store or file."""
    listed = root_attributes(path).get(COORDINATES)
    return set(map(str, listed)) if isinstance(listed, list) else set()


def enclosing_store(folder: str) -> str | None:
    """Return the outermost Zarr array or group that is ``folder`` or contains it; None if there is none."""
    inner = Path(absolute_path(folder))
    for candidate in (*reversed(inner.parents), inner):
        if is_store(str(candidate)):
            return str(candidate)
    return None


def elements(path: str, name: str, argument: str) -> np.ndarray | None:
    """Read all elements of an array, of any type; None if ``path`` is no Zarr store."""
    place = _locate(path, name, argument)
    return None if place is None else read_slice(open_array(*place, argument), ..., argument)


def names(path: str) -> list[str] | None:
    """Return the names of all arrays of a store, ``WHOLE_FILE`` if it is itself one; None if ``path`` is no store.

    The tables of an output are left out.
    """
    if metadata_file(path) is not None:
        return [WHOLE_FILE]
    if is_group(path):
        return list(filterfalse(is_table_name, _names_in_folder(path)))
    return sorted(filterfalse(is_table_name, _zipped_arrays(path))) or None


def _zipped_arrays(path: str) -> dict[str, str]:
    """Return the folder of each array in a zip archive, by name; nothing for other files.

    Names are relative to the root of the store, which may be a folder inside the archive.
    """
    if not (first_bytes(path) or b"").startswith(ZIP_SIGNATURE):
        return {}
    return remembered(path, "arrays", partial(_listed_arrays, path))


def _listed_arrays(path: str) -> dict[str, str]:
    with open_archive(path) as archive:
        nodes = [name for name in archive.namelist() if posixpath.basename(name) in ZARR_METADATA + _GROUP_METADATA]
        root = posixpath.commonpath([posixpath.dirname(node) for node in nodes] or [""])
        arrays = {}
        for node in nodes:
            with archive.open(node) as file:
                if node.endswith(ZARR_METADATA) and _describes_array(file, archive.getinfo(node).file_size, path):
                    folder = posixpath.dirname(node)
                    arrays[folder.removeprefix(root).strip("/") or WHOLE_FILE] = folder
    return arrays


def _names_in_folder(path: str) -> Iterator[str]:
    for folder, subfolders, _ in os.walk(path):
        if metadata_file(folder) is None:
            subfolders.sort()
        else:
            yield os.path.relpath(folder, path).replace(os.sep, "/")
            subfolders.clear()  # these hold chunks


def part_statuses(path: str) -> Iterator[os.stat_result]:
    """Yield the status of all folders and files of the Zarr array whose metadata file is ``path``; else nothing.

    Writing or deleting a chunk leaves the metadata file as it is.
    """
    if os.path.basename(path) in ZARR_METADATA:
        yield from statuses_below(os.path.dirname(path))


def statuses_below(top: str) -> Iterator[os.stat_result]:
    """Yield the status of the folder ``top`` and of everything in it; nothing for a file."""
    for folder, _, files in os.walk(top, followlinks=True):
        for name in (os.curdir, *files):
            with suppress(FileNotFoundError):  # deleted meanwhile, which changes the folder
                yield os.stat(os.path.join(folder, name))


def is_cheaper_to_sample(source: Source) -> bool:
    """Whether ``source`` is a Zarr array of so many chunks that its sampled hash costs less than ``part_statuses``."""
    if os.path.basename(str(source.identity.get("path"))) not in ZARR_METADATA:
        return False
    assert isinstance(source, (SlicedBoxes, SlicedSource))
    if isinstance(source, SlicedSource) and source.is_tall:  # its samples would come from the cache
        return False
    shape: tuple[int, ...] = source.shape
    chunk = source.cell if isinstance(source, SlicedSource) else source.chunks or shape
    chunks = math.prod(map(ceil_div, shape, chunk))
    sample_bytes = math.prod(chunk[:-1]) * shape[-1] * source.dtype.itemsize
    return chunks > BLOCKS * (_STATS_PER_READ + sample_bytes // _BYTES_PER_STAT)


def _is_array_metadata(file: str) -> bool:
    if first_bytes(file) is None:
        return False
    with open(file, "rb") as opened:
        return _describes_array(opened, os.path.getsize(file), file)


def _describes_array(file: IO[bytes], size_bytes: int, path: str) -> bool:
    """Whether these metadata are those of an array. Raises StorageError if they are past the limits."""
    if size_bytes > MAX_HEADER_BYTES:
        raise damaged(path, f"its Zarr metadata are longer than the limit of {MAX_HEADER_BYTES} bytes")
    try:
        metadata = json.load(file)
    except (OSError, ValueError, RecursionError):
        return False
    if not isinstance(metadata, dict):
        return False
    shape = metadata.get("shape")
    if isinstance(shape, list) and len(shape) > MAX_AXES:
        raise damaged(path, f"its array has more than {MAX_AXES} axes")
    # Later versions of zarr would take 1 instead, and return only fill values.
    if isinstance(shape, list) and 0 not in shape and 0 in _chunk_shape(metadata):
        raise damaged(path, _EMPTY_CHUNKS)
    return metadata.get("node_type", "array") == "array"


def _chunk_shape(metadata: dict[str, Any]) -> list[Any]:
    """Return the lengths of the chunks in the metadata of Zarr 2 or 3; none if they are in another form."""
    match metadata:
        case {"chunks": list(lengths)} | {"chunk_grid": {"configuration": {"chunk_shape": list(lengths)}}}:
            return lengths
    return []


def _locate(path: str, name: str, argument: str) -> tuple[str, str] | None:
    """Return the file and the name that identify an array in records; None if ``path`` is no store."""
    file = metadata_file(path, name)
    if file is not None:
        return file, WHOLE_FILE
    present = names(path)
    if present is None:
        return None
    name = name.strip("/") or WHOLE_FILE
    if name not in present:
        if WHOLE_FILE in present:
            sentence = f"{path} holds a single array, so it has none named {name}"
            remedy = f"Name the store alone: {path}."
            raise ArgumentError(argument, f"no array {name} in {path}", "an array", remedy, sentence=sentence)
        folder = os.path.join(path, name.strip("/"))
        refuse_nullable_column(group_attributes(folder), os.path.normpath(folder), argument)
        raise missing_array(path, name.strip("/"), present, argument)
    return path, name


def group_attributes(folder: str) -> dict[str, object]:
    """Like ``root_attributes``, also for Zarr 2."""
    file = os.path.join(folder, ".zattrs")
    if os.path.isfile(file) and os.path.getsize(file) <= MAX_HEADER_BYTES:
        with suppress(OSError, ValueError, RecursionError, TypeError), open(file, "rb") as opened:
            return dict(json.load(opened))
    return root_attributes(folder)


def stored(
    path: str, name: str, argument: str, layout: str | Layout | None, undecoded: bool = False
) -> StoredArray | None:
    """Return the properties of a Zarr array as an input of attention; None if ``path`` is no Zarr store.

    Raises ArgumentError if it has no array ``name``, or one without numbers, and StorageError if it cannot be opened.
    ``undecoded`` takes the values as they are stored, whatever attributes say.
    """
    place = _locate(path, name, argument)
    if place is None:
        return None
    file, name = place
    array = open_array(file, name, argument)
    kind = KIND if os.path.basename(file) in ZARR_METADATA else ZIPPED_KIND
    status = os.stat(file)
    ignored_encoding = describe_encoding(array) if undecoded else ""
    dtype = np.dtype(array.dtype.name) if ignored_encoding else element_type(array, argument)
    encoding = None if ignored_encoding else encoding_of(array, dtype, argument, path)
    stated = StatedLayout(layout) if layout else stated_layout(array.attrs, dimensions(array), array.shape, path)
    axes = NO_LAYOUT if is_grid_only(layout, array.ndim) else stored_layout(stated.name, array.ndim, argument)
    return StoredArray(
        path=absolute_path(file), name=name, shape=tuple(array.shape), layout=axes,
        dtype=element_dtype(dtype, argument), kind=kind, chunks=chunks_of(array), filters=(),
        offset=None, not_mapped=KIND, file_size=status.st_size, file_mtime_ns=status.st_mtime_ns,
        attributes_mtime_ns=attributes_time_ns(file),
        dimensions=dimensions(array), encoding=encoding, ignored_encoding=ignored_encoding,
        units=stated_unit(array.attrs), unapplied_type=unapplied_type(array, dtype, encoding),
        time_unit=time_unit(array.attrs), calendar=stated_calendar(array.attrs),
        nan_fill=nan_fill_of(array, dtype), layout_doubt=stated.doubt,
    )  # fmt: skip


def dimensions(array: Any) -> tuple[str, ...] | None:
    """Return the names of the dimensions; None unless each axis has one. Version 2 has them as xarray stores them."""
    require_zarr_3("array")
    names = zarr_dimensions(array)
    are_strings = isinstance(names, (list, tuple)) and all(isinstance(name, str) for name in names)
    return tuple(names) if are_strings and len(names) == array.ndim else None


def source(stored_array: StoredArray) -> TokenSource:
    """Return a token source for an array that ``stored`` has described."""
    label = stored_array.label
    array = open_array(stored_array.path, stored_array.name, label)
    as_read = _Transposed(array) if stored_array.transposed else array
    sliced = SlicedSource(as_read, stored_array.dtype, stored_array.layout, label, stored_array.identity)
    _add_facts(sliced, stored_array)
    return decoded(sliced, _encoding(stored_array, array), label)


def boxes(stored_array: StoredArray) -> tuple[BoxSource, Encoding | None]:
    """Return a source of the stored numbers of an array that ``stored`` has described, and their encoding."""
    label = stored_array.label
    array = open_array(stored_array.path, stored_array.name, label)
    as_read = _Transposed(array) if stored_array.transposed else array
    sliced = SlicedBoxes(as_read, stored_array.dtype, label, stored_array.identity)
    _add_facts(sliced, stored_array)
    return sliced, _encoding(stored_array, array)


def _add_facts(sliced: SlicedInput, stored_array: StoredArray) -> None:
    """Identify ``sliced`` by its store, name its chunks as they are stored, and count the memory of its archive."""
    sliced.content_key = stored_array.content_key
    sliced.chunks_note = stored_array.chunks_note
    sliced.nan_fill = stored_array.nan_fill
    if stored_array.kind == ZIPPED_KIND:
        with open_archive(stored_array.path) as archive:
            sliced.held_bytes += _ZIP_ENTRY_BYTES * len(archive.infolist())


def read_values(stored_array: StoredArray, key: Any, *, is_orthogonal: bool = False) -> np.ndarray:
    """Return the values at ``key`` of an array that ``stored`` has described, with its axes as they are stored."""
    label = stored_array.label
    array = open_array(stored_array.path, stored_array.name, label)
    checked = with_checked_chunks(array)
    with read_errors(label, key):
        elements = np.asarray(checked.get_orthogonal_selection(key) if is_orthogonal else checked[key])
    encoding = _encoding(stored_array, array)
    return elements if encoding is None else encoding.decoded(elements, label)


def _encoding(stored_array: StoredArray, array: Any) -> Encoding | None:
    """Return the encoding of the open ``array``. A description that an earlier release has pickled lacks it."""
    if stored_array.ignored_encoding:
        return None
    return stored_array.encoding or encoding_of(array, stored_array.dtype, stored_array.label)


class _Transposed:
    """A Zarr array with its axes reversed. It takes a slice for each axis."""

    def __init__(self, array: Any) -> None:
        self._array = with_checked_chunks(array)
        self.shape = array.shape[::-1]
        self.chunks = array.chunks[::-1]
        self.dtype = array.dtype

    def __getitem__(self, key: tuple[slice, ...]) -> np.ndarray:
        return np.asarray(self._array[key[::-1]]).T


class _Bfloat16Array:
    """A Zarr array of 16-bit integers with the attribute dtype="bfloat16", as in HDF5: Zarr has no such type."""

    dtype = BFLOAT16

    def __init__(self, bits: Any) -> None:
        self._bits = bits
        self._checked = with_checked_chunks(bits)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._bits, name)

    def get_orthogonal_selection(self, key: Any) -> np.ndarray:
        return np.asarray(self._checked.get_orthogonal_selection(key)).view(BFLOAT16)

    def __getitem__(self, key: Any) -> np.ndarray:
        return np.asarray(self._checked[key]).view(BFLOAT16)


def open_array(file: str, name: str, argument: str) -> Any:
    """Open the array whose metadata are in ``file``, or the array ``name`` if that is an archive."""
    zipped = os.path.basename(file) not in ZARR_METADATA
    store = file if zipped else os.path.dirname(file)
    try:
        import zarr
    except ImportError as error:
        remedy = "Install it: pip install zarr."
        found = f"{store}, a Zarr array"
        sentence = f"reading {store} needs the package zarr, which is not installed"
        raise ArgumentError(argument, found, "the package zarr", remedy, sentence=sentence) from error
    require_zarr_3(argument)
    try:
        if zipped:
            open_store = partial(zarr.storage.ZipStore, store, mode="r")
            archive = kept_file(store, "archive", open_store) or open_store()  # no reader of HDF5 may get it
            array = zarr.open_array(archive, path=_zipped_arrays(store)[name], mode="r")
        else:
            array = remembered(file, ("array", attributes_time_ns(file)), partial(zarr.open_array, store, mode="r"))
    except (*READ_ERRORS, TypeError, KeyError, ArithmeticError) as error:
        if is_refused_thread(error):
            reset_zarr_loop_without_thread()
            raise thread_error() from error
        raise damaged(store, error) from error
    if 0 in (*array.chunks, *(array.shards or ())) and 0 not in array.shape:
        raise damaged(store, _EMPTY_CHUNKS)
    if array.dtype in (np.uint16, np.int16) and names_bfloat16(array.attrs.get("dtype")):
        return _Bfloat16Array(array)  # Zarr has no such type, so its bits are stored as integers
    return array
