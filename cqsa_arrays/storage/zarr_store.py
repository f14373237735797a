"""Zarr arrays in folders, named by path: "store.zarr/q". They are read by the package zarr, an extra.

In records, a Zarr array is its metadata file, so that it can be found again like any other file.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import numpy as np

from ..system.errors import ArgumentError, StorageError
from .dtypes import element_dtype
from .layout import Layout, parse_layout
from .sliced import SlicedSource, chunks_of, element_type, read_slice
from .stored_array import WHOLE_FILE, StoredArray

KIND = "zarr"
# Of version 3 and 2 of the format.
_METADATA = ("zarr.json", ".zarray")
_GROUP_METADATA = ("zarr.json", ".zgroup")


def metadata_file(path: str, name: str = WHOLE_FILE) -> str | None:
    """Return the metadata file of the array ``name`` in the folder ``path``; None if there is no Zarr array.

    ``path`` may also be that file.
    """
    folder = os.path.dirname(path) if os.path.basename(path) in _METADATA else os.path.join(path, name.strip("/"))
    return next((file for one in _METADATA if _is_of_array(file := os.path.join(folder, one))), None)


def is_group(path: str) -> bool:
    """Whether the folder ``path`` is a Zarr group."""
    return metadata_file(path) is None and any(os.path.isfile(os.path.join(path, one)) for one in _GROUP_METADATA)


def is_store(path: str) -> bool:
    """Whether the folder ``path`` is a Zarr array or group."""
    return metadata_file(path) is not None or is_group(path)


def enclosing_store(folder: str) -> str | None:
    """Return the outermost Zarr array or group that has ``folder`` in it or is it; None if there is none."""
    found, folder = None, os.path.abspath(folder)
    while True:
        found = folder if is_store(folder) else found
        if (parent := os.path.dirname(folder)) == folder:
            return found
        folder = parent


def elements(path: str, name: str | None, argument: str) -> np.ndarray | None:
    """Read all elements of an array, of any type; None if ``path`` leads to no Zarr array."""
    file = metadata_file(path, name or WHOLE_FILE)
    return None if file is None else read_slice(open_array(file, argument), ..., argument)


def names(path: str) -> Iterator[str]:
    """Yield the names of all arrays in the folder ``path``, in order; ``WHOLE_FILE`` if it is itself an array."""
    for folder, inner, _ in os.walk(path):
        if metadata_file(folder) is None:
            inner.sort()
        else:
            yield WHOLE_FILE if folder == path else os.path.relpath(folder, path)
            inner.clear()  # these hold chunks


def part_statuses(path: str) -> Iterator[os.stat_result]:
    """Yield the status of all folders and files of the Zarr array whose metadata file is ``path``; else nothing.

    Writing or deleting a chunk leaves the metadata file as it is.
    """
    if os.path.basename(path) in _METADATA:
        for folder, _, files in os.walk(os.path.dirname(path), followlinks=True):
            for name in (os.curdir, *files):
                with suppress(FileNotFoundError):  # deleted meanwhile, which changes the folder
                    yield os.stat(os.path.join(folder, name))


def _is_of_array(file: str) -> bool:
    try:
        with open(file, "rb") as opened:
            found = json.load(opened)
    except (OSError, ValueError, RecursionError):  # ValueError: not JSON, or a null character in the path
        return False
    return isinstance(found, dict) and found.get("node_type", "array") == "array"


def stored(path: str, name: str, argument: str, layout: str | Layout | None) -> StoredArray | None:
    """Return the properties of a Zarr array as an input of attention; None if ``path`` is no Zarr store.

    Raises ArgumentError if it has no array ``name``, or one without floats, and StorageError if it cannot be opened.
    """
    file = metadata_file(path, name)
    if file is None and is_group(path):
        found = f"{name.strip('/') or 'a group'} in {path} (arrays: {', '.join(names(path)) or 'none'})"
        raise ArgumentError(argument, found, "an array", "Name one that is present: store.zarr/q.")
    if file is None:
        return None
    array = open_array(file, argument)
    status = os.stat(file)
    return StoredArray(
        path=os.path.abspath(file), name=WHOLE_FILE, shape=tuple(array.shape),
        layout=parse_layout(layout or array.attrs.get("layout"), array.ndim, argument),
        dtype=element_dtype(element_type(array, argument), argument), kind=KIND, chunks=chunks_of(array), filters=(),
        offset=None, not_mapped=KIND, file_size=status.st_size, file_mtime_ns=status.st_mtime_ns,
        dimensions=dimensions(array),
    )  # fmt: skip


def dimensions(array: Any) -> tuple[str, ...] | None:
    """Return the names of the dimensions; None unless each axis has one. Version 2 has them as xarray stores them."""
    names = getattr(array.metadata, "dimension_names", None) or array.attrs.get("_ARRAY_DIMENSIONS")
    named = isinstance(names, (list, tuple)) and all(isinstance(one, str) for one in names)
    return tuple(names) if named and len(names) == array.ndim else None


def source(found: StoredArray) -> SlicedSource:
    """Return a token source for the array ``found``, which ``stored`` has described."""
    return SlicedSource(open_array(found.path, found.label), found.dtype, found.layout, found.label, found.identity)


def open_array(file: str, argument: str) -> Any:
    """Open the array whose metadata are in ``file``."""
    folder = os.path.dirname(file)
    try:
        import zarr
    except ImportError as error:
        remedy = "Install it: pip install zarr."
        raise ArgumentError(argument, f"{folder}, a Zarr array", "the package zarr", remedy) from error
    try:
        found = zarr.open_array(folder, mode="r")
    except (OSError, ValueError, TypeError, KeyError) as error:
        raise StorageError(f"{folder} is damaged: {error}. Copy or write it again.") from error
    return found
