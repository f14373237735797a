"""Where in a file the elements of an array lie, and whether two arrays are stored in the same place."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from ...scoring.ranges import Range
from ...system.platforms import host
from ...system.platforms.portable import MappedFile
from .. import h5
from ..base.overlap import at_address, share_elements
from ..libraries.host import memory_owner
from ..sources.stored_array import StoredArray
from ..zarr.store import ZARR_METADATA

_FILE_ADDRESS = 1 << 12  # stands for the first byte of a file; an array cannot be at the address 0


class FileBytes(NamedTuple):
    """The bytes of a file that an array with these ``strides`` occupies, if its first element is at ``offset``."""

    offset: int
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    itemsize: int

    @classmethod
    def of_range(cls, span: Range) -> FileBytes:
        return cls(span.start, (len(span),), (1,), 1)

    @property
    def span(self) -> Range:
        """The range from the lowest byte to the highest."""
        low, high = np.lib.array_utils.byte_bounds(self.as_addresses())
        return Range(low - _FILE_ADDRESS, high - _FILE_ADDRESS)

    def as_addresses(self) -> np.ndarray:
        """Return an array whose addresses stand for these bytes, so that NumPy can compare them."""
        return at_address(self, _FILE_ADDRESS + self.offset)


class FileRegion(NamedTuple):
    """The ``file`` that holds an array, and its ``name`` there or its ``elements``, as far as they are known.

    The file of a Zarr array is its folder, or its URL. ``dataset`` is the open h5py dataset, which knows its other
    names.
    """

    file: str
    name: str | None = None
    elements: FileBytes | None = None
    dataset: Any = None

    @property
    def label(self) -> str:
        """Its name in plans and errors."""
        return ":".join(filter(None, (os.path.basename(self.file), self.name)))

    def is_in_file_of(self, other: FileRegion) -> bool:
        with suppress(OSError, ValueError):  # a file in memory, or elsewhere, has only its name
            return os.path.samefile(self.file, other.file)
        return self.file == other.file

    def lies_in(self, path: str) -> bool:
        """Whether ``path`` is its file, or a Zarr store that holds it."""
        if os.path.isdir(path):
            return Path(os.path.realpath(self.file)).is_relative_to(os.path.realpath(path))
        return self.is_in_file_of(FileRegion(path))

    def overlaps(self, other: FileRegion) -> bool:
        """Whether writing to this array may change the ``other``. In doubt, it may."""
        if not self.is_in_file_of(other):
            return False
        if self.name is not None and other.name is not None:
            return self._has_name(other.name)
        if self.elements is not None and other.elements is not None:
            return share_elements(self.elements.as_addresses(), other.elements.as_addresses())
        return True

    def _has_name(self, name: str) -> bool:
        if self.dataset is None:
            return self.name == name
        return bool(self.dataset.file.get(h5.links.encoded(name)) == self.dataset)  # also through a link


def place_of_map(array: np.ndarray, *, is_written: bool = False) -> FileRegion | None:
    """Return the place of an array whose memory is mapped from a file; None for any other.

    A map that ``is_written`` counts only if the writes reach its file. Linux tells this for any memory. Elsewhere, the
    array must be a view of an np.memmap.
    """
    owner = memory_owner(array)
    if isinstance(owner, np.ndarray) and owner.flags.owndata:
        return None
    address = array.ctypes.data
    mapped = host.mapped_file(address)
    if mapped is None:
        if not isinstance(owner, np.memmap) or owner.filename is None:
            return None
        mapped = MappedFile(os.fspath(owner.filename), owner.offset + address - owner.ctypes.data, owner.mode != "c")
    if is_written and not mapped.is_shared:
        return None
    return FileRegion(mapped.path, elements=FileBytes(mapped.offset, array.shape, array.strides, array.itemsize))


def places_of_stored(stored: StoredArray) -> Iterator[FileRegion]:
    """Yield the place of an array that this package has opened, and those of its parts or sources."""
    for file in stored.files:
        span = None
        if file.offset is not None and file.compressed_member is None:
            span = Range(file.offset, file.offset + file.nbytes)
        yield named_place(file.path, file.name, span)


def named_place(path: str, name: Any, span: Range | None) -> FileRegion:
    """Return the place of an array that records know by ``path`` and ``name``."""
    if os.path.basename(path) in ZARR_METADATA:
        return FileRegion(os.path.dirname(path))
    return FileRegion(path, name, None if span is None else FileBytes.of_range(span))
