"""Warn if both sides of a comparison are one array, as after two calls that have shared their ``out``."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

import numpy as np

from ..storage import DiskArray
from ..storage.libraries.places import FileRegion, place_of_array
from ..storage.metadata.conventions import library_of
from ..storage.stored_array import StoredArray
from ..system.gpu_scope import is_cupy

logger = logging.getLogger("cqsa_arrays")


def warn_of_same_array(pairs: Iterable[tuple[Any, Any]]) -> None:
    """Warn once if a result and its reference are the same array, in any of the ``pairs``."""
    if any(_are_same(out, reference) for out, reference in pairs):
        logger.warning("an array is compared with itself, which checks nothing. Give each result its own file or array")


def _are_same(first: Any, second: Any) -> bool:
    if first is second:
        return True
    if _memory_of(first) is not None and _memory_of(first) == _memory_of(second):
        return True
    if _is_transposed(first) != _is_transposed(second):
        return False
    places = _places_of(first)
    other_places = _places_of(second)
    return bool(places) and len(places) == len(other_places) and all(map(_is_same_place, places, other_places))


def _memory_of(array: Any) -> tuple[object, ...] | None:
    """Return what two views of the same elements have in common; None unless it is an array of NumPy or CuPy."""
    if isinstance(array, np.ndarray):
        return "host", array.ctypes.data, array.shape, array.strides, array.dtype
    if is_cupy(array):
        return "gpu", array.data.ptr, array.shape, array.strides, array.dtype
    return None


def _is_transposed(array: Any) -> bool:
    return isinstance(array, DiskArray) and array.stored.transposed


def _places_of(array: Any) -> list[FileRegion]:
    """Return where ``array`` is stored: one place for each of its parts, or none if it is not known to be in a file."""
    if isinstance(array, DiskArray):
        return list(map(_stored_place, array.stored.files))
    if library_of(array) in ("tables", "tensorstore"):  # their columns and slices have the place of the whole
        return []
    place = place_of_array(array)
    return [] if place is None else [place]


def _stored_place(stored: StoredArray) -> FileRegion:
    if stored.file_or_folder != stored.path:
        return FileRegion(stored.file_or_folder)
    return FileRegion(stored.path, stored.name)


def _is_same_place(first: FileRegion, second: FileRegion) -> bool:
    if first.name != second.name or (first.name is None and first.elements != second.elements):
        return False
    with suppress(OSError, ValueError):  # arrays in memory may have the names of files
        return os.path.samefile(first.file, second.file)
    return False
