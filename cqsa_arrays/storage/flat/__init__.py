"""Arrays that lie in a file without HDF5: .npy, .npz and safetensors files, and raw elements that a name describes.

They are read by position, like contiguous data sets. Another format of this kind is one more module like ``npy``.
"""

from __future__ import annotations

import os

import numpy as np

from ...system.errors import ArgumentError, StorageError
from ..archives import open_data
from ..dtypes import element_dtype
from ..layout import Layout, stored_layout
from ..signatures import first_bytes, refuse_other_format
from ..stored_array import WHOLE_FILE, StoredArray
from . import npy, npz, raw, safetensors
from .array import FlatArray, FlatFile, missing_array
from .shards import read_index, shard_of

_HDF5_SIGNATURE = b"\x89HDF\r\n\x1a\n"


def flat_file(path: str) -> FlatFile | None:
    """Read the header of an .npy, .npz or safetensors file. Return None for anything else.

    Raises StorageError if the header is damaged, or if an array does not lie within the file.
    """
    start = first_bytes(path)
    for form in (npz, npy, safetensors):
        if start is not None and form.is_format(path, start):
            try:
                return form.read(path)
            except StorageError:
                if form is not npz:  # the others are also recognized by their extension
                    refuse_other_format(path)
                raise
    return None


def only_name(path: str) -> str | None:
    """Return the name of the array that an .npy file is taken for: its first. None for other files."""
    found = flat_file(path)
    return next(iter(found.arrays)) if found is not None and found.kind == npy.KIND else None


def flat_array(path: str, name: str, argument: str) -> tuple[str, FlatArray] | None:
    """Find the array ``name`` of a file; return the kind of the file and the array, or None if it may be an HDF5 file.

    Raises ArgumentError, naming ``argument``, if there is no such array, and StorageError if the file is damaged.
    """
    found, described = flat_file(path), raw.described(name)
    if found is not None and found.kind == npy.KIND and described is not None and described.offset:
        found = None  # a part of the array, as a cluster names a slice of a memory map
    if found is None:
        if described is None or (first_bytes(path) or _HDF5_SIGNATURE).startswith(_HDF5_SIGNATURE):
            return None
        return raw.KIND, raw.checked(described, path, argument)
    name = name if name == WHOLE_FILE else name.removeprefix("/")
    if name in found.arrays:
        return found.kind, found.arrays[name]
    if WHOLE_FILE in found.arrays:
        remedy = f"Name the file alone, as q, k or v: {path}."
        raise ArgumentError(argument, f"{name} in {path}", "no name, because the file holds a single array", remedy)
    raise missing_array(path, name, found.arrays, argument)


def stored(path: str, name: str, argument: str, layout: str | Layout | None) -> StoredArray | None:
    """Return the properties of the array ``name`` as an input of attention; None if the file may be an HDF5 file.

    Raises as ``flat_array`` does, and ArgumentError for elements that are not numbers, and for a layout that does not
    fit.
    """
    found = flat_array(path, name, argument)
    return None if found is None else stored_from(path, name, *found, argument=argument, layout=layout)


def stored_from(
    path: str, name: str, kind: str, array: FlatArray, *, argument: str, layout: str | Layout | None
) -> StoredArray:
    """Like ``stored``, for an ``array`` of a header that is read already."""
    if array.unusable is not None:
        raise ArgumentError(argument, f"{array.unusable} in {path}", "real numbers", "Convert it once with NumPy.")
    element_dtype(array.dtype, argument)
    if array.nbytes == 0:
        raise ArgumentError(argument, f"{path} without any elements", "an array", "Write data to it.")
    status, axes = os.stat(path), stored_layout(layout or array.layout, len(array.shape), argument)
    return StoredArray(
        path=os.path.abspath(path), name=name if name == WHOLE_FILE else name.removeprefix("/"), shape=array.shape,
        layout=axes, dtype=array.dtype, kind=kind, chunks=None, filters=(),
        offset=array.offset, not_mapped=None, file_size=status.st_size, file_mtime_ns=status.st_mtime_ns,
        opaque=array.opaque, fortran=array.fortran, compressed_member=array.compressed_member,
    )  # fmt: skip


def elements(path: str, name: str, argument: str) -> np.ndarray | None:
    """Read all elements of an array, of any type; None if the file may be an HDF5 file. Raises as ``flat_array``."""
    path = shard_of(path, name, argument)
    found = flat_array(path, name, argument)
    if found is None:
        return None
    array = found[1]
    if array.unusable is not None:
        raise ArgumentError(argument, f"{array.unusable} in {path}", "real numbers", "Convert it with NumPy.")
    with open_data(path, array.compressed_member) as file:
        file.seek(array.offset)
        values = np.frombuffer(file.read(array.nbytes), array.dtype)
    return values.reshape(array.shape, order="F" if array.fortran else "C")
