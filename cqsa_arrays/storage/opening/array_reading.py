"""Read an array that is described by a ``StoredArray``: as a token source, or by indices."""

from __future__ import annotations

import errno
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Literal

import numpy as np

from ...system.errors import StorageError, as_storage_error
from ...system.platforms import host
from .. import h5
from ..base.archives import open_data
from ..base.placement import Indices, PlacementIndex, as_key
from ..lookup.inspection import Locking, opened_dataset
from ..lookup.joining import placements_of
from ..parts.files import PartFiles
from ..parts.sources import JoinedSource, PlacedSource
from ..parts.vectors import JoinedVector
from ..reading.contiguous import ContiguousSource, TransposedSource
from ..reading.positioned import picked, read_by_position
from ..sources.converted import decoded
from ..sources.source import TokenSource
from ..sources.stored_array import HDF5_KINDS, StoredArray
from ..zarr import store as zarr_store


def open_source(stored: StoredArray, locking: Locking) -> TokenSource:
    """Open a token source, which the caller closes. The file must be as it was described."""
    if stored.kind in zarr_store.KINDS:
        return zarr_store.source(stored)
    return decoded(_open_stored_elements(stored, locking), stored.encoding, stored.label)


def _open_stored_elements(stored: StoredArray, locking: Locking) -> TokenSource:
    if stored.has_parts:
        open_part = partial(open_source, locking=locking)
        files = PartFiles(stored, locking, open_part)
        if stored.is_joined_along_keys:
            return JoinedVector(files, open_part)
        if files.spans is not None:
            return JoinedSource(files, open_part)
        return PlacedSource(files, Gatherer(stored, files.unchanged_part, locking).read)
    if stored.offset is not None:
        has_rows = stored.layout.has_rows and not stored.fortran
        return ContiguousSource(stored) if has_rows else TransposedSource(stored)
    return h5.chunked.open_chunked(stored, locking)


def memory_map(stored: StoredArray) -> np.memmap | None:
    """Map the whole of an array that has an offset. Return None if its disk has no shared maps."""
    assert stored.offset is not None
    order: Literal["C", "F"] = "F" if stored.fortran else "C"
    with (
        as_storage_error(f"{stored.label}: cannot be mapped"),
        open_data(stored.path, stored.compressed_member) as file,
    ):
        try:
            return np.memmap(file, stored.dtype, "r", stored.offset, stored.shape, order)
        except OSError as error:
            if error.errno not in (*host.UNSUPPORTED_ERRNOS, errno.ENODEV):
                raise
            return None


def read_wanted(stored: StoredArray, locking: Locking, wanted: Sequence[Indices]) -> np.ndarray:
    """Return a copy of the values at the ``wanted`` indices of every axis, in which missing ones are NaN."""
    if stored.has_parts:
        elements = Gatherer(stored, stored.parts.__getitem__, locking).read(wanted)
    elif stored.transposed:
        return read_wanted(stored.as_stored, locking, wanted[::-1]).T
    elif stored.kind in HDF5_KINDS:  # not through a map, in which a truncated file would end the process
        with opened_dataset(stored.path, locking, stored.name) as dataset:
            elements = h5.indexing.read_indices(dataset, wanted, stored.dtype)
    elif stored.kind in zarr_store.KINDS:
        return zarr_store.read_values(stored, tuple(map(as_key, wanted)), is_orthogonal=True)
    else:
        elements = _read_flat(stored, wanted)
    return stored.decoded(elements)


def _read_flat(stored: StoredArray, wanted: Sequence[Indices]) -> np.ndarray:
    whole = memory_map(stored)
    if whole is None:
        return read_by_position(stored, wanted)
    box = whole.view(np.ndarray)[tuple(slice(axis[0], axis[-1] + 1) for axis in wanted)]
    return picked(box, wanted)


class Gatherer:
    """Reads any elements of an ``array`` in parts. ``part_of`` returns a part whose file may be read now."""

    def __init__(self, array: StoredArray, part_of: Callable[[int], StoredArray], locking: Locking) -> None:
        self._array = array
        self._part_of = part_of
        self._locking = locking
        self._index = PlacementIndex(placements_of(array), len(array.shape))
        self._nested: dict[int, Gatherer] = {}

    def read(self, wanted: Sequence[Indices]) -> np.ndarray:
        """Return the ``wanted`` elements. Where placements overlap, the last one counts."""
        array = self._array
        if array.transposed:
            wanted = wanted[::-1]
        elements = np.empty([len(axis) for axis in wanted], array.dtype)
        if array.virtual is not None:
            elements[...] = np.frombuffer(array.virtual.fill, array.dtype)
        for placement in self._index.touching(wanted):
            placement.copy(wanted, elements, partial(self._read_part, placement.part))
        return elements.T if array.transposed else elements

    def _read_part(self, number: int, wanted: Sequence[Indices]) -> np.ndarray:
        if self._array.parts[number].has_parts:
            return _as_type(self._read_nested(number, wanted), self._array.dtype)
        return _as_type(read_wanted(self._part_of(number), self._locking, wanted), self._array.dtype)

    def _read_nested(self, number: int, wanted: Sequence[Indices]) -> np.ndarray:
        """Read a part that is virtual itself. Checking all its sources for each box would take quadratic time."""
        if number in self._nested:
            with suppress(StorageError):  # a source has changed, which ``part_of`` judges
                return self._array.parts[number].decoded(self._nested[number].read(wanted))
        part = self._part_of(number)
        self._nested[number] = Gatherer(part, part.unchanged_part, self._locking)
        return part.decoded(self._nested[number].read(wanted))


def _as_type(elements: np.ndarray, dtype: np.dtype) -> np.ndarray:
    """Convert the elements of a source as HDF5 does: numbers beyond the range of integers are clipped."""
    with np.errstate(over="ignore", invalid="ignore"):
        converted = elements.astype(dtype, copy=False)
        if dtype.kind in "iu" and not np.can_cast(elements.dtype, dtype):
            limits = np.iinfo(dtype)
            converted[elements <= limits.min] = limits.min
            converted[elements >= limits.max] = limits.max
    return converted
