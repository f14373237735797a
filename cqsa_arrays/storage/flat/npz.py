""".npz files: zip archives of .npy files, as ``numpy.savez`` and ``numpy.savez_compressed`` write them."""

from __future__ import annotations

import os
import zipfile
from dataclasses import replace

from ...system.errors import StorageError
from ..base.archives import ZIP_SIGNATURE, data_offset, open_archive
from .array import FlatArray, FlatFile, check_end
from .npy import read_header

KIND = "npz"


def is_format(path: str, start: bytes) -> bool:
    """Whether the file at ``path``, which begins with the bytes ``start``, has this format."""
    if not start.startswith(ZIP_SIGNATURE):
        return False
    with open_archive(path) as archive:
        return bool(_members(archive))


def read(path: str) -> FlatFile:
    """Read the header of each array. Raises StorageError if one is damaged, or if they are parts of a sparse matrix."""
    with open_archive(path) as archive:
        arrays = {name.removesuffix(".npy"): _array(path, archive, name) for name in _members(archive)}
    if arrays.keys() >= {"format", "shape", "data"} and arrays["format"].dtype.kind in "SU":
        raise StorageError(f"{path} holds a sparse matrix. Pass what scipy.sparse.load_npz returns.")
    return FlatFile(KIND, arrays)


def _members(archive: zipfile.ZipFile) -> list[str]:
    return [name for name in archive.namelist() if name.endswith(".npy") and not name.startswith("__MACOSX/")]


def _array(path: str, archive: zipfile.ZipFile, name: str) -> FlatArray:
    member = archive.getinfo(name)
    with archive.open(member) as file:
        array = read_header(file, f"{path}:{name}")
    if array.unusable is not None:
        return array
    check_end(array, f"{path}:{name}", member.file_size)
    if member.compress_type != zipfile.ZIP_STORED:
        return replace(array, compressed_member=name)
    array = replace(array, offset=data_offset(path, member) + array.offset)
    check_end(array, path, os.path.getsize(path))
    return array
