"""Create .npy and safetensors files with all disk space allocated, so that elements can be written in place afterwards.

The functions are those of ``storage.h5.create`` for HDF5.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence

from ...system.errors import START_OVER, StorageError
from ..reserve import new_file, reserve
from ..stored_array import NewDataset
from . import flat_file, npy, safetensors
from .array import NewArray, NewFile, record_text

_NEW_FILE: dict[str, Callable[[Sequence[NewArray], str], NewFile]] = {
    ".npy": npy.new_file,
    ".safetensors": safetensors.new_file,
}


def create_contiguous(
    path: str, extension: str, datasets: Sequence[NewDataset], attributes: Mapping[str, object], *, sync: bool = True
) -> list[int]:
    """Create the file ``path`` of the format of ``extension``, and return the byte offsets of its ``datasets``.

    On return, headers and attributes are written, and all disk space is allocated. If the disk is full, raises
    StorageError with the size needed, and leaves no file.
    """
    layouts = {_plain(new.name): str(new.attributes["layout"]) for new in datasets}
    arrays = [(_plain(new.name), new.shape, new.dtype) for new in datasets]
    content = _NEW_FILE[extension](arrays, record_text(attributes, layouts))
    with new_file(path, sum(new.nbytes for new in datasets), sync=sync) as descriptor:
        for new, offset in zip(datasets, content.offsets, strict=True):
            reserve(descriptor, offset, offset + new.nbytes)
        for position, piece in content.pieces:
            os.lseek(descriptor, position, os.SEEK_SET)
            while piece:
                piece = piece[os.write(descriptor, piece) :]
    return content.offsets


def contiguous_offsets(path: str, datasets: Sequence[NewDataset], marks: Mapping[str, object]) -> list[int]:
    """Return the byte offset of each of ``datasets`` in a file that ``create_contiguous`` made for them.

    Raises StorageError if the file is missing, has other arrays, or lacks an attribute in ``marks``.
    """
    try:
        found = flat_file(path)
    except StorageError as error:
        cause = str(error).removesuffix(" Copy or write it again.")  # only the job can write it
        raise StorageError(f"{cause} It is not the file of this job. ", START_OVER) from None
    if found is None or any(found.attributes.get(name) != value for name, value in marks.items()):
        raise StorageError(f"{path} is not the file of this job. ", START_OVER)
    offsets = []
    for new in datasets:
        one = found.arrays.get(_plain(new.name))
        if one is None or (one.shape, one.dtype) != (new.shape, new.dtype):
            raise StorageError(f"{path} has other arrays than those of this job. ", START_OVER)
        offsets.append(one.offset)
    return offsets


def _plain(name: str) -> str:
    """The name of an array, which begins with "/" only in HDF5."""
    return name.removeprefix("/")
