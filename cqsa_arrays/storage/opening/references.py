"""Take apart the texts by which users name arrays: "file.h5:/x", "part-*.h5:/x", "file.mat:/x.T"."""

from __future__ import annotations

import os
from typing import NamedTuple

from ...system.errors import ArgumentError
from .. import flat
from ..base.image_formats import (
    convert_advice,
    describe_pair,
    format_of_file,
    has_hdf5_signature,
    is_gzipped,
    pair_advice,
)
from ..base.signatures import refuse_other_format
from ..flat.array import missing_array
from ..lookup.inspection import Locking, array_names, has_array, hdf5_names
from ..parts.patterns import is_pattern, matches
from ..zarr import store as zarr_store

TRANSPOSE = ".T"


class Reference(NamedTuple):
    """A file or a pattern of files, the ``name`` of an array if one is given, and whether its axes are reversed."""

    path: str
    name: str | None
    transposed: bool


def parse_reference(reference: str, locking: Locking = None) -> Reference:
    """Return what ``reference`` names. ".T" may follow the file or the array, unless that really has such a name.

    >>> parse_reference("missing.h5:/x.T")
    Reference(path='missing.h5', name='/x', transposed=True)
    """
    path, name = split_reference(reference)
    transposed = path.endswith(TRANSPOSE) and not _names_files(path)
    if transposed:
        path = path.removesuffix(TRANSPOSE)
    if name is not None and name.endswith(TRANSPOSE):
        first_files = matches(path).files[:1] if is_pattern(path) else [path]
        if not any(_is_store(file) and has_array(file, name, locking) for file in first_files):
            return Reference(path, name.removesuffix(TRANSPOSE), not transposed)
    return Reference(path, name, transposed)


def split_reference(reference: str) -> tuple[str, str | None]:
    """Split "file.h5:/path" into file and dataset. The dataset is None if the text is itself the name of a file.

    Either part may contain colons: the longest text before a colon that names a file is used.

    >>> split_reference("missing.h5:/q")
    ('missing.h5', '/q')
    """
    if _is_store(reference):
        return reference, None
    colons = [i for i, letter in enumerate(reference) if letter == ":"]
    for i in reversed(colons):
        if _is_store(reference[:i]):
            # On Windows, a Path turns the slashes of the dataset's name into backslashes.
            return reference[:i], reference[i + 1 :].replace(os.sep, "/")
    for i in (len(reference), *reversed(colons)):  # the same for a pattern, and for a file with ".T"
        path = reference[:i]
        if _names_files(path) or (path.endswith(TRANSPOSE) and _names_files(path.removesuffix(TRANSPOSE))):
            return path, reference[i + 1 :].replace(os.sep, "/") if i < len(reference) else None
    drive, rest = os.path.splitdrive(reference)  # on Windows, the colon of "C:" names no dataset
    path, colon, name = rest.rpartition(":")
    return (drive + path, name) if colon else (reference, None)


def names_files(reference: str) -> bool:
    """Whether ``reference`` begins with a file or a store that exists, or with a pattern that matches one."""
    path, _ = split_reference(reference)
    return _names_files(path) or _names_files(path.removesuffix(TRANSPOSE))


def _is_store(path: str) -> bool:
    return os.path.isfile(path) or zarr_store.is_store(path)


def _names_files(path: str) -> bool:
    return _is_store(path) or (is_pattern(path) and bool(matches(path).files))


def resolve_reference(reference: str, argument: str) -> tuple[str, str]:
    """Return the file and the name of an array. Except in HDF5, the only array of a file needs no name."""
    path, name = split_reference(reference)
    return path, only_name(path, argument) if name is None else name


def only_name(path: str, argument: str, locking: Locking = None) -> str:
    """Return the name of the array that the file ``path`` stands for. Raises ArgumentError or StorageError."""
    if not os.path.exists(path):
        remedy = "Check the path. The name of a dataset goes after it, as in file.h5:/q."
        sentence = f"{path!r} does not exist"
        raise ArgumentError(argument, f"{path!r}, which does not exist", "an existing file", remedy, sentence=sentence)
    names = array_names(path)
    if names is not None:
        arrays = set(names) - zarr_store.coordinate_names(path)
        if len(arrays) == 1:
            return arrays.pop()
        return flat.only_name(path) or ""  # opening "" raises an error that lists the names
    if os.path.isfile(path):
        _refuse_without_name(path, argument, locking)
    refuse_other_format(path)
    remedy = f"Name a dataset, as in file.h5:/q, or the type and shape of a raw file, as in {flat.raw.EXAMPLE}."
    sentence = f"{path!r} does not name an array"
    raise ArgumentError(argument, repr(path), "an existing file and a dataset in it", remedy, sentence=sentence)


def _refuse_without_name(path: str, argument: str, locking: Locking) -> None:
    """Raise ArgumentError for an HDF5 file, with a list of its arrays, and for an image, with the way to convert it."""
    image_format = format_of_file(path)
    if image_format is not None and not is_gzipped(path):  # every compressed file gets a StorageError
        found = f"{path}, {image_format.description}"
        sentence = f"{path} is {image_format.description}, which cannot be read directly"
        raise ArgumentError(argument, found, "an array", convert_advice(path), sentence=sentence)
    pair = describe_pair(path)
    if pair is not None and not is_gzipped(path):
        raise ArgumentError(argument, f"{path}, {pair}", "an array", pair_advice(path), sentence=f"{path} is {pair}")
    if has_hdf5_signature(path):
        raise missing_array(path, "", hdf5_names(path, locking), argument)
