"""The reader of the coordinates in a file. The checks of labels, arrays in parts and outputs all get them from here.

Coordinates are found as section 2.7 of the CF conventions says, and decoded like any other variable.
"""

from __future__ import annotations

import math
import posixpath
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from ...system.caches import lazy_attribute
from ...system.errors import ArgumentError
from ..libraries.sliced import NETCDF_LOCK, read_errors
from ..metadata.conventions import MARKS, changes_values, is_mark, normalize
from ..metadata.coordinate_variable import (
    ExternalLabelsError,
    Key,
    UnfitCoordinateError,
    Variable,
    block_elements,
    plain_value,
)
from ..metadata.encoding import Encoding, Undecoded, encoding_of
from ..metadata.times import counts_time
from ..metadata.valid_range import Limit, decoded_limits
from .file_variables import FileVariable, enclosing_groups

# A coordinate of at most this many numbers is kept in memory, so that each of many parts is not opened again for it.
MAX_KEPT_NUMBERS = 128


class Coordinates:
    """Reads the coordinates of the variable ``owner``, whose axes have this ``shape``, while its file is open.

    Each ``Variable`` that is returned can be read later too.
    """

    def __init__(self, owner: FileVariable, shape: tuple[int, ...]) -> None:
        self._owner = owner
        self.file = owner.file
        with NETCDF_LOCK:
            self.dimensions = owner.dimensions()
        self._lengths = dict(zip(self.dimensions, shape, strict=False))

    @lazy_attribute
    def attributes(self) -> dict[str, Any]:
        """The attributes of the owner."""
        with NETCDF_LOCK:
            return self._owner.attributes()

    def references(self) -> list[str]:
        """Return the names of the dimensions, and the names or paths that the attribute ``coordinates`` lists."""
        listed = plain_value(self.attributes.get("coordinates", ""))
        words = listed if isinstance(listed, (list, np.ndarray)) else [listed]
        auxiliary = [reference for text in words for reference in str(plain_value(text)).split()]
        return list(dict.fromkeys([*(dimension.name for dimension in self.dimensions), *auxiliary]))

    def read(self, reference: str) -> Variable | None:
        """Return the coordinate of this name or path; None if there is none along the dimensions of the owner.

        Raises CqsaError if it cannot be read or decoded.
        """
        name = posixpath.basename(reference)
        with read_errors(name, ...), NETCDF_LOCK:
            for stored in self._candidates(reference):
                variable = self._described(name, stored)
                if variable is not None:
                    return variable
        return None

    def read_bounds(self, coordinate: Variable, reference: str) -> Variable | None:
        """Return the cell bounds that a ``coordinate`` from ``read`` names; None if the file lacks them.

        Raises CqsaError if they cannot be read, or do not fit the coordinate.
        """
        name = posixpath.basename(reference)
        with read_errors(name, ...), NETCDF_LOCK:
            stored = next(self._candidates(reference, coordinate.place.removeprefix(f"{self.file}:")), None)
            if stored is None:
                return None
            names = tuple(dimension.name for dimension in stored.dimensions())
            shape = stored.written_shape
            if shape[:-1] != coordinate.shape:
                shape = stored.shape
            has_vertices = bool(names) and len(set(names)) == len(shape) and shape[-1] > 0
            fits_coordinate = names[:-1] == coordinate.dimensions and shape[:-1] == coordinate.shape
            if not (has_vertices and fits_coordinate):
                raise UnfitCoordinateError(f"they need the dimensions of {coordinate.name!r}, and one for the vertices")
            bounds = self._decoded(name, stored, names, shape, None)
        if not counts_time(coordinate.attributes):
            return bounds
        # Bounds of times inherit the units and the calendar. Joining them with those of other parts needs both.
        inherited = {key: coordinate.attributes[key] for key in ("units", "calendar") if key in coordinate.attributes}
        return replace(bounds, attributes={**inherited, **bounds.attributes})

    def attributes_of(self, reference: str) -> dict[str, Any] | None:
        """Return the attributes of the variable of this name or path; None if there is none. Raises CqsaError."""
        with read_errors(reference, ...), NETCDF_LOCK:
            stored = next(self._candidates(reference), None)
            return None if stored is None else stored.attributes()

    def may_identify(self, reference: str) -> bool:
        """Whether this coordinate holds texts, or has CF's mark of identifiers. Reads no elements. Raises CqsaError."""
        with read_errors(reference, ...), NETCDF_LOCK:
            return any(
                np.dtype(stored.array.dtype).kind in "OSUT" or "cf_role" in stored.attributes()
                for stored in self._candidates(reference)
            )

    def _candidates(self, reference: str, referrer: str = "") -> Iterator[FileVariable]:
        """Yield what the variable at the path ``referrer``, by default the owner, may mean by ``reference``."""
        return filter(None, map(self._owner.at, self._search_paths(reference, referrer or self._owner.path)))

    def _search_paths(self, reference: str, referrer: str) -> Iterator[str]:
        """Yield where the coordinate may be, nearest first. A scale of plain HDF5 may be in any group."""
        if "/" in reference:
            yield posixpath.normpath(posixpath.join(posixpath.dirname(referrer), reference))
            return
        if reference in ("", ".", ".."):
            return
        scale_groups = [dimension.group for dimension in self.dimensions if dimension.name == reference]
        for group in dict.fromkeys([*enclosing_groups(referrer), *filter(None, scale_groups)]):
            yield posixpath.join(group, reference)

    def _described(self, name: str, stored: FileVariable) -> Variable | None:
        """Return ``stored`` with decoded elements; None if it has other dimensions than the owner."""
        dimensions = stored.dimensions()
        shape = stored.written_shape
        if len(dimensions) != len(shape):
            return None
        if any(length < self._lengths.get(dimension, 0) for dimension, length in zip(dimensions, shape, strict=True)):
            shape = stored.shape  # this visits all variables of an unlimited dimension
        # netCDF stores a text of a fixed length as characters along a further dimension.
        characters = None
        if stored.array.dtype == "S1" and shape and dimensions[-1] not in self._lengths:
            characters = shape[-1]
            dimensions = dimensions[:-1]
            shape = shape[:-1]
        if tuple(map(self._lengths.get, dimensions)) != shape or len(set(dimensions)) != len(dimensions):
            return None
        return self._decoded(name, stored, tuple(dimension.name for dimension in dimensions), shape, characters)

    def _decoded(
        self,
        name: str,
        stored: FileVariable,
        dimensions: tuple[str, ...],
        shape: tuple[int, ...],
        characters: int | None,
    ) -> Variable:
        """Return ``stored`` as a coordinate along ``dimensions``. Its texts may have a number of ``characters``."""
        if stored.is_external:  # HDF5 would open other files, and fill in for those that are missing
            raise ExternalLabelsError("its labels are in other files")
        attributes = stored.attributes()
        read_stored = stored.reader()
        is_numeric = np.dtype(stored.array.dtype).kind in "iuf"
        limits: tuple[Limit, ...] = ()
        if is_numeric:
            encoding = _encoding(stored, name)
            limits = decoded_limits(attributes, encoding)
            read_values = partial(_read_numbers, read_stored, encoding)
        else:
            read_values = partial(_read_texts, read_stored, characters, attributes)
        place = f"{stored.file}:{stored.path}"
        read = partial(_read_or_raise, read_values, place)

        if is_numeric and math.prod(shape) <= MAX_KEPT_NUMBERS:
            sample = read(tuple(slice(0, length) for length in shape))
            read = partial(_read_kept, sample)
        else:
            sample = read(tuple(slice(0, min(1, length)) for length in shape))
        elements = block_elements(sample.dtype, stored.chunks)
        return Variable(name, dimensions, shape, sample.dtype, attributes, read, elements, place, limits=limits)


