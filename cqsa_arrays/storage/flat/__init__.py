"""Arrays that lie in a file without HDF5: .npy, .npz and safetensors files, and raw elements that a name describes.

They are read by position, like contiguous datasets. Another format of this kind is one more module like ``npy``.
"""

from __future__ import annotations

import os

import numpy as np

from ...system.disks import absolute_path
from ...system.errors import ArgumentError, StorageError
from ..base.archives import open_data
from ..base.dtypes import element_dtype
from ..base.layout import Layout, stored_layout
from ..base.signatures import HDF5_SIGNATURE, first_bytes, refuse_other_format
from ..sources.stored_array import WHOLE_FILE, StoredArray
from . import npy, npz, raw, safetensors
from .array import FlatArray, FlatFile, missing_array
from .shards import read_index, shard_of


def flat_file(path: str) -> FlatFile | None:
    """Read the header of an .npy, .npz or safetensors file. Return None for anything else.

    Raises StorageError if the header is damaged, or if an array does not lie within the file.
    """
    start = first_bytes(path)
    if start is None:
        return None
    for file_format in (npz, npy, safetensors):
        if file_format.is_format(path, start):
            try:
                return file_format.read(path)
            except StorageError:
                # The extension alone selects .npy and safetensors, so the file may really have another format.
                if file_format is not npz:
                    refuse_other_format(path)
                raise
    return None


def only_name(path: str) -> str | None:
    """Return the name of the first array of an .npy file, which is used if none is named; None for other files."""
    header = flat_file(path)
    return next(iter(header.arrays)) if header is not None and header.kind == npy.KIND else None


def flat_array(path: str, name: str, argument: str) -> tuple[str, FlatArray] | None:
    """Find the array ``name`` of a file; return the kind of the file and the array, or None if it may be an HDF5 file.

    Raises ArgumentError, naming ``argument``, if there is no such array, and StorageError if the file is damaged.
    """
    header = flat_file(path)
    raw_array = raw.described(name)
    if header is not None and header.kind == npy.KIND and raw_array is not None and raw_array.offset:
        header = None  # read it as a raw file: this is how a cluster names a slice of a memory-mapped .npy file
    if header is None:
        if raw_array is None:
            return None
        start = first_bytes(path)
        if not start or start.startswith(HDF5_SIGNATURE):
            return None
        return raw.KIND, raw.checked(raw_array, path, argument)
    name = name if name == WHOLE_FILE else name.removeprefix("/")
    if name in header.arrays:
        return header.kind, header.arrays[name]
    if WHOLE_FILE in header.arrays:
        remedy = f"Name the file alone: {path}."
        expected = "no name, because the file holds a single array"
        sentence = f"{path} holds a single array, so it has none named {name}"
        raise ArgumentError(argument, f"{name} in {path}", expected, remedy, sentence=sentence)
    raise missing_array(path, name, header.arrays, argument)


def stored(
    path: str, name: str, argument: str, layout: str | Layout | None, *, may_be_empty: bool = False
) -> StoredArray | None:
    """Return the properties of the array ``name`` as an input of attention; None if the file may be an HDF5 file.

    Raises as ``flat_array`` does, and ArgumentError for elements that are not numbers, and for a layout that does not
    fit.
    """
    match = flat_array(path, name, argument)
    if match is None:
        return None
    kind, array = match
    return stored_from(path, name, kind, array, argument=argument, layout=layout, may_be_empty=may_be_empty)


def stored_from(
    path: str, name: str, kind: str, array: FlatArray, *, argument: str, layout: str | Layout | None,
    may_be_empty: bool = False,
) -> StoredArray:  # fmt: skip
    """Like ``stored``, for an ``array`` of a header that is read already."""
    if array.unusable is not None:
        raise ArgumentError(argument, f"{array.unusable} in {path}", "real numbers", "Convert it once with NumPy.")
    element_dtype(array.dtype, argument)
    if array.nbytes == 0 and not may_be_empty:
        raise ArgumentError(argument, f"{path} without any elements", "an array", sentence=f"{path} has no elements")
    status = os.stat(path)
    axes = stored_layout(layout or array.layout, len(array.shape), argument)
    return StoredArray(
        path=absolute_path(path), name=name if name == WHOLE_FILE else name.removeprefix("/"), shape=array.shape,
        layout=axes, dtype=array.dtype, kind=kind, chunks=None, filters=(),
        offset=array.offset, not_mapped=None, file_size=status.st_size, file_mtime_ns=status.st_mtime_ns,
        opaque=array.opaque, fortran=array.fortran, compressed_member=array.compressed_member, file_inode=status.st_ino,
    )  # fmt: skip


def elements(path: str, name: str, argument: str) -> np.ndarray | None:
    """Read all elements of an array, of any type; None if the file may be an HDF5 file. Raises as ``flat_array``."""
    path = shard_of(path, name, argument)
    match = flat_array(path, name, argument)
    if match is None:
        return None
    _, array = match
    if array.unusable is not None:
        raise ArgumentError(argument, f"{array.unusable} in {path}", "real numbers", "Convert it with NumPy.")
    with open_data(path, array.compressed_member) as file:
        file.seek(array.offset)
        values = np.frombuffer(file.read(array.nbytes), array.dtype)
    return values.reshape(array.shape, order="F" if array.fortran else "C")
