"""Compute the writes that set attributes of an unfinished output, without making them.

A crash while HDF5 changes a file can damage it. A caller can record these writes first, and repeat them after a crash.
This module imports h5py, so it is imported only when it is used.
"""

from __future__ import annotations

import io
import json
import os
from collections.abc import Mapping
from typing import Any, BinaryIO

import h5py

from ..flat import flat_file, npy, safetensors
from ..flat.array import FlatFile
from ..h5.attributes import write_attributes

Patch = list[tuple[int, bytes]]
"""Bytes to write, in this order, each at its position in the file."""


def attribute_patch(path: str, attributes: Mapping[str, object]) -> Patch:
    """Return the writes that give the output at ``path`` these ``attributes``. No array moves. Raises OSError."""
    flat = flat_file(path)
    if flat is not None:
        return _flat_patch(flat, {**flat.attributes, **attributes})
    with open(path, "rb") as file, _Overlay(file) as overlay:
        with h5py.File(overlay, "r+", libver=("v108", "v110")) as root:
            is_netcdf = isinstance(root.attrs.get("creator"), bytes)  # only netCDF outputs have texts of fixed length
            write_attributes(root, attributes, is_netcdf=is_netcdf)
        return overlay.patch


def _flat_patch(flat: FlatFile, attributes: dict[str, object]) -> Patch:
    arrays = {**flat.arrays, **flat.tables}
    if flat.kind == npy.KIND:
        return npy.new_file(arrays, attributes).pieces[-1:]  # only the record at the end changes
    # The header of safetensors lies before the arrays and cannot grow. Make room by removing the several hundred spaces
    # in the JSON text of the plan. If the arrays would still move, write nothing.
    attributes["plan"] = json.dumps(json.loads(str(attributes["plan"])), separators=(",", ":"))
    offsets = [array.offset for array in arrays.values()]
    amended = safetensors.new_file(arrays, attributes, offsets[0])
    return amended.pieces if amended.offsets == offsets else []


class _Overlay(io.RawIOBase):
    """A view of ``file`` that collects writes in ``patch`` instead of making them. Reads see these writes."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._position = 0
        self._size = file.seek(0, os.SEEK_END)
        self.patch: Patch = []

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self._position = offset + {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: self._size}[whence]
        return self._position

    def readinto(self, buffer: Any) -> int:
        view = memoryview(buffer).cast("B")
        start = self._position
        self._file.seek(start)
        view[:] = self._file.read(len(view)).ljust(len(view), b"\0")
        for position, data in self.patch:
            first, stop = max(start, position), min(start + len(view), position + len(data))
            if first < stop:
                view[first - start : stop - start] = data[first - position : stop - position]
        self._position += len(view)
        return len(view)

    def write(self, buffer: Any) -> int:
        data = bytes(buffer)
        # Drop earlier writes at this position that this one covers. HDF5 writes its superblock several times, and only
        # the last version may reach the file, because other processes read it.
        self.patch = [(start, old) for start, old in self.patch if start != self._position or len(old) > len(data)]
        self.patch.append((self._position, data))
        self._position += len(data)
        self._size = max(self._size, self._position)
        return len(data)

    def truncate(self, size: int | None = None) -> int:
        """Only grow: HDF5 refuses a file that is shorter than it expects, but not one that is longer."""
        if size is not None and size > self._size:
            self.patch.append((self._size, bytes(size - self._size)))
            self._size = size
        return self._size