def _encoding(stored: FileVariable, name: str) -> Encoding | None:
    """Return the encoding of a coordinate. Raises ArgumentError if it is packed, and has invalid attributes."""
    try:
        return stored.encoding(name)
    except ArgumentError:
        if _is_packed(stored):
            raise
    return _encoding_of_numeric_marks(stored, name)


def _is_packed(stored: FileVariable) -> bool:
    """Whether an attribute changes the stored numbers, rather than only marking some as missing."""
    return any(changes_values(key) and normalize(key) not in MARKS for key in stored.attributes())


def _encoding_of_numeric_marks(stored: FileVariable, name: str) -> Encoding | None:
    """Ignore fill values and valid ranges that are not numbers, as netCDF4 does. They can hide no label."""
    dtype = np.dtype(stored.array.dtype)
    marks = {key: value for key, value in stored.attributes().items() if is_mark(key, value)}
    return encoding_of(Undecoded(marks, dtype), dtype, name)


def _read_or_raise(read: Callable[[Key], np.ndarray], place: str, key: Key) -> np.ndarray:
    with read_errors(place, key):
        return read(key)


def _read_kept(labels: np.ndarray, key: Key) -> np.ndarray:
    return labels[key] if key else labels


def _read_numbers(read_stored: Callable[[Key], np.ndarray], encoding: Encoding | None, key: Key) -> np.ndarray:
    block = read_stored(key)
    return block if encoding is None else encoding.with_gaps(block)


def _read_texts(
    read_stored: Callable[[Key], np.ndarray], characters: int | None, attributes: Mapping[str, Any], key: Key
) -> np.ndarray:
    """Read labels that are no numbers. Texts stay bytes unless the file names their encoding."""
    if characters is None:
        block = read_stored(key)
        return block if block.dtype.kind in "bmM" else block.astype(object)
    block = np.ascontiguousarray(read_stored((*key, slice(0, characters))))
    texts = block.view(f"S{characters}")[..., 0] if characters else np.zeros(block.shape[:-1], "S1")
    if "_Encoding" in attributes:
        with suppress(LookupError):  # Python does not know it
            texts = np.char.decode(texts, str(plain_value(attributes["_Encoding"])), "surrogateescape")
    return np.asarray(texts).astype(object)
